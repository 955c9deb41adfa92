//! What a replica reports about itself to peers, coordinators and users.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use sagedb_base::invariants;
use sagedb_base::metadata::ClusterMetadata;
use sagedb_base::program;
use sagedb_base::tls::Tls;
use sagedb_protocol::cross_shard::Holder;
use sagedb_protocol::peer::Identity;
use sagedb_protocol::versions;
use sagedb_types::deadline::whole_ms;
use sagedb_types::error::Error;
use sagedb_types::host::{self, ProcessLocal};
use sagedb_types::http::{AccessStatus, DiskStatus, MemberStatus, ReadyBody, ReplicaStatus, Role};
use sagedb_types::ids::{LogId, NodeId, Vote};
use sagedb_types::kv::eviction::MemoryReport;
use sagedb_types::kv::statistics::Follower;
use sagedb_types::ring::topology::Member;
use sagedb_types::timeouts::{distance, progress};

use crate::raft::adapter::convert;
use crate::raft::replica::Replica;
use crate::store::footprint;

/// A replica that makes no progress for this long is not ready. One that is busy lags by less, and
/// an election takes less.
const HANGS_AFTER: Duration = Duration::from_secs(5);

/// See [`ReplicaStatus::process`].
static PROCESS_ID: ProcessLocal<u64> = ProcessLocal::new(host::random);

impl Replica {
    /// This replica's identity and group.
    pub(crate) fn identity(&self) -> Identity {
        let state = self.state.frozen();
        let name = state.group.as_ref().map(|(_, name)| name.to_string());
        let now = self.time.now().group_ms();
        let old_txns = state.open_txns.old(now, |txn| self.renewals.is_renewed(Holder::Txn(*txn)));
        let forming = self.group.formation.lock().waiting.clone();
        let seeds = self.group.formation.lock().seeds.clone();

        Identity {
            member: self.group.me.clone(),
            group: self.group.id(),
            name: name.or_else(|| self.options.name.clone()),
            fresh: self.is_fresh(),
            seeds,
            forming,
            members: self.group.members(),
            leader: self.group.leader(),
            claim: state.claim.clone(),
            confirmed: state.confirmed,
            moves: state.moves.as_deref().cloned().unwrap_or_default(),
            old_txns,
            keys: state.client_keys(),
            bytes: state.map.bytes(),
            applied: state.applied.map(|id| id.index),
            applied_id: state.applied,
            zone: self.options.zone.clone(),
            protocol: versions::versions().newest,
            level: state.level,
            cluster_port: self.options.cluster_port,
            announced: self.options.announced.clone(),
            sentinel_port: self.options.sentinel_port,
            users_version: state.users.version,
            catalog_version: state.catalog.version,
            settings: self.settings(),
            founding_ms: self.awaits_first_leader().then(|| self.time.now().wall_ms),
            dates: self.time.now().dates,
            slow_sync_ms: whole_ms(self.group.leadership.stance().slow_sync),
            is_transferring: progress::is_transferring(),
            voter_shortage: self.voter_shortage(),
            replacements: Arc::clone(&state.replacements),
            is_replaced: self.standing.is_replaced.load(Relaxed),
            is_reserved: self.standing.is_reserved.load(Relaxed),
            memory: MemoryReport {
                max: self.options.max_memory.unwrap_or(0),
                evicted_keys: self.changes.evicted().get(),
            },
        }
    }

    pub(super) fn own_pending_write_ms(&self) -> u64 {
        let age = self.group.leadership.pending_for().as_millis();
        age.try_into().unwrap_or(u64::MAX)
    }

    /// Whether the ring has other groups, as far as this replica has applied its log.
    pub(crate) fn shares_ring(&self) -> bool {
        let own = self.group.id();
        self.state.read(|state| {
            let mut groups = state.claim.iter().flat_map(|claim| &claim.topology.groups);
            groups.any(|group| Some(group.id) != own)
        })
    }

    /// The users, as far as this replica has applied its log.
    pub(crate) fn users(&self) -> ClusterMetadata {
        self.state.read(|state| state.users.clone())
    }

    /// Fails while the group has not formed, and once this replica is quarantined.
    pub(crate) fn check_formed(&self) -> Result<(), Error> {
        self.check_trusted()?;
        if self.state.group_name().is_some() {
            return Ok(());
        }

        let waiting = self.group.formation.lock().waiting.clone();
        let reason = waiting.unwrap_or_else(|| "waiting for the first leader".into());
        Err(Error::unavailable(format!("the shard has not formed yet: {reason}")))
    }

