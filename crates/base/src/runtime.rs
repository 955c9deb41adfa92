//! Raft's own threads, and [`when_woken`].
//!
//! A server has two Tokio runtimes. The main one serves clients, and executes their commands. The
//! other one runs openraft and the connections between the replicas of a group. No code of a client
//! runs there, so clients can't delay a heartbeat or a vote, however many they are and whatever
//! they send: the kernel shares the CPU between the threads.
//!
//! Without [`start`], as in simulations, Raft runs on the runtime of its caller.

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::io::{self, IoSlice};
use std::panic::resume_unwind;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinError;
use tokio_util::task::AbortOnDropHandle;

static RAFT: OnceLock<Handle> = OnceLock::new();

thread_local! {
    static IS_RAFT_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Starts Raft's runtime. It must outlive the replicas of the process.
pub fn start(threads: usize) -> io::Result<Runtime> {
    let runtime = Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name("raft")
        .on_thread_start(|| IS_RAFT_THREAD.set(true))
        .enable_all()
        .build()?;
    RAFT.get_or_init(|| runtime.handle().clone());
    Ok(runtime)
}

/// Runs `work`, and the tasks that it spawns, on Raft's threads. Dropping the future cancels it.
pub async fn on_raft_threads<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    let Some(raft) = RAFT.get() else { return work.await };
    match AbortOnDropHandle::new(raft.spawn(work)).await.map_err(JoinError::try_into_panic) {
        Ok(output) => output,
        Err(Ok(panic)) => resume_unwind(panic),
        // The process is exiting.
        Err(Err(_)) => pending().await,
    }
}

/// Polls a future only after it has woken its task itself.
///
/// `select!` polls all its branches at each wake-up. A connection waits for several rare events
/// beside its socket, and each would take a lock for each request.
pub fn when_woken<F: Future>(future: F) -> impl Future<Output = F::Output> + Unpin {
    let mut future = Box::pin(future);
    let mut flag: Option<Arc<WakeFlag>> = None;
    poll_fn(move |cx| {
        if flag.as_ref().is_some_and(|it| !it.is_set.load(Acquire) && it.task.will_wake(cx.waker()))
        {
            return Poll::Pending;
        }
        let new = Arc::new(WakeFlag { is_set: AtomicBool::new(false), task: cx.waker().clone() });
        let waker = Waker::from(Arc::clone(flag.insert(new)));
        future.as_mut().poll(&mut Context::from_waker(&waker))
    })
}

struct WakeFlag {
    is_set: AtomicBool,
    task: Waker,
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, Release);
        self.task.wake_by_ref();
    }
}

/// An accepted socket that follows its task to Raft's runtime.
///
/// Peers use the port of clients, and identify themselves only after TLS and an HTTP upgrade. A
/// socket that stayed registered with the main runtime would be polled only when that has time.
#[derive(Debug)]
pub struct MovableSocket {
    /// `None` if the move has failed. Only a [`SocketProbe`] competes for the lock.
    socket: Arc<Mutex<Option<TcpStream>>>,
    has_moved: bool,
}

impl MovableSocket {
    /// Wraps a socket of the current runtime.
    pub fn new(socket: TcpStream) -> Self {
        Self { socket: Arc::new(Mutex::new(Some(socket))), has_moved: false }
    }

    /// A probe for this socket. It doesn't keep the socket open.
    pub fn probe(&self) -> SocketProbe {
        SocketProbe(Some(Arc::downgrade(&self.socket)))
    }

    fn registered(&mut self) -> io::Result<Pin<MappedMutexGuard<'_, TcpStream>>> {
        let mut socket = self.socket.lock();
        if let Some(moving) = socket.take_if(|_| !self.has_moved && IS_RAFT_THREAD.get()) {
            *socket = Some(TcpStream::from_std(moving.into_std()?)?);
            self.has_moved = true;
        }

        let socket = MutexGuard::try_map(socket, Option::as_mut);
        socket.map(Pin::new).map_err(|_| io::ErrorKind::NotConnected.into())
    }
}

impl AsyncRead for MovableSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.registered()?.as_mut().poll_read(cx, buf)
    }
}

impl AsyncWrite for MovableSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.registered()?.as_mut().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.registered()?.as_mut().poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.registered()?.as_mut().poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.registered()?.as_mut().poll_shutdown(cx)
    }
}

/// Asks the kernel whether a connection is open.
///
/// A pending read doesn't prove that. Tokio answers it from the last events that it has seen, and
/// those are old when a process wakes up from a pause.
#[derive(Clone, Debug)]
pub struct SocketProbe(Option<Weak<Mutex<Option<TcpStream>>>>);

impl SocketProbe {
    /// Always finds the connection open. A simulated socket wakes its reader as soon as it closes.
    pub const SIMULATED: Self = Self(None);

    /// Whether the peer has neither closed nor reset the connection, even behind unread input.
    pub fn is_open(&self) -> bool {
        #[cfg(target_os = "linux")]
        const EVENTS: PollFlags = PollFlags::RDHUP;
        #[cfg(not(target_os = "linux"))]
        const EVENTS: PollFlags = PollFlags::HUP;

        let Some(socket) = &self.0 else { return true };
        let Some(socket) = socket.upgrade() else { return false };
        let socket = socket.lock();
        let Some(socket) = &*socket else { return false };

        let mut polled = [PollFd::new(socket, EVENTS)];
        retry_on_intr(|| poll(&mut polled, Some(&Timespec::default()))) == Ok(0)
    }
}
