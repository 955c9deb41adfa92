//! Fast failover: replaces a leader whose process has exited, without waiting for an election
//! timeout.
//!
//! When a process exits, its host closes its connections and refuses new ones. A follower that sees
//! this abandons the leader, and asks the others for their votes (pre-vote, Raft thesis §9.6).
//! Everything else is left to the election timeouts, because silence proves nothing.
//!
//! Example: A leads, and B and C follow.
//!
//! 1. The process of A is killed. The streams from A to B and C end.
//! 2. B connects to A and is refused, and again after 5 ms. So B abandons A and asks C for a
//!    pre-vote.
//! 3. C still follows A, and refuses. But C checks A now, too, and abandons it.
//! 4. B asks again after 10 to 40 ms. C agrees, and B is elected. If both stand in the same term,
//!    the vote does not split: the greater node id wins.
//!
//! If only the connection between A and B is broken, C finds in step 3 that A answers, and keeps
//! refusing. B stops asking after two election timeouts. So one broken link never removes a leader.
//!
//! The streams also end if A hands over to B. Then A still answers, and C gives B a head start.
//! Otherwise C could stand in the same term as B, and depose it.
//!
//! Safety does not depend on any of this.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::raft::TransferLeaderRequest;
use tokio::time::Instant;

use crate::protocol::peer::{Request, Response};
use crate::raft::adapter::convert;
use crate::raft::adapter::type_config::{TypeConfig, VoteOf};
use crate::raft::replica::group::RaftGroup;
use crate::rpc::{CallError, Caller, RpcTarget};
use crate::types::deadline::Deadline;
use crate::types::host;
use crate::types::ids::NodeId;

/// The timeout of a probe that checks whether a suspected leader is alive. A probe that times out
/// proves nothing.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The pause before a second probe confirms that a leader's process has exited.
const PROBE_PAUSE: Duration = Duration::from_millis(5);
/// The shortest pause between two candidacies of a replica after its leader's process has exited.
const STAND_PAUSE_MIN: Duration = Duration::from_millis(10);
/// The maximum jitter added to that pause.
const STAND_PAUSE_JITTER: Duration = Duration::from_millis(30);

/// A leader that this replica follows.
struct FollowedLeader {
    vote: VoteOf,
    url: String,
}

impl FollowedLeader {
    fn node(&self) -> NodeId {
        self.vote.leader_id.node_id
    }
}

/// How a leadership has ended.
#[derive(Clone, Copy)]
enum LeaderEnd {
    /// The process refuses or closes connections.
    Exited,
    /// It answers, but no longer leads.
    SteppedDown,
}

/// How far the election of a new leader has got.
enum ElectionState {
    /// There is no candidate yet.
    OldLeader,
    /// A replica stands for election.
    Candidate,
    /// There is a new leader.
    NewLeader,
}

/// Checks the leader whenever it is suspected to have exited, for as long as the replica runs.
pub(crate) async fn run(group: Arc<RaftGroup>) {
    let mut last = None;
    loop {
        group.leader_suspected.notified().await;
        let Some(leader) = group.followed_leader() else { continue };
        if let Some(end) = group.end_of(&leader).await {
            // Without a majority, the leader is not replaced, and is suspected again and again.
            if last.replace(leader.vote) != Some(leader.vote) {
                tracing::info!(leader = %leader.node(), "the leader has ended or handed over");
            }
            group.replace_leader(&leader, end).await;
        }
    }
}

impl RaftGroup {
    /// Records that the stream from a peer has ended.
    pub(crate) fn stream_ended(&self, from: Option<NodeId>) {
        if self.followed_leader().is_some_and(|leader| Some(leader.node()) == from) {
            self.leader_suspected.notify_one();
        }
    }

    /// Records a pre-vote request from another replica, which may know that the leader has exited.
    pub(crate) fn pre_vote_requested(&self) {
        let leader = self.followed_leader();
        if leader.is_some_and(|leader| !self.abandoned_leader.is_gone(&convert::vote(&leader.vote)))
        {
            self.leader_suspected.notify_one();
        }
    }

    /// Whether this replica has abandoned its leader but has heard from it again. It then keeps the
    /// leader, although openraft's lease for it has ended.
    pub(crate) fn is_leader_back(&self) -> bool {
        let leader = self.followed_leader();
        leader.is_some_and(|leader| self.abandoned_leader.is_back(&convert::vote(&leader.vote)))
    }

