//! How long the disk has been slow or hung: the time spent in consecutive slow syncs.
//!
//! The time without requests does not count, because an idle log says nothing about its disk.

use std::time::{Duration, Instant};

/// A sync of this duration counts as slow. Writes that wait for it wait for an election timeout.
const SLOW_SYNC: Duration = Duration::from_millis(250);

/// Measures the syncs of one log.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SyncLatency {
    /// Spent in the slow syncs since the last quick one.
    slow: Duration,
    /// The start of the step in progress: a sync, or other work for requests.
    began: Option<Instant>,
}

impl SyncLatency {
    pub(super) fn begin(&mut self, now: Instant) {
        self.began = Some(now);
    }

    /// Returns how long the sync took. The writer continues with other work.
    pub(super) fn end(&mut self, now: Instant) -> Duration {
        let slow = self.in_progress(now).is_some();
        self.slow = if slow { self.slow_for(now) } else { Duration::ZERO };
        let began = self.began.replace(now);
        began.map_or(Duration::ZERO, |began| now.saturating_duration_since(began))
    }

    /// There are no more requests.
    pub(super) fn rest(&mut self, _now: Instant) {
        self.began = None;
    }

    /// The time spent in slow syncs since the last quick one, including the sync in progress if it
    /// is slow.
    pub(super) fn slow_for(&self, now: Instant) -> Duration {
        self.slow + self.in_progress(now).unwrap_or_default()
    }

    /// The duration of the step in progress, if it is slow.
    pub(super) fn in_progress(&self, now: Instant) -> Option<Duration> {
        let took = now.saturating_duration_since(self.began?);
        (took >= SLOW_SYNC).then_some(took)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_slow_syncs_count() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let slow_ms = |latency: &SyncLatency, ms| latency.slow_for(at(ms)).as_millis();
        let mut latency = SyncLatency::default();
        latency.begin(at(10_000));
        assert_eq!(slow_ms(&latency, 10_100), 0, "the sync may still be quick");
        assert_eq!(slow_ms(&latency, 10_400), 400);
        latency.end(at(10_500));
        assert_eq!(slow_ms(&latency, 11_500), 1_500, "the writer may hang between two syncs");
        latency.rest(at(11_500));
        assert_eq!(slow_ms(&latency, 60_000), 500, "an idle disk proves nothing");
        latency.begin(at(60_000));
        assert_eq!(slow_ms(&latency, 60_100), 500, "the sync may still be slow");
        latency.end(at(60_300));
        assert_eq!(slow_ms(&latency, 60_300), 800);
        latency.begin(at(60_301));
        latency.end(at(60_302));
        latency.rest(at(60_302));
        assert_eq!(slow_ms(&latency, 60_400), 0, "a quick sync ends it");
    }
}
