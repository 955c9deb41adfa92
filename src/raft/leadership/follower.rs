//! When a replica that does not lead stands for election.
//!
//! | the replica | stands |
//! |---|---|
//! | finds that the leader's process has exited | at once |
//! | learns that the leader hands over | after a head start for the successor |
//! | hears nothing from the leader | after the longest election timeout |
//! | has voted, but no candidate has won | after a random timeout, which doubles with each term |
//!
//! Example: A leads, and B and C follow.
//!
//! 1. The process of A is killed. The streams from A to B and C end.
//! 2. B probes A, and its connection is refused. So B abandons A and asks C for a pre-vote.
//! 3. C still follows A, and refuses. But C probes A now, too, and abandons it.
//! 4. B asks again after 10 to 40 ms. C agrees, and B is elected. If both stand in the same term,
//!    the vote does not split: the greater node id wins.
//!
//! If only the connection between A and B is broken, C finds in step 3 that A answers, and keeps
//! refusing. So one broken link never removes a leader.

use std::time::Duration;

use sagedb_types::ids::{NodeId, Vote};

use crate::raft::leadership::Step;
use crate::raft::leadership::events::{Action, Event, LeaderEnd};
use crate::raft::leadership::stall;
use crate::raft::leadership::timing::Time;

/// The shortest pause between two pre-votes of a replica, besides the time for the distance.
const STAND_PAUSE_MIN: Duration = Duration::from_millis(10);
/// The maximum jitter added to that pause.
const STAND_PAUSE_JITTER: Duration = Duration::from_millis(30);
/// How often the election timeout doubles at most.
const DOUBLINGS_MAX: u32 = 4;

/// A replica that does not lead, for as long as it keeps its vote.
pub(super) struct Follower {
    /// When the replica entered this state.
    since: Time,
    /// How long the replica waits for a message from a leader.
    timeout: Duration,
    /// The replica to which the leader hands over.
    successor: Option<NodeId>,
    /// The end of the head start of the leader's successor.
    head_start_until: Option<Time>,
    /// When the replica found that its leader is gone.
    abandoned_at: Option<Time>,
    has_ended_lease: bool,
    campaign: Option<Campaign>,
}

/// The times of the first and the next request for pre-votes.
struct Campaign {
    first: Time,
    next: Time,
}

impl Follower {
    /// The state after a new vote. The last `failures` elections have found no leader.
    pub(super) fn new(step: &Step<'_>, failures: u32) -> Self {
        let timeout = if step.health.raft.leader().is_some() {
            // No other follower grants a vote sooner after the leader's last message.
            step.timing.election_timeout_max
        } else {
            let factor = 1 << failures.min(DOUBLINGS_MAX);
            step.timing.election_timeout(step.jitter) * factor + step.health.election_time()
        };

        Self {
            since: step.now,
            timeout,
            successor: None,
            head_start_until: None,
            abandoned_at: None,
            has_ended_lease: false,
            campaign: None,
        }
    }

    pub(super) fn step(&mut self, event: Event, step: &mut Step<'_>) {
        let silence = step.health.raft.silence.unwrap_or(Duration::MAX);
        let heard_at = step.now.saturating_sub(silence).max(self.since);
        if let Some(leader) = step.health.raft.leader() {
            self.watch_leader(leader, heard_at, event, step);
        }
        step.stance.is_leader_gone = self.abandoned_at.is_some();

        // Keep waiting until the leader is gone or the timeout has passed. The only voter of a
        // group has no leader to wait for.
        let is_alone = step.health.majority(|voter| step.health.is_me(voter));
        if !is_alone && self.abandoned_at.is_none() && !step.is_due(heard_at + self.timeout) {
            step.stance.refuses_pre_votes = self.has_ended_lease;
            self.campaign = None;
            return;
        }

        // During a handover, the successor stands first.
        if let Some(until) = self.head_start_until
            && !step.is_due(until)
        {
            return;
        }

        let delay = if is_alone { Duration::ZERO } else { self.first_delay(step) };
        self.stand(delay, step);
    }

    /// Abandons a leader that has ended, and returns to one that is alive after all.
    fn watch_leader(&mut self, leader: Vote, heard_at: Time, event: Event, step: &mut Step<'_>) {
        // A message from an abandoned leader brings the follower back. But that message may have
        // been the leader's last, so probe again.
        let is_back = self.abandoned_at.is_some_and(|abandoned_at| heard_at > abandoned_at);
        if is_back {
            self.abandoned_at = None;
        }
        let is_suspected = event == Event::LeaderSuspected && self.abandoned_at.is_none();
        if is_back || is_suspected {
            step.actions.push(Action::Probe { leader });
        }

        match event {
            Event::HandoverBegun { term, successor } if term == leader.term => {
                self.successor = Some(successor);
                self.give_head_start(step);
            }
            Event::LeaderEnded { leader: ended, end } if ended == leader => {
                self.abandoned_at = Some(step.now);
                self.has_ended_lease = true;
                step.actions.push(Action::EndLease { leader });
                if end == LeaderEnd::HandedOver {
                    // Only now has the old leader voted, so the head start begins again.
                    self.head_start_until = None;
                    self.give_head_start(step);
                }
            }
            _ => {}
        }
    }

    /// Lets the leader's successor stand first. Otherwise this replica could stand in the same term
    /// as the successor, and depose the successor.
    fn give_head_start(&mut self, step: &Step<'_>) {
        let head_start =
            step.timing.election_timeout_min / 2 + step.health.handover_time(self.successor);
        self.head_start_until.get_or_insert(step.now + head_start);
    }

    /// How long the first request for pre-votes waits.
    fn first_delay(&self, step: &Step<'_>) -> Duration {
        let Step { health, timing, .. } = step;
        let mut delay = Duration::ZERO;

        // If this process woke up late, messages may wait in its sockets.
        if self.abandoned_at.is_none() {
            delay += step.late.min(timing.election_timeout_min);
            delay += timing.heartbeat.mul_f64(step.jitter);
        }

        // Better leaders get their chance first. But this replica may be the only one that can win.
        if health.me.pong.stalled {
            delay += stall::replacement_time(step);
        } else if health.me.is_impaired() {
            delay += timing.election_timeout_min / 2;
        }
        delay
    }

    /// Asks for pre-votes: often at first, while the others find out that the leader is gone.
    fn stand(&mut self, first_delay: Duration, step: &mut Step<'_>) {
        let first = step.now + first_delay;
        let campaign = self.campaign.get_or_insert(Campaign { first, next: first });
        step.stance.stands = step.now >= campaign.first;
        if !step.is_due(campaign.next) {
            return;
        }

        let pause = if step.now < campaign.first + 2 * step.timing.election_timeout_max {
            STAND_PAUSE_MIN + STAND_PAUSE_JITTER.mul_f64(step.jitter)
        } else {
            step.timing.election_timeout(step.jitter)
        };
        campaign.next = step.now + pause + step.health.round_trip() / 2;
        step.wake_at(campaign.next);
        step.actions.push(Action::Stand);
    }
}
