//! Raft's own threads, [`spawn`], [`join_all`], [`next_tick`] and [`when_woken`].
//!
//! A server has two Tokio runtimes. The main one serves clients, and executes their commands. The
//! other one runs openraft and the connections between the replicas of a group. No code of a client
//! runs there, so clients can't delay a heartbeat or a vote, however many they are and whatever
//! they send: the kernel shares the CPU between the threads.
//!
//! Without [`start`], as in simulations, Raft runs on the runtime of its caller.

pub mod batch_window;
pub mod cpu_pressure;
mod join;
mod ticks;

use std::cell::Cell;
use std::future::{pending, poll_fn};
use std::io;
use std::panic::resume_unwind;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Wake, Waker};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::{JoinError, JoinHandle};
use tokio_util::task::AbortOnDropHandle;

pub use self::join::{JoinAll, join_all};
pub use self::ticks::next_tick;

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

/// Spawns a task on the current runtime. The future is boxed, because Tokio's code for a task would
/// be compiled again for each type of future.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(task))
}

fn boxed<T>(
    task: impl Future<Output = T> + Send + 'static,
) -> Pin<Box<dyn Future<Output = T> + Send>> {
    Box::pin(task)
}

/// Runs `work`, and the tasks that it spawns, on Raft's threads. Dropping the future cancels it.
pub async fn on_raft_threads<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> T {
    let work = boxed(work);
    let Some(raft) = RAFT.get() else { return work.await };
    match AbortOnDropHandle::new(raft.spawn(work)).await.map_err(JoinError::try_into_panic) {
        Ok(output) => output,
        Err(Ok(panic)) => resume_unwind(panic),
        // The process is exiting.
        Err(Err(_)) => pending().await,
    }
}

/// Like `Box::pin(make())`, but allocates first. Then the compiler builds a large future in its
/// box, instead of copying it there.
#[inline]
pub fn boxed_in_place<F>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    let memory = Box::new_uninit();
    Box::into_pin(Box::write(memory, make()))
}

/// Polls a future only after it has woken its task itself.
///
/// `select!` polls all its branches at each wake-up. A connection waits for several rare events
/// beside its socket, and each would take a lock for each request.
pub fn when_woken<F: Future>(future: F) -> impl Future<Output = F::Output> + Unpin {
    let mut future = Box::pin(future);
    let mut filter = WakeFilter::default();
    poll_fn(move |cx| filter.poll(cx, |cx| future.as_mut().poll(cx)))
}

/// Skips the polls of one source of events, from when it returns `Pending` until it wakes its task.
#[derive(Default)]
pub struct WakeFilter(Option<(Arc<WakeFlag>, Waker)>);

impl WakeFilter {
    /// Calls `poll`, unless that is known to return `Pending`.
    #[inline]
    pub fn poll<T>(
        &mut self,
        cx: &Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        let (flag, waker) = match &self.0 {
            Some(known) if known.0.task.will_wake(cx.waker()) => known,
            _ => self.register(cx.waker()),
        };
        if !flag.is_set.load(Relaxed) {
            return Poll::Pending;
        }

        // Clear the flag first, so that a wake-up during the poll is not lost.
        flag.is_set.swap(false, Acquire);
        let polled = poll(&mut Context::from_waker(waker));
        if polled.is_ready() {
            flag.is_set.store(true, Relaxed);
        }
        polled
    }

    #[cold]
    fn register(&mut self, task: &Waker) -> &(Arc<WakeFlag>, Waker) {
        let flag = Arc::new(WakeFlag { is_set: AtomicBool::new(true), task: task.clone() });
        self.0.insert((Arc::clone(&flag), flag.into()))
    }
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

/// Whether this is one of Raft's threads.
pub(crate) fn is_raft_thread() -> bool {
    IS_RAFT_THREAD.get()
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_filter_skips_only_the_polls_between_pending_and_a_wake_up() {
        let (sender, mut receiver) = mpsc::channel(2);
        let mut filter = WakeFilter::default();
        let mut polls = 0;
        let task = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        let mut poll = |task: &Waker| {
            let polled = filter.poll(&Context::from_waker(task), |cx| {
                polls += 1;
                receiver.poll_recv(cx)
            });
            (polled, polls)
        };

        assert_eq!(poll(&task), (Poll::Pending, 1));
        assert_eq!(poll(&task), (Poll::Pending, 1));

        sender.try_send('a').expect("open");
        sender.try_send('b').expect("open");
        assert_eq!(poll(&task), (Poll::Ready(Some('a')), 2));
        assert_eq!(poll(&task), (Poll::Ready(Some('b')), 3));
        assert_eq!(poll(&task), (Poll::Pending, 4));
        assert_eq!(poll(Waker::noop()), (Poll::Pending, 5), "another task must be registered");
    }
}
