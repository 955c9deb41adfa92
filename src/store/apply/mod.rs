//! Applies entries: the only place where the replicated state changes.
//!
//! Applying is deterministic: the same entries give the same state on every replica. This code uses
//! no clock (the leader stamps each command), no random numbers and no hash map order. It does not
//! evaluate clients' writes: the leader's executor has already turned them into effects.
//!
//! The exceptions are planted bugs, which tests can switch on: `planted::bug` is always false in a
//! release.
//!
//! **Versions.** Each write of a key, including a delete, raises the key's version. No tombstones
//! keep the versions of deleted keys: [`State::version_floor`] is the highest of them, and a key
//! without an item continues above it (`docs/decisions/storage.md`).
//!
//! **Expiry.** [`State::clock`], the latest time in the log, decides whether a value has expired,
//! so a value expires at the same entry on every replica. An expired value counts as absent at once
//! and is removed later (`docs/decisions/reads.md`).

use std::sync::Arc;

use keyspace::collections::{CollectionType, List};
use keyspace::effect::EffectOp;
use keyspace::tree::PREFETCHED_MAX;
use keyspace::{Effect, KeptPop};
use sagedb_base::metadata::ClusterMetadata;
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::command::{Action, Commit, Outcome, RaftCommand, Refusal};
use sagedb_protocol::cross_shard::{Decision, Prepared, TxnId, TxnStep};
use sagedb_protocol::log::{Entry, Payload, StoredMembership};
use sagedb_types::clock::TimestampMs;
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::kv::write_id::SessionWriteId;
use serde::{Deserialize, Serialize};

use crate::store::apply::effects::is_span_deletion;
use crate::store::state::State;

mod effects;
mod flush;
pub mod moves;
mod replacement;
mod ring;
pub(crate) mod work;

/// Whether an entry was applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ApplyVerdict {
    /// It has taken effect.
    Applied,
    /// It is a batch that was computed against a different state, so it had no effect.
    Rejected,
}

/// Applies the entry that follows the last one applied.
///
/// # Panics
/// If the entry does not follow the last one applied. Only a bug can cause that, and a replica that
/// continued would diverge permanently.
pub fn apply(state: &mut State, entry: &Entry) -> ApplyVerdict {
    let next = state.next_index();
    assert!(entry.id.index == next, "hole in log: expected entry {next}, got {}", entry.id);
    state.applied = Some(entry.id);

    match &entry.payload {
        Payload::Blank => {}
        Payload::Membership(membership) => {
            let membership = membership.clone();
            state.membership = Arc::new(StoredMembership { id: Some(entry.id), membership });
        }
        Payload::Batch(batch) => {
            // The effects are right only for the state on which the leader computed them. Around a
            // change of leader, the log may have led to another state.
            let fits = (batch.parent, batch.index) == (state.head, next);
            if !fits && !planted::bug(Bug::IgnoreParent) && !planted::bug(Bug::LoseJobs) {
                return ApplyVerdict::Rejected;
            }
            state.head = batch.id;

            // Most effects become an event for watchers. Allocate for all events at once.
            if let Some(changes) = &mut state.changes {
                let effects = |command: &RaftCommand| match &command.action {
                    Action::Commit(commit) => commit.effects.len(),
                    _ => 0,
                };
                changes.events.reserve(batch.commands.iter().map(effects).sum());
            }

            for command in &batch.commands {
                if planted::bug(Bug::ApplyTwice) && planted::one_of(100) {
                    state.version_floor += 1;
                    apply_command(state, command);
                }
                apply_command(state, command);
            }
        }
    }

    ApplyVerdict::Applied
}

