//! Transactions over several groups.
//!
//! `a` is 70 in the group `north`, and `b` is 10 in `south`. A transaction moves 50 from `a` to `b`
//! if `a` is at least 50. Each line is an entry in the log of one group:
//!
//! ```text
//! south 1  Prepare  b would become 60; b is locked
//! north 1  Decide   a = 20: the transaction has taken effect, and the client gets its answer
//! south 2  Finish   b = 60; b is unlocked
//! north 2  Forget   every group has finished, so nobody needs the decision any more
//! ```
//!
//! The group with the lowest id, here `north`, is the *deciding group*. All other groups prepare
//! first, one after the other, the one with the highest id first. So a transaction that holds locks
//! waits only for groups with lower ids, and two transactions never wait for each other.
//!
//! Coordinators send the steps. If one dies after `Prepare`, another one sends `Resolve` to
//! `north`. If `north` has not decided, it never will: `Resolve` uses up the name of `Decide`. Then
//! `Finish` drops what `south` has prepared.
//!
//! `store::apply::distributed` carries out the steps. Its tests check this example, and every order
//! in which the steps can arrive.

use std::collections::BTreeSet;

use serde::{Deserialize, Deserializer, Serialize};

use crate::types::bounded::bounded;
use crate::types::clock::TimestampMs;
use crate::types::consistency::GroupIndex;
use crate::types::elements::{Edit, Growth};
use crate::types::ids::GroupId;
use crate::types::item::{Expiry, Item, Version};
use crate::types::key::Key;
use crate::types::limits::{ATOMIC_OPS_MAX, GROUPS_MAX, OLD_TXNS_MAX, TXN_KEYS_MAX};
use crate::types::txn::{Compare, Failure, Op, OpResult};
use crate::types::write_id::{IdempotencyKey, SessionWriteId};

/// Identifies a transaction: its deciding group, and the name of `Decide` there.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct TxnId {
    /// The deciding group.
    pub decides: GroupId,
    /// The name of `Decide`.
    pub write: SessionWriteId,
}

/// What a transaction does in one group. The numbers are places in the lists of the whole
/// transaction.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TxnPart {
    /// The conditions.
    #[serde(deserialize_with = "bounded::<_, _, ATOMIC_OPS_MAX>")]
    pub compare: Vec<(u16, Compare)>,
    /// The operations if all conditions of the transaction hold.
    #[serde(deserialize_with = "bounded::<_, _, ATOMIC_OPS_MAX>")]
    pub then: Vec<(u16, Op)>,
    /// The operations if one does not.
    #[serde(deserialize_with = "bounded::<_, _, ATOMIC_OPS_MAX>")]
    pub otherwise: Vec<(u16, Op)>,
    /// The most bytes of values that the part may read.
    pub read_bytes_max: u32,
    /// The client's name for the whole transaction.
    pub key: Option<TxnKey>,
    /// The time of all values that the transaction writes.
    pub ts: Option<TimestampMs>,
    /// After this time, other coordinators may end the transaction.
    pub patience_ms: u32,
}

impl TxnPart {
    /// The keys of all conditions and operations; a key may occur several times.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let ops = self.then.iter().chain(&self.otherwise).map(|(_, op)| op.key());
        self.compare.iter().map(|(_, compare)| &compare.key).chain(ops)
    }

    /// The operations of a branch.
    pub fn ops(&self, branch: Branch) -> &[(u16, Op)] {
        match branch {
            Branch::Then => &self.then,
            Branch::Otherwise => &self.otherwise,
        }
    }

    /// The keys that the part may write.
    pub fn written(&self) -> impl Iterator<Item = &Key> {
        let ops = self.then.iter().chain(&self.otherwise);
        ops.filter_map(|(_, op)| if let Op::Write { key, .. } = op { Some(key) } else { None })
    }

    /// What the part can add.
    pub fn growth(&self) -> Growth {
        let ops = self.then.iter().chain(&self.otherwise);
        let growths = ops.filter_map(|(_, op)| {
            if let Op::Write { write, .. } = op { Some(write.growth()) } else { None }
        });
        growths.max().unwrap_or_default()
    }
}

/// The idempotency key of a transaction, and the hash of the transaction.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TxnKey {
    /// The idempotency key.
    pub key: IdempotencyKey,
    /// The hash.
    pub hash: u64,
}

/// The results of operations, with their places, or why one of them is not possible.
pub type BranchResult = Result<Vec<(u16, OpResult)>, Failure>;

