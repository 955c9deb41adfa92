//! Why a command fails, and the text that its client gets. Programs read the first word.

use bytes::Bytes;

use crate::resp::reply::Reply;
use crate::types::code::Code;
use crate::types::error::{Decline, Error, NotAllowed, Space, WriteOutcome};
use crate::types::key::KeyError;
use crate::types::limits::{ATOMIC_OPS_MAX, TXN_BODY_BYTES_MAX};
use crate::types::txn::{Op, OpError};

/// Begins the error of a command that had no effect, and may succeed later. No client library knows
/// this code, so none resends anything.
const UNAVAILABLE: &str = "UNAVAILABLE command not executed:";

#[derive(Clone, PartialEq, Debug)]
pub(super) enum Fault {
    /// The draft lacks something. Clients never see this.
    Unread(Missing),
    /// The command would need a transaction beyond the limits.
    TooLarge,
    /// The text of the error, with its code.
    Refused(String),
}

/// What a draft lacks.
#[derive(Clone, PartialEq, Debug)]
pub(super) enum Missing {
    /// The results of these reads.
    Reads(Vec<Op>),
    /// The keys of a database that match a pattern.
    Names(u8, Bytes),
}

impl From<Vec<Op>> for Fault {
    fn from(reads: Vec<Op>) -> Self {
        Self::Unread(Missing::Reads(reads))
    }
}

impl Fault {
    /// An error with the usual code, `ERR`.
    pub(super) fn error(text: impl std::fmt::Display) -> Self {
        Self::Refused(format!("ERR {text}"))
    }

    pub(super) fn syntax() -> Self {
        Self::error("syntax error")
    }

    /// A call of `command` has too many or too few words.
    pub(super) fn arity(command: &str) -> Self {
        Self::error(format!("wrong number of arguments for '{command}' command"))
    }

    /// The key holds another kind of value.
    pub(super) fn wrong_type() -> Self {
        OpError::WrongType.into()
    }

    /// Whether there was no room, so that nothing was written.
    pub(super) fn is_full(&self) -> bool {
        let Self::Refused(text) = self else { return false };
        matches!(code(text), Code::OutOfMemoryBudget | Code::DiskFull)
    }

    /// Whether a write may have taken effect.
    pub(super) fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::Refused(text) if code(text) == Code::OutcomeUnknown)
    }

    pub(super) fn not_an_integer() -> Self {
        OpError::NotAnInteger.into()
    }
}

/// For `-UNAVAILABLE`, the same error as `-LOADING`. On that, clients resend their whole pipeline;
/// see [`pipelining`](super::pipelining).
pub(super) fn as_loading(reply: &Reply) -> Option<Reply> {
    let Reply::Error(text) = reply else { return None };
    let reason = text.strip_prefix(UNAVAILABLE)?;
    Some(Reply::Error(format!("LOADING command not executed:{reason}")))
}

/// The code that an error has in metrics, as over HTTP.
pub(super) fn code(text: &str) -> Code {
    match text.split(' ').next() {
        Some("LOADING" | "UNAVAILABLE") => Code::Unavailable,
        Some("MISCONF") => Code::DiskFull,
        Some("NOAUTH" | "WRONGPASS") => Code::Unauthorized,
        Some("NOPERM") => Code::Forbidden,
        Some("OOM") => Code::OutOfMemoryBudget,
        _ if text.starts_with("ERR the outcome of the write is unknown") => Code::OutcomeUnknown,
        _ => Code::BadRequest,
    }
}

impl From<Fault> for Reply {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Refused(text) => Self::Error(text),
            Fault::TooLarge => Self::Error(format!(
                "ERR a transaction can use at most {ATOMIC_OPS_MAX} keys and write {TXN_BODY_BYTES_MAX} bytes"
            )),
            Fault::Unread(_) => Self::Error("ERR what the command needs was not read".into()),
        }
    }
}

impl From<KeyError> for Fault {
    fn from(error: KeyError) -> Self {
        Self::error(error)
    }
}

/// The texts are those of Redis, because programs compare them.
impl From<OpError> for Fault {
    fn from(error: OpError) -> Self {
        Self::error(match error {
            OpError::WrongType => {
                let text = "WRONGTYPE Operation against a key holding the wrong kind of value";
                return Self::Refused(text.into());
            }
            OpError::NoSuchPlace => "index out of range".into(),
            OpError::NotANumber => "resulting score is not a number (NaN)".into(),
            OpError::NotAnInteger => "value is not an integer or out of range".into(),
            OpError::Overflow => "increment or decrement would overflow".into(),
            OpError::NoValue => "no such key".into(),
            OpError::TooLong | OpError::Full | OpError::Expired => error.to_string(),
        })
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        let code = match &error {
            Error::Declined { why: Decline::Impossible(failure), .. } => {
                return failure.error.into();
            }
            Error::NotAllowed(NotAllowed::Login) => {
                let text = "WRONGPASS invalid username-password pair or user is disabled.";
                return Self::Refused(text.into());
            }
            Error::NotAllowed(NotAllowed::Forbidden { .. }) => "NOPERM",
            Error::NoRoom(Space::Memory { .. }) => "OOM",
            Error::NoRoom(Space::Disk) => "MISCONF",
            error if error.status() == 503 && error.outcome() == WriteOutcome::NotApplied => {
                UNAVAILABLE
            }
            _ => "ERR",
        };
        Self::Refused(format!("{code} {error}"))
    }
}
