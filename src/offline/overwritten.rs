//! Finds uncommitted entries that a later leader has overwritten.
//!
//! The log of a deposed leader can end with entries that its group never committed (Raft §5.3).
//! They are harmless by themselves: their clients got no reply. But the other groups may have gone
//! on with the entries that replaced them, and a dependency names only an index. So the steps of
//! each cross-shard transaction are compared:
//!
//! | evidence in another group | what was overwritten |
//! |---|---|
//! | a step depends on an index, but the log has no such step of its transaction | that entry |
//! | a participant has aborted a transaction | the transaction's `Decide` |

use keyspace::effect::LogPosition;
use rustc_hash::FxHashSet;
use sagedb_base::small::SmallMap;
use sagedb_protocol::command::Action;
use sagedb_protocol::cross_shard::{Decision, TxnId, TxnStep};
use sagedb_protocol::log::Payload;
use sagedb_types::ids::{GroupId, Index};

use crate::offline::history::{GroupHistory, Progress};

/// A step of two-phase commit on which a step of another group depends.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Step {
    Prepare,
    Decide,
    Commit,
}

/// The cross-shard transactions of one group.
#[derive(Default)]
struct TxnLog {
    /// The first entry after the snapshot.
    first: Index,
    /// For each other group, the last entry on which the snapshot depends.
    snapshot_needs: Vec<LogPosition>,
    steps: FxHashSet<(TxnId, Step)>,
    /// The transactions that the log decides, with the `Prepare` of each participant.
    decisions: Vec<(Index, TxnId, Vec<LogPosition>)>,
    /// The transactions that are prepared at the end of the log.
    open: FxHashSet<TxnId>,
    /// The steps that other groups must have, and by which entry.
    needs: Vec<(LogPosition, TxnId, Step)>,
    /// The first entry after the log.
    next: Index,
}

/// For each group that has such entries, the first one known to be overwritten. Blocks.
pub(super) fn find(
    histories: &SmallMap<GroupId, impl GroupHistory>,
    progress: Progress<'_>,
) -> anyhow::Result<SmallMap<GroupId, Index>> {
    let mut logs = SmallMap::new();
    for (group, history) in histories {
        logs.insert(*group, TxnLog::read(*group, history, progress)?);
    }

    let mut overwritten = SmallMap::new();
    let mut add = |group: GroupId, index: Index| {
        let first = overwritten.entry(group).or_insert(index);
        *first = index.min(*first);
    };

    for (group, log) in &logs {
        // A step depends on an entry of another log, but that log has no such step.
        for (at, txn, step) in &log.needs {
            if let Some(other) = logs.get(&GroupId(at.group))
                && (other.first..other.next).contains(&at.index)
                && !other.steps.contains(&(*txn, *step))
            {
                add(GroupId(at.group), at.index);
            }
        }

        // This log decides to commit a transaction that a participant has aborted.
        for (index, txn, prepares) in &log.decisions {
            let decide = LogPosition { group: group.0, index: *index };
            let is_aborted = |prepare: &LogPosition| {
                logs.get(&GroupId(prepare.group)).is_some_and(|other| {
                    let has_prepared =
                        prepare.index < other.first || other.steps.contains(&(*txn, Step::Prepare));
                    has_prepared && !other.may_commit(*txn, decide)
                })
            };
            if prepares.iter().any(is_aborted) {
                add(*group, *index);
            }
        }
    }

    Ok(overwritten)
}

impl TxnLog {
    fn read(
        group: GroupId,
        history: &impl GroupHistory,
        progress: Progress<'_>,
    ) -> anyhow::Result<Self> {
        let base = history.snapshot(progress)?;
        let open = base.open_txns.frozen(group);
        let prepared = open.prepared.iter().map(|txn| (*txn, Step::Prepare));
        let decided = open.decided.iter().map(|txn| (*txn, Step::Decide));
        let mut log = Self {
            first: base.next_index(),
            next: base.next_index(),
            snapshot_needs: base.dependencies.0.clone(),
            steps: prepared.chain(decided).collect(),
            open: open.prepared.iter().copied().collect(),
            ..Self::default()
        };
        let mut head = base.head;
        drop(base);

        // A `Decide` follows the `After` that names its `Prepare`s.
        let mut after = Vec::new();
        for chunk in history.log() {
            let first = log.next;
            for entry in chunk?.entries.iter().skip_while(|entry| entry.id.index < first) {
                let index = entry.id.index;
                log.next = index + 1;

                // A batch that was computed on another state is rejected, and has no effect.
                let Payload::Batch(batch) = &entry.payload else { continue };
                if (batch.parent, batch.index) != (head, index) {
                    continue;
                }
                head = batch.id;

                for command in &batch.commands {
                    log.add(group, index, &command.action, &after);
                    after = command.action.dependencies().to_vec();
                }
            }
        }
        Ok(log)
    }

    fn add(&mut self, group: GroupId, index: Index, action: &Action, after: &[LogPosition]) {
        let mut need = |positions: &[LogPosition], txn, step| {
            self.needs.extend(positions.iter().map(|at| (*at, txn, step)));
        };

        match (action, action.txn_step()) {
            (Action::Prepare(txn, _), _) => {
                self.steps.insert((*txn, Step::Prepare));
                self.open.insert(*txn);
            }
            (Action::Commit(commit), _) => {
                if let (Some((write, _)), Some(_)) = (&commit.session, &commit.decided) {
                    let txn = TxnId { decides: group, write: *write };
                    need(after, txn, Step::Prepare);
                    self.steps.insert((txn, Step::Decide));
                    self.decisions.push((index, txn, after.to_vec()));
                }
            }
            (_, Some(TxnStep::Finish { txn, decision })) => {
                self.open.remove(txn);
                if *decision == Decision::Commit {
                    need(action.dependencies(), *txn, Step::Decide);
                    self.steps.insert((*txn, Step::Commit));
                }
            }
            (_, Some(TxnStep::Forget { write })) => {
                need(action.dependencies(), TxnId { decides: group, write: *write }, Step::Commit);
            }
            _ => {}
        }
    }

    /// Whether this participant has committed a transaction, or still can.
    fn may_commit(&self, txn: TxnId, decide: LogPosition) -> bool {
        let covers = |at: &LogPosition| at.group == decide.group && at.index >= decide.index;
        self.open.contains(&txn)
            || self.steps.contains(&(txn, Step::Commit))
            || self.snapshot_needs.iter().any(covers)
    }
}