/// Applies one command of the entry [`State::applied`].
pub fn apply_command(state: &mut State, command: &RaftCommand) -> Outcome {
    advance_clocks(state, command);
    if replacement::is_fenced(state, &command.action) {
        return Outcome::Refused(Refusal::NotNow);
    }

    let mut done = Ok(());
    match &command.action {
        Action::Commit(commit) => apply_commit(state, commit, command.ts),
        Action::Prepare(txn, prepared) => state.open_txns.prepare(*txn, Arc::clone(prepared)),
        Action::EndTxn(step) | Action::EndTxnAfter(step, _) => return end_txn(state, step),
        Action::ChangeUsers(new) => {
            done = ring::check_home(state).and_then(|()| change_metadata(&mut state.users, new));
        }
        Action::ChangeSettings(new) => {
            done = ring::check_home(state).and_then(|()| change_metadata(&mut state.settings, new));
        }
        Action::ChangeCatalog(new) => {
            done = ring::check_home(state).and_then(|()| change_metadata(&mut state.catalog, new));
        }
        Action::CopyUsers(new) => copy_metadata(&mut state.users, new),
        Action::CopySettings(new) => copy_metadata(&mut state.settings, new),
        Action::CopyCatalog(new) => copy_metadata(&mut state.catalog, new),
        Action::After(_) | Action::Snapshot => {}
        Action::CreateGroup { group, name } => done = ring::create_group(state, *group, name),
        Action::Claim(claim) => done = ring::take_claim(state, claim),
        Action::ChangeRing(topology) => done = ring::change_ring(state, topology),
        Action::Confirm { cluster } => done = ring::confirm(state, *cluster),
        Action::Release { cluster } => done = ring::release(state, *cluster),
        Action::OpenSession { session } => state.dedup.sessions.open(*session, state.clock),
        Action::Acknowledge(writes) => acknowledge(state, writes),
        Action::Expire => {
            effects::remove_expired(state);
            moves::delete_some(state);
            state.dedup.keys.expire(state.level, state.clock);
        }
        Action::Move(step) => done = moves::step(state, step),
        Action::Replace(step) => done = replacement::step(state, step),
        Action::RaiseLevel(level) => state.level = state.level.max(*level),
        #[cfg(feature = "planted-bugs")]
        Action::Next(action) => {
            return apply_command(state, &RaftCommand { action: (**action).clone(), ..*command });
        }
    }

    match done {
        Ok(()) => Outcome::Done,
        Err(refusal) => Outcome::Refused(refusal),
    }
}

/// A compare-and-set: only the next version replaces cluster metadata.
fn change_metadata(stored: &mut ClusterMetadata, new: &ClusterMetadata) -> Result<(), Refusal> {
    if stored.version.checked_add(1) != Some(new.version) {
        return Err(Refusal::NotNow);
    }
    stored.clone_from(new);
    Ok(())
}

/// Stores a copy of the home group's metadata, unless the stored version is at least as new.
fn copy_metadata(stored: &mut ClusterMetadata, new: &ClusterMetadata) {
    if new.version > stored.version {
        stored.clone_from(new);
    }
}

fn acknowledge(state: &mut State, writes: &[SessionWriteId]) {
    let index = state.applied.map_or(0, |id| id.index);
    state.dedup.sessions.acknowledge(writes, index, state.clock);
}

/// Advances the group's time, and the positions in other groups' logs that the state depends on.
fn advance_clocks(state: &mut State, command: &RaftCommand) {
    state.clock = state.clock.max(command.group_ms());
    for position in command.action.dependencies() {
        Arc::make_mut(&mut state.dependencies).advance(*position);
    }
}

fn apply_commit(state: &mut State, commit: &Commit, ts: TimestampMs) {
    let effects = &commit.effects;
    let is_torn =
        planted::bug(Bug::TornTxn) && effects.len() > 1 && planted::tears(state.next_index());
    let effects = if is_torn { &effects[..effects.len() - 1] } else { &effects[..] };

    apply_effects(state, effects, ts);
    apply_records(state, commit);
}

fn apply_effects(state: &mut State, effects: &[Effect], ts: TimestampMs) {
    for run in effects.chunk_by(|one, next| is_span_deletion(one) == is_span_deletion(next)) {
        if run.first().is_some_and(is_span_deletion) {
            effects::delete_span(state, run, ts);
            continue;
        }

        // Prefetch several keys together, so that their cache misses overlap.
        for chunk in run.chunks(PREFETCHED_MAX) {
            state.map.prefetch(chunk.iter().map(|effect| effect.key.as_bytes()));
            for effect in chunk {
                effects::apply(state, effect, ts);
            }
        }
    }
}

/// Applies a commit to everything but the items. The executor keeps those in an overlay, and may
/// add them later with [`set_item`].
pub(crate) fn apply_without_items(state: &mut State, command: &RaftCommand) {
    advance_clocks(state, command);

    if let Action::Commit(commit) = &command.action {
        raise_floors(state, &commit.effects);
        apply_records(state, commit);
    } else if let Action::Acknowledge(writes) = &command.action {
        acknowledge(state, writes);
    }
}

/// The prepared transaction that an action commits, if its effects change only their own keys.
pub(crate) fn plain_commit(state: &State, action: &Action) -> Option<TxnId> {
    let &TxnStep::Finish { txn, decision: Decision::Commit } = action.txn_step()? else {
        return None;
    };

    let is_flush = state.open_txns.prepared(&txn)?.flushed().next().is_some();
    let is_plain = !is_flush && state.lost.is_none() && !replacement::is_fenced(state, action);
    is_plain.then_some(txn)
}

