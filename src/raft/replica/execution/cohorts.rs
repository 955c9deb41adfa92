//! Lets clients that have just been answered join the next sync.
//!
//! Clients that wait for each reply form two cohorts, and each waits for the other's sync before
//! its own. If a batch waits until the previous one is committed and its clients are back, the
//! cohorts merge, and a write takes one sync. That pays only if they return within part of a sync,
//! and if commits consist mostly of syncs. So a batch waits only after that has been so for many
//! batches in a row. Clients that pause, are far away, or write at random times seldom show that.

use std::time::Duration;

use tokio::time::Instant;

/// The fewest prompt returns in a row after which batches wait.
const STREAK_MIN: u32 = 8;
/// The same after many waits in vain.
const STREAK_MAX: u32 = 4096;
/// This many successful waits make up for one in vain.
const PAYING_WAITS: u32 = 32;
/// A commit that takes more than this many syncs depends on something else, such as the network.
const COMMIT_SYNCS_MAX: u32 = 3;

/// What the clients of recent batches did after their answers.
#[derive(Debug)]
pub(super) struct Cohorts {
    /// How long a sync of the log takes, or a whole commit if followers with faster disks decide.
    sync_time: Duration,
    /// How long the last commit took.
    commit_time: Duration,
    /// The number of batches in flight, and when the newest was proposed.
    in_flight: Option<(usize, Instant)>,
    /// The number of answered clients that are not back yet, and when the last was answered.
    away: Option<(usize, Instant)>,
    /// How often in a row all clients have returned promptly.
    streak: u32,
    /// The streak from which on batches wait.
    wanted_streak: u32,
    is_waiting: bool,
}

impl Default for Cohorts {
    fn default() -> Self {
        Self {
            sync_time: Duration::ZERO,
            commit_time: Duration::MAX,
            in_flight: None,
            away: None,
            streak: 0,
            wanted_streak: STREAK_MIN,
            is_waiting: false,
        }
    }
}

impl Cohorts {
    /// Records that a batch is proposed. One without clients doesn't count, because no arrival
    /// would end the wait for it.
    pub(super) fn record_proposal(&mut self, clients: usize, sync_time: Duration, now: Instant) {
        if clients == 0 {
            return;
        }
        self.sync_time = sync_time.min(self.commit_time);
        self.in_flight = Some((self.in_flight.map_or(0, |(batches, _)| batches) + 1, now));
        self.is_waiting = false;
    }

    /// Records that the clients of a batch are answered.
    pub(super) fn record_answers(&mut self, clients: usize, proposed: Instant, now: Instant) {
        if clients == 0 {
            return;
        }
        self.commit_time = now - proposed;
        let others = |(batches, newest)| (batches > 1).then_some((batches - 1, newest));
        self.in_flight = self.in_flight.and_then(others);

        self.time_out_late_clients(now);
        if self.commit_time > self.sync_time * COMMIT_SYNCS_MAX {
            self.end_streak();
        } else {
            self.away = Some((self.away.map_or(0, |(away, _)| away) + clients, now));
        }
    }

    /// Records that the writes of this many clients have joined the open batch.
    pub(super) fn record_arrivals(&mut self, clients: usize, now: Instant) {
        self.time_out_late_clients(now);
        if let Some((away, since)) = self.away {
            self.away = (away > clients).then(|| (away - clients, since));
            self.streak = self.streak.saturating_add(self.away.is_none().into());
        }
    }

    /// Until when the open batch should wait for the clients of earlier ones, if at all.
    pub(super) fn wait_until(&mut self, now: Instant) -> Option<Instant> {
        if self.streak < self.wanted_streak {
            return None;
        }

        let committed = self.in_flight.map(|(_, at)| at + self.sync_time * COMMIT_SYNCS_MAX);
        let until = committed.max(self.away.map(|(_, since)| since))? + self.return_time_max();
        if now >= until {
            self.end_streak();
            return None;
        }
        self.is_waiting = true;
        Some(until)
    }

    fn return_time_max(&self) -> Duration {
        self.sync_time * 2 / 3
    }

    fn time_out_late_clients(&mut self, now: Instant) {
        if self.away.is_some_and(|(_, since)| now > since + self.return_time_max()) {
            self.end_streak();
        }
    }

    /// Stops the waits. If they have ended with one in vain before they paid, the next ones need
    /// more evidence.
    fn end_streak(&mut self) {
        if self.streak >= self.wanted_streak + PAYING_WAITS {
            self.wanted_streak = STREAK_MIN;
        } else if self.is_waiting {
            self.wanted_streak = STREAK_MAX.min(2 * self.wanted_streak);
        }
        self.streak = 0;
        self.away = None;
        self.is_waiting = false;
    }
}

