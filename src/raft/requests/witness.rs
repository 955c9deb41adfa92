//! Confirms a read without a `ReadIndex` round, if the sender's node has a follower.
//!
//! A round asks a quorum whether it still follows the leader after the read has begun (Raft thesis
//! §6.4). A node that forwards a read can answer that for its own replica in advance: it attaches
//! the replica's current vote, as a [`Witness`]. In a group of three, the witness and the leader
//! are a quorum.
//!
//! That is safe for the same reason as a round, and needs no clock. A newer leader that has
//! committed a write before the read began has had the votes of a quorum by then. One of them is
//! the witness or the leader, and replicas save a vote before they send it.

use std::sync::Arc;

use crate::protocol::log::Membership;
use crate::protocol::peer::Witness;
use crate::raft::replica::Replica;
use crate::types::ids::{LogId, NodeId, Vote};

impl Replica {
    /// The current vote of this replica, for a read that has already begun. `None` if the replica
    /// may not vote, or has closed its log, which another process may then have opened.
    pub(crate) fn witness(&self) -> Option<Witness> {
        let (node, wal) = (self.group.me.node, &self.storage.wal);
        let may_vote = self.group.formation.lock().has_asked && self.check_trusted().is_ok();
        let vote = wal.vote()?;
        (may_vote && wal.is_open()).then_some(Witness { node, vote })
    }

    /// Whether the applied state is fresh enough for a linearizable read with this witness.
    pub(crate) fn is_confirmed_by(&self, witness: Witness) -> bool {
        let late = self.overdue_since();
        let (applied, membership, has_overdue) = self.state.read(|state| {
            let has_overdue = state.clock < late && state.has_overdue(late);
            (state.applied, Arc::clone(&state.membership), has_overdue)
        });
        let last = self.storage.wal.last();
        // Read last, so that the replica has led while it read the rest. The saved vote alone
        // proves nothing: a restarted leader still has it, but may have lost the end of its log.
        let Some(own) = self.witness() else { return false };
        !has_overdue
            && self.group.leads_with(own.vote)
            && confirms(own, witness, [applied, last], &membership.membership)
    }
}

/// Whether `leader` leads a quorum together with `witness`, and has applied all that is committed.
///
/// Only a leader that has applied its whole log qualifies. Then no follower can have exposed a
/// newer entry, and the applied membership is the one in effect.
fn confirms(
    leader: Witness,
    witness: Witness,
    [applied, last]: [Option<LogId>; 2],
    membership: &Membership,
) -> bool {
    let Vote { term, node, committed } = leader.vote;
    let leads = committed && node == leader.node;
    let is_applied = applied == last && last.is_some_and(|id| (id.term, id.leader) == (term, node));
    let follows = |voter: &&NodeId| [leader.node, witness.node].contains(voter);
    let is_quorum =
        membership.voters.iter().all(|set| 2 * set.iter().filter(follows).count() > set.len());
    leads && witness.vote == leader.vote && is_applied && is_quorum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_quorum_of_the_current_term_confirms_a_fully_applied_log() {
        let vote = |term, node| Vote { term, node: NodeId(node), committed: true };
        let replica = |node, vote| Witness { node: NodeId(node), vote };
        let id = |term, index| Some(LogId { term, leader: NodeId(1), index });
        let voters = |sets: &[&[u64]]| Membership {
            voters: sets.iter().map(|set| set.iter().copied().map(NodeId).collect()).collect(),
            ..Membership::default()
        };
        let (leader, follower) = (replica(1, vote(5, 1)), replica(2, vote(5, 1)));
        let (idle, three) = ([id(5, 9); 2], voters(&[&[1, 2, 3]]));
        assert!(confirms(leader, follower, idle, &three));

        let candidate = Vote { committed: false, ..vote(5, 1) };
        for (case, own, witness) in [
            ("a newer term", leader, replica(2, vote(6, 3))),
            ("an older term", leader, replica(2, vote(4, 1))),
            ("a learner", leader, replica(4, vote(5, 1))),
            ("the leader itself", leader, leader),
            ("two followers", replica(3, vote(5, 1)), follower),
            ("a candidate", replica(1, candidate), replica(2, candidate)),
        ] {
            assert!(!confirms(own, witness, idle, &three), "{case}");
        }
        for log in [[id(5, 8), id(5, 9)], [id(4, 9); 2], [None; 2]] {
            assert!(!confirms(leader, follower, log, &three), "{log:?}");
        }
        for sets in [&[&[1, 2, 3, 4][..]][..], &[&[1, 2, 3], &[1, 3, 4]], &[&[2, 3, 4]]] {
            assert!(!confirms(leader, follower, idle, &voters(sets)), "{sets:?}");
        }
    }
}
