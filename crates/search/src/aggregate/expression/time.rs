//! Converts between Unix times in seconds, the calendar in UTC, and text.

use std::fmt::Write;

use chrono::format::{Parsed, StrftimeItems, parse_and_remainder};
use chrono::{DateTime, Datelike, NaiveDate, Utc};

use crate::aggregate::value::Value;

pub(super) const MINUTE_SECONDS: i64 = 60;
pub(super) const HOUR_SECONDS: i64 = 60 * MINUTE_SECONDS;
pub(super) const DAY_SECONDS: i64 = 24 * HOUR_SECONDS;
/// The longest format, in bytes. A longer one is invalid.
const FORMAT_BYTES_MAX: usize = 1024;

pub(super) type Time = DateTime<Utc>;

/// Calls a function such as `year`. As in Redis, a time before 1970 yields null.
pub(super) fn calendar(value: &Value, function: fn(Time) -> i64) -> Value {
    match to_time(value) {
        Some(time) if time.timestamp() >= 0 => to_value(function(time)),
        _ => Value::Null,
    }
}

/// Rounds a time down to a multiple of `seconds`.
pub(super) fn round_down(time: Time, seconds: i64) -> i64 {
    time.timestamp() / seconds * seconds
}

/// Like `strftime`.
pub(super) fn format(value: &Value, format: &[u8]) -> Option<Value> {
    let mut text = String::new();
    write!(text, "{}", to_time(value)?.format_with_items(items(format)?)).ok()?;
    (!text.is_empty()).then(|| Value::text(text.as_bytes()))
}

/// Like `strptime` and `timegm`: ignores trailing text and the time zone.
pub(super) fn parse(text: &[u8], format: &[u8]) -> Option<Value> {
    let mut parsed = Parsed::new();
    parse_and_remainder(&mut parsed, str::from_utf8(text).ok()?, items(format)?).ok()?;
    if let Some(seconds) = parsed.timestamp() {
        return Some(to_value(seconds));
    }

    // chrono adds 1 or -1 to an ISO year before it checks the range, and that can overflow.
    let years = NaiveDate::MIN.year()..=NaiveDate::MAX.year();
    if parsed.isoyear().is_some_and(|year| !years.contains(&year)) {
        return None;
    }

    // The format may lack any field of the date and of the time.
    if parsed.to_naive_date().is_err() {
        if parsed.year().or(parsed.year_mod_100()).is_none() {
            parsed.set_year(1900).ok()?;
        }
        parsed.set_month(parsed.month().unwrap_or(1).into()).ok()?;
        parsed.set_day(parsed.day().unwrap_or(1).into()).ok()?;
    }
    let date = parsed.to_naive_date().ok()?;
    let hour = 12 * parsed.hour_div_12().unwrap_or(0) + parsed.hour_mod_12().unwrap_or(0);
    let minute = date.and_hms_opt(hour, parsed.minute().unwrap_or(0), 0)?;

    Some(to_value(minute.and_utc().timestamp() + i64::from(parsed.second().unwrap_or(0))))
}

fn items(format: &[u8]) -> Option<StrftimeItems<'_>> {
    if format.len() > FORMAT_BYTES_MAX {
        return None;
    }
    str::from_utf8(format).ok().map(StrftimeItems::new)
}

#[expect(clippy::cast_possible_truncation, reason = "the cast saturates, and chrono refuses that")]
fn to_time(value: &Value) -> Option<Time> {
    let seconds = value.to_number().filter(|seconds| seconds.is_finite())?;
    DateTime::from_timestamp(seconds as i64, 0)
}

#[expect(clippy::cast_precision_loss, reason = "times in seconds are far below 2^53")]
fn to_value(number: i64) -> Value {
    Value::Number(number as f64)
}
