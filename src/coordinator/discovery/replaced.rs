//! Stops the groups that clients could mistake for a group of the ring: a lost one that has come
//! back, and a new one that has the URL of a lost one.

use sagedb_base::limits::ASK_TIMEOUT;
use sagedb_base::runtime::join_all;
use sagedb_protocol::peer::{Identity, Request};
use sagedb_protocol::versions::RESERVATIONS;
use sagedb_rpc::RpcTarget;
use sagedb_types::deadline::Deadline;
use sagedb_types::ring::topology::Topology;

use crate::coordinator::discovery::claiming::ClaimView;
use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::ring_snapshot::RingSnapshot;

/// Tells the replicas that have answered the last poll, and don't know yet.
pub(super) async fn notify(dispatcher: &Dispatcher, ring: &RingSnapshot, view: &ClaimView) {
    let mut notices = Vec::new();
    for (url, answer) in &view.answers {
        let Ok(replica) = answer else { continue };
        let request = if was_replaced(replica, &ring.topology, view) {
            Request::Replaced(ring.groups.iter().map(|group| group.id).collect())
        } else if has_lost_url(replica, url, ring) {
            Request::Reserve
        } else {
            continue;
        };
        notices.push((RpcTarget { url: url.clone(), node: None, group: replica.group }, request));
    }
    if notices.is_empty() {
        return;
    }

    // If a call fails, the next round tries again.
    let deadline = Deadline::after(ASK_TIMEOUT);
    let connections = &dispatcher.connections;
    join_all(notices.iter().map(|(target, request)| connections.call(target, request, deadline)))
        .await;
}

/// A replica that has itself replaced a group of this ring belongs to another cluster now, and is
/// left alone.
fn was_replaced(replica: &Identity, ring: &Topology, view: &ClaimView) -> bool {
    let is_lost = |group| view.lost.contains(&group) && ring.group(group).is_none();
    replica.group.is_some_and(is_lost)
        && !replica.is_replaced
        && !replica.replacements.excludes(ring)
}

/// Whether a group of no ring answers at the URL of a group without a leader. If it has keys and
/// another name, it is an unrelated database that has got an old address.
fn has_lost_url(replica: &Identity, url: &str, ring: &RingSnapshot) -> bool {
    let is_outside = replica.group.is_some_and(|id| ring.group(id).is_none());
    if !is_outside || replica.claim.is_some() || replica.is_reserved || replica.level < RESERVATIONS
    {
        return false;
    }

    ring.topology.groups.iter().zip(&ring.groups).any(|(listed, group)| {
        let had_url = listed.urls.iter().any(|listed| listed == url)
            || group.members().iter().any(|member| *member.url == *url);
        had_url && group.leader().is_none() && (replica.keys == 0 || replica.label() == listed.name)
    })
}
