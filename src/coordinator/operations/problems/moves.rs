//! Moves that can't go on, because their target has no capacity for more keys.

use sagedb_base::limits::memory_for_moves;
use sagedb_types::http::{GroupBody, Problem, ReplicaStatus, Role, Severity};
use sagedb_types::url::node_of;

/// Why a leader refuses the keys of a move, if it does.
pub(crate) fn lack_of_capacity(leader: &ReplicaStatus) -> Option<String> {
    let node = node_of(&leader.url);
    if leader.disk_full {
        return Some(format!("the disk of {node} is nearly full"));
    }

    let max = leader.max_memory?;
    let limit = if leader.evicts { max } else { memory_for_moves(max) };
    if leader.memory <= limit {
        return None;
    }
    Some(format!("{node} uses {}% of its memory limit", leader.memory_percent()?))
}

/// The problem of a group that should get more keys, if it has no capacity for them.
pub(crate) fn stalled_move(target: &GroupBody) -> Option<Problem> {
    let name = &target.name;
    let leader = target.replicas.iter().find(|replica| replica.role == Role::Leader)?;
    let reason = lack_of_capacity(leader)?;

    Some(Problem {
        id: format!("move {name}"),
        severity: Severity::Warning,
        group: name.clone(),
        text: format!("Keys can't move to shard {name}, because {reason}."),
        cure: "Delete keys, or give that node more capacity. The move then resumes by itself."
            .into(),
    })
}
