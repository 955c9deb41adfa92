//! A client's socket: buffers incoming commands and outgoing replies, with backpressure.
//!
//! Many clients send a whole pipeline before they read the first reply. So while the socket takes
//! no replies, or a command blocks, further commands are read into a backlog. If that is full and
//! the client still only sends, both sides would wait for ever. Then the connection *sheds* load:
//! it answers all remaining commands with an error, and is closed afterwards. Closing it at once
//! would make the client resend the commands that were executed.
//!
//! Large buffers count against the process's memory budget for all clients, including HTTP ones.

pub(super) mod parser;
mod sending;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::mem::{self, MaybeUninit};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::BytesMut;
use futures::FutureExt;
use keyspace::command::Command;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use sagedb_base::limits::{BODY_LINGER_BYTES_MAX, LINGER_MAX, REQUEST_TIMEOUT_MAX};
use sagedb_base::runtime::WakeFilter;
use sagedb_base::socket::SocketProbe;
use sagedb_types::error::Error;
use sagedb_types::timeouts::progress::UploadTimer;
use sagedb_users::User;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf, copy, sink};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use crate::backend::{COUNTED_BYTES_MIN, Options, OutputBuffers, Permit, Pool, Reservation};
use crate::resp::IDLE_COMMANDS_MAX;
use crate::resp::connection::parser::{Argv, ParseError, Parser, ParserLimits, held_bytes};

