//! The group's time as this replica knows it. Keys, sessions and idempotency keys expire by this
//! time (`docs/decisions/reads.md`).
//!
//! It is the leader's wall clock, as long as that runs as fast as the leader's steady (monotonic)
//! clock. If the wall clock is stepped, the group's time continues by the steady clock, and slews
//! towards the wall clock too slowly to change a time to live by much.
//!
//! A new group begins with the median of its founders' wall clocks ([`GroupTime::begin`]). When it
//! gets its first keys, it catches up with the time of its ring ([`GroupTime::join_ring`]).
//!
//! Example: A leads, and B and C follow. All wall clocks show 12:00. A key expires at 13:30.
//!
//! 1. An operator sets the wall clock of A to 15:00. The group's time continues from 12:00, so the
//!    offset of A is −3 h. Each heartbeat of A contains the group's time. B and C already have it,
//!    and their offsets stay 0.
//! 2. After an hour, the group's time is 13:00 and 1.8 s. B and C have followed the heartbeats.
//! 3. A fails, and B takes over. The group's time continues from there, and the key expires at
//!    13:30.
//! 4. The process of A starts again. A has persisted its offsets ([`TimeFile`]), so it knows the
//!    group's time before it hears from B.
//!
//! A message can wait for any time, for example in the socket of a paused process. So a heartbeat
//! only moves a time [forward](GroupTime::at_least). Only a reply can set it
//! [back](GroupTime::at_most), because the round trip bounds its age (Cristian, "Probabilistic
//! clock synchronization", 1989). A follower gets such replies to its pings of the leader.
//!
//! A candidate may have missed the last leader, and its clock may be ahead. But one of its voters
//! has heard that leader, because two majorities share a member. So a candidate sets its time back
//! to the earliest of its voters.
//!
//! If most wall clocks differ from the group's time for long, that time is *off* ([`wall_clocks`]).
//! A time that is behind can [step forward](GroupTime::step_forward). A time that is ahead never
//! goes back, so [dates are converted](keyspace::dates) instead.
//!
//! A cluster of one process has no other clock to wait for. It does both in the first reading that
//! shows a difference, so no command computes a deadline from a time that is about to step.

pub(crate) mod wall_clocks;

use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};

use keyspace::dates::{DateConversion, SLEW_INTERVAL_MS};
use parking_lot::Mutex;
use sagedb_base::limits::{AUTOMATIC_STEP_MS_MAX, CLOCK_OFFSET_MS_MAX};
use sagedb_types::clock::{Clock, TimestampMs};

use crate::raft::shared::group_time::wall_clocks::{TimeVerdict, WallClocks};
use crate::store::datadir::time_file::{Relation, TimeFile};
use crate::store::threads::on_thread;

/// Two clocks that differ by less agree. The difference is drift, or the time that a message took.
const STEP_MS: u64 = 500;

/// A reading of the group's time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ClockReading {
    /// The wall clock.
    pub(crate) wall_ms: TimestampMs,
    /// The group's time minus the wall clock.
    pub(crate) offset_ms: i64,
    /// Steps of the wall clock since the process started.
    pub(crate) steps: u64,
    /// How far this replica has stepped the group's time forward, in total.
    pub(crate) stepped_ms: u64,
    /// Converts the deadlines that clients give or read as dates.
    pub(crate) dates: DateConversion,
    /// Whether all replicas of the cluster are in this process.
    pub(crate) is_one_process: bool,
    steady_ms: u64,
    /// The steady clock and the group's time at one earlier moment. The next reading adds the
    /// steady time that has elapsed since then.
    from: (u64, TimestampMs),
}

