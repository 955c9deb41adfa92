//! The server's side of a connection.
//!
//! Calls run concurrently, and each reply is sent when its call ends. The writes of clients begin
//! in the order in which they have arrived.
//!
//! Above [`CALLS_IN_FLIGHT_MAX`] calls, or [`CALL_BYTES_IN_FLIGHT_MAX`], the server stops reading
//! (backpressure). Invalid input, a call that panics, and a client disconnect all end the
//! connection with its calls, but no other connection. The kernel notices clients that are gone
//! without closing it. When the process stops, the server announces the first call that it will not
//! serve, finishes the others within [`DRAIN_TIMEOUT`], and closes the connection.
//!
//! A small query can have a large reply. If too many of those wait for the socket, a further one is
//! discarded, and its query is executed again when there is memory for it.

use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use sagedb_base::limits::{
    BACKUP_TIMEOUT, CALL_BYTES_IN_FLIGHT_MAX, CALLS_IN_FLIGHT_MAX, CONNECT_TIMEOUT, DRAIN_TIMEOUT,
    LINGER_MAX, WRITE_BATCH_BYTES,
};
use sagedb_base::panics::contained;
use sagedb_base::runtime::on_raft_threads;
use sagedb_protocol::kv::{KvReply, KvRequest};
use sagedb_protocol::peer::{Hello, Lane, Request, Response};
use sagedb_types::ids::NodeId;
use sagedb_types::timeouts::progress;
use sagedb_types::timeouts::progress::LARGE_BYTES;
use sagedb_types::{codec, host};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::{JoinError, JoinSet};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, error};

use crate::connection::{self, FrameReader, FrameWriter, Gatherer};
use crate::frame::{Frame, FrameKind, PAYLOAD_BYTES_MAX};
use crate::liveness::{TRANSFERRING, ticks};
use crate::writes::StaleWrites;
use crate::{Service, handshake, stream};

/// The most memory of the replies to queries that wait for one socket, in bytes.
const QUEUED_REPLY_BYTES_MAX: u32 = 32 * 1024 * 1024;
/// Smaller replies are not counted, in bytes.
const COUNTED_REPLY_BYTES_MIN: usize = 64 * 1024;

/// Serves one accepted connection until it ends, violates the protocol, or `shutdown` is cancelled.
pub async fn serve<S: Service>(
    io: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    service: Arc<S>,
    shutdown: CancellationToken,
) {
    let (mut reader, mut writer) = connection::split(io);
    let shaking = handshake::receive(&mut reader, &mut writer, |hello| service.welcome(hello));
    let shaken = tokio::select! {
        biased;
        shaken = timeout(CONNECT_TIMEOUT, shaking) => shaken,
        () = shutdown.cancelled() => return,
    };

    let hello = match shaken {
        Ok(Ok(Ok(hello))) => hello,
        Ok(Ok(Err(refusal))) => return debug!(refusal, "connection refused"),
        Ok(Err(error)) => return debug!(%error, "connection failed during the handshake"),
        Err(_late) => return debug!("no handshake in time"),
    };

    let from = hello.from;
    let lane = hello.lane;
    let serving = async move {
        match lane {
            Lane::Calls => serve_calls(from, reader, writer, service, &shutdown).await,
            Lane::Append | Lane::Snapshot | Lane::Backup | Lane::Copy => {
                serve_stream(hello, reader, writer, service, &shutdown).await;
                Ok(())
            }
        }
    };

    // Only Raft peers name themselves.
    let ended =
        if from.is_some() { on_raft_threads(contained(serving)).await } else { serving.await };
    match ended {
        Ok(()) => debug!(?from, ?lane, "connection ended"),
        Err(reason) => debug!(?from, ?lane, %reason, "connection ended"),
    }
}

async fn serve_stream<S: Service>(
    hello: Hello,
    reader: FrameReader,
    mut writer: FrameWriter,
    service: Arc<S>,
    shutdown: &CancellationToken,
) {
    if hello.lane == Lane::Backup {
        // A backup reads its groups one at a time, at the pace of its client.
        writer.timeout = BACKUP_TIMEOUT;
    }

    let (sender, receiver, writing) = stream::start(reader, writer, Some(shutdown.clone()));
    let overdue = async {
        shutdown.cancelled().await;
        sleep(DRAIN_TIMEOUT).await;
    };

    let serving = async {
        tokio::select! {
            biased;
            () = service.stream(hello, sender, receiver) => {}
            () = overdue => debug!("stream cancelled: it did not end in time while the process stops"),
        }
    };
    tokio::join!(serving, writing);
}

/// The frames that a connection for calls sends.
enum ServerFrame {
    /// With the permits for its memory.
    Answer(u64, Response, Option<OwnedSemaphorePermit>),
    Stale(u64),
    GoAway(u64),
}

