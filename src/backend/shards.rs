//! The groups of a ring as the shards of a Redis Cluster.

use std::future::Future;
use std::ops::RangeInclusive;
use std::sync::Arc;

use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::GroupId;
use sagedb_types::kv::scan::{Found, Scan, Span};
use sagedb_types::ring::hash::Token;
use sagedb_types::ring::topology::Claim;

/// What cluster ports need of a store. `replica` is the URL of a replica in this process.
pub trait Shards {
    /// All groups, as last reported. Empty while the ring is unknown, or has no slots.
    fn shards(&self) -> Vec<Shard>;

    /// Asks the groups for their leaders soon, because a client looks for them.
    fn refresh(&self);

    /// The host and the main port at which Redis clients reach a node, or the node of a replica.
    fn client_address(&self, url: &str) -> (String, u16);

    /// The Sentinel port of a node, if it has reported one.
    fn sentinel_port(&self, node: &str) -> Option<u16>;

    /// The state of a replica; `None` until it is open and its group is in a ring.
    fn local_shard(&self, replica: &str) -> Option<LocalShard>;

    /// The replica that has just confirmed that it leads the owner of a slot. Takes at most a
    /// fraction of a second.
    fn slot_leader(&self, slot: u16) -> impl Future<Output = Option<ShardMember>> + Send;

    /// As [`Kv::scan`](super::Kv::scan), but only in the group of a replica.
    fn scan_shard(
        &self,
        replica: &str,
        scan: Scan,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Found, Error>> + Send;

    /// Deletes a span in the group of a replica. Fails while keys move to or from that group: they
    /// could reach a group that the client has flushed before.
    fn flush_shard(
        &self,
        replica: &str,
        span: Span,
        deadline: Deadline,
    ) -> impl Future<Output = Result<(), Error>> + Send;
}

/// One group.
#[derive(Clone, Debug)]
pub struct Shard {
    /// Its identity.
    pub id: GroupId,
    /// The slots that it owns, in ascending order.
    pub slots: Vec<RangeInclusive<u16>>,
    /// Its leader first, or its last leader during an election. If this process has never known
    /// one, a member of another node.
    pub members: Vec<ShardMember>,
}

/// One replica of a group.
#[derive(Clone, Debug)]
pub struct ShardMember {
    /// Its URL.
    pub url: Arc<str>,
    /// Its cluster port, if it has reported one.
    pub cluster_port: Option<u16>,
    /// Whether it has answered the last request.
    pub is_up: bool,
}

/// A replica in this process.
#[derive(Clone, Debug)]
pub struct LocalShard {
    /// Its group.
    pub group: GroupId,
    /// Whether the replica believes that it is the leader.
    pub leads: bool,
    /// Whether slot maps list it as a replica. A follower stands in for a leader without a
    /// cluster port.
    pub is_replica: bool,
    /// The claim that it has applied.
    pub claim: Arc<Claim>,
}

impl LocalShard {
    /// Whether its group owns a slot.
    pub fn owns(&self, slot: u16) -> bool {
        self.claim.owns(Token::of_slot(slot))
    }
}
