//! Group commit: decides how long a batch of requests waits for more, as `commit_delay` and
//! `commit_siblings` do in `PostgreSQL`.
//!
//! A batch costs its messages, syncs and wake-ups once, however many requests it has. Clients that
//! wait for a reply before they send the next request tend to form two cohorts that are served
//! alternately, so that each batch has less than half of the requests. So a batch waits until it
//! has three quarters of the requests that were queued or in flight lately, and the cohorts merge.
//!
//! Waiting pays only if the CPU is saturated; otherwise a batch starts at once. It also does not
//! pay for requests in flight that take longer than the wait: after a wait without success, only
//! the size of recent batches counts for a while.

use std::iter;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use crate::rpc::Gatherer;

/// When and how long a batch waits.
#[derive(Clone, Copy)]
struct Policy {
    /// A batch never waits to become larger than this.
    small: usize,
    /// The longest wait for more requests.
    wait_max: Duration,
}

const READS: Policy = Policy { small: 8, wait_max: Duration::from_millis(3) };
/// An entry costs a sync on each replica, so waiting pays more.
const WRITES: Policy = Policy { small: 4, wait_max: Duration::from_millis(6) };
/// For this many batches after a wait without success, requests in flight don't count.
const BACKOFF_BATCHES: u32 = 64;

/// The recent number of concurrent requests of one kind.
pub(crate) struct BatchWindow {
    policy: Policy,
    in_flight: Arc<AtomicUsize>,
    /// The highest number of concurrent requests; shrinks by an eighth with each batch.
    concurrent: usize,
    /// The number of batches for which requests in flight don't count.
    backoff: u32,
    /// When the wait of the current batch ends.
    end: Option<Instant>,
    gatherer: Gatherer,
}

/// Guard that counts a number of requests as in flight.
pub(crate) struct InFlight(Arc<AtomicUsize>, usize);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl BatchWindow {
    /// A window for `ReadIndex` rounds.
    pub(crate) fn for_reads() -> Self {
        let (in_flight, gatherer) = Default::default();
        Self { policy: READS, in_flight, concurrent: 0, backoff: 0, end: None, gatherer }
    }

    /// A window for entries of the log. It counts the requests in flight in `in_flight`.
    pub(crate) fn for_writes(in_flight: Arc<AtomicUsize>) -> Self {
        Self { policy: WRITES, in_flight, ..Self::for_reads() }
    }

    /// Counts requests as in flight.
    pub(crate) fn track(&self, requests: usize) -> InFlight {
        self.in_flight.fetch_add(requests, Ordering::Relaxed);
        InFlight(Arc::clone(&self.in_flight), requests)
    }

    /// Records the number of concurrent requests, if the caller knows it better.
    pub(crate) fn observe(&mut self, concurrent: usize) {
        if self.backoff == 0 {
            self.concurrent = self.concurrent.max(concurrent);
        }
    }

    /// Until when a batch with `size` requests should wait for more. After `None`, it must start.
    /// `may_wait` says whether the CPU is saturated, and nothing in the batch is urgent.
    pub(crate) fn wait_until(
        &mut self,
        size: usize,
        may_wait: impl FnOnce() -> bool,
    ) -> Option<Instant> {
        let in_flight = if self.backoff == 0 { self.in_flight.load(Ordering::Relaxed) } else { 0 };
        self.concurrent = self.concurrent.max(size + in_flight);
        let enough = self.concurrent - self.concurrent / 4;
        if size > 0 && enough > self.policy.small && size < enough && may_wait() {
            let now = Instant::now();
            if now < *self.end.get_or_insert(now + self.policy.wait_max) {
                return self.end;
            }
            (self.concurrent, self.backoff) = (size, BACKOFF_BATCHES + 1);
        }
        (self.end, self.backoff) = (None, self.backoff.saturating_sub(1));
        self.concurrent -= self.concurrent / 8;
        None
    }

    /// Adds the queued requests to `batch`, and waits for more if that pays. `clients` returns the
    /// number of clients that share a request.
    pub(crate) async fn fill<T>(
        &mut self,
        queue: &mut mpsc::Receiver<T>,
        batch: &mut Vec<T>,
        clients: impl Fn(&T) -> usize,
        mut is_saturated: impl FnMut() -> bool,
    ) {
        loop {
            let others = batch.len().saturating_sub(1);
            self.gatherer.gather(|| others + queue.len()).await;
            batch.extend(iter::from_fn(|| queue.try_recv().ok()));
            let size = batch.iter().map(&clients).sum();
            let Some(end) = self.wait_until(size, &mut is_saturated) else { return };
            match timeout_at(end, queue.recv()).await {
                Ok(Some(next)) => batch.push(next),
                Ok(None) => return,
                Err(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const WAIT_MAX: Duration = READS.wait_max;

    struct Clients {
        window: BatchWindow,
        sender: mpsc::Sender<()>,
        queue: mpsc::Receiver<()>,
    }

    impl Clients {
        fn new() -> Self {
            let (sender, queue) = mpsc::channel(64);
            Self { window: BatchWindow::for_reads(), sender, queue }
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
                    sender.send(()).await.expect("the queue has capacity");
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
            self.window.fill(&mut self.queue, &mut batch, |()| 1, || is_saturated).await;
            let waited = started.elapsed();
            others.await.expect("no panic");
            (batch.iter().map(|()| self.window.track(1)).collect(), waited)
        }

        /// Drops the requests that came too late for a batch, and counts them.
        fn late(&mut self) -> usize {
            iter::from_fn(|| self.queue.try_recv().ok()).count()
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
