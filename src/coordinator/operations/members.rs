//! Lists and changes the membership of all groups. The URL of a node stands for its replica in each
//! group.

use std::collections::BTreeSet;
use std::sync::Arc;

use sagedb_base::limits::ASK_TIMEOUT;
use sagedb_base::runtime::join_all;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::GroupBody;
use sagedb_types::http::members::{GroupChange, MemberBody, MemberChange, NO_REPLICA};
use sagedb_types::timeouts::distance;
use sagedb_types::url::node_of;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::operations::changing::ask_leaders;
use crate::coordinator::operations::cluster_status::cluster;
use crate::coordinator::ring_snapshot::RingSnapshot;

pub(crate) async fn list(
    dispatcher: &Dispatcher,
    deadline: Deadline,
) -> Result<Vec<MemberBody>, Error> {
    // A new cluster has no ring for a moment, so wait for one, for up to half of the time.
    ask_for_members(dispatcher, deadline.at_most(deadline.left() / 2)).await?;
    Ok(cluster(dispatcher, deadline).await?.groups.into_iter().flat_map(members).collect())
}

/// Waits for the ring, and asks the leaders who the members are. Discovery may not have noticed the
/// last change yet.
async fn ask_for_members(
    dispatcher: &Dispatcher,
    deadline: Deadline,
) -> Result<Arc<RingSnapshot>, Error> {
    let active = dispatcher.ring.active_by(deadline).await?;
    let deadline = deadline.at_most(distance::timeout(ASK_TIMEOUT));
    for (id, report) in ask_leaders(dispatcher, &active, deadline).await {
        if let Some(group) = active.group(id) {
            group.learn(&report);
        }
    }
    Ok(active)
}

fn members(group: GroupBody) -> impl Iterator<Item = MemberBody> {
    let GroupBody { name, members, replicas, unreachable, .. } = group;
    members.into_iter().map(move |url| {
        let replica = replicas.iter().find(|replica| replica.url == url);
        let silent = unreachable.iter().find(|member| member.url == url);
        MemberBody {
            group: name.clone(),
            url,
            node: replica.map(|replica| replica.node),
            role: replica.map(|replica| replica.role),
            zone: replica.and_then(|replica| replica.zone.clone()),
            version: replica.map(|replica| replica.version.clone()),
            lag_ms: replica.and_then(|replica| replica.lag_ms),
            loading: replica.and_then(|replica| replica.loading.clone()),
            unreachable: silent.map(|member| member.reason.clone()),
        }
    })
}

/// Does the next step of a change in each group that it concerns.
pub(crate) async fn change(
    dispatcher: &Dispatcher,
    change: &MemberChange,
    group: Option<&str>,
    deadline: Deadline,
) -> Result<Vec<GroupChange>, Error> {
    let active = ask_for_members(dispatcher, deadline).await?;
    let group = match group {
        Some(name) => Some(name),
        None => group_of_joiner(dispatcher, &active, change, deadline).await?,
    };
    let changes = in_groups(&active, change, group)?;
    if *change == MemberChange::Finalize {
        check_versions(&cluster(dispatcher, deadline).await?.groups)?;
    }

    let steps = changes.iter().map(async |(group, change)| {
        let waiting =
            dispatcher.send(group, change, deadline).await.map_err(|error| match error {
                Error::ChangeRefused { reason } => {
                    Error::ChangeRefused { reason: format!("{}: {reason}", group.name) }
                }
                error => error,
            })?;

        // Requests should not wait for the next round to notice the change.
        group.doubt();
        Ok(GroupChange { group: group.name.to_string(), waiting })
    });
    let steps: Result<Vec<GroupChange>, Error> = join_all(steps).await.into_iter().collect();
    dispatcher.ring.refresh.notify_one();

    let mut steps = steps?;
    leave_out_others(&mut steps, &active);
    Ok(steps)
}

