//! Carries out the steps of transactions over several groups: see [`crate::types::distributed`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::planted::{self, Bug};
use crate::store::apply::txn::{holds, operation};
use crate::store::apply::{expire_if_due, remove, set};
use crate::store::state::State;
use crate::types::clock::TimestampMs;
use crate::types::command::ClientWrite;
use crate::types::distributed::{
    Branch, BranchResult, Changes, Decide, Decided, Planned, Prepared, TxnId, TxnPart, TxnStep,
    Vote,
};
use crate::types::effect::Effect;
use crate::types::elements::Edit;
use crate::types::error::Decline;
use crate::types::ids::GroupId;
use crate::types::item::Item;
use crate::types::key::Key;
use crate::types::topology::{Claim, WrongShard};
use crate::types::txn::{Failure, Op, OpResult, TxnOutcome, TxnPlace};
use crate::types::value::Data;
use crate::types::watch::Change;
use crate::types::write::Write;
use crate::types::write_id::SessionWriteId;

/// Whether a write has to wait because a transaction has locked one of its keys.
pub(crate) fn is_locked(state: &State, write: &ClientWrite) -> bool {
    if state.open_txns.is_empty() {
        return false;
    }
    let writes = |key: &Key| state.open_txns.locks(key);
    let reads = |key: &Key| state.is_undecided(key);
    match write {
        ClientWrite::Key(write) => writes(&write.key),
        ClientWrite::Txn(txn) => txn.writes().any(|(key, _)| writes(key)) || txn.keys().any(reads),
        // The leader may send a step again that it has not applied yet.
        ClientWrite::Prepare(txn, _) if state.open_txns.has_prepared(txn) => false,
        ClientWrite::Prepare(_, part) => part.written().any(writes) || part.keys().any(reads),
        ClientWrite::Decide(decide) => {
            decide.part.written().any(writes) || decide.part.keys().any(reads)
        }
        ClientWrite::DeleteSpan { span, .. } => {
            let locked = state.open_txns.first_locked(span);
            let first = state.range(span).next();
            locked.is_some_and(|locked| first.is_none_or(|(first, _)| locked <= first))
        }
        // A transaction may give a key without a value the version that it had when it prepared.
        ClientWrite::RaiseVersions(_) => state.open_txns.locked().next().is_some(),
    }
}

/// Locks the keys of a part, and returns what the transaction would do here.
pub(super) fn prepare(
    state: &mut State,
    txn: TxnId,
    part: &TxnPart,
    ts: TimestampMs,
) -> Result<Effect, Decline> {
    if state.open_txns.has_prepared(&txn) {
        return Err(Decline::Abandoned);
    }
    check_known(state, [txn.decides])?;
    let (holds, mut room) = check(state, part)?;
    let mut otherwise_room = room;
    let (then, after_then) = draft(state, (part, Branch::Then), &mut room, ts);
    let (otherwise, after_otherwise) =
        draft(state, (part, Branch::Otherwise), &mut otherwise_room, ts);
    let written: BTreeSet<Key> = part.written().cloned().collect();
    let read = part.keys().filter(|key| !written.contains(*key)).cloned().collect();
    let prepared = Prepared {
        then: after_then,
        otherwise: after_otherwise,
        written,
        read,
        ts,
        patient_until: state.clock.saturating_add(part.patience_ms.into()),
    };
    state.open_txns.prepare(txn, prepared);
    Ok(Effect::Voted(Arc::new(Vote { holds, then, otherwise })))
}

/// Checks that the group knows the other groups. So if one of them is missing in a newer ring, it
/// has left: see `moves::is_locked`.
fn check_known(state: &State, groups: impl IntoIterator<Item = GroupId>) -> Result<(), WrongShard> {
    let Some(Claim { topology, .. }) = state.claim.as_deref() else { return Ok(()) };
    if groups.into_iter().all(|group| topology.group(group).is_some()) {
        return Ok(());
    }
    Err(WrongShard { epoch: topology.epoch, successor: None })
}

/// Checks that the group owns all keys of a part. Returns whether its conditions hold, and how many
/// bytes its operations may read.
fn check(state: &mut State, part: &TxnPart) -> Result<(bool, usize), Decline> {
    for key in part.keys() {
        state.check_owned(key)?;
    }
    for key in part.keys() {
        expire_if_due(state, key);
    }
    let mut room = part.read_bytes_max as usize;
    let mut all = true;
    for (number, compare) in &part.compare {
        let place = Some(TxnPlace::If(*number));
        let holds = holds(state, compare, &mut room);
        all &= holds.map_err(|error| Decline::Impossible(Failure { error, place }))?;
    }
    Ok((all, room))
}

/// Runs a branch without changing the state. Returns the results, and what it would leave.
fn draft(
    state: &State,
    (part, branch): (&TxnPart, Branch),
    room: &mut usize,
    ts: TimestampMs,
) -> (BranchResult, Changes) {
    let mut draft = State { changes: None, ..state.clone() };
    let results = run(&mut draft, (part, branch), room, ts);
    let Ok(done) = &results else { return (results, Changes::default()) };
    // The edits of each written key, or `None` if its old value is gone.
    let mut written: BTreeMap<&Key, Option<Vec<Edit>>> = BTreeMap::new();
    for ((_, op), (_, result)) in part.ops(branch).iter().zip(done) {
        let (Op::Write { key, write, .. }, OpResult::Written(result)) = (op, result) else {
            continue;
        };
        let edits = written.entry(key).or_insert_with(|| Some(Vec::new()));
        match write {
            Write::Edit(edit) if result.existed => {
                if let Some(edits) = edits {
                    edits.push(Edit::clone(edit));
                }
            }
            Write::Touch { .. } | Write::Publish(_) => {}
            // The old value may stay.
            Write::Restore { .. } if result.existed => {}
            Write::Edit(_)
            | Write::Put { .. }
            | Write::Delete
            | Write::Add { .. }
            | Write::Restore { .. } => *edits = None,
        }
    }
    let about =
        |state: &State, key: &Key| state.map.get(key).map(|item| (item.version, item.expires));
    written.retain(|key, _| about(state, key) != about(&draft, key));
    let plan = |(key, edits): (&Key, Option<Vec<Edit>>)| {
        let planned = match (draft.map.get(key), edits) {
            (None, _) => Planned::Deleted,
            (Some(item), None) => Planned::Set(item.clone()),
            (Some(&Item { ts, version, expires, .. }), Some(edits)) => {
                Planned::Edited { edits, ts, version, expires }
            }
        };
        (key.clone(), planned)
    };
    let items = written.into_iter().map(plan).collect();
    (results, Changes { items, version_floor: draft.version_floor })
}

