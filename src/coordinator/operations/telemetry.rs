//! `GET /telemetry`, which merges the [telemetry](crate::telemetry) of all nodes; and the task that
//! copies their events and samples, and records problems.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use sagedb_base::runtime::join_all;
use sagedb_base::small::SmallMap;
use sagedb_protocol::peer::{Request, Response};
use sagedb_types::deadline::Deadline;
use sagedb_types::http::telemetry::TelemetryBody;
use sagedb_types::url::node_of;
use tokio::time::{Instant, sleep};

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::operations::activity;
use crate::coordinator::operations::cluster_status::cluster;
use crate::coordinator::operations::problems::is_masked;
use crate::telemetry::{TELEMETRY_INTERVAL, Telemetry, merge_loads};

/// [`monitor`] pauses for one more interval for each this many groups.
const GROUPS_PER_INTERVAL: usize = 50;

/// The telemetry of this process and of all others that have a replica, as far as they respond.
pub(crate) async fn gather(
    dispatcher: &Dispatcher,
    own: &Telemetry,
    last: Option<Duration>,
    deadline: Deadline,
) -> TelemetryBody {
    let last_ms = last.map(|last| last.as_millis().try_into().unwrap_or(u64::MAX));
    let mut body = own.read(last_ms, true);
    let Ok(ring) = dispatcher.ring.active() else { return body };

    // Any replica answers for its process, but some may not be open.
    let mut targets = SmallMap::new();
    for group in &ring.groups {
        for member in group.members() {
            let node = node_of(&member.url);
            let is_better = !targets.contains_key(node) || group.silence(&member.url).is_none();
            if is_better && !dispatcher.connections.is_here(&member.url) {
                targets.insert(node.to_owned(), group.target(&member));
            }
        }
    }

    let request = Request::Telemetry { last_ms, with_samples: true };
    let deadline = Deadline::after(deadline.left() / 2);
    let calls =
        targets.values().map(|target| dispatcher.connections.call(target, &request, deadline));
    let replies = join_all(calls).await;

    let mut events = BTreeSet::new();
    for (node, reply) in targets.into_keys().zip(replies) {
        if let Ok(Response::Telemetry(other)) = reply {
            body.nodes.extend(other.nodes);
            events.extend(other.events);
        } else {
            body.unreachable.push(node);
        }
    }

    body.nodes = merge_loads(body.nodes);
    events.extend(body.events);
    TelemetryBody { events: events.into_iter().collect(), ..body }
}

/// Runs for as long as the coordinator does, and reports its writes.
///
/// Only the nodes of the home group copy telemetry, so that the work doesn't grow with the square
/// of the cluster. The first that responds records problems. If that group has only separate
/// replicas, each coordinator records problems for itself.
pub(crate) async fn monitor(dispatcher: &Dispatcher, own: &Telemetry) {
    // The events before this instant are copied, except those of the nodes in `unreachable`.
    let mut copied_at: Option<Instant> = None;
    let mut unreachable = Vec::new();

    loop {
        let groups = dispatcher.ring.active().map_or(0, |ring| ring.groups.len());
        for _ in 0..=groups / GROUPS_PER_INTERVAL {
            // A silent leader must not delay the next round.
            let deadline = Deadline::after(TELEMETRY_INTERVAL);
            let report = activity::exchange(dispatcher, BTreeMap::new(), deadline);
            tokio::join!(report, sleep(TELEMETRY_INTERVAL));
        }

        let Ok(ring) = dispatcher.ring.active() else { continue };
        let Some(home) = ring.group(ring.topology.home) else { continue };
        let mut nodes = home.members();
        nodes.retain(|member| node_of(&member.url) != &*member.url);
        if !nodes.is_empty() && !nodes.iter().any(|node| dispatcher.connections.is_here(&node.url))
        {
            continue;
        }

        // Copy what is new. After a node has come back, the next round copies everything.
        let asked_at = Instant::now();
        let last = copied_at.map(|at| at.elapsed() + TELEMETRY_INTERVAL);
        let all = gather(dispatcher, own, last, Deadline::after(TELEMETRY_INTERVAL)).await;
        let is_back = unreachable.iter().any(|node| !all.unreachable.contains(node));
        copied_at = if is_back { None } else { Some(asked_at) };
        unreachable = all.unreachable;
        own.add_events(all.events);
        own.copy_samples(all.nodes);

        // Of the nodes that respond, the one with the smallest URL records problems.
        nodes.retain(|member| !unreachable.iter().any(|node| node == node_of(&member.url)));
        let first = nodes.iter().map(|member| &member.url).min();
        if first.is_none_or(|url| dispatcher.connections.is_here(url))
            && let Ok(cluster) = cluster(dispatcher, Deadline::after(TELEMETRY_INTERVAL)).await
        {
            own.record_problems(&cluster.problems, |id| is_masked(&cluster.groups, id));
        }
    }
}
