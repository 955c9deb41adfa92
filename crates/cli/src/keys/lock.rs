//! `sage lock`: runs a command while it holds a lock.
//!
//! The lock is a key that expires unless it is renewed, as in `docs/recipes/locks.md`. Its value
//! names the holder, and its version is the fencing token.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::pin::pin;
use std::process::{ExitCode, ExitStatus};
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use clap::Args;
use futures::FutureExt;
use rustix::process::Signal;
use sagedb_client::{
    Client, ClientError, EventKind, WatchOptions, WatchStream, Watched, WriteOptions,
};
use sagedb_types::item::Version;
use sagedb_types::kv::write::Condition;
use sagedb_types::kv::write_id::IdempotencyKey;
use sagedb_types::units::parse_duration;
use sagedb_types::value::Value;
use tokio::process::Command;
use tokio::signal::unix::{self, SignalKind, signal};
use tokio::time::{Instant, sleep, timeout_at};

use crate::args::RemoteArgs;
use crate::hidden_arguments::HIDDEN_ARGUMENTS;
use crate::keys::process_tree::ProcessTree;
use crate::output::{complain, end_progress, escaped, show_progress};
use crate::signals::is_ignored;

/// The environment variable with the fencing token, for the command.
pub(crate) const LOCK_VERSION: &str = "SAGE_LOCK_VERSION";
/// The exit code if the lock was not free in time, as of `timeout`.
const EXIT_HELD: u8 = 124;
/// The exit code if the lock was lost while the command ran.
const EXIT_LOST: u8 = 125;
/// The shortest time to live. Several requests must fit into it.
const TTL_MIN: Duration = Duration::from_secs(1);

/// The pause after an error before the lock is tried again.
const PAUSE: Duration = Duration::from_secs(1);

/// What an attempt to take the lock found.
enum LockAttempt {
    /// This process holds the lock, with this version, until then.
    Taken(Version, Instant),
    /// Another process holds the lock. The watch reports its end.
    Held(Bytes, Box<WatchStream>),
}

/// Why a command has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CommandEnd {
    ByItself(ExitStatus),
    /// The command ended, perhaps because of a signal from this process.
    Signalled(ExitStatus),
    /// The lock was lost while the command ran.
    Lost,
}

/// Run a command while holding a lock
///
/// One holder of a lock runs at a time. Exits with the status of the command, with 124 if the lock
/// was not free in time, or with 125 if it was lost. Then the command and all processes that it has
/// started get SIGTERM, and soon SIGKILL.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: one report after the other, and a job for the first machine that asks
  sage lock report -- ./report.sh --all
  sage lock nightly --wait 0s -- ./clean-up.sh
The command finds the version of the lock, its fencing token, in SAGE_LOCK_VERSION.")]
pub struct LockArgs {
    /// The key of the lock
    name: String,
    /// The command and its arguments
    #[arg(required = true)]
    command: Vec<OsString>,
    /// How long the lock stays taken if this process dies
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    ttl: Duration,
    /// How long to wait for the lock. By default for ever
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    remote: RemoteArgs,
}

