//! How long the syncs of a log take.

use std::time::{Duration, Instant};

use sagedb_base::limits::SLOW_SYNC;

/// Measures the syncs of one log.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SyncLatency {
    last: Duration,
    before_last: Duration,
    /// The start of the step in progress: a sync, or other work for requests.
    began: Option<Instant>,
}

impl SyncLatency {
    /// Records that the writer has begun to work on requests.
    pub(super) fn begin(&mut self, now: Instant) {
        self.began = Some(now);
    }

    /// Records that a sync has ended, and returns how long its batch took. The next step begins at
    /// once, because the writer may have more to do.
    pub(super) fn end(&mut self, now: Instant) -> Duration {
        let began = self.began.replace(now).unwrap_or(now);
        self.before_last = self.last;
        self.last = now.saturating_duration_since(began);
        self.last
    }

    /// Records that the writer is idle.
    pub(super) fn rest(&mut self, _now: Instant) {
        self.began = None;
    }

    /// The shorter of the last two syncs, so that an outlier does not count. A slow sync in
    /// progress counts if it is longer.
    pub(super) fn sync_time(&self, now: Instant) -> Duration {
        let recent = self.last.min(self.before_last);
        recent.max(self.in_progress(now).unwrap_or_default())
    }

    /// The duration of the step in progress, if it is slow.
    pub(super) fn in_progress(&self, now: Instant) -> Option<Duration> {
        let took = now.saturating_duration_since(self.began?);
        if took >= SLOW_SYNC { Some(took) } else { None }
    }

    /// Whether the last sync was slow, and no further one is in progress.
    pub(super) fn needs_probe(&self) -> bool {
        self.last >= SLOW_SYNC && self.began.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_slow_after_two_slow_syncs_or_while_one_hangs() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut latency = SyncLatency::default();

        for (began, took, sync_ms, needs_probe) in
            [(0, 2, 0, false), (1000, 600, 2, true), (2000, 500, 500, true), (3000, 3, 3, false)]
        {
            latency.begin(at(began));
            latency.end(at(began + took));
            latency.rest(at(began + took));
            assert_eq!(latency.sync_time(at(began + 999)).as_millis(), sync_ms);
            assert_eq!(latency.needs_probe(), needs_probe);
        }

        latency.begin(at(10_000));
        assert_eq!(latency.sync_time(at(10_100)).as_millis(), 3, "the sync may still be quick");
        assert_eq!(latency.sync_time(at(17_000)).as_millis(), 7000);
    }
}
