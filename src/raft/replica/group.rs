//! The group as one of its replicas sees it: its members, its leader, and how to reach them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use futures::future::join_all;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ForwardToLeader;
use parking_lot::Mutex;
use sagedb_protocol::peer::{Pong, Request, Response};
use sagedb_rpc::{Caller, Dialer, RpcTarget};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::ReplicaStatus;
use sagedb_types::ids::{GroupId, NodeId, Term};
use sagedb_types::ring::topology::Member;
use tokio::sync::Notify;

use crate::raft::adapter::config::Timing;
use crate::raft::adapter::convert;
use crate::raft::adapter::server_changes::ServerChanges;
use crate::raft::adapter::state_machine::Raft;
use crate::raft::adapter::type_config::TypeConfig;
use crate::raft::replication::abandoned_leader::AbandonedLeader;
use crate::raft::replication::addresses::Addresses;
use crate::raft::replication::follower_staleness::FollowerStaleness;
use crate::raft::replication::leader_changes::{LeaderChanges, LeaderEnd};
use crate::raft::replication::leader_staleness::LeaderStaleness;
use crate::raft::replication::peers::Peers;
use crate::raft::replication::stalls::Stalls;
use crate::raft::shared::lease::LeaderLease;
use crate::store::datadir::meta::Meta;

/// The longest wait for the status of a voter, however long the election timeout is. A graceful
/// stop waits for it.
const POLL_TIMEOUT_MAX: Duration = Duration::from_secs(2);

/// The group of one replica.
pub(crate) struct RaftGroup {
    /// This replica.
    pub(crate) me: Member,
    /// Records which group the replica belongs to.
    pub(crate) meta: Meta,
    pub(crate) raft: Raft,
    /// Clone this to wait for another vote, leader or membership.
    pub(crate) changes: ServerChanges,
    pub(crate) timing: Timing,
    pub(crate) dialer: Dialer,
    pub(crate) addresses: Addresses,
    pub(crate) peers: Arc<Peers>,
    /// The connections of [`Self::poll_voters`].
    pub(crate) status_callers: Mutex<BTreeMap<Member, Caller>>,
    pub(crate) formation: Mutex<FormationProgress>,
    /// Set while the leader changes the membership: one change at a time.
    pub(crate) changes_members: AtomicBool,

    pub(crate) lease: Arc<LeaderLease>,
    pub(crate) leader_staleness: Arc<LeaderStaleness>,
    pub(crate) follower_staleness: FollowerStaleness,
    pub(crate) abandoned_leader: AbandonedLeader,
    pub(crate) stalls: Arc<Stalls>,
    pub(crate) leader_changes: LeaderChanges,
    /// The bytes of entries and snapshots that have arrived.
    pub(crate) received: Arc<AtomicU64>,
    /// Wakes the task that checks whether the leader's process has ended.
    pub(crate) leader_suspected: Notify,
    /// Whether this replica is partitioned from a leader that other members follow.
    pub(crate) is_cut_off: AtomicBool,
}

/// What this replica knows about the formation of its group.
#[derive(Clone, Debug, Default)]
pub(crate) struct FormationProgress {
    /// The advertised URLs of all listed members, sorted, once all have answered.
    pub(crate) seeds: Vec<String>,
    /// Why the group has not formed yet.
    pub(crate) waiting: Option<String>,
    /// The name that the user gave to any of the listed members.
    pub(crate) name: Option<String>,
    /// The newest version of the protocol that all listed members support, once all have answered.
    pub(crate) protocol: Option<u8>,
    /// Whether the listed members were polled once. A replica does not vote before that: its data
    /// may be a stale copy, whose original votes elsewhere.
    pub(crate) has_asked: bool,
    /// Whether this replica has become a voter.
    pub(crate) is_voter: bool,
    /// Whether this replica is founding a group now.
    pub(crate) creates_group: bool,
}

impl RaftGroup {
    /// The identity of the group that this replica belongs to or was adopted by.
    pub(crate) fn id(&self) -> Option<GroupId> {
        self.meta.identity().group
    }