    /// Whether requests can succeed: the group has formed, a leader is known, and this replica has
    /// caught up with it.
    pub(crate) fn ready(&self) -> ReadyBody {
        let reason = match self.check_formed() {
            Err(error) => Some(error.to_string()),
            Ok(()) if self.group.leader().is_none() => {
                let waiting = self.group.formation.lock().waiting.clone();
                Some(waiting.unwrap_or_else(|| match &*self.group.unreachable() {
                    "" => "no leader is known".into(),
                    why => format!("no leader is known: {why}"),
                }))
            }
            Ok(()) => self.catching_up().or_else(|| self.hangs()).or_else(|| self.rebuilding()),
        };
        let reason = reason.or_else(|| self.voter_shortage().filter(|_| self.group.leads()));
        ReadyBody { ready: reason.is_none(), reason }
    }

    /// Why the group can't count on this replica yet; `None` if it can. Unlike [`Self::ready`],
    /// this says nothing about the rest of the group.
    pub(crate) fn incomplete(&self) -> Option<String> {
        if let Err(error) = self.check_formed() {
            return Some(error.to_string());
        }

        {
            let formation = self.group.formation.lock();
            if !formation.is_voter {
                return Some(formation.waiting.clone().unwrap_or_else(|| "it has no vote".into()));
            }
        }

        self.catching_up().or_else(|| self.hangs())
    }

    /// Why the group can't count on this replica although it had caught up: it has lost files, its
    /// disk hangs, or it no longer follows the leader. If the group has no leader, that is not the
    /// replica's fault.
    fn hangs(&self) -> Option<String> {
        if self.storage.lost_files.report().is_some() {
            return Some("its files were deleted or replaced".into());
        }
        if self.group.rollbacks.contradicted().is_some() {
            return Some("it keeps committed entries that its leader lacks".into());
        }
        if let Some(waits) = self.storage.wal.hangs_for()
            && waits >= HANGS_AFTER
        {
            return Some(format!("its disk has not answered for {} s", waits.as_secs()));
        }

        let leads = self.group.leads();
        let has_other_leader = match self.group.leader() {
            Some(_) => !leads,
            None => self.group.has_leader_elsewhere(),
        };
        let age = if leads {
            self.group.leader_staleness.quorum_age()
        } else {
            self.group.follower_staleness.age()
        };

        // Heartbeats may be rare.
        let timeout = HANGS_AFTER.max(2 * self.group.timing.election_timeout_max);
        let age = age?;
        if !has_other_leader || age < timeout {
            return None;
        }
        Some(format!("it has not followed the shard's leader for {} s", age.as_secs()))
    }

    /// Why this replica may lack committed entries, after a start or an outage. Until it has them,
    /// another replica must not stop.
    pub(crate) fn catching_up(&self) -> Option<String> {
        if self.state.read(|state| state.unloaded.is_some()) {
            return Some("loading a snapshot".into());
        }

        let metrics = self.group.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        // After a restart, only a leader knows which entries are committed.
        let Some(committed) = metrics.cluster_committed.map(|id| id.index) else {
            return Some("waiting for a leader to tell what is committed".into());
        };

        let applied = metrics.last_applied.map_or(0, |id| id.index);
        let recovered = self.storage.recovered.unwrap_or(0).min(committed);
        if applied < recovered {
            return Some(format!("replaying the log: at {applied} of {recovered}"));
        }

        if self.group.follower_staleness.has_caught_up(self.group.leads()) {
            return None;
        }
        Some(format!("catching up with the leader: at {applied}"))
    }

