//! A connection with one stream of messages in each direction, for entries or snapshots.
//!
//! Each message arrives complete, once and in order. If the sender ends the stream with
//! [`FrameSender::finish`], then [`FrameReceiver::next`] returns `None`. If the connection breaks
//! or the sender is dropped, `next` returns an error. The sender's buffer is limited, and the
//! receiver reads only on demand, so a slow receiver applies backpressure to the sender. A write
//! without progress for [`STALL_TIMEOUT`] breaks the stream, unless the server sends keep-alives
//! (see [`liveness`](super::liveness)). The receiver sets its own timeouts.

use std::fmt;
use std::io;
use std::mem;
use std::pin::pin;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use sagedb_base::knobs;
use sagedb_base::limits::{LINGER_MAX, STALL_TIMEOUT, STREAM_QUEUE_FRAMES_MAX, WRITE_BATCH_BYTES};
use sagedb_types::codec;
use sagedb_types::deadline::Deadline;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Interval, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::connection::{FrameReader, FrameWriter, Gatherer};
use crate::frame::{FrameKind, PAYLOAD_BYTES_MAX};
use crate::liveness::{Activity, TRANSFERRING, Watchdog, Working, ticks};
use crate::within;

/// The two halves of a stream, and a future that writes it, which the caller must run. Only the
/// server has `stopping`, which breaks the receiving half.
pub(super) fn start(
    reader: FrameReader,
    writer: FrameWriter,
    stopping: Option<CancellationToken>,
) -> (FrameSender, FrameReceiver, BoxFuture<'static, ()>) {
    let (queue, queued) = mpsc::channel(STREAM_QUEUE_FRAMES_MAX);
    let capacity = Arc::new(Semaphore::new(knobs::STREAM_QUEUE_BYTES_MAX.get()));
    let broken = Arc::new(OnceLock::new());
    let dropped = CancellationToken::new();
    let aborted = CancellationToken::new();
    let (release, released) = oneshot::channel();
    let activity = Arc::clone(&reader.activity);
    let is_server = stopping.is_some();

    let outgoing = StreamWriter {
        keep_alives: is_server.then(ticks),
        writer,
        queued,
        capacity: Arc::clone(&capacity),
        broken: Arc::clone(&broken),
    };
    let writing = write(outgoing, dropped.clone(), aborted.clone(), released);

    let sender = FrameSender { queue, capacity, broken, aborted, _dropped: dropped.drop_guard() };
    let receiver = FrameReceiver {
        gets_keep_alives: !is_server,
        activity,
        reader: Some(reader),
        release: Some(release),
        received: 0,
        state: ReceiverState::Open,
        stopping: stopping.unwrap_or_default(),
    };
    (sender, receiver, Box::pin(writing))
}

/// A copy of the error.
fn copy(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

enum QueuedFrame {
    Frame(Vec<Bytes>, OwnedSemaphorePermit),
    End(oneshot::Sender<()>),
}

/// The sending half of a stream.
///
/// Dropping it without [`finish`](Self::finish) breaks the stream. Messages in the buffer are still
/// written if the peer reads them soon. Then the receiver gets an error.
pub struct FrameSender {
    queue: mpsc::Sender<QueuedFrame>,
    capacity: Arc<Semaphore>,
    broken: Arc<OnceLock<io::Error>>,
    aborted: CancellationToken,
    _dropped: DropGuard,
}

impl FrameSender {
    /// Adds a message to the buffer. Waits while the buffer is full. Cancel-safe.
    ///
    /// # Errors
    /// The stream is broken, or the message is too long for a frame.
    pub async fn send(&mut self, frame: Bytes) -> io::Result<()> {
        self.send_parts(&mut vec![frame]).await
    }

    /// As [`send`](Self::send), for a message in consecutive parts. Long parts are not copied.
    /// It takes the parts only when it succeeds, so a cancelled call can be repeated.
    pub async fn send_parts(&mut self, parts: &mut Vec<Bytes>) -> io::Result<()> {
        let len: usize = parts.iter().map(Bytes::len).sum();
        if len > PAYLOAD_BYTES_MAX {
            let text = format!("message of {len} bytes, at most {PAYLOAD_BYTES_MAX} are possible");
            return Err(io::Error::new(io::ErrorKind::InvalidInput, text));
        }

        // A message that is larger than the queue takes all of its capacity.
        let bytes = u32::try_from(len.min(knobs::STREAM_QUEUE_BYTES_MAX.get())).unwrap_or(u32::MAX);
        let permit = Arc::clone(&self.capacity).acquire_many_owned(bytes).await;
        let permit = permit.map_err(|_closed| self.why())?;
        let slot = self.queue.reserve().await.map_err(|_closed| self.why())?;
        slot.send(QueuedFrame::Frame(mem::take(parts), permit));
        Ok(())
    }

    /// Ends the stream. Returns when everything has been written to the socket.
    ///
    /// # Errors
    /// The stream is broken.
    pub async fn finish(self) -> io::Result<()> {
        let (done, written) = oneshot::channel();
        self.queue.send(QueuedFrame::End(done)).await.map_err(|_closed| self.why())?;
        written.await.map_err(|_dropped| self.why())
    }

    /// Breaks the stream without waiting for the peer to read. Returns when the buffer is freed.
    pub async fn abort(self) {
        let capacity = Arc::clone(&self.capacity);
        self.aborted.cancel();
        drop(self);

        let all = u32::try_from(knobs::STREAM_QUEUE_BYTES_MAX.get()).unwrap_or(u32::MAX);
        drop(capacity.acquire_many(all).await);
    }

    fn why(&self) -> io::Error {
        self.broken.get().map_or_else(|| io::ErrorKind::BrokenPipe.into(), copy)
    }
}

impl fmt::Debug for FrameSender {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrameSender").field("broken", &self.broken.get()).finish_non_exhaustive()
    }
}

