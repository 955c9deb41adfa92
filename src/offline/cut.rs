//! Finds a consistent cut (Chandy and Lamport, 1985): a prefix of each log that includes every
//! entry that the other prefixes depend on. The logs record these dependencies:
//!
//! | entry | depends on | or else |
//! |---|---|---|
//! | `Decide` | each `Prepare` | a committed transaction would lack effects |
//! | a committing `Finish` | `Decide` | the other participants would abort |
//! | a transaction's `Forget` | each `Finish` | a participant would find no decision |
//! | a move's last `Copy` | `HandOver` | a range would have two owners |
//! | a move's `Forget` | the last `Copy` | a range would have none |
//!
//! Each log is cut by time first. Cuts then only move back, so the result is the latest such cut.

use std::collections::BTreeSet;

use keyspace::effect::LogPosition;
use sagedb_base::small::SmallMap;
use sagedb_protocol::command::Action;
use sagedb_protocol::log::Payload;
use sagedb_protocol::moves::replacement::ReplaceStep;
use sagedb_types::clock::TimestampMs;
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::ring::topology::Topology;

use crate::offline::history::{GroupHistory, Progress};

/// A prefix of one group's log.
#[derive(Debug, Default)]
pub(super) struct GroupCut {
    /// The first entry after it.
    pub(super) next: Index,
    /// What the cut has lost by moving back.
    pub(super) left_out: Option<LeftOut>,
    /// The group's time minus its leader's wall clock, at the last entry.
    pub(super) offset_ms: i64,
    /// The newest topology before the cut has moved.
    pub(super) topology: Option<Topology>,
    /// The lost groups that it had fenced by then.
    pub(super) fenced: BTreeSet<GroupId>,
    /// Whether the group's claim is final.
    is_confirmed: bool,
    /// For each other group, the dependencies on it. Both of their indexes ascend.
    dependencies: SmallMap<GroupId, Vec<Dependency>>,
}

/// The end of a log that is not restored, because it depends on entries that another log lacks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeftOut {
    pub(crate) entries: u64,
    /// The time of the first one.
    pub(crate) since: TimestampMs,
}

#[derive(Clone, Copy, Debug)]
struct Dependency {
    /// The dependent entry; `None` for the snapshot.
    entry: Option<Index>,
    time: TimestampMs,
    /// The entry of the other group.
    needs: Index,
}

impl GroupCut {
    /// Reads a log up to its first entry after the time `until`.
    pub(super) fn by_time(
        history: &impl GroupHistory,
        until: Option<TimestampMs>,
        progress: Progress<'_>,
    ) -> anyhow::Result<Self> {
        let base = history.header()?;
        let topology = base.claim.as_ref().map(|claim| claim.topology.clone());
        let mut cut = Self {
            next: base.next_index(),
            topology,
            fenced: base.replacements.fenced.clone(),
            is_confirmed: base.confirmed,
            ..Self::default()
        };
        let mut head = base.head;
        cut.depend(None, base.clock, &base.dependencies.0);

        for chunk in history.log() {
            progress(format_args!("{}: reading entry {}", history.name(), cut.next));
            let first = cut.next;
            for entry in chunk?.entries.iter().skip_while(|entry| entry.id.index < first) {
                if until.is_some() && entry.time() > until {
                    return Ok(cut);
                }
                cut.next = entry.id.index + 1;

                // A batch that was computed on another state is rejected, and has no effect.
                let Payload::Batch(batch) = &entry.payload else { continue };
                if (batch.parent, batch.index) != (head, entry.id.index) {
                    continue;
                }
                head = batch.id;

                for command in &batch.commands {
                    cut.depend(
                        Some(entry.id.index),
                        command.group_ms(),
                        command.action.dependencies(),
                    );
                    cut.offset_ms = command.offset_ms;
                    cut.follow_topology(&command.action);
                }
            }
        }
        Ok(cut)
    }

    fn depend(&mut self, entry: Option<Index>, time: TimestampMs, positions: &[LogPosition]) {
        for position in positions {
            let known = self.dependencies.entry(GroupId(position.group)).or_default();
            if known.last().is_none_or(|last| last.needs < position.index) {
                known.push(Dependency { entry, time, needs: position.index });
            }
        }
    }

    /// As in `store::apply`, a confirmed claim stays, and the first topology of an epoch wins.
    fn follow_topology(&mut self, action: &Action) {
        let new = match action {
            Action::Claim(claim) => &claim.topology,
            Action::ChangeRing(topology) => topology,
            Action::Replace(ReplaceStep::Fence { lost, .. }) => return self.fenced.extend(lost),
            Action::Confirm { cluster } => {
                self.is_confirmed |=
                    self.topology.as_ref().is_some_and(|ours| ours.cluster == *cluster);
                return;
            }
            Action::Release { cluster } if !self.is_confirmed => {
                self.topology.take_if(|ours| ours.cluster == *cluster);
                return;
            }
            _ => return,
        };

        if new.groups.iter().any(|group| self.fenced.contains(&group.id)) {
            return;
        }
        let is_older = |ours: &Topology| ours.cluster == new.cluster && ours.epoch < new.epoch;
        if self.topology.as_ref().is_none_or(is_older) {
            self.topology = Some(new.clone());
        }
    }

    /// Whether it has entries that depend on some that the other cuts don't include.
    pub(super) fn is_torn(&self, cuts: &SmallMap<GroupId, Self>) -> bool {
        self.first_unmet(cuts).is_some()
    }

    /// Its first dependency that the other cuts don't include. A group without a cut has left the
    /// ring, which it does only without ranges and open transactions.
    fn first_unmet(&self, cuts: &SmallMap<GroupId, Self>) -> Option<Dependency> {
        let unmet = self.dependencies.iter().filter_map(|(group, all)| {
            let next = cuts.get(group)?.next;
            all.get(all.partition_point(|dependency| dependency.needs < next))
        });
        let within_cut = unmet.filter(|dependency| dependency.entry < Some(self.next));
        within_cut.min_by_key(|dependency| dependency.entry).copied()
    }
}

/// Moves the cuts back until they are consistent.
///
/// # Errors
/// A group whose cut would have to precede its snapshot.
pub(super) fn move_back(cuts: &mut SmallMap<GroupId, GroupCut>) -> Result<(), GroupId> {
    while let Some((group, unmet)) =
        cuts.iter().find_map(|(group, cut)| Some((*group, cut.first_unmet(cuts)?)))
    {
        let cut = cuts.entry(group).or_default();
        let next = unmet.entry.ok_or(group)?;
        let entries = cut.left_out.map_or(0, |earlier| earlier.entries) + (cut.next - next);
        cut.left_out = Some(LeftOut { entries, since: unmet.time });
        cut.next = next;
    }
    Ok(())
}
