//! The arguments of a command about a connection or its node.

use bytes::Bytes;
use keyspace::args::Args;
use keyspace::error::CommandError;
use keyspace::number::integer;

/// The arguments of one call, with the name at index 0.
#[derive(Clone, Copy, Debug)]
pub(super) struct Call<'a> {
    pub(super) args: &'a [Bytes],
}

impl Call<'_> {
    pub(super) fn arg(&self, at: usize) -> Result<&Bytes, CommandError> {
        self.args.get(at).ok_or_else(CommandError::syntax)
    }

    pub(super) fn integer(&self, at: usize) -> Result<i64, CommandError> {
        integer(self.arg(at)?).ok_or_else(CommandError::not_an_integer)
    }

    /// The error for a first argument that names no subcommand.
    pub(super) fn unknown_subcommand(&self) -> CommandError {
        Args::new(self.args, 0).unknown_subcommand()
    }

    /// Whether the argument at this index is an option with this name.
    pub(super) fn is(&self, at: usize, name: &str) -> bool {
        self.args.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(name.as_bytes()))
    }
}