/// The name of the group that a separate replica is added to: the one that the replica has found
/// through its `--replicas`. `None` for other changes, whose URLs tell the groups.
///
/// # Errors
/// If the ring has several groups, and the replica has found none of them.
async fn group_of_joiner<'a>(
    dispatcher: &Dispatcher,
    active: &'a RingSnapshot,
    change: &MemberChange,
    deadline: Deadline,
) -> Result<Option<&'a str>, Error> {
    let MemberChange::Voters { add: Some(url), remove: None, .. } = change else { return Ok(None) };
    let is_separate = |url: &str| node_of(url) == url;
    let mut members = active.groups.iter().flat_map(|group| group.members());
    if !is_separate(url) || !members.any(|member| is_separate(&member.url)) {
        return Ok(None);
    }

    let deadline = deadline.at_most(distance::timeout(ASK_TIMEOUT));
    let joiner = match dispatcher.identify(url, deadline).await {
        Ok(joiner) if is_separate(&joiner.member.url) => joiner,
        // The URL is that of a node, or the replica has not started yet.
        Ok(_) | Err(_) => return Ok(None),
    };

    match (joiner.group.and_then(|id| active.group(id)), &active.groups[..]) {
        (Some(group), _) | (None, [group]) => Ok(Some(&group.name)),
        (None, _) => Err(Error::ChangeRefused {
            reason: format!("{url} has found no shard of this ring; name one with --shard"),
        }),
    }
}

/// Leaves out groups whose nodes have nothing to do with this change: a new node has no replica of
/// them, and shares no group with their nodes.
fn leave_out_others(steps: &mut Vec<GroupChange>, active: &RingSnapshot) {
    let lacks_replica = |step: &GroupChange| {
        step.waiting.as_ref().is_some_and(|reason| reason.contains(NO_REPLICA))
    };
    let nodes = |step: &GroupChange| -> BTreeSet<String> {
        let group = active.groups.iter().find(|group| *group.name == *step.group);
        let members = group.into_iter().flat_map(|group| group.members());
        members.map(|member| node_of(&member.url).to_owned()).collect()
    };

    let joined: BTreeSet<String> =
        steps.iter().filter(|step| !lacks_replica(step)).flat_map(nodes).collect();
    steps.retain(|step| {
        !lacks_replica(step) || joined.is_empty() || !joined.is_disjoint(&nodes(step))
    });
}

/// Checks that all replicas of all groups support the same version of the protocol. This must come
/// first: a group that has finalized its upgrade can't go back.
fn check_versions(groups: &[GroupBody]) -> Result<(), Error> {
    let refused = |reason| Err(Error::ChangeRefused { reason });
    if let Some(silent) = groups.iter().flat_map(|group| &group.unreachable).next() {
        return refused(format!(
            "nothing was changed, because {} does not respond; start it and try again, or replace \
             it if it is lost (sage member replace)",
            silent.url
        ));
    }

    let replicas = || groups.iter().flat_map(|group| &group.replicas);
    let newest = replicas().map(|replica| replica.protocol).max().unwrap_or_default();
    match replicas().find(|replica| replica.protocol < newest) {
        Some(old) => refused(format!(
            "nothing was changed, because {} supports only version {} of the protocol, and others \
             {newest}; upgrade it first",
            old.url, old.protocol
        )),
        None => Ok(()),
    }
}

/// The groups that a change concerns, with the URLs of their replicas.
fn in_groups<'a>(
    active: &'a RingSnapshot,
    change: &MemberChange,
    group: Option<&str>,
) -> Result<Vec<(&'a GroupView, MemberChange)>, Error> {
    let groups = || active.groups.iter().map(|group| &**group);
    let is_in =
        |group: &GroupView, url: &str| group.members().iter().any(|member| *member.url == *url);

    // The URL of a replica means its group, also when it has left.
    let group_of = |url| match groups().find(|group| is_in(group, url)) {
        Some(group) => Some(&*group.name),
        None => Some(url.split_once("/shards/")?.1),
    };

    // After a replacement, only the new replica is a member.
    let mut urls = change.member().into_iter().chain(change.joiner());
    if let Some(name) = group.or_else(|| urls.find_map(group_of)) {
        let group = groups().find(|group| *group.name == *name);
        let group = group.ok_or_else(|| Error::ChangeRefused {
            reason: format!("there is no shard {name} in the ring"),
        })?;
        let members = group.members();
        let change = change.within(name, members.iter().map(|member| &*member.url));
        return Ok(vec![(group, change)]);
    }

    // The request names no group, so its URLs are those of nodes. Each stands for that node's
    // replica in every group.
    let of_node =
        |group: &'a GroupView| (group, change.map(|node| format!("{node}/shards/{}", group.name)));

    // Groups that live on other nodes are left alone. If no group knows the node, each one answers.
    let is_member = |(group, change): &(&GroupView, MemberChange)| {
        let mut urls = change.member().into_iter().chain(change.joiner());
        change.member().is_some() && urls.any(|url| is_in(group, url))
    };
    let (members, others): (Vec<_>, Vec<_>) = groups().map(of_node).partition(is_member);
    Ok(if members.is_empty() { others } else { members })
}
