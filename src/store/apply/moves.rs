//! Applies the steps of range moves: see [`sagedb_protocol::moves`].

use std::collections::BTreeMap;
use std::sync::Arc;

use keyspace::chunk::CorruptChunks;
use keyspace::effect::Predecessors;
use sagedb_base::invariant;
use sagedb_base::limits::{DELETED_KEYS_MAX, GROUPS_MAX, LOOKED_KEYS_MAX};
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::command::Refusal;
use sagedb_protocol::moves::{Copied, HandedOver, Incoming, MoveStep, Moves, Ranges, Taken};
use sagedb_protocol::watch::KeysMoved;
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::ring::hash::HashRange;
use sagedb_types::ring::ranges::{contains, difference, intersection, union};

use crate::store::map::Stored;
use crate::store::state::State;

/// Applies one step, or refuses it and changes nothing.
pub(super) fn step(state: &mut State, step: &MoveStep) -> Result<(), Refusal> {
    let mut moves = state.moves.as_deref().cloned().unwrap_or_default();
    let stepped = match step {
        MoveStep::Begin { source, ranges } => begin(state, &mut moves, *source, ranges),
        MoveStep::Copy { started, number, copied } => {
            copy(state, &mut moves, (*started, *number), copied)
        }
        MoveStep::Abandon { started } => {
            let incoming = moves.incoming.take_if(|incoming| incoming.started == *started);
            incoming.map(|incoming| {
                discard(&mut moves, &incoming.ranges.0);
                moves.last_ended_move = current(state);
            })
        }
        MoveStep::HandOver { target, started, ranges } => {
            hand_over(state, &mut moves, *target, *started, ranges)
        }
        MoveStep::Forget { target, taken } => {
            end(&mut moves, *target, taken.started).map(|ranges| {
                discard(&mut moves, &ranges.0);
                moves.last_ended_move = current(state);
                let Taken { completed, keys_since: first, .. } = *taken;
                let partitioner = state.partitioner().clone();
                state.report_move(KeysMoved::Departed {
                    target: *target,
                    first,
                    completed,
                    ranges,
                    partitioner,
                });
            })
        }
        MoveStep::TakeBack { target, started } => {
            end(&mut moves, *target, *started).map(|ranges| {
                moves.last_ended_move = current(state);
                own(state, union(owned(state), &ranges.0));
            })
        }
    };
    stepped.ok_or(Refusal::NotNow)?;
    assert_disjoint(state, &moves);
    keep(state, moves);
    Ok(())
}

/// A range is served, arrives, is handed over, or is deleted; never two of these. Otherwise it
/// would have two owners, or lose its keys.
fn assert_disjoint(state: &State, moves: &Moves) {
    let incoming = moves.incoming.iter().map(|incoming| ("incoming", &incoming.ranges));
    let handed_over = moves.handed_over.iter().map(|handed| ("handed over", &handed.ranges));
    let mut others = owned(state).to_vec();
    for (role, ranges) in incoming.chain(handed_over).chain([("deleted", &moves.to_delete)]) {
        if !ranges.0.is_empty() {
            let both = intersection(&others, &ranges.0);
            invariant!(both.is_empty(), "the ranges {both:?} are {role}, but still in use");
            others = union(&others, &ranges.0);
        }
    }
}

/// The entry of another group without which a step would give a range two owners, or none.
pub(crate) fn dependencies(state: &State, step: &MoveStep) -> Predecessors {
    let incoming = state.moves.as_ref().and_then(|moves| moves.incoming.as_ref());
    match (step, incoming) {
        (MoveStep::Copy { started, copied, .. }, Some(incoming))
            if incoming.started == *started && copied.last.is_some() =>
        {
            Predecessors::one(incoming.source.0, copied.handed_over.unwrap_or_default())
        }
        (MoveStep::Forget { target, taken }, _) => Predecessors::one(target.0, taken.completed),
        _ => Predecessors::default(),
    }
}

fn keep(state: &mut State, moves: Moves) {
    state.moves = (moves != Moves::default()).then(|| Arc::new(moves));
}

