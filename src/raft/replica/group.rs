//! The group as one of its replicas sees it: its members, its leader, and how to reach them.
//!
//! Everything here is local knowledge, and may be out of date. Raft keeps naming the leader of the
//! current term even after that leader has died. So there are two answers to "who leads?":
//! [`RaftGroup::leader_id`] is Raft's, and [`RaftGroup::leader`] also demands recent contact.
//! Neither is proof enough for a linearizable read, which needs the lease or a quorum.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ForwardToLeader;
use parking_lot::Mutex;
use sagedb_base::limits::{DIAL_TIMEOUT, MEMBERS_MAX};
use sagedb_base::runtime::join_all;
use sagedb_base::small;
use sagedb_rpc::Dialer;
use sagedb_types::error::Error;
use sagedb_types::ids::{GroupId, NodeId, Term};
use sagedb_types::ring::topology::Member;

use crate::raft::adapter::convert;
use crate::raft::adapter::server_changes::ServerChanges;
use crate::raft::adapter::state_machine::Raft;
use crate::raft::adapter::type_config::TypeConfig;
use crate::raft::leadership::health::has_hung_disk;
use crate::raft::leadership::timing::Timing;
use crate::raft::replication::addresses::Addresses;
use crate::raft::replication::follower_staleness::FollowerStaleness;
use crate::raft::replication::leader_staleness::LeaderStaleness;
use crate::raft::replication::leadership_handle::LeadershipHandle;
use crate::raft::replication::new_bytes::NewBytes;
use crate::raft::replication::peers::Peers;
use crate::raft::replication::rollbacks::RollbackGuard;
use crate::raft::shared::lease::LeaderLease;
use crate::store::datadir::meta::Meta;

/// The longest wait for the health of a voter, however long the election timeout is. A graceful
/// stop waits for it.
const POLL_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// A replica that has not asked to join for this long has stopped. Between two requests, it may
/// wait for a listed member that is down.
const JOIN_SILENCE_MAX: Duration = DIAL_TIMEOUT.saturating_mul(2);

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
    pub(crate) formation: Mutex<FormationProgress>,
    /// Set while the leader changes the membership: one change at a time.
    pub(crate) changes_members: AtomicBool,

    pub(crate) rollbacks: Arc<RollbackGuard>,
    pub(crate) lease: Arc<LeaderLease>,
    pub(crate) leader_staleness: Arc<LeaderStaleness>,
    pub(crate) follower_staleness: FollowerStaleness,
    pub(crate) leadership: Arc<LeadershipHandle>,
    /// The bytes of entries and snapshots that have arrived.
    pub(crate) received: Arc<NewBytes>,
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
    /// The most voters that the group has had since this replica started.
    pub(crate) most_voters: usize,
    /// The replicas that this one has refused to add, as the leader.
    pub(crate) refused_joins: RefusedJoins,
}

/// The replicas that ask to join although they are no members: when each has last asked, by its
/// URL. Their nodes serve clients without a copy of the data, and only the leader hears from them.
#[derive(Clone, Debug, Default)]
pub(crate) struct RefusedJoins(BTreeMap<String, Instant>);

impl RefusedJoins {
    /// Records that the replica at `url` was refused, unless [`MEMBERS_MAX`] others wait.
    pub(crate) fn record(&mut self, url: &str, now: Instant) {
        self.0.retain(|_, asked| now - *asked < JOIN_SILENCE_MAX);
        if self.0.len() < MEMBERS_MAX || self.0.contains_key(url) {
            self.0.insert(url.to_owned(), now);
        }
    }

    /// The URLs of the replicas that still ask, sorted.
    pub(crate) fn recent(&self, now: Instant) -> Vec<String> {
        let recent = self.0.iter().filter(|(_, asked)| now - **asked < JOIN_SILENCE_MAX);
        recent.map(|(url, _)| url.clone()).collect()
    }
}

impl RaftGroup {
    /// The identity of the group that this replica belongs to or was adopted by.
    pub(crate) fn id(&self) -> Option<GroupId> {
        self.meta.identity().group
    }

