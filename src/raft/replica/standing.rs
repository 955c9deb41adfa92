//! What a replica has been told about its place in a ring, apart from its log.

use std::sync::atomic::AtomicBool;

use crate::raft::replica::options::ReplicaOptions;
use crate::store::datadir::marker;

/// Marker files keep these facts, because a group without a majority can't log them.
pub(crate) struct RingStanding {
    /// Whether another group has replaced this one. Then the replica serves nothing.
    pub(crate) is_replaced: AtomicBool,
    /// Whether the group is meant for a ring. Then it serves no keys until it has a claim.
    pub(crate) is_reserved: AtomicBool,
}

impl RingStanding {
    pub(crate) fn load(options: &ReplicaOptions) -> Self {
        Self {
            is_replaced: marker::is_replaced(&options.data).into(),
            is_reserved: (options.joins_ring || marker::is_reserved(&options.data)).into(),
        }
    }
}