/// As [`apply_without_items`], for a [`plain_commit`]. Returns the transaction's effects. Any other
/// command changes nothing.
pub(crate) fn finish_without_items(
    state: &mut State,
    command: &RaftCommand,
) -> Option<Arc<Prepared>> {
    let txn = plain_commit(state, &command.action)?;
    advance_clocks(state, command);

    let prepared = state.open_txns.finish(txn)?;
    raise_floors(state, &prepared.effects);
    Some(prepared)
}

fn raise_floors(state: &mut State, effects: &[Effect]) {
    for effect in effects.iter().filter(|effect| matches!(effect.op, EffectOp::Delete)) {
        effects::raise_floor(state, effect);
    }
}

/// Replaces or removes the item of a key; see [`apply_without_items`].
pub(crate) fn set_item(state: &mut State, key: &Key, item: Option<Item>) {
    match item {
        Some(item) => drop(state.map.insert(key, item)),
        None => state.map.remove(key),
    }
}

/// Applies everything in a commit except its effects.
fn apply_records(state: &mut State, commit: &Commit) {
    let Commit { effects: _, version_floor, session, keyed, decided } = commit;
    if let Some(version) = version_floor {
        state.version_floor = state.version_floor.max(*version);
        state.floors.note_all(state.version_floor);
    }

    // Remember the result, so that a retry gets the same result and has no effect.
    if let Some((write, applied)) = session {
        // A salvaged state lacks the sessions.
        if state.lost.is_none() {
            state.dedup.sessions.keep(*write, applied.clone(), state.clock);
        }
        if let Some(decided) = decided {
            state.open_txns.decide(*write, decided.clone());
        }
    }

    if let Some((named, applied)) = keyed.as_deref() {
        state.dedup.remember_key(named.clone(), applied.clone(), state.clock, state.level);
    }
}

/// Applies an operation that ends a cross-shard transaction. Returns the decision if the operation
/// requests it.
fn end_txn(state: &mut State, step: &TxnStep) -> Outcome {
    match step {
        TxnStep::Finish { txn, decision } => finish(state, *txn, *decision),
        TxnStep::Resolve { write } => {
            if let Some(decided) = state.open_txns.decided(*write) {
                return Outcome::Decided(decided.clone());
            }

            // Abort the transaction by consuming its write id, so that a late `Decide` is rejected.
            if !planted::bug(Bug::ReuseName) {
                let index = state.applied.map_or(0, |id| id.index);
                state.dedup.sessions.use_up(*write, index, state.clock);
            }
        }
        TxnStep::Forget { write } => state.open_txns.forget(*write),
    }
    Outcome::Done
}

/// Commits or aborts a prepared transaction. Idempotent.
pub(crate) fn finish(state: &mut State, txn: TxnId, decision: Decision) {
    let Some(prepared) = state.open_txns.finish(txn) else { return };
    let is_dropped = planted::bug(Bug::DropPart) && planted::tears(state.next_index());
    if decision == Decision::Commit && !is_dropped {
        apply_effects(state, &prepared.effects, prepared.ts);
    }
}

/// Pushes the elements of all [kept pops](KeptPop) back onto their lists, in a state that becomes a
/// backup.
pub(crate) fn return_kept(state: &mut State) {
    let kept_pops: Vec<Key> = state.kept_pops().collect();
    for kept in kept_pops.into_iter().rev() {
        let Some(item) = state.map.get(&kept) else { continue };
        state.map.remove(&kept);
        let Some(pop) = KeptPop::of(&item) else { continue };
        if state.lost.as_ref().is_some_and(|lost| lost.contains(&pop.key)) {
            continue;
        }

        // Since the pop, the list may have expired, or another type may have replaced it. In the
        // second case, the elements are dropped.
        let old = state.map.get(&pop.key);
        let version = old.as_ref().map_or(state.version_floor, |old| old.version) + 1;
        match old {
            Some(old) if old.is_expired(state.clock) => state.map.remove(&pop.key),
            Some(old) if old.value.as_collection().and_then(List::of).is_none() => continue,
            Some(_) | None => {}
        }

        let op = EffectOp::Mutate(pop.push().0.into());
        effects::apply(state, &Effect { key: pop.key, op, version, event: None }, item.ts);
    }
}
