//! Decides whether a leader may serve a linearizable read from its state. It needs one of these:
//!
//! - **Confirmations:** a quorum still had the leader's vote after the read had arrived. So no
//!   later leader was elected before that. This needs no clock, and only rules 3 and 4.
//! - **A lease** (Raft thesis §6.4.1). Followers promise nothing. The next leader waits instead, as
//!   in `LeaseGuard` (arXiv 2512.15659), so elections, restarts and fast failover need no rules of
//!   their own. It always waits, because any member may use its lease.
//!
//! # Rules
//!
//! 1. A lease lasts for [`LEASE_MS`] from the *sending* of a message that a quorum has
//!    acknowledged. It ends before the leader votes for another replica.
//! 2. A new leader commits nothing for [`COMMIT_WAIT_MS`]. One of its voters acknowledged the old
//!    leader's message before it voted, so every older lease began before the election ended.
//! 3. A lease counts only once the leader has applied an entry of its own, and every membership
//!    that it has sent. Then it knows all earlier commits, and what a quorum is.
//! 4. A read must see the highest commit index that the leader has sent, because a follower may
//!    have exposed that entry.
//! 5. A leader that hands over releases its lease for good. If its own wait is over, no lease is
//!    left, and a successor whose log ends with an entry of that leader doesn't wait. Any leader
//!    with a lease between the two would have an entry in that log, by rule 3.
//!
//! All times are by [`Clock::steady_ms`], which can't be set and counts a suspend.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use sagedb_base::invariant;
use sagedb_base::planted::{self, Bug};
use sagedb_base::small::SmallMap;
use sagedb_protocol::log::Payload;
use sagedb_protocol::peer::{Append, AppendReply, Confirmation};
use sagedb_types::clock::Clock;
use sagedb_types::ids::{Index, LogId, NodeId, Vote};

use crate::store::state::State;

/// The duration of a lease. It is part of the protocol: all members must agree on it.
const LEASE_MS: u64 = 250;
/// The wait of a new leader. The rates of two clocks must differ by less than the margin.
const COMMIT_WAIT_MS: u64 = LEASE_MS + LEASE_MS / 10;

/// The lease of one replica, across its terms.
pub(crate) struct LeaderLease {
    node: NodeId,
    clock: Arc<dyn Clock>,
    state: RwLock<LeaseState>,
}

#[derive(Default)]
struct LeaseState {
    /// The newest vote of this replica. It may not be on disk yet.
    vote: Option<Vote>,
    /// `None` unless this process has won an election, and may still hold a lease.
    leadership: Option<Leadership>,
    /// When the leases of all earlier leaders are over.
    commit_from_ms: u64,
    /// The highest commit index in any message.
    sent_commit: Index,
    /// The last leader that has handed over without leaving a lease behind.
    released_by: Option<Vote>,
}

struct Leadership {
    vote: Vote,
    /// For each follower, when the newest message that it has acknowledged was sent.
    acknowledged_ms: SmallMap<NodeId, u64>,
    /// The last membership entry in any message.
    sent_membership: Index,
}

/// When a message was sent, and by which leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SendStamp {
    pub(crate) vote: Vote,
    pub(crate) sent_ms: u64,
}

impl LeaderLease {
    /// No lease, even if the `saved` vote names this replica: it may have lost the end of its log.
    pub(crate) fn new(node: NodeId, saved: Option<Vote>, clock: Arc<dyn Clock>) -> Self {
        Self {
            node,
            clock,
            state: RwLock::new(LeaseState { vote: saved, ..LeaseState::default() }),
        }
    }

