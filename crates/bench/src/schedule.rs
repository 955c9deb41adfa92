//! When operations start: as soon as a client is free, or at a fixed rate.
//!
//! At a rate of `R` operations per second, operation `n` is due `n / R` seconds after the start,
//! and its latency counts from then, however late a client sends it. So a server that stalls for
//! one second delays `R` operations, as it would delay those of real users. Without a rate, clients
//! wait for the server before they send more, and hardly see the stall. That error is called
//! coordinated omission (Gil Tene, "How NOT to Measure Latency"); wrk2 avoids it in the same way.
//!
//! Operations that are due wait for the next free client. A thread of its own releases them,
//! because tokio's timers tick in milliseconds.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

const NANOS_PER_SECOND: u128 = 1_000_000_000;

/// A phase of a run: the warm-up or the measurement.
#[derive(Debug)]
pub(super) struct RunPhase {
    pub(super) start: Instant,
    pub(super) end: Instant,
    /// Operations per second, if they are limited.
    rate: Option<u64>,
    /// One permit for each operation that is due and waits for a client.
    due: Semaphore,
    /// Operations that have become due so far.
    released: AtomicU64,
    /// Operations that a client has taken.
    taken: AtomicU64,
}

impl RunPhase {
    pub(super) fn new(start: Instant, duration: Duration, rate: Option<u64>) -> Self {
        let released = AtomicU64::new(0);
        let taken = AtomicU64::new(0);
        Self { start, end: start + duration, rate, due: Semaphore::new(0), released, taken }
    }

    /// Waits for the next operation and returns when it was due, or `None` after the end.
    pub(super) async fn next(&self) -> Option<Instant> {
        let Some(rate) = self.rate else {
            let now = Instant::now();
            return (now < self.end).then_some(now);
        };
        self.due.acquire().await.ok()?.forget();
        Some(self.due_at(self.taken.fetch_add(1, Ordering::Relaxed), rate))
    }

    /// The number of operations that were due before `now` and never sent.
    pub(super) fn not_sent(&self, now: Instant) -> u64 {
        let due = self.rate.map_or(0, |rate| self.due_before(now.min(self.end), rate));
        due.saturating_sub(self.taken.load(Ordering::Relaxed))
    }

    /// Releases the operations that are due now and returns when the next one is, or `None` if
    /// there are no more.
    pub(super) fn release(&self, now: Instant) -> Option<Instant> {
        let rate = self.rate?;
        if now >= self.end {
            self.due.close();
            return None;
        }
        let due = self.due_before(now + Duration::from_nanos(1), rate);
        let fresh = due.saturating_sub(self.released.swap(due, Ordering::Relaxed));
        self.due.add_permits(usize::try_from(fresh).unwrap_or(usize::MAX));
        Some(self.due_at(due, rate).min(self.end))
    }

    fn due_at(&self, operation: u64, rate: u64) -> Instant {
        let nanos = u128::from(operation) * NANOS_PER_SECOND / u128::from(rate);
        self.start + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    fn due_before(&self, end: Instant, rate: u64) -> u64 {
        let nanos = end.saturating_duration_since(self.start).as_nanos();
        u64::try_from((nanos * u128::from(rate)).div_ceil(NANOS_PER_SECOND)).unwrap_or(u64::MAX)
    }
}

/// Releases the operations of all phases in time, until the sender of `stop` is dropped.
pub(super) fn pace(phases: &[RunPhase], stop: &Receiver<()>) {
    for phase in phases {
        while let Some(next) = phase.release(Instant::now()) {
            let wait = next.saturating_duration_since(Instant::now());
            if stop.recv_timeout(wait) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }
}
