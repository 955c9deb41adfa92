//! The async runtime that openraft uses in tests and simulations: tokio without its random parts.
//!
//! openraft draws election timeouts from the runtime's random generator; here the generator is
//! seeded from [`host::random`]. tokio's `watch` wakes its receivers in a random order that a
//! stable build can't seed; [`FifoWatch`] wakes them in the order in which they began to wait. The
//! rest is tokio's.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::{self, RecvError, SendError};
use openraft::impls::TokioRuntime;
use openraft::{AsyncRuntime, OptionalSend};
use rand::SeedableRng;
use rand::rngs::StdRng;
use sagedb_base::runtime;
use sagedb_types::host;
use tokio::sync::{Notify, watch as tokio_watch};

/// tokio with a seeded random generator and [`FifoWatch`].
#[derive(Debug)]
pub(crate) struct Deterministic(TokioRuntime);

type Tokio = TokioRuntime;

impl AsyncRuntime for Deterministic {
    type JoinError = <Tokio as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <Tokio as AsyncRuntime>::Sleep;
    type Instant = <Tokio as AsyncRuntime>::Instant;
    type TimeoutError = <Tokio as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <Tokio as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = StdRng;
    type Mpsc = <Tokio as AsyncRuntime>::Mpsc;
    type Watch = FifoWatch;
    type Oneshot = <Tokio as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        runtime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Tokio::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        Tokio::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        Tokio::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        Tokio::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        Tokio::is_panic(join_error)
    }

    fn thread_rng() -> StdRng {
        StdRng::seed_from_u64(host::random())
    }

    fn new(threads: usize) -> Self {
        Self(Tokio::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }

    async fn spawn_blocking<F, T>(work: F) -> Result<T, io::Error>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        crate::store::threads::on_thread(work).await
    }
}

/// tokio's `watch`, but a change wakes the receivers in the order in which they wait.
pub(crate) struct FifoWatch;

/// Changes the value.
pub(crate) struct FifoSender<T> {
    value: tokio_watch::Sender<T>,
    // Dropped last, so that receivers that it wakes find the channel closed.
    wake: Wake,
}

/// Waits for changes of the value.
pub(crate) struct FifoReceiver<T> {
    value: tokio_watch::Receiver<T>,
    woken: Arc<Notify>,
}

/// Wakes the receivers, also when it is dropped.
#[derive(Clone)]
struct Wake(Arc<Notify>);

impl Drop for Wake {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

impl<T> Clone for FifoSender<T> {
    fn clone(&self) -> Self {
        Self { value: self.value.clone(), wake: self.wake.clone() }
    }
}

impl<T> Clone for FifoReceiver<T> {
    fn clone(&self) -> Self {
        Self { value: self.value.clone(), woken: Arc::clone(&self.woken) }
    }
}

impl watch::Watch for FifoWatch {
    type Sender<T: OptionalSend + Sync> = FifoSender<T>;
    type Receiver<T: OptionalSend + Sync> = FifoReceiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = tokio_watch::Ref<'a, T>;

    fn channel<T: OptionalSend + Sync>(init: T) -> (FifoSender<T>, FifoReceiver<T>) {
        let (sender, receiver) = tokio_watch::channel(init);
        let woken = Arc::new(Notify::new());
        let wake = Wake(Arc::clone(&woken));
        (FifoSender { value: sender, wake }, FifoReceiver { value: receiver, woken })
    }
}

impl<T: OptionalSend + Sync> watch::WatchSender<FifoWatch, T> for FifoSender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        self.value.send(value).map_err(|error| SendError(error.0))?;
        self.wake.0.notify_waiters();
        Ok(())
    }

    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        let modified = self.value.send_if_modified(modify);
        if modified {
            self.wake.0.notify_waiters();
        }
        modified
    }

    fn borrow_watched(&self) -> tokio_watch::Ref<'_, T> {
        self.value.borrow()
    }

    fn subscribe(&self) -> FifoReceiver<T> {
        FifoReceiver { value: self.value.subscribe(), woken: Arc::clone(&self.wake.0) }
    }
}

impl<T: OptionalSend + Sync> watch::WatchReceiver<FifoWatch, T> for FifoReceiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            // This notices every change from here on, even before it is polled.
            let woken = self.woken.notified();
            if self.value.borrow().has_changed() {
                self.value.mark_unchanged();
                return Ok(());
            }
            if self.value.is_closed() {
                return Err(RecvError(()));
            }
            woken.await;
        }
    }

    fn borrow_watched(&self) -> tokio_watch::Ref<'_, T> {
        self.value.borrow()
    }

    fn borrow_and_update(&mut self) -> tokio_watch::Ref<'_, T> {
        self.value.borrow_and_update()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use openraft::async_runtime::watch::{Watch as _, WatchReceiver as _, WatchSender as _};

    use super::*;

    #[tokio::test]
    async fn receivers_wake_in_the_order_in_which_they_began_to_wait() {
        let (sender, receiver) = FifoWatch::channel(0);
        let woken = Arc::new(Mutex::new(Vec::new()));
        let mut tasks = Vec::new();
        for number in 0..32 {
            let mut receiver = receiver.clone();
            let woken = Arc::clone(&woken);
            tasks.push(tokio::spawn(async move {
                receiver.changed().await.expect("there is a sender");
                woken.lock().expect("no panic").push((number, *receiver.borrow_watched()));
            }));
            tokio::task::yield_now().await;
        }
        sender.send(7).expect("there are receivers");
        for task in tasks {
            task.await.expect("no panic");
        }
        assert_eq!(
            *woken.lock().expect("no panic"),
            (0..32).map(|number| (number, 7)).collect::<Vec<_>>()
        );
    }

    #[tokio::test]
    async fn a_waiting_receiver_learns_that_the_last_sender_is_gone() {
        let (sender, mut receiver) = FifoWatch::channel(0);
        let waiting = tokio::spawn(async move { receiver.changed().await });
        tokio::task::yield_now().await;
        drop(sender);
        assert!(waiting.await.expect("no panic").is_err());
    }
}
