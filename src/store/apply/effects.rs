//! Applies effects to the map, and reports them to watchers.

use std::sync::Arc;

use keyspace::Effect;
use keyspace::collections::HashMutation;
use keyspace::effect::EffectOp;
use keyspace::event::KeyEvent;
use keyspace::redis::names;
use sagedb_base::limits::EXPIRIES_MAX;
use sagedb_base::metadata::ClusterMetadata;
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::watch::{Change, Event};
use sagedb_types::clock::{Clock, SystemClock, TimestampMs};
use sagedb_types::item::Item;
use sagedb_types::key::Key;

use crate::store::apply::flush;
use crate::store::state::State;

/// The largest document whose value watchers get, in bytes.
const WATCHED_DOCUMENT_BYTES_MAX: usize = 4 * 1024;

/// Applies one effect of a request at time `ts`.
pub(super) fn apply(state: &mut State, effect: &Effect, ts: TimestampMs) {
    let ts = if planted::bug(Bug::OwnClock) { SystemClock.now_ms() } else { ts };
    let Effect { key, op, version, event } = effect;

    // A salvaged state checks for lost keys here, because all effects pass this point, including
    // those of prepared transactions and of redelivered elements.
    if let Some(lost) = &mut state.lost
        && !Arc::make_mut(lost).admit(effect)
    {
        state.map.remove(key);
        return;
    }

    // Change the map, and find out what watchers should see.
    let (mut change, ts) = match op {
        EffectOp::Publish(message) | EffectOp::PublishAfter(message, _) => {
            (Change::Message((**message).clone()), ts)
        }
        EffectOp::Notify => (Change::Notice, ts),
        EffectOp::Flush { .. } => return flush::apply(state, effect, ts),
        EffectOp::Catalog(text) => {
            if *version > state.catalog.version {
                state.catalog = ClusterMetadata { version: *version, text: Arc::from(&**text) };
            }
            return;
        }
        EffectOp::Mutate(_) => {
            let mutate = |item: &mut Item| {
                effect.mutate(item, ts);
                (change_to(item), ts)
            };
            // If the key has no item yet, the mutation creates the collection.
            state.map.edit(key, mutate).unwrap_or_else(|| replace(state, effect, None, ts))
        }
        EffectOp::Put { .. } | EffectOp::Restore(_) | EffectOp::Delete => {
            replace(state, effect, None, ts)
        }
        EffectOp::CopyFrom(_)
        | EffectOp::RestoreFrom { .. }
        | EffectOp::SetExpiry(_)
        | EffectOp::Splice { .. } => replace(state, effect, state.map.get(effect.input()), ts),
    };

    // The size of the entry bounds the payloads that it contains. A payload that is derived from an
    // older value needs a limit of its own.
    let is_logged = matches!(
        op,
        EffectOp::Put { .. }
            | EffectOp::Restore(_)
            | EffectOp::Publish(_)
            | EffectOp::PublishAfter(..)
    );
    if !is_logged && let Some(changes) = &mut state.changes {
        changes.bound_derived(&mut change);
    }

    let after = if let EffectOp::PublishAfter(_, after) = op {
        Some(Arc::new(after.clone()))
    } else {
        None
    };
    state.report(|| Event {
        key: key.clone(),
        change,
        ts,
        version: *version,
        notice: *event,
        after,
    });
}

/// Whether an effect deletes one key of a span. Other deletions have events.
pub(super) fn is_span_deletion(effect: &Effect) -> bool {
    matches!(effect.op, EffectOp::Delete) && effect.event.is_none()
}

/// The same as [`apply`] for each [deletion in a span](is_span_deletion). Their keys are mostly
/// neighbors, which the map removes together.
pub(super) fn delete_span(state: &mut State, effects: &[Effect], ts: TimestampMs) {
    let keys: Vec<&Key> = effects.iter().map(|effect| &effect.key).collect();
    state.map.remove_all(&keys);

    for effect in effects {
        if state.lost.as_mut().is_some_and(|lost| !Arc::make_mut(lost).admit(effect)) {
            continue;
        }

        raise_floor(state, effect);
        state.report(|| Event {
            key: effect.key.clone(),
            change: Change::Delete,
            ts,
            version: effect.version,
            notice: None,
            after: None,
        });
    }
}

/// Replaces or removes the item of a key. Returns the change that watchers see, and its time.
fn replace(
    state: &mut State,
    effect: &Effect,
    input: Option<Item>,
    ts: TimestampMs,
) -> (Change, TimestampMs) {
    let Some(mut item) = effect.apply(input, ts) else {
        state.map.remove(&effect.key);
        raise_floor(state, effect);
        let has_expired = effect.event == Some(KeyEvent::Expired);
        return if has_expired { (Change::Expire, state.clock) } else { (Change::Delete, ts) };
    };
    if planted::bug(Bug::FlipBit) && planted::one_of(100) {
        item.value.data = planted::flip(&item.value.data.bytes()).into();
    }

    let ts = item.ts;
    let change = change_to(&item);

    // If the effect keeps the key's version, watchers get only a notice instead of a new value.
    match state.map.insert(&effect.key, item) {
        Some(old) if old.version == effect.version => (Change::Notice, ts),
        Some(_) | None => (change, ts),
    }
}

