//! Finds the groups that a replacement involves, and refuses one that is not safe.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sagedb_base::limits::{ASK_TIMEOUT, ROUTE_PAUSE_MAX};
use sagedb_base::runtime::join_all;
use sagedb_protocol::peer::Identity;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::replace::LostShard;
use sagedb_types::ids::GroupId;
use sagedb_types::ring::topology::{Group, Topology};
use sagedb_types::timeouts::distance;
use tokio::time::sleep;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::topology::after_replacement;

/// How long a request waits for a new group to form.
const FORMING_TIME_MAX: Duration = Duration::from_secs(5);

/// The groups of a replacement.
pub(super) struct Participants {
    /// The current ring.
    pub(super) topology: Topology,
    /// The ring without the lost groups; `None` if that is the current one.
    pub(super) next: Option<Topology>,
    /// All groups that were ever lost, and those that are now.
    pub(super) lost: BTreeSet<GroupId>,
    /// The other groups of the current ring, in the order of their ids.
    pub(super) remaining: Vec<Arc<GroupView>>,
    /// The replacements that wait for keys. An interrupted command may have put them into the ring.
    pub(super) waiting: Vec<Replacement>,
    /// The name and the URLs of the replacement of each shard in the request.
    pub(super) named: Vec<(String, Vec<String>)>,
}

pub(super) struct Replacement {
    pub(super) view: Arc<GroupView>,
    /// The name of the lost group.
    pub(super) replaces: String,
}

/// A group of the ring, and what its members have answered.
struct PolledGroup<'a> {
    group: &'a Group,
    view: &'a Arc<GroupView>,
    answers: Vec<Identity>,
}

impl PolledGroup<'_> {
    /// The newest answer that names a leader.
    fn led(&self) -> Option<&Identity> {
        let led = self.answers.iter().filter(|answer| answer.leader.is_some());
        led.max_by_key(|answer| answer.applied)
    }

    /// The name of the lost group that this one replaces.
    fn replaces(&self) -> Option<&str> {
        self.led()?.replacements.replaces.as_deref()
    }
}

fn refused(reason: String) -> Error {
    Error::ChangeRefused { reason }
}

impl Participants {
    /// Polls all members of the ring, and the replacements of the `shards`.
    ///
    /// # Errors
    /// [`Error::ChangeRefused`] unless exactly the named shards are lost, and each has an empty
    /// replacement.
    pub(super) async fn find(
        dispatcher: &Dispatcher,
        shards: &[LostShard],
        deadline: Deadline,
    ) -> Result<Self, Error> {
        let ring = dispatcher.ring.active_by(deadline).await?;
        let topology = &ring.topology;
        let groups = topology.groups.iter().zip(&ring.groups);
        let polled = join_all(groups.map(|(group, view)| poll(dispatcher, group, view))).await;

        // Only the groups that are not named can say which ones were lost before.
        let is_named = |name: &str| shards.iter().any(|shard| shard.name == name);
        let witnesses = polled.iter().filter(|other| !is_named(&other.group.name));
        let witnesses: Vec<&Identity> = witnesses.flat_map(|other| &other.answers).collect();
        let fenced = witnesses.iter().flat_map(|answer| &answer.replacements.fenced);
        let mut lost: BTreeSet<GroupId> = fenced.copied().collect();

        let claims = witnesses.iter().filter_map(|answer| answer.claim.as_ref());
        if claims.map(|claim| claim.topology.epoch).max() > Some(topology.epoch) {
            dispatcher.ring.refresh(&ring, ROUTE_PAUSE_MAX, deadline).await?;
            return Err(Error::unavailable("the ring has just changed; try again"));
        }

        let (down, up): (Vec<_>, Vec<_>) = polled
            .iter()
            .partition(|other| other.led().is_none() || lost.contains(&other.group.id));
        check_remaining(&down, &up, is_named).map_err(refused)?;
        lost.extend(down.iter().map(|other| other.group.id));

        let mut waiting = Vec::new();
        let mut named = Vec::new();
        let mut pairs: Vec<(GroupId, Group)> = Vec::new();
        for LostShard { name, url } in shards {
            let replaces = name.clone();
            if let Some(old) = down.iter().find(|other| other.group.name == *name) {
                let is_free = |id| {
                    topology.group(id).is_none()
                        && !lost.contains(&id)
                        && pairs.iter().all(|(_, taken)| taken.id != id)
                };
                let (new, answer) =
                    find_replacement(dispatcher, topology, old, url.as_deref(), is_free).await?;
                waiting.push(Replacement { view: GroupView::of(new.id, &answer), replaces });
                named.push((new.name.clone(), new.urls.clone()));
                pairs.push((old.group.id, new));
            } else if let Some(new) = up.iter().find(|other| other.replaces() == Some(name)) {
                if new.led().is_some_and(|answer| answer.replacements.is_restoring) {
                    waiting.push(Replacement { view: Arc::clone(new.view), replaces });
                }
                named.push((new.group.name.clone(), new.group.urls.clone()));
            } else if topology.groups.iter().any(|group| group.name == *name) {
                return Err(refused(format!("shard {name} has a leader, so it is not lost")));
            } else {
                return Err(refused(format!("there is no shard {name} in the ring")));
            }
        }

        let mut remaining: Vec<_> = up.iter().map(|other| Arc::clone(other.view)).collect();
        remaining.sort_unstable_by_key(|group| group.id);
        let next = (!pairs.is_empty()).then(|| after_replacement(topology, pairs));
        let next = next.transpose().map_err(refused)?;
        Ok(Self { topology: topology.clone(), next, lost, remaining, waiting, named })
    }
}

