//! Logs each change of leader, and counts elections and new leaders for `GET /metrics`.

use std::sync::Arc;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use crate::raft::replica::group::RaftGroup;
use crate::raft::replica::metrics::ReplicaCounters;
use crate::raft::replication::leader_changes::LeaderEnd;
use crate::types::ids::Term;
use crate::types::ring::topology::Member;

/// Runs for as long as the replica does.
pub(crate) async fn run(group: Arc<RaftGroup>, counters: Arc<ReplicaCounters>) {
    let mut metrics = group.raft.server_metrics();
    let mut stood = false;
    let mut logged = None;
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
            && logged.replace((term, node)) != Some((term, node))
        {
            record(&group, &counters, term, &Member { node, url });
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

fn record(group: &RaftGroup, counters: &ReplicaCounters, term: Term, new: &Member) {
    let old = group.leader_changes.leader();
    if old.as_ref().is_none_or(|old| old.node != new.node) {
        counters.leader_changes.inc();
    }
    let end = group.leader_changes.elected(new);
    let leader = &new.url;
    let Some(Member { node, url: previous }) = old else {
        return tracing::info!(term, %leader, "the last known leader of the shard");
    };
    let has_stalled = matches!(group.peers.health(node), Some(Ok(health)) if health.pong.stalled);
    let reason = if end == LeaderEnd::Silent && has_stalled { LeaderEnd::Stalled } else { end };
    tracing::info!(term, %leader, %previous, %reason, "the shard has a new leader");
}
