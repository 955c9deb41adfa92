//! Collects the [`Health`] of the group: what this replica reports to its peers, and what they have
//! reported to it.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use sagedb_base::limits::DRAIN_TIMEOUT;
use sagedb_protocol::peer::{IndexHealth, Pong};
use sagedb_types::http::PlacementStatus;
use sagedb_types::ids::{Index, NodeId, Vote};
use sagedb_types::ring::topology::Member;
use sagedb_types::timeouts::distance;
use tokio::time::timeout;

use crate::raft::adapter::convert;
use crate::raft::leadership::events::Reason;
use crate::raft::leadership::health::{
    ClientWrites, Contact, Health, MemberHealth, RaftState, Role,
};
use crate::raft::leadership::switchover::ALLOWANCE_MAX;
use crate::raft::replica::Replica;
use crate::raft::shared::shared_state::IndexStartup;

impl Replica {
    /// The health of all voters, from their last replies. Sends nothing.
    pub(crate) fn health(&self) -> Health {
        let me = MemberHealth {
            member: self.group.me.clone(),
            contact: Contact::Follows,
            pong: self.pong(),
            distance: Duration::ZERO,
            lag: Some(0),
        };

        let voters = self.group.voter_sets();
        let mut others: BTreeSet<NodeId> = voters.iter().flatten().copied().collect();
        others.remove(&me.member.node);
        let following = self.group.responding();
        let others = others.into_iter().map(|node| self.health_of(node, &following)).collect();

        Health { raft: self.raft_state(), me, others, voters, clients: ClientWrites::default() }
    }

    /// This replica's own health.
    pub(crate) fn pong(&self) -> Pong {
        let leadership = &self.group.leadership;
        let stance = leadership.stance();
        let wal = &self.storage.wal;
        let leader = self.group.leader().map(|leader| leader.node);
        let time = self.time.now();
        let PlacementStatus { fit, leader_zones, node_leads, .. } = self.placement_status();

        Pong {
            leader: self.group.leader_id(),
            has_leader: leader.is_some(),
            received: self
                .group
                .received
                .total(self.group.leader_id(), wal.last().map(|id| id.index)),
            is_idle: wal.hangs_for().is_none() && !self.snapshot_receiver.is_busy(),
            stalled: stance.has_stalled,
            pending_write_ms: self.own_pending_write_ms(),
            sync_ms: Some(wal.sync_time().as_millis().try_into().unwrap_or(u32::MAX)),
            disk_full: self.storage.reserve.is_full(),
            lost_files: self.storage.lost_files.report().is_some(),
            stopping: leadership.is_retiring(),
            penalty: stance.has_penalty,
            fit,
            zone: self.options.zone.clone(),
            leader_zones,
            node_leads,
            clock_offset_ms: Some(time.offset_ms),
            group_ms: (leader == Some(self.group.me.node)).then_some(time.group_ms()),
            dates: Some(time.dates),
            indexes: self.index_health(),
        }
    }

    /// Readiness belongs to a node, so all its replicas count. Otherwise two nodes could stay
    /// unready, each because the other has the indexes of one group.
    fn index_health(&self) -> IndexHealth {
        let startup = |replica: &Self| *replica.state.indexer().startup.lock();
        let rebuilds = |replica: &Self| matches!(startup(replica), IndexStartup::Rebuilding { .. });
        let is_starting =
            startup(self) != IndexStartup::Done || self.siblings.running().iter().any(rebuilds);

        let service = self.search_service.get().filter(|_| self.has_catalog());
        let health = service.map(|service| service.health(&self.state.shared()));
        IndexHealth { is_starting, ..health.unwrap_or_default() }
    }

    fn has_catalog(&self) -> bool {
        self.state.read(|state| !state.catalog.is_initial())
    }

    /// Whether another voter is ready and has a search index, or has yet to answer a first ping.
    pub(crate) fn has_peer_with_index(&self, id: u64) -> bool {
        self.health().others.iter().any(|voter| {
            let Pong { stopping, indexes, .. } = voter.pong;
            let is_ready =
                voter.contact != Contact::Unreachable && !stopping && !indexes.is_starting;
            is_ready && indexes.first_missing.is_none_or(|missing| missing > id)
        })
    }

    /// Why a replica that has caught up is still unready after its start, if it is.
    pub(crate) fn rebuilding(&self) -> Option<String> {
        let has_catalog = self.has_catalog();
        let mut startup = self.state.indexer().startup.lock();
        match *startup {
            IndexStartup::CatchingUp if has_catalog => Some("building its search indexes".into()),
            IndexStartup::Rebuilding { keys_left } => {
                Some(format!("building its search indexes: {keys_left} keys are left"))
            }
            // A client may create the first index as soon as it has seen the replica ready.
            IndexStartup::CatchingUp | IndexStartup::Done => {
                *startup = IndexStartup::Done;
                None
            }
        }
    }

