//! An accepted socket, and a probe with which other tasks find out whether it is still open.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::{AsFd, AsRawFd};
use rustix::fs::fstat;
use rustix::io::{ioctl_fionread, read, retry_on_intr};
use rustix::net::sockopt;
use sagedb_platform::PEER_CLOSED;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::runtime::is_raft_thread;

/// The most bytes that are read ahead from one socket. That is more than the kernels of a client
/// and of a load balancer hold back.
pub(crate) const READ_AHEAD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// A permit for each byte that all sockets together may read ahead.
static READ_AHEAD_MEMORY: Semaphore = Semaphore::const_new(8 * READ_AHEAD_BYTES_MAX);

/// An accepted socket that follows its task to Raft's runtime.
///
/// Peers use the port of clients, and identify themselves only after TLS and an HTTP upgrade. A
/// socket that stayed registered with the main runtime would be polled only when that has time.
#[derive(Debug)]
pub struct MovableSocket(Arc<Mutex<SharedSocket>>);

/// What a socket shares with its [probes](SocketProbe).
#[derive(Debug)]
struct SharedSocket {
    /// `None` if the move has failed.
    stream: Option<TcpStream>,
    has_moved: bool,
    /// See [`SocketProbe::take_was_read`].
    was_read: bool,
    /// Input that a probe has taken from the kernel. It is read first.
    read_ahead: VecDeque<ReadAhead>,
    /// The task that waits for input. The kernel doesn't wake it for bytes that a probe has taken.
    reader: Waker,
}

#[derive(Debug)]
struct ReadAhead {
    bytes: Vec<u8>,
    consumed: usize,
    _memory: SemaphorePermit<'static>,
}

impl MovableSocket {
    /// Wraps a socket of the current runtime.
    pub fn new(socket: TcpStream) -> Self {
        Self(Arc::new(Mutex::new(SharedSocket {
            stream: Some(socket),
            has_moved: false,
            was_read: false,
            read_ahead: VecDeque::new(),
            reader: Waker::noop().clone(),
        })))
    }

    /// A probe for this socket. It doesn't keep the socket open.
    pub fn probe(&self) -> SocketProbe {
        SocketProbe(Some(Arc::downgrade(&self.0)))
    }

    fn for_writing(&self) -> io::Result<Pin<MappedMutexGuard<'_, TcpStream>>> {
        let stream = MutexGuard::try_map_or_err(self.0.lock(), SharedSocket::registered);
        stream.map(Pin::new).map_err(|(_, error)| error)
    }
}

impl SharedSocket {
    /// The stream, registered with the runtime of this thread.
    #[inline]
    fn registered(&mut self) -> io::Result<&mut TcpStream> {
        if !self.has_moved && is_raft_thread() {
            self.move_to_this_runtime()?;
        }
        self.stream.as_mut().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    #[cold]
    fn move_to_this_runtime(&mut self) -> io::Result<()> {
        if let Some(moving) = self.stream.take() {
            self.stream = Some(TcpStream::from_std(moving.into_std()?)?);
            self.has_moved = true;
        }
        Ok(())
    }

    /// The bytes that wait in the kernel.
    fn unread_bytes(&self) -> Option<usize> {
        usize::try_from(ioctl_fionread(self.stream.as_ref()?).ok()?).ok()
    }

    fn drain(&mut self, held_max: usize) -> Option<usize> {
        // Reading no more than this leaves an error of the socket to its own task.
        let held: usize = self.read_ahead.iter().map(|chunk| chunk.bytes.len()).sum();
        let length = self.unread_bytes()?.min(held_max.saturating_sub(held));
        if length == 0 {
            return Some(0);
        }

        // Long pipelines leave memory for the drains with a lower limit.
        if READ_AHEAD_MEMORY.available_permits() < length + held_max {
            return None;
        }

        let memory = READ_AHEAD_MEMORY.try_acquire_many(u32::try_from(length).ok()?).ok()?;
        let mut bytes = vec![0; length];
        let length = read(self.stream.as_ref()?, &mut bytes[..]).ok().filter(|read| *read > 0)?;
        bytes.truncate(length);

        self.read_ahead.push_back(ReadAhead { bytes, consumed: 0, _memory: memory });
        self.reader.wake_by_ref();
        Some(length)
    }
}

impl AsyncRead for MovableSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut socket = self.0.lock();
        if let Some(chunk) = socket.read_ahead.front_mut() {
            let end = chunk.bytes.len().min(chunk.consumed + buf.remaining());
            buf.put_slice(&chunk.bytes[chunk.consumed..end]);
            chunk.consumed = end;
            if end == chunk.bytes.len() {
                socket.read_ahead.pop_front();
            }
            return Poll::Ready(Ok(()));
        }

        let polled = Pin::new(socket.registered()?).poll_read(cx, buf);
        if polled.is_pending() {
            socket.reader.clone_from(cx.waker());
        } else {
            socket.was_read = true;
        }
        polled
    }
}

