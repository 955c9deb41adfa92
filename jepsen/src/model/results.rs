//! What a run proved, as `results.json` stores it and the report shows it.

use std::collections::BTreeMap;

use checker::anomaly::Anomaly;
use checker::event::Counts;
use serde::Serialize;

use crate::model::setup::{Nemesis, Setup};

/// From best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Verdict {
    /// Every promise was kept, and enough happened to say so.
    Valid,
    /// Too little happened to prove anything.
    Void,
    /// A checker ran out of steps, or the run was interrupted.
    Unknown,
    /// A promise was broken.
    Anomaly,
}

/// What the faults of one nemesis did. All times are in milliseconds, sorted.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct FaultFigures {
    pub(crate) observed: u64,
    pub(crate) skipped: u64,
    pub(crate) unobserved: u64,
    /// From each fault of a leader until another replica led.
    pub(crate) failovers_ms: Vec<u64>,
    /// The longest stretch without an acknowledged write that overlaps each fault.
    pub(crate) gaps_ms: Vec<u64>,
    /// The same, only for faults that affected only a leader.
    pub(crate) leader_gaps_ms: Vec<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub(crate) struct WatchFigures {
    pub(crate) watchers: u64,
    /// Changes received by all watchers together.
    pub(crate) changes: u64,
    /// How often a watch continued on another server.
    pub(crate) resumed: u64,
    /// How often a watch had to start again, because its position was compacted.
    pub(crate) restarted: u64,
}

/// The bursts of clients that send and close.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct BurstFigures {
    /// The bursts that had to execute completely, and their writes.
    pub(crate) checked: u64,
    pub(crate) checked_writes: u64,
    /// How many of those were sent during the faults of each nemesis.
    pub(crate) checked_under: BTreeMap<Nemesis, u64>,
    /// The bursts that a node was allowed to drop, and those of them that are incomplete.
    pub(crate) excused: u64,
    pub(crate) excused_incomplete: u64,
}

/// The commits a second before a fault, and at the deadline for the recovery from it.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Recovery {
    pub(crate) nemesis: Nemesis,
    pub(crate) before: u64,
    pub(crate) after: u64,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Results {
    pub(crate) setup: Setup,
    pub(crate) verdict: Verdict,
    /// Why the verdict is `void` or `unknown`.
    pub(crate) reasons: Vec<String>,
    /// All operations but the final reads.
    pub(crate) counts: Counts,
    pub(crate) faults: BTreeMap<Nemesis, FaultFigures>,
    /// The longest stretch in which a group acknowledged no write.
    pub(crate) longest_gap_ms: u64,
    /// The time from the end of all faults until writes succeeded in every group.
    pub(crate) recovered_ms: Option<u64>,
    /// The number of `503` and `504` while the group could not serve.
    pub(crate) excused: u64,
    pub(crate) watches: Option<WatchFigures>,
    pub(crate) bursts: Option<BurstFigures>,
    pub(crate) recoveries: Vec<Recovery>,
    pub(crate) anomalies: Vec<Anomaly>,
}

/// Median and maximum of sorted figures.
pub(crate) fn median_and_longest(sorted: &[u64]) -> Option<(u64, u64)> {
    Some((*sorted.get(sorted.len() / 2)?, *sorted.last()?))
}
