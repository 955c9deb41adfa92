//! `CLIENT PAUSE`, and the pause for a planned change of the primary. Both concern one port.
//!
//! A pause is a barrier. Each request that can write holds a [`WritePermit`] while it is in flight.
//! A pause stops new permits, and [`Pause::wait_for_writes`] waits for the others. A parked command
//! holds none: it takes effect as a part of the push that serves it.
//!
//! The pause for a change of the primary, a *switchover*, begins between pipelines, because a
//! client resends a whole pipeline. A client with an [`OpenPipeline`] goes on, and the switchover
//! waits until that pipeline is answered. Neither kind of pause ends or extends the other. A
//! switchover ignores HTTP requests, because their clients follow no Sentinel.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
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

use crate::raft::{ClientPause, ClientWrites, NodeClients};
use crate::resp::RespServer;
use crate::resp::call::LocalCall;
use crate::resp::commands::Client;
use crate::resp::commands::blocking::TIMEOUT_MAX;
use crate::resp::session::PauseMode;

/// A switchover's pause ends after this time, even if its replica has failed meanwhile.
const SWITCHOVER_MAX: Duration = Duration::from_secs(10);

/// The barrier of a port.
pub(in crate::resp) struct Pause {
    last: watch::Sender<Pauses>,
    writes: TaskTracker,
    http_writes: TaskTracker,
    /// Each open pipeline holds a clone, so the reference count shows how many there are.
    pipelines: OpenPipeline,
}

/// The last pause of each kind, and its end.
#[derive(Default)]
struct Pauses {
    command: Option<(PauseMode, Instant)>,
    switchover: Option<(ClientPause, Instant)>,
}

/// Guard for a pipeline that a switchover waits for.
#[derive(Clone, Default)]
pub(in crate::resp) struct OpenPipeline(Arc<()>);

/// The state of a connection's current pipeline.
pub(in crate::resp) enum Pipeline {
    /// The pipeline has not written, so its client may resend it.
    Unwritten,
    /// The pipeline may have written, and lacks some of its replies.
    Open { _guard: OpenPipeline },
    /// The same, but it took too long, so a switchover holds its further writes.
    Interrupted,
    /// The commands of an HTTP request. They count as having written, so each gets a reply.
    Request,
}

impl Pipeline {
    fn is_held_by(&self, pause: ClientPause) -> bool {
        match self {
            Self::Unwritten => true,
            Self::Open { .. } | Self::Request => false,
            Self::Interrupted => pause != ClientPause::Closing,
        }
    }
}

/// Lets a request execute. If the request can write, a pause waits until this is dropped.
pub(in crate::resp) struct WritePermit {
    _token: Option<TaskTrackerToken>,
}

impl Default for Pause {
    fn default() -> Self {
        // A closed tracker still gives out tokens, and reports whenever none is left.
        let closed_tracker = || {
            let tracker = TaskTracker::new();
            tracker.close();
            tracker
        };
        Self {
            last: watch::Sender::default(),
            writes: closed_tracker(),
            http_writes: closed_tracker(),
            pipelines: OpenPipeline::default(),
        }
    }
}

fn in_force<T>(pause: Option<(T, Instant)>) -> Option<(T, Instant)> {
    pause.filter(|(_, end)| Instant::now() < *end)
}

impl Pause {
    /// The `CLIENT PAUSE` that is in force.
    pub(in crate::resp) fn current(&self) -> Option<(PauseMode, Instant)> {
        in_force(self.last.borrow().command)
    }

    fn switchover(&self) -> Option<(ClientPause, Instant)> {
        in_force(self.last.borrow().switchover)
    }

    /// Begins a pause. It neither shortens nor weakens an earlier one.
    fn begin(&self, mode: PauseMode, time: Duration) {
        let end = Instant::now() + time.min(TIMEOUT_MAX);
        self.last.send_modify(|last| {
            let (old_mode, old_end) = in_force(last.command).unwrap_or((mode, end));
            last.command = Some((mode.max(old_mode), end.max(old_end)));
        });
    }

    /// Holds all further writes, because the node stops, and waits for those in flight.
    pub(in crate::resp) async fn end_writes(&self) {
        self.begin(PauseMode::Write, TIMEOUT_MAX);
        self.wait_for_writes().await;
    }

    /// Waits until no write is in flight, or the pause is over.
    async fn wait_for_writes(&self) {
        tokio::select! {
            biased;
            _ = join(self.writes.wait(), self.http_writes.wait()) => {}
            () = self.until_over(PauseMode::Write) => {}
        }
    }

    /// Waits while there is a pause of this mode, or of a stricter one.
    pub(super) async fn until_over(&self, mode: PauseMode) {
        let mut changes = self.last.subscribe();
        while let Some((current, end)) = self.current()
            && current >= mode
        {
            timeout_at(end, changes.changed()).await.ok();
        }
    }