fn run(
    state: &mut State,
    (part, branch): (&TxnPart, Branch),
    room: &mut usize,
    ts: TimestampMs,
) -> BranchResult {
    let place = |number| match branch {
        Branch::Then => TxnPlace::Then(number),
        Branch::Otherwise => TxnPlace::Else(number),
    };
    let ops = part.ops(branch).iter().map(|(number, op)| {
        let failed = |error| Failure { error, place: Some(place(*number)) };
        Ok((*number, operation(state, op, room, ts).map_err(failed)?))
    });
    ops.collect()
}

/// Decides a transaction, and carries out the part of this group. If an operation of any group is
/// not possible, nothing happens.
pub(super) fn decide(
    state: &mut State,
    write: SessionWriteId,
    Decide { part, votes, prepared_at }: &Decide,
    ts: TimestampMs,
) -> Result<Effect, Decline> {
    check_known(state, votes.iter().map(|(group, _)| *group))?;
    let (holds, mut room) = check(state, part)?;
    let succeeded = holds && votes.iter().all(|(_, vote)| vote.holds);
    let branch = if succeeded { Branch::Then } else { Branch::Otherwise };
    let mut results = Vec::new();
    for (_, vote) in votes {
        let theirs = if succeeded { &vote.then } else { &vote.otherwise };
        results.extend(theirs.clone().map_err(Decline::Impossible)?);
    }
    let mut draft = state.clone();
    results.extend(run(&mut draft, (part, branch), &mut room, ts).map_err(Decline::Impossible)?);
    *state = draft;
    if !votes.is_empty() {
        let patient_until = state.clock.saturating_add(part.patience_ms.into());
        let groups = votes.iter().map(|(group, _)| *group).collect();
        state.open_txns.decide(write, Decided { branch, groups, patient_until });
    }
    results.sort_by_key(|(number, _)| *number);
    let results = results.into_iter().map(|(_, result)| result).collect();
    let elsewhere = prepared_at.clone();
    Ok(Effect::Txn(Arc::new(TxnOutcome { now: state.clock, succeeded, results, elsewhere })))
}

/// Carries out a step that ends a transaction. Returns the decision if the step asks for it.
pub(super) fn step(state: &mut State, step: &TxnStep) -> Option<Decided> {
    match step {
        TxnStep::Finish { txn, decision } => {
            finish(state, *txn, *decision);
            None
        }
        TxnStep::Resolve { write } => {
            let decided = state.open_txns.decided(*write).cloned();
            if decided.is_none() && !planted::bug(Bug::ReuseName) {
                let index = state.applied.map_or(0, |id| id.index);
                state.dedup.sessions.use_up(*write, index, state.clock);
            }
            decided
        }
        TxnStep::Forget { write } => {
            state.open_txns.forget(*write);
            None
        }
    }
}

/// Carries out what the group has prepared, or drops it, unless that has happened before.
pub(crate) fn finish(state: &mut State, txn: TxnId, decision: Option<Branch>) {
    let Some(prepared) = state.open_txns.finish(txn) else { return };
    let index = state.applied.map_or(0, |id| id.index);
    let Changes { items, version_floor } = match decision {
        Some(_) if planted::bug(Bug::DropPart) && planted::tears(index) => return,
        Some(Branch::Then) => prepared.then,
        Some(Branch::Otherwise) => prepared.otherwise,
        None => return,
    };
    for (key, planned) in items {
        let old = state.map.get(&key);
        let version = old.map(|item| item.version);
        match new_item(old, planned) {
            // A new time to live changes no version, and watchers don't see it.
            Some(item) if version == Some(item.version) => drop(state.insert(&key, item)),
            Some(item) => set(state, &key, item),
            None => drop(remove(state, &key, (Change::Delete, prepared.ts))),
        }
    }
    state.version_floor = state.version_floor.max(version_floor);
    // Some may have got a value and lost it.
    for key in prepared.written.iter().filter(|key| !state.map.contains_key(*key)) {
        state.floors.note(key, state.version_floor);
    }
}

/// The item that a key gets. It was locked, so `old` is still the item that the plan was made for.
fn new_item(old: Option<&Item>, planned: Planned) -> Option<Item> {
    match planned {
        Planned::Deleted => None,
        Planned::Set(item) => Some(item),
        Planned::Edited { edits, ts, version, expires } => {
            let mut value = old?.value.clone();
            if let Data::Elements(elements) = &mut value.data {
                for edit in &edits {
                    // It was possible when the group prepared.
                    Arc::make_mut(elements).edit(edit).ok();
                }
            }
            Some(Item { value, ts, version, expires })
        }
    }
}

#[cfg(test)]
mod plans;
#[cfg(test)]
mod tests;