    /// The newest vote of this replica. No other replica has heard of a newer one.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.state.read().vote
    }

    /// The vote with which this replica leads, unless it has released its lease.
    pub(crate) fn leading_vote(&self) -> Option<Vote> {
        self.state.read().leadership.as_ref().map(|leadership| leadership.vote)
    }

    /// Records a new vote of this replica, before anything depends on the vote. `last` is the last
    /// entry of the replica's log.
    pub(crate) fn voting(&self, vote: Vote, last: Option<LogId>) {
        let mut state = self.state.write();
        state.vote = Some(vote);

        // Any new vote ends the current lease (rule 1).
        if let Some(Leadership { vote: old, .. }) = state.leadership.take() {
            invariant!(vote.term >= old.term, "a leader with {old:?} goes back to {vote:?}");
        }

        // Only a committed vote for this replica means that it has won an election.
        if !vote.committed || vote.node != self.node {
            return;
        }
        state.leadership =
            Some(Leadership { vote, acknowledged_ms: SmallMap::new(), sent_membership: 0 });

        // Wait for older leases to end (rule 2), unless the last leader has left none (rule 5).
        let is_released = match (state.released_by, last) {
            (Some(releaser), Some(last)) => is_of(last, releaser),
            _ => false,
        };
        if planted::bug(Bug::SkipCommitWait) {
            return;
        }
        if !is_released {
            state.commit_from_ms = self.clock.steady_ms() + COMMIT_WAIT_MS;
        }
    }

    /// For how long a leader must still not commit.
    pub(crate) fn commit_wait(&self) -> Duration {
        let from_ms = self.state.read().commit_from_ms;
        Duration::from_millis(from_ms.saturating_sub(self.clock.steady_ms()))
    }

    /// Records a message before it is sent.
    pub(crate) fn sending(&self, append: &Append) -> SendStamp {
        let mut state = self.state.write();
        state.sent_commit = state.sent_commit.max(append.committed.map_or(0, |id| id.index));
        if let Some(leadership) = &mut state.leadership
            && let Some(entry) =
                append.entries.iter().rfind(|entry| matches!(entry.payload, Payload::Membership(_)))
        {
            leadership.sent_membership = leadership.sent_membership.max(entry.id.index);
        }
        SendStamp { vote: append.vote, sent_ms: self.clock.steady_ms() }
    }

    /// Records the reply of a follower to the message with this stamp.
    pub(crate) fn record_reply(&self, follower: NodeId, stamp: SendStamp, reply: &AppendReply) {
        match reply {
            AppendReply::Success
            | AppendReply::SuccessWithReaders
            | AppendReply::Partial { .. } => {}
            AppendReply::Conflict | AppendReply::HigherVote(_) => return,
        }
        invariant!(follower != self.node, "leader {follower} counts its own reply");

        // A reply to a message of an earlier term must not extend the lease.
        let mut state = self.state.write();
        if let Some(leadership) = &mut state.leadership
            && leadership.vote == stamp.vote
        {
            let newest = leadership.acknowledged_ms.entry(follower).or_default();
            *newest = stamp.sent_ms.max(*newest);
        }
    }

    /// Ends the lease of the leadership with this vote for good. Returns whether all earlier leases
    /// are over, too.
    pub(crate) fn release(&self, vote: Vote) -> bool {
        if !planted::bug(Bug::KeepLease) {
            self.state.write().leadership.take_if(|own| own.vote == vote);
        }
        self.commit_wait().is_zero()
    }

    /// Records that [`LeaderLease::release`] has returned `true` at the leader with this vote.
    pub(crate) fn released_by(&self, vote: Vote) {
        self.state.write().released_by = Some(vote);
    }

    /// If the lease is valid now, the entry that a linearizable read must see. `applied` is the
    /// replica's state, taken after the read has arrived.
    pub(crate) fn read_index(&self, applied: &State) -> Option<Index> {
        let state = self.state.read();
        let now_ms = self.clock.steady_ms();

        // A quorum must have acknowledged a recent message (rule 1).
        let is_recent =
            |sent_ms: &u64| now_ms < sent_ms + LEASE_MS || planted::bug(Bug::EndlessLease);
        let index = state.read_index(self.node, applied, |leadership, voter| {
            leadership.acknowledged_ms.get(&voter).is_some_and(is_recent)
        })?;

        let voters = &applied.membership.membership.voters;
        invariant!(
            now_ms >= state.commit_from_ms || voters.iter().all(|set| set.len() == 1),
            "entry {index} is committed at {now_ms} ms, before older leases end at {} ms",
            state.commit_from_ms
        );
        Some(index)
    }

    /// The same, if these other members make a quorum with the leader. A lone voter needs none.
    pub(crate) fn confirmed_index(
        &self,
        applied: &State,
        confirmations: &[Confirmation],
    ) -> Option<Index> {
        self.state.read().read_index(self.node, applied, |leadership, voter| {
            // Only the term and the candidate of a vote are sure to survive a restart.
            let leader = (leadership.vote.term, leadership.vote.node);
            let confirms = |vote: Vote| (vote.term, vote.node) == leader;
            confirmations.iter().any(|given| given.node == voter && confirms(given.vote))
        })
    }

    /// The leader's vote, and the entry that a read must see if a quorum confirms that vote.
    pub(crate) fn unconfirmed_index(&self, applied: &State) -> Option<(Vote, Index)> {
        let state = self.state.read();
        let index = state.read_index(self.node, applied, |_, _| true)?;
        Some((state.leadership.as_ref()?.vote, index))
    }
}

