//! Finds out how cross-shard transactions have ended, if their deciding group is lost.
//!
//! A state forgets a transaction when it ends, so the evidence is in the logs.

use std::collections::{BTreeMap, BTreeSet};

use sagedb_protocol::command::{Action, RaftCommand};
use sagedb_protocol::cross_shard::{Decision, TxnId, TxnStep};
use sagedb_protocol::log::{Entry, Payload};
use sagedb_protocol::moves::replacement::ReplaceStep;
use sagedb_types::ids::GroupId;

/// The outcomes of transactions, as far as there is evidence of them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Outcomes(pub(crate) BTreeMap<TxnId, Decision>);

impl Outcomes {
    /// Adds evidence. An abort is that of an interrupted replacement, and outranks a commit, so
    /// that the other participants follow it.
    pub(crate) fn add(&mut self, txn: TxnId, decision: Decision) {
        if self.0.get(&txn) != Some(&Decision::Abort) {
            self.0.insert(txn, decision);
        }
    }

    /// Adds what an entry in the log of `group` shows about the `wanted` transactions. The entry
    /// need not have taken effect, because a coordinator proposes only commits that are final.
    pub(crate) fn add_entry(&mut self, group: GroupId, entry: &Entry, wanted: &BTreeSet<TxnId>) {
        let Payload::Batch(batch) = &entry.payload else { return };
        for RaftCommand { action, .. } in &batch.commands {
            let (txn, decision) = match (action, action.txn_step()) {
                (Action::Replace(ReplaceStep::Finish { txn, decision }), _) => (*txn, *decision),
                (_, Some(TxnStep::Finish { txn, decision: Decision::Commit })) => {
                    (*txn, Decision::Commit)
                }
                (_, Some(TxnStep::Forget { write })) => {
                    (TxnId { decides: group, write: *write }, Decision::Commit)
                }
                // An ordinary abort proves nothing. It also goes to groups that have committed, to
                // free their locks in case they have not.
                _ => continue,
            };
            if wanted.contains(&txn) {
                self.add(txn, decision);
            }
        }
    }

    /// Whether a transaction has committed. Without evidence, it has not.
    pub(crate) fn commits(&self, txn: &TxnId) -> bool {
        self.0.get(txn) == Some(&Decision::Commit)
    }
}

#[cfg(test)]
mod tests {
    use sagedb_protocol::command::Batch;
    use sagedb_types::ids::{LogId, NodeId, SessionId};
    use sagedb_types::kv::write_id::SessionWriteId;

    use super::*;

    #[test]
    fn only_the_abort_of_a_replacement_outranks_a_commit() {
        let write = SessionWriteId { session: SessionId(1), slot: 0, seq: 1 };
        let txn = TxnId { decides: GroupId(1), write };
        let commits = |actions: &[&Action]| {
            let command =
                |action: &&Action| RaftCommand { ts: 0, offset_ms: 0, action: (*action).clone() };
            let batch =
                Batch { commands: actions.iter().map(command).collect(), ..Batch::default() };
            let id = LogId { term: 1, leader: NodeId(1), index: 1 };

            let mut outcomes = Outcomes::default();
            let entry = Entry { id, payload: Payload::Batch(batch) };
            outcomes.add_entry(txn.decides, &entry, &[txn].into());
            outcomes.commits(&txn)
        };

        let commit = Action::EndTxn(TxnStep::Finish { txn, decision: Decision::Commit });
        let forget = Action::EndTxn(TxnStep::Forget { write });
        let unlock = Action::EndTxn(TxnStep::Finish { txn, decision: Decision::Abort });
        let abort = Action::Replace(ReplaceStep::Finish { txn, decision: Decision::Abort });
        assert!(commits(&[&commit, &unlock]) && commits(&[&unlock, &forget]));
        assert!(!commits(&[&unlock]) && !commits(&[&abort, &commit]));
    }
}
