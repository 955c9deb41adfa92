//! The functions of expressions. Each reserves memory in the budget before it builds a result.
//!
//! As in Redis, strings are bytes: offsets count bytes, and only ASCII letters have a case.

use bytes::Bytes;
use chrono::Datelike;
use keyspace::encoding::number;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};
use memchr::memmem::Finder;

use super::time::{self, DAY_SECONDS, HOUR_SECONDS, MINUTE_SECONDS, Time, round_down};
use crate::aggregate::value::Value;
use crate::arguments::shown;

/// The most arguments of `format`.
const ARGUMENTS_MAX: usize = 1024;
/// The radius that Redis assumes.
const EARTH_RADIUS_METRES: f64 = 6_372_797.560_856;

#[derive(Clone, Copy, Debug)]
pub(super) enum Function {
    /// Accepts a missing property.
    Exists,
    /// Evaluates only one of its branches.
    Case,
    Math(fn(f64) -> f64),
    Calendar(fn(Time) -> i64),
    General(fn(&[Value], &Budget) -> Result<Value>),
}

/// Looks up a function, and checks that it takes `count` arguments.
pub(super) fn find(name: &str, count: usize) -> Result<Function> {
    use Function::{Calendar, Case, Exists, General, Math};

    let (arity, function) = match name.to_ascii_lowercase().as_str() {
        "exists" => (1..=1, Exists),
        "case" => (3..=3, Case),

        "abs" => (1..=1, Math(f64::abs)),
        "ceil" => (1..=1, Math(f64::ceil)),
        "exp" => (1..=1, Math(f64::exp)),
        "floor" => (1..=1, Math(f64::floor)),
        "log" => (1..=1, Math(f64::ln)),
        "log2" => (1..=1, Math(f64::log2)),
        "sqrt" => (1..=1, Math(f64::sqrt)),
        "geodistance" => (2..=4, General(|args, _| Ok(geodistance(args)))),

        "contains" => (2..=2, General(contains)),
        "format" => (1..=ARGUMENTS_MAX, General(format)),
        "lower" => (1..=1, General(lower)),
        "split" => (1..=3, General(split)),
        "startswith" => (2..=2, General(startswith)),
        "strlen" => (1..=1, General(strlen)),
        "substr" => (3..=3, General(substr)),
        "to_number" => (1..=1, General(to_number)),
        "to_str" => (1..=1, General(|args, _| Ok(Value::Text(args[0].to_text())))),
        "upper" => (1..=1, General(upper)),

        "minute" => (1..=1, Calendar(|time| round_down(time, MINUTE_SECONDS))),
        "hour" => (1..=1, Calendar(|time| round_down(time, HOUR_SECONDS))),
        "day" => (1..=1, Calendar(|time| round_down(time, DAY_SECONDS))),
        "month" => (1..=1, Calendar(month)),
        "dayofweek" => (1..=1, Calendar(|time| time.weekday().num_days_from_sunday().into())),
        "dayofmonth" => (1..=1, Calendar(|time| time.day().into())),
        "dayofyear" => (1..=1, Calendar(|time| time.ordinal0().into())),
        "monthofyear" => (1..=1, Calendar(|time| time.month0().into())),
        "year" => (1..=1, Calendar(|time| time.year().into())),
        "timefmt" => (1..=2, General(timefmt)),
        "parsetime" => (2..=2, General(parsetime)),

        "matched_terms" => {
            return Err(CommandError::error("the function matched_terms is not supported"));
        }
        _ => return Err(CommandError::error(format!("Unknown function name '{name}'"))),
    };
    if arity.contains(&count) {
        return Ok(function);
    }

    let (min, max) = arity.into_inner();
    let expected = if min == max { min.to_string() } else { format!("between {min} and {max}") };
    let text = format!("Function '{name}' expects {expected} arguments, but got {count}");
    Err(CommandError::error(text))
}

/// Counts occurrences, also overlapping ones.
fn contains(args: &[Value], budget: &Budget) -> Result<Value> {
    let mut rest = string("contains", &args[0])?;
    let needle = string("contains", &args[1])?;
    if needle.is_empty() {
        return Ok(Value::count(rest.len() + 1));
    }

    let finder = Finder::new(needle);
    let mut count = 0;
    while let Some(at) = finder.find(rest) {
        budget.step(needle.len())?;
        count += 1;
        rest = &rest[at + 1..];
    }
    Ok(Value::count(count))
}

fn format(args: &[Value], budget: &Budget) -> Result<Value> {
    let mut rest = string("format", &args[0])?;
    let mut values = args[1..].iter();
    budget.reserve(rest.len())?;

    let mut text = Vec::new();
    while let Some(at) = memchr::memchr(b'%', rest) {
        let inserted = match rest.get(at + 1) {
            Some(b'%') => Bytes::from_static(b"%"),
            Some(b's') => match values.next() {
                Some(Value::Null) => Bytes::from_static(b"(null)"),
                Some(value) => value.to_text(),
                None => return Err(CommandError::error("Not enough arguments for format")),
            },
            Some(_) => return Err(CommandError::error("Unknown format specifier passed")),
            None => return Err(CommandError::error("Bad format string!")),
        };

        budget.reserve(inserted.len())?;
        text.extend_from_slice(&rest[..at]);
        text.extend_from_slice(&inserted);
        rest = &rest[at + 2..];
    }
    text.extend_from_slice(rest);
    Ok(Value::Text(text.into_boxed_slice().into()))
}

