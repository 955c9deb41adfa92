//! The voters of a group, and how many of them it needs.

use std::collections::BTreeSet;

use sagedb_types::http::{GroupBody, Unreachable};

/// What to do about a lost group, if it [can be replaced](can_replace).
pub(super) const SEE_REPLACE: &str =
    "see `sage ring replace`, and \"A shard is lost\" in docs/troubleshoot.md.";

/// Whether any group has a quorum, so that lost ones can be replaced.
pub(super) fn can_replace(groups: &[GroupBody]) -> bool {
    !groups.iter().all(has_lost_quorum)
}

/// The URLs of the voters, as the replica with the latest term knows them.
pub(super) fn voters(group: &GroupBody) -> BTreeSet<&str> {
    let newest = group.replicas.iter().max_by_key(|replica| replica.term);
    let members = newest.into_iter().flat_map(|replica| &replica.members);
    let voters: BTreeSet<&str> =
        members.filter(|member| member.voter).map(|member| &*member.url).collect();
    if voters.is_empty() { group.members.iter().map(|url| &**url).collect() } else { voters }
}

/// The number of voters that a write needs: a majority, or more if `--quorum` asks for more. A
/// `--quorum` beyond all voters is a problem of its own, and not one of replicas that are down.
pub(super) fn needed_voters(group: &GroupBody) -> usize {
    let quorums = group.replicas.iter().map(|replica| replica.quorum as usize);
    let all = voters(group).len();
    quorums.filter(|quorum| *quorum <= all).fold(all / 2 + 1, usize::max)
}

/// How many more voters the group can lose; `None` if it has lost too many.
pub(super) fn spare_voters(group: &GroupBody) -> Option<usize> {
    let mut responding = voters(group);
    for member in &group.unreachable {
        responding.remove(&*member.url);
    }
    responding.len().checked_sub(needed_voters(group))
}

/// The voters that don't respond.
pub(super) fn missing_voters(group: &GroupBody) -> Vec<&Unreachable> {
    let voters = voters(group);
    group.unreachable.iter().filter(|member| voters.contains(&*member.url)).collect()
}

/// Whether the group can't commit a write until some of its voters are back.
pub(crate) fn has_lost_quorum(group: &GroupBody) -> bool {
    spare_voters(group).is_none() && !missing_voters(group).is_empty()
}