impl LockArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        ensure!(self.ttl >= TTL_MIN, "--ttl must be at least {TTL_MIN:?}");
        let client =
            self.remote.client()?.with_timeout(self.remote.request_timeout().min(self.ttl / 2));

        let (version, expires) = loop {
            match self.take(&client).await? {
                None => return Ok(ExitCode::from(EXIT_HELD)),
                // The process may have been paused after it took the lock, until the lock expired.
                Some((_, expires)) if Instant::now() >= expires => {}
                Some(taken) => break taken,
            }
        };

        // The handlers exist before the command, so that no signal ends only this process. A signal
        // that `nohup` ignores gets none, so that the command ignores it, too.
        let kinds = [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::terminate()];
        let handlers = kinds.map(|kind| if is_ignored(kind) { None } else { signal(kind).ok() });
        let ending = match self.spawn(version) {
            Ok(processes) => self.hold(&client, processes, handlers, version, expires).await?,
            Err(error) => {
                self.release(&client, version).await;
                return Err(error);
            }
        };

        Ok(match ending {
            CommandEnd::ByItself(status) if self.release(&client, version).await => {
                exit_code(status)
            }
            CommandEnd::ByItself(_) => {
                self.complain("it ended before the command did");
                ExitCode::from(EXIT_LOST)
            }
            // Programs that the command has started may go on. So the lock stays until it expires.
            CommandEnd::Signalled(status) => exit_code(status),
            CommandEnd::Lost => ExitCode::from(EXIT_LOST),
        })
    }

    fn spawn(&self, version: Version) -> anyhow::Result<ProcessTree> {
        let (program, args) = self.command.split_first().context("no command")?;
        let mut command = Command::new(program);
        command.args(args).env(LOCK_VERSION, version.to_string()).env_remove(HIDDEN_ARGUMENTS);
        ProcessTree::spawn(&mut command).with_context(|| program.display().to_string())
    }

    /// Deletes the lock. Returns `false` if this process certainly no longer held it.
    async fn release(&self, client: &Client, version: Version) -> bool {
        let own = self.write(Condition::Version(vec![version]));
        match client.delete_with(&self.name, &own).await {
            Err(error) if error.is_final() => return false,
            Err(error) => tracing::warn!(%error, "the lock will expire by itself"),
            Ok(_) => {}
        }
        true
    }

    fn complain(&self, reason: &str) {
        let message = format!("lost the lock {}: {reason}", self.name);
        complain(&message, None, self.remote.form.output);
    }

    fn write(&self, condition: Condition) -> WriteOptions {
        let idempotency_key = Some(IdempotencyKey::random());
        WriteOptions { condition: Some(condition), idempotency_key, ttl: Some(self.ttl) }
    }

    /// Waits until the lock is free and takes it. Returns its version, and when it expires unless
    /// it is renewed; or `None` if that takes too long.
    async fn take(&self, client: &Client) -> anyhow::Result<Option<(Version, Instant)>> {
        let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
        let own = format!("{host} pid {}", std::process::id());
        let mut timed_out = pin!(sleep(self.wait.unwrap_or(Duration::MAX)));
        let mut absent = self.write(Condition::Absent);

        loop {
            let attempt = match self.attempt(client, &own, &mut absent).await {
                Ok(LockAttempt::Taken(version, expires)) => {
                    end_progress();
                    return Ok(Some((version, expires)));
                }
                Ok(LockAttempt::Held(holder, watch)) => Ok((escaped(&holder), watch)),
                Err(error) if error.is_transient() => Err(error),
                Err(error) => return Err(error.into()),
            };

            let reason = match &attempt {
                Ok((holder, _)) => format!("held by {holder}"),
                Err(error) => error.to_string(),
            };
            show_progress(&format!("waiting for the lock {}, {reason}", self.name));

            let (ended, error) = match attempt {
                Ok((_, watch)) => (until_changed(watch).right_future(), None),
                Err(error) => (sleep(PAUSE).left_future(), Some(error)),
            };
            tokio::select! {
                () = ended => {}
                () = &mut timed_out => {
                    end_progress();
                    if let Some(error) = error {
                        return Err(error.into());
                    }
                    let message = format!("the lock {} is {reason}", self.name);
                    complain(&message, None, self.remote.form.output);
                    return Ok(None);
                }
            }
        }
    }

    /// Tries to take the lock with the write `absent`. After an error, the same write must be sent
    /// again, because it may have taken the lock.
    async fn attempt(
        &self,
        client: &Client,
        own: &str,
        absent: &mut WriteOptions,
    ) -> Result<LockAttempt, ClientError> {
        loop {
            // The watch starts before the attempt, so that it reports every end of another holder's
            // lock.
            let keys = vec![Watched::Key(self.name.clone())];
            let watch = client.watch(WatchOptions { keys, since: None }).await?;

            let taken = match client.put_with(&self.name, Value::text(own), absent).await {
                Ok(written) => {
                    // An earlier attempt may have put the lock, and it may have expired since.
                    let version = written.version;
                    let expires = Instant::now() + self.ttl;
                    let own = self.write(Condition::Version(vec![version]));
                    let touched = client.touch(&self.name, Some(self.ttl), &own).await;
                    touched.map(|_| LockAttempt::Taken(version, expires))
                }
                Err(error) => Err(error),
            };

            // A declined write has used up its idempotency key, so the next one needs a new key.
            match taken {
                Err(error) if error.is_final() => *absent = self.write(Condition::Absent),
                taken => return taken,
            }
            if let Some(holder) = client.get(&self.name).await? {
                return Ok(LockAttempt::Held(holder.value.content(), Box::new(watch)));
            }
        }
    }

    /// Renews the lock and forwards signals until the command has ended.
    async fn hold(
        &self,
        client: &Client,
        mut processes: ProcessTree,
        [mut hang_up, mut interrupt, mut terminate]: [Option<unix::Signal>; 3],
        version: Version,
        expires: Instant,
    ) -> anyhow::Result<CommandEnd> {
        let mut lost = pin!(self.renew(client, version, expires));
        let mut is_signalled = false;

        loop {
            let signal = tokio::select! {
                biased;
                Some(()) = async { hang_up.as_mut()?.recv().await } => Signal::HUP,
                Some(()) = async { interrupt.as_mut()?.recv().await } => Signal::INT,
                Some(()) = async { terminate.as_mut()?.recv().await } => Signal::TERM,
                status = processes.wait() => {
                    let status = status?;
                    if is_signalled || status.signal().is_some() {
                        return Ok(CommandEnd::Signalled(status));
                    }
                    return Ok(CommandEnd::ByItself(status));
                }
                reason = &mut lost => {
                    processes.signal(Signal::TERM);
                    self.complain(reason);
                    processes.kill_after(self.ttl / 4).await?;
                    return Ok(CommandEnd::Lost);
                }
            };

            is_signalled = true;
            // A terminal sends Ctrl-C to the command's processes, too.
            if signal != Signal::INT || !io::stdin().is_terminal() {
                processes.signal(signal);
            }
        }
    }

    /// Renews the lock until it is lost, and returns the reason. Stops trying while a quarter of
    /// the time to live is left, so that the command can end before others get the lock.
    async fn renew(&self, client: &Client, version: Version, mut expires: Instant) -> &'static str {
        let mut pause = self.ttl / 4;
        loop {
            let deadline = expires - self.ttl / 4;
            if timeout_at(deadline, sleep(pause)).await.is_err() {
                return "no server has renewed it in time";
            }

            let asked = Instant::now();
            let options = self.write(Condition::Version(vec![version]));
            let touch = client.touch(&self.name, Some(self.ttl), &options);
            match timeout_at(deadline.min(asked + self.ttl / 4), touch).await {
                Ok(Ok(_)) => {
                    expires = asked + self.ttl;
                    pause = self.ttl / 4;
                }
                Ok(Err(error)) if error.is_final() => return "it expired or was changed",
                Ok(Err(_)) | Err(_) => pause = self.ttl / 16,
            }
        }
    }
}

/// The status of a command as the shell reports it.
fn exit_code(status: ExitStatus) -> ExitCode {
    let code = status.code().or_else(|| status.signal().map(|signal| 128 + signal));
    ExitCode::from(code.and_then(|code| u8::try_from(code).ok()).unwrap_or(u8::MAX))
}

/// Waits until a key has no value, or until the watch fails.
async fn until_changed(mut watch: Box<WatchStream>) {
    while watch.next().await.is_ok_and(|event| event.kind == EventKind::Put) {}
}
