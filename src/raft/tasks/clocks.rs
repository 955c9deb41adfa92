//! Compares the group's time with the wall clocks of its voters, and heals it if it is off
//! (`docs/decisions/expiry.md`).
//!
//! - If it is ahead, the group [converts dates](keyspace::dates).
//! - If it is behind by up to seven days, and all replicas of the cluster are in one process, the
//!   leader steps it forward.
//! - If it is behind otherwise, an operator has to ask for the step.
//!
//! A step makes keys expire, and can't be undone. The machines of a larger cluster usually share an
//! NTP server, so their agreement doesn't prove that they are right.

use std::time::Duration;

use sagedb_base::limits::{AUTOMATIC_STEP_MS_MAX, CLOCK_OFFSET_MS_MAX};
use sagedb_protocol::command::{Action, Outcome, Refusal};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::Index;
use sagedb_types::slow_disks::request_timeout;
use tokio::time::sleep;

use crate::raft::replica::Replica;
use crate::raft::replica::siblings::Siblings;
use crate::raft::shared::group_time::wall_clocks::{TimeVerdict, majority_offset};

/// The members report their clocks about this often.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks the clocks for as long as the replica runs.
pub(crate) async fn run(replica: Replica) {
    loop {
        sleep(CHECK_INTERVAL).await;
        if let TimeVerdict::Behind(behind_ms) = replica.check_clocks()
            && behind_ms <= AUTOMATIC_STEP_MS_MAX + CLOCK_OFFSET_MS_MAX
            && replica.group.leads()
            && let Some(cluster) = replica.cluster_in_process()
        {
            step_together(&cluster, behind_ms).await;
        }
    }
}

/// Steps all groups of this process that are `behind_ms` behind. They step at once, because a move
/// that began in between would shift its deadlines by the difference of two groups' times.
async fn step_together(cluster: &[Replica], behind_ms: u64) {
    let mut stepped = Vec::new();
    for leader in cluster.iter().filter(|replica| replica.group.leads()) {
        let now = leader.time.now();
        let own_ms = now.wall_ms.saturating_sub(now.group_ms());
        if own_ms > CLOCK_OFFSET_MS_MAX && own_ms.abs_diff(behind_ms) <= CLOCK_OFFSET_MS_MAX {
            leader.time.step_forward(now.wall_ms);
            stepped.push(leader);
        }
    }

    // If this fails, the next entry logs the new time.
    for leader in stepped {
        leader.propose(Action::Expire, Deadline::sliding(request_timeout())).await.ok();
    }
}

impl Replica {
    /// Steps the group's time forward if it is behind, by any amount, and logs it. An operator asks
    /// for this. The outcome is [`Refusal::NotNow`] while the clocks allow no decision.
    ///
    /// # Errors
    /// If this replica does not lead, or the new time may not be logged.
    pub(crate) async fn step_time(&self, deadline: Deadline) -> Result<(Index, Outcome), Error> {
        // A deposed leader must not change its time, and can't know that of the group.
        self.confirm_read(deadline).await?;

        // Read the time first, so that concurrent requests compute the same target.
        let before_ms = self.time.now().group_ms();
        match self.check_clocks() {
            TimeVerdict::Unknown => return Ok((0, Outcome::Refused(Refusal::NotNow))),
            TimeVerdict::Behind(behind_ms) => {
                self.time.step_forward(before_ms.saturating_add(behind_ms));
            }
            TimeVerdict::Right | TimeVerdict::Ahead(_) => {}
        }

        // An earlier attempt may have stepped without logging it.
        self.propose(Action::Expire, deadline).await
    }

    /// Judges the group's time by the last reports of the voters.
    fn check_clocks(&self) -> TimeVerdict {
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

        let leader_pong = leader.and_then(|leader| group.peers.health(leader)?.ok());
        let leader_dates = leader_pong.and_then(|pong| pong.dates);
        self.time.compare(majority_offset(&offsets, voters.len()), leader_dates)
    }

    /// All replicas of all groups of the ring, unless one of them is in another process.
    fn cluster_in_process(&self) -> Option<Vec<Self>> {
        let groups = match self.state.read(|state| state.claim.clone()) {
            Some(claim) => claim.topology.groups.iter().map(|group| group.id).collect(),
            None => vec![self.group.id()?],
        };

        let running = Siblings::of_process().running();
        let mut cluster = Vec::new();
        for group in groups {
            let local = || running.iter().filter(|replica| replica.group.id() == Some(group));
            let leader = local().find(|replica| replica.group.leads())?;
            for member in leader.group.configured_members() {
                cluster.push(local().find(|replica| replica.group.me.node == member.node)?.clone());
            }
        }
        Some(cluster)
    }
}
