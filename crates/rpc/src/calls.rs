//! The client's side of a connection for calls.
//!
//! One task drives the connection. It writes all queued calls together, and passes each reply to
//! its caller. It ends with the connection, when the server is silent, or when [`CallConnection`]
//! is dropped. Then every in-flight call gets an error, which [`pending`](super::pending) chooses.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use sagedb_base::limits::{SILENCE_MAX, WRITE_BATCH_BYTES};
use sagedb_base::presence::DRAIN_INTERVAL;
use sagedb_base::runtime::when_woken;
use sagedb_protocol::peer::Response;
use sagedb_types::deadline::Deadline;
use sagedb_types::timeouts::progress;
use sagedb_types::{codec, host};
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::CallError;
use crate::connection::{FrameReader, FrameWriter, Gatherer};
use crate::frame::{FrameKind, PAYLOAD_BYTES_MAX};
use crate::liveness::{TRANSFERRING, Watchdog, within};
use crate::pending::{Closed, InFlightCalls, Ticket};
use crate::writes::WriteCheck;

/// An open connection for calls. Dropping it closes the connection.
#[derive(Debug)]
pub(super) struct CallConnection {
    /// The version of the protocol that both sides use.
    pub(super) version: u8,
    pending: Arc<InFlightCalls>,
    signals: Arc<Signals>,
    _driver: AbortOnDropHandle<()>,
}

/// Wakes the task of a connection when there is a new call.
#[derive(Debug, Default)]
struct Signals {
    /// For the writer.
    queued: Notify,
    /// For [`silence`].
    sent: Notify,
    /// For [`recheck`].
    undecided: Notify,
    /// Whether the server has refused a write as stale since the last clock frame.
    owes_clock: AtomicBool,
}

impl CallConnection {
    /// Starts the task for a connection to `url`, after the handshake.
    pub(super) fn start(
        (reader, writer, version): (FrameReader, FrameWriter, u8),
        url: String,
    ) -> Self {
        let pending = Arc::new(InFlightCalls::new(url, writer.opened));
        let signals = Arc::new(Signals::default());
        let driver = drive(reader, writer, CloseOnDrop(Arc::clone(&pending)), Arc::clone(&signals));
        Self { version, pending, signals, _driver: AbortOnDropHandle::new(tokio::spawn(driver)) }
    }

    /// Sends an encoded request and waits for its reply until `deadline`. A client's write has a
    /// check, and gets `None` if it is [stale](crate::writes).
    pub(super) async fn call(
        &self,
        request: Bytes,
        check: Option<WriteCheck>,
        deadline: Deadline,
    ) -> Result<Option<Response>, CallError> {
        let (ticket, mut result) = self.pending.queue(request, check)?;
        let mut call = OpenCall { pending: &self.pending, ticket, ended: false };
        self.signals.queued.notify_one();

        let reply = match within(deadline, &mut result).await {
            Ok(reply) => {
                call.ended = true;
                reply
            }
            Err(_late) => match call.pending.withdraw(ticket) {
                Some(error) => return Err(error),
                // The result has arrived just after the deadline.
                None => result.await,
            },
        };

        let reply = reply.expect("a call in the table gets a result or is withdrawn")?;
        let Some(reply) = reply else { return Ok(None) };
        codec::decode(&reply, PAYLOAD_BYTES_MAX)
            .map(Some)
            .map_err(|error| CallError::Lost(format!("the reply is {error}")))
    }

    /// Why the connection accepts no more calls, once it does not.
    pub(super) fn closed(&self) -> Option<Closed> {
        self.pending.closed()
    }
}

/// Cancels a call when its future is dropped.
struct OpenCall<'a> {
    pending: &'a InFlightCalls,
    ticket: Ticket,
    ended: bool,
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        if !self.ended {
            self.pending.withdraw(self.ticket);
        }
    }
}

/// Fails all in-flight calls when the task ends for any reason.
struct CloseOnDrop(Arc<InFlightCalls>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close("closed by this process");
    }
}

