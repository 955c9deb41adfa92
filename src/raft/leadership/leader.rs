//! When a leader yields.
//!
//! | the leader | yields if | by |
//! |---|---|---|
//! | is stopping, or is asked to | another voter responds | a handover |
//! | has lost files | a majority has theirs | a handover |
//! | has a full disk | a majority has space | a handover |
//! | has a slow disk | a majority is clearly faster | a handover |
//! | is [misplaced](super::placement) | a fit voter is better placed | a handover |
//! | has [stalled](super::stall) | a majority without it responds | silence |
//! | reaches no majority of working disks | the others might | silence |
//!
//! With less than a majority of better disks, the next leader would wait for this disk, too.

use std::time::Duration;

use sagedb_types::ids::NodeId;

use crate::raft::leadership::events::{Event, Reason};
use crate::raft::leadership::health::{Contact, Health, MemberHealth};
use crate::raft::leadership::stall::StallDetector;
use crate::raft::leadership::timing::Time;
use crate::raft::leadership::{Step, placement, successor};

/// A disk is clearly faster if its syncs take at most this fraction of the time.
const FASTER_FACTOR: u32 = 4;
/// How long a majority must have had better disks. If all disks slow down together, the others
/// report that up to two seconds later.
const DISK_GRACE: Duration = Duration::from_secs(3);
/// How long a voter may be silent before its disk counts as full.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long a node that has taken over a group moves no leader. This bounds the rate of changes,
/// and lets `sage member` complete a change that moves leaders.
const TENURE_MIN: Duration = Duration::from_secs(10);

/// One leadership of this replica.
pub(super) struct Leader {
    elected_at: Time,
    /// When [`TENURE_MIN`] began to count.
    tenure_from: Time,
    stall: StallDetector,
    /// Since when a majority has had faster disks.
    slower_since: Option<Time>,
    /// Since when too few voters are known to have space.
    short_since: Option<Time>,
    has_yielded: bool,
}

impl Leader {
    pub(super) fn new(now: Time) -> Self {
        let stall = StallDetector::default();
        Self {
            elected_at: now,
            tenure_from: now,
            stall,
            slower_since: None,
            short_since: None,
            has_yielded: false,
        }
    }

    /// Whether the leader has begun a handover. openraft can't take that back.
    pub(super) fn has_yielded(&self) -> bool {
        self.has_yielded
    }

    /// Returns whether the leader has just stalled.
    pub(super) fn detect_stall(&mut self, step: &mut Step<'_>) -> bool {
        self.stall.step(step)
    }

    /// Returns a successor if a handover begins. While handovers are paused, only an event starts
    /// one.
    pub(super) fn step(
        &mut self,
        event: Event,
        is_paused: bool,
        step: &mut Step<'_>,
    ) -> Option<(NodeId, Reason)> {
        let health = step.health;

        // A new leader's pings may be older than the votes that have elected it. So the leader does
        // not fall silent during a grace period.
        let grace = step.timing.election_timeout_max + health.election_time();
        step.stance.is_muted |= step.now >= self.elected_at + grace && has_lost_quorum(health);
        step.stance.refuses_puts = self.must_refuse_puts(health, step.now);
        self.judge_placement(step);

        if self.has_yielded {
            step.stance.resigns = true;
            return None;
        }

        // Compare the disks even if another reason wins, to keep `slower_since` current.
        let for_slow_disk = self.successor_for_slow_disk(health, step.now);
        let (successor, reason) = match event {
            Event::HandOver { to, reason } => (requested_successor(health, to, reason)?, reason),
            _ if is_paused => return None,
            _ if health.me.pong.lost_files => {
                (successor_for_lost_files(health)?, Reason::LostFiles)
            }
            _ if health.me.pong.disk_full => (successor_for_full_disk(health)?, Reason::FullDisk),
            _ => (for_slow_disk?, Reason::SlowDisk),
        };

        self.has_yielded = true;
        Some((successor.member.node, reason))
    }

