//! Reports a coordinator's activity to the home group's leader, which sums up that of all.

use std::collections::BTreeMap;
use std::mem;

use sagedb_protocol::peer::{Activity, Request, Response};
use sagedb_types::deadline::Deadline;
use sagedb_types::http::{Problem, Severity};

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::ring_snapshot::RingSnapshot;

/// Reports the writes since the last call, and these shards. Returns the recent activity of the
/// whole cluster, unless the leader doesn't respond.
pub(crate) async fn exchange(
    dispatcher: &Dispatcher,
    refused_shards: BTreeMap<String, String>,
    deadline: Deadline,
) -> Option<Activity> {
    let ring = dispatcher.ring.active().ok()?;
    let home = ring.group(ring.topology.home)?;

    let writes = mem::take(&mut *dispatcher.requests.unreported.lock());
    let request = Request::Activity(Box::new(Activity { writes, refused_shards }));
    match dispatcher.connections.call(&home.target(&home.leader()?), &request, deadline).await {
        Ok(Response::Activity(sum)) => Some(*sum),
        _ => None,
    }
}

/// The warnings about the recent activity. All users see them, so they quote no key of the data.
pub(super) fn problems(activity: &Activity, ring: &RingSnapshot) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (name, reason) in &activity.refused_shards {
        if ring.groups.iter().all(|group| *group.name != **name) {
            problems.push(Problem {
                id: format!("refused {name}"),
                severity: Severity::Warning,
                group: name.clone(),
                text: format!("Shard {name} is waiting to join the ring."),
                cure: format!("It is refused because {reason}."),
            });
        }
    }

    if activity.writes.timeouts > 0
        && let [first, _, ..] = &ring.groups[..]
    {
        problems.push(Problem {
            id: "cross-shard-timeouts".into(),
            severity: Severity::Warning,
            group: first.name.to_string(),
            text: "Cross-shard scripts or transactions have timed out in the last minute.".into(),
            cure: "If each retry does, a queue may have stopped. Give their keys one hash tag, or \
                   remove all shards but one and add a colocation rule."
                .into(),
        });
    }
    problems
}