struct StreamWriter {
    /// The times for keep-alives, if this side sends any.
    keep_alives: Option<Interval>,
    writer: FrameWriter,
    queued: mpsc::Receiver<QueuedFrame>,
    capacity: Arc<Semaphore>,
    broken: Arc<OnceLock<io::Error>>,
}

/// Writes the stream until it ends.
async fn write(
    mut outgoing: StreamWriter,
    dropped: CancellationToken,
    aborted: CancellationToken,
    released: oneshot::Receiver<FrameReader>,
) {
    let overdue = async {
        dropped.cancelled().await;
        timeout(STALL_TIMEOUT, aborted.cancelled()).await.ok();
    };
    let ended = tokio::select! {
        biased;
        ended = outgoing.write() => ended,
        () = overdue => Ok(false),
    };

    match ended {
        Ok(true) => {
            let linger = async {
                if let Ok(mut reader) = released.await {
                    reader.discard().await;
                }
            };
            timeout(LINGER_MAX, linger).await.ok();
        }
        Ok(false) => {}
        Err(error) => {
            outgoing.broken.get_or_init(|| error);
            outgoing.capacity.close();
        }
    }
}

impl StreamWriter {
    /// Writes until the sender ends the stream (`true`) or is dropped (`false`).
    async fn write(&mut self) -> io::Result<bool> {
        let mut sent = 0;
        let mut permits = Vec::new();
        let mut gatherer = Gatherer::default();
        while let Some(first) = self.next_queued().await? {
            gatherer.gather(|| self.queued.len()).await;

            let mut next = Some(first);
            let mut end = None;
            while let Some(item) = next.take() {
                match item {
                    QueuedFrame::Frame(parts, permit) => {
                        self.writer.push_parts(FrameKind::Data, sent, &parts);
                        sent += 1;
                        permits.push(permit);
                    }
                    QueuedFrame::End(done) => {
                        self.writer.push(FrameKind::End, sent, Bytes::new());
                        end = Some(done);
                    }
                }
                if end.is_none() && self.writer.pushed_bytes() < WRITE_BATCH_BYTES {
                    next = self.queued.try_recv().ok();
                }
            }

            let is_long = self.writer.pushed_bytes() >= WRITE_BATCH_BYTES;
            self.writer.flush().await?;
            permits.clear();
            if is_long {
                // A snapshot or a backup must not starve other tasks.
                yield_now().await;
            }

            if let Some(done) = end {
                // The socket stays open for the other direction, because some proxies close a
                // connection that is half closed. The receiver is gone if `finish` was cancelled.
                done.send(()).ok();
                return Ok(true);
            }
        }

        self.writer.close().await?;
        Ok(false)
    }

    /// Waits for a frame to write, and sends keep-alives meanwhile.
    async fn next_queued(&mut self) -> io::Result<Option<QueuedFrame>> {
        let Some(ticks) = &mut self.keep_alives else { return Ok(self.queued.recv().await) };
        loop {
            let id = tokio::select! {
                biased;
                next = self.queued.recv() => return Ok(next),
                () = self.writer.activity.slow.notified() => TRANSFERRING,
                _ = ticks.tick() => 0,
            };

            if self.writer.activity.take_keep_alive() || id == TRANSFERRING {
                self.writer.push(FrameKind::KeepAlive, id, Bytes::new());
                self.writer.flush().await?;
            }
        }
    }
}

/// What the peer of a stream has sent.
#[derive(Debug)]
pub enum StreamEvent {
    /// The next message.
    Message(Bytes),
    /// The server has got more of a slow transfer.
    Progress,
    /// The server receives or works.
    KeepAlive,
    /// The end of the stream.
    End,
}

#[derive(Debug)]
enum ReceiverState {
    Open,
    Ended,
    Broken(io::Error),
}

/// The receiving half of a stream.
pub struct FrameReceiver {
    gets_keep_alives: bool,
    activity: Arc<Activity>,
    reader: Option<FrameReader>,
    release: Option<oneshot::Sender<FrameReader>>,
    received: u64,
    state: ReceiverState,
    stopping: CancellationToken,
}

impl FrameReceiver {
    /// Adds all bytes that arrive from now on to `received`, even those of incomplete messages.
    pub fn count_into(&mut self, received: Arc<AtomicU64>) {
        if let Some(reader) = &mut self.reader {
            reader.received = Some(received);
        }
    }

