//! Decides how long a batch of requests waits for more, as `commit_delay` and `commit_siblings` do
//! in `PostgreSQL`.
//!
//! A batch costs its messages, syncs and wake-ups once, however many requests it has. Clients that
//! wait for a reply before they send the next request tend to form two crowds that are served in
//! turns, so that each batch has less than half of the requests. So a batch waits until it has
//! three quarters of the requests that were queued or in flight lately, and the crowds merge.
//!
//! Waiting pays only if the CPU is saturated; otherwise a batch starts at once. It also does not
//! pay for requests in flight that take longer than the wait: after a wait without success, only
//! the size of recent batches counts for a while.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use crate::rpc::gather;

/// A batch never waits to become larger than this.
const SMALL: usize = 8;
/// The longest wait for more requests.
const WAIT_MAX: Duration = Duration::from_millis(3);
/// For this many batches after a wait without success, requests in flight don't count.
const BACKOFF_BATCHES: u32 = 64;

/// The recent number of concurrent requests of one kind.
#[derive(Default)]
pub(crate) struct BatchWindow {
    in_flight: Arc<AtomicUsize>,
    /// The highest number of concurrent requests; shrinks by an eighth with each batch.
    concurrent: usize,
    /// The number of batches for which requests in flight don't count.
    backoff: u32,
}

/// Counts a request as in flight until it is dropped.
pub(crate) struct InFlight(Arc<AtomicUsize>);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl BatchWindow {
    /// A window that counts the requests in flight in `in_flight`.
    pub(crate) fn counting(in_flight: Arc<AtomicUsize>) -> Self {
        Self { in_flight, ..Self::default() }
    }

    /// Counts a request as in flight.
    pub(crate) fn track(&self) -> InFlight {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        InFlight(Arc::clone(&self.in_flight))
    }

    /// Notes the number of concurrent requests, if the caller knows it better.
    pub(crate) fn observe(&mut self, concurrent: usize) {
        if self.backoff == 0 {
            self.concurrent = self.concurrent.max(concurrent);
        }
    }

    /// Adds the queued requests to `batch`, and waits for more if that pays. `may_wait` says
    /// whether the CPU is saturated, and nothing in the batch is urgent.
    pub(crate) async fn fill<T>(
        &mut self,
        queue: &mut mpsc::Receiver<T>,
        batch: &mut Vec<T>,
        mut may_wait: impl FnMut(&[T]) -> bool,
    ) {
        let mut end = None;
        loop {
            gather(|| queue.len()).await;
            while let Ok(next) = queue.try_recv() {
                batch.push(next);
            }
            let in_flight =
                if self.backoff == 0 { self.in_flight.load(Ordering::Relaxed) } else { 0 };
            self.concurrent = self.concurrent.max(batch.len() + in_flight);
            let enough = self.concurrent - self.concurrent / 4;
            if enough <= SMALL || batch.len() >= enough || !may_wait(batch) {
                break;
            }
            let end = *end.get_or_insert_with(|| Instant::now() + WAIT_MAX);
            match timeout_at(end, queue.recv()).await {
                Ok(Some(next)) => batch.push(next),
                Ok(None) => break,
                Err(_) => {
                    (self.concurrent, self.backoff) = (batch.len(), BACKOFF_BATCHES + 1);
                    break;
                }
            }
        }
        self.backoff = self.backoff.saturating_sub(1);
        self.concurrent -= self.concurrent / 8;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    struct Clients {
        window: BatchWindow,
        sender: mpsc::Sender<()>,
        queue: mpsc::Receiver<()>,
    }

    impl Clients {
        fn new() -> Self {
            let (sender, queue) = mpsc::channel(64);
            Self { window: BatchWindow::default(), sender, queue }
        }

        /// Sends `first` requests at once and `later` ones after a while. Returns the requests of
        /// the first batch and how long it waited.
        async fn batch(
            &mut self,
            first: u64,
            (later, after): (u64, Duration),
            is_saturated: bool,
        ) -> (Vec<InFlight>, Duration) {
            let send = async |count, sender: &mpsc::Sender<()>| {
                for _ in 0..count {
                    sender.send(()).await.expect("room in the queue");
                }
            };
            send(first, &self.sender).await;
            let sender = self.sender.clone();
            let others = tokio::spawn(async move {
                sleep(after).await;
                send(later, &sender).await;
            });
            let started = Instant::now();
            let mut batch = vec![self.queue.recv().await.expect("a request")];
            self.window.fill(&mut self.queue, &mut batch, |_| is_saturated).await;
            let waited = started.elapsed();
            others.await.expect("no panic");
            (batch.iter().map(|()| self.window.track()).collect(), waited)
        }

        /// Drops the requests that came too late for a batch, and counts them.
        fn late(&mut self) -> usize {
            std::iter::from_fn(|| self.queue.try_recv().ok()).count()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn on_a_saturated_cpu_a_batch_waits_for_most_of_the_recent_clients() {
        let mut clients = Clients::new();
        let (first, waited) = clients.batch(32, (0, MS), true).await;
        assert_eq!((first.len(), waited), (32, Duration::ZERO), "there were no other clients");
        drop(first);
        let (second, waited) = clients.batch(20, (12, 2 * MS), true).await;
        assert_eq!((second.len(), waited), (32, 2 * MS), "they are back");
        let (third, waited) = clients.batch(32, (0, MS), true).await;
        assert_eq!((third.len(), waited), (32, WAIT_MAX), "others are in flight");
        drop((second, third));
        let (fourth, waited) = clients.batch(20, (44, MS), false).await;
        assert_eq!((fourth.len(), waited), (20, Duration::ZERO), "the CPU has idle time");
        assert_eq!(clients.late(), 44);
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_does_not_wait_for_few_clients_or_for_slow_ones() {
        let mut clients = Clients::new();
        drop(clients.batch(64, (0, MS), true).await);
        let (second, waited) = clients.batch(12, (30, 5 * MS), true).await;
        assert_eq!((second.len(), waited, clients.late()), (12, WAIT_MAX, 30));
        drop(second);
        let (third, waited) = clients.batch(9, (4, MS), true).await;
        assert_eq!((third.len(), waited), (9, Duration::ZERO), "9 are most of the last 12");
        assert_eq!(clients.late(), 4);
        drop(third);
        let (fourth, waited) = clients.batch(1, (10, MS), true).await;
        assert_eq!((fourth.len(), waited), (1, Duration::ZERO), "there are too few");
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_stay_in_flight_are_waited_for_only_now_and_then() {
        let mut clients = Clients::new();
        let (stuck, _) = clients.batch(64, (0, MS), true).await;
        let mut waits = 0;
        for _ in 0..2 * BACKOFF_BATCHES {
            let (next, waited) = clients.batch(20, (0, MS), true).await;
            assert_eq!(next.len(), 20);
            waits += u32::from(waited == WAIT_MAX);
        }
        assert_eq!(waits, 2);
        drop(stuck);
    }
}