impl ClockReading {
    /// The first reading of a process. `last` is what the previous process persisted.
    ///
    /// Since the machine was booted, the steady clock has counted all the time that went by, even
    /// while no process ran. After a reboot only the wall clock can tell, and it is unknown whether
    /// its error is still the same. Of the two times that are possible then, this takes the earlier
    /// one, so that no key expires too soon.
    fn first(wall_ms: u64, steady_ms: u64, boot: Option<u128>, last: Option<Relation>) -> Self {
        let first = Self { wall_ms, steady_ms, from: (steady_ms, wall_ms), ..Self::default() };
        match last {
            Some(last) if boot == Some(last.boot) => {
                first.corrected(steady_ms.saturating_add_signed(last.over_steady_ms))
            }
            Some(last) => first.corrected(wall_ms.saturating_add_signed(last.over_wall_ms.min(0))),
            None => first,
        }
    }

    /// The reading after this one.
    fn next(self, wall_ms: u64, steady_ms: u64) -> Self {
        let elapsed = steady_ms.saturating_sub(self.from.0);
        let by_steady = self.from.1.saturating_add(elapsed);
        let slew = elapsed / SLEW_INTERVAL_MS;
        let rest = elapsed % SLEW_INTERVAL_MS;

        // Follow the wall clock if it is close enough. Otherwise go by the steady clock, and slew
        // towards the wall clock.
        let drift_max = if self.offset_ms == 0 { STEP_MS } else { 0 };
        let (group_ms, rest) = if wall_ms.abs_diff(by_steady) <= drift_max + slew {
            (wall_ms, 0)
        } else if wall_ms > by_steady {
            (by_steady.saturating_add(slew), rest)
        } else {
            (by_steady.saturating_sub(slew), rest)
        };

        let offset_ms = difference(group_ms, wall_ms);
        let steps = self.steps + u64::from(offset_ms.abs_diff(self.offset_ms) > STEP_MS);

        // Carry over the rest of the slew interval, or frequent readings would never slew.
        let from = (steady_ms - rest, group_ms.saturating_sub(rest));
        Self { wall_ms, offset_ms, steps, steady_ms, from, ..self }
    }

    /// The same moment, if the group's time is `group_ms`. Small differences are ignored.
    fn corrected(self, group_ms: TimestampMs) -> Self {
        if group_ms.abs_diff(self.group_ms()) <= STEP_MS {
            return self;
        }
        let offset_ms = difference(group_ms, self.wall_ms);
        Self { offset_ms, from: (self.steady_ms, group_ms), ..self }
    }

    /// Steps forward to `group_ms`, unless the group's time is there already.
    fn step_forward(&mut self, group_ms: TimestampMs) {
        let by_ms = group_ms.saturating_sub(self.group_ms());
        if by_ms > STEP_MS {
            *self = self.corrected(group_ms);
            self.stepped_ms += by_ms;
            self.dates = DateConversion::default();
            tracing::warn!(by_ms, "stepped the shard's time forward to the wall clock");
        }
    }

    /// Whether a cluster of one process steps forward to `wall_ms` without an operator.
    fn may_step_to(self, wall_ms: TimestampMs) -> bool {
        let behind_ms = wall_ms.saturating_sub(self.group_ms());
        (CLOCK_OFFSET_MS_MAX..=AUTOMATIC_STEP_MS_MAX + CLOCK_OFFSET_MS_MAX).contains(&behind_ms)
    }

    /// Steps forward to the wall clock, or starts, adjusts or ends the conversion of dates.
    fn follow_wall_clock(&mut self) {
        if self.may_step_to(self.wall_ms) {
            self.step_forward(self.wall_ms);
        }

        let ahead_ms = self.group_ms().saturating_sub(self.wall_ms);
        if ahead_ms <= STEP_MS {
            self.dates = DateConversion::default();
        } else if self.dates.deadline(self.wall_ms).abs_diff(self.group_ms()) >= CLOCK_OFFSET_MS_MAX
        {
            self.convert_dates(DateConversion::new(self.wall_ms, ahead_ms));
        }
    }

    fn convert_dates(&mut self, dates: DateConversion) {
        if dates.is_active() && !self.dates.is_active() {
            let ahead_ms = self.group_ms() - dates.date(self.group_ms());
            tracing::warn!(ahead_ms, "the shard's time is ahead; converting the dates of expiries");
        }
        self.dates = dates;
    }

