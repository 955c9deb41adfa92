//! `GET /cluster`: the topology and the status of every member. A member that does not answer is
//! listed as unreachable and does not delay the others.

use std::collections::BTreeMap;
use std::time::Duration;

use sagedb_base::runtime::join_all;
use sagedb_protocol::peer::{Request, Response};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::{
    ArchiveStatus, ClusterBody, GroupBody, ReplicaStatus, Role, Transactions, Unreachable,
};
use sagedb_types::ring::ranges::difference;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::operations::activity;
use crate::coordinator::operations::problems::moves::stalled_move;
use crate::coordinator::operations::problems::{has_archive, has_lost_quorum, problems};
use crate::coordinator::ring::share;
use crate::retry::Contact;

/// The least time for the replicas. With less, healthy ones might seem to be down.
const STATUS_TIME_MIN: Duration = Duration::from_millis(100);
/// A group with fewer operations per second is never called hot.
const HOT_RATE_MIN: u128 = 100;

pub(crate) async fn cluster(
    dispatcher: &Dispatcher,
    deadline: Deadline,
) -> Result<ClusterBody, Error> {
    let active = dispatcher.ring.active()?;
    if deadline.left() < STATUS_TIME_MIN {
        return Err(Error::unavailable("the timeout is too short for all replicas to respond"));
    }

    // The members get half of the time, so that a silent one doesn't make the response late.
    let deadline = Deadline::after(deadline.left() / 2);
    let groups = active.groups.iter().enumerate().map(async |(number, group)| {
        let members = group.members().into_iter();
        let answers = members.map(|member| status(dispatcher, group, member, deadline));
        body(group, active.owners.share_of(number), join_all(answers).await)
    });
    let activity = activity::exchange(dispatcher, BTreeMap::new(), deadline);
    let (mut groups, activity) = tokio::join!(join_all(groups), activity);
    mark_hot(&mut groups);
    for (number, group) in groups.iter_mut().enumerate() {
        group.unavailable = group.leader.is_none() || has_lost_quorum(group);
        let missing =
            difference(&active.planned.ranges_of(number), &active.owners.ranges_of(number));
        group.incoming = (!missing.is_empty()).then(|| share(&missing));
    }

    let mut problems = problems(&groups, &dispatcher.ring.unused());
    let targets = groups.iter().filter(|group| group.incoming.is_some());
    problems.extend(targets.filter_map(stalled_move));
    if let Some(activity) = &activity {
        problems.extend(activity::problems(activity, &active));
    }

    Ok(ClusterBody {
        recent_writes: activity.filter(|_| groups.len() > 1).map(|activity| activity.writes),
        cluster: active.topology.cluster,
        epoch: active.topology.epoch,
        vnodes: active.topology.partitioner.vnodes(),
        transactions: Transactions {
            single_shard: dispatcher.requests.single.get(),
            cross_shard: dispatcher.requests.cross_shard.get(),
        },
        archive: if has_archive(&groups) { Some(restore_point(&groups)) } else { None },
        problems,
        groups,
    })
}

/// The oldest of the restore points that the groups confirm; none unless each confirms one.
fn restore_point(groups: &[GroupBody]) -> ArchiveStatus {
    let reports = || groups.iter().map(GroupBody::archive);

    ArchiveStatus {
        // `None` is less than any restore point.
        newest: reports().map(|report| report?.newest).min().flatten(),
        age_ms: reports().flatten().map(|report| report.age_ms).max().unwrap_or_default(),
        error: reports().flatten().find_map(|report| report.error.clone()),
        other_clusters: Vec::new(),
    }
}

/// Marks the groups whose rate is at least [`HOT_RATE_MIN`], and more than twice the average rate
/// of the other groups.
fn mark_hot(groups: &mut [GroupBody]) {
    let total: u128 = groups.iter().map(|group| u128::from(group.ops_per_sec)).sum();
    let others = groups.len().saturating_sub(1) as u128;
    for group in groups {
        let rate = u128::from(group.ops_per_sec);
        group.hot = rate >= HOT_RATE_MIN && rate * others > 2 * (total - rate);
    }
}

/// Asks one member for its status.
pub(crate) async fn status(
    dispatcher: &Dispatcher,
    group: &GroupView,
    member: Contact,
    deadline: Deadline,
) -> Result<ReplicaStatus, Unreachable> {
    let target = group.target(&member);
    let reason = match dispatcher.connections.call(&target, &Request::Status, deadline).await {
        Ok(Response::Status(status)) => return Ok(*status),
        Ok(Response::NotReady(reason)) => reason,
        Ok(other) => format!("unexpected reply {other:?}"),
        Err(error) => error.to_string(),
    };

    let silence = group.silence(&member.url);
    let silent_ms = silence.map(|silence| u64::try_from(silence.as_millis()).unwrap_or(u64::MAX));
    Err(Unreachable { url: member.url.to_string(), reason, silent_ms })
}

fn body(
    group: &GroupView,
    share: f64,
    answers: Vec<Result<ReplicaStatus, Unreachable>>,
) -> GroupBody {
    let mut replicas = Vec::new();
    let mut unreachable = Vec::new();
    for answer in answers {
        match answer {
            Ok(status) => replicas.push(status),
            Err(member) => unreachable.push(member),
        }
    }

    let leader = settle_leader(&mut replicas);
    GroupBody {
        id: group.id,
        name: group.name.to_string(),
        share,
        incoming: None,
        ops_per_sec: replicas
            .iter()
            .map(|replica| replica.ops_per_sec)
            .fold(0, u64::saturating_add),
        hot: false,
        unavailable: false,
        leader: leader.or_else(|| group.leader().map(|leader| leader.url.to_string())),
        members: group.members().iter().map(|member| member.url.to_string()).collect(),
        replicas,
        unreachable,
    }
}

/// The URL of the latest leader that any replica follows. Replicas that report an earlier
/// leadership of their own become followers. A term can have two leaders, the greater id last.
fn settle_leader(replicas: &mut [ReplicaStatus]) -> Option<String> {
    let led = replicas.iter().filter(|replica| replica.leader_url.is_some());
    let latest = led.max_by_key(|replica| (replica.term, replica.leader))?;
    let term = latest.term;
    let leader = latest.leader_url.clone()?;

    for replica in replicas {
        if replica.role == Role::Leader && replica.url != leader && replica.term <= term {
            replica.role = Role::Follower;
        }
    }
    Some(leader)
}

#[cfg(test)]
mod tests {
    use sagedb_types::ids::NodeId;

    use super::*;

    #[test]
    fn only_the_latest_leadership_counts() {
        // The term of each replica, and whether a quorum still seems to follow it.
        for (claims, expected) in
            [([(3, true), (2, true)], 0), ([(3, true), (3, true)], 1), ([(3, true), (3, false)], 0)]
        {
            let claim = |((term, is_followed), node): ((u64, bool), u64)| ReplicaStatus {
                url: node.to_string(),
                role: Role::Leader,
                term,
                leader: Some(NodeId(node)),
                leader_url: is_followed.then(|| node.to_string()),
                ..ReplicaStatus::default()
            };
            let mut replicas: Vec<_> = claims.into_iter().zip(0..).map(claim).collect();
            assert_eq!(settle_leader(&mut replicas), Some(expected.to_string()), "{claims:?}");
            let leaders = replicas.iter().filter(|replica| replica.role == Role::Leader);
            assert!(leaders.map(|leader| &leader.url).eq([&expected.to_string()]), "{claims:?}");
        }
    }
}