    fn followed_leader(&self) -> Option<FollowedLeader> {
        let vote = self.raft.server_metrics().borrow_watched().vote;
        let node = vote.leader_id.node_id;
        if !vote.committed || node == self.me.node {
            return None;
        }
        Some(FollowedLeader { vote, url: self.addresses.url(node)? })
    }

    /// How the leadership has ended, if it has. Probes twice, because whatever broke the stream
    /// may break the first attempt, too.
    async fn end_of(&self, leader: &FollowedLeader) -> Option<LeaderEnd> {
        self.probe(leader).await?;
        tokio::time::sleep(PROBE_PAUSE).await;
        self.probe(leader).await
    }

    async fn probe(&self, leader: &FollowedLeader) -> Option<LeaderEnd> {
        let target =
            RpcTarget { url: leader.url.clone(), node: Some(leader.node()), group: self.id() };
        let caller = Caller::new(self.dialer.clone(), target);
        // The call has a later deadline, so that an error of the call is never a timeout.
        let call = caller.call(&Request::Status, Deadline::after(PROBE_TIMEOUT * 2));
        match tokio::time::timeout(PROBE_TIMEOUT, call).await {
            Ok(Ok(Response::Status(status))) => {
                (status.leader != Some(leader.node())).then_some(LeaderEnd::SteppedDown)
            }
            Ok(Err(CallError::NotSent(_) | CallError::Lost(_))) => Some(LeaderEnd::Exited),
            Ok(Ok(_) | Err(CallError::Overloaded(_) | CallError::Late(_))) | Err(_) => None,
        }
    }

    /// Stands for election until there is a new leader, for a while.
    async fn replace_leader(&self, leader: &FollowedLeader, end: LeaderEnd) {
        let timing = self.timing;
        let vote = convert::vote(&leader.vote);
        let start = Instant::now();
        let until = start + timing.election_timeout_max * 2;
        let head_start = match end {
            LeaderEnd::Exited => Duration::ZERO,
            LeaderEnd::SteppedDown => timing.election_timeout_min / 2,
        };
        let mut metrics = self.raft.server_metrics();
        self.abandoned_leader.abandon(vote);
        while Instant::now() < until {
            metrics.borrow_and_update();
            let pause = match self.election_state(leader) {
                ElectionState::NewLeader => {
                    return tracing::info!(took = ?start.elapsed(), "there is a new leader");
                }
                ElectionState::Candidate => timing.election_timeout_min / 2,
                ElectionState::OldLeader if start.elapsed() < head_start => {
                    head_start.saturating_sub(start.elapsed())
                }
                ElectionState::OldLeader => {
                    if self.abandoned_leader.is_back(&vote) && self.end_of(leader).await.is_none() {
                        return;
                    }
                    if self.start_pre_vote(leader).await.is_err() {
                        return;
                    }
                    STAND_PAUSE_MIN + STAND_PAUSE_JITTER.mul_f64(host::jitter())
                }
            };
            let changed = tokio::time::timeout(pause, metrics.changed()).await;
            match (changed, self.election_state(leader)) {
                (Ok(Err(_)), _) => return,
                // The candidate has failed, so this replica tries.
                (Err(_), ElectionState::Candidate) => {
                    if self.raft.trigger().elect(true).await.is_err() {
                        return;
                    }
                }
                (
                    Ok(Ok(())) | Err(_),
                    ElectionState::OldLeader | ElectionState::Candidate | ElectionState::NewLeader,
                ) => {}
            }
        }
    }

    /// Ends openraft's lease for the leader and starts a pre-vote.
    async fn start_pre_vote(&self, leader: &FollowedLeader) -> Result<(), Fatal<TypeConfig>> {
        // A leadership transfer ends the lease. This one names the old leader as its own successor,
        // so no other replica stands for election because of it.
        let end_lease = TransferLeaderRequest::new(leader.vote, leader.node(), None);
        drop(self.raft.handle_transfer_leader(end_lease).await?);
        self.raft.trigger().elect(true).await
    }

    fn election_state(&self, leader: &FollowedLeader) -> ElectionState {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        // This is the vote on disk. While another one is being written, there is no current leader.
        let same = metrics.vote == leader.vote;
        if same && metrics.current_leader == Some(leader.node()) {
            ElectionState::OldLeader
        } else if !same && metrics.vote.committed {
            ElectionState::NewLeader
        } else {
            ElectionState::Candidate
        }
    }
}
