//! The internal state of a replica, for simulations.

use std::sync::Arc;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use sagedb_protocol::log::Entry;
use sagedb_types::ids::{Index, LogId, NodeId, StateHash, Vote};
use sagedb_types::ring::topology::Claim;

use crate::raft::adapter::convert;
use crate::raft::replica::Replica;
use crate::raft::shared::group_time::ClockReading;
use crate::store::state::State;

/// The internal state of a replica.
#[derive(Clone, Debug)]
pub(crate) struct Inspection {
    pub(crate) node: NodeId,
    /// Whether it believes that it leads.
    pub(crate) leads: bool,
    /// Its last vote. The term and the candidate are on disk.
    pub(crate) vote: Vote,
    /// The last entry that it knows to be committed.
    pub(crate) committed: Option<LogId>,
    pub(crate) applied: Option<LogId>,
    /// If its reads rely on a lease, and that is valid, the entry that a read waits for.
    pub(crate) lease_index: Option<Index>,
    /// The hash of its state.
    pub(crate) hash: StateHash,
    pub(crate) last: Option<LogId>,
    /// Whether it is a voter in the newest configuration, which is applied and not a joint one.
    pub(crate) voter: bool,
    /// The entry with that configuration.
    pub(crate) membership: Option<LogId>,
    /// The number of times that its log was truncated or purged.
    pub(crate) cuts: u64,
    /// Its group's claim in a ring.
    pub(crate) claim: Option<Arc<Claim>>,
    /// Whether ranges move to or from its group.
    pub(crate) moves: bool,
    /// Whether cross-shard transactions are open in its group.
    pub(crate) has_open_txns: bool,
    /// Its clocks.
    pub(crate) time: ClockReading,
}

impl Replica {
    /// The current state. Reuses the hash of `before` if no entry was applied since.
    pub(crate) fn inspect(&self, before: Option<&Inspection>) -> Inspection {
        self.state.read(|state| self.inspect_state(state, before))
    }

    fn inspect_state(&self, state: &State, before: Option<&Inspection>) -> Inspection {
        let node = self.group.me.node;
        let hashed = before.filter(|before| before.node == node && before.applied == state.applied);
        let metrics = self.group.raft.metrics();
        let metrics = metrics.borrow_watched();
        let newest = metrics.membership_config.log_id().as_ref().map(convert::log_id);
        let membership = &state.membership;
        let is_final = newest == membership.id && membership.membership.voters.len() == 1;
        let lease_index = self.group.lease.read_index(state);
        Inspection {
            node,
            leads: metrics.state == ServerState::Leader,
            vote: convert::vote(&metrics.vote),
            committed: metrics.local_committed.as_ref().map(convert::log_id),
            applied: state.applied,
            lease_index: lease_index.filter(|_| self.uses_lease() && !self.tasks.is_closed()),
            hash: hashed.map_or_else(|| state.hash(), |hashed| hashed.hash),
            last: self.storage.wal.last(),
            voter: is_final && membership.membership.is_voter(node),
            membership: membership.id,
            cuts: self.storage.wal.cuts(),
            claim: state.claim.clone(),
            moves: state.is_hiding(),
            has_open_txns: !state.open_txns.is_empty(),
            time: self.time.peek(),
        }
    }

    /// The memory of its keys and values, in bytes.
    pub(crate) fn map_memory(&self) -> u64 {
        self.state.read(|state| state.map.memory())
    }

    /// The entries of its log from `index` on; none if the simulated disk is corrupt.
    pub(crate) fn entries_from(&self, index: Index) -> Vec<Entry> {
        self.storage.wal.entries_from(index).unwrap_or_default()
    }
}