/// A client that has sent nothing for this long is not in the middle of a pipeline.
pub(super) const PAUSE: Duration = Duration::from_secs(1);
/// The free space for a read, and the size of each chunk of the backlog, in bytes.
const READ_BYTES: usize = 16 * 1024;
/// The largest input buffer that an idle connection keeps, in bytes.
const IDLE_BYTES_MAX: usize = 256;
/// The most bytes that are read at once, so that their commands can be executed together.
const READ_AHEAD_BYTES: usize = 256 * 1024;
/// The most memory of the backlog, in bytes, even if the budget for all clients has more.
const BACKLOG_BYTES_MAX: usize = 256 * 1024 * 1024;
/// A batch takes no further commands once it has this many, or this much memory in bytes.
pub(super) const BATCH_COMMANDS_MAX: usize = 1000;
const BATCH_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The next input from a client.
pub(super) enum CommandBatch {
    Commands(Vec<Argv>),
    /// A command was discarded because of its size. Its name may be unknown.
    Skipped(Option<&'static Command>, CommandError),
    /// This many commands were shed. Each gets the error as its reply.
    Shed(usize, CommandError),
    /// The connection must be closed after this error.
    Fatal(CommandError),
}

pub(super) struct RespSocket<S> {
    socket: S,
    /// The socket is asked for input both before and after the replies leave.
    reads: WakeFilter,
    parser: Parser,
    limits: ParserLimits,
    /// Bytes that the parser has not seen yet.
    backlog: VecDeque<BytesMut>,
    /// The parser's error that followed the last batch.
    parse_error: Option<ParseError>,
    intake: Intake,
    activity: Activity,
    /// How the input has ended. This is stored, because only the first read after a reset fails.
    end: Option<InputEnd>,
    is_reset: bool,
    memory: InputMemory,
    /// See [`RespSocket::take_silence`].
    silence: Option<Duration>,
    /// See [`RespSocket::take_idle_until`].
    idle_until: Option<Instant>,
    read_at: Instant,
    /// The bytes that were read without waiting for the client in between.
    burst_bytes: usize,
    /// Replies that were not sent yet, and the memory of those from [`RespSocket::push`].
    pub(super) replies: Vec<Reply>,
    pushed_bytes: usize,
    /// The share of the output budget that is reserved for the last request's replies.
    pub(super) reserved: Reservation,
    unsent: OutputBuffers,
    received: Pool,
}

/// What happens to the commands that arrive.
#[derive(Clone, Copy)]
enum Intake {
    Executing,
    /// They are discarded, until the connection is closed. This many have no reply yet.
    Shedding {
        unanswered: usize,
    },
}

/// Whether the client waits for the server.
#[derive(Clone, Copy)]
enum Activity {
    /// Input has arrived that is not answered yet.
    Busy,
    /// All commands were answered at this time, and nothing has arrived since.
    Idle { since: Instant },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum InputEnd {
    Orderly,
    /// For example, the client has closed its socket with unread replies in it.
    Broken,
}

impl InputEnd {
    fn after(read: &io::Result<usize>) -> Option<Self> {
        match read {
            Ok(0) => Some(Self::Orderly),
            Ok(_) => None,
            // This counts as orderly, because a process that exits seldom sends TLS's
            // `close_notify`.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Some(Self::Orderly),
            Err(_) => Some(Self::Broken),
        }
    }
}

/// The share of the buffered commands in the memory budget of all clients.
#[derive(Default)]
struct InputMemory {
    /// The memory of the batch that is being executed.
    batch_bytes: usize,
    permit: Option<Permit>,
    /// The timer for receiving a command that is large enough to need the permit.
    upload: Option<UploadTimer>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> RespSocket<S> {
    pub(super) fn new(socket: S, limits: ParserLimits, options: &Options) -> Self {
        Self {
            socket,
            reads: WakeFilter::default(),
            parser: Parser::default(),
            limits,
            backlog: VecDeque::new(),
            parse_error: None,
            intake: Intake::Executing,
            activity: Activity::Busy,
            end: None,
            is_reset: false,
            memory: InputMemory::default(),
            silence: None,
            idle_until: None,
            read_at: Instant::now(),
            burst_bytes: 0,
            replies: Vec::new(),
            pushed_bytes: 0,
            reserved: Reservation::default(),
            unsent: options.unsent.clone(),
            received: options.received.clone(),
        }
    }

    /// The next complete commands, or `None` if more bytes must be read. All earlier commands must
    /// have their replies.
    pub(super) fn next_batch(
        &mut self,
        limits: ParserLimits,
        user: Option<&User>,
    ) -> Option<CommandBatch> {
        self.limits = limits;
        self.memory.batch_bytes = 0;
        if self.has_input()
            && let Some(batch) = self.parse(user)
        {
            self.memory.upload = None;
            return Some(batch);
        }

        // A large incomplete command holds shared memory, so its client must keep sending.
        if self.charge_memory(user).is_ok() && self.memory.permit.is_none() {
            self.memory.upload = None;
        } else {
            self.memory.upload.get_or_insert_with(|| {
                UploadTimer::new(REQUEST_TIMEOUT_MAX, Instant::now().into())
            });
        }

        // An idle connection holds no large buffer.
        if !self.has_input() {
            self.activity = Activity::Idle { since: self.idle_since() };
            let is_large = self.parser.received.try_reclaim(IDLE_BYTES_MAX + 1);
            if is_large {
                self.parser.received = BytesMut::new();
            }
        }
        None
    }

    fn parse(&mut self, user: Option<&User>) -> Option<CommandBatch> {
        if let Some(parse_error) = self.parse_error.take() {
            return Some(self.report(parse_error));
        }
        if self.is_shedding() {
            return self.refuse_discarded();
        }

        // Before the login, parse one command at a time: a login changes the limits for the
        // commands after it.
        let max = if self.limits.is_authenticated { BATCH_COMMANDS_MAX } else { 1 };
        let mut commands = Vec::with_capacity(IDLE_COMMANDS_MAX);
        while commands.len() < max && self.memory.batch_bytes < BATCH_BYTES_MAX {
            match self.parser.next(self.limits) {
                Ok(Some(args)) => {
                    self.memory.batch_bytes += held_bytes(&args);
                    commands.push(args);
                }
                Err(parse_error) if commands.is_empty() => return Some(self.report(parse_error)),
                Err(parse_error) => {
                    // The commands before the error execute first.
                    self.parse_error = Some(parse_error);
                    break;
                }
                Ok(None) => {
                    // The next command is incomplete. If the memory budget is exhausted, execute
                    // the batch so far, or else skip that command if it is large.
                    if let Err(error) = self.charge_memory(user) {
                        if !commands.is_empty() {
                            break;
                        }
                        if self.parser.held_bytes() >= COUNTED_BYTES_MIN {
                            self.parser.skip(|| error.into());
                        }
                    }
                    if !self.feed_parser() && !self.read_ahead(user) {
                        break;
                    }
                }
            }
        }

        if commands.is_empty() { None } else { Some(CommandBatch::Commands(commands)) }
    }

    fn report(&mut self, parse_error: ParseError) -> CommandBatch {
        match parse_error {
            ParseError::Skipped(error) => CommandBatch::Skipped(self.parser.skipped.take(), error),
            parse_error => CommandBatch::Fatal(parse_error.into()),
        }
    }

    /// For how long the client was idle before the last batch, unless that continues a burst.
    pub(super) fn take_silence(&mut self) -> Option<Duration> {
        self.silence.take()
    }

    /// When the first byte of the last batch has arrived, if the client was idle until then.
    pub(super) fn take_idle_until(&mut self) -> Option<std::time::Instant> {
        self.idle_until.take().map(Instant::into_std)
    }

    /// Moves a chunk of the backlog to the parser. Returns whether there was one.
    #[inline]
    fn feed_parser(&mut self) -> bool {
        let Some(chunk) = self.backlog.pop_front() else { return false };
        if self.backlog.is_empty() {
            self.backlog.shrink_to(READ_AHEAD_BYTES / READ_BYTES);
        }

        self.parser.received.extend_from_slice(&chunk);
        true
    }

    /// Whether anything has arrived after the last batch.
    pub(super) fn has_input(&self) -> bool {
        !self.parser.is_empty()
            || !self.backlog.is_empty()
            || self.parse_error.is_some()
            || matches!(self.intake, Intake::Shedding { unanswered: 1.. })
    }

    /// Waits for more bytes. Returns whether any arrived. Cancel-safe.
    pub(super) async fn read(&mut self) -> io::Result<bool> {
        // Yield to other tasks after a burst of input. Tokio itself would let a fast sender keep
        // this thread parsing for 128 reads.
        let burst_bytes = mem::take(&mut self.burst_bytes);
        if burst_bytes >= READ_AHEAD_BYTES {
            yield_now().await;
        }

        let upload = self.memory.upload;
        let read = poll_fn(|cx| self.poll_read(cx));
        let bytes = match upload {
            Some(upload) => timeout_at(upload.due().into(), read).await??,
            None => read.await?,
        };
        Ok(bytes > 0)
    }

    /// Reads more of a command that has begun to arrive. Returns `false` if there is none, or if
    /// the client pauses.
    pub(super) async fn read_rest(&mut self) -> bool {
        self.has_input() && self.read_within_pause().await.is_some_and(|bytes| bytes > 0)
    }

    /// Whether the client sends nothing for a [`PAUSE`] after the last batch.
    pub(super) async fn has_paused(&mut self) -> bool {
        !self.is_shedding() && !self.has_input() && self.read_within_pause().await.is_none()
    }

    /// Returns `None` if the client pauses, and 0 bytes if the connection has ended.
    async fn read_within_pause(&mut self) -> Option<usize> {
        let read = timeout_at(self.read_at + PAUSE, poll_fn(|cx| self.poll_read(cx))).await;
        read.ok().map(|read| read.unwrap_or(0))
    }

    /// Continues a burst, if the socket probably has more. Returns whether there were bytes.
    fn read_ahead(&mut self, user: Option<&User>) -> bool {
        (READ_BYTES..READ_AHEAD_BYTES).contains(&self.burst_bytes)
            && self.has_capacity(user)
            && self.try_read(&mut Context::from_waker(Waker::noop()))
    }

    /// Reads without waiting. Returns whether there were bytes. After an error, the next read or
    /// write fails, too.
    fn try_read(&mut self, cx: &mut Context<'_>) -> bool {
        let has_read = matches!(self.poll_read(cx), Poll::Ready(Ok(1..)));
        if !has_read {
            self.burst_bytes = 0;
        }
        has_read
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let mut reads = mem::take(&mut self.reads);
        let read = reads.poll(cx, |cx| self.poll_socket(cx));
        self.reads = reads;
        read
    }

    fn poll_socket(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        // A long argument is read directly into its own buffer, which saves a copy.
        let socket = &mut self.socket;
        let direct = if self.backlog.is_empty() {
            self.parser.read_argument(|argument| pin!(socket.read_buf(argument)).poll(cx))
        } else {
            None
        };
        let read = match direct {
            Some(read) => ready!(read),
            None => ready!(self.poll_read_chunk(cx)),
        };
        self.end = self.end.or(InputEnd::after(&read));

        let bytes = read?;
        self.burst_bytes = self.burst_bytes.saturating_add(bytes);
        self.read_at = Instant::now();
        if let Some(upload) = &mut self.memory.upload {
            upload.advance(bytes, self.read_at.into());
        }
        if let Activity::Idle { since } = self.activity {
            self.silence = self.silence.max(Some(self.read_at - since));
            self.idle_until = Some(self.read_at);
        }
        self.activity = Activity::Busy;
        Poll::Ready(Ok(bytes))
    }

    fn poll_read_chunk(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        // On the stack, so that a connection needs no buffer while it waits.
        let mut space = [const { MaybeUninit::uninit() }; READ_BYTES];
        let used = self.backlog.back().map_or(0, |chunk| chunk.len() % READ_BYTES);
        let mut read = ReadBuf::uninit(&mut space[used..]);
        ready!(Pin::new(&mut self.socket).poll_read(cx, &mut read))?;
        if read.filled().is_empty() {
            return Poll::Ready(Ok(0));
        }

        // The bytes go to the parser until its buffer is full, and then to the backlog.
        if self.backlog.back().unwrap_or(&self.parser.received).len() >= READ_BYTES {
            self.backlog.push_back(BytesMut::with_capacity(READ_BYTES));
        }
        let buffer = self.backlog.back_mut().unwrap_or(&mut self.parser.received);
        buffer.extend_from_slice(read.filled());
        Poll::Ready(Ok(read.filled().len()))
    }

    /// Whether the client has closed the connection, as far as a short read-ahead shows.
    pub(super) fn has_closed(&mut self) -> bool {
        while self.backlog_bytes() < READ_AHEAD_BYTES {
            match poll_fn(|cx| self.poll_read(cx)).now_or_never() {
                Some(Ok(1..)) => {}
                read => return read.is_some(),
            }
        }
        false
    }

    /// Reads the rest of the input of a client that has closed, and shows its commands to `visit`
    /// without consuming them. Returns `false` if they are invalid, cut off, or too many to buffer.
    pub(super) async fn peek_to_end(
        &mut self,
        user: Option<&User>,
        mut visit: impl FnMut(&Argv),
    ) -> bool {
        while let Ok(1..) = poll_fn(|cx| self.poll_read(cx)).await {
            if !self.has_capacity(user) {
                return false;
            }
        }

        let mut parser = self.parser.clone();
        let mut chunks = self.backlog.iter();
        loop {
            match parser.next(self.limits) {
                Ok(Some(args)) => visit(&args),
                Ok(None) => {
                    let Some(chunk) = chunks.next() else { return parser.is_empty() };
                    parser.received.extend_from_slice(chunk);
                    yield_now().await;
                }
                Err(ParseError::Skipped(_)) => {}
                Err(_) => return false,
            }
        }
    }

    /// Whether a read has found an orderly close, and not a reset.
    pub(super) fn has_ended_orderly(&self) -> bool {
        self.end == Some(InputEnd::Orderly)
    }

    /// Whether replies can't be sent. A client's kernel resets a closed socket that gets a reply.
    pub(super) fn is_reset(&self) -> bool {
        self.is_reset
    }

    /// Records a reset, and passes any other error on.
    #[cold]
    fn tolerate_reset(&mut self, error: io::Error) -> io::Result<()> {
        if !matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) {
            return Err(error);
        }
        self.is_reset = true;
        self.end.get_or_insert(InputEnd::Broken);
        Ok(())
    }