async fn serve_calls<S: Service>(
    from: Option<NodeId>,
    mut reader: FrameReader,
    writer: FrameWriter,
    service: Arc<S>,
    shutdown: &CancellationToken,
) -> io::Result<()> {
    reader.delays_requests = true;
    let (answers, outgoing) = mpsc::channel(CALLS_IN_FLIGHT_MAX);
    let memory = Arc::new(Semaphore::new(QUEUED_REPLY_BYTES_MAX as usize));
    let calls = RunningCalls {
        from,
        service,
        answers,
        memory,
        running: JoinSet::new(),
        bytes: 0,
        next_id: 0,
        writes: StaleWrites::new(host::now()),
    };

    // Writing has its own task, because every call that ends wakes this one: see
    // `connection::gather`.
    let writing = spawn_writer(writer, outgoing);
    let written = async { writing.await.map_err(io::Error::other)? };
    tokio::try_join!(take(&mut reader, calls, shutdown), written)?;

    // Both the peer's end and the timeout end the connection.
    timeout(LINGER_MAX, reader.discard()).await.ok();
    Ok(())
}

/// Reads calls and runs them. Returns `Ok` only when the process stops.
async fn take<S: Service>(
    reader: &mut FrameReader,
    mut calls: RunningCalls<S>,
    shutdown: &CancellationToken,
) -> io::Result<()> {
    let stopping = shutdown.cancelled();
    tokio::pin!(stopping);

    loop {
        while calls.has_capacity()
            && let Some(frame) = reader.buffered()?
        {
            calls.take(frame)?;
        }

        let has_capacity = calls.has_capacity();
        tokio::select! {
            biased;
            () = &mut stopping => break,
            Some(ended) = calls.running.join_next() => {
                calls.ended(ended)?;
                while let Some(ended) = calls.running.try_join_next() {
                    calls.ended(ended)?;
                }
            }
            read = reader.fill(), if has_capacity => {
                if read? == 0 {
                    return Err(io::Error::other("closed by the peer"));
                }
                calls.writes.record_read(host::now());
            }
        }

        if !has_capacity {
            calls.writes.record_backpressure(host::now());
        }
    }

    let text = "the calls in flight did not end in time";
    timeout(DRAIN_TIMEOUT, calls.drain()).await.unwrap_or_else(|_| Err(io::Error::other(text)))
}

/// Starts the task that writes replies. It is not generic, so the task is compiled in this crate.
fn spawn_writer(
    writer: FrameWriter,
    outgoing: mpsc::Receiver<ServerFrame>,
) -> AbortOnDropHandle<io::Result<()>> {
    AbortOnDropHandle::new(tokio::spawn(contained(write(writer, outgoing))))
}

/// Writes all available replies together, until no more can follow.
async fn write(
    mut writer: FrameWriter,
    mut outgoing: mpsc::Receiver<ServerFrame>,
) -> io::Result<()> {
    let mut ticks = ticks();
    let mut gatherer = Gatherer::default();
    loop {
        tokio::select! {
            biased;
            // An idle server needs no keep-alive: no call is waiting.
            _ = ticks.tick() => {
                if !writer.activity.take_keep_alive() && outgoing.sender_strong_count() == 1 {
                    continue;
                }
                let id = if progress::is_transferring() { TRANSFERRING } else { 0 };
                writer.push(FrameKind::KeepAlive, id, Bytes::new());
            }
            next = outgoing.recv() => match next {
                Some(next) => push(&mut writer, next)?,
                None => return writer.close().await,
            },
        }

        // Each running call has a sender, and the reader of calls has one. Without running calls,
        // no further reply will follow soon.
        if outgoing.sender_strong_count() > 1 {
            gatherer.gather(|| outgoing.len()).await;
        }

        while writer.pushed_bytes() < WRITE_BATCH_BYTES
            && let Ok(next) = outgoing.try_recv()
        {
            push(&mut writer, next)?;
        }
        writer.flush().await?;
    }
}

fn push(writer: &mut FrameWriter, outgoing: ServerFrame) -> io::Result<()> {
    match outgoing {
        ServerFrame::Answer(id, reply, _memory) => {
            let reply = Bytes::from(codec::encode(&reply));
            if reply.len() > PAYLOAD_BYTES_MAX {
                let len = reply.len();
                error!(len, max = PAYLOAD_BYTES_MAX, "a reply is too long for a frame");
                return Err(io::Error::other("a reply is too long for a frame"));
            }
            writer.push(FrameKind::Answer, id, reply);
        }
        ServerFrame::Stale(id) => writer.push(FrameKind::Stale, id, Bytes::new()),
        ServerFrame::GoAway(first) => writer.push(FrameKind::GoAway, first, Bytes::new()),
    }
    Ok(())
}

/// The running calls of one connection.
struct RunningCalls<S> {
    from: Option<NodeId>,
    service: Arc<S>,
    answers: mpsc::Sender<ServerFrame>,
    /// A permit for each byte of the replies to queries in `answers`.
    memory: Arc<Semaphore>,
    running: JoinSet<io::Result<usize>>,
    /// The length of all running requests, in bytes.
    bytes: usize,
    /// The least id that the next call may have.
    next_id: u64,
    writes: StaleWrites,
}

