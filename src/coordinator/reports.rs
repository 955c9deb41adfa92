//! Combines what the members of each group report about it.
//!
//! Reports may be stale, because followers lag and a deposed leader may not know it yet. Each was
//! true of its group at some time, and all decisions must be safe under that assumption.

use sagedb_base::limits::MEMBERS_MAX;
use sagedb_base::small::{self, SmallMap};
use sagedb_protocol::peer::Identity;
use sagedb_types::ids::GroupId;
use sagedb_types::ring::hash::HashRange;
use sagedb_types::ring::ranges::union;
use sagedb_types::ring::topology::{Claim, Member};

/// Where Redis clients reach a node, by its own report.
#[derive(Debug)]
pub(super) struct Announced {
    pub(super) url: String,
    pub(super) sentinel_port: Option<u16>,
}

/// The state of each group, as its best-informed member describes it.
pub(crate) type Reports = SmallMap<GroupId, Identity>;

/// Combines the reports of members into one report for each group.
pub(crate) fn combine<'a>(members: impl IntoIterator<Item = &'a Identity>) -> Reports {
    let mut groups: SmallMap<GroupId, Vec<&Identity>> = SmallMap::new();
    for member in members {
        if let Some(group) = member.group {
            groups.entry(group).or_default().push(member);
        }
    }
    groups.into_iter().map(|(id, members)| (id, combine_group(&members))).collect()
}

/// The best report of one group, with the leader that most members name.
fn combine_group(reports: &[&Identity]) -> Identity {
    // A confirmed claim is final. So a member that knows one is right, and the newest one counts.
    // Otherwise, the member that has applied most counts, and then the leader.
    let weight = |report: &&&Identity| {
        let claim = report.claim.as_ref().map(|claim| (claim.topology.epoch, claim.owner_since));
        let leads = report.leader.as_ref() == Some(&report.member);
        let confirmed_claim = if report.confirmed { claim } else { None };
        (report.confirmed, confirmed_claim, report.applied, leads, claim)
    };
    let best = reports.iter().max_by_key(weight).expect("a shard has a report");

    let mut members = best.members.clone();
    if members.is_empty() {
        members = reports.iter().map(|report| report.member.clone()).collect();
    }
    small::sort_by(&mut members, |a, b| a.url.cmp(&b.url).then(a.node.cmp(&b.node)));
    members.truncate(MEMBERS_MAX);

    // For each leader: how many members name it, and, to break ties, whether it names itself.
    let mut votes: SmallMap<&Member, (usize, bool)> = SmallMap::new();
    for report in reports {
        if let Some(leader) = &report.leader {
            let (count, names_itself) = votes.entry(leader).or_default();
            *count += 1;
            *names_itself |= *leader == report.member;
        }
    }
    let leader = votes.into_iter().max_by_key(|(_, vote)| *vote);
    let leader = leader.map(|(leader, _)| leader.clone());

    // Only the leader knows which transactions their coordinators have renewed, and only it can
    // unlock their keys. Recovery relies on a claim that is not older than this list.
    let mut combined = Identity { members, leader, ..(*best).clone() };
    let epoch = |report: &Identity| report.claim.as_ref().map(|claim| claim.topology.epoch);
    let of_leader = reports.iter().find(|report| Some(&report.member) == combined.leader.as_ref());
    combined.old_txns.prepared = match of_leader {
        Some(report) if epoch(report) <= epoch(best) => report.old_txns.prepared.clone(),
        _ => Vec::new(),
    };

    // Only the leader's `--quorum` decides about writes.
    combined.voter_shortage = of_leader.and_then(|report| report.voter_shortage.clone());
    combined
}

/// The ranges whose keys a group stores, although it may have handed some of them over.
pub(crate) fn ranges_with_keys(report: &Identity, claim: &Claim) -> Vec<HashRange> {
    let mut ranges = claim.owned.clone();
    for handed in &report.moves.handed_over {
        ranges = union(&ranges, &handed.ranges.0);
    }
    union(&ranges, &report.moves.to_delete.0)
}
