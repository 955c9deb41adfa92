//! Decides what a coordinator does next about its ring. The protocol is described in [`super`].
//!
//! [`next_claim_step`] does no I/O. It looks at the claims that the groups have reported, and takes
//! the first case that applies:
//!
//! 1. A group has a confirmed topology that is new to this coordinator: serve it.
//! 2. An unfinished ring can't succeed: release its groups.
//! 3. A ring is being served: claim those of its groups that lack the current topology.
//! 4. No group has a claim: begin a new ring.
//! 5. A ring is unfinished: complete it.

use sagedb_base::limits::VNODES_DEFAULT;
use sagedb_base::small::SmallMap;
use sagedb_protocol::command::{Action, Outcome, Refusal};
use sagedb_protocol::peer::Identity;
use sagedb_types::ids::ClusterId;
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::topology::{Group, Topology};

use crate::coordinator::discovery::claiming::view::ClaimView;
use crate::coordinator::reports::Reports;
use crate::coordinator::topology;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ClaimStep {
    /// Poll the members again. The string says what is missing.
    Wait(String),
    /// As [`ClaimStep::Wait`], but only an operator can solve the problem.
    Refuse(String),
    /// This ring appears dead. Poll again before releasing it: replies from different times can
    /// make a claim in progress appear dead.
    Suspect(ClusterId),
    /// Serve this topology, which is active.
    Serve(Topology),
    /// Send these proposals for a ring in order, as long as [`judge_claim`] allows it. Then poll
    /// again.
    Propose(ClusterId, Vec<ClaimProposal>),
    Idle,
}

/// A change of one group's claim.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ClaimProposal {
    pub(crate) group: Group,
    pub(crate) action: Action,
}

/// What the outcome of a proposal means for those after it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ClaimVerdict {
    Continue,
    /// The state of the groups has changed. Poll again.
    AskAgain,
    /// The group refuses the claim, for this reason.
    Refused(String),
}

pub(crate) fn judge_claim(proposal: &ClaimProposal, outcome: &Outcome) -> ClaimVerdict {
    let releases = matches!(proposal.action, Action::Release { .. });
    match outcome {
        Outcome::Done => ClaimVerdict::Continue,
        // The claim was gone already.
        Outcome::Refused(Refusal::NotClaimed | Refusal::OtherCluster { .. }) if releases => {
            ClaimVerdict::Continue
        }
        Outcome::Refused(refusal @ Refusal::ForeignKeys { .. }) => {
            ClaimVerdict::Refused(format!("shard {}: {refusal}", proposal.group.name))
        }
        _ => ClaimVerdict::AskAgain,
    }
}

/// Decides the next step. Serving an active ring comes first, then releasing a dead one, and then
/// claiming groups.
pub(crate) fn next_claim_step(view: &ClaimView) -> ClaimStep {
    let reports = view.reports();

    // The newest topology of each active ring, and the rings that are only claimed.
    let mut active = SmallMap::new();
    let mut claimed = SmallMap::new();
    for group in reports.values() {
        let Some(topology) = group.claim.as_ref().map(|claim| &claim.topology) else { continue };
        if let Err(reason) = topology::check(topology) {
            let group = group.label();
            return ClaimStep::Refuse(format!("the claim of shard {group} is invalid: {reason}"));
        }

        let rings = if group.confirmed { &mut active } else { &mut claimed };
        let newest = rings.entry(topology.cluster).or_insert(topology);
        if topology.epoch > newest.epoch {
            *newest = topology;
        }
    }

    if let Some(step) = adopt(view, &active, &reports) {
        return step;
    }

    // One confirmed copy makes a ring active, even if other groups only have its claim so far.
    let served = view.served.as_ref().map(|served| served.cluster);
    claimed.retain(|cluster, _| !active.contains_key(cluster) && Some(*cluster) != served);
    if let Some(dead) = claimed.values().find(|topology| is_dead(view, topology, &reports)) {
        return release(view, dead, &reports);
    }

    match &view.served {
        Some(served) => claim(served, &reports, |group| can_join(group, served, &reports)),
        None if claimed.is_empty() => begin(view, &reports),
        None => resume(claimed.values(), &reports),
    }
}

