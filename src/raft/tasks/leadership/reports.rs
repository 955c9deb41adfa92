//! Reports changes of the leader, the members and the ring, and outages: in the log, the metrics
//! and the telemetry.

use std::sync::Arc;

use sagedb_base::logs::outage::{Notice, Outage};
use sagedb_base::small::SmallMap;
use sagedb_types::host;
use sagedb_types::http::telemetry::ClusterEventKind;
use sagedb_types::ids::{NodeId, Term, Vote};
use sagedb_types::ring::topology::{Claim, Member};
use sagedb_types::url::node_of;

use crate::raft::leadership::events::{LeaderEnd, Reason};
use crate::raft::leadership::health::Health;
use crate::raft::replica::Replica;
use crate::raft::replication::leadership_handle::Failover;

/// What one replica has reported last.
pub(super) struct Reports {
    replica: Replica,
    leader: Option<Member>,
    /// The last term in which this replica has stood for election, or else its term at the start.
    stood_in: Term,
    /// Each member's URL, and whether it votes.
    members: SmallMap<NodeId, (String, bool)>,
    /// The last claim of the group, with the ring.
    claim: Option<Arc<Claim>>,
    outage: Outage,
}

impl Reports {
    pub(super) fn new(replica: Replica) -> Self {
        let stood_in = replica.storage.wal.vote().map_or(0, |vote| vote.term);
        Self {
            replica,
            leader: None,
            stood_in,
            members: SmallMap::new(),
            claim: None,
            outage: Outage::default(),
        }
    }

    /// Reports a new leader. `reason` is how the previous leadership has ended.
    pub(super) fn new_leader(&mut self, Vote { term, node, .. }: Vote, reason: LeaderEnd) {
        let replica = &self.replica;
        let leader = self.url(node);
        let new = Member { node, url: leader.clone() };
        let old = self.leader.replace(new.clone());
        if old.as_ref().is_none_or(|old| old.node != node) {
            replica.counters.leader_changes.inc();
        }
        let Some(Member { url: previous, .. }) = old else {
            return tracing::info!(term, %leader, "the last known leader of the shard");
        };

        let leadership = &replica.group.leadership;
        let is_failover = reason != LeaderEnd::HandedOver && previous != leader;
        let failover = Failover { at: leadership.now(), old_url: previous.clone(), new };
        leadership.leader_changed(if is_failover { Some(failover) } else { None });

        tracing::info!(term, %leader, %previous, %reason, "the shard has a new leader");

        // Only the new leader records the event, so that the group reports it once.
        if let Some(name) = replica.group_name()
            && node == replica.group.me.node
        {
            let leader = node_of(&leader);
            let previous = node_of(&previous);
            let text = format!("{leader} leads shard {name}, after {previous}: {reason}.");
            replica.options.telemetry.record(ClusterEventKind::Leader, text);
        }
    }

    pub(super) fn handover(&self, successor: NodeId, reason: Reason) {
        let successor = self.url(successor);
        if matches!(reason, Reason::SlowDisk | Reason::FullDisk) {
            let sync = self.replica.storage.wal.sync_time();
            tracing::warn!(%successor, %reason, ?sync, "the disk is slow or full: handing over leadership");
        } else {
            tracing::info!(%successor, %reason, "handing over leadership");
        }
    }

    pub(super) fn failed_handover(&self, successor: NodeId) {
        let successor = self.url(successor);
        tracing::warn!(%successor, "the successor did not take over leadership");
    }

    /// Reports what has changed since the last step.
    pub(super) fn observe(&mut self, health: &Health) {
        if let Some(Vote { term, node, .. }) = health.raft.vote
            && node == health.me.member.node
            && term > self.stood_in
        {
            self.stood_in = term;
            self.replica.counters.elections.inc();
        }
        self.observe_members();
        self.observe_ring();

        // A group that is still forming logs its own progress.
        if self.replica.group.formation.lock().is_voter && !health.me.pong.stopping {
            self.observe_outage(health);
        }
    }

    fn observe_members(&mut self) {
        let replica = &self.replica;
        let voters = replica.group.voters();
        let old = std::mem::take(&mut self.members);
        for Member { node, url } in replica.group.members() {
            self.members.insert(node, (url, voters.contains(&node)));
        }

        // One report for the group is enough.
        if old.is_empty() || !replica.group.leads() {
            return;
        }

        let Some(name) = replica.group_name() else { return };
        let record = |url: &str, change: &str| {
            let text = format!("{} {change} shard {name}.", node_of(url));
            replica.options.telemetry.record(ClusterEventKind::Members, text);
        };
        for (node, member @ (url, is_voter)) in &self.members {
            if old.get(node) != Some(member) {
                record(url, if *is_voter { "is a voter of" } else { "is a learner of" });
            }
        }
        for (node, (url, _)) in &old {
            if !self.members.contains_key(node) {
                record(url, "has left");
            }
        }
    }

    fn observe_ring(&mut self) {
        let replica = &self.replica;
        let Some(new) = replica.state.read(|state| state.claim.clone()) else { return };
        let Some(old) = self.claim.replace(Arc::clone(&new)) else { return };

        // One report for the ring is enough.
        let (old, new) = (&old.topology, &new.topology);
        if old.epoch == new.epoch || Some(new.home) != replica.group.id() || !replica.group.leads()
        {
            return;
        }

        for (with, without, change) in [(new, old, "joined"), (old, new, "left")] {
            for group in with.groups.iter().filter(|group| without.group(group.id).is_none()) {
                let text = format!("Shard {} has {change} the ring.", group.name);
                replica.options.telemetry.record(ClusterEventKind::Members, text);
            }
        }
    }

    fn observe_outage(&mut self, health: &Health) {
        let group = &self.replica.group;
        let silent = health.others.iter().filter(|voter| !voter.responds());
        let silent: Vec<String> = silent.map(|voter| voter.member.url.clone()).collect();

        match self.outage.observe(host::now(), health.me.pong.has_leader, &silent) {
            Some(Notice::Lost { lasts, unreachable }) => {
                let problem = if group.has_leader_elsewhere() {
                    "this replica does not follow the shard's leader"
                } else {
                    "the shard has no leader"
                };
                tracing::warn!(?lasts, unreachable, why = group.unreachable(), "{problem}");
            }
            Some(Notice::Over { lasted }) => {
                tracing::info!(?lasted, "the shard has a leader again");
            }
            None => {}
        }
    }

    /// The URL of a member, or else its id.
    fn url(&self, node: NodeId) -> String {
        self.replica.group.addresses.url(node).unwrap_or_else(|| node.to_string())
    }
}
