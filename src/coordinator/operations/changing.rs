//! `/ring`: adds and removes groups, and shows the progress. [`crate::coordinator::discovery`]
//! moves the keys.
//!
//! A change is a compare-and-set on the topology. [`change`] computes the next topology from the
//! current one, and proposes it to the home group. If another change came first, the home group
//! refuses, and [`change`] starts again from the newer topology.
//!
//! The request doesn't wait for keys to move. A client follows the moves with [`show`], which asks
//! the leaders of all groups.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sagedb_base::limits::{ASK_TIMEOUT, ROUTE_PAUSE_MAX};
use sagedb_base::logs::Waiting;
use sagedb_base::runtime::join_all;
use sagedb_protocol::command::{Action, Outcome, Refusal};
use sagedb_protocol::peer::Identity;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::http::ring::{RingBody, RingChange, RingGroup, RingMove, ShardingAdvice};
use sagedb_types::ids::GroupId;
use sagedb_types::ring::ranges::are_same;
use sagedb_types::ring::topology::{Claim, Group, Topology};
use sagedb_types::timeouts::distance;
use sagedb_types::timeouts::slow_disks::request_timeout;
use tokio::time::sleep;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::operations::activity;
use crate::coordinator::operations::cluster_status::status;
use crate::coordinator::operations::problems::moves::lack_of_capacity;
use crate::coordinator::reports::{Reports, combine, ranges_with_keys};
use crate::coordinator::ring::{Ring, share, width};
use crate::coordinator::ring_snapshot::RingSnapshot;
use crate::coordinator::topology::{next_topology, with_slots};
use crate::retry::RequestKind;
use crate::retry::call::ReadAdvice;

/// The pause before new groups try again to join the ring.
const JOIN_PAUSE: Duration = Duration::from_secs(1);

/// Shows the groups, the moves in progress, and whether rebalancing is complete.
pub(crate) async fn show(dispatcher: &Dispatcher, deadline: Deadline) -> Result<RingBody, Error> {
    // A new cluster has no ring for a moment, so wait for one, for up to half of the time.
    let active = dispatcher.ring.active_by(deadline.at_most(deadline.left() / 2)).await?;
    Ok(show_since(dispatcher, &active, &active.topology, deadline).await)
}

/// As [`show`], for `known` or a newer topology.
async fn show_since(
    dispatcher: &Dispatcher,
    active: &RingSnapshot,
    known: &Topology,
    deadline: Deadline,
) -> RingBody {
    let reports = ask_leaders(dispatcher, active, deadline).await;

    // The leaders may know a later topology than this coordinator.
    let newer = reports.values().filter_map(|report| Some(&report.claim.as_ref()?.topology));
    let newer =
        newer.filter(|topology| topology.cluster == known.cluster && topology.epoch > known.epoch);
    let newest = newer.max_by_key(|topology| topology.epoch).unwrap_or(known);

    let full = full_targets(dispatcher, active, &reports, deadline).await;
    let mut body = body(newest, &reports, &full);
    if newest.groups.len() == 1 && reports.contains_key(&newest.home) {
        let advice = advice(dispatcher, newest, deadline.at_most(deadline.left() / 2)).await;
        body.advice = advice.ok().filter(|advice| *advice != ShardingAdvice::default());
    }
    body
}

async fn advice(
    dispatcher: &Dispatcher,
    topology: &Topology,
    deadline: Deadline,
) -> Result<ShardingAdvice, Error> {
    let ring = dispatcher.ring.active()?;
    let home = ring.group(topology.home);
    let home = home.ok_or_else(|| Error::unavailable("the ring has no home shard"))?;
    dispatcher.send(home, &ReadAdvice, deadline).await
}