async fn drive(
    mut reader: FrameReader,
    mut writer: FrameWriter,
    pending: CloseOnDrop,
    signals: Arc<Signals>,
) {
    let CloseOnDrop(pending) = &pending;
    reader.delays_requests = true;
    let watchdog = Watchdog::new(&reader.activity, SILENCE_MAX);

    let ended = tokio::select! {
        biased;
        ended = read(&mut reader, pending, &signals) => ended,
        ended = write(&mut writer, pending, &signals) => ended,
        ended = silence(pending, &signals.sent, watchdog) => ended,
        ended = when_woken(recheck(pending, &signals)) => ended,
    };
    match ended {
        Ok(()) => pending.close("closed by the peer"),
        Err(error) => pending.close(&error.to_string()),
    }
}

/// Fails when calls have waited for [`SILENCE_MAX`] without any bytes from the server.
async fn silence(pending: &InFlightCalls, sent: &Notify, mut watchdog: Watchdog) -> io::Result<()> {
    loop {
        sent.notified().await;
        watchdog.restart();
        while pending.is_owed_replies() {
            watchdog.tick().await?;
        }
    }
}

/// Repeats the undecided checks of queued writes. They drain their clients' sockets, so they must
/// go on while the writer waits for the link. Never returns.
async fn recheck(pending: &InFlightCalls, signals: &Signals) -> io::Result<()> {
    loop {
        signals.undecided.notified().await;
        sleep(DRAIN_INTERVAL).await;
        if pending.recheck() {
            signals.undecided.notify_one();
        }
        signals.queued.notify_one();
    }
}

/// Reads replies until the peer closes the connection, or has announced its end and sent all
/// replies.
async fn read(
    reader: &mut FrameReader,
    pending: &InFlightCalls,
    signals: &Signals,
) -> io::Result<()> {
    loop {
        while let Some(frame) = reader.buffered()? {
            match frame.kind {
                FrameKind::Answer => {
                    let is_large = frame.payload.len() >= WRITE_BATCH_BYTES;
                    pending.reply(frame.id, Some(frame.payload));
                    // Its caller decodes and counts it before further ones pile up.
                    if is_large {
                        tokio::task::yield_now().await;
                    }
                }
                FrameKind::Stale => {
                    signals.owes_clock.store(true, Relaxed);
                    signals.queued.notify_one();
                    pending.reply(frame.id, None);
                }
                FrameKind::KeepAlive if frame.id == TRANSFERRING => progress::record_remote(),
                FrameKind::KeepAlive => {}
                FrameKind::GoAway => pending.go_away(frame.id, "the process is stopping"),
                FrameKind::Hello
                | FrameKind::Welcome
                | FrameKind::Call
                | FrameKind::Write
                | FrameKind::Clock
                | FrameKind::Data
                | FrameKind::End => {
                    let text = format!("unexpected {:?} frame", frame.kind);
                    return Err(io::Error::new(io::ErrorKind::InvalidData, text));
                }
            }
        }

        // The replies may have opened the window.
        if pending.queued() > 0 {
            signals.queued.notify_one();
        }
        if pending.has_ended() || reader.fill().await? == 0 {
            return Ok(());
        }
    }
}

async fn write(
    writer: &mut FrameWriter,
    pending: &InFlightCalls,
    signals: &Signals,
) -> io::Result<()> {
    let mut batch = Vec::new();
    let mut gatherer = Gatherer::default();
    loop {
        signals.queued.notified().await;
        // A single caller waits for its reply, so no further call will follow soon.
        if pending.open() > 1 {
            gatherer.gather(|| pending.queued().saturating_sub(1)).await;
        }

        loop {
            if signals.owes_clock.swap(false, Relaxed) {
                let now_us = pending.clock_us(host::now());
                writer.push(FrameKind::Clock, now_us, Bytes::new());
            }

            let needs_recheck = pending.take(&mut batch);
            if needs_recheck {
                signals.undecided.notify_one();
            }
            for frame in batch.drain(..) {
                writer.push(frame.kind, frame.id, frame.payload);
            }
            if writer.pushed_bytes() == 0 {
                break;
            }

            signals.sent.notify_one();
            writer.flush().await?;
        }
    }
}
