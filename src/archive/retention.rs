//! Decides which objects of a group no restore point after a *horizon* needs.
//!
//! Only chains count, so a hole or an unfinished snapshot never causes a deletion, nor stops one.

use rustc_hash::FxHashSet;
use sagedb_types::clock::TimestampMs;

use crate::archive::catalog::chains;
use crate::archive::names::{ArchiveObject, ObjectName};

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
        ObjectName::Ring { .. } => false,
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