    /// What decides whether this replica should lead.
    pub(crate) fn placement_status(&self) -> PlacementStatus {
        PlacementStatus {
            fit: self.group.leadership.is_fit() && self.storage.wal.hangs_for().is_none(),
            leader_zones: self.leader_zones(),
            node_leads: self.siblings.leads(),
            home: self.is_home() == Some(true),
        }
    }

    /// If this replica leads, hands over to the best other voter, because its process stops.
    pub(crate) async fn transfer_leadership(&self) {
        if self.group.leads() {
            // Others may have stopped since their last reply.
            let voters = self.group.voters();
            self.group.ping_members(|node| voters.contains(&node)).await;

            let handover = self.group.leadership.hand_over(None, Reason::Stopping);
            let time = ALLOWANCE_MAX + self.group.timing.election_timeout_max + DRAIN_TIMEOUT;
            timeout(time, handover).await.ok();
        }
    }

    /// Whether the group is the home group; `None` if it is not in a ring.
    pub(crate) fn is_home(&self) -> Option<bool> {
        let home = self.state.read(|state| Some(state.claim.as_ref()?.topology.home))?;
        Some(self.group.id() == Some(home))
    }

    /// The health of another voter. `following` are the members that answer this leader's
    /// heartbeats.
    fn health_of(&self, node: NodeId, following: &[NodeId]) -> MemberHealth {
        let (contact, pong) = match self.group.peers.health(node) {
            Some(Ok(pong)) if following.contains(&node) => (Contact::Follows, pong),
            Some(Ok(pong)) => (Contact::Responds, pong),
            Some(Err(_)) if !following.contains(&node) => (Contact::Unreachable, Pong::default()),
            Some(Err(_)) | None => (Contact::Unknown, Pong::default()),
        };

        let url = self.group.addresses.url(node).unwrap_or_default();
        let distance = distance::to(&url).unwrap_or_default();
        MemberHealth {
            member: Member { node, url },
            contact,
            pong,
            distance,
            lag: self.lag_of(node),
        }
    }

    /// The number of entries that a member lacks. Only a leader knows, and only once the member has
    /// an entry of its term.
    ///
    /// Until then, the member is not up to date, however few entries it lacks. On a thin link, one
    /// entry can outlast a handover, and the election after each failed one restarts its transfer.
    pub(crate) fn lag_of(&self, node: NodeId) -> Option<Index> {
        let metrics = self.group.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let matched = (*metrics.replication.as_ref()?.get(&node)?)?;
        let last = metrics.last_log?;
        (matched.leader_id == last.leader_id).then(|| last.index.saturating_sub(matched.index))
    }

    fn raft_state(&self) -> RaftState {
        let group = &self.group;
        let is_in_contact = if group.leads() {
            group.leader().is_some()
        } else {
            let age = group.follower_staleness.age();
            age.is_some_and(|age| age <= group.timing.election_timeout_max)
        };

        let vote = self.storage.wal.vote();
        RaftState {
            vote,
            role: self.role(vote),
            silence: group.follower_staleness.silence(),
            last: self.storage.wal.last().map(|id| id.index),
            applied: self.state.applied_index(),
            is_caught_up: is_in_contact && self.incomplete().is_none(),
            is_new_group: self.is_in_new_group(),
            is_balanced: self.is_home() == Some(false),
        }
    }

    /// This replica's role, given `vote`, the newest vote in the log. openraft reports a vote only
    /// after its sync, and until then the replica is waiting.
    fn role(&self, vote: Option<Vote>) -> Role {
        let may_vote = self.group.formation.lock().has_asked;
        let metrics = self.group.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        match vote {
            Some(vote) if vote != convert::vote(&metrics.vote) => Role::Waiting,
            _ if metrics.state == ServerState::Leader => Role::Leader,
            _ if !may_vote => Role::Waiting,
            Some(vote) if vote.committed && vote.node != self.group.me.node => Role::Follower,
            _ => Role::Electing,
        }
    }

    /// See [`RaftState::is_new_group`].
    fn is_in_new_group(&self) -> bool {
        let Some(first_term) = &self.first_term else { return false };

        // The first membership is logged before any election.
        let has_first_members = self.state.read(|state| {
            state.group.is_some() && state.membership.id.is_some_and(|id| id.term == 0)
        });
        let term = self.group.term();
        has_first_members && term == *first_term.get_or_init(|| term)
    }
}
