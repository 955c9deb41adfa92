//! The kinds of arguments that several commands share, and their errors.

use std::borrow::Cow;
use std::ops::RangeInclusive;

use bytes::Bytes;
use keyspace::encoding::number;
use keyspace::redis::args::Args;
use keyspace::redis::error::{CommandError, Result};

/// An error quotes at most this many bytes of the client's input.
const SHOWN_BYTES_MAX: usize = 128;
/// The longest name of an index, an alias or a field, and the longest prefix, in bytes.
const NAME_BYTES_MAX: usize = 1024;

/// The beginning of a name or value, for an error.
pub(crate) fn shown(text: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&text[..text.len().min(SHOWN_BYTES_MAX)])
}

/// An error without a code, as in Redis. Client libraries compare its whole text.
pub(crate) fn plain(text: impl Into<String>) -> CommandError {
    CommandError::Refused(text.into())
}

/// The error for invalid arguments of a clause or a reducer.
pub(crate) fn bad_arguments(clause: &str, reason: &str) -> CommandError {
    CommandError::error(format!("Bad arguments for {clause}: {reason}"))
}

/// The next argument of a clause.
pub(crate) fn next<'a>(clause: &str, args: &mut Args<'a>) -> Result<&'a Bytes> {
    args.bytes().map_err(|_| too_few(clause))
}

/// A list of arguments that begins with its length.
pub(crate) fn next_list<'a>(clause: &str, args: &mut Args<'a>) -> Result<&'a [Bytes]> {
    let length = next_count(clause, args)?;
    args.take(length).map_err(|_| too_few(clause))
}

/// The next argument as a [`count`].
pub(crate) fn next_count(clause: &str, args: &mut Args<'_>) -> Result<usize> {
    count(clause, next(clause, args)?)
}

/// A whole number that is not negative. redis-py writes some of them as `5000.0`.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
pub(crate) fn count(clause: &str, argument: &[u8]) -> Result<usize> {
    match number::float(argument) {
        // As in Redis, a count must fit into an `i64`.
        Some(number) if number < 0.0 || number > 2_f64.powi(63) => Err(out_of_bounds(clause)),
        Some(number) if number.fract() == 0.0 => Ok(number as usize),
        _ => Err(bad_arguments(clause, "Could not convert argument to expected type")),
    }
}

/// The error for a number that is too small or too large.
pub(crate) fn out_of_bounds(clause: &str) -> CommandError {
    bad_arguments(clause, "Value is outside acceptable bounds")
}

/// The name of a property whose `@` is optional.
pub(crate) fn property(argument: &Bytes) -> Bytes {
    argument.slice(usize::from(argument.starts_with(b"@"))..)
}

/// An argument in upper case, to be compared with keywords.
pub(crate) fn keyword(argument: &[u8]) -> String {
    shown(argument).to_ascii_uppercase()
}

/// A name or a prefix.
pub(crate) fn name(argument: &[u8]) -> Result<String> {
    if argument.len() <= NAME_BYTES_MAX
        && let Ok(name) = str::from_utf8(argument)
    {
        return Ok(name.into());
    }
    Err(CommandError::error(format!(
        "a name or prefix must be UTF-8, of at most {NAME_BYTES_MAX} bytes"
    )))
}

/// A number within bounds.
pub(crate) fn number_in(clause: &str, argument: &[u8], bounds: RangeInclusive<f64>) -> Result<f64> {
    match number::float(argument) {
        Some(number) if bounds.contains(&number) => Ok(number),
        Some(_) => Err(out_of_bounds(clause)),
        None => Err(bad_arguments(clause, "Could not convert argument to expected type")),
    }
}

pub(crate) fn unknown_argument(argument: &[u8]) -> CommandError {
    CommandError::error(format!("Unknown argument `{}`", shown(argument)))
}

/// The error for a feature that Redis has.
pub(crate) fn unsupported(feature: &str) -> CommandError {
    CommandError::error(format!("{feature} is not supported"))
}

fn too_few(clause: &str) -> CommandError {
    bad_arguments(clause, "Expected an argument, but none provided")
}