    /// Refreshes the health of some of the other members, and returns those that reply in time.
    pub(crate) async fn ping_members(&self, which: impl Fn(NodeId) -> bool) -> BTreeSet<NodeId> {
        let timeout = self.timing.election_timeout_min.min(POLL_TIMEOUT_MAX);
        let mut members = self.members();
        members.retain(|member| member.node != self.me.node && which(member.node));

        let asked = members.into_iter().map(async |Member { node, url }| {
            let peer = self.peers.get(node, &url).ok()?;
            let pong = tokio::time::timeout(timeout, peer.refresh()).await.ok()?;
            pong.map(|_| node)
        });
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Why this replica can't reach other members; empty if it reaches all.
    pub(crate) fn unreachable(&self) -> String {
        let members = self.members().into_iter();
        let reasons = members.filter_map(|member| self.peers.health(member.node)?.err());
        reasons.collect::<Vec<_>>().join("; ")
    }

    /// Whether another member is in contact with a leader other than this replica.
    pub(crate) fn has_leader_elsewhere(&self) -> bool {
        let members = self.members().into_iter();
        let mut pongs = members.filter_map(|member| self.peers.health(member.node)?.ok());
        pongs.any(|pong| pong.has_leader && pong.leader != Some(self.me.node))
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
        if self.silence().is_none_or(|silence| silence > self.timing.election_timeout_max) {
            return None;
        }

        let (vote, leader) = {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            (convert::vote(&metrics.vote), metrics.current_leader)
        };
        let node = leader?;

        // openraft still names a leader that has exited or stepped down.
        if self.leadership.stance_for(Some(vote)).is_leader_gone {
            return None;
        }
        Some(Member { node, url: self.addresses.url(node)? })
    }

    /// Whether the next message of the leader, or of a quorum, is overdue by less than `time`.
    pub(crate) fn has_contact_within(&self, time: Duration) -> bool {
        let usual = self.timing.heartbeat + self.peers.distance() * 2;
        self.silence().is_some_and(|silence| silence < usual + time)
    }

    /// For how long a leader has not heard from a quorum, or another replica from its leader.
    fn silence(&self) -> Option<Duration> {
        if self.leads() {
            match self.voters().len() {
                0 | 1 => Some(Duration::ZERO),
                _ => self.leader_staleness.quorum_age(),
            }
        } else {
            self.follower_staleness.silence()
        }
    }

    /// The other members that have answered this leader within an election timeout, unless their
    /// disks hang.
    pub(crate) fn responding(&self) -> Vec<NodeId> {
        // openraft records when an answered heartbeat was sent, and the next heartbeat waits for
        // the reply. So allow for two round trips.
        let timeout = self.timing.election_timeout_min + self.peers.distance() * 2;
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let mut responding: Vec<NodeId> = Vec::new();
        for (node, heard) in metrics.heartbeat.iter().flatten() {
            let is_recent = heard.as_ref().is_some_and(|heard| heard.elapsed() < timeout);
            if *node != self.me.node && is_recent {
                responding.push(*node);
            }
        }
        drop(metrics);

        let hangs =
            |node| matches!(self.peers.health(node), Some(Ok(pong)) if has_hung_disk(&pong));
        responding.retain(|node| !hangs(*node));
        responding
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
        drop(metrics.borrow_and_update());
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

    /// The voters and learners of the newest configuration, with their URLs in that configuration.
    pub(crate) fn configured_members(&self) -> Vec<Member> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.nodes();
        members.map(|(node, at)| Member { node: *node, url: at.addr.clone() }).collect()
    }

    /// The voters and learners of the newest configuration whose current URL is known, sorted by
    /// URL.
    pub(crate) fn members(&self) -> Vec<Member> {
        let configured = self.configured_members().into_iter();
        let reachable = configured.filter_map(|Member { node, .. }| {
            Some(Member { node, url: self.addresses.url(node)? })
        });
        let mut members: Vec<Member> = reachable.collect();
        small::sort_by(&mut members, |a, b| a.url.cmp(&b.url));
        members
    }

    /// The error for a request to a replica that does not lead.
    pub(crate) fn not_leader(&self, forward: &ForwardToLeader<TypeConfig>) -> Error {
        // The error does not name a leader that has been silent for long. Nor does it name this
        // replica: openraft forwards to a leader itself if that leader has not heard from a quorum
        // yet.
        let leader = self
            .leader()
            .filter(|leader| Some(leader.node) == forward.leader_id && leader.node != self.me.node);
        Error::NotLeader { leader }
    }
}

#[cfg(test)]
mod tests {
    use sagedb_types::host;

    use super::*;

    #[test]
    fn only_a_bounded_number_of_recent_requests_is_kept() {
        let start = host::now();
        let mut refused = RefusedJoins::default();
        for number in 0..2 * MEMBERS_MAX {
            refused.record(&format!("http://{number}"), start);
        }
        assert_eq!(refused.recent(start).len(), MEMBERS_MAX);

        refused.record("http://0", start + JOIN_SILENCE_MAX / 2);
        assert_eq!(refused.recent(start + JOIN_SILENCE_MAX), ["http://0"]);

        refused.record("http://new", start + JOIN_SILENCE_MAX);
        assert_eq!(refused.recent(start + JOIN_SILENCE_MAX), ["http://0", "http://new"]);
    }
}
