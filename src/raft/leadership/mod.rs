//! Who leads: the state machine that decides when a replica stands for election, and when a leader
//! yields. It has no I/O, no locks and no clock. `raft::tasks::leadership` drives it, and openraft
//! runs the elections. Safety depends on none of this.
//!
//! ```text
//!   Event ──┐                        ┌──▶ Actions: what the driver does now
//!   Health ─┼──▶ Leadership::step ───┤
//!   now ────┘                        └──▶ Stance: how the replica behaves until the next step
//! ```
//!
//! # Rules
//!
//! 1. **One table** has the [`health`] of each voter, and one function picks a [`successor`].
//! 2. **A remedy must be able to help.** A [`leader`] yields only if a majority is better off
//!    without it. A replica that had to yield gets a penalty, and a failed handover is followed by
//!    a pause. Both double each time.
//! 3. **An election that fails gets more time.** A [`follower`] allows for the distance and for the
//!    syncs of a majority, and doubles its timeout with each term that has found no leader.
//! 4. **A planned change repeats nothing.** The primary pauses its clients for a [`switchover`].
//!
//! Example: A leads, and the syncs of A, B and C take 600 ms. No disk is better, so A stays. When
//! the disks of B and C recover, A hands over to B. If leading makes the disk of B slow again and
//! that of A fast, B hands over to C, because A has a penalty.
//!
//! `docs/decisions/replication.md` has the reasons.

mod backoff;
pub(crate) mod events;
mod follower;
pub(crate) mod health;
mod leader;
pub(crate) mod placement;
mod stall;
mod successor;
pub(crate) mod switchover;
#[cfg(test)]
mod tests;
pub(crate) mod timing;

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sagedb_base::limits::SLOW_SYNC;
use sagedb_types::ids::{Index, NodeId, Vote};

use crate::raft::leadership::backoff::Backoff;
use crate::raft::leadership::events::{Action, Event, LeaderEnd, Reason, Stance};
use crate::raft::leadership::follower::Follower;
use crate::raft::leadership::health::{Health, Role};
use crate::raft::leadership::leader::Leader;
use crate::raft::leadership::switchover::Switchover;
use crate::raft::leadership::timing::{Time, Timing};

/// The longest time between two steps.
pub(crate) const TICK: Duration = Duration::from_millis(250);
/// How long a replica must have been healthy before it is fit to lead.
const PROBATION: Duration = Duration::from_secs(10);
/// The first and the longest penalty of a leader that has stalled.
const STALL_PENALTY: Backoff = Backoff::from_secs(60, 3600);
/// The same for a leader that has yielded because its disk was slow.
const DISK_PENALTY: Backoff = Backoff::from_secs(30, 3600);
/// The pause after a failed handover. Each attempt costs the group an election.
const FAILURE_PAUSE: Backoff = Backoff::from_secs(10, 600);
/// The longest such pause for a leader whose disk takes no writes.
const URGENT_PAUSE_MAX: Duration = Duration::from_secs(30);

/// The leadership of a group, as one replica takes part in it.
pub(crate) struct Leadership {
    timing: Timing,
    random: StdRng,
    /// The vote and the role at the last step. Each change starts a new `state`.
    seen: Option<(Option<Vote>, Role)>,
    state: State,
    /// Not part of `state`, because a handover continues after this replica has stopped leading.
    handover: Option<Handover>,
    switchover: Switchover,

    /// The last known leader, and the first evidence of how its leadership ends.
    last_leader: Option<Vote>,
    end: Option<LeaderEnd>,
    /// The terms that have begun since a leader was last in contact.
    leaderless_terms: u32,

    healthy_since: Option<Time>,
    stall_penalty: Backoff,
    disk_penalty: Backoff,
    failure_pause: Backoff,
    /// The last entry that was applied at the last step.
    applied: Option<Index>,
    stance: Stance,
}

enum State {
    /// The replica can't act yet.
    Waiting,
    Follower(Follower),
    Leader(Leader),
}

/// A leadership transfer in progress (Raft thesis §3.10).
struct Handover {
    successor: NodeId,
    repeat_at: Time,
    /// `None` while the transfer waits for the writes of clients.
    deadline: Option<Time>,
}

/// The inputs and outputs of one step.
struct Step<'a> {
    health: &'a Health,
    timing: Timing,
    now: Time,
    /// By how much the step is overdue. A paused process has not read its sockets for so long.
    late: Duration,
    /// A random number from 0 to 1.
    jitter: f64,
    actions: Vec<Action>,
    stance: Stance,
}