fn bounded_results<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BranchResult, D::Error> {
    #[derive(Deserialize)]
    struct Results(
        #[serde(deserialize_with = "bounded::<_, _, ATOMIC_OPS_MAX>")] Vec<(u16, OpResult)>,
    );
    let results = Result::<Results, Failure>::deserialize(deserializer)?;
    Ok(results.map(|results| results.0))
}

/// The result of `Prepare`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Vote {
    /// Whether all conditions of the group's part hold.
    pub holds: bool,
    /// The results if the conditions of all groups hold.
    #[serde(deserialize_with = "bounded_results")]
    pub then: BranchResult,
    /// The results if one does not.
    #[serde(deserialize_with = "bounded_results")]
    pub otherwise: BranchResult,
}

/// Decides a transaction, and carries out the part of the deciding group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Decide {
    /// The part of the deciding group.
    pub part: TxnPart,
    /// The other groups, and their votes.
    #[serde(deserialize_with = "bounded::<_, _, GROUPS_MAX>")]
    pub votes: Vec<(GroupId, Vote)>,
    /// The entries with which they have prepared.
    #[serde(deserialize_with = "bounded::<_, _, GROUPS_MAX>")]
    pub prepared_at: Vec<GroupIndex>,
}

/// A step that ends a transaction. It may come late, twice or never.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TxnStep {
    /// To a group that has prepared: carry out one of the branches, or none, and unlock the keys.
    Finish {
        /// The transaction.
        txn: TxnId,
        /// The branch.
        decision: Option<Branch>,
    },
    /// To the deciding group: return the decision. If there is none, there never will be.
    Resolve {
        /// The name of `Decide`.
        write: SessionWriteId,
    },
    /// To the deciding group: all groups have finished.
    Forget {
        /// The name of `Decide`.
        write: SessionWriteId,
    },
}

/// One of the lists of operations of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Branch {
    /// The operations if all conditions hold.
    Then,
    /// The operations if one does not.
    Otherwise,
}

/// What a group has prepared.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Prepared {
    /// The changes if the conditions of all groups hold.
    pub then: Changes,
    /// The changes if one does not.
    pub otherwise: Changes,
    /// The keys that the transaction may write.
    #[serde(deserialize_with = "bounded::<_, _, { 2 * ATOMIC_OPS_MAX }>")]
    pub written: BTreeSet<Key>,
    /// The keys that it only reads.
    #[serde(deserialize_with = "bounded::<_, _, TXN_KEYS_MAX>")]
    pub read: BTreeSet<Key>,
    /// The time of the transaction.
    pub ts: TimestampMs,
    /// After this time, other coordinators may end the transaction.
    pub patient_until: TimestampMs,
}

/// What the operations of a branch leave. Nothing changes if one of them is not possible.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Changes {
    /// What becomes of each key that changes, in the order of the keys.
    #[serde(deserialize_with = "bounded::<_, _, ATOMIC_OPS_MAX>")]
    pub items: Vec<(Key, Planned)>,
    /// The version floor of the group.
    pub version_floor: Version,
}

/// What becomes of a locked key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Planned {
    /// It loses its value.
    Deleted,
    /// It gets this item, whose value came with the transaction.
    Set(Item),
    /// It keeps its value, apart from these edits. So the record of a push is short.
    Edited {
        /// The edits, in their order. All of them are possible.
        #[serde(deserialize_with = "bounded::<_, _, ATOMIC_OPS_MAX>")]
        edits: Vec<Edit>,
        /// The time of the item afterwards.
        ts: TimestampMs,
        /// Its version.
        version: Version,
        /// When it expires.
        expires: Expiry,
    },
}

/// A decision that other groups may need.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Decided {
    /// The branch.
    pub branch: Branch,
    /// The groups that have prepared.
    #[serde(deserialize_with = "bounded::<_, _, GROUPS_MAX>")]
    pub groups: Vec<GroupId>,
    /// After this time, other coordinators may have all groups carry it out.
    pub patient_until: TimestampMs,
}

/// Transactions of a group whose coordinator may have died.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OldTxns {
    /// Those that the group has prepared.
    #[serde(deserialize_with = "bounded::<_, _, OLD_TXNS_MAX>")]
    pub prepared: Vec<TxnId>,
    /// Those that it has decided.
    #[serde(deserialize_with = "bounded::<_, _, OLD_TXNS_MAX>")]
    pub decided: Vec<(SessionWriteId, Decided)>,
}