    /// Records whether another voter is better placed, and whether the node may move leaders yet.
    fn judge_placement(&mut self, step: &mut Step<'_>) {
        let Health { me, raft, .. } = step.health;
        let is_better = |voter| placement::reason(me, voter, raft.is_balanced).is_some();
        step.stance.is_misplaced = step.health.staying().any(is_better);

        // The founder of a group has not taken it over.
        if raft.is_new_group {
            self.tenure_from = step.now;
        } else {
            step.stance.holds_placement = step.now < self.tenure_from + TENURE_MIN;
        }
    }

    /// Picks a successor once a majority has had clearly faster disks for [`DISK_GRACE`].
    fn successor_for_slow_disk<'a>(
        &mut self,
        health: &'a Health,
        now: Time,
    ) -> Option<&'a MemberHealth> {
        let me = &health.me;
        let is_faster = |voter: &MemberHealth| {
            voter.pong.sync_ms.is_some() && voter.sync_time() * FASTER_FACTOR <= me.sync_time()
        };

        if !me.has_slow_disk() || !health.majority(is_faster) {
            self.slower_since = None;
            return None;
        }

        let slower_since = *self.slower_since.get_or_insert(now);
        if now < slower_since + DISK_GRACE {
            return None;
        }

        // A voter that has had to yield would probably do so again. Such a voter takes over only if
        // this leader's disk hangs.
        let can_help = |voter: &&MemberHealth| {
            let is_trusted = !voter.pong.penalty || me.has_hung_disk();
            is_trusted && is_faster(voter) && is_ready(voter)
        };
        successor::pick(me, health.staying().filter(can_help))
    }

    /// Whether the group depends on a full disk. If its replicas ran out of space one after the
    /// other, it would be left without a majority, and could not even be read.
    fn must_refuse_puts(&mut self, health: &Health, now: Time) -> bool {
        let is_any_full = health.all().any(|voter| voter.pong.disk_full);
        if !is_any_full || health.majority(has_space) {
            self.short_since = None;
            return false;
        }

        // A silent voter may have stopped because its disk is full. After a while, assume so.
        let since = *self.short_since.get_or_insert(now);
        !health.majority(|voter| !voter.pong.disk_full) || now >= since + SILENCE_MAX
    }
}

/// Whether this leader can't commit, but another one might (Raft thesis §6.2). The followers that
/// still hear this leader would refuse to vote for the other one.
fn has_lost_quorum(health: &Health) -> bool {
    let can_commit =
        health.majority(|voter| voter.contact != Contact::Unreachable && !voter.has_hung_disk());
    let others_might = health.majority(|voter| !health.is_me(voter) && !voter.has_hung_disk());
    !can_commit && others_might
}

/// Picks the successor for an [`Event::HandOver`]. If an operator asks or the process stops, even a
/// voter that is not [ready](is_ready) will do.
fn requested_successor(
    health: &Health,
    to: Option<NodeId>,
    reason: Reason,
) -> Option<&MemberHealth> {
    let is_eligible = |voter: &&MemberHealth| {
        let is_named = to.is_none_or(|node| node == voter.member.node);
        is_named && (reason >= Reason::Requested || is_ready(voter))
    };
    successor::pick(&health.me, health.staying().filter(is_eligible))
}

fn successor_for_lost_files(health: &Health) -> Option<&MemberHealth> {
    if health.depends_on_lost_files() {
        return None;
    }
    successor::pick(&health.me, health.staying().filter(|voter| is_ready(voter)))
}

fn successor_for_full_disk(health: &Health) -> Option<&MemberHealth> {
    if !health.majority(has_space) {
        return None;
    }
    successor::pick(&health.me, health.staying().filter(|voter| is_ready(voter)))
}

fn has_space(voter: &MemberHealth) -> bool {
    voter.responds() && !voter.pong.disk_full
}

/// Whether a voter could take over now, and then take writes.
fn is_ready(voter: &MemberHealth) -> bool {
    let has_disk = !voter.pong.disk_full && !voter.pong.lost_files && !voter.has_hung_disk();
    let can_write = has_disk && !voter.pong.stalled;
    can_write && voter.contact == Contact::Follows && voter.is_up_to_date()
}