/// Ends a move from this group, and returns its ranges.
fn end(moves: &mut Moves, target: GroupId, started: Index) -> Option<Ranges> {
    let is_meant = |handed: &&mut HandedOver| (handed.target, handed.started) == (target, started);
    let handed_over = moves.handed_over.iter_mut().find(is_meant)?;
    Some(std::mem::take(&mut handed_over.ranges)).filter(|ranges| !ranges.0.is_empty())
}

/// Lets [`delete_some`] delete the keys in these ranges.
fn discard(moves: &mut Moves, ranges: &[HashRange]) {
    if !ranges.is_empty() {
        moves.to_delete = Ranges(union(&moves.to_delete.0, ranges));
        moves.deleted_up_to = None;
    }
}

/// The ranges that the group serves.
fn owned(state: &State) -> &[HashRange] {
    state.claim.as_ref().map_or(&[], |claim| &claim.owned)
}

fn own(state: &mut State, owned: Vec<HashRange>) {
    let current = current(state);
    if let Some(claim) = &mut state.claim {
        let claim = Arc::make_mut(claim);
        claim.owned = owned;
        claim.owner_since = current;
    }
}

/// The entry that is being applied.
fn current(state: &State) -> Index {
    state.applied.map_or(0, |id| id.index)
}

fn begin(state: &State, moves: &mut Moves, source: GroupId, ranges: &Ranges) -> Option<()> {
    let handed_over = moves.handed_over.iter().map(|handed| &handed.ranges.0[..]);
    let mut held = handed_over.chain([&moves.to_delete.0, owned(state)]);
    if state.claim.is_none()
        || moves.incoming.is_some()
        || held.any(|held| !intersection(held, &ranges.0).is_empty())
    {
        return None;
    }
    let started = current(state);
    let ranges = ranges.clone();
    moves.incoming = Some(Incoming { source, started, ranges, parts: 0, keys: 0, ahead_ms: 0 });
    Some(())
}

fn copy(
    state: &mut State,
    moves: &mut Moves,
    (started, number): (Index, u64),
    copied: &Copied,
) -> Option<()> {
    let is_current = |incoming: &&mut Incoming| incoming.started == started;
    let Some(incoming) = moves.incoming.as_mut().filter(is_current) else {
        // This may be a duplicate of the last part.
        return moves.taken.iter().any(|taken| taken.started == started).then_some(());
    };
    if number < incoming.parts {
        return Some(());
    }
    if number == 0 {
        // Values live longer by the time that this part took to arrive, never shorter.
        incoming.ahead_ms = state.clock.wrapping_sub(copied.clock).cast_signed();
    }
    if number != incoming.parts {
        return None;
    }
    let items = assemble(state, copied, incoming.ahead_ms).ok()?;
    if !state.dedup.copy(&copied.named, current(state), state.clock, incoming.ahead_ms) {
        return None;
    }
    for (key, item) in items {
        match item {
            Some(item) => drop(state.map.insert(key, item)),
            None => state.map.remove(key),
        }
    }
    incoming.parts += 1;
    incoming.keys += copied.keys();
    if let Some(last) = copied.last {
        state.version_floor = state.version_floor.max(last.version_floor);
        state.floors.note_all(state.version_floor);
        if owned(state).is_empty() {
            moves.keys_since = current(state);
        }
        own(state, union(owned(state), &incoming.ranges.0));
        let source = incoming.source;
        moves.taken.retain(|taken| taken.source != source);
        evict_oldest(&mut moves.taken, |taken| taken.started);
        let completed = current(state);
        let keys_since = moves.keys_since;
        moves.taken.push(Taken { source, started, completed, keys_since });
        moves.incoming = None;
        let first = last.keys_since;
        let last = copied.handed_over.unwrap_or_default();
        state.report_move(KeysMoved::Arrived { source, first, last });
    }
    Some(())
}