    /// The status of this replica.
    pub(crate) fn status(&self) -> ReplicaStatus {
        let state = self.state.frozen();
        let lag_ms = self.lag_ms();
        let quorum = self.quorum();
        let forming = self.group.formation.lock().waiting.clone();
        let voter_shortage = self.voter_shortage();
        let leader = self.group.leader();

        // Only the leader knows of pending writes. A follower repeats what the leader has reported.
        let reported =
            leader.as_ref().and_then(|leader| self.group.peers.health(leader.node)?.ok());
        let pending_write_ms = match reported {
            Some(pong) => pong.pending_write_ms,
            None => self.own_pending_write_ms(),
        };

        let members = self.member_status();
        let placement = Some(self.placement_status());
        let snapshot = self.storage.snapshots.newest();
        let time = self.time.now();
        let certificate = self.options.tls.as_ref().and_then(Tls::expiry);

        let metrics = self.group.raft.metrics();
        let metrics = metrics.borrow_watched();

        // openraft updates its metrics only after a new vote is on disk, which may hang.
        let vote = self.storage.wal.vote();
        let is_outdated = match (vote, metrics.current_leader) {
            (Some(vote), Some(leader)) => (vote.term, vote.node) > (metrics.current_term, leader),
            _ => false,
        };
        let role = match role(metrics.state) {
            _ if state.group.is_none() => Role::Forming,
            Role::Leader if is_outdated => Role::Follower,
            role => role,
        };

        ReplicaStatus {
            node: self.group.me.node,
            url: self.group.me.url.clone(),
            zone: self.options.zone.clone(),
            version: program::version().into(),
            protocol: versions::versions().newest,
            level: state.level,
            group: self.group.id(),
            name: state.group.as_ref().map(|(_, name)| name.to_string()),
            role,
            // openraft reports 0 until it has read the vote from the log.
            term: metrics.current_term.max(vote.map_or(0, |vote| vote.term)),
            leader: metrics.current_leader,
            leader_url: if is_outdated { None } else { leader.map(|leader| leader.url) },
            last_index: metrics.last_log_index,
            committed: metrics.local_committed.map(|id| id.index),
            applied: state.applied,
            hash: state.hash(),
            compared: self.comparison.agreed(),
            differs: self.comparison.differs(),
            contradicted: self.group.rollbacks.contradicted(),
            lag_ms,
            clock_offset_ms: time.offset_ms,
            invariant_violations: Some(invariants::violations()).filter(|count| *count > 0),
            clock_steps: time.steps,
            confirms_reads: !self.options.lease_reads,
            members,
            listed_members: self.listed_members(),
            missing_members: self.missing_members(),
            waiting_to_join: self.waiting_to_join(),
            forming,
            loading: self.storage.snapshots.meter.status(),
            voter_shortage,
            restoring: state.replacements.restoring().map(str::to_owned),
            flush_awaits: state.overdue_flush(self.time.now().group_ms()),
            quorum,
            pending_write_ms,
            keys: state.client_keys(),
            has_moving_keys: state.is_hiding(),
            bytes: state.map.bytes(),
            ops_per_sec: self.workload.rate(),
            process: Some(format!("{:016x}", *PROCESS_ID.get())),
            memory: footprint::accounted(),
            max_memory: self.options.max_memory,
            evicts: self.memory_budget.evicts(),
            overridden_flags: self.settings().overridden_flags(),
            refuses_move: self.memory_budget.refuses_move(),
            disk_full: self.storage.reserve.is_full(),
            lost_files: self.storage.lost_files.report(),
            disk: Some(self.disk_status()),
            certificate,
            access: self.access_status(),
            cluster: state.claim.as_ref().map(|claim| claim.topology.cluster),
            epoch: state.claim.as_ref().map_or(0, |claim| claim.topology.epoch),
            wal_bytes: self.storage.wal.bytes(),
            snapshot_bytes: snapshot.as_ref().map_or(0, |snapshot| snapshot.bytes),
            snapshot_index: snapshot.and_then(|snapshot| snapshot.last).map(|id| id.index),
            purged: metrics.purged.map(|id| id.index),
            archive: self.options.archive.as_ref().map(|_| self.archive.status(time.group_ms())),
            placement,
        }
    }

    /// See [`ReplicaStatus::listed_members`]. Once the group has had that many voters, it has fewer
    /// only because an operator has removed some, which overrules the list.
    fn listed_members(&self) -> Option<u32> {
        let listed = self.options.peers.len() + 1;
        if self.group.formation.lock().most_voters >= listed {
            return None;
        }
        listed.try_into().ok()
    }

    /// See [`ReplicaStatus::waiting_to_join`]. This shows a missing member even if no member has
    /// restarted with a longer list. `listed_members` shows it even if it is not running.
    fn waiting_to_join(&self) -> Vec<String> {
        let mut urls = self.group.formation.lock().refused_joins.recent(host::now());
        let members = self.group.members();
        urls.retain(|url| members.iter().all(|member| member.url != *url));
        urls
    }

    fn access_status(&self) -> Option<AccessStatus> {
        let users = self.options.users.as_ref().filter(|users| users.is_loaded())?;
        let peers = self.options.peer_authentication.as_ref()?.upgrade()?;
        Some(AccessStatus {
            has_requirepass: users.has_startup_password(),
            authenticates_clients: users.table().restricts_clients(),
            authenticates_peers: peers.authenticates_peers(),
        })
    }

