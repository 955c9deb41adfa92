//! The processes of the command that `sage lock` runs.
//!
//! A process group would be simpler to signal, but only the foreground group may read the terminal
//! and gets Ctrl-C. So the command stays in the group of `sage lock`, which may also contain the
//! calling script and the rest of a pipeline. The command's processes are found by ancestry
//! instead. On Linux, this process adopts orphans, so that they remain its descendants.

use std::collections::VecDeque;
use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, test_kill_process, waitpid};
use sagedb_platform::{adopt_orphans, processes};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

/// The pause between two checks whether all processes have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long an adopted process may remain a zombie while the command runs.
const REAP_INTERVAL: Duration = Duration::from_secs(1);

/// A command and its descendants.
pub(super) struct ProcessTree {
    command: Child,
    /// Descendants of this process that precede the command, as in `server & exec sage lock`.
    inherited: Vec<Pid>,
}

impl ProcessTree {
    pub(super) fn spawn(command: &mut Command) -> io::Result<Self> {
        if let Err(error) = adopt_orphans() {
            tracing::warn!(%error, "orphaned processes of the command will get no signals");
        }
        let inherited = descendants(&[]);
        Ok(Self { command: command.spawn()?, inherited })
    }

    /// Waits until the command itself has ended. Cancel safe.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            tokio::select! {
                status = self.command.wait() => return status,
                () = sleep(REAP_INTERVAL) => self.reap_orphans(),
            }
        }
    }

    /// Signals all processes. Parents come first, so that a script can't start its next step.
    pub(super) fn signal(&self, signal: Signal) {
        for pid in self.members() {
            // The process may have ended meanwhile.
            kill_process(pid, signal).ok();
        }
    }

    /// Waits until all processes have ended, and kills those that outlive `grace`.
    pub(super) async fn kill_after(&mut self, grace: Duration) -> io::Result<()> {
        let deadline = Instant::now() + grace;
        loop {
            self.command.try_wait()?;
            self.reap_orphans();

            // Processes of other users can't be killed, so waiting for them might never end.
            if self.members().into_iter().all(|pid| test_kill_process(pid).is_err()) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                self.signal(Signal::KILL);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// All processes, beginning with the command, which is known even without `/proc`.
    fn members(&self) -> Vec<Pid> {
        self.command_pid().into_iter().chain(self.others()).collect()
    }

    fn command_pid(&self) -> Option<Pid> {
        Pid::from_raw(self.command.id()?.cast_signed())
    }

    /// All processes except the command.
    fn others(&self) -> Vec<Pid> {
        let mut others = descendants(&self.inherited);
        others.retain(|pid| Some(*pid) != self.command_pid());
        others
    }

    /// Reaps the adopted processes that have ended. Tokio reaps the command.
    fn reap_orphans(&self) {
        for pid in self.others() {
            waitpid(Some(pid), WaitOptions::NOHANG).ok();
        }
    }
}

/// The descendants of this process, breadth first, without the subtrees of `excluded`.
fn descendants(excluded: &[Pid]) -> Vec<Pid> {
    let mut unvisited = processes();
    unvisited.retain(|process| !excluded.contains(&process.pid));

    let mut found = Vec::new();
    let mut parents = VecDeque::from([getpid()]);
    while let Some(parent) = parents.pop_front() {
        for child in unvisited.extract_if(.., |process| process.parent == parent) {
            found.push(child.pid);
            parents.push_back(child.pid);
        }
    }
    found
}
