//! Decides which objects of a group no restore point after a *horizon* needs.
//!
//! Only chains count, so a hole or an unfinished snapshot never causes a deletion, nor stops one.

use rustc_hash::FxHashSet;
use sagedb_types::clock::TimestampMs;

use crate::archive::catalog::chains;
use crate::archive::names::{ArchiveObject, ObjectName};

/// The most that the time between two segments counts, in milliseconds. A group that runs uploads
/// one at least every 10 s.
pub(super) const GAP_MS_MAX: u64 = 15_000;

/// The time `kept_ms` before `now`, by the segments among the objects of a group.
///
/// A long gap between them is a step of the group's time, or a time in which the group didn't run.
/// It hardly counts. Otherwise a clock that jumps a week ahead would delete all restore points.
pub(crate) fn horizon(objects: &[ArchiveObject], now: TimestampMs, kept_ms: u64) -> TimestampMs {
    let segments = objects.iter().filter_map(ArchiveObject::segment);
    let mut times: Vec<_> = segments.map(|segment| segment.until.min(now)).collect();
    times.sort_unstable();

    let mut reached = now;
    let mut left_ms = kept_ms;
    for time in times.into_iter().rev() {
        let counted_ms = (reached - time).min(GAP_MS_MAX);
        if counted_ms >= left_ms {
            return time + (counted_ms - left_ms);
        }
        left_ms -= counted_ms;
        reached = time;
    }
    reached.saturating_sub(left_ms)
}

/// The obsolete ones among the sorted objects of a group; snapshots before their parts. A group
/// that `is_in_ring` keeps its newest restore point, however old.
pub(crate) fn obsolete(
    objects: &[ArchiveObject],
    horizon: TimestampMs,
    is_in_ring: bool,
) -> Vec<ObjectName> {
    let chains = chains(objects);
    let newest = chains.iter().map(|chain| chain.until).max().filter(|_| is_in_ring);
    let horizon = newest.map_or(horizon, |newest| newest.min(horizon));

    // A restore to the horizon starts at the last snapshot before it.
    let mut needed = FxHashSet::default();
    for chain in chains.iter().filter(|chain| chain.until >= horizon) {
        let base =
            chain.snapshots.iter().rposition(|snapshot| snapshot.time <= horizon).unwrap_or(0);
        for snapshot in &chain.snapshots[base..] {
            needed.insert(ObjectName::Snapshot(*snapshot));
            needed.extend((0..snapshot.parts).map(|number| snapshot.part(number)));
        }
        let after_base =
            chain.segments.iter().filter(|name| name.has_entries_after(chain.snapshots[base]));
        needed.extend(after_base.copied().map(ObjectName::Log));
    }

    let is_old = |name: &ObjectName| match name {
        ObjectName::Ring { .. } | ObjectName::Fence { .. } => false,
        ObjectName::Snapshot(snapshot) => snapshot.time < horizon,
        ObjectName::Part { id, .. } => *id < horizon,
        ObjectName::Log(segment) => segment.until < horizon,
    };
    objects
        .iter()
        .map(|object| object.name)
        .filter(|name| is_old(name) && !needed.contains(name))
        .collect()
}
