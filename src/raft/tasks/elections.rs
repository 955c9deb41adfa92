//! Reports changes of leader and of members: in the log, the metrics and the telemetry.

use std::collections::BTreeMap;

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use sagedb_types::http::telemetry::ClusterEventKind;
use sagedb_types::ids::{NodeId, Term};
use sagedb_types::ring::topology::Member;
use sagedb_types::url::node_of;

use crate::raft::replica::Replica;
use crate::raft::replication::leader_changes::LeaderEnd;

/// The members of a group, each with its URL and whether it votes.
type Members = BTreeMap<NodeId, (String, bool)>;

/// Runs for as long as the replica does.
pub(crate) async fn run(replica: Replica) {
    let group = &replica.group;
    let mut metrics = group.changes.clone();
    let mut members = Members::new();
    let mut stood = false;
    let mut logged = None;
    loop {
        let (stands, term, leader) = {
            let now = metrics.borrow_and_update();
            (now.state == ServerState::Candidate, now.vote.leader_id.term, now.current_leader)
        };
        if stands && !stood {
            replica.counters.elections.inc();
        }
        stood = stands;
        if let Some(node) = leader
            && let Some(url) = group.addresses.url(node)
            && logged.replace((term, node)) != Some((term, node))
        {
            record_leader(&replica, term, &Member { node, url });
        }
        members = record_members(&replica, &members);
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

fn record_leader(replica: &Replica, term: Term, new: &Member) {
    let group = &replica.group;
    let old = group.leader_changes.leader();
    if old.as_ref().is_none_or(|old| old.node != new.node) {
        replica.counters.leader_changes.inc();
    }
    let end = group.leader_changes.elected(new);
    let leader = &new.url;
    let Some(Member { node, url: previous }) = old else {
        return tracing::info!(term, %leader, "the last known leader of the shard");
    };
    let has_stalled = matches!(group.peers.health(node), Some(Ok(health)) if health.pong.stalled);
    let reason = if end == LeaderEnd::Silent && has_stalled { LeaderEnd::Stalled } else { end };
    tracing::info!(term, %leader, %previous, %reason, "the shard has a new leader");
    if let Some(name) = replica.group_name().filter(|_| new.node == group.me.node) {
        let leader = node_of(leader);
        let previous = node_of(&previous);
        let text = format!("{leader} leads shard {name}, after {previous}: {reason}.");
        replica.options.telemetry.record(ClusterEventKind::Leader, text);
    }
}

/// Returns the current members. A leader records how they differ from the `old` ones.
fn record_members(replica: &Replica, old: &Members) -> Members {
    let voters = replica.group.voters();
    let mut new = Members::new();
    for Member { node, url } in replica.group.members() {
        new.insert(node, (url, voters.contains(&node)));
    }
    if let Some(name) = replica.group_name().filter(|_| !old.is_empty() && replica.group.leads()) {
        let record = |url: &str, change: &str| {
            let text = format!("{} {change} shard {name}.", node_of(url));
            replica.options.telemetry.record(ClusterEventKind::Members, text);
        };
        for (node, member @ (url, is_voter)) in &new {
            if old.get(node) != Some(member) {
                record(url, if *is_voter { "is a voter of" } else { "is a learner of" });
            }
        }
        for (_, (url, _)) in old.iter().filter(|(node, _)| !new.contains_key(node)) {
            record(url, "has left");
        }
    }
    new
}