    /// Buffers input until the client closes or resets the connection. Cancel-safe.
    ///
    /// # Errors
    /// If the connection breaks in another way.
    pub(super) async fn until_closed(&mut self, user: Option<&User>) -> io::Result<()> {
        loop {
            let is_full = !self.has_capacity(user);
            match poll_fn(|cx| self.poll_read(cx)).await {
                Ok(1..) => {}
                _ if self.has_ended_orderly() => return Ok(()),
                Ok(0) => return Ok(()),
                Err(error) => return self.tolerate_reset(error),
            }

            // If the server stopped reading instead, it would not notice that the client has left.
            if is_full || self.is_shedding() {
                self.shed_backlog().await?;
            }
        }
    }

    /// Since when the client is idle, or else now.
    fn idle_since(&self) -> Instant {
        match self.activity {
            Activity::Idle { since } => since,
            Activity::Busy => Instant::now(),
        }
    }

    fn backlog_bytes(&self) -> usize {
        self.backlog.len() * READ_BYTES
    }

    /// Whether the backlog may grow.
    fn has_capacity(&mut self, user: Option<&User>) -> bool {
        let max = if self.limits.is_authenticated { BACKLOG_BYTES_MAX } else { 0 };
        self.charge_memory(user).is_ok() && self.backlog_bytes() < max
    }

