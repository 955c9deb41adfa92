//! What clients ask of a replica: how much, and whether it would span groups in a larger ring.

mod activity;
pub(crate) mod advice;

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sagedb_protocol::command::ClientWrite;
use sagedb_types::host;

use crate::executor::WriteSamples;
use crate::raft::replica::workload::activity::RecentActivity;

/// The rate of operations is measured over at least this time.
const RATE_WINDOW: Duration = Duration::from_secs(1);
/// At this many operations of clients per second, a move pauses for as long as it works.
const EVEN_PAUSE_RATE: u32 = 200;
/// A step that takes longer than some milliseconds mostly waits for a slow disk or for clients.
const MOVE_PAUSE_MAX: Duration = Duration::from_millis(25);

#[derive(Default)]
pub(crate) struct Workload {
    meter: Mutex<RateMeter>,
    pub(crate) samples: WriteSamples,
    pub(crate) activity: Mutex<RecentActivity>,
}

#[derive(Default)]
struct RateMeter {
    window_end: Option<Instant>,
    operations: u64,
    /// Operations per second in the last complete window.
    rate: u64,
}

impl Workload {
    /// Counts operations of clients.
    pub(crate) fn count(&self, operations: usize, now: Instant) {
        let mut meter = self.meter.lock();
        let window_end = *meter.window_end.get_or_insert_with(|| now + RATE_WINDOW);
        if now >= window_end {
            let elapsed = RATE_WINDOW + (now - window_end);
            let rate = meter.operations * 1000 / elapsed.as_millis().try_into().unwrap_or(u64::MAX);
            *meter = RateMeter { window_end: Some(now + RATE_WINDOW), operations: 0, rate };
        }
        meter.operations += operations as u64;
    }

    /// The recent number of operations per second.
    pub(crate) fn rate(&self) -> u64 {
        self.count(0, host::now());
        self.meter.lock().rate
    }

    /// How long a move pauses after a step that `took` this long. Clients need the same processors,
    /// so the pause grows with their load: from nothing to twice the time of the step.
    pub(crate) fn move_pause(&self, took: Duration) -> Duration {
        let rate = u32::try_from(self.rate()).unwrap_or(u32::MAX).min(2 * EVEN_PAUSE_RATE);
        (took * rate / EVEN_PAUSE_RATE).min(MOVE_PAUSE_MAX)
    }

    /// Counts the operations of a write.
    pub(crate) fn count_write(&self, write: &ClientWrite) {
        let units = if let ClientWrite::Redis(pipeline) = write { pipeline.units.len() } else { 1 };
        self.count(units, host::now());
    }
}