/// Checks that all groups that are `down` are named, and that those that are `up` can fence them.
fn check_remaining(
    down: &[&PolledGroup<'_>],
    up: &[&PolledGroup<'_>],
    is_named: impl Fn(&str) -> bool,
) -> Result<(), String> {
    if up.is_empty() {
        return Err("no shard has a leader; if all are lost, restore into a new cluster".into());
    }
    if let Some(other) = down.iter().find(|other| !is_named(&other.group.name)) {
        let name = &other.group.name;
        return Err(format!(
            "shard {name} is unavailable, too; start it, or name it if it is lost"
        ));
    }

    for other in up {
        let Some(led) = other.led() else { continue };
        if let Some(name) = led.replacements.restoring().filter(|name| !is_named(name)) {
            return Err(format!("the replacement of shard {name} is not complete; name it, too"));
        }
        if led.claim.is_none() {
            return Err(format!("shard {} is still joining the ring; try again", other.group.name));
        }
    }
    Ok(())
}

async fn poll<'a>(
    dispatcher: &Dispatcher,
    group: &'a Group,
    view: &'a Arc<GroupView>,
) -> PolledGroup<'a> {
    let urls = urls_of(group, view);
    let answers = join_all(urls.iter().map(|url| identify(dispatcher, url))).await;
    let own = answers.into_iter().flatten().filter(|answer| answer.group == Some(group.id));
    PolledGroup { group, view, answers: own.collect() }
}

fn urls_of(group: &Group, view: &GroupView) -> BTreeSet<String> {
    let members = view.members().into_iter().map(|member| member.url.to_string());
    members.chain(group.urls.iter().cloned()).collect()
}

fn ask_deadline() -> Deadline {
    Deadline::after(distance::timeout(2 * ASK_TIMEOUT))
}

async fn identify(dispatcher: &Dispatcher, url: &str) -> Result<Identity, String> {
    dispatcher.identify(url, ask_deadline()).await
}

/// The new group for a lost one, at the `given` URL or at those of the lost group.
async fn find_replacement(
    dispatcher: &Dispatcher,
    topology: &Topology,
    old: &PolledGroup<'_>,
    given: Option<&str>,
    is_free: impl Fn(GroupId) -> bool,
) -> Result<(Group, Identity), Error> {
    let name = &old.group.name;
    let urls = given.map_or_else(|| urls_of(old.group, old.view), |url| [url.to_owned()].into());

    // A group that was started a moment ago is still forming.
    let formed_by = Deadline::after(distance::timeout(FORMING_TIME_MAX));
    let mut answers = loop {
        let answers = join_all(urls.iter().map(|url| replicas_at(dispatcher, url))).await;
        let mut answers: Vec<Identity> = answers.into_iter().flatten().collect();
        answers.retain(|answer| answer.group.is_none_or(&is_free));

        let has_formed = |answer: &Identity| answer.leader.is_some() && answer.level > 0;
        if (!answers.is_empty() && answers.iter().all(has_formed)) || formed_by.has_passed() {
            break answers;
        }
        sleep(ROUTE_PAUSE_MAX).await;
    };

    // A node may have several new groups. One with the name of a lost group is meant for that one.
    answers.sort_by_key(|answer| {
        let label = answer.label();
        (label != *name, topology.groups.iter().any(|group| group.name == label))
    });

    let mut reasons = Vec::new();
    for answer in answers {
        match as_replacement(&answer, topology, name) {
            Ok(new) => return Ok((Group { leaving: old.group.leaving, ..new }, answer)),
            Err(reason) => reasons.push(format!("the shard at {} {reason}", answer.member.url)),
        }
    }

    let urls = urls.into_iter().collect::<Vec<_>>().join(", ");
    let reason = reasons.into_iter().next().unwrap_or(format!(
        "no new shard runs at {urls}; keep all existing data directories, which may hold keys of \
         the ring, start a shard with new ones, and give its address as {name}=URL if that has \
         changed"
    ));
    Err(refused(format!("shard {name} has no replacement: {reason}")))
}

/// The replica at a URL, and the other replicas of its node.
async fn replicas_at(dispatcher: &Dispatcher, url: &str) -> Vec<Identity> {
    let mut urls = vec![url.to_owned()];
    urls.extend(dispatcher.replicas_at(url, ask_deadline()).await);
    join_all(urls.iter().map(|url| identify(dispatcher, url))).await.into_iter().flatten().collect()
}

/// The group of a replica as the replacement of the group `lost`, or why it can't be that.
fn as_replacement(replica: &Identity, topology: &Topology, lost: &str) -> Result<Group, String> {
    let (Some(id), Some(name), Some(_)) = (replica.group, &replica.name, &replica.leader) else {
        return Err(format!("has no leader yet: {}", replica.forming_reason()));
    };

    let has_joined = replica.replacements.restoring() == Some(lost)
        && replica.cluster() == Some(topology.cluster);
    let cure = "keep its data directories, and start a shard with new ones, a node with --into";
    if replica.claim.is_some() && !has_joined {
        return Err(format!("belongs to a ring already; {cure}"));
    }
    if replica.keys > 0 && !has_joined {
        return Err(format!("holds {} keys; {cure}", replica.keys));
    }

    let urls = replica.members.iter().map(|member| member.url.clone()).collect();
    Ok(Group { id, name: name.clone(), urls, leaving: false })
}
