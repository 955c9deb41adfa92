//! Group commit: decides how long a batch of requests waits for more, as `commit_delay` and
//! `commit_siblings` do in `PostgreSQL`.
//!
//! A batch costs its messages, syncs and wake-ups once, however many requests it has. Clients that
//! wait for a reply before they send the next request tend to form two cohorts that are served
//! alternately, so that each batch has less than half of the requests. So a batch waits until it
//! has most of the requests that were queued or in flight lately, and the cohorts merge.
//! The other cohort needs its commit, and about as long again for its replies and next requests. So
//! the timeout is twice the latency of the last commit, which grows with the load.
//!
//! Waiting pays only if the CPU is saturated; otherwise a batch starts at once. It also does not
//! pay for requests in flight that take longer than the wait, so a window may
//! [back off](Policy::backoff_batches).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A batch never waits to become larger than this.
const SMALL_BATCH: usize = 4;
/// The shortest timeout for more requests.
const TIMEOUT_MIN: Duration = Duration::from_millis(6);

/// How hard a window tries to fill its batches.
#[derive(Clone, Copy, Debug)]
pub struct Policy {
    /// A batch waits for this share of the recent requests.
    pub wanted_percent: usize,
    /// The longest timeout for more requests.
    pub timeout_max: Duration,
    /// For this many batches after a wait without success, requests in flight don't count.
    pub backoff_batches: u32,
}

impl Policy {
    /// For the entries of a log.
    pub const ENTRIES: Self =
        Self { wanted_percent: 75, timeout_max: Duration::from_millis(30), backoff_batches: 64 };

    /// For cross-shard transactions, each of which costs several entries. There is no backoff,
    /// because unshared transactions are so slow that the next wait would time out, too.
    pub const TRANSACTIONS: Self =
        Self { wanted_percent: 100, timeout_max: Duration::from_millis(60), backoff_batches: 0 };
}

/// The recent number of concurrent writes.
pub struct BatchWindow {
    policy: Policy,
    in_flight: Arc<AtomicUsize>,
    /// How long the last batch was in flight.
    latency: Arc<Mutex<Duration>>,
    /// The highest number of concurrent requests; shrinks by an eighth with each batch.
    concurrent: usize,
    /// The number of batches for which requests in flight don't count.
    backoff: u32,
    /// When the wait of the current batch ends.
    end: Option<Instant>,
}

/// Guard that counts a number of requests as in flight.
pub struct InFlight {
    total: Arc<AtomicUsize>,
    requests: usize,
    since: Instant,
    latency: Arc<Mutex<Duration>>,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.total.fetch_sub(self.requests, Ordering::Relaxed);
        *self.latency.lock() = self.since.elapsed();
    }
}

impl BatchWindow {
    /// A window that counts the requests in flight in `in_flight`.
    pub fn new(policy: Policy, in_flight: Arc<AtomicUsize>) -> Self {
        Self { policy, in_flight, latency: Arc::default(), concurrent: 0, backoff: 0, end: None }
    }

    /// Counts requests as in flight.
    pub fn track(&self, requests: usize) -> InFlight {
        self.in_flight.fetch_add(requests, Ordering::Relaxed);
        InFlight {
            total: Arc::clone(&self.in_flight),
            requests,
            since: Instant::now(),
            latency: Arc::clone(&self.latency),
        }
    }

    /// Until when a batch with `size` requests should wait for more. After `None`, it must start.
    /// `may_wait` says whether the CPU is saturated, and nothing in the batch is urgent.
    pub fn wait_until(&mut self, size: usize, may_wait: impl FnOnce() -> bool) -> Option<Instant> {
        let in_flight = if self.backoff == 0 { self.in_flight.load(Ordering::Relaxed) } else { 0 };
        self.concurrent = self.concurrent.max(size + in_flight);
        let enough = (self.concurrent * self.policy.wanted_percent).div_ceil(100);

        if size > 0 && enough > SMALL_BATCH && size < enough && may_wait() {
            let now = Instant::now();
            let timeout = (*self.latency.lock() * 2).clamp(TIMEOUT_MIN, self.policy.timeout_max);
            let end = *self.end.get_or_insert(now + timeout);
            if now < end {
                return self.end;
            }

            // The wait has timed out, so the estimate was too high.
            self.concurrent = size;
            self.backoff = self.policy.backoff_batches + 1;
        }

        // The batch starts. The estimate decays, so that it follows a falling load.
        self.end = None;
        self.backoff = self.backoff.saturating_sub(1);
        self.concurrent -= self.concurrent / 8;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn on_a_saturated_cpu_a_batch_waits_for_most_of_the_recent_clients() {
        let mut window = BatchWindow::new(Policy::ENTRIES, Arc::default());
        assert_eq!(window.wait_until(4, || true), None, "there were no other clients");
        assert_eq!(window.wait_until(1, || true), None, "there are too few");
        assert_eq!(window.wait_until(32, || true), None);
        assert_eq!(window.wait_until(20, || true), Some(Instant::now() + TIMEOUT_MIN));
        assert_eq!(window.wait_until(32, || true), None, "they are back");
        assert_eq!(window.wait_until(10, || false), None, "the CPU has idle time");
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_stay_in_flight_are_waited_for_only_now_and_then() {
        let mut window = BatchWindow::new(Policy::ENTRIES, Arc::default());
        let _stuck = window.track(64);
        let mut waits = 0;
        for _ in 0..2 * Policy::ENTRIES.backoff_batches {
            while let Some(end) = window.wait_until(20, || true) {
                tokio::time::sleep_until(end).await;
                waits += 1;
            }
        }
        assert_eq!(waits, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_transactions_do_not_make_the_next_ones_start_alone() {
        let mut window = BatchWindow::new(Policy::TRANSACTIONS, Arc::default());
        let _slow = window.track(20);
        let end = window.wait_until(3, || true).unwrap();
        tokio::time::sleep_until(end).await;
        assert_eq!(window.wait_until(3, || true), None);
        assert!(window.wait_until(1, || true).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn the_timeout_follows_the_latency_of_commits() {
        for milliseconds in [[1, 6], [10, 20], [5000, 30]] {
            let [latency, timeout] = milliseconds.map(Duration::from_millis);
            let mut window = BatchWindow::new(Policy::ENTRIES, Arc::default());
            let first = window.track(20);
            let _second = window.track(20);
            tokio::time::advance(latency).await;
            drop(first);
            assert_eq!(window.wait_until(1, || true), Some(Instant::now() + timeout));
        }
    }
}