#[cfg(test)]
mod tests {
    use std::cmp::Reverse;
    use std::collections::BinaryHeap;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    const SYNC_US: u64 = 1000;
    const WRITES: u64 = 20_000;

    #[derive(PartialEq, Eq, PartialOrd, Ord)]
    enum Event {
        Arrival,
        /// With the arrival of each write, and the time of the proposal.
        Commit(Vec<u64>, u64),
        Timer,
    }

    /// The mean latency of writes, in syncs, in a model of a log that syncs all proposed batches
    /// together. Each client pauses for up to `pause_us` after an answer. A commit takes
    /// `network_us` more than its sync.
    fn latency(clients: u64, pause_us: u64, network_us: u64, may_wait: bool) -> f64 {
        let mut rng = StdRng::seed_from_u64(clients);
        let zero = Instant::now();
        let at = |us| zero + Duration::from_micros(us);
        let mut events: BinaryHeap<_> =
            (0..clients).map(|us| Reverse((us, Event::Arrival))).collect();
        let (mut cohorts, mut open) = (Cohorts::default(), Vec::new());
        let (mut last_sync, mut answered, mut total_us) = (None, 0, 0);

        while answered < WRITES {
            let Reverse((now, event)) = events.pop().expect("each client has an event");
            match event {
                Event::Arrival => {
                    open.push(now);
                    cohorts.record_arrivals(1, at(now));
                }
                Event::Commit(writes, proposed) => {
                    cohorts.record_answers(writes.len(), at(proposed), at(now));
                    for arrived in writes {
                        (answered, total_us) = (answered + 1, total_us + now - arrived);
                        let back = now + rng.random_range(pause_us / 2..=pause_us);
                        events.push(Reverse((back, Event::Arrival)));
                    }
                    continue;
                }
                Event::Timer => {}
            }
            if open.is_empty() {
                continue;
            }

            // Timers have a resolution of a millisecond.
            if let Some(until) = cohorts.wait_until(at(now)).filter(|_| may_wait) {
                let until = u64::try_from((until - zero).as_micros()).unwrap();
                events.push(Reverse((until.next_multiple_of(1000), Event::Timer)));
                continue;
            }
            let start = match last_sync {
                Some(start) if start > now => start,
                Some(start) => now.max(start + SYNC_US),
                None => now,
            };
            last_sync = Some(start);
            cohorts.record_proposal(open.len(), Duration::from_micros(SYNC_US), at(now));
            let commit = Event::Commit(std::mem::take(&mut open), now);
            events.push(Reverse((start + SYNC_US + network_us, commit)));
        }
        f64::from(u32::try_from(total_us / answered).unwrap()) / 1000.0
    }

    #[test]
    fn clients_that_return_at_once_wait_for_one_sync() {
        for clients in [2, 3, 8, 32] {
            assert!(latency(clients, 200, 0, false) > 1.8, "{clients}");
            assert!(latency(clients, 200, 0, true) < 1.1, "{clients}");
        }
    }

    /// A client that has returned at once after many commits of 2 ms, and the time now.
    fn after_streak(sync_time: Duration) -> (Cohorts, Instant) {
        let (mut cohorts, mut now) = (Cohorts::default(), Instant::now());
        for _ in 0..STREAK_MIN {
            let proposed = now;
            cohorts.record_proposal(1, sync_time, proposed);
            now += Duration::from_millis(2);
            cohorts.record_answers(1, proposed, now);
            cohorts.record_arrivals(1, now);
        }
        (cohorts, now)
    }

    #[test]
    fn a_slow_disk_that_commits_do_not_need_makes_no_wait_longer() {
        let slow = Duration::from_millis(150);
        let (mut cohorts, now) = after_streak(slow);
        cohorts.record_proposal(1, slow, now);
        assert!(cohorts.wait_until(now).unwrap() < now + Duration::from_millis(8));
    }

    #[test]
    fn no_batch_waits_for_one_without_clients() {
        let sync_time = Duration::from_millis(2);
        let (mut cohorts, now) = after_streak(sync_time);
        cohorts.record_proposal(0, sync_time, now);
        assert_eq!(cohorts.wait_until(now), None);
    }

    #[test]
    fn no_other_clients_get_slower() {
        for clients in [1, 2, 3, 8, 32] {
            for pause_us in [200, 700, 1000, 2000, 10_000] {
                for network_us in [0, 500, 70_000] {
                    let [before, after] =
                        [false, true].map(|waits| latency(clients, pause_us, network_us, waits));
                    let case = (clients, pause_us, network_us);
                    assert!(after <= before * 1.02, "{case:?}: {after} instead of {before}");
                }
            }
        }
    }
}
