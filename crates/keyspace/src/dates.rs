//! Converts deadlines between the clients' dates and the group's time.
//!
//! Deadlines are stored in the group's time, which is usually the wall clock. But that time never
//! goes back, so it stays ahead after a wall clock that was ahead has been corrected.
//!
//! Example: the wall clocks show 12:00, and the group's time is 14:00. A client sets a key to
//! expire at 12:10. Its deadline is 14:10, and `EXPIRETIME` replies with 12:10.
//!
//! The group's time approaches the wall clock at a known rate, which the conversion includes. So a
//! key expires at its date even if that is months away, and always shows the same date.

use serde::{Deserialize, Serialize};

use crate::TimestampMs;
use crate::item::{Expiry, Item};
use crate::value::Value;

/// The interval at which the group's time approaches the wall clock by 1 ms. That is 500 ppm, or
/// 1.8 s an hour, as fast as `adjtime` corrects a clock.
pub const SLEW_INTERVAL_MS: u64 = 2000;

/// The conversion for one group. By default, dates and deadlines are equal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DateConversion {
    /// When the wall clock will have caught up with the group's time.
    until: TimestampMs,
}

impl DateConversion {
    /// The conversion for a group whose time is `ahead_ms` ahead at the date `now`.
    pub fn new(now: TimestampMs, ahead_ms: u64) -> Self {
        Self { until: now.saturating_add(ahead_ms.saturating_mul(SLEW_INTERVAL_MS)) }
    }

    /// Whether dates and deadlines differ.
    pub fn is_active(self) -> bool {
        self.until > 0
    }

    /// The group's time at a date. Once in 2 s, two adjacent dates have the same time.
    pub fn deadline(self, date: TimestampMs) -> TimestampMs {
        date + self.until.saturating_sub(date) / SLEW_INTERVAL_MS
    }

    /// The first date at which the group's time has reached a deadline.
    pub fn date(self, deadline: TimestampMs) -> TimestampMs {
        deadline.saturating_sub(self.until.saturating_sub(deadline) / (SLEW_INTERVAL_MS - 1))
    }

    /// The date of a command, in microseconds. It rises strictly with the group's time `now_us`.
    pub fn date_us(self, now_us: u64) -> u64 {
        // A clock that was set back shows the same milliseconds again. Commands have used the first
        // microseconds of each, so a conversion begins at a later one, which varies between steps.
        let first_us = if self.is_active() { 250 + self.until % 500 } else { 0 };
        (self.date(now_us / 1000) * 1000).saturating_add(first_us + now_us % 1000)
    }

    /// The date of an expiry.
    pub fn show(self, expires: Expiry) -> Expiry {
        expires.at().map(|at| self.date(at)).into()
    }

    /// An item as clients see it: with dates for its deadline, and for those of its fields.
    pub fn export(self, item: Item) -> Item {
        Item { expires: self.show(item.expires), value: self.export_fields(item.value), ..item }
    }

    /// A value with dates for the deadlines of its fields.
    pub fn export_fields(self, value: Value) -> Value {
        if self.is_active() { value.map_deadlines(|at| self.date(at)) } else { value }
    }

    /// A client's value, with deadlines for the dates of its fields.
    pub fn import_fields(self, value: Value) -> Value {
        if self.is_active() { value.map_deadlines(|at| self.deadline(at)) } else { value }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::redis::reply::Reply;
    use crate::testing::TestDb;

    const NOW: u64 = 1_700_000_000_000;
    const HOUR: u64 = 3_600_000;

    /// A database whose time is two hours ahead of [`NOW`].
    fn ahead() -> TestDb {
        let mut db = TestDb::new();
        db.context.now_us = (NOW + 2 * HOUR) * 1000;
        db.context.dates = DateConversion::new(NOW, 2 * HOUR);
        db
    }

    #[test]
    fn a_deadline_includes_how_much_the_offset_shrinks_until_then() {
        let dates = DateConversion::new(NOW, HOUR);
        assert_eq!(dates.deadline(NOW), NOW + HOUR);
        assert_eq!(dates.deadline(NOW + 1000 * HOUR), NOW + 1000 * HOUR + HOUR / 2);
        assert_eq!(dates.deadline(NOW + 3000 * HOUR), NOW + 3000 * HOUR);
    }

    #[test]
    fn every_command_converts_the_dates_that_it_takes_or_shows() {
        let seconds = NOW / 1000 + 600;
        let millis = seconds * 1000;
        let of_key = ["TTL k", "EXPIRETIME k", "PEXPIRETIME k"].map(String::from);
        let of_field =
            ["HTTL", "HEXPIRETIME", "HPEXPIRETIME"].map(|name| format!("{name} h FIELDS 1 f"));

        for command in [
            format!("SET k v EXAT {seconds}"),
            format!("SET k v PXAT {millis}"),
            format!("GETEX k EXAT {seconds}"),
            format!("MSETEX 1 k v PXAT {millis}"),
            format!("INCREX k EXAT {seconds}"),
            format!("EXPIREAT k {seconds}"),
            format!("PEXPIREAT k {millis}"),
            format!("HEXPIREAT h {seconds} FIELDS 1 f"),
            format!("HPEXPIREAT h {millis} FIELDS 1 f"),
            format!("HGETEX h EXAT {seconds} FIELDS 1 f"),
            format!("HSETEX h PXAT {millis} FIELDS 1 f v"),
        ] {
            let mut db = ahead();
            db.run("SET k 1");
            db.run("HSET h f v");
            db.run(&command);

            let is_field = command.starts_with('H');
            let queries = if is_field { &of_field } else { &of_key };
            for (query, expected) in queries.iter().zip([600, seconds, millis]) {
                let number = Reply::count(expected);
                let expected = if is_field { Reply::Array(vec![number]) } else { number };
                assert_eq!(db.run(query), expected, "{command}, then {query}");
            }
        }
    }

    #[test]
    fn a_date_in_the_past_still_deletes_the_key() {
        for date in [-1, 0, 1, NOW.cast_signed()] {
            let mut db = ahead();
            db.run("SET k v");
            db.run(&format!("PEXPIREAT k {date}"));
            assert_eq!(db.run("EXISTS k"), Reply::Integer(0), "{date}");
        }
    }

    #[test]
    fn converted_times_repeat_neither_each_other_nor_those_before_the_step() {
        let commands = |from: u64| (from..from + 5000).flat_map(|ms| ms * 1000..ms * 1000 + 10);
        let dates = DateConversion::new(NOW, 5000);
        let mut times: Vec<_> = commands(NOW + 5000).map(|now| dates.date_us(now)).collect();
        assert!(times.is_sorted());

        times.extend(commands(NOW));
        times.sort_unstable();
        assert!(times.is_sorted_by(|one, next| one < next));
    }

    proptest! {
        #[test]
        fn a_date_is_read_back_within_a_millisecond(ahead_ms in 0..1000 * HOUR, date in NOW..2 * NOW) {
            let dates = DateConversion::new(NOW, ahead_ms);
            let deadline = dates.deadline(date);
            prop_assert!((date - 1..=date).contains(&dates.date(deadline)));
            prop_assert_eq!(dates.deadline(dates.date(date)), date);
        }

        #[test]
        fn no_time_makes_it_panic(now: u64, ahead_ms: u64, time: u64) {
            let dates = DateConversion::new(now, ahead_ms);
            prop_assert!(dates.date(time) <= time && time <= dates.deadline(time));
        }
    }
}
