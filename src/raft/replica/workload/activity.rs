//! The home group's leader sums up what coordinators report. Nothing else knows all coordinators,
//! so this lets each of them show the status of the whole cluster. A new leader starts from zero.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use sagedb_base::limits::NODES_MAX;
use sagedb_protocol::peer::Activity;
use sagedb_types::http::ring::RecentWrites;

/// Writes count for this long, in buckets of [`BUCKET`].
const WINDOW: Duration = Duration::from_secs(60);
const BUCKET: Duration = Duration::from_secs(5);
/// A shard that is refused tries again every second. After this time, it must have stopped.
const REFUSAL_LIFETIME: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct RecentActivity {
    /// Each bucket with its start, the oldest first.
    writes: VecDeque<(Instant, RecentWrites)>,
    refused_shards: BTreeMap<String, (Instant, String)>,
}

impl RecentActivity {
    /// Adds a coordinator's report, and returns the sum of all recent ones.
    pub(crate) fn add(&mut self, report: &Activity, now: Instant) -> Activity {
        self.writes.retain(|(start, _)| now < *start + WINDOW);
        if self.writes.back().is_none_or(|(start, _)| now >= *start + BUCKET) {
            self.writes.push_back((now, RecentWrites::default()));
        }
        if let Some((_, bucket)) = self.writes.back_mut() {
            bucket.add(&report.writes);
        }

        self.refused_shards.retain(|_, (at, _)| now < *at + REFUSAL_LIFETIME);
        let capacity = NODES_MAX - self.refused_shards.len();
        for (name, reason) in report.refused_shards.iter().take(capacity) {
            self.refused_shards.insert(name.clone(), (now, reason.clone()));
        }

        let mut sum = Activity::default();
        for (_, bucket) in &self.writes {
            sum.writes.add(bucket);
        }
        for (name, (_, reason)) in &self.refused_shards {
            sum.refused_shards.insert(name.clone(), reason.clone());
        }
        sum
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_reports_are_forgotten() {
        let mut report = Activity::default();
        report.writes.cross_shard = 1;
        report.refused_shards.insert("blue".into(), "no rule".into());

        let mut recent = RecentActivity::default();
        let start = Instant::now();
        recent.add(&report, start);
        assert_eq!(recent.add(&report, start + WINDOW / 2).writes.cross_shard, 2);

        let later = recent.add(&Activity::default(), start + WINDOW);
        assert_eq!((later.writes.cross_shard, later.refused_shards.len()), (1, 0));
    }
}