    /// Charges the buffered commands to the memory budget.
    ///
    /// # Errors
    /// [`Error::Overloaded`] if the budget is exhausted.
    #[inline]
    fn charge_memory(&mut self, user: Option<&User>) -> Result<(), Error> {
        let bytes = self.memory.batch_bytes + self.parser.held_bytes() + self.backlog_bytes();
        self.received.hold(&mut self.memory.permit, user, bytes)
    }

    /// Whether all further commands are refused. The connection must then be closed after their
    /// replies, because they may include `SELECT` or `EXEC`.
    pub(super) fn is_shedding(&self) -> bool {
        matches!(self.intake, Intake::Shedding { .. })
    }

    /// Discards the backlog, and from now on all commands.
    async fn shed_backlog(&mut self) -> io::Result<()> {
        loop {
            self.discard().map_err(|_| io::Error::other("protocol error in a full backlog"))?;
            if !self.feed_parser() {
                return Ok(());
            }
            if !self.backlog.is_empty() {
                yield_now().await;
            }
        }
    }

    /// Discards and counts the commands that the parser has.
    fn discard(&mut self) -> Result<(), ParseError> {
        let mut unanswered = match self.intake {
            Intake::Executing => 0,
            Intake::Shedding { unanswered } => unanswered,
        };

        loop {
            match self.parser.next(self.limits) {
                Ok(Some(_)) | Err(ParseError::Skipped(_)) => unanswered += 1,
                Ok(None) => break,
                Err(parse_error) => return Err(parse_error),
            }
        }

        self.intake = Intake::Shedding { unanswered };
        self.parser.skip(backlog_full);
        Ok(())
    }

