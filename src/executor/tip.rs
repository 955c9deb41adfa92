//! The state that jobs execute on: the applied state plus all batches in flight.
//!
//! A clone of the state would do, but each write would copy a path of the shared map. So commits,
//! also those of prepared transactions, put their items into an *overlay*, and the map below it is
//! borrowed from the applied state, only while jobs execute. Any other command that uses items
//! *merges* the overlay into the clone, and changes that with the code of
//! [`store::apply`](crate::store::apply). So ring steps and expiry need no overlay of their own.

use std::collections::BTreeSet;
use std::mem;

use keyspace::{Effect, KeyMap};
use sagedb_protocol::command::{Action, BatchId, Outcome, RaftCommand};
use sagedb_protocol::cross_shard::{Decision, TxnStep};
use sagedb_types::clock::TimestampMs;
use sagedb_types::ids::{Index, LogId, NodeId};
use sagedb_types::item::Item;
use sagedb_types::key::Key;

use crate::store::apply::{
    apply_command, apply_without_items, finish_without_items, plain_commit, set_item, work,
};
use crate::store::history::SharedHistory;
use crate::store::map::Map;
use crate::store::state::State;

/// The newest item of some keys, and the batch that has written it. `None` is a deletion.
pub(super) type Overlay = KeyMap<(Index, Option<Item>)>;

#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct Tip {
    /// Up to date, except for the items in the overlay.
    state: State,
    overlay: Overlay,
    /// The batch of the last merge, until it is applied. Only then the map can be borrowed again.
    merged_in: Option<Index>,
    /// The overlay has no items of batches before this one.
    oldest: Index,
    /// The keys that batches in flight have changed below the overlay, with those batches.
    merged: Vec<(Index, Key)>,
    /// The changes of the applied entries.
    history: Option<SharedHistory>,
}

impl Tip {
    pub(super) fn new(history: Option<SharedHistory>) -> Self {
        Self { history, ..Self::default() }
    }

    /// Starts anew on the applied state.
    pub(super) fn rebase(&mut self, applied: State) {
        *self = Self {
            state: State { changes: None, ..applied },
            overlay: Overlay::default(),
            merged_in: None,
            oldest: 0,
            merged: Vec::new(),
            history: self.history.take(),
        };
    }

    /// Whether a key may have got a value in entry `from` or later.
    pub(super) fn may_have_written(&self, key: &Key, from: Index) -> bool {
        let is_in_flight = self.overlay.get(key).is_some_and(|(index, _)| *index >= from)
            || self.merged.iter().any(|(index, merged)| *index >= from && merged == key);
        if is_in_flight {
            return true;
        }

        // Without a history, a write can't be ruled out.
        let Some(history) = &self.history else { return true };
        history.lock().may_have_written(key, from)
    }

    /// The keys that a command changes by finishing a transaction.
    pub(super) fn finished_by(&self, action: &Action) -> Vec<Key> {
        let Some((txn, Decision::Commit)) = action.finishes() else { return Vec::new() };
        let Some(prepared) = self.state.open_txns.prepared(&txn) else { return Vec::new() };
        prepared.written().cloned().collect()
    }

    /// The state below the overlay.
    pub(super) fn state(&self) -> &State {
        &self.state
    }

    pub(super) fn overlay(&self) -> &Overlay {
        &self.overlay
    }

    /// The item of a key, also if it has expired.
    pub(super) fn item(&self, key: &Key) -> Option<Item> {
        match self.overlay.get(key) {
            Some((_, item)) => item.clone(),
            None => self.state.map.get(key),
        }
    }

