//! Replaces a leader whose heartbeats arrive, but whose entries don't, as with a wrong MTU.
//!
//! A handover can't cure that: the successor would need the leader's last entry. So the leader
//! falls silent, and the others elect one of themselves.
//!
//! # Rules
//!
//! 1. A follower *starves* if it lacks the leader's oldest pending entry, and has been idle without
//!    receiving any entries, or parts of one. A slow link, a slow disk and a snapshot are not
//!    starvation.
//! 2. A leader *stalls* if too many followers starve for a majority to remain, and if a majority
//!    without the leader responds. It sends nothing more, unless no other replica wins.
//! 3. Then it has a *penalty*, which doubles with each stall. It is not preferred as a leader, and
//!    stands for election only after the others have had their chance.
//!
//! Safety does not depend on any of this.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use sagedb_base::limits::STALL_TIMEOUT;
use sagedb_types::ids::{Index, Vote};
use tokio::time::Instant;

use crate::raft::adapter::config::Timing;

/// The first and the longest penalty. It starts over after a time twice as long without one.
const PENALTY_MIN: Duration = Duration::from_secs(60);
const PENALTY_MAX: Duration = Duration::from_secs(60 * 60);
/// The most times of pending entries that are kept. Later entries get their time later.
const PENDING_MARKS_MAX: usize = 256;

/// The pending entries and the penalty of one replica.
pub(crate) struct Stalls {
    /// How long the others may take to elect a leader.
    chance: Duration,
    /// How long followers must starve.
    pub(crate) timeout: Duration,
    /// The last entry of the log at several times, unless it is applied. Oldest first.
    pending: Mutex<VecDeque<(Index, Instant)>>,
    penalty: Mutex<Option<Penalty>>,
}

struct Penalty {
    /// The vote of the leadership that stalled.
    vote: Vote,
    began: Instant,
    period: Duration,
    /// The first and the last attempt to stand in the current election.
    attempts: Option<(Instant, Instant)>,
}

impl Stalls {
    pub(crate) fn new(timing: Timing) -> Self {
        let chance = timing.election_timeout_max * 4;
        let (pending, penalty) = Default::default();
        Self { chance, timeout: STALL_TIMEOUT.max(chance), pending, penalty }
    }

    /// Records the last entry of the leader's log, and the last one that it has applied.
    pub(crate) fn observe(&self, last: Option<Index>, applied: Option<Index>) {
        let mut pending = self.pending.lock();
        pending.retain(|(index, _)| Some(*index) > applied && Some(*index) <= last);
        let known = pending.back().map(|(index, _)| *index).max(applied);
        if let Some(last) = last.filter(|_| last > known && pending.len() < PENDING_MARKS_MAX) {
            pending.push_back((last, Instant::now()));
        }
    }

    /// One of the oldest entries that the leader has not applied, and its age.
    pub(crate) fn oldest_pending(&self) -> Option<(Index, Duration)> {
        self.pending.lock().front().map(|(index, since)| (*index, since.elapsed()))
    }

    /// Records that the leadership with this vote has stalled. Returns the penalty.
    pub(crate) fn stall(&self, vote: Vote) -> Duration {
        let mut penalty = self.penalty.lock();
        let recent = penalty.as_ref().filter(|last| last.began.elapsed() < 2 * PENALTY_MAX);
        let period = recent.map_or(PENALTY_MIN, |last| (last.period * 2).min(PENALTY_MAX));
        *penalty = Some(Penalty { vote, began: Instant::now(), period, attempts: None });
        period
    }

    /// Whether the leader with this vote must send nothing.
    pub(crate) fn is_muted(&self, vote: Vote) -> bool {
        let penalty = self.penalty.lock();
        penalty.as_ref().is_some_and(|last| last.vote == vote && last.began.elapsed() < self.chance)
    }

    /// Whether this replica has stalled within `period`.
    pub(crate) fn has_stalled_within(&self, period: Duration) -> bool {
        self.penalty.lock().as_ref().is_some_and(|last| last.began.elapsed() < period)
    }

    /// Whether this replica has a penalty.
    pub(crate) fn has_penalty(&self) -> bool {
        self.penalty.lock().as_ref().is_some_and(|last| last.began.elapsed() < last.period)
    }

    /// Records an attempt to stand for election, and returns whether it may go ahead.
    pub(crate) fn may_stand(&self) -> bool {
        let mut penalty = self.penalty.lock();
        let Some(penalty) = penalty.as_mut().filter(|last| last.began.elapsed() < last.period)
        else {
            return true;
        };
        let now = Instant::now();
        let current = penalty.attempts.filter(|(_, last)| now - *last < self.chance);
        let first = current.map_or(now, |(first, _)| first);
        penalty.attempts = Some((first, now));
        now - first >= self.chance
    }
}

/// What a leader knows about another voter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Voter {
    /// It has the oldest pending entry, is getting it, or is busy.
    Progressing,
    Starving,
    Unreachable,
}

/// Whether a leader with these other voters stalls.
pub(crate) fn is_stalled(others: &[Voter]) -> bool {
    let count = |kind| others.iter().filter(|voter| **voter == kind).count();
    let voters = others.len() + 1;
    let majority = voters / 2 + 1;
    let progressing = count(Voter::Progressing);
    1 + progressing < majority && progressing + count(Voter::Starving) >= majority
}

#[cfg(test)]
mod tests {
    use sagedb_types::ids::NodeId;
    use tokio::time::advance;

    use super::Voter::{Progressing, Starving, Unreachable};
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_leader_stalls_only_if_it_commits_nothing_and_another_replica_could_lead() {
        for (others, expected) in [
            (&[][..], false),
            (&[Starving], false),
            (&[Starving, Starving], true),
            (&[Starving, Progressing], false),
            (&[Starving, Unreachable], false),
            (&[Starving, Starving, Progressing, Unreachable], true),
            (&[Starving, Starving, Progressing, Progressing], false),
        ] {
            assert_eq!(is_stalled(others), expected, "{others:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_age_is_that_of_the_oldest_entry_that_is_not_applied() {
        let stalls = Stalls::new(Timing::default());
        for (last, applied, oldest) in [
            (4, 4, None),
            (5, 4, Some((5, Duration::ZERO))),
            (7, 4, Some((5, SECOND))),
            (7, 5, Some((7, SECOND))),
            (7, 7, None),
        ] {
            stalls.observe(Some(last), Some(applied));
            assert_eq!(stalls.oldest_pending(), oldest);
            advance(SECOND).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_penalty_grows_and_never_leaves_a_group_without_a_candidate() {
        let stalls = Stalls::new(Timing::default());
        let vote = |term| Vote { term, node: NodeId(1), committed: true };
        assert!(stalls.may_stand());
        assert_eq!(stalls.stall(vote(1)), PENALTY_MIN);
        assert!(stalls.is_muted(vote(1)) && !stalls.is_muted(vote(2)));
        for _election in 0..2 {
            for second in 0..6 {
                assert_eq!(stalls.may_stand(), second >= 4, "{second}");
                advance(SECOND).await;
            }
            assert!(!stalls.is_muted(vote(1)));
            advance(10 * SECOND).await;
        }
        advance(PENALTY_MIN).await;
        assert!(stalls.may_stand() && !stalls.has_penalty());
        assert_eq!(stalls.stall(vote(2)), 2 * PENALTY_MIN);
        advance(2 * PENALTY_MAX).await;
        assert_eq!(stalls.stall(vote(3)), PENALTY_MIN);
    }
}