    fn disk_status(&self) -> DiskStatus {
        let storage = &self.storage;
        DiskStatus {
            sync_us: storage.wal.sync_time().as_micros().try_into().unwrap_or(u64::MAX),
            free_bytes: Some(storage.reserve.free()).filter(|free| *free != u64::MAX),
            low_on_space: storage.reserve.is_tight(storage.snapshot_bytes()),
        }
    }

    /// An upper bound on the staleness of this replica's state, in milliseconds; `None` if unknown.
    pub(crate) fn lag_ms(&self) -> Option<u64> {
        if !self.group.leads() {
            return self.group.follower_staleness.lag_ms();
        }

        // A leader applies a write before it acknowledges it. Writes of earlier leaders may be
        // missing until it has applied an entry of its own.
        if !self.knows_all_writes() {
            return None;
        }

        if self.group.voters().len() == 1 {
            return Some(0);
        }
        u64::try_from(self.group.leader_staleness.quorum_age()?.as_millis()).ok()
    }

    /// Whether this replica leads and has applied an entry of its own. All writes that earlier
    /// leaders acknowledged come before that entry.
    pub(crate) fn knows_all_writes(&self) -> bool {
        let vote = convert::vote(&self.group.raft.server_metrics().borrow_watched().vote);
        let applied = self.state.read(|state| state.applied);
        knows_all_writes(&vote, self.group.me.node, applied.as_ref())
    }

    /// The other members that have answered this leader within an election timeout.
    pub(crate) fn connected_followers(&self) -> Vec<Follower> {
        let members = self.member_status();
        let metrics = self.group.raft.data_metrics();
        let metrics = metrics.borrow_watched();

        let others = members.into_iter().filter(|member| member.node != self.group.me.node);
        let followers = others.filter_map(|MemberStatus { node, url, matched, .. }| {
            let silence = metrics.heartbeat.as_ref()?.get(&node)?.as_ref()?.elapsed();
            let silent_ms = silence.as_millis().try_into().ok()?;
            if silence >= self.group.timing.election_timeout_max {
                return None;
            }
            Some(Follower { url, matched: matched?, silent_ms })
        });
        followers.collect()
    }

    fn member_status(&self) -> Vec<MemberStatus> {
        let voters = self.group.voters();
        let members = self.group.members();
        let metrics = self.group.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let matched = |node| {
            let matched = metrics.replication.as_ref()?.get(&node)?.as_ref()?;
            Some(matched.index)
        };

        members
            .into_iter()
            .map(|Member { node, url }| {
                let health = self.group.peers.health(node);
                let pong = health.as_ref().and_then(|health| health.as_ref().ok());
                let round_trip = pong.and_then(|_| distance::to(&url)?.as_micros().try_into().ok());
                let has_own_penalty =
                    node == self.group.me.node && self.group.leadership.stance().has_stalled;

                MemberStatus {
                    voter: voters.contains(&node),
                    matched: matched(node),
                    round_trip_us: round_trip,
                    stalled: has_own_penalty || pong.is_some_and(|pong| pong.stalled),
                    rolled_back: self.group.peers.was_rolled_back(node),
                    unreachable: health.and_then(Result::err),
                    node,
                    url,
                }
            })
            .collect()
    }
}

fn role(state: ServerState) -> Role {
    match state {
        ServerState::Leader => Role::Leader,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner | ServerState::Shutdown => Role::Learner,
    }
}

/// Whether a replica with this vote leads and has applied an entry of this leadership.
fn knows_all_writes(vote: &Vote, node: NodeId, applied: Option<&LogId>) -> bool {
    let leads = vote.committed && vote.node == node;
    leads && applied.is_some_and(|id| (id.term, id.leader) == (vote.term, node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_knows_all_writes_once_it_has_applied_an_entry_of_its_own() {
        let id = |term, leader| LogId { term, leader: NodeId(leader), index: 9 };
        for (committed, voted_for, applied, all) in [
            (true, 1, Some(id(5, 1)), true),
            (true, 1, Some(id(4, 1)), false),
            (true, 1, Some(id(5, 2)), false),
            (true, 1, None, false),
            (false, 1, Some(id(5, 1)), false),
            (true, 2, Some(id(5, 2)), false),
        ] {
            let vote = Vote { term: 5, node: NodeId(voted_for), committed };
            let knows = knows_all_writes(&vote, NodeId(1), applied.as_ref());
            assert_eq!(knows, all, "{vote:?} {applied:?}");
        }
    }
}
