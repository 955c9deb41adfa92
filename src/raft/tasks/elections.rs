//! Counts elections and new leaders, for `GET /metrics`.

use std::sync::Arc;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use crate::raft::adapter::state_machine::Raft;
use crate::raft::replica::metrics::ReplicaCounters;

/// Counts for as long as the replica runs.
pub(crate) async fn run(raft: Raft, counters: Arc<ReplicaCounters>) {
    let mut metrics = raft.server_metrics();
    let mut stands = false;
    let mut leader = None;
    loop {
        let stood = stands;
        let old = leader;
        {
            let now = metrics.borrow_and_update();
            stands = now.state == ServerState::Candidate;
            leader = now.current_leader.or(leader);
        }
        if stands && !stood {
            counters.elections.inc();
        }
        if leader != old {
            counters.leader_changes.inc();
        }
        if metrics.changed().await.is_err() {
            return;
        }
    }
}
