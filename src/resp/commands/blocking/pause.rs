//! `CLIENT PAUSE`. Like all of `CLIENT`, it concerns the clients of one port.

use std::time::Duration;

use keyspace::commands::wait_timeout;
use keyspace::redis::args::Args;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use sagedb_protocol::redis::UnitResult;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::backend::RedisKv;
use crate::resp::call::LocalCall;
use crate::resp::commands::Client;
use crate::resp::commands::blocking::TIMEOUT_MAX;
use crate::resp::session::PauseMode;

/// The last pause of a port, and its end.
#[derive(Default)]
pub(in crate::resp) struct Pause(watch::Sender<Option<(PauseMode, Instant)>>);

impl Pause {
    /// The pause that is in force.
    pub(in crate::resp) fn current(&self) -> Option<(PauseMode, Instant)> {
        self.0.borrow().filter(|(_, end)| Instant::now() < *end)
    }

    /// `CLIENT PAUSE timeout [WRITE | ALL]`. It neither shortens nor weakens an earlier pause.
    pub(in crate::resp) fn begin(&self, call: &LocalCall<'_>) -> UnitResult {
        let mode = match call.args.len() {
            3 => PauseMode::All,
            4 if call.is(3, "all") => PauseMode::All,
            4 if call.is(3, "write") => PauseMode::Write,
            4 => return Err(CommandError::error("CLIENT PAUSE mode must be WRITE or ALL")),
            _ => return Err(CommandError::arity("client|pause")),
        };
        // Unlike in `WAIT`, 0 is not for ever.
        let time = wait_timeout(&mut Args::new(&call.args[..3], 0))?;
        let time = time.filter(|time| *time != Duration::MAX).unwrap_or_default();
        let now = Instant::now();
        let end = now + time.min(TIMEOUT_MAX);
        self.0.send_modify(|pause| {
            let (old_mode, old_end) = pause.filter(|(_, end)| now < *end).unwrap_or((mode, end));
            *pause = Some((mode.max(old_mode), end.max(old_end)));
        });
        Ok(Reply::OK)
    }

    /// `CLIENT UNPAUSE`
    pub(in crate::resp) fn end(&self) -> Reply {
        self.0.send_replace(None);
        Reply::OK
    }
}

impl<K: RedisKv> Client<K> {
    /// Waits while there is a pause of this mode, or of a stricter one. `None` after `cancel`.
    pub(in crate::resp) async fn sit_out(
        &self,
        mode: PauseMode,
        cancel: &CancellationToken,
    ) -> Option<UnitResult> {
        let pause = &self.server.pause;
        let mut changes = pause.0.subscribe();
        // Without a receiver, `CLIENT UNBLOCK` has no effect.
        self.server.show_blocked(self.about.id, &mpsc::channel(1).0);
        while let Some((_, end)) = pause.current().filter(|(current, _)| *current >= mode) {
            tokio::select! {
                biased;
                () = cancel.cancelled() => return None,
                _ = changes.changed() => {}
                () = sleep_until(end) => {}
            }
        }
        self.show();
        Some(Ok(Reply::OK))
    }
}