/// Changes the topology, unless that has happened already.
pub(crate) async fn change(
    dispatcher: &Dispatcher,
    change: &RingChange,
    deadline: Deadline,
) -> Result<RingBody, Error> {
    let mut active = dispatcher.ring.active_by(deadline.at_most(deadline.left() / 2)).await?;

    // Catch up with the home group first. Whether a change is possible, or needed, may depend on a
    // change that was just acknowledged.
    if let Some(leader) = active.group(active.topology.home).and_then(|home| home.leader())
        && let Ok(home) =
            dispatcher.identify(&leader.url, deadline.at_most(distance::timeout(ASK_TIMEOUT))).await
        && let Some(claim) = home.claim
        && claim.topology.cluster == active.topology.cluster
    {
        while active.topology.epoch < claim.topology.epoch {
            active = dispatcher.ring.refresh(&active, ROUTE_PAUSE_MAX, deadline).await?;
        }
    }

    loop {
        let Some(next) = plan_change(dispatcher, &active.topology, change, deadline).await? else {
            return Ok(show_since(dispatcher, &active, &active.topology, deadline).await);
        };

        let home = active.group(active.topology.home);
        let home = home.ok_or_else(|| Error::unavailable("the ring has no home shard"))?;
        let action = || Action::ChangeRing(Box::new(next.clone()));
        // Not retried: a concurrent request may have reverted the change.
        match dispatcher.propose(home, RequestKind::Write, &action, deadline).await? {
            (_, Outcome::Done) => {
                dispatcher.ring.doubt(&active);
                return Ok(show_since(dispatcher, &active, &next, deadline).await);
            }
            // A concurrent request has changed the ring, or the last move has not ended.
            (
                _,
                Outcome::Refused(Refusal::OldEpoch { .. } | Refusal::NotHome | Refusal::NotNow),
            ) => {
                active = dispatcher.ring.refresh(&active, ROUTE_PAUSE_MAX, deadline).await?;
            }
            (_, other) => return Err(refused(format!("{other:?}"))),
        }
    }
}

fn refused(reason: String) -> Error {
    Error::ChangeRefused { reason }
}

/// The topology after a change; `None` if it would be the same.
async fn plan_change(
    dispatcher: &Dispatcher,
    topology: &Topology,
    change: &RingChange,
    deadline: Deadline,
) -> Result<Option<Topology>, Error> {
    // `None` unless the ring uses slots.
    let mut rules = topology.partitioner.rules().map(<[_]>::to_vec);
    let mut groups = topology.groups.clone();

    match change {
        RingChange::Add { urls, force } => {
            for url in urls {
                let added = dispatcher.identify(url, deadline.at_most(deadline.left() / 2)).await;
                let added = added.map_err(|reason| {
                    Error::unavailable(format!("{url} does not respond: {reason}"))
                })?;
                let group = new_group(topology, url, added.clone()).map_err(refused)?;
                check_level(dispatcher, topology, &added, deadline).await?;
                update_partitioner(dispatcher, topology, &added, deadline).await?;

                // Adding a group that is leaving cancels its removal.
                match groups.iter_mut().find(|known| known.id == group.id) {
                    Some(known) => known.leaving = false,
                    None => groups.push(group),
                }
            }

            if topology.groups.len() == 1 && groups.len() > 1 && !force {
                check_queues(&advice(dispatcher, topology, deadline).await?, urls)?;
            }
        }
        RingChange::Remove(name) => {
            for group in groups.iter_mut().filter(|group| group.name == *name) {
                group.leaving = true;
            }
        }
        RingChange::UseSlots => _ = rules.get_or_insert_default(),
        RingChange::Colocate(rule) => {
            let rules = rules.get_or_insert_default();
            if !rules.contains(rule) {
                rules.push(rule.clone());
            }
        }
        RingChange::Uncolocate(rule) => {
            if let Some(rules) = &mut rules {
                rules.retain(|other| other != rule);
            }
        }
    }

    let next = match rules {
        Some(rules) if topology.partitioner.rules() != Some(&rules) => with_slots(topology, rules),
        _ if groups == topology.groups => return Ok(None),
        _ => next_topology(topology, groups),
    };
    next.map(Some).map_err(refused)
}

/// Refuses the second group while a queue library lacks its rule, which couldn't be added later.
fn check_queues(advice: &ShardingAdvice, urls: &[String]) -> Result<(), Error> {
    if advice.queues.is_empty() {
        return Ok(());
    }

    let libraries = advice.queues.keys().map(String::as_str).collect::<Vec<_>>().join(" and ");
    let mut commands = Vec::new();
    for rule in &advice.conflicts {
        commands.push(format!("`sage ring colocate --remove '{rule}'`"));
    }
    for rule in advice.queues.values() {
        commands.push(format!("`sage ring colocate '{rule}'`"));
    }

    Err(refused(format!(
        "no hash tag or colocation rule keeps the keys of {libraries} together, so a second shard \
         can slow down or stop their queues; rules can be changed only now, with {}; to go on \
         without them, run `sage ring add --force {}`",
        commands.join(" and "),
        urls.join(",")
    )))
}