    /// The group's time.
    pub(crate) fn group_ms(self) -> TimestampMs {
        self.wall_ms.saturating_add_signed(self.offset_ms)
    }

    /// The time since an earlier reading, in milliseconds. Unlike an `Instant`, it includes the
    /// time for which the machine has slept.
    pub(crate) fn ms_since(self, earlier: Self) -> u64 {
        self.steady_ms.saturating_sub(earlier.steady_ms)
    }

    /// The offsets from which the next process derives the group's time. `before` has the offsets
    /// that were persisted last.
    fn relation(self, boot: Option<u128>, before: Option<Relation>) -> Relation {
        // A wall clock that was set back says nothing about how far the correct time is ahead of
        // the group's. So the earlier offset is kept, until the group's time counts as ahead.
        let known = before.map_or(0, |before| before.over_wall_ms.min(0));
        let is_unconfirmed = self.offset_ms > 0 && !self.dates.is_active();
        Relation {
            boot: boot.unwrap_or_default(),
            over_steady_ms: difference(self.group_ms(), self.steady_ms),
            over_wall_ms: if is_unconfirmed { known } else { self.offset_ms },
        }
    }
}

fn difference(one: u64, other: u64) -> i64 {
    one.wrapping_sub(other).cast_signed()
}

/// Whether the next process would start with another time if it used `written`.
fn is_outdated(written: Relation, now: Relation) -> bool {
    written.boot != now.boot
        || written.over_steady_ms.abs_diff(now.over_steady_ms) > STEP_MS
        || written.over_wall_ms.abs_diff(now.over_wall_ms) > STEP_MS
}

/// The median of the founders' clocks. Of two in the middle it is the earlier one, because logged
/// time never goes back.
///
/// Messages take time, so each other clock is only known to be in a range. The value that is
/// nearest to `own_ms` counts. Then a slow reply doesn't look like a wrong clock.
fn median(own_ms: TimestampMs, others: &[RangeInclusive<TimestampMs>]) -> TimestampMs {
    let mut clocks = vec![own_ms];
    for clock in others {
        clocks.push(own_ms.max(*clock.start()).min(*clock.end()));
    }
    clocks.sort_unstable();
    clocks[others.len() / 2]
}

/// The group's time of one replica.
pub(crate) struct GroupTime {
    clock: Arc<dyn Clock>,
    file: TimeFile,
    last: Mutex<ClockReading>,
    written: Mutex<Option<Relation>>,
    wall_clocks: Mutex<WallClocks>,
    /// In a cluster of one process, the times of all its replicas.
    cluster: Mutex<Vec<Weak<Self>>>,
}

impl GroupTime {
    /// Continues the time in `file`.
    pub(crate) fn new(clock: Arc<dyn Clock>, file: TimeFile) -> Self {
        let written = file.read();
        let first = ClockReading::first(clock.now_ms(), clock.steady_ms(), clock.boot(), written);
        let last = Mutex::new(first);
        let written = Mutex::new(written);
        Self {
            clock,
            file,
            last,
            written,
            wall_clocks: Mutex::default(),
            cluster: Mutex::default(),
        }
    }

    /// Records the times of all replicas of the cluster, or `None` if one is in another process.
    pub(crate) fn set_cluster(&self, cluster: Option<Vec<Weak<Self>>>) {
        let is_one_process = cluster.is_some();
        *self.cluster.lock() = cluster.unwrap_or_default();
        self.last.lock().is_one_process = is_one_process;
    }