impl Step<'_> {
    /// Whether `time` has come. If not, there will be a step then.
    fn is_due(&mut self, time: Time) -> bool {
        self.wake_at(time);
        time <= self.now
    }

    fn wake_at(&mut self, time: Time) {
        if time > self.now {
            self.stance.next_step = self.stance.next_step.min(time);
        }
    }

    /// Whether the step is so overdue that the process must have been paused.
    fn was_paused(&self) -> bool {
        self.late > self.timing.election_timeout_max
    }
}

impl Leadership {
    /// The state at the start of a replica. `seed` decides the jitter of its timeouts.
    pub(crate) fn new(timing: Timing, seed: u64) -> Self {
        Self {
            timing,
            random: StdRng::seed_from_u64(seed),
            seen: None,
            state: State::Waiting,
            handover: None,
            switchover: Switchover::default(),
            last_leader: None,
            end: None,
            leaderless_terms: 0,
            healthy_since: None,
            stall_penalty: STALL_PENALTY,
            disk_penalty: DISK_PENALTY,
            failure_pause: FAILURE_PAUSE,
            applied: None,
            stance: Stance::default(),
        }
    }

    /// How the replica behaves until the next step.
    pub(crate) fn stance(&self) -> Stance {
        self.stance
    }

    /// Handles an event. Call it whenever the vote changes, and at [`Stance::next_step`].
    pub(crate) fn step(&mut self, event: Event, health: &Health, now: Time) -> Vec<Action> {
        let mut step = Step {
            health,
            timing: self.timing,
            now,
            late: now.saturating_sub(self.stance.next_step),
            jitter: self.random.random(),
            actions: Vec::new(),
            stance: Stance { vote: health.raft.vote, next_step: now + TICK, ..Stance::default() },
        };

        // Catch up with what has happened since the last step.
        self.record_evidence(event);
        self.follow_raft(&mut step);
        self.announce_leader(&mut step);

        // Decide whether to stand or to yield.
        self.act(event, &mut step);
        self.continue_handover(&mut step);
        step.stance.client_pause = self.switchover.pause(&mut step);

        self.judge_fitness(&mut step);
        self.measure_syncs(&mut step);

        self.stance = step.stance;
        step.actions
    }

    /// Remembers how the last leadership ends. Only the first evidence counts, because one end
    /// leads to others: for example, a leader that has handed over may exit next.
    fn record_evidence(&mut self, event: Event) {
        let (term, end) = match event {
            Event::LeaderEnded { leader, end } => (leader.term, end),
            Event::HandoverBegun { term, .. } => (term, LeaderEnd::HandedOver),
            Event::Tick | Event::LeaderSuspected | Event::HandOver { .. } => return,
        };
        if self.last_leader.is_some_and(|last| last.term == term) {
            self.end.get_or_insert(end);
        }
    }

    /// Enters a new state if Raft's vote or role has changed.
    fn follow_raft(&mut self, step: &mut Step<'_>) {
        let raft = &step.health.raft;
        let before = self.seen.replace((raft.vote, raft.role));

        // Count the terms that find no leader: each failed election doubles the next timeout.
        let term = |vote: Option<Vote>| vote.map(|vote| vote.term);
        if step.health.me.pong.has_leader {
            self.leaderless_terms = 0;
        } else if before.is_some_and(|(vote, _)| term(vote) < term(raft.vote)) {
            self.leaderless_terms = self.leaderless_terms.saturating_add(1);
        }

        if before == self.seen {
            return;
        }

        self.state = match raft.role {
            Role::Waiting => State::Waiting,
            Role::Leader => State::Leader(Leader::new(step.now)),
            Role::Follower | Role::Electing => {
                // The election of the current term has not failed yet.
                let failures = self.leaderless_terms.saturating_sub(1);
                State::Follower(Follower::new(step, failures))
            }
        };
    }

    /// Reports each new leader once, with the way in which the previous leadership has ended.
    fn announce_leader(&mut self, step: &mut Step<'_>) {
        // A new replica hears from its leader before it learns the members.
        let Some(leader) = step.health.raft.leader() else { return };
        if Some(leader) == self.last_leader || step.health.of(leader.node).is_none() {
            return;
        }

        let previous = self.last_leader.replace(leader);
        let previous = previous.and_then(|previous| step.health.of(previous.node));
        let end = match self.end.take() {
            Some(end) => end,
            None if previous.is_some_and(|previous| previous.pong.stalled) => LeaderEnd::Stalled,
            None => LeaderEnd::Silent,
        };
        step.actions.push(Action::Announce { leader, end });
    }