    /// Waits until a switchover pauses the port.
    pub(super) async fn until_switchover(&self) {
        self.last.subscribe().wait_for(|last| in_force(last.switchover).is_some()).await.ok();
    }

    /// Waits until a switchover disconnects the clients that it holds.
    async fn until_closing(&self) {
        let is_closing = |last: &Pauses| matches!(last.switchover, Some((ClientPause::Closing, _)));
        self.last.subscribe().wait_for(is_closing).await.ok();
    }

    /// `CLIENT UNPAUSE`
    pub(in crate::resp) fn end(&self) -> Reply {
        self.last.send_modify(|last| last.command = None);
        Reply::OK
    }
}

impl NodeClients for RespServer {
    fn writes(&self, replica: &str) -> ClientWrites {
        if self.kv.primary().as_deref() != Some(replica) {
            return ClientWrites::NotPrimary;
        }

        // In this order, because a pipeline opens before its first permit is dropped.
        let is_drained = self.pause.switchover().is_some()
            && self.pause.writes.is_empty()
            && Arc::strong_count(&self.pause.pipelines.0) == 1;
        if is_drained { ClientWrites::Drained } else { ClientWrites::InFlight }
    }

    fn set_pause(&self, pause: Option<ClientPause>) {
        let end = Instant::now() + SWITCHOVER_MAX;
        self.pause.last.send_modify(|last| last.switchover = pause.map(|pause| (pause, end)));
    }
}

impl Client {
    /// The permit for a request; `None` if it must wait for the end of a pause.
    pub(in crate::resp) fn permit(&self, may_write: bool) -> Option<WritePermit> {
        if !may_write {
            return Some(WritePermit { _token: None });
        }

        // In this order, either the request sees the pause, or the pause sees the token.
        let pause = &self.server.pause;
        let writes = if self.about.endpoint.is_http { &pause.http_writes } else { &pause.writes };
        let token = writes.token();
        let last = pause.last.borrow();
        let is_held = in_force(last.command).is_some()
            || in_force(last.switchover).is_some_and(|(pause, _)| self.pipeline.is_held_by(pause));
        if is_held { None } else { Some(WritePermit { _token: Some(token) }) }
    }

    /// Whether the current pipeline may have written. If its connection ends before its last reply,
    /// the client may repeat that write.
    pub(in crate::resp) fn has_written(&self) -> bool {
        !matches!(self.pipeline, Pipeline::Unwritten)
    }

    /// Records that the current pipeline writes.
    pub(in crate::resp) fn open_pipeline(&mut self) {
        if matches!(self.pipeline, Pipeline::Unwritten | Pipeline::Interrupted) {
            self.pipeline = Pipeline::Open { _guard: self.server.pause.pipelines.clone() };
        }
    }

    /// Records that the replies to a batch are sent. The pipeline continues if it `has_more`.
    pub(in crate::resp) fn end_batch(&mut self, has_more: bool) {
        if !has_more {
            self.pipeline = Pipeline::Unwritten;
        } else if self.has_written()
            && let Some((ClientPause::AfterBatch, _)) = self.server.pause.switchover()
        {
            self.pipeline = Pipeline::Interrupted;
        }
    }

    /// Waits while a switchover holds the writes of this client.
    pub(super) async fn until_switched(&self) {
        let mut changes = self.server.pause.last.subscribe();
        while let Some((pause, end)) = self.server.pause.switchover()
            && self.pipeline.is_held_by(pause)
        {
            timeout_at(end, changes.changed()).await.ok();
        }
    }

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
        match timeout(REQUEST_TIMEOUT_MAX, self.server.pause.wait_for_writes()).await {
            Ok(()) => Ok(Reply::OK),
            Err(_) => Err(CommandError::error(
                "clients are paused, but earlier writes are still in flight; try again",
            )),
        }
    }

    /// Waits while there is a pause of this mode, or of a stricter one. `None` after `cancel`,
    /// or if the connection must end.
    pub(in crate::resp) async fn wait_until_unpaused(
        &self,
        mode: PauseMode,
        cancel: &CancellationToken,
    ) -> Option<UnitResult> {
        // Without a receiver, `CLIENT UNBLOCK` has no effect.
        self.server.show_blocked(self.about.id, &mpsc::channel(1).0);

        // A switchover is short, so `cancel` does not interrupt it.
        if mode == PauseMode::Write {
            tokio::select! {
                biased;
                () = self.until_switched() => {}
                () = self.server.pause.until_closing(), if !self.has_written() => return None,
            }
        }
        tokio::select! {
            biased;
            () = self.server.pause.until_over(mode) => {}
            () = cancel.cancelled() => return None,
        }

        self.publish_info();
        Some(Ok(Reply::OK))
    }
}
