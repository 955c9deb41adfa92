//! `CLIENT PAUSE`. Like all of `CLIENT`, it concerns the clients of one port.
//!
//! A pause is a barrier. Each request that can write holds a [`WritePermit`] while it is in flight.
//! A pause stops new permits, and [`Pause::drained`] waits for the others. A parked command holds
//! none: it takes effect as a part of the push that serves it.

use std::time::Duration;

use keyspace::commands::wait_timeout;
use keyspace::redis::args::Args;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use sagedb_base::limits::REQUEST_TIMEOUT_MAX;
use sagedb_protocol::redis::UnitResult;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::backend::RedisKv;
use crate::resp::call::LocalCall;
use crate::resp::commands::Client;
use crate::resp::commands::blocking::TIMEOUT_MAX;
use crate::resp::session::PauseMode;

/// The barrier of a port.
pub(in crate::resp) struct Pause {
    /// The last pause, and its end.
    last: watch::Sender<Option<(PauseMode, Instant)>>,
    writes: TaskTracker,
}

/// Lets a request execute. If the request can write, a pause waits until this is dropped.
pub(in crate::resp) struct WritePermit {
    _token: Option<TaskTrackerToken>,
}

impl Default for Pause {
    fn default() -> Self {
        // A closed tracker still gives out tokens, and reports whenever none is left.
        let writes = TaskTracker::new();
        writes.close();
        Self { last: watch::Sender::default(), writes }
    }
}

impl Pause {
    /// The pause that is in force.
    pub(in crate::resp) fn current(&self) -> Option<(PauseMode, Instant)> {
        self.last.borrow().filter(|(_, end)| Instant::now() < *end)
    }

    /// The permit for a request; `None` if it must wait for the end of a pause.
    pub(in crate::resp) fn permit(&self, may_write: bool) -> Option<WritePermit> {
        if !may_write {
            return Some(WritePermit { _token: None });
        }

        // In this order, either the request sees the pause, or the pause sees the token.
        let token = self.writes.token();
        self.current().is_none().then_some(WritePermit { _token: Some(token) })
    }

    /// Begins a pause. It neither shortens nor weakens an earlier one.
    fn begin(&self, mode: PauseMode, time: Duration) {
        let now = Instant::now();
        let end = now + time.min(TIMEOUT_MAX);
        self.last.send_modify(|pause| {
            let (old_mode, old_end) = pause.filter(|(_, end)| now < *end).unwrap_or((mode, end));
            *pause = Some((mode.max(old_mode), end.max(old_end)));
        });
    }

    /// Waits until no write is in flight, or the pause is over.
    async fn drained(&self) {
        tokio::select! {
            biased;
            () = self.writes.wait() => {}
            () = self.until_over(PauseMode::Write) => {}
        }
    }

    /// Waits while there is a pause of this mode, or of a stricter one.
    pub(super) async fn until_over(&self, mode: PauseMode) {
        let mut changes = self.last.subscribe();
        while let Some((_, end)) = self.current().filter(|(current, _)| *current >= mode) {
            timeout_at(end, changes.changed()).await.ok();
        }
    }

    /// `CLIENT UNPAUSE`
    pub(in crate::resp) fn end(&self) -> Reply {
        self.last.send_replace(None);
        Reply::OK
    }
}

impl<K: RedisKv> Client<K> {
    /// `CLIENT PAUSE timeout [WRITE | ALL]`
    pub(in crate::resp) async fn pause(&mut self, call: &LocalCall<'_>) -> UnitResult {
        let mode = match call.args.len() {
            ..3 => return Err(CommandError::arity("client|pause")),
            3 => PauseMode::All,
            4 if call.is(3, "all") => PauseMode::All,
            4 if call.is(3, "write") => PauseMode::Write,
            4 => return Err(CommandError::error("CLIENT PAUSE mode must be WRITE or ALL")),
            _ => {
                let name = call.arg(1)?.escape_ascii();
                return Err(CommandError::error(format!(
                    "unknown subcommand or wrong number of arguments for '{name}'. Try CLIENT HELP."
                )));
            }
        };
        // Unlike in `WAIT`, 0 is not for ever.
        let time = wait_timeout(&mut Args::new(&call.args[..3], 0))?;
        let time = time.filter(|time| *time != Duration::MAX).unwrap_or_default();

        self.has_begun_pause = true;
        self.server.pause.begin(mode, time);
        match timeout(REQUEST_TIMEOUT_MAX, self.server.pause.drained()).await {
            Ok(()) => Ok(Reply::OK),
            Err(_) => Err(CommandError::error(
                "clients are paused, but earlier writes are still in flight; try again",
            )),
        }
    }

    /// Waits while there is a pause of this mode, or of a stricter one. `None` after `cancel`.
    pub(in crate::resp) async fn sit_out(
        &self,
        mode: PauseMode,
        cancel: &CancellationToken,
    ) -> Option<UnitResult> {
        // Without a receiver, `CLIENT UNBLOCK` has no effect.
        self.server.show_blocked(self.about.id, &mpsc::channel(1).0);
        tokio::select! {
            biased;
            () = cancel.cancelled() => return None,
            () = self.server.pause.until_over(mode) => {}
        }

        self.show();
        Some(Ok(Reply::OK))
    }
}
