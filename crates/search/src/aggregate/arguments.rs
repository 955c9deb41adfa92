//! The kinds of arguments that several clauses share, and their errors.

use std::borrow::Cow;

use bytes::Bytes;
use keyspace::encoding::number;
use keyspace::redis::args::Args;
use keyspace::redis::error::{CommandError, Result};

/// An error quotes at most this many bytes of the client's input.
const SHOWN_BYTES_MAX: usize = 128;

/// The beginning of a name or value, for an error.
pub(super) fn shown(text: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&text[..text.len().min(SHOWN_BYTES_MAX)])
}

/// The error for invalid arguments of a clause or a reducer.
pub(super) fn bad_arguments(clause: &str, reason: &str) -> CommandError {
    CommandError::error(format!("Bad arguments for {clause}: {reason}"))
}

/// The next argument of a clause.
pub(super) fn next<'a>(clause: &str, args: &mut Args<'a>) -> Result<&'a Bytes> {
    args.bytes().map_err(|_| too_few(clause))
}

/// A list of arguments that begins with its length.
pub(super) fn next_list<'a>(clause: &str, args: &mut Args<'a>) -> Result<&'a [Bytes]> {
    let length = next_count(clause, args)?;
    args.take(length).map_err(|_| too_few(clause))
}

/// The next argument as a [`count`].
pub(super) fn next_count(clause: &str, args: &mut Args<'_>) -> Result<usize> {
    count(clause, next(clause, args)?)
}

/// A whole number that is not negative. redis-py writes some of them as `5000.0`.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
pub(super) fn count(clause: &str, argument: &[u8]) -> Result<usize> {
    match number::float(argument) {
        Some(number) if number < 0.0 => Err(out_of_bounds(clause)),
        Some(number) if number.fract() == 0.0 => Ok(number as usize),
        _ => Err(bad_arguments(clause, "Could not convert argument to expected type")),
    }
}

/// The error for a number that is too small or too large.
pub(super) fn out_of_bounds(clause: &str) -> CommandError {
    bad_arguments(clause, "Value is outside acceptable bounds")
}

/// The name of a property whose `@` is optional.
pub(super) fn property(argument: &Bytes) -> Bytes {
    argument.slice(usize::from(argument.starts_with(b"@"))..)
}

fn too_few(clause: &str) -> CommandError {
    bad_arguments(clause, "Expected an argument, but none provided")
}