    /// A watchdog that expires after `timeout` without a byte from the peer.
    pub fn watchdog(&self, timeout: Duration) -> Watchdog {
        Watchdog::new(&self.activity, timeout)
    }

    /// Tells the client that this server works on a message, until the guard is dropped.
    pub fn working(&self) -> Working {
        Working::new(&self.activity)
    }

    /// As [`next`](Self::next), but fails after `timeout` without a byte from the peer.
    pub async fn next_within(&mut self, timeout: Duration) -> io::Result<Option<Bytes>> {
        let mut watchdog = self.watchdog(timeout);
        tokio::select! {
            biased;
            next = self.next() => next,
            error = watchdog.expired() => Err(error),
        }
    }

    /// The next message; `None` at the end of the stream. Cancel-safe.
    ///
    /// # Errors
    /// The stream is broken, or this process is stopping. All later calls return the same error.
    pub async fn next(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            match self.next_event().await? {
                StreamEvent::Message(message) => return Ok(Some(message)),
                StreamEvent::End => return Ok(None),
                StreamEvent::Progress | StreamEvent::KeepAlive => {}
            }
        }
    }

    /// As [`next`](Self::next), but also returns keep-alives.
    pub async fn next_event(&mut self) -> io::Result<StreamEvent> {
        match &self.state {
            ReceiverState::Open => {}
            ReceiverState::Ended => return Ok(StreamEvent::End),
            ReceiverState::Broken(error) => return Err(copy(error)),
        }
        let next = self.receive().await;
        match &next {
            Ok(StreamEvent::Message(_)) => self.received += 1,
            Ok(StreamEvent::Progress | StreamEvent::KeepAlive) => {}
            Ok(StreamEvent::End) => self.state = ReceiverState::Ended,
            Err(error) => self.state = ReceiverState::Broken(copy(error)),
        }
        next
    }

    async fn receive(&mut self) -> io::Result<StreamEvent> {
        let broken = |kind, text: &str| Err(io::Error::new(kind, text));
        let reader = self.reader.as_mut().expect("the reader is taken only on drop");
        if self.stopping.is_cancelled() {
            return broken(io::ErrorKind::ConnectionAborted, "this process is stopping");
        }

        let frame = tokio::select! {
            biased;
            frame = reader.next() => frame?,
            () = self.stopping.cancelled() => {
                return broken(io::ErrorKind::ConnectionAborted, "this process is stopping");
            }
        };
        let Some(frame) = frame else {
            let text = "the peer closed the connection before the end of the stream";
            return broken(io::ErrorKind::UnexpectedEof, text);
        };

        match frame.kind {
            FrameKind::Data if frame.id == self.received => Ok(StreamEvent::Message(frame.payload)),
            FrameKind::End if frame.id == self.received => Ok(StreamEvent::End),
            FrameKind::KeepAlive if self.gets_keep_alives => match frame.id {
                TRANSFERRING => Ok(StreamEvent::Progress),
                _ => Ok(StreamEvent::KeepAlive),
            },
            FrameKind::Data | FrameKind::End => {
                broken(io::ErrorKind::InvalidData, "a message of the stream is missing")
            }
            FrameKind::Hello
            | FrameKind::Welcome
            | FrameKind::Call
            | FrameKind::Answer
            | FrameKind::KeepAlive
            | FrameKind::GoAway
            | FrameKind::Write
            | FrameKind::Stale
            | FrameKind::Clock => {
                broken(io::ErrorKind::InvalidData, "unexpected frame in a stream")
            }
        }
    }
}

impl Drop for FrameReceiver {
    fn drop(&mut self) {
        if let ReceiverState::Open = self.state
            && let (Some(reader), Some(release)) = (self.reader.take(), self.release.take())
        {
            // The writing future discards further input. If it has ended, the reader is dropped.
            release.send(reader).ok();
        }
    }
}

impl fmt::Debug for FrameReceiver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrameReceiver")
            .field("received", &self.received)
            .field("state", &self.state)
            .finish_non_exhaustive()
    }
}

/// Sends a message, and returns the next one from the peer.
///
/// # Errors
/// The stream has ended or is broken, or no message came by the deadline.
pub async fn exchange<T: DeserializeOwned>(
    (sender, receiver): &mut (FrameSender, FrameReceiver),
    message: &impl Serialize,
    deadline: Deadline,
) -> io::Result<T> {
    sender.send(to_frame(message)).await?;
    let next = within(deadline, pin!(receiver.next())).await??;
    from_frame(&next.ok_or(io::ErrorKind::UnexpectedEof)?)
}

/// Encodes a message of a stream.
pub fn to_frame(message: &impl Serialize) -> Bytes {
    Bytes::from(codec::encode(message))
}

/// Decodes a message of a stream.
///
/// # Errors
/// [`InvalidData`](io::ErrorKind::InvalidData) if the message has another type.
pub fn from_frame<T: DeserializeOwned>(frame: &[u8]) -> io::Result<T> {
    let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
    codec::decode(frame, PAYLOAD_BYTES_MAX).map_err(invalid)
}
