//! The groups of a ring as the shards of a Redis Cluster.

use std::ops::RangeInclusive;
use std::sync::Arc;

use sagedb_types::ids::GroupId;
use sagedb_types::ring::hash::Token;
use sagedb_types::ring::topology::Claim;

/// One group.
#[derive(Clone, Debug)]
pub(crate) struct Shard {
    /// Its identity.
    pub(crate) id: GroupId,
    /// The slots that it owns, in ascending order.
    pub(crate) slots: Vec<RangeInclusive<u16>>,
    /// Its leader first, or its last leader during an election. If this process has never known
    /// one, a member of another node.
    pub(crate) members: Vec<ShardMember>,
}

/// One replica of a group.
#[derive(Clone, Debug)]
pub(crate) struct ShardMember {
    /// Its URL.
    pub(crate) url: Arc<str>,
    /// Its cluster port, if it has reported one.
    pub(crate) cluster_port: Option<u16>,
    /// Whether it has answered the last request.
    pub(crate) is_up: bool,
}

/// A replica in this process.
#[derive(Clone, Debug)]
pub(crate) struct LocalShard {
    /// Its group.
    pub(crate) group: GroupId,
    /// Whether the replica believes that it is the leader.
    pub(crate) leads: bool,
    /// Whether slot maps list it as a replica. A follower stands in for a leader without a
    /// cluster port.
    pub(crate) is_replica: bool,
    /// The claim that it has applied.
    pub(crate) claim: Arc<Claim>,
}

impl LocalShard {
    /// Whether its group owns a slot.
    pub(crate) fn owns(&self, slot: u16) -> bool {
        self.claim.owns(Token::of_slot(slot))
    }
}
