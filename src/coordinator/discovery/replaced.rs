//! Tells the replicas of lost groups that they were replaced, so that they stop serving.

use sagedb_base::limits::ASK_TIMEOUT;
use sagedb_base::runtime::join_all;
use sagedb_protocol::peer::Request;
use sagedb_rpc::RpcTarget;
use sagedb_types::deadline::Deadline;
use sagedb_types::ring::topology::Topology;

use crate::coordinator::discovery::claiming::ClaimView;
use crate::coordinator::dispatch::Dispatcher;

/// Tells the replicas that have answered the last poll, and don't know yet. A replica that has
/// itself replaced a group of this ring belongs to another cluster now, and is left alone.
pub(super) async fn notify(dispatcher: &Dispatcher, ring: &Topology, view: &ClaimView) {
    let mut targets = Vec::new();
    for (url, replica) in &view.answers {
        if let Ok(replica) = replica
            && let Some(group) = replica.group
            && view.lost.contains(&group)
            && ring.group(group).is_none()
            && !replica.is_replaced
            && !replica.replacements.excludes(ring)
        {
            targets.push(RpcTarget { url: url.clone(), node: None, group: Some(group) });
        }
    }
    if targets.is_empty() {
        return;
    }

    // If a call fails, the next round tries again.
    let request = Request::Replaced(ring.groups.iter().map(|group| group.id).collect());
    let deadline = Deadline::after(ASK_TIMEOUT);
    let calls =
        targets.iter().map(|target| dispatcher.connections.call(target, &request, deadline));
    join_all(calls).await;
}
