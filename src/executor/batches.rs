//! Applies commands to the tip, and batches them into log entries.
//!
//! The *tip* is the leader's applied state plus the changes that Raft has yet to commit. Each
//! command changes the tip at once, so that the next request sees its result. The command also
//! joins the *open batch*. A batch becomes one log entry, so its commands share the cost of
//! replication.
//!
//! 1. [`Batches::reserve`] finds room for a command. If the open batch is full, that batch is
//!    closed and the next one opens.
//! 2. [`Batches::push`] applies the command to the tip, and adds it to the open batch.
//! 3. [`Batches::take`] hands out the batches so far, to be proposed to Raft.
//!
//! For example, `n` is 5 and two clients send `INCR n`. The second finds 6 in the tip, although
//! nothing is committed yet. One batch carries both effects: `n = 6` and `n = 7`.
//!
//! These effects are right only if `n` was 5. So each batch names its parent batch and its own log
//! index, and replicas reject the batch at any other place in the log. The executor then starts
//! over from the applied state, with [`Batches::rebase`].

use keyspace::{Effect, KeyMap};
use sagedb_base::knobs;
use sagedb_base::limits::BATCH_COMMANDS_MAX;
use sagedb_protocol::command::{Action, Batch, BatchId, Outcome, RaftCommand};
use sagedb_protocol::output::Applied;
use sagedb_types::ids::Index;
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::kv::write_id::SessionWriteId;

use crate::executor::expiry::ExpiryDebt;
use crate::executor::tip::Tip;
use crate::store::history::SharedHistory;
use crate::store::state::State;

/// The most memory of the nodes that the tip copies to change one key, in bytes.
const COPIED_BYTES: usize = 2048;

/// The tip, and the batches that have changed the tip since the last [`Batches::take`].
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct Batches {
    pub(super) tip: Tip,
    pub(super) expiry_debt: ExpiryDebt,
    last_id: BatchId,
    untaken: Vec<Batch>,
    /// The results in those batches that are too long for the group to remember.
    pub(super) long_results: Vec<(SessionWriteId, Applied)>,
    /// The size of the last batch, if it accepts more commands.
    open_bytes: Option<usize>,
    /// The keys that must not change again in that batch. An HTTP response names its entry, and a
    /// watch that starts there would miss a later change in the same entry.
    sealed: KeyMap<()>,
    /// An estimate of the memory that the tip doesn't share with the applied state, in bytes.
    divergence_bytes: usize,
}

impl Batches {
    pub(super) fn new(random: u64, history: Option<SharedHistory>) -> Self {
        Self { last_id: BatchId(random), tip: Tip::new(history), ..Self::default() }
    }

    /// Restarts the tip from the applied state, and discards the batches that were not taken.
    pub(super) fn rebase(&mut self, applied: State) {
        self.tip.rebase(applied);
        self.take();
        self.long_results.clear();
        self.divergence_bytes = 0;
    }

    /// Whether the tip holds too much memory that it doesn't share with the applied state.
    pub(super) fn has_diverged(&self) -> bool {
        self.divergence_bytes > knobs::DIVERGENCE_BYTES_MAX.get()
    }

    /// Whether the tip is in use, and is still far from [having diverged](Self::has_diverged).
    pub(super) fn is_tip_recent(&self) -> bool {
        (1..knobs::REUSED_TIP_BYTES_MAX.get()).contains(&self.divergence_bytes)
            && !self.has_diverged()
    }

    /// Opens a batch unless one is open, and returns the log index of the open batch.
    pub(super) fn ensure_open(&mut self) -> Index {
        if self.open_bytes.is_none() {
            self.last_id.0 = self.last_id.0.wrapping_add(1);
            let (parent, index) = self.tip.open(self.last_id);
            self.untaken.push(Batch { id: self.last_id, parent, index, commands: Vec::new() });
            self.open_bytes = Some(0);
        }
        self.tip.index()
    }

    /// Reserves space for a command with these effects and `more_bytes` of other data. Returns the
    /// index of the batch to which [`Batches::push`] will add the command.
    pub(super) fn reserve(&mut self, effects: &[Effect], more_bytes: usize) -> Index {
        let bytes = effects.iter().map(Effect::bytes).sum::<usize>() + more_bytes;

        // An empty batch accepts a command of any size, because a command can't be split.
        let held = self.open_bytes.unwrap_or(0);
        let is_too_large = held > 0 && held + bytes > knobs::BATCH_BYTES_MAX.get();
        let is_full = is_too_large
            || self.untaken.last().is_some_and(|batch| batch.commands.len() == BATCH_COMMANDS_MAX);
        if is_full || effects.iter().any(|effect| self.sealed.get(&effect.key).is_some()) {
            self.close();
        }

        let index = self.ensure_open();
        self.expiry_debt.charge(&self.tip, effects);
        self.open_bytes = self.open_bytes.map(|held| held + bytes);
        self.divergence_bytes += bytes + (1 + effects.len()) * COPIED_BYTES;
        index
    }

    /// Counts the memory of a reply that is not logged, but waits for the batches in flight.
    pub(super) fn hold_reply(&mut self, reply: &Applied) {
        self.divergence_bytes +=
            usize::try_from(reply.bytes()).unwrap_or(knobs::DIVERGENCE_BYTES_MAX.get());
    }

    /// Applies a command to the tip, and adds it to the batch of [`Batches::reserve`].
    pub(super) fn push(&mut self, command: RaftCommand) -> Outcome {
        let outcome = self.tip.apply(&command);
        self.untaken.last_mut().expect("a batch is open").commands.push(command);
        outcome
    }

    /// Like [`Batches::push`], for a commit whose effects result in these items.
    pub(super) fn push_commit(
        &mut self,
        command: RaftCommand,
        items: impl Iterator<Item = (Key, Option<Item>)>,
    ) {
        self.tip.commit(&command, items);
        self.untaken.last_mut().expect("a batch is open").commands.push(command);
    }

    /// Adds a command that is not a client write.
    pub(super) fn append(&mut self, command: RaftCommand) -> (Index, Outcome) {
        // Moves and claims are identified by the index of their entry, so they can't share one.
        let is_alone = !matches!(
            command.action,
            Action::EndTxn(_)
                | Action::EndTxnAfter(..)
                | Action::Expire
                | Action::OpenSession { .. }
        );
        if is_alone || self.may_change_sealed(&command.action) {
            self.close();
        }

        let bytes = if is_alone { knobs::BATCH_BYTES_MAX.get() } else { 0 };
        let index = self.reserve(&[], bytes);
        let outcome = self.push(command);
        if is_alone {
            self.close();
        }
        (index, outcome)
    }

    fn may_change_sealed(&self, action: &Action) -> bool {
        if self.sealed.is_empty() {
            return false;
        }

        let is_sealed = |key| self.sealed.get(key).is_some();
        action.txn_step().is_none() || self.tip.finished_by(action).iter().any(is_sealed)
    }

    /// Makes later changes of these keys go to a later batch.
    pub(super) fn seal<'a>(&mut self, keys: impl Iterator<Item = &'a Key>) {
        for key in keys {
            self.sealed.insert(key.clone(), ());
        }
    }

    /// Makes all later commands go to a later batch.
    pub(super) fn close(&mut self) {
        self.open_bytes = None;
        self.sealed.retain(|()| false);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.untaken.is_empty()
    }

    /// Closes the open batch, and returns all batches that were not taken yet.
    pub(super) fn take(&mut self) -> Vec<Batch> {
        self.close();
        std::mem::take(&mut self.untaken)
    }
}
