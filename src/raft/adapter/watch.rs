//! The `watch` channel that openraft uses: it keeps the last value, and signals each change.
//!
//! Tokio's own channel spreads its receivers at random over eight wait queues, so that thousands of
//! them don't contend. Each change then locks all eight queues, and openraft makes more than a
//! dozen changes for each entry. This channel has one queue. So it is cheaper, and it wakes
//! receivers in an order that a simulation can repeat.

use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use openraft::OptionalSend;
use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::Notify;
use tokio::task::coop::consume_budget;

/// A channel whose changes wake the receivers in the order in which they wait.
pub(crate) struct FifoWatch;

/// Changes the value. Dropping the last sender closes the channel.
pub(crate) struct FifoSender<T>(Arc<Channel<T>>);

/// Waits for changes of the value.
pub(crate) struct FifoReceiver<T> {
    channel: Arc<Channel<T>>,
    seen_version: u64,
}

struct Channel<T> {
    value: RwLock<T>,
    /// The number of changes. It rises only while the value is locked for writing.
    version: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    /// Notified after each change, and when the channel closes.
    changed: Notify,
    /// Whether a receiver may wait. A receiver sets this before it reads the version, and a sender
    /// reads it after it has raised the version. So one of them sees the other.
    is_awaited: AtomicBool,
}

impl Watch for FifoWatch {
    type Sender<T: OptionalSend + Sync> = FifoSender<T>;
    type Receiver<T: OptionalSend + Sync> = FifoReceiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: OptionalSend + Sync>(init: T) -> (FifoSender<T>, FifoReceiver<T>) {
        let sender = FifoSender(Arc::new(Channel {
            value: RwLock::new(init),
            version: AtomicU64::new(0),
            senders: AtomicUsize::new(1),
            receivers: AtomicUsize::new(0),
            changed: Notify::new(),
            is_awaited: AtomicBool::new(false),
        }));
        let receiver = sender.subscribe();
        (sender, receiver)
    }
}

impl<T: OptionalSend + Sync> WatchSender<FifoWatch, T> for FifoSender<T> {
    fn send(&self, mut value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(Relaxed) == 0 {
            return Err(SendError(value));
        }

        // The old value is dropped outside the lock.
        self.send_if_modified(|current| {
            std::mem::swap(current, &mut value);
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }

        self.0.version.fetch_add(1, SeqCst);
        drop(value);
        if self.0.is_awaited.swap(false, SeqCst) {
            self.0.changed.notify_waiters();
        }
        true
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> FifoReceiver<T> {
        FifoReceiver::new(&self.0, self.0.version.load(Acquire))
    }
}

impl<T: OptionalSend + Sync> WatchReceiver<FifoWatch, T> for FifoReceiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            // This notices every change from here on, even before it is polled.
            let changed = self.channel.changed.notified();
            self.channel.is_awaited.store(true, SeqCst);

            // In this order, the last change before the close is not missed.
            let is_closed = self.channel.senders.load(Acquire) == 0;
            let version = self.channel.version.load(SeqCst);
            if version == self.seen_version && !is_closed {
                changed.await;
                continue;
            }

            // A task that never has to wait here must still let other tasks run.
            consume_budget().await;
            if version == self.seen_version {
                return Err(RecvError(()));
            }
            self.seen_version = self.channel.version.load(Acquire);
            return Ok(());
        }
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.channel.value.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.channel.value.read();
        self.seen_version = self.channel.version.load(Acquire);
        value
    }
}

impl<T> Clone for FifoSender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Relaxed);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for FifoSender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Release) == 1 {
            self.0.changed.notify_waiters();
        }
    }
}

impl<T> FifoReceiver<T> {
    fn new(channel: &Arc<Channel<T>>, seen_version: u64) -> Self {
        channel.receivers.fetch_add(1, Relaxed);
        Self { channel: Arc::clone(channel), seen_version }
    }
}

impl<T> Clone for FifoReceiver<T> {
    fn clone(&self) -> Self {
        Self::new(&self.channel, self.seen_version)
    }
}

impl<T> Drop for FifoReceiver<T> {
    fn drop(&mut self) {
        self.channel.receivers.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::time::Duration;

    use tokio::time::timeout;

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

    #[tokio::test(flavor = "multi_thread")]
    async fn no_change_is_missed_between_threads() {
        const ROUNDS: u32 = 5000;
        let (ping, mut pinged) = FifoWatch::channel(0);
        let (echo, mut echoed) = FifoWatch::channel(0);
        tokio::spawn(async move {
            while pinged.changed().await.is_ok() {
                echo.send(*pinged.borrow_watched()).expect("the test waits");
            }
        });

        for round in 1..=ROUNDS {
            ping.send(round).expect("the task waits");
            let changed = timeout(Duration::from_secs(30), echoed.changed()).await;
            assert!(matches!(changed, Ok(Ok(()))), "round {round}");
            assert_eq!(*echoed.borrow_watched(), round);
        }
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
