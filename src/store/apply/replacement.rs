//! Applies the steps that replace a lost group, and enforces the fence: see
//! [`sagedb_protocol::moves::replacement`].

use std::collections::BTreeSet;
use std::sync::Arc;

use sagedb_base::limits::VERSION_MAX;
use sagedb_protocol::command::{Action, Refusal};
use sagedb_protocol::cross_shard::TxnStep;
use sagedb_protocol::moves::replacement::{FENCED_MAX, ReplaceStep};
use sagedb_protocol::moves::{Copied, Incoming, LastPart, MoveStep};
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::item::Version;
use sagedb_types::ring::topology::{Claim, Topology};

use crate::store::apply::{finish, moves, ring};
use crate::store::state::State;

/// Whether an action involves a lost group, and so must be refused.
pub(super) fn is_fenced(state: &State, action: &Action) -> bool {
    let replacements = &state.replacements;
    if replacements.is_initial() {
        return false;
    }

    let is_lost = |group| replacements.fenced.contains(group);
    match action {
        Action::Claim(claim) => replacements.excludes(&claim.topology),
        Action::ChangeRing(topology) => replacements.excludes(topology),
        Action::EndTxn(TxnStep::Finish { txn, .. })
        | Action::EndTxnAfter(TxnStep::Finish { txn, .. }, _) => is_lost(&txn.decides),
        Action::Move(MoveStep::Begin { source, .. }) => is_lost(source),
        Action::Move(MoveStep::Copy { .. } | MoveStep::Abandon { .. }) => {
            state.incoming_from_lost().is_some()
        }
        Action::Move(MoveStep::Forget { target, .. } | MoveStep::TakeBack { target, .. }) => {
            is_lost(target)
        }
        // The copy to a replacement repeats an earlier handover, which changes nothing.
        Action::Move(MoveStep::HandOver { target, started, .. }) => {
            let mut earlier = state.moves.iter().flat_map(|moves| &moves.handed_over);
            is_lost(target) && !earlier.any(|old| (old.target, old.started) == (*target, *started))
        }
        _ => false,
    }
}

/// Applies one step, or refuses it. A refused step changes nothing.
pub(super) fn step(state: &mut State, step: &ReplaceStep) -> Result<(), Refusal> {
    match step {
        ReplaceStep::Fence { lost, version_base } => fence(state, lost, *version_base),
        ReplaceStep::Finish { txn, decision } => {
            finish(state, *txn, *decision);
            Ok(())
        }
        ReplaceStep::Join { topology, replaces } => join(state, topology, replaces),
        // After its last move, the ranges of a late `Begin` may belong to any group.
        ReplaceStep::Move(MoveStep::Begin { .. }) if !state.replacements.is_restoring => {
            Err(Refusal::NotNow)
        }
        ReplaceStep::Move(step) => moves::step(state, step),
        ReplaceStep::Complete { started } => complete(state, *started),
    }
}

fn fence(state: &mut State, lost: &BTreeSet<GroupId>, base: Version) -> Result<(), Refusal> {
    let is_itself = state.group.as_ref().is_some_and(|(group, _)| lost.contains(group));
    let count = state.replacements.fenced.union(lost).count();
    if lost.is_empty() || is_itself || count > FENCED_MAX || base > VERSION_MAX {
        return Err(Refusal::NotNow);
    }

    let replacements = Arc::make_mut(&mut state.replacements);
    if count > replacements.fenced.len() {
        replacements.fenced.extend(lost);
        replacements.fenced_at = state.clock;
    }
    replacements.version_base = replacements.version_base.max(base);

    match state.incoming_from_lost() {
        Some(&Incoming { started, .. }) => moves::step(state, &MoveStep::Abandon { started }),
        None => Ok(()),
    }
}

fn join(state: &mut State, topology: &Topology, replaces: &str) -> Result<(), Refusal> {
    if !state.replacements.is_restoring {
        if state.claim.is_some() || state.replacements.is_initial() {
            return Err(Refusal::NotNow);
        }

        let claim = Claim { topology: topology.clone(), owned: Vec::new(), owner_since: 0 };
        ring::take_claim(state, &claim)?;
        state.confirmed = true;
    }

    let replacements = Arc::make_mut(&mut state.replacements);
    replacements.replaces = Some(replaces.to_owned());
    replacements.is_restoring = true;

    state.version_floor = state.version_floor.max(replacements.version_base);
    state.floors.note_all(state.version_floor);
    Ok(())
}

/// Ends the move from the backup as its last part would.
fn complete(state: &mut State, started: Index) -> Result<(), Refusal> {
    let last = Some(LastPart { version_floor: state.version_floor, keys_since: 0 });
    let copied = Box::new(Copied { clock: state.clock, last, ..Copied::default() });
    moves::step(state, &MoveStep::Copy { started, number: 0, copied })?;

    Arc::make_mut(&mut state.replacements).is_restoring = false;
    Ok(())
}
