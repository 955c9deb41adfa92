//! Metrics about the batches of a log, for `GET /metrics`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::metrics::{Histogram, Measured, MetricsReport, durations, sizes};

/// The metrics of one log since it was opened.
#[derive(Debug)]
pub(super) struct WalMetrics {
    sync_seconds: Histogram,
    batch_bytes: Histogram,
    /// The time spent on all batches, in microseconds.
    total_us: AtomicU64,
}

impl Default for WalMetrics {
    fn default() -> Self {
        Self { sync_seconds: durations(), batch_bytes: sizes(), total_us: AtomicU64::new(0) }
    }
}

impl WalMetrics {
    /// Records a batch that took this long to write and sync.
    pub(super) fn note_batch(&self, bytes: usize, took: Duration) {
        self.sync_seconds.observe(took.as_secs_f64());
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.total_us.fetch_add(us, Ordering::Relaxed);
        self.batch_bytes.observe(f64::from(u32::try_from(bytes).unwrap_or(u32::MAX)));
    }

    /// The time spent on all batches.
    pub(super) fn total(&self) -> Duration {
        Duration::from_micros(self.total_us.load(Ordering::Relaxed))
    }
}

impl Measured for WalMetrics {
    fn report(&self, report: &mut MetricsReport) {
        let help = "Writing one batch to the log, including its sync";
        report.add("sage_wal_sync_duration_seconds", help, self.sync_seconds.clone());
        report.add("sage_wal_batch_bytes", "Size of the batches", self.batch_bytes.clone());
    }
}