    /// Continues to convert dates if the previous process did. Otherwise keys would expire early
    /// for 30 s after each start. `logged_ms` is the time of the last entry applied.
    pub(crate) fn resume_conversion(&self, logged_ms: TimestampMs) {
        let over_wall_ms = self.written.lock().map_or(0, |written| written.over_wall_ms);
        let Ok(confirmed_ms) = u64::try_from(over_wall_ms) else { return };

        // After a reboot, the offset is smaller by the time since the last entry.
        let mut last = self.last.lock();
        let ahead_ms = last.group_ms().max(logged_ms).saturating_sub(last.wall_ms);
        let ahead_ms = ahead_ms.min(confirmed_ms);
        if ahead_ms > STEP_MS {
            last.dates = DateConversion::new(last.wall_ms, ahead_ms);
        }
    }

    /// Records the offset on which a majority's wall clocks agree, if they do. Starts, adjusts or
    /// ends the conversion of dates.
    ///
    /// A follower takes the conversion of its `leader` instead. So it has the right one when it
    /// takes over, even if it has only just started.
    pub(crate) fn compare(
        &self,
        majority_ms: Option<i64>,
        leader: Option<DateConversion>,
    ) -> TimeVerdict {
        let now = self.now();
        let verdict = self.wall_clocks.lock().observe(majority_ms, now.steady_ms);
        if now.is_one_process {
            return verdict;
        }

        let own = match verdict {
            TimeVerdict::Unknown => now.dates,
            TimeVerdict::Right | TimeVerdict::Behind(_) => DateConversion::default(),
            TimeVerdict::Ahead(ahead_ms) => {
                // Keep a conversion that is still right, so that keys keep showing the same dates.
                let date = now.group_ms().saturating_sub(ahead_ms);
                let is_right = now.dates.deadline(date).abs_diff(now.group_ms()) <= STEP_MS;
                if is_right { now.dates } else { DateConversion::new(date, ahead_ms) }
            }
        };

        self.last.lock().convert_dates(leader.unwrap_or(own));
        verdict
    }

    /// Steps the group's time forward to `group_ms`, unless it is there already. Only a leader may
    /// do that, and only if the time is behind.
    pub(crate) fn step_forward(&self, group_ms: TimestampMs) {
        // The other replicas still report their offsets from before the step.
        *self.wall_clocks.lock() = WallClocks::default();
        self.last.lock().step_forward(group_ms);
    }

    /// Reads the clocks.
    pub(crate) fn now(&self) -> ClockReading {
        self.correct(ClockReading::group_ms)
    }

    /// Reads the clocks without any effect, for a simulation's checks.
    #[cfg(test)]
    pub(crate) fn peek(&self) -> ClockReading {
        self.last.lock().next(self.clock.now_ms(), self.clock.steady_ms())
    }

    /// Sets the time of a group without timestamps. `others` returns the wall clocks that its other
    /// founders have at the time of a reading.
    pub(crate) fn begin(
        &self,
        others: impl FnOnce(ClockReading) -> Vec<RangeInclusive<TimestampMs>>,
    ) {
        self.correct(|now| median(now.wall_ms, &others(now)));
    }

    /// Moves the time of a group without keys forward to `ring_ms`, the time of the group whose
    /// keys it gets. `majority_ms` is the offset on which most wall clocks agree, if they do.
    ///
    /// If the group is ahead of its clocks afterwards, it converts dates at once. Otherwise keys
    /// with a date would expire early for 30 s.
    pub(crate) fn join_ring(&self, ring_ms: TimestampMs, majority_ms: Option<i64>) {
        let before = self.now();
        let by_ms = ring_ms.saturating_sub(before.group_ms());
        if by_ms <= STEP_MS {
            return;
        }

        *self.wall_clocks.lock() = WallClocks::after_join(before.steady_ms);
        self.at_least(ring_ms);
        tracing::warn!(by_ms, "stepped the shard's time forward to that of its ring");

        let date = before.group_ms().saturating_sub_signed(majority_ms.unwrap_or(before.offset_ms));
        let ahead_ms = ring_ms.saturating_sub(date);
        if ahead_ms > CLOCK_OFFSET_MS_MAX {
            self.last.lock().convert_dates(DateConversion::new(date, ahead_ms));
        }
    }

