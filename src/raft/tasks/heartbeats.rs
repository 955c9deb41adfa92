//! Detects that a leader stalls, and pings all members.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use sagedb_types::ids::Index;
use sagedb_types::ring::topology::Member;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::raft::adapter::convert;
use crate::raft::replica::group::RaftGroup;
use crate::raft::replication::leader_changes::LeaderEnd;
use crate::raft::replication::stalls::{self, Voter};

/// The pause between two pings of one member.
const PING_PAUSE: Duration = Duration::from_secs(1);

/// Runs for as long as the replica does.
pub(crate) async fn run(group: Arc<RaftGroup>) {
    tokio::join!(detect_stalls(&group), ping_members(&group));
}

async fn detect_stalls(group: &RaftGroup) {
    let mut server = group.changes.clone();
    let data = group.raft.data_metrics();
    let mut ticks = interval(group.timing.heartbeat);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // The oldest pending entry, and the time for it in ticks: a pause of this process is no stall.
    let mut waiting = (None, Duration::ZERO);
    loop {
        ticks.tick().await;
        while server.borrow_and_update().current_leader != Some(group.me.node) {
            group.stalls.observe(None, None);
            if server.changed().await.is_err() {
                return;
            }
        }
        let (last, applied) = {
            let data = data.borrow_watched();
            (data.last_log.map(|id| id.index), data.last_applied.map(|id| id.index))
        };
        group.stalls.observe(last, applied);
        let pending = group.stalls.oldest_pending().map(|(index, _)| index);
        let waited = if pending == waiting.0 { waiting.1 } else { Duration::ZERO };
        waiting = (pending, waited + group.timing.heartbeat);
        if pending
            .is_some_and(|pending| waited >= group.stalls.timeout && is_stalled(group, pending))
        {
            let vote = convert::vote(&server.borrow_watched().vote);
            group.leader_changes.suspect(group.me.node, LeaderEnd::Stalled);
            tracing::warn!(
                penalty = ?group.stalls.stall(vote),
                "stepping down: followers answer, but get no entries; check the MTU and firewalls"
            );
        }
    }
}

/// Whether the entry `pending`, which is overdue, won't reach a majority.
fn is_stalled(group: &RaftGroup, pending: Index) -> bool {
    let timeout = group.stalls.timeout;
    // If no other replica has won after a stall, this one serves reads for a while.
    if group.stalls.has_stalled_within(2 * timeout) {
        return false;
    }
    let matched =
        group.raft.data_metrics().borrow_watched().replication.clone().unwrap_or_default();
    let others = group.voters().into_iter().filter(|node| *node != group.me.node);
    let others = others.map(|node| {
        let has_entry = matched.get(&node).copied().flatten().is_some_and(|id| id.index >= pending);
        match group.peers.health(node) {
            Some(Ok(health)) if has_entry || health.starved_since.elapsed() < timeout => {
                Voter::Progressing
            }
            Some(Ok(_)) => Voter::Starving,
            Some(Err(_)) | None => Voter::Unreachable,
        }
    });
    stalls::is_stalled(&others.collect::<Vec<_>>())
}

/// Keeps a task for each other member, so that a silent one delays no other.
async fn ping_members(group: &Arc<RaftGroup>) {
    let mut tasks = BTreeMap::new();
    loop {
        let mut members = group.members();
        members.retain(|member| member.node != group.me.node);
        tasks.retain(|member, _| members.contains(member));
        group.peers.retain(|node| members.iter().any(|member| member.node == node));
        for member in members {
            let start = |member: &Member| tokio::spawn(ping(Arc::clone(group), member.clone()));
            tasks.entry(member).or_insert_with_key(|member| AbortOnDropHandle::new(start(member)));
        }
        drop(timeout(PING_PAUSE, group.leadership_changed()).await);
    }
}

async fn ping(group: Arc<RaftGroup>, member: Member) {
    loop {
        let Ok(peer) = group.peers.get(member.node, &member.url) else {
            tokio::time::sleep(PING_PAUSE).await;
            continue;
        };
        if peer.check().await {
            drop(group.raft.trigger().reset_backoff([member.node]).await);
        }
        drop(timeout(PING_PAUSE, peer.has_returned.notified()).await);
    }
}
