//! Logs each change of leader, and counts elections and new leaders for `GET /metrics`.

use std::sync::Arc;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use crate::raft::replica::group::RaftGroup;
use crate::raft::replica::metrics::ReplicaCounters;
use crate::types::ring::topology::Member;

/// Runs for as long as the replica does.
pub(crate) async fn run(group: Arc<RaftGroup>, counters: Arc<ReplicaCounters>) {
    let mut metrics = group.raft.server_metrics();
    let mut stood = false;
    let mut last: Option<(u64, Member)> = None;
    loop {
        let (stands, term, leader) = {
            let now = metrics.borrow_and_update();
            (now.state == ServerState::Candidate, now.vote.leader_id.term, now.current_leader)
        };
        if stands && !stood {
            counters.elections.inc();
        }
        stood = stands;
        if let Some(node) = leader
            && let Some(url) = group.addresses.url(node)
            && last.as_ref().is_none_or(|(known, old)| (*known, old.node) != (term, node))
        {
            let new = Member { node, url };
            let old = last.replace((term, new.clone())).map(|(_, old)| old);
            if old.as_ref().is_none_or(|old| old.node != node) {
                counters.leader_changes.inc();
            }
            let reason = group.succession.elected(old.as_ref().map(|old| &*old.url), &new);
            let leader = new.url;
            if let Some(Member { url: previous, .. }) = old {
                tracing::info!(term, %leader, %previous, %reason, "the shard has a new leader");
            } else {
                tracing::info!(term, %leader, "the last known leader of the shard");
            }
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}
