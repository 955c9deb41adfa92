//! Replaces a leader that has failed, sooner than openraft would.
//!
//! When a process exits, its host closes its connections and refuses new ones. A follower that sees
//! this abandons the leader, and asks the others for their votes (pre-vote, Raft thesis §9.6).
//! Silence proves nothing, so then a follower waits for the longest election timeout, during which
//! no other follower would vote. openraft would wait for another election timeout after that.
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
use openraft::raft::TransferLeaderRequest;
use sagedb_base::limits::DIAL_WAIT;
use sagedb_rpc::CallError;
use sagedb_types::deadline::Deadline;
use sagedb_types::host;
use sagedb_types::ids::NodeId;
use tokio::time::{Instant, sleep};

use crate::raft::adapter::convert;
use crate::raft::adapter::type_config::VoteOf;
use crate::raft::replica::group::RaftGroup;
use crate::raft::replication::leader_changes::LeaderEnd;

/// The pause before a second probe confirms that a leader's process has exited.
const PROBE_PAUSE: Duration = Duration::from_millis(5);
/// The shortest pause between two pre-votes of a replica, besides the time for the distance.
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

/// How far the election of a new leader has got.
enum ElectionState {
    /// There is no candidate yet.
    OldLeader,
    /// A replica stands for election.
    Candidate,
    /// There is a new leader.
    NewLeader,
}

/// Watches the leader for as long as the replica runs.
pub(crate) async fn run(group: Arc<RaftGroup>) {
    // Without a majority, a silent leader is not replaced. openraft's timer takes over then.
    let mut last_attempt = None;
    loop {
        let (leader, end) = tokio::select! {
            biased;
            ended = group.ended_leader() => ended,
            leader = group.silent_leader(last_attempt) => {
                last_attempt = Some(Instant::now());
                (leader, LeaderEnd::Silent)
            }
        };
        group.leader_changes.suspect(leader.node(), end);
        group.replace_leader(&leader, end).await;
    }
}

impl RaftGroup {
    /// Waits until a suspected leader turns out to have exited or handed over.
    async fn ended_leader(&self) -> (FollowedLeader, LeaderEnd) {
        loop {
            self.leader_suspected.notified().await;
            if let Some(leader) = self.followed_leader()
                && let Some(end) = self.end_of(&leader).await
            {
                return (leader, end);
            }
        }
    }

    /// Waits until a leader has been silent for the longest election timeout. A silence that began
    /// before `after` does not count.
    async fn silent_leader(&self, after: Option<Instant>) -> FollowedLeader {
        let timeout = self.timing.election_timeout_max;
        let silence = || {
            let silence = self.follower_staleness.silence();
            silence.filter(|silence| after.is_none_or(|after| *silence < after.elapsed()))
        };
        loop {
            let left = timeout.saturating_sub(silence().unwrap_or_default());
            let due = Instant::now() + left;
            sleep(left).await;
            if silence().is_none_or(|silence| silence < timeout) {
                continue;
            }
            // If this process woke up late, messages may wait in its sockets.
            let late = due.elapsed().min(self.timing.election_timeout_min);
            sleep(late + self.timing.heartbeat.mul_f64(host::jitter())).await;
            match self.followed_leader() {
                Some(leader) if self.is_leader_silent() => return leader,
                Some(_) => {}
                None => sleep(timeout).await,
            }
        }
    }

    fn is_leader_silent(&self) -> bool {
        let silence = self.follower_staleness.silence();
        silence.is_some_and(|silence| silence >= self.timing.election_timeout_max)
    }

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
        sleep(PROBE_PAUSE).await;
        self.probe(leader).await
    }

    async fn probe(&self, leader: &FollowedLeader) -> Option<LeaderEnd> {
        let peer = self.peers.get(leader.node(), &leader.url).ok()?;
        // An earlier failure proves nothing, and neither does a timeout. The ping has a later
        // deadline, so that its error is never a timeout.
        peer.retry_now();
        let timeout = self.timing.election_timeout_min.min(DIAL_WAIT / 2);
        match tokio::time::timeout(timeout, peer.ping(Deadline::after(timeout * 2))).await {
            Ok(Ok(pong)) => (pong.leader != Some(leader.node())).then_some(LeaderEnd::HandedOver),
            Ok(Err(CallError::NotSent(_) | CallError::Lost(_))) => Some(LeaderEnd::Exited),
            Ok(Err(CallError::Overloaded(_) | CallError::Late(_))) | Err(_) => None,
        }
    }

    /// Stands for election until there is a new leader, for a while.
    async fn replace_leader(&self, leader: &FollowedLeader, end: LeaderEnd) {
        let timing = self.timing;
        let vote = convert::vote(&leader.vote);
        let start = Instant::now();
        let until = start + timing.election_timeout_max * 2;
        let round_trip = self.peers.distance();
        let election = timing.election_timeout_min / 2 + round_trip * 2;
        let head_start = if end == LeaderEnd::HandedOver { election } else { Duration::ZERO };
        let mut metrics = self.changes.clone();
        if end != LeaderEnd::Silent {
            self.abandoned_leader.abandon(vote);
        }
        while Instant::now() < until {
            metrics.borrow_and_update();
            let pause = match self.election_state(leader) {
                ElectionState::NewLeader => return,
                ElectionState::Candidate => election,
                ElectionState::OldLeader if start.elapsed() < head_start => {
                    head_start.saturating_sub(start.elapsed())
                }
                ElectionState::OldLeader => {
                    if !self.start_pre_vote(leader, end).await {
                        return;
                    }
                    round_trip / 2 + STAND_PAUSE_MIN + STAND_PAUSE_JITTER.mul_f64(host::jitter())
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

    /// Starts a pre-vote. Returns `false` instead if the leader is back, or if Raft has stopped.
    async fn start_pre_vote(&self, leader: &FollowedLeader, end: LeaderEnd) -> bool {
        if end == LeaderEnd::Silent {
            return self.is_leader_silent() && self.raft.trigger().elect(true).await.is_ok();
        }
        let is_back = self.abandoned_leader.is_back(&convert::vote(&leader.vote));
        if is_back && self.end_of(leader).await.is_none() {
            return false;
        }
        // A leadership transfer ends openraft's lease for the leader. This one names the old leader
        // as its own successor, so no other replica stands for election because of it.
        let end_lease = TransferLeaderRequest::new(leader.vote, leader.node(), None);
        self.raft.handle_transfer_leader(end_lease).await.is_ok()
            && self.raft.trigger().elect(true).await.is_ok()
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
