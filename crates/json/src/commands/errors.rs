//! The errors that several commands share. Programs compare their texts with Redis's.

use keyspace::redis::args::Args;
use keyspace::redis::error::{CommandError, Result};

pub(super) fn no_key() -> CommandError {
    CommandError::error("could not perform this operation on a key that doesn't exist")
}

pub(super) fn wrong_key_type() -> CommandError {
    CommandError::Refused("WRONGTYPE Existing key has wrong Redis type".into())
}

pub(super) fn no_path(path: &str) -> CommandError {
    CommandError::error(format!("Path '{path}' does not exist"))
}

pub(super) fn no_path_or(path: &str, reason: &str) -> CommandError {
    CommandError::error(format!("Path '{path}' does not exist or {reason}"))
}

pub(super) fn wrong_value_type(expected: &str, found: &str) -> CommandError {
    CommandError::Refused(format!(
        "WRONGTYPE wrong type of path value - expected {expected} but found {found}"
    ))
}

/// Fails if the next argument is this option, and has a value.
pub(super) fn refuse_option(args: &mut Args<'_>, name: &str) -> Result<()> {
    if args.rest().len() > 1 && args.option(name) {
        return Err(CommandError::error(format!("the option {name} is not supported")));
    }
    Ok(())
}
