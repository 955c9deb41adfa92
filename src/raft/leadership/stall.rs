//! Detects a leader whose heartbeats arrive, but whose entries don't, as with a wrong MTU.
//!
//! A handover can't cure that: the successor would need the leader's last entry. So the leader
//! falls silent, and the others elect one of themselves.
//!
//! 1. A follower *starves* if it lacks the leader's oldest pending entry, and has been idle without
//!    receiving new bytes. A thin link, a slow disk and a snapshot are not starvation.
//! 2. A leader *stalls* if too many followers starve for a majority to remain, and if a majority
//!    without the leader responds.
//!
//! The followers count the bytes, because the leader's kernel accepts them even if they are lost.

use std::collections::VecDeque;
use std::time::Duration;

use sagedb_base::limits::STALL_TIMEOUT;
use sagedb_base::small::SmallMap;
use sagedb_types::ids::{Index, NodeId};

use crate::raft::leadership::Step;
use crate::raft::leadership::health::{MemberHealth, RaftState};
use crate::raft::leadership::timing::Time;

/// The most pending entries whose time is recorded. A further entry gets its time only when there
/// is space again, and so looks younger than it is.
const PENDING_MARKS_MAX: usize = 256;
/// Fewer bytes are no progress: each attempt to send a large message gets its header through.
const PROGRESS_BYTES: u64 = 4096;

/// The progress of one leader's entries.
#[derive(Default)]
pub(super) struct StallDetector {
    /// The last entry of the log at several times, unless it is applied. Oldest first.
    pending: VecDeque<(Index, Time)>,
    starving: SmallMap<NodeId, Starving>,
    stalled_at: Option<Time>,
}

#[derive(Clone, Copy)]
struct Starving {
    since: Time,
    /// What the follower had received by then, in bytes.
    received: u64,
}

/// How long the others may take to replace a leader that has stalled.
pub(super) fn replacement_time(step: &Step<'_>) -> Duration {
    4 * step.timing.election_timeout_max + step.health.election_time()
}

impl StallDetector {
    /// Returns whether the leader has just stalled.
    pub(super) fn step(&mut self, step: &mut Step<'_>) -> bool {
        self.track_entries(step);
        self.track_followers(step);

        // If no other replica has won after a stall, this one serves reads for a while.
        let timeout = STALL_TIMEOUT.max(replacement_time(step));
        let may_stall = self.stalled_at.is_none_or(|at| step.now >= at + 2 * timeout);
        let stalls = may_stall && self.is_stalled(timeout, step);
        if stalls {
            self.stalled_at = Some(step.now);
        }

        step.stance.is_muted |=
            self.stalled_at.is_some_and(|at| step.now < at + replacement_time(step));
        step.stance.pending_since = self.pending.front().map(|(_, since)| *since);
        stalls
    }

    /// Forgets the entries that are applied, and records the time of the newest one.
    fn track_entries(&mut self, step: &Step<'_>) {
        let RaftState { last, applied, .. } = step.health.raft;
        self.pending.retain(|(index, _)| Some(*index) > applied);

        let known = self.pending.back().map(|(index, _)| *index).max(applied);
        if let Some(index) = last
            && last > known
            && self.pending.len() < PENDING_MARKS_MAX
        {
            self.pending.push_back((index, step.now));
        }
    }

    /// Records since when each follower starves.
    fn track_followers(&mut self, step: &Step<'_>) {
        // No follower starves while no entry is pending. And a pause of this process is no stall.
        let oldest = match self.pending.front() {
            Some((oldest, _)) if !step.was_paused() => oldest,
            _ => {
                self.starving.clear();
                return;
            }
        };
        let later_entries = step.health.raft.last.unwrap_or_default().saturating_sub(*oldest);

        for voter in &step.health.others {
            let has_entry = voter.lag.is_some_and(|lag| lag <= later_entries);
            if has_entry || !voter.responds() || !voter.pong.is_idle {
                self.starving.remove(&voter.member.node);
                continue;
            }

            // The time starts again whenever the follower has made progress.
            let current = Starving { since: step.now, received: voter.pong.received };
            let starving = self.starving.entry(voter.member.node).or_insert(current);
            if starving.received.abs_diff(current.received) >= PROGRESS_BYTES {
                *starving = current;
            }
        }
    }

    fn is_stalled(&self, timeout: Duration, step: &Step<'_>) -> bool {
        let health = step.health;
        let starves = |voter: &MemberHealth| {
            let starving = self.starving.get(&voter.member.node);
            starving.is_some_and(|starving| step.now >= starving.since + timeout)
        };

        let can_commit = health.majority(|voter| voter.responds() && !starves(voter));
        let can_be_replaced = health.majority(|voter| voter.responds() && !health.is_me(voter));
        !can_commit && can_be_replaced
    }
}