    /// The statuses of the other voters that respond in time. The connections stay open, because a
    /// new one takes several round trips.
    pub(crate) async fn poll_voters(&self) -> Vec<ReplicaStatus> {
        let voters = self.voters();
        let mut others = self.members();
        others.retain(|member| member.node != self.me.node && voters.contains(&member.node));
        let callers: Vec<Caller> = {
            let mut open = self.status_callers.lock();
            open.retain(|member, _| others.contains(member));
            for member in others {
                let url = member.url.clone();
                let target = RpcTarget { url, node: Some(member.node), group: self.id() };
                open.entry(member).or_insert_with(|| Caller::new(self.dialer.clone(), target));
            }
            open.values().cloned().collect()
        };
        let deadline = Deadline::after(self.timing.election_timeout_min.min(POLL_TIMEOUT_MAX));
        let asked = callers.iter().map(async |caller| {
            let answer = caller.call(&Request::Status, deadline).await;
            let Ok(Response::Status(status)) = answer else { return None };
            Some(*status)
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Pings some of the other members now, and returns those that reply in time.
    pub(crate) async fn ping_members(
        &self,
        which: impl Fn(NodeId) -> bool,
    ) -> BTreeMap<NodeId, Pong> {
        let deadline = Deadline::after(self.timing.election_timeout_min.min(POLL_TIMEOUT_MAX));
        let mut members = self.members();
        members.retain(|member| member.node != self.me.node && which(member.node));
        let asked = members.into_iter().map(async |Member { node, url }| {
            let peer = self.peers.get(node, &url).ok()?;
            Some((node, peer.ping(deadline).await.ok()?))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Why this replica can't reach other members; empty if it reaches all.
    pub(crate) fn unreachable(&self) -> String {
        let members = self.members().into_iter();
        let reasons = members.filter_map(|member| self.peers.health(member.node)?.err());
        reasons.collect::<Vec<_>>().join("; ")
    }

    /// Transfers leadership to a voter, and waits briefly for it to take over.
    pub(crate) async fn transfer_leadership_to(&self, successor: NodeId) {
        let url = self.addresses.url(successor).unwrap_or_default();
        tracing::info!(successor = %url, "handing over leadership");
        self.leader_changes.suspect(self.me.node, LeaderEnd::HandedOver);
        if self.raft.trigger().transfer_leader(successor).await.is_err() {
            return;
        }
        let mut metrics = self.changes.clone();
        let handed_over = async {
            // Until it knows the next leader, this replica can't forward requests.
            let own = self.me.node;
            while metrics.borrow_and_update().current_leader.is_none_or(|leader| leader == own) {
                if metrics.changed().await.is_err() {
                    break;
                }
            }
        };
        let timeout = self.timing.election_timeout_max;
        if tokio::time::timeout(timeout, handed_over).await.is_err() {
            tracing::warn!(successor = %url, "no other replica took over leadership in time");
        }
    }

    /// Whether this replica leads its group, as far as it knows.
    pub(crate) fn leads(&self) -> bool {
        self.leader_id() == Some(self.me.node)
    }

    /// The leader of this replica's term, even if it has been silent for long.
    pub(crate) fn leader_id(&self) -> Option<NodeId> {
        self.raft.server_metrics().borrow_watched().current_leader
    }

    /// This replica's term.
    pub(crate) fn term(&self) -> Term {
        convert::vote(&self.raft.server_metrics().borrow_watched().vote).term
    }

    /// The leader: this replica if a quorum has answered it within an election timeout, or the
    /// leader that has sent a message within an election timeout.
    pub(crate) fn leader(&self) -> Option<Member> {
        let silence = if self.leads() {
            match self.voters().len() {
                0 | 1 => Some(Duration::ZERO),
                _ => self.leader_staleness.quorum_age(),
            }
        } else {
            self.follower_staleness.silence()
        };
        if silence.is_none_or(|silence| silence > self.timing.election_timeout_max) {
            return None;
        }
        let (vote, leader) = {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            (convert::vote(&metrics.vote), metrics.current_leader)
        };
        let node = leader.filter(|_| !self.abandoned_leader.is_gone(&vote))?;
        Some(Member { node, url: self.addresses.url(node)? })
    }

    /// The other members that have answered this leader within an election timeout.
    pub(crate) fn responding(&self) -> Vec<NodeId> {
        // The time is that of the sending, and the next heartbeat waits for the reply.
        let timeout = self.timing.election_timeout_min + self.peers.distance() * 2;
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let heard = metrics.heartbeat.iter().flatten().filter(|(node, heard)| {
            let heard = heard.as_ref().is_some_and(|heard| heard.elapsed() < timeout);
            **node != self.me.node && heard
        });
        heard.map(|(node, _)| *node).collect()
    }

    /// The number of other voters that have answered this leader within an election timeout.
    pub(crate) fn responding_voters(&self) -> usize {
        let voters = self.voters();
        self.responding().iter().filter(|node| voters.contains(node)).count()
    }

    /// Waits until the leader or the membership changes. Never returns once Raft has stopped.
    pub(crate) async fn leadership_changed(&self) {
        let mut metrics = self.changes.clone();
        // A new receiver reports the current value as a change.
        metrics.borrow_and_update();
        if metrics.changed().await.is_err() {
            // Raft has stopped. Callers would otherwise retry without a pause.
            std::future::pending::<()>().await;
        }
    }

    /// The voters of the newest configuration.
    pub(crate) fn voters(&self) -> Vec<NodeId> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let config = metrics.membership_config.get_joint_config();
        config.last().map(|voters| voters.iter().copied().collect()).unwrap_or_default()
    }

    /// The sets of voters of the newest configuration: two during a joint change.
    pub(crate) fn voter_sets(&self) -> Vec<BTreeSet<NodeId>> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let config = metrics.membership_config.get_joint_config();
        config.iter().map(|voters| voters.iter().copied().collect()).collect()
    }

    /// The voters and learners of the newest configuration, with the URLs that it has.
    pub(crate) fn configured_members(&self) -> Vec<Member> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.nodes();
        members.map(|(node, at)| Member { node: *node, url: at.addr.clone() }).collect()
    }

    /// The voters and learners of the newest configuration that can be reached, sorted by URL.
    pub(crate) fn members(&self) -> Vec<Member> {
        let configured = self.configured_members().into_iter();
        let reachable = configured.filter_map(|Member { node, .. }| {
            Some(Member { node, url: self.addresses.url(node)? })
        });
        let mut members: Vec<Member> = reachable.collect();
        members.sort_by(|a, b| a.url.cmp(&b.url));
        members
    }

    /// The error for a request to a replica that does not lead.
    pub(crate) fn not_leader(&self, forward: &ForwardToLeader<TypeConfig>) -> Error {
        // Not a leader that has been silent for long. A replica that openraft forwards to itself
        // leads, but has not heard from a quorum yet.
        let leader = self
            .leader()
            .filter(|leader| Some(leader.node) == forward.leader_id && leader.node != self.me.node);
        Error::NotLeader { leader }
    }
}
