//! The replacement of a group that has lost its majority for good. Since version 6.
//!
//! The ring has the groups north and south. South is lost, and west replaces it. Each line is an
//! entry in the log of one group:
//!
//! ```text
//! north  Fence     north refuses everything that involves south from now on
//! north  Finish    ends a transaction that south was to decide
//! west   Fence
//! west   Join      west has a claim without ranges, and versions above those of south
//! north  Claim     the topology lists west instead of south
//! west   Claim
//! west   Begin     a move of the lost ranges, whose source is a backup
//! west   Commit    restores `user:1`, which no group serves yet
//! west   Complete  west serves the ranges
//! ```
//!
//! A coordinator proposes all steps, for `sage ring replace`. `docs/decisions/ring.md`
//! explains why they are safe.

use std::collections::BTreeSet;

use keyspace::encoding::bounded::bounded;
use sagedb_base::limits::{EFFECTS_MAX, OPEN_TXNS_MAX};
use sagedb_types::clock::TimestampMs;
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::item::Version;
use sagedb_types::key::Key;
use sagedb_types::ring::hash::{HashRange, Token};
use sagedb_types::ring::ranges::{difference, union};
use sagedb_types::ring::topology::{Epoch, Topology};
use serde::{Deserialize, Serialize};

use crate::cross_shard::{Decision, TxnId};
use crate::moves::{HandedOver, MoveStep, Moves, Ranges, Taken};

/// The most groups that a cluster can lose in its life.
pub const FENCED_MAX: usize = 4096;
/// The most transactions that one [`Inquiry`] asks about.
pub const INQUIRED_TXNS_MAX: usize = 16 * OPEN_TXNS_MAX;

/// One step of a replacement. Each is idempotent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReplaceStep {
    /// To all groups: refuse everything that involves the lost ones, and abandon a copy from them.
    Fence {
        /// The lost groups.
        #[serde(deserialize_with = "bounded::<_, _, FENCED_MAX>")]
        lost: BTreeSet<GroupId>,
        /// See [`Replacements::version_base`].
        version_base: Version,
    },
    /// To a participant: end a transaction that a lost group was to decide.
    Finish {
        /// The transaction.
        txn: TxnId,
        /// Its outcome.
        decision: Decision,
    },
    /// To an empty group: take a confirmed claim without ranges, and wait for keys.
    Join {
        /// The ring, which does not list this group yet.
        topology: Box<Topology>,
        /// The name of the lost group.
        replaces: String,
    },
    /// A step of a move that the fence would refuse. Only a group that waits for keys can begin
    /// one.
    Move(MoveStep),
    /// To the replacement: all keys of this move are restored, so serve them.
    Complete {
        /// The move's `Begin`.
        started: Index,
    },
}

impl ReplaceStep {
    /// To the `source` of a move to a lost group: delete the keys, because another group has them.
    pub fn forget(source: GroupId, handed: &HandedOver) -> Self {
        let taken = Taken { source, started: handed.started, completed: 0, keys_since: 0 };
        Self::Move(MoveStep::Forget { target: handed.target, taken })
    }
}

/// What a group's state records about replacements.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Replacements {
    /// The lost groups. None is ever removed.
    #[serde(deserialize_with = "bounded::<_, _, FENCED_MAX>")]
    pub fenced: BTreeSet<GroupId>,
    /// The group's time when it last added one.
    pub fenced_at: TimestampMs,
    /// The keys of the latest replacement have higher versions than this.
    pub version_base: Version,
    /// If this group is a replacement, the name of the lost group.
    pub replaces: Option<String>,
    /// Whether it still waits for the keys of that group.
    pub is_restoring: bool,
}

impl Replacements {
    /// Whether the group has never heard of a loss.
    pub fn is_initial(&self) -> bool {
        self.fenced.is_empty()
    }

    /// The name of the lost group whose keys this one waits for, if it does.
    pub fn restoring(&self) -> Option<&str> {
        self.replaces.as_deref().filter(|_| self.is_restoring)
    }

    /// Whether a topology is from before a loss, or from the other side of a partition.
    pub fn excludes(&self, topology: &Topology) -> bool {
        topology.groups.iter().any(|group| self.fenced.contains(&group.id))
    }
}

/// Asks the leader of a group what a replacement has to know. The reply is linearizable.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Inquiry {
    /// The transactions whose outcome is wanted. The leader reads its whole log for them.
    #[serde(deserialize_with = "bounded::<_, _, INQUIRED_TXNS_MAX>")]
    pub txns: BTreeSet<TxnId>,
    /// Whether [`Findings::highest_version`] is wanted, which takes O(n) of the keys.
    pub wants_version: bool,
}

/// The reply to an [`Inquiry`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Findings {
    /// The ranges of the group.
    pub holdings: Holdings,
    /// The epoch of its topology.
    pub epoch: Epoch,
    /// What it has recorded about replacements.
    pub replacements: Replacements,
    /// The transactions that it has prepared.
    #[serde(deserialize_with = "bounded::<_, _, OPEN_TXNS_MAX>")]
    pub prepared: Vec<PreparedTxn>,
    /// The outcomes of the wanted transactions, as far as its state and its log show them.
    #[serde(deserialize_with = "bounded::<_, _, INQUIRED_TXNS_MAX>")]
    pub outcomes: Vec<(TxnId, Decision)>,
    /// The highest version of any of its keys, present or deleted; 0 unless it was wanted.
    pub highest_version: Version,
}

/// A transaction that a group has prepared.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PreparedTxn {
    /// The transaction.
    pub txn: TxnId,
    /// The keys that it writes in this group, for an operator. Long lists are cut short.
    #[serde(deserialize_with = "bounded::<_, _, EFFECTS_MAX>")]
    pub keys: Vec<Key>,
}

/// The ranges that a group serves, and those that are moving to or from it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Holdings {
    /// The group.
    pub group: GroupId,
    /// The ranges that it serves.
    pub owned: Ranges,
    /// The entry with which they last changed.
    pub owner_since: Index,
    /// Its moves.
    pub moves: Moves,
}

/// The ranges that none of these groups serves, or will serve when a move between them has ended.
/// The holdings must have been true at one instant.
pub fn lost_ranges(remaining: &[Holdings]) -> Vec<HashRange> {
    let mut held = Vec::new();
    for source in remaining {
        held = union(&held, &source.owned.0);

        // Once the target has taken ranges, they count as its own. It may have lost them since.
        for HandedOver { target, started, ranges } in &source.moves.handed_over {
            let Some(target) = remaining.iter().find(|other| other.group == *target) else {
                continue;
            };
            let mut taken = target.moves.taken.iter();
            if !taken.any(|taken| (taken.source, taken.started) == (source.group, *started)) {
                held = union(&held, &ranges.0);
            }
        }
    }

    let whole_ring = HashRange { after: Token(u64::MAX), upto: Token(u64::MAX) };
    difference(&[whole_ring], &held)
}

/// The moves from these groups to lost ones that have not ended, each with its source. The source
/// still has the keys as of the handover.
pub fn moves_to_lost(remaining: &[Holdings]) -> Vec<(GroupId, &HandedOver)> {
    let mut moves = Vec::new();
    for source in remaining {
        for handed in &source.moves.handed_over {
            let is_lost = remaining.iter().all(|other| other.group != handed.target);
            if is_lost && !handed.ranges.0.is_empty() {
                moves.push((source.group, handed));
            }
        }
    }
    moves
}
