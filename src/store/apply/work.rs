//! Estimates how long applying takes, in units of one small put. A short entry can take long: each
//! splice copies its string, and `Finish` applies all that was prepared.

use bytes::Bytes;
use keyspace::Effect;
use keyspace::chunk::Chunk;
use keyspace::effect::EffectOp;

use crate::limits::EXPIRIES_MAX;
use crate::protocol::command::{Action, Batch};
use crate::protocol::cross_shard::TxnStep;
use crate::protocol::moves::MoveStep;
use crate::store::state::State;
use crate::types::item::Item;

/// More work than this moves to another thread, so that it delays neither readers nor heartbeats.
pub(crate) const INLINE_WORK_MAX: usize = 16 * 1024;
/// Copying and hashing this many bytes of a string counts as one unit.
const STRING_BYTES_PER_UNIT: usize = 4096;

/// The work of applying a batch to a state; at least 1.
pub(crate) fn of_batch(state: &State, batch: &Batch) -> usize {
    1 + batch.commands.iter().map(|command| of_action(state, &command.action)).sum::<usize>()
}

pub(crate) fn of_action(state: &State, action: &Action) -> usize {
    match action {
        Action::Commit(commit) => 1 + of_effects(state, &commit.effects),
        Action::Prepare(_, prepared) => prepared.effects.len() + prepared.read.len(),
        Action::EndTxn(TxnStep::Finish { txn, .. }) => {
            let prepared = state.open_txns.prepared(txn);
            prepared.map_or(1, |it| it.read.len() + of_effects(state, &it.effects))
        }
        Action::Expire => 2 * EXPIRIES_MAX,
        Action::Move(MoveStep::Copy { copied, .. }) => {
            copied.chunks.iter().map(|(_, chunk)| of_chunk(chunk)).sum()
        }
        _ => 1,
    }
}

/// The work of storing or removing an item.
pub(crate) fn of_item(item: &Item) -> usize {
    1 + Bytes::len(&item.value.data) / STRING_BYTES_PER_UNIT
}

fn of_chunk(chunk: &Chunk) -> usize {
    match chunk {
        Chunk::Put(item) => of_item(item),
        Chunk::Mutate(mutations) => 1 + mutations.iter().map(|it| 1 + it.work(None)).sum::<usize>(),
        Chunk::Delete | Chunk::Begin(_) | Chunk::End { .. } => 1,
    }
}

fn of_effects(state: &State, effects: &[Effect]) -> usize {
    // The longest string that these effects have written, which a later one may change again.
    let mut longest = 0;
    let works = effects.iter().map(|effect| {
        let held =
            || state.map.get_large(effect.input()).map_or(0, |item| Bytes::len(&item.value.data));
        let bytes = match &effect.op {
            EffectOp::Mutate(mutation) => {
                let held = state.map.get_large(&effect.key);
                return 1 + mutation.work(held.and_then(|item| item.value.as_collection()));
            }
            EffectOp::Delete | EffectOp::Publish(_) | EffectOp::Notify => return 1,
            EffectOp::Put { .. } | EffectOp::Restore(_) => effect.bytes(),
            EffectOp::Splice { offset, data } => {
                held().max(longest).max(*offset as usize + data.len())
            }
            EffectOp::CopyFrom(_) | EffectOp::RestoreFrom { .. } | EffectOp::SetExpiry(_) => {
                held().max(longest)
            }
        };
        longest = longest.max(bytes);
        1 + bytes / STRING_BYTES_PER_UNIT
    });
    works.sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::testing::put;
    use crate::types::key::Key;
    use crate::types::value::Value;

    #[test]
    fn few_short_splices_of_a_long_string_are_much_work() {
        let key = Key::new("bitmap").expect("a key");
        let long = put(key.clone(), Value::bytes(vec![0; 8 << 20]), 1);
        let op = EffectOp::Splice { offset: 0, data: "x".into() };
        let splices = vec![Effect { key: key.clone(), op, version: 2, event: None }; 100];
        assert_eq!(of_effects(&State::default(), &splices), 100);
        let stored = State::of_items(long.apply(None, 1).map(|item| (key, item)));
        assert!(of_effects(&stored, &splices) > INLINE_WORK_MAX);
        let all = [vec![long], splices].concat();
        assert!(of_effects(&State::default(), &all) > 100 * 2048);
    }
}
