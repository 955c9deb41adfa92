//! Moves that can't go on, because their target has no capacity for more keys.

use sagedb_types::http::{GroupBody, Problem, ReplicaStatus, Role, Severity};
use sagedb_types::url::node_of;

/// Why a leader refuses the keys of a move, if it does.
pub(crate) fn lack_of_capacity(leader: &ReplicaStatus) -> Option<String> {
    let node = node_of(&leader.url);
    if leader.disk_full {
        return Some(format!("the disk of {node} is nearly full"));
    }

    let percent = leader.memory_percent().filter(|_| leader.refuses_move)?;
    Some(format!("{node} uses {percent}% of its memory limit"))
}

/// The problem of a group that should get more keys, if it has no capacity for them.
pub(crate) fn stalled_move(target: &GroupBody) -> Option<Problem> {
    let name = &target.name;
    let leader = target.replicas.iter().find(|replica| replica.role == Role::Leader)?;
    let reason = lack_of_capacity(leader)?;
    let remedy = if leader.disk_full {
        "free some disk space"
    } else {
        "restart with a higher --max-memory"
    };

    Some(Problem {
        id: format!("move {name}"),
        severity: Severity::Warning,
        group: name.clone(),
        text: format!("Keys can't move to shard {name}, because {reason}."),
        cure: format!("Delete keys, or {remedy}. The move then resumes by itself."),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_counts_even_if_the_memory_is_below_the_limit_between_two_attempts() {
        let mut leader =
            ReplicaStatus { memory: 89, max_memory: Some(100), ..ReplicaStatus::default() };
        assert_eq!(lack_of_capacity(&leader), None);

        leader.refuses_move = true;
        assert!(lack_of_capacity(&leader).is_some_and(|reason| reason.contains("89%")));
    }
}