/// Adopts an active ring, or a newer topology of the one that is served. `None` if there is none.
fn adopt(
    view: &ClaimView,
    active: &SmallMap<ClusterId, &Topology>,
    reports: &Reports,
) -> Option<ClaimStep> {
    let mut rings: Vec<&Topology> = active.values().copied().collect();
    if let Some(served) = &view.served {
        rings.retain(|ring| ring.cluster == served.cluster && ring.epoch > served.epoch);
    } else if !rings.is_empty() {
        rings = view.candidates(&rings, reports);
        if rings.is_empty() {
            let reason = "the replicas of this node are opening their data";
            return Some(ClaimStep::Wait(reason.into()));
        }

        if let [ring] = rings[..]
            && let Some(silent) = view.doubt(ring, reports)
        {
            return Some(ClaimStep::Wait(format!(
                "cluster {} lacks most addresses in --shards, and {silent} does not answer; start \
                 that replica, or remove it from --shards",
                ring.cluster
            )));
        }
    }

    match rings[..] {
        [] => None,
        [ring] => Some(ClaimStep::Serve(ring.clone())),
        _ => {
            let name = |ring: &&Topology| format!("{} ({})", ring.cluster, names(ring));
            let rings = rings.iter().map(name).collect::<Vec<_>>().join(" and ");
            Some(ClaimStep::Refuse(format!(
                "the shards belong to more than one ring: {rings}; list the shards of one ring only"
            )))
        }
    }
}

/// Whether a group of the adopted ring can get its claim now. It can't if it has no leader, belongs
/// to another active ring, or has keys but no claim.
fn can_join(group: &Group, served: &Topology, reports: &Reports) -> bool {
    let Some(report) = reports.get(&group.id) else { return false };
    report.leader.is_some()
        && (!report.confirmed || report.cluster() == Some(served.cluster))
        && (report.claim.is_some() || report.keys == 0)
}

/// Whether an unfinished claim can't succeed.
fn is_dead(view: &ClaimView, topology: &Topology, reports: &Reports) -> bool {
    // Whether the home group of a ring holds its claim; `None` if that group has not answered.
    let home_holds = |topology: &Topology| {
        let home = topology.home().and_then(|home| reports.get(&home.id))?;
        Some(home.cluster() == Some(topology.cluster))
    };

    // Whether a group belongs to another ring that can succeed, or has.
    let is_taken = |group: &Identity| {
        let Some(claim) = &group.claim else { return false };
        let other = &claim.topology;
        other.cluster != topology.cluster && (group.confirmed || home_holds(other) == Some(true))
    };

    let refused = view.refused.as_ref().is_some_and(|refused| refused.cluster == topology.cluster);
    let mut members = topology.groups.iter().filter_map(|group| reports.get(&group.id));
    match home_holds(topology) {
        None => false,
        Some(false) => true,
        Some(true) => refused || members.any(is_taken),
    }
}

/// Releases a dead ring: first at its home group, which decides whether it is dead.
fn release(view: &ClaimView, topology: &Topology, reports: &Reports) -> ClaimStep {
    let cluster = topology.cluster;
    let refused = view.refused.as_ref().is_some_and(|refused| refused.cluster == cluster);
    if !refused && view.suspect != Some(cluster) {
        return ClaimStep::Suspect(cluster);
    }

    // Only a new ring is released, and in a new ring the first group is the home group. That group
    // gets `Release` even if it seems to hold no claim.
    let holds = |group: &Group| reports.get(&group.id).and_then(Identity::cluster);
    let holders = topology.groups.iter().enumerate();
    let holders = holders.filter(|(at, group)| *at == 0 || holds(group) == Some(cluster));
    let proposals = holders.map(|(_, group)| ClaimProposal {
        group: group.clone(),
        action: Action::Release { cluster },
    });
    ClaimStep::Propose(cluster, proposals.collect())
}