    /// The next batch of commands that were shed, and still need their errors.
    fn refuse_discarded(&mut self) -> Option<CommandBatch> {
        loop {
            if let Err(parse_error) = self.discard() {
                return Some(CommandBatch::Fatal(parse_error.into()));
            }

            if let Intake::Shedding { unanswered: left @ 1.. } = &mut self.intake {
                let commands = BATCH_COMMANDS_MAX.min(*left);
                *left -= commands;
                return Some(CommandBatch::Shed(commands, backlog_full()));
            }

            if !self.feed_parser() {
                return None;
            }
        }
    }

    /// Whether the client sends something, or stays connected until it has been idle for `time`.
    pub(super) async fn stays_connected(&mut self, time: Duration, probe: &SocketProbe) -> bool {
        let read = timeout_at(self.idle_since() + time, poll_fn(|cx| self.poll_read(cx)));
        match read.await {
            Ok(read) => read.is_ok_and(|bytes| bytes > 0),
            Err(_) => probe.is_open(),
        }
    }

    /// Closes the connection. Unless the client has been idle for a while, discards what still
    /// arrives: otherwise, the kernel would reset the connection and drop the last replies.
    pub(super) async fn close(&mut self) {
        let deadline = self.idle_since() + LINGER_MAX;
        let linger = async {
            self.socket.shutdown().await?;
            copy(&mut (&mut self.socket).take(BODY_LINGER_BYTES_MAX as u64), &mut sink()).await
        };
        timeout_at(deadline, linger).await.ok();
    }
}

/// The error of commands that were shed.
fn backlog_full() -> CommandError {
    let reason = "too much of the pipeline waits in memory; send shorter pipelines, or read replies while sending";
    Error::unavailable(reason).into()
}