fn lower(args: &[Value], budget: &Budget) -> Result<Value> {
    let Value::Text(text) = &args[0] else { return Ok(Value::Null) };
    budget.reserve(text.len())?;
    Ok(Value::Text(text.to_ascii_lowercase().into()))
}

fn upper(args: &[Value], budget: &Budget) -> Result<Value> {
    let Value::Text(text) = &args[0] else { return Ok(Value::Null) };
    budget.reserve(text.len())?;
    Ok(Value::Text(text.to_ascii_uppercase().into()))
}

fn split(args: &[Value], budget: &Budget) -> Result<Value> {
    let text = string("split", &args[0])?;
    let separators = byte_set(string_or("split", args.get(1), ",")?);
    let stripped = byte_set(string_or("split", args.get(2), " ")?);
    let is_kept = |byte: &u8| !stripped[usize::from(*byte)];

    let mut list = Vec::new();
    for element in text.split(|byte| separators[usize::from(*byte)]) {
        budget.step(0)?;
        if let Some(first) = element.iter().position(is_kept)
            && let Some(last) = element.iter().rposition(is_kept)
        {
            budget.reserve(element.len())?;
            list.push(Value::text(&element[first..=last]));
        }
    }
    list.shrink_to_fit();
    Ok(Value::List(list))
}

fn byte_set(bytes: &[u8]) -> [bool; 256] {
    let mut set = [false; 256];
    for byte in bytes {
        set[usize::from(*byte)] = true;
    }
    set
}

fn startswith(args: &[Value], _: &Budget) -> Result<Value> {
    let text = string("startswith", &args[0])?;
    Ok(Value::boolean(text.starts_with(string("startswith", &args[1])?)))
}

fn strlen(args: &[Value], _: &Budget) -> Result<Value> {
    Ok(Value::count(string("strlen", &args[0])?.len()))
}

fn substr(args: &[Value], budget: &Budget) -> Result<Value> {
    let text = string("substr", &args[0])?;
    let (Value::Number(offset), Value::Number(length)) = (&args[1], &args[2]) else {
        return Err(CommandError::error("Invalid type for substr. Expected number"));
    };

    let text = &text[position(text, *offset)..];
    let text = &text[..position(text, *length)];
    budget.reserve(text.len())?;
    Ok(Value::text(text))
}

/// Clamps an offset to a string. A negative one counts from the end.
#[expect(clippy::cast_possible_truncation, reason = "the cast saturates")]
fn position(text: &[u8], offset: f64) -> usize {
    let offset = offset as isize;
    let distance = offset.unsigned_abs().min(text.len());
    if offset < 0 { text.len() - distance } else { distance }
}

fn to_number(args: &[Value], _: &Budget) -> Result<Value> {
    args[0].to_number().map(Value::Number).ok_or_else(|| {
        let text = args[0].to_text();
        CommandError::error(format!("to_number: cannot convert string '{}'", shown(&text)))
    })
}

fn month(time: Time) -> i64 {
    round_down(time, DAY_SECONDS) - i64::from(time.day0()) * DAY_SECONDS
}

fn timefmt(args: &[Value], budget: &Budget) -> Result<Value> {
    // The limit on the format keeps the text small, so it can be reserved afterwards.
    let format = string_or("timefmt", args.get(1), "%FT%TZ")?;
    let text = time::format(&args[0], format).unwrap_or(Value::Null);
    budget.reserve(text.held_bytes())?;
    Ok(text)
}

fn parsetime(args: &[Value], _: &Budget) -> Result<Value> {
    let text = string("parsetime", &args[0])?;
    Ok(time::parse(text, string("parsetime", &args[1])?).unwrap_or(Value::Null))
}

/// The great-circle distance by the haversine formula, in metres with two decimals.
fn geodistance(mut args: &[Value]) -> Value {
    let (Some(from), Some(to), []) = (take_point(&mut args), take_point(&mut args), args) else {
        return Value::Number(f64::NAN);
    };

    let haversine = |angle: f64| (angle / 2.0).sin().powi(2);
    let central = haversine(to.latitude - from.latitude)
        + from.latitude.cos() * to.latitude.cos() * haversine(to.longitude - from.longitude);
    let metres = 2.0 * EARTH_RADIUS_METRES * central.clamp(0.0, 1.0).sqrt().asin();
    Value::Number((metres * 100.0).round() / 100.0)
}

/// A position in radians.
struct Point {
    longitude: f64,
    latitude: f64,
}

/// Consumes two numbers, or one string such as `13.4,52.5`.
fn take_point(args: &mut &[Value]) -> Option<Point> {
    let first = args.split_off_first()?;
    let (longitude, latitude) = if let Some(longitude) = first.to_number() {
        (longitude, args.split_off_first()?.to_number()?)
    } else {
        let text = first.to_text();
        let at = memchr::memchr2(b',', b' ', &text)?;
        (number::float(&text[..at])?, number::float(text[at + 1..].trim_ascii())?)
    };
    Some(Point { longitude: longitude.to_radians(), latitude: latitude.to_radians() })
}

/// An argument that must be a string.
fn string<'a>(function: &str, argument: &'a Value) -> Result<&'a [u8]> {
    match argument {
        Value::Text(text) => Ok(text),
        _ => Err(CommandError::error(format!("Invalid type for {function}. Expected string"))),
    }
}

/// An optional argument that must be a string.
fn string_or<'a>(
    function: &str,
    argument: Option<&'a Value>,
    default: &'a str,
) -> Result<&'a [u8]> {
    argument.map_or(Ok(default.as_bytes()), |argument| string(function, argument))
}
