//! Shards with fewer copies than the operator has evidently asked for.
//!
//! `--join` only finds a group that exists, and never changes its members. For example, if m1 has
//! the data of a lone node, and m2 and m3 start empty with the same `--join`, all three accept
//! writes. But only m1 stores them until an operator adds the others.

use std::collections::BTreeMap;

use sagedb_types::http::{GroupBody, Problem, ReplicaStatus, Severity};
use sagedb_types::url::node_of;

use crate::coordinator::operations::problems::voters::voters;

/// Groups that refuse writes, because they have fewer voters than the `--quorum` of their leader.
pub(super) fn too_few_voters(groups: &[GroupBody]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for group in groups {
        let Some(shortage) = group.replicas.iter().find_map(ReplicaStatus::write_refusal) else {
            continue;
        };

        let name = &group.name;
        problems.push(Problem {
            id: format!("too-few-voters {name}"),
            severity: Severity::Critical,
            group: name.clone(),
            text: format!("Shard {name} has too few replicas for --quorum, and only serves reads."),
            cure: format!("Its leader reports: {shortage}."),
        });
    }
    problems
}

/// Groups that survive fewer failures than another group, or than the flags of a member ask for.
///
/// Failures are compared, not numbers of replicas, because a list is often too long by one: it
/// names a replaced member, or one member by two addresses.
pub(super) fn fewer_replicas(groups: &[GroupBody]) -> Vec<Problem> {
    let spare = |voters: usize| voters.saturating_sub(1) / 2;
    let most_voters = groups.iter().map(|group| voters(group).len()).max().unwrap_or_default();

    let mut problems = Vec::new();
    for group in groups {
        let all = voters(group).len();
        let (wanted, cure) = match longest_list(group) {
            Some((listed, node)) if spare(listed) > spare(all) => {
                let cure = format!(
                    "Add replicas with `sage member add`: listing them is not enough. If you want \
                     no more, correct --join or --replicas of {node}."
                );
                (listed, cure)
            }
            _ if spare(most_voters) > spare(all) => {
                (most_voters, "Add replicas with `sage member add`.".to_owned())
            }
            _ => continue,
        };

        let name = &group.name;
        let replicas = if all == 1 { "1 replica" } else { &format!("{all} replicas") };
        problems.push(Problem {
            id: format!("fewer-replicas {name}"),
            severity: Severity::Warning,
            group: name.clone(),
            text: format!(
                "Shard {name} has {replicas} instead of {wanted}, and survives fewer failures."
            ),
            cure,
        });
    }
    problems
}

/// The most members that a replica's flags ask for, and the process of that replica.
fn longest_list(group: &GroupBody) -> Option<(usize, &str)> {
    let lists = group.replicas.iter().filter_map(|replica| {
        let listed = replica.listed_members?;
        Some((listed as usize, node_of(&replica.url)))
    });
    lists.max()
}

/// Processes that wait to be added to groups. Each is reported once, however many groups it lacks.
pub(super) fn non_members(groups: &[GroupBody]) -> Vec<Problem> {
    let mut lacking = BTreeMap::<&str, Vec<&str>>::new();
    for group in groups {
        for url in group.replicas.iter().flat_map(|replica| &replica.waiting_to_join) {
            let names = lacking.entry(node_of(url)).or_default();
            // After a failover, both leaders report the replica for a while.
            if !names.contains(&&*group.name) {
                names.push(&group.name);
            }
        }
    }

    let mut problems = Vec::new();
    for (node, names) in lacking {
        let shards = match names[..] {
            [name] => format!("shard {name}"),
            _ => format!("{} shards", names.len()),
        };
        problems.push(Problem {
            id: format!("non-member {node}"),
            severity: Severity::Warning,
            group: names[0].to_owned(),
            text: format!("{node} runs, but keeps no copy of {shards}, because it is no member."),
            cure: format!(
                "Run `sage member add {node}`, or `sage member replace` if it replaces a member. \
                 If you have removed it, stop it."
            ),
        });
    }
    problems
}