impl AsyncWrite for MovableSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.for_writing()?.as_mut().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.for_writing()?.as_mut().poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Each write goes straight to the kernel.
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.for_writing()?.as_mut().poll_shutdown(cx)
    }
}

/// Asks the kernel whether a connection is open.
///
/// A pending read doesn't prove that. Tokio answers it from the last events that it has seen, and
/// those are old when a process wakes up from a pause.
#[derive(Clone, Debug)]
pub struct SocketProbe(Option<Weak<Mutex<SharedSocket>>>);

impl SocketProbe {
    /// Always finds the connection open. A simulated socket wakes its reader as soon as it closes.
    pub const SIMULATED: Self = Self(None);
    /// Always finds the connection closed.
    pub const CLOSED: Self = Self(Some(Weak::new()));

    /// Whether the peer has neither closed nor reset the connection, even behind unread input.
    pub fn is_open(&self) -> bool {
        let has_ended = self.with(|socket| Some(has_event(socket.stream.as_ref()?, PEER_CLOSED)));
        self.0.is_none() || has_ended == Some(false)
    }

    /// Whether the peer has reset the connection, or the socket is gone. After an orderly close by
    /// the peer alone, the kernel still knows its address.
    pub fn is_reset(&self) -> bool {
        let is_connected = self.with(|socket| Some(socket.stream.as_ref()?.peer_addr().is_ok()));
        self.0.is_some() && is_connected != Some(true)
    }

    /// The file descriptor of the socket, while it is open.
    pub fn descriptor(&self) -> Option<i32> {
        self.with(|socket| Some(socket.stream.as_ref()?.as_raw_fd()))
    }

    /// The number of bytes that wait in the kernel.
    pub fn unread_bytes(&self) -> usize {
        self.with(|socket| socket.unread_bytes()).unwrap_or(0)
    }

    /// Moves those bytes to a buffer of the socket, until that has `held_max` bytes: a close can't
    /// arrive while the kernel has no space for the bytes before it. Returns their number, or
    /// `None` if other sockets have taken all memory for that.
    pub(crate) fn drain(&self, held_max: usize) -> Option<usize> {
        if self.0.is_none() { Some(0) } else { self.with(|socket| socket.drain(held_max)) }
    }

    /// Whether bytes wait in the kernel or in that buffer.
    pub(crate) fn has_input(&self) -> bool {
        self.with(|socket| Some(!socket.read_ahead.is_empty() || socket.unread_bytes()? > 0))
            .unwrap_or(false)
    }

    /// Whether the socket was read since the last call of this method.
    pub fn take_was_read(&self) -> bool {
        self.with(|socket| Some(std::mem::take(&mut socket.was_read))).unwrap_or(false)
    }

    /// Identifies the socket among [`sagedb_platform::silent_sockets`].
    pub fn inode(&self) -> Option<u64> {
        self.with(|socket| Some(fstat(socket.stream.as_ref()?).ok()?.st_ino))
    }

    /// Changes how soon the kernel notices that the peer is unreachable.
    pub fn set_keep_alive(&self, keep_alive: KeepAlive) {
        self.with(|socket| keep_alive.apply(socket.stream.as_ref()?).ok());
    }

    fn with<T>(&self, ask: impl FnOnce(&mut SharedSocket) -> Option<T>) -> Option<T> {
        ask(&mut self.0.as_ref()?.upgrade()?.lock())
    }
}

/// The settings of TCP keep-alive (RFC 9293 §3.8.4).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeepAlive {
    /// The silence before the first probe, and between two of them.
    interval: Duration,
    /// The kernel closes the connection after this many unanswered probes.
    probes: u32,
}

impl KeepAlive {
    /// Finds a dead host within six minutes.
    pub const NORMAL: Self = Self { interval: Duration::from_secs(60), probes: 5 };
    /// Soon shows an unreachable host among the silent sockets, but keeps its connection.
    pub const URGENT: Self = Self { interval: Duration::from_secs(1), probes: 120 };

    /// Enables keep-alive with these settings.
    pub fn apply(self, socket: &TcpStream) -> io::Result<()> {
        sockopt::set_socket_keepalive(socket, true)?;
        sockopt::set_tcp_keepintvl(socket, self.interval)?;
        sockopt::set_tcp_keepcnt(socket, self.probes)?;
        // Last, because this restarts the timer.
        sockopt::set_tcp_keepidle(socket, self.interval)?;
        Ok(())
    }
}

/// Whether connections wait in the accept queue.
pub fn has_backlog(listener: &TcpListener) -> bool {
    has_event(listener, PollFlags::IN)
}

fn has_event(socket: &impl AsFd, events: PollFlags) -> bool {
    let mut polled = [PollFd::new(socket, events)];
    retry_on_intr(|| poll(&mut polled, Some(&Timespec::default()))) != Ok(0)
}
