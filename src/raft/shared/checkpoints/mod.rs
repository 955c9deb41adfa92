//! Checkpoints of the state, and how their comparison detects a divergent replica.
//!
//! A checkpoint is the hash of the state after an entry whose index is a multiple of
//! [`CHECKPOINT_ENTRIES`]: the same entries on all replicas. Only committed entries are applied, so
//! at one index there is one entry and one correct state (Raft thesis §3.6.3). If two replicas
//! differ there, one of them is wrong. Only a majority of **all** voters can tell which one: a
//! majority of the voters that answered could consist of the wrong ones.
//!
//! This module only decides. `raft::tasks::comparison` queries the other replicas and acts.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
use sagedb_base::limits::{CHECKPOINT_ENTRIES, CHECKPOINTS_MAX};
use sagedb_base::small::SmallMap;
use sagedb_protocol::peer::{Checkpoint, Checkpoints};
use sagedb_types::ids::{Index, NodeId};

use crate::store::digest;
use crate::store::state::State;

/// The newest checkpoints of this replica. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecentCheckpoints(Arc<Mutex<VecDeque<Checkpoint>>>);

impl RecentCheckpoints {
    /// Takes a checkpoint if one is due. Call this after every single entry.
    pub(crate) fn record(&self, state: &State) {
        let Some(id) = state.applied.filter(|id| id.index % CHECKPOINT_ENTRIES == 0) else {
            return;
        };

        let mut taken = self.0.lock();
        if taken.len() == CHECKPOINTS_MAX {
            taken.pop_front();
        }
        taken.push_back(Checkpoint { id, hash: state.hash() });
    }

    /// Discards all checkpoints: a snapshot has replaced the state.
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    /// The checkpoints, by rising index.
    pub(crate) fn get(&self) -> Checkpoints {
        Checkpoints { digest: digest::VERSION, taken: self.0.lock().iter().copied().collect() }
    }
}

/// Two states that diverge after the same entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Difference {
    /// This replica's checkpoint.
    pub(crate) mine: Checkpoint,
    /// The checkpoint of another replica or of a majority.
    pub(crate) theirs: Checkpoint,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { mine, theirs } = self;
        write!(f, "after entry {} its state hash is {}, ", mine.id, mine.hash)?;
        write!(f, "theirs after entry {} is {}", theirs.id, theirs.hash)
    }
}

/// The result of comparing the checkpoints of two replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Compared {
    /// They have no checkpoint at the same index.
    Nothing,
    /// The newest checkpoints at the same index are equal.
    Same,
    /// The newest checkpoints at the same index differ.
    Differ(Difference),
}

/// Compares the newest checkpoints that two replicas took at the same index.
pub(crate) fn compare(mine: &Checkpoints, theirs: &Checkpoints) -> Compared {
    // Hashes of different versions of the digest can't be compared.
    if mine.digest != theirs.digest {
        return Compared::Nothing;
    }

    for &own in mine.taken.iter().rev() {
        if let Some(other) = checkpoint_at(theirs, own.id.index) {
            if own == other {
                return Compared::Same;
            }
            return Compared::Differ(Difference { mine: own, theirs: other });
        }
    }
    Compared::Nothing
}

/// The verdict of a majority of the voters on one replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct MajorityVerdict {
    /// The newest index at which a majority of the voters had the same state as the replica.
    pub(crate) agreed: Option<Index>,
    /// The first index at which a majority had the same state and the replica another one.
    pub(crate) wrong: Option<Difference>,
}

/// Judges the replica `me` by its own checkpoints and those of the others. `voters` are the sets of
/// the configuration in force; a majority is a majority of each set.
pub(crate) fn judge_replica(
    me: NodeId,
    mine: &Checkpoints,
    others: &SmallMap<NodeId, Checkpoints>,
    voters: &[BTreeSet<NodeId>],
) -> MajorityVerdict {
    let mut verdict = MajorityVerdict::default();
    for own in &mine.taken {
        // Collect the comparable checkpoints of all replicas at this index.
        let index = own.id.index;
        let mut reported = SmallMap::new();
        reported.insert(me, *own);
        for (node, theirs) in others {
            if *node != me
                && theirs.digest == mine.digest
                && let Some(checkpoint) = checkpoint_at(theirs, index)
            {
                reported.insert(*node, checkpoint);
            }
        }

        // Without a majority for one state, this index proves nothing.
        let mut candidates = reported.values().copied();
        let Some(theirs) = candidates.find(|one| is_majority(*one, &reported, voters)) else {
            continue;
        };

        if theirs == *own {
            verdict.agreed = verdict.agreed.max(Some(index));
        } else if verdict.wrong.is_none() {
            verdict.wrong = Some(Difference { mine: *own, theirs });
        }
    }
    verdict
}

/// Whether a majority of each set of voters has reported this checkpoint.
fn is_majority(
    checkpoint: Checkpoint,
    reported: &SmallMap<NodeId, Checkpoint>,
    voters: &[BTreeSet<NodeId>],
) -> bool {
    let agrees = |node: &&NodeId| reported.get(node) == Some(&checkpoint);
    let majority = |set: &BTreeSet<NodeId>| set.iter().filter(agrees).count() > set.len() / 2;
    !voters.is_empty() && voters.iter().all(majority)
}

fn checkpoint_at(checkpoints: &Checkpoints, index: Index) -> Option<Checkpoint> {
    checkpoints.taken.iter().find(|taken| taken.id.index == index).copied()
}

#[cfg(test)]
mod tests;
