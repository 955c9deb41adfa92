//! Chooses the point of an archive from which `sage ring replace` takes the lost keys.
//!
//! Suppose that shard A is lost at 9:00, and shard B at 9:30. The archive's last restore point is
//! 9:00, because a point needs all shards. But the archive also has B's writes up to 9:30. These
//! were acknowledged, and may depend on writes that A has lost. Only the operator knows which harm
//! is smaller. A single lost shard needs no choice: the remaining shards are at the present anyway.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail};
use sagedb_protocol::cross_shard::TxnId;
use sagedb_types::clock::TimestampMs;
use sagedb_types::http::replace::ReplacePlan;
use sagedb_types::ring::ranges::intersection;

use crate::archive::catalog::Catalog;
use crate::archive::restore::{last_write, newest_point, outcomes_after, show_time};
use crate::cli::offline::recovered::Selection;

/// The values of `--as-of`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PointChoice {
    /// The last restore point of all shards.
    Consistent,
    /// The end of each lost shard's own archive.
    Newest,
}

/// The time up to which a source has all writes of each lost shard, by name.
pub(super) type ShardTimes = BTreeMap<String, TimestampMs>;

/// The keys of the lost shards, as an archive has them.
pub(super) struct ArchivedShards {
    pub(super) selection: Selection,
    pub(super) times: ShardTimes,
    /// What is wrong with the keys. The operator must accept each problem.
    pub(super) problems: Vec<String>,
}

/// Recovers the lost shards of a plan. Blocks.
pub(super) fn read(
    catalog: &Catalog,
    plan: &ReplacePlan,
    choice: Option<PointChoice>,
) -> anyhow::Result<ArchivedShards> {
    let consistent = newest_point(catalog);
    let mut later_writes = BTreeMap::new();
    for group in &plan.lost {
        let last = last_write(catalog, *group, *consistent.as_ref().unwrap_or(&0))?;
        later_writes.extend(last.map(|time| (*group, time)));
    }

    let (is_newest, until) = match (choice, consistent) {
        (None | Some(PointChoice::Consistent), Err(error)) => {
            bail!("{error:#}; --as-of newest takes what the lost shards have archived")
        }
        (Some(PointChoice::Consistent), Ok(point)) => (false, point),
        (None, Ok(point)) if later_writes.is_empty() => (false, point),
        (None, Ok(point)) if plan.replacements.len() > 1 => bail!(question(catalog, plan, point)),
        (None | Some(PointChoice::Newest), _) => {
            let end = catalog.end_of(&plan.lost);
            (true, end.context("the archive has nothing of the lost shards")?)
        }
    };
    let mut selection = Selection::for_lost_shards(catalog.clone(), until, is_newest)?;

    let mut times = ShardTimes::new();
    let mut problems = Vec::new();
    for group in selection.cluster.groups.iter().filter(|group| plan.lost.contains(&group.id)) {
        let time = group.archived_until.unwrap_or(selection.time);
        if is_newest && later_writes.get(&group.id).is_some_and(|last| *last > time) {
            let name = &group.name;
            problems.push(format!("the archive of {name} has a gap after {}", show_time(time)));
        }
        times.insert(group.name.clone(), time);
    }
    selection.time = times.values().copied().min().unwrap_or(selection.time);

    if !intersection(&selection.cluster.resolution().contested(), &plan.keys.ranges).is_empty() {
        problems.push(
            "keys have moved between the ends of the shards' archives, so some may be outdated \
             (--as-of consistent avoids that)"
                .into(),
        );
    }

    // The other shards have gone on after those times, and may show how a transaction ended.
    let ends: BTreeSet<TimestampMs> = times.values().copied().chain([selection.time]).collect();
    let resolution = selection.cluster.resolution();
    let undecided = resolution.undecided_txns().map(|(txn, _)| txn);
    let wanted: BTreeSet<TxnId> = undecided.chain(&plan.in_doubt).copied().collect();
    if !wanted.is_empty() {
        let outcomes = outcomes_after(catalog, &ends, &wanted)?;
        resolution.committed.extend(wanted.iter().filter(|txn| outcomes.commits(txn)));
    }
    Ok(ArchivedShards { selection, times, problems })
}

/// Asks the operator to choose between the restore `point` and the later writes.
fn question(catalog: &Catalog, plan: &ReplacePlan, point: TimestampMs) -> String {
    let mut ends = Vec::new();
    for group in &plan.lost {
        if let Some(end) = catalog.end_of(&[*group]).filter(|end| *end >= point) {
            ends.push(format!("{} up to {}", catalog.name_of(*group), show_time(end)));
        }
    }
    format!(
        "the archive has {}; choose --as-of consistent, which takes all of them back to {}, or \
         --as-of newest, which keeps the later writes but can tear transactions between them",
        ends.join(", and "),
        show_time(point)
    )
}