    /// Sets the time back if it is later than another replica's can be. That replica's time was
    /// `group_ms` at some moment after the reading `asked`.
    pub(crate) fn at_most(&self, group_ms: TimestampMs, asked: ClockReading) {
        self.correct(|now| now.group_ms().min(group_ms.saturating_add(now.ms_since(asked))));
    }

    /// Returns the group's time, which is not before `group_ms`: the time of an applied entry, or
    /// of a heartbeat.
    pub(crate) fn at_least(&self, group_ms: TimestampMs) -> TimestampMs {
        self.correct(|now| now.group_ms().max(group_ms)).group_ms().max(group_ms)
    }

    /// Reads the clocks, and lets the function `group_ms` choose the group's time for that reading.
    fn correct(&self, group_ms: impl FnOnce(ClockReading) -> TimestampMs) -> ClockReading {
        let mut last = self.last.lock();
        self.advance(&mut last);
        *last = last.corrected(group_ms(*last));

        let stepped_ms = last.stepped_ms;
        if last.is_one_process {
            last.follow_wall_clock();
        }
        let now = *last;
        drop(last);

        if now.stepped_ms > stepped_ms {
            self.step_cluster(now);
        }
        now
    }

    /// Replaces the last reading by the current one.
    fn advance(&self, last: &mut ClockReading) {
        let now = last.next(self.clock.now_ms(), self.clock.steady_ms());
        if now.steps > last.steps {
            let before_ms = last.offset_ms;
            let offset_ms = now.offset_ms;
            tracing::warn!(before_ms, offset_ms, "the wall clock was stepped");
        }
        *last = now;
    }

    /// Repeats a step at all other replicas, because the wall clock may be set back before they
    /// read it. Moves and restore points rely on groups that keep the same pace.
    #[cold]
    fn step_cluster(&self, stepped: ClockReading) {
        for other in self.cluster.lock().iter().filter_map(Weak::upgrade) {
            let mut last = other.last.lock();
            other.advance(&mut last);

            let group_ms = stepped.next(last.wall_ms, last.steady_ms).group_ms();
            if last.may_step_to(group_ms) {
                last.step_forward(group_ms);
            }
        }
    }