impl LeaseState {
    /// The entry that a read at `leader` must see, if a quorum of each set of voters `follows` it.
    fn read_index(
        &self,
        leader: NodeId,
        applied: &State,
        follows: impl Fn(&Leadership, NodeId) -> bool,
    ) -> Option<Index> {
        let leadership = self.leadership.as_ref()?;

        // The leader must have applied an entry of its own, and each membership (rule 3).
        let last = applied.applied.filter(|last| is_of(*last, leadership.vote))?;
        let is_current = last.index >= leadership.sent_membership;

        let counts = |voter: &&NodeId| **voter == leader || follows(leadership, **voter);
        let is_quorum = |set: &BTreeSet<NodeId>| 2 * set.iter().filter(counts).count() > set.len();
        let voters = &applied.membership.membership.voters;

        // A leader that is no voter has no lease: a successor that is the only voter commits
        // without a message, and so without the wait.
        let is_voter = voters.iter().any(|set| set.contains(&leader));
        let is_valid = is_voter && is_current && voters.iter().all(is_quorum);

        // A follower may have exposed any entry whose commit the leader has sent (rule 4).
        is_valid.then(|| last.index.max(self.sent_commit))
    }
}

/// Whether the leader with this vote has created the entry.
pub(crate) fn is_of(entry: LogId, vote: Vote) -> bool {
    (entry.term, entry.leader) == (vote.term, vote.node)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    use sagedb_protocol::log::{Entry, Membership, StoredMembership};

    use super::*;

    #[derive(Default)]
    struct ManualClock(AtomicU64);

    impl Clock for ManualClock {
        fn now_ms(&self) -> u64 {
            0
        }

        fn steady_ms(&self) -> u64 {
            self.0.load(Relaxed)
        }

        fn boot(&self) -> Option<u128> {
            None
        }
    }

    const OWN: Vote = Vote { term: 5, node: NodeId(1), committed: true };
    const EARLIER: Vote = Vote { term: 4, node: NodeId(2), committed: true };
    const THREE: &[&[u64]] = &[&[1, 2, 3]];

    fn id(vote: Vote, index: Index) -> LogId {
        LogId { term: vote.term, leader: vote.node, index }
    }

    fn heartbeat(vote: Vote) -> Append {
        Append {
            vote,
            prev: None,
            entries: Vec::new(),
            committed: None,
            as_of: None,
            group_ms: 0,
            archived: None,
        }
    }

    fn state(last: LogId, sets: &[&[u64]]) -> State {
        let voters = sets.iter().map(|set| set.iter().copied().map(NodeId).collect()).collect();
        let membership = Membership { voters, ..Membership::default() };
        let membership = Arc::new(StoredMembership { id: None, membership });
        State { applied: Some(last), membership, ..State::default() }
    }

    fn follower() -> (LeaderLease, Arc<ManualClock>) {
        let clock = Arc::new(ManualClock::default());
        (LeaderLease::new(OWN.node, None, Arc::<ManualClock>::clone(&clock)), clock)
    }

    /// Node 1, elected after a handover, and acknowledged by node 2 at the time 0.
    fn leader() -> (LeaderLease, Arc<ManualClock>) {
        let (lease, clock) = follower();
        lease.released_by(EARLIER);
        lease.voting(OWN, Some(id(EARLIER, 8)));
        lease.record_reply(NodeId(2), lease.sending(&heartbeat(OWN)), &AppendReply::Success);
        (lease, clock)
    }

    #[test]
    fn a_lease_counts_from_the_sending_of_an_acknowledged_message() {
        let (lease, clock) = leader();
        let applied = state(id(OWN, 9), THREE);
        let early = lease.sending(&heartbeat(OWN));
        clock.0.store(LEASE_MS - 1, Relaxed);
        assert_eq!(lease.read_index(&applied), Some(9));
        clock.0.store(LEASE_MS, Relaxed);
        let now = lease.sending(&heartbeat(OWN));
        for (case, node, stamp, reply) in [
            ("a late reply", 3, early, AppendReply::Success),
            ("a refusal", 3, now, AppendReply::HigherVote(EARLIER)),
            ("a learner", 4, now, AppendReply::Success),
            ("another term", 3, lease.sending(&heartbeat(EARLIER)), AppendReply::Success),
        ] {
            lease.record_reply(NodeId(node), stamp, &reply);
            assert_eq!(lease.read_index(&applied), None, "{case}");
        }
        lease.record_reply(NodeId(3), now, &AppendReply::Success);
        assert_eq!(lease.read_index(&applied), Some(9));
        lease.voting(Vote { term: 6, node: NodeId(2), committed: false }, None);
        assert_eq!(lease.read_index(&applied), None, "it has voted for another replica");
    }

    #[test]
    fn a_lease_needs_an_own_entry_and_a_quorum_of_each_set_of_voters() {
        let (lease, _) = leader();
        assert_eq!(lease.read_index(&state(id(EARLIER, 9), THREE)), None);
        for sets in [&[&[1, 2, 3, 4][..]][..], &[&[1, 2, 3], &[1, 3, 4]], &[&[2]]] {
            assert_eq!(lease.read_index(&state(id(OWN, 9), sets)), None, "{sets:?}");
        }
    }

    #[test]
    fn confirmations_count_only_from_voters_with_the_vote_of_the_leader() {
        let (lease, _) = leader();
        let index = |sets, given: &[(u64, Vote)]| {
            let given = given.iter().map(|&(node, vote)| Confirmation { node: NodeId(node), vote });
            lease.confirmed_index(&state(id(OWN, 9), sets), &given.collect::<Vec<_>>())
        };
        assert_eq!(index(&[&[1]], &[]), Some(9));
        assert_eq!(index(THREE, &[(3, OWN)]), Some(9));
        assert_eq!(index(THREE, &[(3, Vote { committed: false, ..OWN })]), Some(9));

        assert_eq!(index(THREE, &[]), None, "the lease doesn't count");
        assert_eq!(index(THREE, &[(1, OWN), (4, OWN)]), None, "itself, and a learner");
        for other in [Vote { term: 6, ..OWN }, Vote { node: NodeId(3), ..OWN }] {
            assert_eq!(index(THREE, &[(3, other)]), None, "{other:?}");
        }
        assert_eq!(index(&[&[1, 2, 3, 4, 5]], &[(3, OWN), (3, OWN)]), None, "one voter twice");
        assert_eq!(index(&[&[1, 2, 3], &[1, 3, 4]], &[(2, OWN)]), None, "one of two sets");

        lease.voting(Vote { term: 6, node: NodeId(2), committed: false }, None);
        assert_eq!(index(THREE, &[(2, OWN), (3, OWN)]), None, "it has voted for another replica");
    }

    #[test]
    fn a_read_sees_the_commits_and_memberships_that_were_sent() {
        let (lease, _) = leader();
        lease.sending(&Append { committed: Some(id(OWN, 11)), ..heartbeat(OWN) });
        assert_eq!(lease.read_index(&state(id(OWN, 9), THREE)), Some(11));
        let change = Entry { id: id(OWN, 12), payload: Payload::Membership(Membership::default()) };
        lease.sending(&Append { entries: vec![change], ..heartbeat(OWN) });
        assert_eq!(lease.read_index(&state(id(OWN, 11), THREE)), None);
        assert_eq!(lease.read_index(&state(id(OWN, 12), THREE)), Some(12));
    }

    #[test]
    fn a_release_is_final_and_counts_only_after_the_leaders_own_wait() {
        let (lease, clock) = follower();
        lease.voting(OWN, None);
        assert!(!lease.release(OWN));
        lease.record_reply(NodeId(2), lease.sending(&heartbeat(OWN)), &AppendReply::Success);
        assert_eq!(lease.read_index(&state(id(OWN, 9), THREE)), None);
        clock.0.store(COMMIT_WAIT_MS, Relaxed);
        assert!(lease.release(OWN));
    }

    #[test]
    fn only_the_direct_successor_of_a_release_commits_at_once() {
        let between = Vote { node: NodeId(3), ..EARLIER };
        for (last, wait_ms) in [(EARLIER, 0), (between, COMMIT_WAIT_MS)] {
            let (lease, _) = follower();
            lease.released_by(EARLIER);
            lease.voting(OWN, Some(id(last, 8)));
            assert_eq!(lease.commit_wait(), Duration::from_millis(wait_ms));
        }
    }
}
