//! Reads and writes the frames of a connection.
//!
//! Reading is cancel-safe. The read buffer grows with the bytes that arrive, never because of an
//! announced length. Frames are written in batches. A write without progress for [`STALL_TIMEOUT`]
//! fails, unless the peer sends keep-alives.

use std::fmt;
use std::io::{self, IoSlice};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use sagedb_base::limits::STALL_TIMEOUT;
use sagedb_types::host;
use sagedb_types::timeouts::progress::{self, LARGE_BYTES};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::Instant;

use crate::frame::{self, Frame, FrameKind};
use crate::liveness::{Activity, TRANSFERRING, WaitMeter};

/// A connection of any kind.
pub trait Transport: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Transport for T {}

/// The least free space in the buffer for each read, in bytes.
const READ_BYTES: usize = 64 * 1024;
/// After a longer frame, the buffer is freed instead of being reused. In bytes.
const KEPT_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Shorter payloads are copied into one buffer with other frames. Longer ones are written directly.
/// In bytes.
const COPY_BYTES_MAX: usize = 16 * 1024;
/// The most times that [`gather`] lets other tasks run.
const GATHER_MAX: usize = 4;
/// [`gather`] stops at this queue length. Larger batches don't fit into the CPU's caches.
const GATHERED_ENOUGH: usize = 96;
/// After this many lone items in a row, a [`Gatherer`] yields only for one item in
/// [`PROBE_INTERVAL`].
const LONE_ITEMS_MAX: u64 = 64;
const PROBE_INTERVAL: u64 = 16;

/// Splits a connection into its two directions.
pub(super) fn split(io: impl Transport) -> (FrameReader, FrameWriter) {
    let (read, write) = tokio::io::split(io);
    let activity = Arc::<Activity>::default();

    let reader = FrameReader {
        io: Box::new(read),
        buffer: BytesMut::new(),
        received: None,
        activity: Arc::clone(&activity),
        delays_requests: false,
        waits_since: None,
        waits: WaitMeter::default(),
    };

    let writer = FrameWriter {
        io: Box::new(write),
        buffer: BytesMut::new(),
        full: Vec::new(),
        bytes: 0,
        timeout: STALL_TIMEOUT,
        activity,
        has_large: false,
        opened: host::now(),
    };
    (reader, writer)
}

/// The reading side of a connection.
pub(super) struct FrameReader {
    io: Box<dyn AsyncRead + Send + Unpin>,
    buffer: BytesMut,
    /// Counts the bytes that arrive.
    pub(super) received: Option<Arc<AtomicU64>>,
    pub(super) activity: Arc<Activity>,
    /// Whether requests wait for these bytes, so that their progress must be recorded.
    pub(super) delays_requests: bool,
    /// Since when the reader waits for more of an incomplete frame.
    waits_since: Option<Instant>,
    waits: WaitMeter,
}

impl FrameReader {
    /// The next frame; `None` if the peer closed the connection after a whole frame. Cancel-safe.
    pub(super) async fn next(&mut self) -> io::Result<Option<Frame>> {
        loop {
            if let Some(frame) = self.buffered()? {
                return Ok(Some(frame));
            }
            if self.fill().await? == 0 {
                return if self.buffer.is_empty() {
                    Ok(None)
                } else {
                    let text = "the connection ended in the middle of a frame";
                    Err(io::Error::new(io::ErrorKind::UnexpectedEof, text))
                };
            }
        }
    }

    /// The next frame, if all of it has arrived.
    pub(super) fn buffered(&mut self) -> io::Result<Option<Frame>> {
        let frame = frame::decode(&mut self.buffer)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        // The rest of the buffer would keep the allocation of a large frame alive.
        if frame.as_ref().is_some_and(|frame| frame.payload.len() > KEPT_BYTES_MAX) {
            self.buffer = BytesMut::from(&self.buffer[..]);
        }

        if let Some(Frame { kind: FrameKind::KeepAlive, id, .. }) = &frame {
            self.activity.received_keep_alives.fetch_add(1, Relaxed);
            if *id == TRANSFERRING {
                self.activity.record_large();
            }
        }
        Ok(frame)
    }

    /// Waits for more bytes; 0 at the end of the connection. Cancel-safe.
    pub(super) async fn fill(&mut self) -> io::Result<usize> {
        if !self.buffer.is_empty() {
            self.waits_since.get_or_insert_with(Instant::now);
        }
        self.buffer.reserve(READ_BYTES);
        let bytes = self.io.read_buf(&mut self.buffer).await?;

        self.activity.received_bytes.fetch_add(bytes as u64, Relaxed);
        if let Some(received) = &self.received {
            received.fetch_add(bytes as u64, Relaxed);
        }
        if let Some(since) = self.waits_since.take().filter(|_| bytes > 0) {
            self.frame_advanced(since);
        }
        Ok(bytes)
    }

    fn frame_advanced(&mut self, waited_since: Instant) {
        self.activity.has_advanced.store(true, Relaxed);
        if self.waits.record(waited_since, Instant::now()) {
            self.activity.record_large();
            self.activity.slow.notify_one();
            if self.delays_requests {
                progress::record();
            }
        }
    }

    /// The capacity of the buffer, in bytes.
    #[cfg(test)]
    pub(super) fn capacity(&self) -> usize {
        self.buffer.capacity()
    }

