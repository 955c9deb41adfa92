//! Shards with fewer copies than the operator has evidently asked for.
//!
//! `--join` only finds a group that exists, and never changes its members. For example, if m1 has
//! the data of a lone node, and m2 and m3 start empty with the same `--join`, all three accept
//! writes. But only m1 stores them until an operator adds the others.

use std::collections::BTreeMap;

use sagedb_types::http::members::add_command;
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
            Some((listed, replica)) if spare(listed) > spare(all) => {
                let missing = replica.missing_members.iter();
                let commands = missing.map(|url| command_for(node_of(url), group));
                let cure = format!(
                    "Listing replicas does not add them. Start them, and run {}. If you want no \
                     more, correct --join or --replicas of {}.",
                    commands.collect::<Vec<_>>().join(" and "),
                    node_of(&replica.url)
                );
                (listed, cure)
            }
            _ if spare(most_voters) > spare(all) => {
                let command = command_for("URL", group);
                (most_voters, format!("Start more replicas, and add each with {command}."))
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

/// The command that adds a process to a group, in backticks. A node joins all its groups at once.
fn command_for(process: &str, group: &GroupBody) -> String {
    let has_separate_replicas = group.members.iter().any(|url| node_of(url) == url);
    let shard = if has_separate_replicas { Some(&*group.name) } else { None };
    format!("`{}`", add_command(process, shard))
}

/// The most members that a replica's flags ask for, and that replica.
fn longest_list(group: &GroupBody) -> Option<(usize, &ReplicaStatus)> {
    let replica = group.replicas.iter().max_by_key(|replica| replica.listed_members)?;
    Some((replica.listed_members? as usize, replica))
}

/// Processes that wait to be added to groups. Each is reported once, however many groups it lacks.
pub(super) fn non_members(groups: &[GroupBody]) -> Vec<Problem> {
    let mut lacking = BTreeMap::<&str, Vec<&GroupBody>>::new();
    for group in groups {
        for url in group.replicas.iter().flat_map(|replica| &replica.waiting_to_join) {
            let lacked = lacking.entry(node_of(url)).or_default();
            // After a failover, both leaders report the replica for a while.
            if lacked.iter().all(|known| known.name != group.name) {
                lacked.push(group);
            }
        }
    }

    let mut problems = Vec::new();
    for (node, lacked) in lacking {
        let shards = match lacked[..] {
            [group] => format!("shard {}", group.name),
            _ => format!("{} shards", lacked.len()),
        };
        problems.push(Problem {
            id: format!("non-member {node}"),
            severity: Severity::Warning,
            group: lacked[0].name.clone(),
            text: format!("{node} runs, but keeps no copy of {shards}, because it is no member."),
            cure: format!(
                "Run {}, or `sage member replace URL {node}` if it replaces the member at URL. If \
                 you have removed it, stop it.",
                command_for(node, lacked[0])
            ),
        });
    }
    problems
}