/// What watchers see if a key gets this item. They would have to keep a whole collection after each
/// change, so they get only small documents.
fn change_to(Item { value, expires, .. }: &Item) -> Change {
    let is_sent = match value.as_document() {
        Some(document) => document.text_bytes() <= WATCHED_DOCUMENT_BYTES_MAX,
        None => value.as_collection().is_none(),
    };

    let expires = expires.at();
    if is_sent {
        Change::Put { value: value.clone(), expires }
    } else {
        Change::Collection { expires }
    }
}

/// Makes the next version of a key continue above that of its deletion.
pub(super) fn raise_floor(state: &mut State, effect: &Effect) {
    if !planted::bug(Bug::ForgetFloor) && names::staging_token(&effect.key).is_none() {
        // A transaction may have chosen the version before other keys raised the floor.
        let floor = state.floors.of(&effect.key).saturating_add(1).max(effect.version);
        state.version_floor = state.version_floor.max(floor);
        state.floors.note(&effect.key, state.version_floor);
    }
}

/// Removes expired values and fields, the oldest first, a limited number at a time.
pub(super) fn remove_expired(state: &mut State) {
    if !state.postpones_expiry() {
        remove_expired_keys(state);
        remove_expired_fields(state);
    }
}

/// Removes at most [`EXPIRIES_MAX`] expired fields of hashes.
fn remove_expired_fields(state: &mut State) {
    let now = state.clock;

    // Find the hashes with expired fields, except those that are locked or hidden by a move.
    let due = state.map.field_expiries().take_while(|(expires, _)| *expires <= now);
    let due = due.filter(|(_, key)| !state.open_txns.locks(key)).take(EXPIRIES_MAX);
    let is_served =
        |key: &Key| state.moves.as_ref().is_none_or(|moves| !moves.hide(state.token(key)));
    let due: Vec<Key> = due.map(|(_, key)| key).filter(is_served).collect();

    let mut left = EXPIRIES_MAX;
    for key in due {
        let Some(item) = state.map.get_large(&key).filter(|item| !item.is_expired(now)) else {
            continue;
        };
        let Some(hash) = item.value.as_hash() else { break };
        if left == 0 {
            break;
        }

        let count = hash.count_expired(now).min(left);
        let version = item.version + count as u64;
        let is_last = count == hash.len();
        left -= count;
        let op = EffectOp::Mutate(HashMutation::Expire { now, count }.into());
        let event = Some(KeyEvent::Hexpired);
        apply(state, &Effect { key: key.clone(), op, version, event }, now);

        // A hash is deleted with its last field.
        if is_last {
            let op = EffectOp::Delete;
            let event = Some(KeyEvent::Del);
            apply(state, &Effect { key, op, version: version + 1, event }, now);
        }
    }
}

/// Removes at most [`EXPIRIES_MAX`] expired keys. Skips the keys that transactions have locked.
fn remove_expired_keys(state: &mut State) {
    // Expired keys that a move hides stay in the map. They could fill every round, so during a move
    // the search continues where the previous entry has stopped.
    let hidden = state.moves.clone().filter(|moves| moves.is_hiding());
    let last = hidden.as_ref().and_then(|moves| moves.expired.as_ref());

    let expired = state.map.expiries_behind(last);
    let expired = expired.take_while(|(expires, _)| *expires <= state.clock);
    let expired = expired.filter(|(_, key)| !state.open_txns.locks(key)).take(EXPIRIES_MAX);
    let expired: Vec<(TimestampMs, Key)> = expired.collect();

    for (_, key) in &expired {
        if hidden.as_ref().is_none_or(|moves| !moves.hide(state.token(key))) {
            let version = state.map.header(key).map_or(0, |header| header.version + 1);
            let key = key.clone();
            let op = EffectOp::Delete;
            let event = Some(KeyEvent::Expired);
            apply(state, &Effect { key, op, version, event }, state.clock);
        }
    }

    if let Some(mut moves) = hidden {
        // After a full round, the next entry continues after the last key. Otherwise it starts
        // over.
        let last = expired.into_iter().nth(EXPIRIES_MAX - 1);
        if moves.expired != last {
            Arc::make_mut(&mut moves).expired = last;
            state.moves = Some(moves);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::store::history::EntryChanges;
    use crate::store::testing::{next_effect, write};

    proptest! {
        #[test]
        fn the_deletion_of_a_span_applies_as_its_effects_do_one_by_one(
            stored in vec("[a-c]{1,3}", 0..40),
            deleted in btree_set("[a-c]{1,3}", 0..40),
            is_salvaged: bool,
        ) {
            let mut together = State::default();
            for key in &stored {
                write(&mut together, key, Some("value"));
            }
            together.changes = Some(EntryChanges::default());
            if is_salvaged {
                Arc::make_mut(together.lost.insert(Arc::default())).suspects_all = true;
            }
            let mut singly = together.clone();
            let deletion = |key: &String| next_effect(&together, key, EffectOp::Delete);
            let effects: Vec<Effect> = deleted.iter().map(deletion).collect();

            delete_span(&mut together, &effects, 7);
            for effect in &effects {
                apply(&mut singly, effect, 7);
            }
            prop_assert_eq!(together, singly);
        }
    }
}
