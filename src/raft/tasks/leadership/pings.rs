//! Keeps the health of the other members current, and probes a leader that may have ended.

use std::time::Duration;

use sagedb_base::limits::DIAL_WAIT;
use sagedb_base::runtime;
use sagedb_base::small::SmallMap;
use sagedb_rpc::CallError;
use sagedb_types::deadline::Deadline;
use sagedb_types::ids::{NodeId, Vote};
use sagedb_types::ring::topology::Member;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::raft::leadership::events::{Event, LeaderEnd};
use crate::raft::replica::Replica;
use crate::raft::replica::group::RaftGroup;
use crate::raft::replication::peers::Checked;

/// The pause between two pings of one member.
const PING_PAUSE: Duration = Duration::from_secs(1);
/// The pause before a second probe confirms that a leadership has ended.
const PROBE_PAUSE: Duration = Duration::from_millis(5);

/// Keeps a task for each other member, so that a silent one delays no other.
pub(super) async fn ping_members(replica: &Replica) {
    let group = &replica.group;
    let mut tasks = SmallMap::new();
    loop {
        let mut members = group.members();
        members.retain(|member| member.node != group.me.node);
        tasks.retain(|member, _| members.contains(member));
        group.peers.retain(|node| members.iter().any(|member| member.node == node));

        for member in members {
            let start = || runtime::spawn(ping(replica.clone(), member.clone()));
            tasks.entry(member.clone()).or_insert_with(|| AbortOnDropHandle::new(start()));
        }
        drop(timeout(PING_PAUSE, group.leadership_changed()).await);
    }
}

/// Pings one member periodically. Never returns.
async fn ping(replica: Replica, member: Member) {
    let group = &replica.group;
    loop {
        let Ok(peer) = group.peers.get(member.node, &member.url) else {
            sleep(PING_PAUSE).await;
            continue;
        };

        let asked = replica.time.now();
        if let Some(Checked { pong, was_unreachable }) = peer.check().await {
            // A follower's time may be ahead of its leader's, as after a boot with a wrong clock.
            if let Some(leader_ms) = pong.group_ms
                && !group.leads()
            {
                replica.time.at_most(leader_ms, asked);
            }

            if was_unreachable {
                group.leadership.notify(Event::Tick);
                drop(group.raft.trigger().reset_backoff([member.node]).await);
            }
        }
        drop(timeout(PING_PAUSE, peer.has_returned.notified()).await);
    }
}

/// Reports each of the suspected leaders that has ended. Probes twice, because whatever broke the
/// leader's stream may break the first attempt, too.
pub(super) async fn probe_leaders(group: &RaftGroup, mut suspects: mpsc::Receiver<Vote>) {
    while let Some(leader) = suspects.recv().await {
        if probe(group, leader.node).await.is_none() {
            continue;
        }

        sleep(PROBE_PAUSE).await;
        if let Some(end) = probe(group, leader.node).await {
            group.leadership.notify(Event::LeaderEnded { leader, end });
        }
    }
}

/// Pings the leader once. Returns how its leadership has ended, or `None` without evidence of that.
async fn probe(group: &RaftGroup, leader: NodeId) -> Option<LeaderEnd> {
    let peer = group.peers.get(leader, &group.addresses.url(leader)?).ok()?;

    // An earlier failure proves nothing, and neither does a timeout. The ping has a later deadline,
    // so that its error is never a timeout.
    peer.retry_now();
    let limit = group.timing.election_timeout_min.min(DIAL_WAIT / 2);
    match timeout(limit, peer.ping(Deadline::after(limit * 2))).await {
        Ok(Ok(pong)) => {
            if pong.leader == Some(leader) {
                None
            } else {
                Some(LeaderEnd::HandedOver)
            }
        }
        Ok(Err(CallError::NotSent(_) | CallError::Lost(_))) => Some(LeaderEnd::Exited),
        Ok(Err(CallError::Overloaded(_) | CallError::Abandoned | CallError::Late(_))) | Err(_) => {
            None
        }
    }
}