    /// Lets the follower or the leader take its step.
    fn act(&mut self, event: Event, step: &mut Step<'_>) {
        match &mut self.state {
            State::Waiting => {}
            State::Follower(follower) => {
                follower.step(event, step);
                if step.stance.refuses_pre_votes {
                    // The leader is alive after all, so the evidence of its end was wrong.
                    self.end = None;
                }
            }
            State::Leader(leader) => {
                if leader.detect_stall(step) {
                    let penalty = self.stall_penalty.start(step.now);
                    step.actions.push(Action::ReportStall { penalty });
                }

                // After a failed handover, the leader pauses before the next one. The pause is
                // shorter if the leader's disk takes no writes.
                let me = &step.health.me;
                let is_urgent = me.pong.disk_full || me.has_hung_disk();
                let limit = if is_urgent { URGENT_PAUSE_MAX } else { Duration::MAX };
                let is_paused = self.failure_pause.is_running_within(limit, step.now);
                if let Some((successor, reason)) = leader.step(event, is_paused, step) {
                    self.begin_handover(successor, reason, step);
                }
            }
        }
    }

    fn begin_handover(&mut self, successor: NodeId, reason: Reason, step: &mut Step<'_>) {
        if reason == Reason::SlowDisk {
            self.disk_penalty.start(step.now);
        }

        self.handover = Some(Handover { successor, repeat_at: step.now, deadline: None });
        self.switchover = Switchover::begin(successor, step);
        self.end = Some(LeaderEnd::HandedOver);
        step.actions.push(Action::ReportHandover { successor, reason });
    }

    /// Advances a handover: waits for the writes of clients, and then repeats the transfer until
    /// this replica follows a leader or the deadline has passed.
    fn continue_handover(&mut self, step: &mut Step<'_>) {
        let Some(handover) = &mut self.handover else { return };
        let raft = &step.health.raft;
        let successor = handover.successor;

        // The time for the transfer starts only when the wait for the clients' writes is over.
        let is_drained = self.switchover.drain(step);
        if is_drained {
            let time =
                self.timing.election_timeout_max + step.health.handover_time(Some(successor));
            handover.deadline.get_or_insert(step.now + time);
        }

        // Until it follows the next leader, this replica can't forward requests.
        if raft.role == Role::Follower || handover.deadline.is_some_and(|time| step.is_due(time)) {
            self.handover = None;
            self.switchover.end_transfer(step);
            if raft.vote.is_none_or(|vote| vote.node != successor) {
                self.failure_pause.start(step.now);
                step.actions.push(Action::ReportFailedHandover { successor });
            }
            return;
        }

        // Repeat the transfer: the successor drops the request if it hasn't synced the log within
        // the minimum election timeout.
        let has_yielded = matches!(&self.state, State::Leader(leader) if leader.has_yielded());
        if has_yielded && is_drained && step.is_due(handover.repeat_at) {
            handover.repeat_at = step.now + self.timing.election_timeout_min;
            step.actions.push(Action::Transfer { successor });
        }

        step.stance.is_handing_over = true;
        step.stance.resigns = false;
    }

    /// Sets [`Stance::slow_sync`]. That time grows only with a commit, so that no request waits
    /// longer for disks that hang.
    fn measure_syncs(&mut self, step: &mut Step<'_>) {
        let mut time = step.health.sync_time();
        if self.applied == step.health.raft.applied {
            time = time.min(self.stance.slow_sync);
        }

        self.applied = step.health.raft.applied;
        if time >= SLOW_SYNC {
            step.stance.slow_sync = time;
        }
    }

    /// A replica is fit once it has been healthy for [`PROBATION`]. In a new group it need not
    /// wait, so that a new cluster spreads its leaders before clients arrive.
    fn judge_fitness(&mut self, step: &mut Step<'_>) {
        let Step { health, now, .. } = *step;
        step.stance.has_stalled = self.stall_penalty.is_running(now);
        step.stance.has_penalty = step.stance.has_stalled || self.disk_penalty.is_running(now);
        step.stance.holds_placement |= self.failure_pause.is_running(now);

        let is_healthy = health.raft.is_caught_up && !health.me.is_impaired();
        if !is_healthy || step.stance.has_penalty || step.was_paused() {
            self.healthy_since = None;
            return;
        }

        let since = *self.healthy_since.get_or_insert(now);
        step.stance.is_fit = health.raft.is_new_group || now >= since + PROBATION;
    }
}
