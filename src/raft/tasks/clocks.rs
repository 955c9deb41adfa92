//! Compares the group's time with the wall clocks of its voters, and heals it if it is off
//! (`docs/decisions/reads.md`).
//!
//! - If it is ahead, the group [converts dates](keyspace::dates).
//! - If it is behind, an operator has to ask for a step.
//! - A group that joins a ring takes the time of the group whose keys it gets.
//! - A cluster of one process follows its wall clock by itself, whenever it reads the time. This
//!   module only finds out whether the cluster is one.
//!
//! A step makes keys expire, and can't be undone. The machines of a larger cluster usually share an
//! NTP server, so their agreement doesn't prove that they are right.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use sagedb_base::limits::CLOCK_OFFSET_MS_MAX;
use sagedb_protocol::command::Action;
use sagedb_protocol::moves::Copied;
use sagedb_protocol::peer::TimeStep;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::Index;
use sagedb_types::time_shift::TimeShift;
use tokio::time::sleep;

use crate::raft::replica::Replica;
use crate::raft::replica::siblings::Siblings;
use crate::raft::shared::group_time::ClockReading;
use crate::raft::shared::group_time::wall_clocks::{TimeVerdict, majority_offset};
use crate::store::state::State;

/// The members report their clocks about this often.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks the clocks for as long as the replica runs.
pub(crate) async fn run(replica: Replica) {
    let mut logged = ClockReading::default();
    loop {
        sleep(CHECK_INTERVAL).await;
        replica.check_clocks();

        // Even an idle group logs a step or a new offset, because a restore has only the log.
        let now = replica.time.now();
        let has_changed = now.stepped_ms > logged.stepped_ms
            || now.offset_ms.abs_diff(logged.offset_ms) > CLOCK_OFFSET_MS_MAX;
        if has_changed
            && replica.group.leads()
            && replica.propose(Action::Expire, Deadline::after(CHECK_INTERVAL)).await.is_ok()
        {
            logged = now;
        }
    }
}

/// Calls [`find_local_clusters`] whenever the members or the ring of this replica change.
pub(crate) async fn watch_cluster(replica: Replica) {
    loop {
        replica.state.cluster_changed().await;
        find_local_clusters();
    }
}

/// Tells each replica of this process whether its whole cluster is in this process. Only the stored
/// memberships count, so a node whose peers are down is not alone.
pub(crate) fn find_local_clusters() {
    /// Keeps an older result from overwriting a newer one.
    static FINDING: Mutex<()> = Mutex::new(());
    let _finding = FINDING.lock();

    let running = Siblings::of_process().running();
    let nodes: BTreeSet<_> = running.iter().map(|replica| replica.group.me.node).collect();
    let mut local = Vec::new();
    for replica in &running {
        let stored = replica.state.read(|state| Arc::clone(&state.membership));
        if let Some(group) = replica.group.id()
            && stored.id.is_some()
            && stored.membership.urls.keys().all(|member| nodes.contains(member))
        {
            local.push((group, Arc::downgrade(&replica.time)));
        }
    }
    let local_groups: BTreeSet<_> = local.iter().map(|(group, _)| *group).collect();

    for replica in &running {
        let (claim, logged_ms) = replica.state.read(|state| (state.claim.clone(), state.clock));
        let ring = claim.iter().flat_map(|claim| &claim.topology.groups);
        let groups: BTreeSet<_> = ring.map(|group| group.id).chain(replica.group.id()).collect();
        if groups.is_empty() || !groups.is_subset(&local_groups) {
            replica.time.set_cluster(None);
            continue;
        }

        // After a reboot, only the log shows that the group's time is ahead.
        replica.time.at_least(logged_ms);
        let cluster = local.iter().filter(|(group, _)| groups.contains(group));
        replica.time.set_cluster(Some(cluster.map(|(_, time)| Weak::clone(time)).collect()));
    }
}

impl Replica {
    /// Steps the group's time forward if it is behind, by any amount, and logs it. An operator asks
    /// for this.
    ///
    /// # Errors
    /// If this replica does not lead, or the new time may not be logged.
    pub(crate) async fn step_time(&self, deadline: Deadline) -> Result<TimeStep, Error> {
        // A deposed leader must not change its time, and can't know that of the group.
        self.confirm_read(deadline).await?;

        // Read the time first, so that concurrent requests compute the same target.
        let before_ms = self.time.now().group_ms();
        match self.check_clocks() {
            TimeVerdict::Unknown => return Ok(TimeStep::Undecided),
            TimeVerdict::Behind(behind_ms) => {
                self.time.step_forward(before_ms.saturating_add(behind_ms));
            }
            TimeVerdict::Right | TimeVerdict::Ahead(_) => {}
        }

        // An earlier attempt may have stepped without logging it.
        self.propose(Action::Expire, deadline).await.map(|_| TimeStep::Done)
    }

    /// Prepares the part `number` of a move to this group, whose time may differ from the source's.
    ///
    /// - Before the first part, a group without keys takes the source's time, if that is later.
    /// - In all other parts, this shifts the times within values. The state shifts only the
    ///   expiries of keys, and old entries must apply as they always have.
    ///
    /// # Errors
    /// If this replica does not lead.
    pub(crate) async fn align_times(
        &self,
        started: Index,
        number: u64,
        copied: &mut Copied,
        deadline: Deadline,
    ) -> Result<(), Error> {
        let incoming = |state: &State| {
            let incoming = state.moves.as_ref()?.incoming.as_ref()?;
            (incoming.started == started).then_some(incoming.ahead_ms)
        };

        // A new leader may not have applied the earlier parts yet.
        if number == 0 || !self.knows_all_writes() {
            self.confirm_read(deadline).await?;
        }

        // The state will refuse a part of another move.
        let Some(ahead_ms) = self.state.read(incoming) else { return Ok(()) };
        if number == 0 && self.state.read(needs_no_keys) {
            self.time.join_ring(copied.clock, self.majority_offset_ms());
        }

        let shift = TimeShift::by(ahead_ms);
        for (_, chunk) in &mut copied.chunks {
            shift.apply_within_chunk(chunk);
        }
        Ok(())
    }

    /// Judges the group's time by the last reports of the voters.
    fn check_clocks(&self) -> TimeVerdict {
        let leader = self.group.leader_id();
        let leader_pong = leader.and_then(|leader| self.group.peers.health(leader)?.ok());
        self.time.compare(self.majority_offset_ms(), leader_pong.and_then(|pong| pong.dates))
    }

    /// The group's time minus the wall clocks of a majority of its voters, if these agree.
    pub(crate) fn majority_offset_ms(&self) -> Option<i64> {
        let group = &self.group;
        let voters = group.voters();
        let leader = group.leader_id();

        // The own offset comes first, because it is the most exact.
        let mut offsets = Vec::new();
        if voters.contains(&group.me.node) {
            offsets.push(self.time.now().offset_ms);
        }

        // A voter that doesn't hear the same leader may have missed a step.
        for voter in voters.iter().filter(|voter| **voter != group.me.node) {
            if let Some(Ok(pong)) = group.peers.health(*voter)
                && pong.has_leader
                && pong.leader == leader
            {
                offsets.extend(pong.clock_offset_ms);
            }
        }

        majority_offset(&offsets, voters.len())
    }
}

/// Whether a group neither owns keys nor could take back those that it has handed over.
fn needs_no_keys(state: &State) -> bool {
    let mut handed_over = state.moves.iter().flat_map(|moves| &moves.handed_over);
    state.owns_nothing() && handed_over.all(|handed| handed.ranges.0.is_empty())
}
