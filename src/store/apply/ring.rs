//! Changes to a group's claim and to the topology of its ring.

use std::sync::Arc;

use sagedb_protocol::command::Refusal;
use sagedb_types::ids::{ClusterId, GroupId};
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::topology::{Claim, Topology};

use crate::store::state::State;

/// Sets the group's identity and name. Idempotent; a different identity is refused.
pub(super) fn create_group(state: &mut State, group: GroupId, name: &str) -> Result<(), Refusal> {
    match state.group {
        None => state.group = Some((group, Arc::from(name))),
        Some((ours, _)) if ours == group => {}
        Some((ours, _)) => return Err(Refusal::Founded { group: ours }),
    }
    Ok(())
}

/// Makes the group part of a ring, or updates the topology of its ring. A newer topology changes no
/// ownership: ranges move only together with their keys.
pub(super) fn take_claim(state: &mut State, claim: &Claim) -> Result<(), Refusal> {
    let Some(ours) = &state.claim else {
        // The first claim must not give any of the group's keys to another group.
        let keys = state.keys_foreign_to(claim);
        if keys > 0 {
            return Err(Refusal::ForeignKeys { keys });
        }

        rehash(state, &claim.topology.partitioner)?;
        let owner_since = state.applied.map_or(0, |id| id.index);
        state.claim = Some(Arc::new(Claim { owner_since, ..claim.clone() }));
        return Ok(());
    };

    let Topology { cluster, epoch, .. } = ours.topology;
    if cluster != claim.topology.cluster {
        return Err(Refusal::OtherCluster { cluster, epoch });
    }
    // Of two different topologies of one epoch, the first wins.
    if ours.topology != claim.topology && claim.topology.epoch <= epoch {
        return Err(Refusal::OldEpoch { epoch });
    }

    set_topology(state, &claim.topology)
}

/// Decides about the next topology of the ring, in the log of the home group.
pub(super) fn change_ring(state: &mut State, topology: &Topology) -> Result<(), Refusal> {
    let Some(claim) = &state.claim else { return Err(Refusal::NotClaimed) };
    let ours = &claim.topology;
    if ours.cluster != topology.cluster || !state.confirmed {
        return Err(Refusal::NotClaimed);
    }

    // A retry succeeds. Any other change is a compare-and-set on the epoch.
    if ours == topology {
        return Ok(());
    }
    if topology.epoch != ours.epoch + 1 {
        return Err(Refusal::OldEpoch { epoch: ours.epoch });
    }
    if state.group.as_ref().is_none_or(|(group, _)| *group != ours.home) {
        return Err(Refusal::NotHome);
    }

    set_topology(state, topology)
}

/// Checks that this is the home group, whose log orders the versions of the cluster metadata.
pub(super) fn check_home(state: &State) -> Result<(), Refusal> {
    if let Some(claim) = &state.claim
        && let Some((group, _)) = &state.group
        && state.confirmed
        && *group == claim.topology.home
    {
        return Ok(());
    }
    Err(Refusal::NotHome)
}

fn set_topology(state: &mut State, topology: &Topology) -> Result<(), Refusal> {
    rehash(state, &topology.partitioner)?;
    if let Some(claim) = &mut state.claim {
        Arc::make_mut(claim).topology = topology.clone();
    }
    Ok(())
}

/// Prepares for a partitioner under which keys may have other tokens. The group must own the whole
/// ring or none of it, and no move may hide keys. Otherwise a key could get a token that belongs to
/// another group.
fn rehash(state: &mut State, partitioner: &Partitioner) -> Result<(), Refusal> {
    if state.partitioner().hashes_like(partitioner) {
        return Ok(());
    }

    let owns_all = state.claim.as_ref().is_none_or(|claim| claim.owns_all());
    let owns_part = !owns_all && !state.owns_nothing();
    if state.is_hiding() || owns_part {
        return Err(Refusal::NotNow);
    }

    state.dedup.keys.forget_tokens();
    Ok(())
}

/// Makes the cluster's claim on this group final.
pub(super) fn confirm(state: &mut State, cluster: ClusterId) -> Result<(), Refusal> {
    if !is_claimed_by(state, cluster) {
        return Err(Refusal::NotClaimed);
    }
    state.confirmed = true;
    Ok(())
}

/// Removes the cluster's claim on this group, unless the claim is final.
pub(super) fn release(state: &mut State, cluster: ClusterId) -> Result<(), Refusal> {
    if !is_claimed_by(state, cluster) {
        return Err(Refusal::NotClaimed);
    }
    if state.confirmed {
        return Err(Refusal::Confirmed);
    }
    state.claim = None;
    Ok(())
}

fn is_claimed_by(state: &State, cluster: ClusterId) -> bool {
    state.claim.as_ref().is_some_and(|claim| claim.topology.cluster == cluster)
}
