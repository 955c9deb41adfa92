//! Pauses the clients of the primary around a handover.
//!
//! When Sentinel names another primary, go-redis closes even its busy connections, and resends
//! their pipelines. So none of them may have written at that time.
//!
//! ```text
//!   Draining ──────────────▶ Transferring ──────────────▶ Announcing ──────────────▶ Idle
//!      all writes are answered        the successor leads       clients have had time to leave
//! ```
//!
//! Each phase has a time limit, and a failed transfer ends the pause. The times below are for fast
//! disks at one site, and grow with the time that commits take.
//!
//! A node that stops resumes only the pipelines that the pause has interrupted. Redisson polls for
//! the primary once per second, so it may close its connections just when held writes execute.

use std::time::Duration;

use sagedb_types::ids::NodeId;

use crate::raft::leadership::Step;
use crate::raft::leadership::events::ClientPause;
use crate::raft::leadership::health::{ClientWrites, Role};
use crate::raft::leadership::timing::Time;

/// How long a pipeline that has written may continue. That of a multiplexing client never ends.
const PIPELINE_TIME: Duration = Duration::from_millis(250);
/// How long the transfer waits for the writes in flight.
const DRAIN_TIME: Duration = Duration::from_millis(350);
/// The most that slow commits add to that wait.
pub(crate) const ALLOWANCE_MAX: Duration = Duration::from_secs(3);
/// The time between two checks for writes in flight.
const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// The time for a client to read its last reply.
const READ_TIME: Duration = Duration::from_millis(25);
/// The time for all nodes to announce the new primary, and for their subscribers to disconnect.
const ANNOUNCE_TIME: Duration = Duration::from_millis(300);
/// The length of a pause whose first phases were quick. Nodes outside the group poll for its
/// leader, and can use the spare time.
const PAUSE_MIN: Duration = Duration::from_millis(600);

/// A planned change of the primary.
#[derive(Default)]
pub(super) struct Switchover {
    phase: Phase,
    began: Time,
    is_stopping: bool,
    /// What is added to the time limits: about the time of four commits.
    allowance: Duration,
}

#[derive(Clone, Copy, Default)]
enum Phase {
    #[default]
    Idle,
    Draining {
        drained_at: Option<Time>,
    },
    Transferring,
    Announcing {
        until: Time,
    },
}

impl Switchover {
    /// The state at the start of a handover.
    pub(super) fn begin(successor: NodeId, step: &Step<'_>) -> Self {
        if step.health.clients == ClientWrites::NotPrimary {
            return Self::default();
        }

        let phase = Phase::Draining { drained_at: None };
        Self {
            phase,
            began: step.now,
            is_stopping: step.health.me.pong.stopping,
            allowance: step.health.handover_time(Some(successor)),
        }
    }

    /// Returns whether the transfer may begin.
    pub(super) fn drain(&mut self, step: &mut Step<'_>) -> bool {
        let Phase::Draining { drained_at } = &mut self.phase else { return true };

        // Commits are also slow under overload, or if only the leader's disk is.
        if let Some(pending_since) = step.stance.pending_since
            && !step.health.me.has_hung_disk()
        {
            self.allowance = self.allowance.max(4 * step.now.saturating_sub(pending_since));
        }
        self.allowance = self.allowance.min(ALLOWANCE_MAX);

        // Wait until the clients have had time to read their last replies, but not beyond the
        // limit.
        let mut until = self.began + DRAIN_TIME + self.allowance;
        if step.health.clients == ClientWrites::Drained {
            let drained_at = *drained_at.get_or_insert(step.now);
            until = until.min(drained_at + READ_TIME);
        }

        if step.is_due(until) {
            self.phase = Phase::Transferring;
            return true;
        }
        step.wake_at(step.now + CHECK_INTERVAL);
        false
    }

    /// Records that the handover has succeeded or failed.
    pub(super) fn end_transfer(&mut self, step: &Step<'_>) {
        // There is nothing to announce if no client was paused, or if no other replica leads.
        if matches!(self.phase, Phase::Idle) || step.health.raft.role != Role::Follower {
            self.phase = Phase::Idle;
            return;
        }

        let until = step.now + ANNOUNCE_TIME + self.allowance / 2;
        self.phase = Phase::Announcing { until: until.max(self.began + PAUSE_MIN) };
    }

    /// The pause until the next step.
    pub(super) fn pause(&mut self, step: &mut Step<'_>) -> Option<ClientPause> {
        if !matches!(self.phase, Phase::Idle) {
            self.is_stopping |= step.health.me.pong.stopping;
        }

        if let Phase::Announcing { until } = self.phase
            && (step.is_due(until) || step.health.raft.role == Role::Leader)
        {
            self.phase = Phase::Idle;
        }

        match self.phase {
            Phase::Idle if self.is_stopping => Some(ClientPause::Closing),
            Phase::Idle => None,
            Phase::Draining { .. }
                if step.now < self.began + PIPELINE_TIME + self.allowance / 2 =>
            {
                Some(ClientPause::AfterPipeline)
            }
            Phase::Draining { .. } | Phase::Transferring | Phase::Announcing { .. } => {
                Some(ClientPause::AfterBatch)
            }
        }
    }
}
