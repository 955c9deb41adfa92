//! Starts and ends a process, and keeps its output.
//!
//! Dropping a [`Process`] kills the process, also in a panic. The output goes to a file, so that
//! the process never blocks on a full pipe. `jepsen/` and `benches/compare/` use this file too.

use std::fs::OpenOptions;
use std::io;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

/// Variables that a process must not inherit.
const FOREIGN: [&str; 4] = ["http_proxy", "https_proxy", "all_proxy", "no_proxy"];

/// The number of worker threads that `SAGE_TEST_THREADS` gives each server without `--threads`.
pub(crate) fn server_threads() -> Option<String> {
    std::env::var("SAGE_TEST_THREADS").ok()
}

/// A command.
#[derive(Clone, Debug)]
pub(crate) struct Launch {
    /// The name of the process and of its log file.
    pub(crate) name: String,
    /// The program.
    pub(crate) program: PathBuf,
    /// The arguments.
    pub(crate) args: Vec<String>,
    /// The working directory, which also contains the log file.
    pub(crate) directory: PathBuf,
    /// Environment variables that are added to the inherited ones.
    pub(crate) env: Vec<(String, String)>,
}

impl Launch {
    /// The command, without inherited `SAGE_*` variables and proxies.
    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(&self.program);
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            let foreign = FOREIGN.contains(&text.to_lowercase().as_str());
            if foreign || text.starts_with("SAGE_") {
                command.env_remove(&name);
            }
        }
        // `benches/compare` shares this file, and must measure servers without the slow checks.
        if cfg!(test) {
            command.env("SAGE_VERIFY", "1");
        }
        command.envs(server_threads().map(|threads| ("SAGE_THREADS", threads)));
        command.envs(self.env.iter().map(|(name, value)| (name, value)));
        command.args(&self.args).current_dir(&self.directory).stdin(Stdio::null());
        command
    }

    /// The file that receives the output of all processes with this name.
    pub(crate) fn log(&self) -> PathBuf {
        self.directory.join(format!("{}.log", self.name))
    }
}

/// A running or ended process.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) child: Child,
    ended: Option<ExitStatus>,
}

impl Process {
    /// Starts a process. Its output is appended to the log, after a line with the command.
    pub(crate) fn start(launch: &Launch) -> io::Result<Self> {
        let mut file = OpenOptions::new().create(true).append(true).open(launch.log())?;
        writeln!(file, "--- {} {}", launch.program.display(), launch.args.join(" "))?;
        let child = launch.command().stdout(file.try_clone()?).stderr(file).spawn()?;
        Ok(Self { child, ended: None })
    }

    /// Sends a signal, unless the process has ended. Returns after a `STOP` has taken effect.
    pub(crate) fn signal(&mut self, signal: Signal) {
        if self.ended().is_none() {
            let pid = Pid::from_child(&self.child);
            // The process may have ended in the meantime.
            kill_process(pid, signal).ok();
            if signal == Signal::STOP {
                // The other threads run until one thread has handled the signal.
                let seen = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
                waitid(WaitId::Pid(pid), seen).ok();
            }
        }
    }

    /// The exit status, once the process has ended.
    pub(crate) fn ended(&mut self) -> Option<ExitStatus> {
        if self.ended.is_none() {
            self.ended = self.child.try_wait().ok().flatten();
        }
        self.ended
    }

    /// `kill -9`, and waits until the process has ended.
    pub(crate) fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.ended = self.ended.or_else(|| self.child.wait().ok());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
