//! The arguments of a command that runs locally: it concerns the connection or its node.

use std::fmt::Display;

use bytes::Bytes;
use keyspace::encoding::number::integer;
use keyspace::redis::args::Args;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;

use crate::resp::unsupported;

/// The arguments of one call, with the name at index 0.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalCall<'a> {
    pub(super) args: &'a [Bytes],
}

/// Builds a map reply from named fields.
pub(super) fn map(fields: impl IntoIterator<Item = (&'static str, Reply)>) -> Reply {
    Reply::Map(fields.into_iter().map(|(name, value)| (Reply::bulk(name), value)).collect())
}

impl<'a> LocalCall<'a> {
    /// Formats an argument for an error message.
    pub(super) fn show(arg: &[u8]) -> impl Display {
        arg[..arg.len().min(128)].escape_ascii()
    }

    /// A cursor over the arguments from this index on, none of which is a key.
    pub(super) fn options(&self, first: usize) -> Args<'a> {
        Args::new(self.args.get(first - 1..).unwrap_or_default(), 0)
    }

    pub(super) fn arg(&self, at: usize) -> Result<&Bytes, CommandError> {
        self.args.get(at).ok_or_else(CommandError::syntax)
    }

    pub(super) fn integer(&self, at: usize) -> Result<i64, CommandError> {
        integer(self.arg(at)?).ok_or_else(CommandError::not_an_integer)
    }

    /// The error for a first argument that names no subcommand.
    pub(super) fn unknown_subcommand(&self) -> CommandError {
        unsupported::explain(self.args)
            .unwrap_or_else(|| Args::new(self.args, 0).unknown_subcommand())
    }

    /// Whether the argument at this index is an option with this name.
    pub(super) fn is(&self, at: usize, name: &str) -> bool {
        self.args.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(name.as_bytes()))
    }
}