    /// Persists what the next process needs, if that has changed.
    pub(crate) async fn persist(self: &Arc<Self>) {
        let written = *self.written.lock();
        let now = self.now().relation(self.clock.boot(), written);
        if written.is_some_and(|written| !is_outdated(written, now)) {
            return;
        }

        // Record the attempt even if it fails. Otherwise each call would write to the disk again.
        *self.written.lock() = Some(now);
        let time = Arc::clone(self);
        if let Err(error) = on_thread(move || time.file.write(now)).await.and_then(|done| done) {
            tracing::warn!(%error, "the shard's time was not written down");
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    const NOW: u64 = 1_755_248_123_456;
    const HOUR: u64 = 3_600_000;
    const DAY: i64 = 86_400_000;

    fn start() -> ClockReading {
        ClockReading::first(NOW, 0, Some(1), None)
    }

    #[test]
    fn a_new_group_takes_the_median_clock_and_of_two_the_earlier() {
        let at = |ms| ms..=ms;
        for (own, others) in [
            (NOW, vec![]),
            (NOW, vec![at(NOW + HOUR)]),
            (NOW + HOUR, vec![at(NOW)]),
            (NOW + HOUR, vec![at(NOW), at(0)]),
            (NOW - HOUR, vec![at(u64::MAX), at(NOW)]),
            (NOW + HOUR, vec![at(NOW + HOUR), at(NOW), at(NOW)]),
            (NOW, vec![NOW - 900..=NOW + 1, NOW - 800..=NOW]),
        ] {
            assert_eq!(median(own, &others), NOW, "{own} {others:?}");
        }
    }

    #[test]
    fn in_normal_operation_it_is_the_wall_clock() {
        let mut reading = start();
        // Two clocks that are truncated to milliseconds may differ by one.
        for (elapsed, jitter) in [(0, 1), (1, 0), (50, 1), (100, 0), (HOUR, 1), (HOUR + 1, 0)] {
            reading = reading.next(NOW + elapsed + jitter, elapsed);
            assert_eq!((reading.group_ms(), reading.offset_ms), (NOW + elapsed + jitter, 0));
        }
        assert_eq!(reading.steps, 0);
    }

    #[test]
    fn after_a_step_it_approaches_the_wall_clock_by_less_than_two_seconds_an_hour() {
        for step in [DAY, -DAY] {
            let mut reading = start().next(NOW.saturating_add_signed(step), 0);
            assert_eq!((reading.group_ms(), reading.offset_ms, reading.steps), (NOW, -step, 1));
            for elapsed in (1..=HOUR).step_by(7) {
                reading = reading.next(NOW.saturating_add_signed(step) + elapsed, elapsed);
            }
            assert_eq!((reading.offset_ms.abs(), reading.steps), (DAY - 1799, 1), "{step}");
        }
        let mut reading = start().next(NOW + 3000, 0);
        for elapsed in (0..10_000_000).step_by(1000) {
            reading = reading.next(NOW + 3000 + elapsed, elapsed);
        }
        assert_eq!((reading.offset_ms, reading.steps), (0, 1), "until nothing is left of it");
    }

    #[test]
    fn the_next_process_goes_on_from_what_was_written_down() {
        let after = |step, wall, steady, boot| {
            let stepped = start().next(NOW.saturating_add_signed(step), 0);
            let last = Some(stepped.relation(Some(1), None));
            ClockReading::first(wall, steady, boot, last).group_ms()
        };
        let right = NOW + 5000;
        let ahead = NOW + 5000 + DAY.unsigned_abs();
        for step in [0, DAY, -DAY] {
            assert_eq!(after(step, right, 5000, Some(1)), right);
            assert_eq!(after(step, ahead, 5000, Some(1)), right, "it was stepped meanwhile");
        }
        for boot in [Some(2), None] {
            assert_eq!(after(0, right, 10, boot), right);
            assert_eq!(after(DAY, ahead, 10, boot), right, "the clock is as wrong as before");
            assert_eq!(after(-DAY, right, 10, boot), right, "the clock was corrected");
        }
        // The group's time is 3 s behind when the clock is set back. The machine boots with the
        // right clock.
        let behind = Relation { boot: 1, over_steady_ms: 0, over_wall_ms: -3000 };
        let reading = ClockReading::first(NOW, 0, Some(2), Some(behind));
        let stepped = reading.next(NOW - DAY.unsigned_abs(), 0);
        let last = stepped.relation(Some(2), Some(behind));
        assert_eq!(ClockReading::first(right, 10, Some(3), Some(last)).group_ms(), right - 3000);
    }

    proptest! {
        /// Whatever the wall clock does, the group's time goes as fast as the steady clock, but for
        /// the slewing.
        #[test]
        fn steps_do_not_add_up(steps in vec((0..10_000_u64, 501..i64::from(i32::MAX), any::<bool>()), 0..50)) {
            let mut reading = start();
            let mut wall = NOW;
            let mut steady = 0;
            for (elapsed, step, back) in steps {
                steady += elapsed;
                wall = (wall + elapsed).saturating_add_signed(if back { -step } else { step });
                reading = reading.next( wall, steady);
                let off = difference(reading.group_ms(), NOW + steady).unsigned_abs();
                prop_assert!(off <= steady / SLEW_INTERVAL_MS + 1, "{off} ms after {steady} ms");
            }
        }

        #[test]
        fn no_clock_makes_it_panic(clocks in vec((any::<u64>(), any::<u64>(), any::<u64>()), 0..20)) {
            let mut reading = start();
            for (wall, steady, told) in clocks {
                reading = reading.next( wall, steady).corrected(told);
                reading.relation(None, None);
            }
        }
    }
}
