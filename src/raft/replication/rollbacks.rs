//! Protects committed entries from replicas that start with an older copy of their data.
//!
//! Raft assumes that a replica keeps what it has acknowledged. One whose VM was restored has not,
//! and can't tell that from a normal restart. Its leader can, and sends it the log again
//! (`network`). Until then, two rules limit the harm. Neither restricts a group without a rollback,
//! because every leader has all committed entries (Raft §5.4, Leader Completeness):
//!
//! 1. A replica supports no candidate, not even itself, whose log ends before an entry that it has
//!    heard to be committed. So two followers that were rolled back don't elect each other.
//! 2. A replica refuses the entries of a leader that lacks one which this replica has applied. It
//!    may have the last copy of acknowledged writes.

use std::iter;
use std::sync::OnceLock;

use parking_lot::Mutex;
use sagedb_protocol::peer::Append;
use sagedb_types::ids::{Index, LogId, Vote};

use crate::raft::shared::shared_state::SharedState;

/// What one replica knows to be committed.
#[derive(Debug)]
pub(crate) struct RollbackGuard {
    state: SharedState,
    /// The newest entry that another member has reported as committed. It is not stored, so an
    /// operator can accept the loss of entries by a restart.
    heard: Mutex<Option<LogId>>,
    /// The index of the last applied entry, once a leader has contradicted it.
    contradicted: OnceLock<Index>,
}

impl RollbackGuard {
    pub(crate) fn new(state: SharedState) -> Self {
        Self { state, heard: Mutex::default(), contradicted: OnceLock::new() }
    }

    pub(crate) fn record_committed(&self, committed: Option<LogId>) {
        let mut heard = self.heard.lock();
        *heard = committed.max(*heard);
    }

    /// Rule 1, for a candidate whose log ends with `last`.
    pub(crate) fn check_candidate(&self, last: Option<LogId>) -> Result<(), String> {
        match *self.heard.lock() {
            Some(committed) if last < Some(committed) => {
                Err(format!("the candidate lacks the committed entry {committed}"))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Rule 2, for a leader's message. Also records what that says to be committed.
    pub(crate) fn check_append(&self, append: &Append) -> Result<(), String> {
        let entries = append.entries.iter().map(|entry| Some(entry.id));
        let ids = iter::once(append.prev).chain(entries).chain([append.committed]);
        self.check_leader(append.vote, ids.flatten())?;
        self.record_committed(append.committed);
        Ok(())
    }

    /// Rule 2, for a leader whose log has these entries.
    pub(crate) fn check_leader(
        &self,
        vote: Vote,
        mut ids: impl Iterator<Item = LogId>,
    ) -> Result<(), String> {
        // Raft itself refuses a leader that was deposed before the entry was proposed.
        if let Some(applied) = self.state.read(|state| state.applied)
            && (vote.term, vote.node) >= (applied.term, applied.leader)
            && ids.any(|id| !can_share_a_log(id, applied))
            && self.contradicted.set(applied.index).is_ok()
        {
            tracing::error!(
                %applied,
                "the leader lacks entries that were committed, so other replicas have lost data; \
                 this one keeps its own, and follows no leader"
            );
        }

        match self.contradicted() {
            Some(index) => Err(format!("it keeps entry {index}, which the leader has lost")),
            None => Ok(()),
        }
    }

    /// The last entry that this replica keeps against its leader.
    pub(crate) fn contradicted(&self) -> Option<Index> {
        self.contradicted.get().copied()
    }
}

/// In one log, each index has one entry, and the leaders never go back.
fn can_share_a_log(one: LogId, other: LogId) -> bool {
    let (earlier, later) = if one.index <= other.index { (one, other) } else { (other, one) };
    if earlier.index == later.index { earlier == later } else { earlier < later }
}

#[cfg(test)]
mod tests {
    use sagedb_types::ids::NodeId;

    use super::*;

    fn id(term: u64, index: Index) -> LogId {
        LogId { term, leader: NodeId(1), index }
    }

    #[test]
    fn a_leader_is_refused_only_if_its_log_can_not_have_the_applied_entry() {
        for (term, entry, is_refused) in [
            (5, id(5, 10), false),
            (6, id(4, 9), false),
            (6, id(6, 11), false),
            (4, id(4, 12), false),
            (6, id(6, 10), true),
            (6, id(6, 3), true),
            (6, id(4, 12), true),
        ] {
            let state = SharedState::default();
            state.change(|state| state.applied = Some(id(5, 10)));
            let guard = RollbackGuard::new(state);
            let vote = Vote { term, node: NodeId(1), committed: true };
            let checked = guard.check_leader(vote, iter::once(entry));
            assert_eq!(checked.is_err(), is_refused, "{entry} from term {term}");
            assert_eq!(guard.contradicted(), is_refused.then_some(10));
        }
    }
}
