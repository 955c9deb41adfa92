//! Why a command fails. The texts are Redis's, because programs compare them.

use std::fmt::Display;

use serde::{Deserialize, Serialize};

use crate::key::{Key, KeyError};
use crate::limits::{REPLY_BYTES_MAX, WRITE_BYTES_MAX};
use crate::redis::reply::Reply;
use crate::span::Span;

/// How the text of [`CommandError::Unavailable`] begins.
pub const UNAVAILABLE: &str = "UNAVAILABLE command not executed:";

/// The result of a command.
pub type Result<T, E = CommandError> = std::result::Result<T, E>;

/// Why a command fails.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CommandError {
    /// An error reply, with its code. Only this command fails, and a script can catch the error.
    Refused(String),
    /// The command was not executed for this reason, and can be sent again. Unlike the text of an
    /// error reply, a script can't forge this.
    Unavailable(String),
    /// The command may have taken effect, or some of it, as this text explains.
    OutcomeUnknown(String),
    /// The whole transaction or script is rolled back. Commands must pass this on.
    Aborted(Abort),
}

// Each command's result is moved through several layers, so an error must not make it larger.
const _: () = assert!(size_of::<Option<Result<Reply>>>() == size_of::<Reply>());

/// Why a transaction or script is rolled back.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Abort {
    /// Another transaction has locked the key. The request waits, and is executed again.
    #[error("ERR a transaction has locked the key")]
    Locked(Key),
    /// The key is in another group. The request becomes a cross-shard transaction.
    #[error("ERR the key belongs to another group")]
    Foreign(Key),
    /// Other groups have keys of the span. The request becomes a cross-shard transaction.
    #[error("ERR some of the keys belong to other groups")]
    ForeignSpan(Box<Span>),
    /// The leader has not seen this script. The request is sent again with its text.
    #[error("NOSCRIPT No matching script. Please use EVAL.")]
    UnknownScript,
    /// The time of the [budget](crate::redis::budget) is over.
    #[error("ERR the command or script took too long, and has changed nothing")]
    Timeout,
    /// The effects exceed [`WRITE_BYTES_MAX`].
    #[error("ERR a request can write at most {} MiB; nothing was changed", WRITE_BYTES_MAX >> 20)]
    WriteLimit,
    /// The replies exceed [`REPLY_BYTES_MAX`].
    #[error("ERR a reply can have at most {} MiB; read less at a time", REPLY_BYTES_MAX >> 20)]
    ReplyLimit,
    /// Any other reason, as an error reply with its code.
    #[error("{0}")]
    Failed(String),
    /// A read depends on what only the leader's executor knows, such as whether a key that is due
    /// has expired. It is executed again there.
    #[error("ERR only the leader can answer this read")]
    NeedsExecutor,
    /// The request waits at its leader, and is executed again. This is never sent or logged.
    #[error("ERR the write must wait for {0}")]
    #[serde(skip)]
    Wait(Wait),
}

/// What a write can wait for, besides a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Wait {
    /// The write adds data, and such writes are *paced*.
    #[error("a snapshot or for defragmentation")]
    Memory,
    /// The write changes indexed keys, and such writes are *throttled*.
    #[error("the search indexer")]
    Indexer,
    /// The write uses a key of this earlier request, which is waiting, too.
    #[error("an earlier write of the same key")]
    Write(Ticket),
}

/// The rank of a request in the order of arrival at its leader.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Ticket(pub u64);

impl CommandError {
    /// An error with the usual code, `ERR`.
    pub fn error(text: impl Display) -> Self {
        Self::Refused(format!("ERR {text}"))
    }

    /// An option is unknown, or lacks its value.
    pub fn syntax() -> Self {
        Self::error("syntax error")
    }

    /// A call of `command` has too many or too few arguments.
    #[cold]
    pub fn arity(command: &str) -> Self {
        Self::error(format!("wrong number of arguments for '{command}' command"))
    }

    /// The key holds another type.
    pub fn wrong_type() -> Self {
        Self::Refused("WRONGTYPE Operation against a key holding the wrong kind of value".into())
    }

    /// An argument or value is not an integer of 64 bits.
    pub fn not_an_integer() -> Self {
        Self::error("value is not an integer or out of range")
    }

    /// An argument or value is not a floating-point number.
    pub fn not_a_float() -> Self {
        Self::error("value is not a valid float")
    }

    /// The command needs a key that doesn't exist.
    pub fn no_such_key() -> Self {
        Self::error("no such key")
    }

    /// The error reply, or the reason to roll back.
    pub fn into_reply(self) -> Result<Reply, Abort> {
        match self {
            Self::Aborted(abort) => Err(abort),
            error => Ok(error.into()),
        }
    }

    /// The text of the error reply, with its code.
    pub fn into_text(self) -> String {
        match self {
            Self::Refused(text) => text,
            Self::Unavailable(reason) => format!("{UNAVAILABLE} {reason}"),
            Self::OutcomeUnknown(text) => format!("ERR {text}"),
            Self::Aborted(abort) => abort.to_string(),
        }
    }
}

impl Abort {
    /// Whether the client gets this as its reply, and can draw conclusions about values from it, as
    /// from "value is not an integer". Like any result, it counts only if those values are current.
    pub fn reveals_values(&self) -> bool {
        matches!(self, Self::Failed(_) | Self::WriteLimit | Self::ReplyLimit)
    }
}

impl From<CommandError> for Abort {
    fn from(error: CommandError) -> Self {
        match error {
            CommandError::Aborted(abort) => abort,
            error => Self::Failed(error.into_text()),
        }
    }
}

impl From<Abort> for CommandError {
    fn from(abort: Abort) -> Self {
        Self::Aborted(abort)
    }
}

impl From<KeyError> for CommandError {
    fn from(error: KeyError) -> Self {
        Self::error(error)
    }
}

impl From<CommandError> for Reply {
    fn from(error: CommandError) -> Self {
        Self::Error(error.into_text())
    }
}
