//! Estimates how long applying takes, in units of one small put. A short entry can take long: a
//! mutation can remove a range, and `Finish` applies all that was prepared.

use keyspace::Effect;
use keyspace::chunk::Chunk;
use keyspace::collections::{HashMutation, ListMutation, Mutation, SetMutation, SortedSetMutation};
use keyspace::effect::EffectOp;
use keyspace::value::Rope;
use sagedb_base::limits::EXPIRIES_MAX;
use sagedb_protocol::command::{Action, Batch};
use sagedb_protocol::cross_shard::TxnStep;
use sagedb_protocol::moves::MoveStep;
use sagedb_protocol::moves::replacement::ReplaceStep;
use sagedb_types::item::Item;
use sagedb_types::value::Value;

use crate::store::state::State;

/// More work than this moves to another thread, so that it delays neither readers nor heartbeats.
pub(crate) const INLINE_WORK_MAX: usize = 16 * 1024;
/// Copying and hashing this many bytes of a string counts as one unit.
const STRING_BYTES_PER_UNIT: usize = 4096;
/// Freeing this many bytes of collections counts as one unit.
const FREED_BYTES_PER_UNIT: usize = 256;

/// The work of applying a batch to a state; at least 1.
pub(crate) fn of_batch(state: &State, batch: &Batch) -> usize {
    1 + batch.commands.iter().map(|command| of_action(state, &command.action)).sum::<usize>()
}

/// The work of applying one action to a state.
pub(crate) fn of_action(state: &State, action: &Action) -> usize {
    match action {
        Action::Commit(commit) => 1 + of_effects(state, &commit.effects),
        Action::Prepare(_, prepared) => prepared.effects.len() + prepared.read.len(),
        Action::EndTxn(TxnStep::Finish { txn, .. })
        | Action::EndTxnAfter(TxnStep::Finish { txn, .. }, _)
        | Action::Replace(ReplaceStep::Finish { txn, .. }) => match state.open_txns.prepared(txn) {
            Some(prepared) => prepared.read.len() + of_effects(state, &prepared.effects),
            None => 1,
        },
        Action::Acknowledge(writes) => writes.len(),
        Action::Expire => 2 * EXPIRIES_MAX,
        Action::Move(MoveStep::Copy { copied, .. }) => {
            copied.chunks.iter().map(|(_, chunk)| of_chunk(chunk)).sum()
        }
        _ => 1,
    }
}

/// The work of storing an item whose string may not be hashed yet.
pub(crate) fn of_item(item: &Item) -> usize {
    1 + item.value.as_string().map_or(0, Rope::len) / STRING_BYTES_PER_UNIT
}

/// The work of flushing a database, whose keys and elements must be freed.
pub(crate) fn of_flush(state: &State, database: u8) -> usize {
    1 + state.map.database_len(database)
        + state.map.database_memory(database) / FREED_BYTES_PER_UNIT
}

/// Whether a batch may add data, as opposed to deleting it or changing when it expires.
pub(crate) fn adds_data(batch: &Batch) -> bool {
    batch.commands.iter().any(|command| match &command.action {
        Action::Commit(commit) => commit.effects.iter().any(effect_adds_data),
        Action::Prepare(_, prepared) => prepared.effects.iter().any(effect_adds_data),
        Action::Move(MoveStep::Copy { .. }) => true,
        _ => false,
    })
}

fn effect_adds_data(effect: &Effect) -> bool {
    !matches!(
        effect.op,
        EffectOp::Delete
            | EffectOp::SetExpiry(_)
            | EffectOp::Publish(_)
            | EffectOp::PublishAfter(..)
            | EffectOp::Notify
            | EffectOp::Flush { .. }
            | EffectOp::Catalog(_)
            | EffectOp::Mutate(
                Mutation::Hash(
                    HashMutation::Remove(_)
                        | HashMutation::SetExpiry(_)
                        | HashMutation::Expire { .. }
                ) | Mutation::List(ListMutation::Trim { .. } | ListMutation::Remove(_))
                    | Mutation::Set(SetMutation::Remove(_))
                    | Mutation::SortedSet(
                        SortedSetMutation::Remove(_) | SortedSetMutation::RemoveRange { .. }
                    )
            )
    )
}

fn of_chunk(chunk: &Chunk) -> usize {
    match chunk {
        Chunk::Put(item) => of_item(item),
        Chunk::Mutate(mutations) => {
            1 + mutations.iter().map(|mutation| 1 + mutation.work(|| None)).sum::<usize>()
        }
        Chunk::Delete | Chunk::Begin(_) | Chunk::End { .. } => 1,
    }
}

fn of_effects(state: &State, effects: &[Effect]) -> usize {
    // The longest string that these effects have copied. A later splice may have to split it.
    let mut copied = 0;
    let mut work = 0;

    for effect in effects {
        let held = || state.map.get_large(effect.input()).map(|item| &item.value);
        let bytes = match &effect.op {
            EffectOp::Mutate(mutation) => {
                work += 1 + mutation.work(|| held().and_then(Value::as_collection));
                continue;
            }
            EffectOp::Flush { .. } => {
                work += effect.flushed().map_or(1, |database| of_flush(state, database));
                continue;
            }
            EffectOp::Delete
            | EffectOp::SetExpiry(_)
            | EffectOp::Publish(_)
            | EffectOp::PublishAfter(..)
            | EffectOp::Notify
            | EffectOp::Catalog(_) => 0,
            EffectOp::Put { .. } | EffectOp::Restore(_) => effect.bytes(),
            EffectOp::Splice { data, .. } => {
                let string = held().and_then(Value::as_string);
                string.map_or(data.len(), |string| string.splice_work(data.len())).max(copied)
            }
            EffectOp::CopyFrom(_) | EffectOp::RestoreFrom { .. } => {
                copied = held().and_then(Value::as_string).map_or(0, Rope::len).max(copied);
                0
            }
        };
        work += 1 + bytes / STRING_BYTES_PER_UNIT;
    }
    work
}

#[cfg(test)]
mod tests {
    use sagedb_types::key::Key;

    use super::*;
    use crate::store::testing::put;

    #[test]
    fn few_short_splices_of_a_long_string_are_little_work() {
        let key = Key::new("bitmap").expect("a key");
        let long = put(key.clone(), Value::bytes(vec![0; 8 << 20]), 1);
        let op = EffectOp::Splice { offset: 0, data: "x".into() };
        let splices = vec![Effect { key: key.clone(), op, version: 2, event: None }; 100];
        assert_eq!(of_effects(&State::default(), &splices), 100);
        let stored = State::of_items(long.apply(None, 1).map(|item| (key, item)));
        assert_eq!(of_effects(&stored, &splices), 200);
    }
}