/// Refuses a group that uses a newer protocol than the cluster. It would prevent a rollback.
async fn check_level(
    dispatcher: &Dispatcher,
    topology: &Topology,
    added: &Identity,
    deadline: Deadline,
) -> Result<(), Error> {
    let ring = dispatcher.ring.active()?;
    let Some(home) = ring.group(topology.home) else { return Ok(()) };
    if added.level <= home.level() {
        return Ok(());
    }

    // The last report may be older than the end of the upgrade.
    let Some(leader) = home.leader() else {
        return Err(Error::unavailable("the home shard has no leader"));
    };
    let home = dispatcher.identify(&leader.url, deadline).await.map_err(Error::unavailable)?;

    if added.level <= home.level {
        return Ok(());
    }
    Err(refused(format!(
        "shard {} would prevent a rollback of the last upgrade; run `sage cluster finalize` first",
        added.label()
    )))
}

/// Tells a group that has left the ring how keys are hashed now, before it joins again. So the
/// source and the target of a move always agree on the keys of a range.
async fn update_partitioner(
    dispatcher: &Dispatcher,
    topology: &Topology,
    report: &Identity,
    deadline: Deadline,
) -> Result<(), Error> {
    let (Some(id), Some(old)) = (report.group, &report.claim) else { return Ok(()) };
    if old.topology.partitioner.hashes_like(&topology.partitioner) {
        return Ok(());
    }

    let claim = Claim { topology: topology.clone(), owned: Vec::new(), owner_since: 0 };
    let action = || Action::Claim(Box::new(claim.clone()));
    let group = GroupView::of(id, report);
    match dispatcher.propose(&group, RequestKind::IdempotentWrite, &action, deadline).await? {
        (_, Outcome::Done) => Ok(()),
        _ => {
            Err(refused(format!("shard {} is still deleting its old keys; try again", group.name)))
        }
    }
}

/// Adds the groups of these replicas to the ring, except those that have been in one before.
pub(crate) async fn join(dispatcher: Arc<Dispatcher>, mut urls: Vec<String>) {
    let mut log = Waiting::since(host::now());
    while !urls.is_empty() {
        // A URL stays in the list until its replica reports a claim.
        let mut left = Vec::new();
        let mut ready = BTreeMap::new();
        for url in urls {
            let deadline = Deadline::after(request_timeout());
            match dispatcher.identify(&url, deadline).await {
                Ok(replica) if replica.claim.is_some() => continue,
                // The other groups don't wait for one that can't form.
                Ok(replica) if replica.leader.is_some() => {
                    ready.insert(replica.label(), url.clone());
                }
                Ok(_) | Err(_) => {}
            }
            left.push(url);
        }

        // The new groups may be meant to replace one that is lost.
        if !ready.is_empty()
            && let Err(outage) = check_all_lead(&dispatcher).await
        {
            if log.admit(host::now(), &outage) {
                tracing::info!("waiting to join the ring, or for `sage ring replace`: {outage}");
            }
        } else if !ready.is_empty() {
            // All at once, so that keys move only once.
            let add = RingChange::Add { urls: ready.values().cloned().collect(), force: false };
            let deadline = Deadline::after(request_timeout());
            match change(&dispatcher, &add, deadline).await {
                // Only an operator can help, so the status of the cluster shows the reason, too.
                Err(Error::ChangeRefused { reason }) => {
                    if log.admit(host::now(), &reason) {
                        tracing::warn!("waiting to join the ring, because {reason}");
                    }
                    let refused = ready.into_keys().take(1).map(|name| (name, reason.clone()));
                    activity::exchange(&dispatcher, refused.collect(), deadline).await;
                }
                Err(error) => {
                    if log.admit(host::now(), &error.to_string()) {
                        tracing::info!(%error, "waiting to join the ring");
                    }
                }
                Ok(_) => {}
            }
        }

        urls = left;
        sleep(JOIN_PAUSE).await;
    }
}

/// Fails unless the leader of each group answers now. A known leader is not enough: its machine may
/// have fallen silent, which takes a while to notice.
async fn check_all_lead(dispatcher: &Dispatcher) -> Result<(), String> {
    let ring = dispatcher.ring.active_by(Deadline::after(request_timeout())).await;
    let ring = ring.map_err(|error| error.to_string())?;
    let reports = ask_leaders(dispatcher, &ring, Deadline::after(request_timeout())).await;

    let has_leader = |id: &GroupId| reports.get(id).is_some_and(|report| report.leader.is_some());
    match ring.groups.iter().find(|group| !has_leader(&group.id)) {
        Some(group) => Err(format!("no leader of {} responds", group.name)),
        None => Ok(()),
    }
}