impl<S: Service> RunningCalls<S> {
    fn has_capacity(&self) -> bool {
        self.running.len() < CALLS_IN_FLIGHT_MAX && self.bytes < CALL_BYTES_IN_FLIGHT_MAX
    }

    /// Handles a frame of the client.
    fn take(&mut self, frame: Frame) -> io::Result<()> {
        let Frame { kind, id, payload } = frame;
        match kind {
            FrameKind::Call | FrameKind::Write if id >= self.next_id => {}
            FrameKind::Clock => {
                self.writes.record_clock(id);
                return Ok(());
            }
            FrameKind::Call
            | FrameKind::Write
            | FrameKind::Stale
            | FrameKind::Hello
            | FrameKind::Welcome
            | FrameKind::Answer
            | FrameKind::KeepAlive
            | FrameKind::GoAway
            | FrameKind::Data
            | FrameKind::End => {
                return Err(malformed(format!("unexpected {kind:?} frame with id {id}")));
            }
        }
        self.next_id =
            id.checked_add(1).ok_or_else(|| malformed("the greatest id is used".into()))?;

        if kind == FrameKind::Write {
            // A congested link is often silent, and must not carry a large write twice.
            let is_transfer = payload.len() >= LARGE_BYTES && progress::is_delayed();
            if !self.writes.is_stale(id) {
                self.writes.record_clock(id);
            } else if !is_transfer {
                self.refuse_stale(id);
                return Ok(());
            }
        }

        let bytes = payload.len();
        let mut call = contained(self.call(id, payload));

        // Tasks start in any order. But if a write has waited in the socket, its client may have
        // timed out, and that client's next write may be right behind it. So a write runs here
        // until it first waits, which is when it has its place in the executor's queue.
        if kind == FrameKind::Write
            && let Some(ended) = AssertUnwindSafe(&mut call).catch_unwind().now_or_never()
        {
            return ended.map_err(|_| io::Error::other("a call panicked"))?.map(drop);
        }

        self.bytes += bytes;
        self.running.spawn(call);
        Ok(())
    }

    fn refuse_stale(&mut self, id: u64) {
        let answers = self.answers.clone();
        self.running.spawn(async move {
            answers.send(ServerFrame::Stale(id)).await.ok();
            Ok(0)
        });
    }

    /// Executes a call, and queues its reply. Returns the length of its request, in bytes.
    fn call(&self, id: u64, payload: Bytes) -> impl Future<Output = io::Result<usize>> + use<S> {
        let from = self.from;
        let service = Arc::clone(&self.service);
        let answers = self.answers.clone();
        let memory = Arc::clone(&self.memory);

        async move {
            let bytes = payload.len();
            let request = codec::decode(&payload, PAYLOAD_BYTES_MAX)
                .map_err(|error| malformed(format!("the call is {error}")))?;
            drop(payload);

            let is_query = matches!(
                request,
                Request::Kv { request: KvRequest::Query(_), .. }
                    | Request::VouchedRead { request: KvRequest::Query(_), .. }
            );
            let query = is_query.then(|| request.clone());
            let mut reply = service.call(from, request).await;

            // A reply must not wait for memory while it occupies some. A query has no effects, so
            // drop its reply, wait, and execute it again.
            let mut permits = None;
            if let Some((query, held)) = query.zip(counted_bytes(&reply)) {
                permits = Arc::clone(&memory).try_acquire_many_owned(held).ok();
                if permits.is_none() {
                    drop(reply);
                    permits = memory.acquire_many_owned(held).await.ok();
                    reply = Box::pin(service.call(from, query)).await;
                }
            }

            // The receiver is gone if the connection has ended.
            answers.send(ServerFrame::Answer(id, reply, permits)).await.ok();
            Ok(bytes)
        }
    }

    /// Handles a finished call. If it was malformed or panicked, the connection ends.
    fn ended(&mut self, ended: Result<io::Result<usize>, JoinError>) -> io::Result<()> {
        match ended {
            Ok(bytes) => {
                self.bytes -= bytes?;
                Ok(())
            }
            Err(failure) if failure.is_cancelled() => Err(io::Error::other("a call was cancelled")),
            Err(failure) => {
                error!(%failure, "a call panicked; its connection ends");
                Err(io::Error::other("a call panicked"))
            }
        }
    }

    /// Sends `GoAway` and waits for the running calls.
    async fn drain(mut self) -> io::Result<()> {
        self.answers.send(ServerFrame::GoAway(self.next_id)).await.ok();
        while let Some(ended) = self.running.join_next().await {
            self.ended(ended)?;
        }
        Ok(())
    }
}

/// The permits that the reply to a query needs, unless it is small.
fn counted_bytes(reply: &Response) -> Option<u32> {
    let Response::Kv(Ok(KvReply::Queried(replies))) = reply else { return None };
    let bytes = Some(replies.held_bytes()).filter(|bytes| *bytes >= COUNTED_REPLY_BYTES_MIN)?;
    Some(u32::try_from(bytes).unwrap_or(u32::MAX).min(QUEUED_REPLY_BYTES_MAX))
}

fn malformed(text: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, text)
}