    /// Reads and discards input until the peer closes the connection. If a socket were closed with
    /// unread input, the kernel would reset the connection, and replies could be lost.
    pub(super) async fn discard(&mut self) {
        loop {
            self.buffer.clear();
            if !matches!(self.fill().await, Ok(1..)) {
                return;
            }
        }
    }
}

impl fmt::Debug for FrameReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrameReader").field("buffered", &self.buffer.len()).finish_non_exhaustive()
    }
}

/// The writing side of a connection.
pub(super) struct FrameWriter {
    io: Box<dyn AsyncWrite + Send + Unpin>,
    /// Frames for the next write.
    buffer: BytesMut,
    /// Pieces to write before `buffer`.
    full: Vec<Bytes>,
    /// The length of all of them.
    bytes: usize,
    /// A write fails after this long without progress.
    pub(super) timeout: Duration,
    pub(super) activity: Arc<Activity>,
    /// Whether the next write has a part of at least [`LARGE_BYTES`].
    has_large: bool,
    /// When the handshake began.
    pub(super) opened: std::time::Instant,
}

impl FrameWriter {
    /// Adds a frame to the next write.
    pub(super) fn push(&mut self, kind: FrameKind, id: u64, payload: Bytes) {
        self.push_parts(kind, id, &[payload]);
    }

    /// The same for a payload in consecutive parts.
    pub(super) fn push_parts(&mut self, kind: FrameKind, id: u64, parts: &[Bytes]) {
        let header = frame::header(kind, id, parts);
        self.bytes += header.len();
        self.buffer.extend_from_slice(&header);

        for part in parts {
            self.bytes += part.len();
            if part.len() < COPY_BYTES_MAX {
                self.buffer.extend_from_slice(part);
            } else {
                self.has_large |= part.len() >= LARGE_BYTES;
                self.full.extend([self.buffer.split().freeze(), part.clone()]);
            }
        }
    }

    /// The length of the next write, in bytes.
    pub(super) fn pushed_bytes(&self) -> usize {
        self.bytes
    }

    /// Writes all added frames. After a cancelled write the connection can't be used any more.
    pub(super) async fn flush(&mut self) -> io::Result<()> {
        self.full.push(self.buffer.split().freeze());
        let pieces = self.full.iter().filter(|piece| !piece.is_empty());
        let mut slices: Vec<_> = pieces.map(|piece| IoSlice::new(piece)).collect();
        let mut rest = &mut slices[..];

        while !rest.is_empty() {
            match unless_stalled(&self.activity, self.timeout, self.io.write_vectored(rest)).await?
            {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                written => IoSlice::advance_slices(&mut rest, written),
            }
            if self.has_large {
                self.activity.record_large();
            }
        }

        self.has_large = false;
        self.full.clear();
        self.bytes = 0;
        unless_stalled(&self.activity, self.timeout, self.io.flush()).await
    }

    /// Closes the writing side of the connection.
    pub(super) async fn close(&mut self) -> io::Result<()> {
        unless_stalled(&self.activity, self.timeout, self.io.shutdown()).await
    }
}

impl fmt::Debug for FrameWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrameWriter").field("pushed", &self.bytes).finish_non_exhaustive()
    }
}

/// Yields to other tasks until they stop adding to a queue, whose length is `queued`. This
/// coalesces writes.
///
/// The first item in a queue wakes the task that writes it. That task would run before the tasks
/// that are about to add more items, and each item would get a write of its own. Writes to sockets
/// are most of the cost of a small request, so the writing task first yields. It uses no timer: if
/// no other task can run, it continues at once.
///
/// Any other event that wakes the writing task ends its yield early, so it should wait for little
/// else. For example, if the task that writes replies also waited for finished calls, it would
/// gather only a few. `tests/gathering.rs` counts socket writes to catch that.
pub async fn gather(queued: impl Fn() -> usize) {
    let mut before = queued();
    for _ in 0..GATHER_MAX {
        if before >= GATHERED_ENOUGH {
            break;
        }
        tokio::task::yield_now().await;
        let now = queued();
        if now == before {
            break;
        }
        before = now;
    }
}

/// Calls [`gather`], unless the queue seems to have a single client. For that client, each yield
/// would only add a system call to its latency.
#[derive(Debug, Default)]
pub struct Gatherer {
    lone_items: u64,
}

impl Gatherer {
    /// `others` is the number of queued items besides the first.
    pub async fn gather(&mut self, others: impl Fn() -> usize) {
        if self.lone_items < LONE_ITEMS_MAX || self.lone_items.is_multiple_of(PROBE_INTERVAL) {
            gather(&others).await;
        }
        self.lone_items = if others() == 0 { self.lone_items + 1 } else { 0 };
    }
}

/// Waits for one step of a write. A peer that sends keep-alives may stop reading (backpressure).
async fn unless_stalled<T>(
    activity: &Activity,
    timeout: Duration,
    step: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let mut step = pin!(step);
    loop {
        let keep_alives = activity.received_keep_alives.load(Relaxed);
        if let Ok(result) = tokio::time::timeout(timeout, &mut step).await {
            return result;
        }
        if activity.received_keep_alives.load(Relaxed) == keep_alives {
            let text = format!("the peer read nothing for {timeout:?}");
            return Err(io::Error::new(io::ErrorKind::TimedOut, text));
        }
    }
}