/// The group of the replica at a URL, as a new group of the ring, or why it can't join.
fn new_group(topology: &Topology, url: &str, replica: Identity) -> Result<Group, String> {
    let (Some(id), Some(name)) = (replica.group, replica.name.clone()) else {
        return Err(format!("the shard at {url} has not formed yet: {}", replica.forming_reason()));
    };
    if replica.leader.is_none() {
        return Err(format!("shard {name} at {url} has no leader; start most of its replicas"));
    }

    if topology.group(id).is_none() {
        if let Some(claim) = &replica.claim
            && claim.topology.cluster != topology.cluster
        {
            return Err(format!("shard {name} at {url} belongs to another ring"));
        }

        // A group that has left this ring may still be deleting keys that it has handed over.
        let gave_all = replica.claim.is_some_and(|claim| claim.owned.is_empty());
        if replica.keys > 0 && !gave_all {
            let keys = replica.keys;
            return Err(format!(
                "shard {name} at {url} holds {keys} keys; only empty shards can join"
            ));
        }
    }

    let urls = replica.members.into_iter().map(|member| member.url).collect();
    Ok(Group { id, name, urls, leaving: false })
}

/// Asks the leaders of all groups. Those that don't answer are left out.
pub(crate) async fn ask_leaders(
    dispatcher: &Dispatcher,
    active: &RingSnapshot,
    deadline: Deadline,
) -> Reports {
    let deadline = deadline.at_most(deadline.left() / 2);
    let answers = active.groups.iter().map(async |group| {
        let leader = group.leader()?;
        dispatcher.identify(&leader.url, deadline).await.ok()
    });
    combine(join_all(answers).await.iter().flatten())
}

/// The groups that should receive keys but lack the capacity, each with the reason.
async fn full_targets(
    dispatcher: &Dispatcher,
    active: &RingSnapshot,
    reports: &Reports,
    deadline: Deadline,
) -> Vec<String> {
    let copies =
        |group: &GroupId| reports.get(group).is_some_and(|report| report.moves.incoming.is_some());
    let targets = active.groups.iter().filter(|group| copies(&group.id)).map(async |group| {
        let status = status(dispatcher, group, group.leader()?, deadline).await.ok()?;
        Some(format!("{} ({})", group.name, lack_of_capacity(&status)?))
    });
    join_all(targets).await.into_iter().flatten().collect()
}

/// The response of `/ring`. `full` names the targets that lack capacity.
fn body(topology: &Topology, reports: &Reports, full: &[String]) -> RingBody {
    let planned = Ring::of(topology);
    let name = |id| match topology.group(id) {
        Some(group) => group.name.clone(),
        None => id.to_string(),
    };

    let groups = topology.groups.iter().enumerate().map(|(at, group)| {
        let report = reports.get(&group.id);
        let claim = report.and_then(|report| report.claim.as_ref());
        RingGroup {
            name: group.name.clone(),
            share: claim.map(|claim| share(&claim.owned)),
            planned: planned.share_of(at),
            keys: report.map(|report| report.keys),
            leaving: group.leaving,
        }
    });

    let moves = reports.iter().filter_map(|(id, target)| {
        let incoming = target.moves.incoming.as_ref()?;

        // The total is an estimate. It assumes that the source's keys are spread evenly over its
        // ranges.
        let source = reports.get(&incoming.source);
        let ranges =
            source.and_then(|report| Some(ranges_with_keys(report, report.claim.as_ref()?)));
        let with_keys = width(&ranges.unwrap_or_default()) >> 32;
        let keys = source.map_or(0, |source| u128::from(source.keys));
        let total = keys * (width(&incoming.ranges.0) >> 32) / with_keys.max(1);

        Some(RingMove {
            from: match (source, target.replacements.restoring()) {
                (None, Some(lost)) => format!("the backup of {lost}"),
                _ => name(incoming.source),
            },
            to: name(*id),
            share: share(&incoming.ranges.0),
            keys: incoming.keys,
            total: u64::try_from(total).unwrap_or(u64::MAX).max(incoming.keys),
        })
    });
    let groups: Vec<RingGroup> = groups.collect();
    let moves: Vec<RingMove> = moves.collect();

    let silent: Vec<&str> =
        groups.iter().filter(|group| group.keys.is_none()).map(|group| &*group.name).collect();
    let mut waiting = Vec::new();
    if !silent.is_empty() {
        waiting.push(format!("{} to respond", silent.join(", ")));
    }
    for lost in reports.values().filter_map(|report| report.replacements.restoring()) {
        waiting.push(format!("`sage ring replace {lost}` to complete"));
    }
    if !full.is_empty() {
        waiting.push(format!("capacity for more keys in {}", full.join(", ")));
    }

    let is_settled = |(at, group): (usize, &Group)| {
        let report = reports.get(&group.id).filter(|report| !report.moves.is_hiding());
        let claim = report.and_then(|report| report.claim.as_ref());
        !group.leaving && claim.is_some_and(|claim| are_same(&claim.owned, &planned.ranges_of(at)))
    };

    let rules = topology.partitioner.rules().unwrap_or_default();
    RingBody {
        epoch: topology.epoch,
        done: topology.groups.iter().enumerate().all(is_settled),
        waiting: if waiting.is_empty() { None } else { Some(waiting.join(", and for ")) },
        partitioner: topology.partitioner.name().into(),
        rules: rules.iter().map(ToString::to_string).collect(),
        advice: None,
        groups,
        moves,
    }
}

