//! Applies the steps of range moves: see [`sagedb_protocol::moves`].
//!
//! A *move* takes hash ranges, with their keys, from a source group to a target group. Each step is
//! an entry in the log of one of the two, and changes what a range is to that group:
//!
//! ```text
//! target:  Begin      absent      → incoming
//!          Copy       incoming    → served, with the last part
//!          Abandon    incoming    → to delete
//! source:  HandOver   served      → handed over
//!          Forget     handed over → to delete
//!          TakeBack   handed over → served
//! ```
//!
//! The last part follows `HandOver`, so the two groups never serve a range at the same time. Steps
//! can arrive late or twice, so each is checked against the group's [`Moves`] first. Keys that are
//! left behind are deleted gradually, by [`delete_some`].

use std::collections::BTreeMap;
use std::sync::Arc;

use keyspace::chunk::{Chunk, CorruptChunks};
use keyspace::effect::Predecessors;
use keyspace::tree::PREFETCHED_MAX;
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

use crate::store::lost::Lost;
use crate::store::map::key_of;
use crate::store::state::State;

/// Applies one step, or refuses it. A refused step changes nothing, except that a refused `Copy`
/// may have evicted expired idempotency keys.
pub(super) fn step(state: &mut State, step: &MoveStep) -> Result<(), Refusal> {
    // Work on a copy of the moves, which is stored only if the step is accepted.
    let mut moves = state.moves.as_deref().cloned().unwrap_or_default();
    match step {
        MoveStep::Begin { source, ranges } => begin(state, &mut moves, *source, ranges)?,
        MoveStep::Copy { started, number, copied } => {
            copy(state, &mut moves, *started, *number, copied)?;
        }
        MoveStep::Abandon { started } => {
            let incoming = moves.incoming.take_if(|incoming| incoming.started == *started);
            let incoming = incoming.ok_or(Refusal::NotNow)?;
            discard(&mut moves, &incoming.ranges.0);
            moves.last_ended_move = current_index(state);
        }
        MoveStep::HandOver { target, started, ranges } => {
            hand_over(state, &mut moves, *target, *started, ranges)?;
        }
        MoveStep::Forget { target, taken } => {
            let ranges = end(&mut moves, *target, taken.started).ok_or(Refusal::NotNow)?;
            discard(&mut moves, &ranges.0);
            moves.last_ended_move = current_index(state);

            let partitioner = state.partitioner().clone();
            state.report_move(KeysMoved::Departed {
                target: *target,
                completed: taken.completed,
                ranges,
                partitioner,
            });
        }
        MoveStep::TakeBack { target, started } => {
            let ranges = end(&mut moves, *target, *started).ok_or(Refusal::NotNow)?;
            moves.last_ended_move = current_index(state);
            set_owned(state, union(owned(state), &ranges.0));
        }
    }

    assert_disjoint(state, &moves);
    store_moves(state, moves);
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

/// The entry of another group that a step depends on: the source's `HandOver` for the last `Copy`,
/// and that `Copy` for `Forget`. Without that entry, a range would have two owners, or none.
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

fn store_moves(state: &mut State, moves: Moves) {
    state.moves = if moves == Moves::default() { None } else { Some(Arc::new(moves)) };
}

/// Ends a move from this group, and returns its ranges. Returns `None` if the move is unknown or
/// has already ended.
fn end(moves: &mut Moves, target: GroupId, started: Index) -> Option<Ranges> {
    let is_meant = |handed: &&mut HandedOver| (handed.target, handed.started) == (target, started);
    let handed_over = moves.handed_over.iter_mut().find(is_meant)?;

    // The record stays without its ranges, so that a late `HandOver` is refused.
    let ranges = std::mem::take(&mut handed_over.ranges);
    if ranges.0.is_empty() { None } else { Some(ranges) }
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

fn set_owned(state: &mut State, owned: Vec<HashRange>) {
    let current = current_index(state);
    if let Some(claim) = &mut state.claim {
        let claim = Arc::make_mut(claim);
        claim.owned = owned;
        claim.owner_since = current;
    }
}

/// The entry that is being applied.
fn current_index(state: &State) -> Index {
    state.applied.map_or(0, |id| id.index)
}

/// Begins a copy in the target. A group receives one copy at a time, and only of ranges in which it
/// can't have keys.
fn begin(
    state: &State,
    moves: &mut Moves,
    source: GroupId,
    ranges: &Ranges,
) -> Result<(), Refusal> {
    let handed_over = moves.handed_over.iter().map(|handed| &handed.ranges.0[..]);
    let mut held = handed_over.chain([&moves.to_delete.0, owned(state)]);
    if state.claim.is_none()
        || moves.incoming.is_some()
        || held.any(|held| !intersection(held, &ranges.0).is_empty())
    {
        return Err(Refusal::NotNow);
    }

    let started = current_index(state);
    let ranges = ranges.clone();
    moves.incoming = Some(Incoming { source, started, ranges, parts: 0, keys: 0, ahead_ms: 0 });
    Ok(())
}

/// Applies part `number` of a copy in the target. After the last part, the target serves the
/// ranges.
fn copy(
    state: &mut State,
    moves: &mut Moves,
    started: Index,
    number: u64,
    copied: &Copied,
) -> Result<(), Refusal> {
    let is_current = |incoming: &&mut Incoming| incoming.started == started;
    let Some(incoming) = moves.incoming.as_mut().filter(is_current) else {
        // This may be a duplicate of the last part.
        let is_complete = moves.taken.iter().any(|taken| taken.started == started);
        return if is_complete { Ok(()) } else { Err(Refusal::NotNow) };
    };

    // Parts apply in order. A duplicate has no effect, and a part after a gap is refused.
    if number < incoming.parts {
        return Ok(());
    }
    if number == 0 {
        // The first part fixes the offset between the clocks of the two groups. Values live longer
        // by the time that this part took to arrive, never shorter.
        incoming.ahead_ms = state.clock.wrapping_sub(copied.clock).cast_signed();
    }
    if number != incoming.parts {
        return Err(Refusal::NotNow);
    }

    // Do all that can fail before the map changes.
    let salvaged = state.lost.as_mut().map(|lost| without_lost(Arc::make_mut(lost), copied));
    let copied = salvaged.as_ref().unwrap_or(copied);
    let items = assemble(state, copied, incoming.ahead_ms).map_err(|_| Refusal::NotNow)?;
    let index = current_index(state);
    if !state.dedup.copy(&copied.named, index, state.clock, incoming.ahead_ms, state.level) {
        return Err(Refusal::NotNow);
    }

    store(state, items);
    incoming.parts += 1;
    incoming.keys += copied.keys();

    if let Some(last) = copied.last {
        // A key that was deleted in the source must continue above its old version here, too.
        state.version_floor = state.version_floor.max(last.version_floor);
        state.floors.note_all(state.version_floor);

        if owned(state).is_empty() {
            moves.keys_since = current_index(state);
        }
        set_owned(state, union(owned(state), &incoming.ranges.0));

        let source = incoming.source;
        moves.taken.retain(|taken| taken.source != source);
        evict_oldest(&mut moves.taken, |taken| taken.started);
        let completed = current_index(state);
        let keys_since = moves.keys_since;
        moves.taken.push(Taken { source, started, completed, keys_since });
        moves.incoming = None;

        let last = copied.handed_over.unwrap_or_default();
        state.report_move(KeysMoved::Arrived { source, last });
    }
    Ok(())
}

/// Stores the result of [`assemble`].
fn store(state: &mut State, items: BTreeMap<Key, Option<Item>>) {
    let mut items = items.into_iter().collect::<Vec<_>>().into_iter();
    while !items.as_slice().is_empty() {
        state.map.prefetch(items.as_slice().iter().map(|(key, _)| key.as_bytes()));
        for (key, item) in items.by_ref().take(PREFETCHED_MAX) {
            match item {
                Some(item) => drop(state.map.insert(&key, item)),
                None => state.map.remove(&key),
            }
        }
    }
}

/// The part for a salvaged state: it deletes each key whose chunks build on a lost item.
fn without_lost(lost: &mut Lost, copied: &Copied) -> Copied {
    let mut copied = copied.clone();
    for (key, chunk) in &mut copied.chunks {
        if !lost.admit_chunk(key, chunk) {
            *chunk = Chunk::Delete;
        }
    }
    copied
}

/// Computes the new item of each key in a part; `None` deletes the key. The group serves none of
/// the keys before the last part, so a large collection can arrive in many parts.
fn assemble(
    state: &State,
    copied: &Copied,
    ahead_ms: i64,
) -> Result<BTreeMap<Key, Option<Item>>, CorruptChunks> {
    let mut items = BTreeMap::new();
    for (key, chunk) in &copied.chunks {
        // A chunk may build on earlier chunks of its key: in this part, or already in the map.
        let before = match chunk {
            Chunk::Delete | Chunk::Put(_) | Chunk::Begin(_) => None,
            Chunk::Mutate(_) | Chunk::End { .. } => {
                items.remove(key).unwrap_or_else(|| state.map.get(key))
            }
        };
        let mut item = chunk.apply(before)?;

        // Convert the expiry of a complete item to this group's time.
        if let Some(item) = &mut item
            && chunk.is_last()
        {
            item.expires = item.expires.at().map(|at| at.saturating_add_signed(ahead_ms)).into();

            // A lost group may have served the key since, and issued any version up to the base.
            if state.replacements.is_restoring {
                item.version = item.version.max(state.replacements.version_base + 1);
            }
        }
        items.insert(key.clone(), item);
    }
    Ok(items)
}

/// Stops serving the ranges in the source. Their keys stay until the move ends. Idempotent.
fn hand_over(
    state: &mut State,
    moves: &mut Moves,
    target: GroupId,
    started: Index,
    ranges: &Ranges,
) -> Result<(), Refusal> {
    let handed = HandedOver { target, started, ranges: ranges.clone() };
    let known = moves.handed_over.iter().position(|known| known.target == target);
    if let Some(known) = known.map(|at| &moves.handed_over[at]) {
        if *known == handed {
            return Ok(());
        }
        // This step comes late, or the last move to this target has not ended.
        if known.started >= started || !known.ranges.0.is_empty() {
            return Err(Refusal::NotNow);
        }
    }

    // A group that leaves the ring must get no keys. Otherwise it could still own some afterwards.
    let has_place = state.claim.as_ref().is_some_and(|claim| claim.topology.has_place(target));
    if is_locked(state, &ranges.0)
        || ranges.0.is_empty()
        || !has_place
        || !difference(&ranges.0, owned(state)).is_empty()
    {
        return Err(Refusal::NotNow);
    }

    set_owned(state, difference(owned(state), &ranges.0));

    // The group records only the last move to each target, and evicts ended moves first.
    if let Some(at) = known {
        moves.handed_over[at] = handed;
    } else {
        let is_pending = |handed: &HandedOver| !handed.ranges.0.is_empty();
        evict_oldest(&mut moves.handed_over, |handed| {
            if is_pending(handed) { Index::MAX } else { handed.started }
        });
        moves.handed_over.push(handed);
    }
    Ok(())
}

/// Whether cross-shard transactions block the handover of these ranges: they hold locks in them, as
/// every flush does, or any is open and the group would be left without ranges. So a group that has
/// left the ring is never a participant of an open transaction.
pub(crate) fn is_locked(state: &State, ranges: &[HashRange]) -> bool {
    let txns = &state.open_txns;
    if planted::bug(Bug::MoveLocked) || txns.is_empty() {
        return false;
    }

    let keeps_nothing = difference(owned(state), ranges).is_empty();
    keeps_nothing || txns.has_flush() || txns.locked().any(|key| contains(ranges, state.token(key)))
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

    // The map is ordered by key and not by token, so all keys must be scanned. Each entry continues
    // the scan for a limited number of keys.
    let mut keys = state.map.texts_after(moves.deleted_up_to.as_ref());
    let partitioner = state.partitioner();
    let mut deletions = Vec::new();
    let mut last = None;
    for key in keys.by_ref().take(LOOKED_KEYS_MAX) {
        last = Some(key);
        if contains(&moves.to_delete.0, partitioner.token_of_text(key)) {
            deletions.push(key_of(key));
            if deletions.len() == DELETED_KEYS_MAX {
                break;
            }
        }
    }

    // The deletion is complete when the scan has reached the end of the map.
    moves.deleted_up_to = if keys.next().is_some() { last.map(key_of) } else { None };
    drop(keys);
    if moves.deleted_up_to.is_none() {
        moves.to_delete = Ranges::default();
    }

    for key in &deletions {
        invariant!(!contains(owned(state), state.token(key)), "a move deletes the owned key {key}");
        // The lock of a flush also covers the keys that have moved away.
        let is_locked = state.open_txns.locks(key) && !state.open_txns.has_flush();
        invariant!(!is_locked, "a move deletes the locked key {key}");
        state.map.remove(key);
    }
    store_moves(state, moves);
}

#[cfg(test)]
mod tests;