    /// Borrows the map of the applied state, and drops the applied items from the overlay. If
    /// another leader's batches were applied, the tip is garbage, but no batch on top of the tip
    /// can apply.
    pub(super) fn borrow_items(&mut self, applied: &State) {
        let next = applied.next_index();
        self.merged.retain(|(index, _)| *index >= next);

        // Until the last merge is applied, only the tip's own map has the merged items.
        if self.merged_in.is_some_and(|index| index >= next) {
            return;
        }

        self.merged_in = None;
        self.state.map.clone_from(&applied.map);
        if self.oldest < next {
            self.overlay.retain(|(index, _)| *index >= next);
        }
        self.oldest = next;
    }

    /// Gives the borrowed map back, so that the applied state can change the map in place.
    pub(super) fn return_items(&mut self) {
        if self.merged_in.is_none() {
            self.state.map = Map::default();
        }
    }

    /// Begins a batch. Returns its parent and its index.
    pub(super) fn open(&mut self, id: BatchId) -> (BatchId, Index) {
        let index = self.state.next_index();
        // Commands use only the index.
        self.state.applied = Some(LogId { term: 0, leader: NodeId::default(), index });
        (mem::replace(&mut self.state.head, id), index)
    }

    /// The index of the last batch.
    pub(super) fn index(&self) -> Index {
        self.state.next_index().saturating_sub(1)
    }

    /// Applies a commit whose effects result in these items.
    pub(super) fn commit(
        &mut self,
        command: &RaftCommand,
        items: impl Iterator<Item = (Key, Option<Item>)>,
    ) {
        apply_without_items(&mut self.state, command);
        let index = self.index();
        self.overlay.reserve(items.size_hint().0);
        for (key, item) in items {
            self.overlay.insert(key, (index, item));
        }
    }

    /// Applies any command.
    pub(super) fn apply(&mut self, command: &RaftCommand) -> Outcome {
        if let Some(prepared) = finish_without_items(&mut self.state, command) {
            for effect in prepared.effects.iter().filter(|effect| !effect.op.is_signal()) {
                self.apply_to_overlay(effect, prepared.ts);
            }
            return Outcome::Done;
        }

        if self.needs_merge(&command.action) {
            self.merge();
        }
        let index = self.index();
        self.merged.extend(self.finished_by(&command.action).into_iter().map(|key| (index, key)));
        apply_command(&mut self.state, command)
    }

    fn apply_to_overlay(&mut self, effect: &Effect, ts: TimestampMs) {
        // The item leaves the overlay, so that a collection without other owners is not copied.
        let input = match self.overlay.get_mut(&effect.key) {
            Some((_, item)) if *effect.input() == effect.key => item.take(),
            Some(_) | None => self.item(effect.input()),
        };
        self.overlay.insert(effect.key.clone(), (self.index(), effect.apply(input, ts)));
    }

    /// Whether an action needs the newest items in the map.
    pub(super) fn needs_merge(&self, action: &Action) -> bool {
        match action {
            // See `State::is_undecided`.
            Action::Prepare(_, prepared) => self.overlays_any(&prepared.read),
            Action::EndTxn(step) | Action::EndTxnAfter(step, _) => {
                matches!(step, TxnStep::Finish { decision: Decision::Commit, .. })
                    && plain_commit(&self.state, action).is_none()
            }
            _ => true,
        }
    }

    /// Whether the overlay has one of these keys.
    pub(super) fn overlays_any(&self, keys: &BTreeSet<Key>) -> bool {
        keys.iter().any(|key| self.overlay.get(key).is_some())
    }

    /// Moves all items of the overlay into the state.
    pub(super) fn merge(&mut self) {
        self.merged_in = Some(self.index());

        // In order, so that the shape of the map doesn't depend on the seed of a hash.
        let mut items = Vec::from_iter(mem::take(&mut self.overlay));
        items.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        for (key, (index, item)) in items {
            set_item(&mut self.state, &key, item);
            self.merged.push((index, key));
        }
    }

    /// The [work] of a merge.
    pub(super) fn merge_work(&self) -> usize {
        self.overlay.values().map(|(_, item)| item.as_ref().map_or(1, work::of_item)).sum()
    }
}