#[cfg(test)]
mod tests {
    use sagedb_protocol::moves::{HandedOver, Incoming, Moves, Ranges};
    use sagedb_types::ids::ClusterId;
    use sagedb_types::ring::hash::{HashRange, Token};
    use sagedb_types::ring::partitioner::Partitioner;
    use sagedb_types::ring::topology::Member;

    use super::*;

    const EVERYTHING: HashRange = HashRange { after: Token(0), upto: Token(0) };

    fn ring(cluster: u64) -> Topology {
        let cluster = ClusterId(cluster);
        let home = GroupId(1);
        let groups = vec![Group { id: home, name: "red".into(), urls: Vec::new(), leaving: false }];
        Topology { cluster, epoch: 1, partitioner: Partitioner::Sha256 { vnodes: 1 }, home, groups }
    }

    /// A group with a key that is not in the ring.
    fn outsider(claim: Option<Claim>) -> Identity {
        let group = Some(GroupId(2));
        let name = Some("blue".into());
        let leader = Some(Member::default());
        Identity { group, name, leader, claim: claim.map(Arc::new), keys: 1, ..Identity::default() }
    }

    #[test]
    fn only_a_group_that_gave_its_keys_to_this_ring_can_join_with_keys() {
        let joins =
            |claim| new_group(&ring(1), "http://b", outsider(claim)).map(|group| group.name);
        let claim = |cluster, owned| Some(Claim { topology: ring(cluster), owned, owner_since: 0 });
        assert_eq!(joins(claim(1, Vec::new())), Ok("blue".into()));
        for (claim, reason) in [
            (None, "only empty shards"),
            (claim(1, vec![EVERYTHING]), "only empty shards"),
            (claim(2, Vec::new()), "another ring"),
        ] {
            assert!(joins(claim).expect_err("refused").contains(reason), "{reason}");
        }
    }

    #[test]
    fn the_size_of_a_move_is_known_after_the_source_has_handed_everything_over() {
        let source = GroupId(1);
        let target = GroupId(2);
        let started = 5;
        let ranges = Ranges(vec![EVERYTHING]);
        let incoming =
            Incoming { source, started, ranges: ranges.clone(), parts: 1, keys: 37, ahead_ms: 0 };
        let takes = Moves { incoming: Some(incoming), ..Moves::default() };
        let handed_over = vec![HandedOver { target, started, ranges }];
        let gives = Moves { handed_over, ..Moves::default() };
        let claim = Some(Claim { topology: ring(1), owned: Vec::new(), owner_since: 0 });
        let report = |moves, keys| Identity { moves, keys, ..outsider(claim.clone()) };
        let reports = Reports::from([(source, report(gives, 40)), (target, report(takes, 37))]);
        let [moving] = &body(&ring(1), &reports, &[]).moves[..] else { panic!("one move") };
        assert_eq!((moving.keys, moving.total), (37, 40));
    }

    #[test]
    fn a_group_without_a_leader_is_not_called_unformed() {
        let refused = |replica| new_group(&ring(1), "http://b", replica).expect_err("refused");
        let leaderless = Identity { leader: None, ..outsider(None) };
        assert!(refused(leaderless.clone()).contains("shard blue at http://b has no leader"));
        assert!(refused(Identity { group: None, ..leaderless }).contains("has not formed yet"));
    }
}