/// Claims the open groups of a ring that have no claim for it, and then confirms all claims.
///
/// The home group of an unfinished ring holds its claim, so it is never claimed twice.
fn claim(topology: &Topology, reports: &Reports, is_open: impl Fn(&Group) -> bool) -> ClaimStep {
    let cluster = topology.cluster;
    let has_claim = |group: &Group| {
        let Some(report) = reports.get(&group.id) else { return false };
        let Some(claim) = &report.claim else { return false };
        claim.topology.cluster == cluster && claim.topology.epoch >= topology.epoch
    };
    let is_confirmed = |group: &Group| {
        has_claim(group) && reports.get(&group.id).is_some_and(|group| group.confirmed)
    };

    let unconfirmed = topology.groups.iter().filter(|group| is_open(group) && !is_confirmed(group));
    let unconfirmed: Vec<&Group> = unconfirmed.collect();
    if unconfirmed.is_empty() {
        return ClaimStep::Idle;
    }

    let claims = topology::claims(topology)
        .filter(|(group, _)| is_open(group) && !has_claim(group))
        .map(|(group, claim)| (group, Action::Claim(Box::new(claim))));
    let confirms = unconfirmed.into_iter().map(|group| (group, Action::Confirm { cluster }));
    let proposals = claims.chain(confirms);
    let proposals = proposals.map(|(group, action)| ClaimProposal { group: group.clone(), action });
    ClaimStep::Propose(cluster, proposals.collect())
}

/// Continues an unfinished claim whose groups all answer.
fn resume<'a>(rings: impl Iterator<Item = &'a &'a Topology>, reports: &Reports) -> ClaimStep {
    let mut waiting = ClaimStep::Idle;
    for topology in rings {
        let Some(missing) = topology.groups.iter().find(|group| !reports.contains_key(&group.id))
        else {
            return claim(topology, reports, |_| true);
        };
        waiting = ClaimStep::Wait(format!(
            "the claim of ring {} is unfinished, and shard {} ({}) does not answer",
            topology.cluster,
            missing.name,
            missing.urls.join(", ")
        ));
    }
    waiting
}

/// Claims a new ring, once all given groups are known and have formed.
fn begin(view: &ClaimView, reports: &Reports) -> ClaimStep {
    if view.given.is_empty() {
        return ClaimStep::Refuse("no shards are given; use --shards URL,URL".into());
    }
    if let Some(missing) = view.unresolved(reports) {
        return ClaimStep::Wait(missing);
    }
    if view.only_joins {
        let reason = "the shards of this node wait to be added to a ring; --into names one";
        return ClaimStep::Wait(reason.into());
    }

    let mut members = Vec::new();
    for (id, group) in reports.iter().filter(|(_, group)| view.is_given(group)) {
        let (Some(name), Some(_)) = (&group.name, &group.leader) else {
            return ClaimStep::Wait(format!(
                "shard {} has no leader at {}: {}",
                group.label(),
                group.member.url,
                group.forming_reason()
            ));
        };
        let urls = group.members.iter().map(|member| member.url.clone()).collect();
        members.push(Group { id: *id, name: name.clone(), urls, leaving: false });
    }

    let partitioner =
        view.partitioner.clone().unwrap_or(Partitioner::Sha256 { vnodes: VNODES_DEFAULT });
    match (topology::first_topology(members, view.new_cluster, &partitioner), &view.refused) {
        (Err(reason), _) => ClaimStep::Refuse(reason),
        (Ok(_), Some(refused)) => ClaimStep::Wait(refused.reason.clone()),
        (Ok(topology), None) => claim(&topology, reports, |_| true),
    }
}

fn names(topology: &Topology) -> String {
    let names: Vec<&str> = topology.groups.iter().map(|group| group.name.as_str()).collect();
    names.join(", ")
}
