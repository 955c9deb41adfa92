//! Changes of a replica's vote, leader and members.
//!
//! openraft's server metrics contain the time of the last message from the leader. So on a
//! follower they change with each message, and would wake every task that waits for an election.

use openraft::alias::WatchReceiverOf;
use openraft::async_runtime::watch::{WatchReceiver, WatchSender};
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::TypeConfigExt;
use sagedb_base::runtime::{self, on_raft_threads};

use crate::raft::adapter::state_machine::Raft;
use crate::raft::adapter::type_config::TypeConfig;

type ServerMetrics = RaftServerMetrics<TypeConfig>;

/// Watches the server metrics, without the time of the last message. It follows openraft's own
/// channel with a short delay, and closes when Raft stops.
pub(crate) type ServerChanges = WatchReceiverOf<TypeConfig, ServerMetrics>;

/// Starts to watch `raft`.
pub(crate) fn watch(raft: &Raft) -> ServerChanges {
    let mut source = raft.server_metrics();
    let (sender, changes) = TypeConfig::watch_channel(without_contact(&source.borrow_watched()));

    runtime::spawn(on_raft_threads(async move {
        while source.changed().await.is_ok() {
            let metrics = without_contact(&source.borrow_watched());
            sender.send_if_different(metrics);
        }
    }));
    changes
}

fn without_contact(metrics: &ServerMetrics) -> ServerMetrics {
    let mut metrics = metrics.clone();
    metrics.last_leader_contact = None;
    metrics
}