/// The items that the keys of a part have after it. The group serves none of them before the last
/// part, so a large collection can arrive in many.
fn assemble<'a>(
    state: &State,
    copied: &'a Copied,
    ahead_ms: i64,
) -> Result<BTreeMap<&'a Key, Option<Item>>, CorruptChunks> {
    let mut items = BTreeMap::new();
    for (key, chunk) in &copied.chunks {
        let mut item = chunk.apply(items.remove(key).unwrap_or_else(|| state.map.get(key)))?;
        if let Some(item) = item.as_mut().filter(|_| chunk.is_last()) {
            item.expires = item.expires.at().map(|at| at.saturating_add_signed(ahead_ms)).into();
        }
        items.insert(key, item);
    }
    Ok(items)
}

fn hand_over(
    state: &mut State,
    moves: &mut Moves,
    target: GroupId,
    started: Index,
    ranges: &Ranges,
) -> Option<()> {
    let handed = HandedOver { target, started, ranges: ranges.clone() };
    let known = moves.handed_over.iter().position(|known| known.target == target);
    if let Some(known) = known.map(|at| &moves.handed_over[at]) {
        if *known == handed {
            return Some(());
        }
        // This step comes late, or the last move to this target has not ended.
        if known.started >= started || !known.ranges.0.is_empty() {
            return None;
        }
    }
    // A group that leaves the ring must get no keys. Otherwise it could still own some afterwards.
    let has_place = state.claim.as_ref().is_some_and(|claim| claim.topology.has_place(target));
    if is_locked(state, &ranges.0)
        || ranges.0.is_empty()
        || !has_place
        || !difference(&ranges.0, owned(state)).is_empty()
    {
        return None;
    }
    own(state, difference(owned(state), &ranges.0));
    if let Some(at) = known {
        moves.handed_over[at] = handed;
    } else {
        let is_pending = |handed: &HandedOver| !handed.ranges.0.is_empty();
        evict_oldest(&mut moves.handed_over, |handed| {
            if is_pending(handed) { Index::MAX } else { handed.started }
        });
        moves.handed_over.push(handed);
    }
    Some(())
}

/// Whether cross-shard transactions block the handover of these ranges: they hold locks in them, or
/// any is open and the group would be left without ranges. So a group that has left the ring is
/// never a participant of an open transaction.
pub(crate) fn is_locked(state: &State, ranges: &[HashRange]) -> bool {
    let txns = &state.open_txns;
    !planted::bug(Bug::MoveLocked)
        && !txns.is_empty()
        && (difference(owned(state), ranges).is_empty()
            || txns.locked().any(|key| contains(ranges, state.token(key))))
}

/// Evicts the oldest record if there are as many as a ring can have groups.
fn evict_oldest<T>(records: &mut Vec<T>, started: impl Fn(&T) -> Index) {
    if records.len() >= GROUPS_MAX
        && let Some(oldest) = (0..records.len()).min_by_key(|at| started(&records[*at]))
    {
        records.swap_remove(oldest);
    }
}

/// Deletes some of the keys that moves have left behind.
pub(super) fn delete_some(state: &mut State) {
    let Some(mut moves) = state.moves.as_deref().cloned() else { return };
    if moves.to_delete.0.is_empty() {
        return;
    }
    let mut keys = state.map.after(moves.deleted_up_to.as_ref());
    let mut away = Vec::new();
    let mut last = None;
    for Stored { key, .. } in keys.by_ref().take(LOOKED_KEYS_MAX) {
        if contains(&moves.to_delete.0, state.token(last.insert(key.clone()))) {
            away.push(key);
            if away.len() == DELETED_KEYS_MAX {
                break;
            }
        }
    }
    moves.deleted_up_to = keys.next().and(last);
    drop(keys);
    if moves.deleted_up_to.is_none() {
        moves.to_delete = Ranges::default();
    }
    for key in &away {
        invariant!(!contains(owned(state), state.token(key)), "a move deletes the owned key {key}");
        invariant!(!state.open_txns.locks(key), "a move deletes the locked key {key}");
        state.map.remove(key);
    }
    keep(state, moves);
}

#[cfg(test)]
mod tests;
