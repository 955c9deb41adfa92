//! Errors of requests, with their HTTP codes, and what they mean for a write.
//!
//! An error tells the user what to do (the message and the status), and whether the write may have
//! taken effect ([`Error::outcome`]). These are separate questions. Every error except those with
//! [`WriteOutcome::Unknown`] guarantees that the write was not applied and never will be. Processes
//! pass errors on unchanged.

use keyspace::redis::error::{Abort, CommandError};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::code::Code;
use crate::ids::Index;
use crate::item::Version;
use crate::key::KeyError;
use crate::kv::consistency::GroupIndex;
use crate::kv::txn::{Failure, OpError};
use crate::limits::KEY_BYTES_MAX;
use crate::ring::topology::{Member, WrongShard};
use crate::value::ValueError;

/// Whether a failed write may have taken effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WriteOutcome {
    /// The write was not applied and never will be.
    NotApplied,
    /// The write may have been applied, or may be applied later.
    Unknown,
}

/// The resource that is full.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Space {
    /// The leader's memory budget.
    #[error("out of memory budget: --max-memory is {max} bytes; delete keys or increase it")]
    Memory {
        /// The budget, in bytes.
        max: u64,
    },
    /// The leader's disk.
    #[error(
        "the shard's disks are nearly full: less than --min-free-disk is free; delete keys or add space"
    )]
    Disk,
}

/// Why a group's state machine declines a request. If the request has an id, the decision is stored
/// and applies to every retry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Decline {
    /// `412`: the condition of the write did not hold.
    #[error("version mismatch")]
    VersionMismatch {
        /// The key's version, if it has a value.
        version: Option<Version>,
    },
    /// `422`: the idempotency key belongs to another write.
    #[error("the idempotency key was used for another write; use a new one for each write")]
    IdempotencyKeyReused,
    /// `404`, `409` or `413`: the write, or an operation of the transaction, failed.
    #[error("{0}")]
    Impossible(Failure),
    /// `504`: the transaction was executed earlier, but its result was not remembered.
    #[error("the request was executed when it was first sent, but its result is no longer known")]
    AnswerNotKept,
    /// `504`: the group remembers parts of a batch, but not these.
    #[error(
        "the result is no longer known: keys have moved between shards since the batch was first sent, or its idempotency key was used for another one"
    )]
    Regrouped,
    /// `421`: the group does not own a key.
    #[error(transparent)]
    WrongShard(#[from] WrongShard),
    /// `503`: the transaction was aborted before it was decided.
    #[error("the transaction took too long, and was not applied")]
    Abandoned,
}

impl Decline {
    /// The error of a request that the state at `at` declines.
    pub fn at(self, at: GroupIndex) -> Error {
        match self {
            Self::WrongShard(wrong) => wrong.into(),
            why => Error::Declined { why, at },
        }
    }

    /// The error code.
    pub fn code(self) -> Code {
        match self {
            Self::VersionMismatch { .. } => Code::VersionMismatch,
            Self::IdempotencyKeyReused => Code::IdempotencyKeyReused,
            Self::Impossible(failure) => match failure.error {
                OpError::NoValue | OpError::Expired | OpError::MissingPage => Code::KeyNotFound,
                OpError::NotAnInteger
                | OpError::Overflow
                | OpError::WrongType
                | OpError::NotANumber => Code::NotAnInteger,
                OpError::TooLong => Code::AnswerTooLarge,
                OpError::Full => Code::ValueTooLarge,
                OpError::NotKept => Code::ReplyDropped,
            },
            Self::AnswerNotKept | Self::Regrouped => Code::AnswerNotKept,
            Self::WrongShard(_) => Code::WrongShard,
            Self::Abandoned => Code::Unavailable,
        }
    }

    /// Whether the write may have taken effect.
    pub fn outcome(self) -> WriteOutcome {
        match self {
            Self::AnswerNotKept | Self::Regrouped => WriteOutcome::Unknown,
            Self::VersionMismatch { .. }
            | Self::IdempotencyKeyReused
            | Self::Impossible(_)
            | Self::WrongShard(_)
            | Self::Abandoned => WriteOutcome::NotApplied,
        }
    }
}

/// Why a request failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Error {
    /// `400`: the key is missing or empty.
    #[error("missing key")]
    MissingKey,
    /// `400`: the body is not valid JSON.
    #[error("Invalid JSON: {0}")]
    InvalidJson(String),
    /// `400`: a key or text value is not UTF-8.
    #[error("{0}")]
    InvalidUtf8(String),
    /// `400`: a query parameter or header is unknown or has an invalid value.
    #[error("invalid parameter {name}: {reason}")]
    InvalidParameter {
        /// The parameter.
        name: String,
        /// The reason, and what is accepted.
        reason: String,
    },
    /// `400`: the request is malformed.
    #[error("bad request: {0}")]
    BadRequest(String),
    /// `404`: the path does not exist.
    #[error("no such path")]
    UnknownPath,
    /// `405`: the path does not support the method.
    #[error("method not allowed")]
    MethodNotAllowed,
    /// `413`: the key is too long.
    #[error("key too large: {bytes} bytes, at most {KEY_BYTES_MAX} are accepted")]
    KeyTooLarge {
        /// The key's length, in bytes.
        bytes: u64,
    },
    /// `413`: the value is too long.
    #[error("value too large: at most {max} bytes are accepted (--max-value-size)")]
    ValueTooLarge {
        /// The greatest length allowed, in bytes.
        max: u64,
    },
    /// `421`: the group does not own the key.
    #[error(transparent)]
    WrongShard(#[from] WrongShard),
    /// `503`: this replica is not the leader. Clients get [`Error::Unavailable`] instead.
    #[error("not the leader")]
    NotLeader {
        /// The leader, as this replica knows it.
        leader: Option<Member>,
    },
    /// `503`: the request can't be served now and was not executed.
    #[error("{reason}")]
    Unavailable {
        /// The reason.
        reason: String,
    },
    /// `503`: a queue is full. The request was not executed.
    #[error("overloaded: {queue} is full; try again later")]
    Overloaded {
        /// The queue.
        queue: String,
    },
    /// `504`: the write was sent. It may or may not take effect.
    #[error("the outcome of the write is unknown: {reason}")]
    OutcomeUnknown {
        /// The reason.
        reason: String,
    },
    /// `507`: there is no capacity for the write. Reads and deletes still work.
    #[error("{0}")]
    NoCapacity(Space),
    /// The group's state machine declined the request.
    #[error("{why}")]
    Declined {
        /// The reason.
        why: Decline,
        /// The last entry that the state had applied.
        at: GroupIndex,
    },
    /// `503`: the keys of a transaction or batch belong to several groups. The coordinator then
    /// splits the request by group, so clients get this error only after the deadline.
    #[error("keys are moving between shards; try again")]
    CrossShard,
    /// `503`: the session is not open in the group. Clients never get this error, because the
    /// coordinator opens another session.
    #[error("the session is not open")]
    NoSession,
    /// `410`: the changes that a watch asks for are no longer kept.
    #[error(
        "the changes since that position are no longer kept, or it belongs to a request for other keys; read the keys again and watch from the position of that read; the oldest possible position is {oldest}"
    )]
    Compacted {
        /// The oldest position in each group after which a watch can begin, as in `X-Sage-Index`.
        oldest: String,
    },
    /// `503`: a read asks for a position that the group has not reached.
    #[error("the shard has no entry {index} yet")]
    NotReached {
        /// The position.
        index: Index,
    },
    /// `401`, `403` or `429`: the user may not do this.
    #[error("{0}")]
    NotAllowed(NotAllowed),
    /// `409`: the members of a group, or the settings, can't be changed in this way.
    #[error("{reason}")]
    ChangeRefused {
        /// The reason.
        reason: String,
    },
    /// `415`: the body is not of a type or encoding that can be stored.
    #[error("{0}")]
    UnsupportedMediaType(String),
    /// `503`: the write has found no leader, and no handover explains that. It was not executed.
    /// Clients get [`Error::Unavailable`] instead.
    #[error("the shard has lost its leader")]
    Failover {
        /// The leader that was elected while the write waited.
        leader: Option<Member>,
    },
    /// `503`: the group has fewer voters than `--quorum`. The write was not executed, and a retry
    /// can't succeed until an operator has acted.
    #[error("{reason}")]
    TooFewVoters {
        /// The numbers, and the commands that add voters.
        reason: String,
    },
}

/// Why a user may not do something.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum NotAllowed {
    /// `401`: the request has no valid token.
    #[error(
        "a valid token is required: Authorization: Bearer TOKEN, or Bearer NAME:PASSWORD; or Basic, \
         except from a page of another origin"
    )]
    Login,
    /// `429`: the address has sent too many wrong tokens.
    #[error("too many wrong tokens from this address; try again in a minute")]
    TooManyAttempts,
    /// `403`: the user has no such right.
    #[error("{reason}")]
    Forbidden {
        /// The user, the right and the keys.
        reason: String,
    },
}

impl Error {
    /// An [`Error::Unavailable`].
    pub fn unavailable(reason: impl Into<String>) -> Self {
        Self::Unavailable { reason: reason.into() }
    }

    /// An [`Error::OutcomeUnknown`].
    pub fn outcome_unknown(reason: impl Into<String>) -> Self {
        Self::OutcomeUnknown { reason: reason.into() }
    }

    /// The error of a partially applied request. The description is like `3 keys were deleted`.
    #[must_use]
    pub fn after(self, done: &str) -> Self {
        let reason = match self {
            Self::OutcomeUnknown { reason } => reason,
            error => error.to_string(),
        };
        Self::OutcomeUnknown { reason: format!("{done} before this error: {reason}") }
    }

    /// The error for a request that has had no effect, whether or not this write on its behalf has.
    #[must_use]
    pub fn not_applied(self) -> Self {
        match self {
            Self::OutcomeUnknown { reason } => Self::Unavailable { reason },
            error => error,
        }
    }

    /// The HTTP status.
    pub fn status(&self) -> u16 {
        self.kind().status()
    }

    /// The error code for programs.
    pub fn code(&self) -> &'static str {
        self.kind().as_str()
    }

    fn kind(&self) -> Code {
        match self {
            Self::MissingKey => Code::MissingKey,
            Self::InvalidJson(_) => Code::InvalidJson,
            Self::InvalidUtf8(_) => Code::InvalidUtf8,
            Self::InvalidParameter { .. } => Code::InvalidParameter,
            Self::BadRequest(_) => Code::BadRequest,
            Self::UnknownPath => Code::NotFound,
            Self::Declined { why, .. } => why.code(),
            Self::MethodNotAllowed => Code::MethodNotAllowed,
            Self::KeyTooLarge { .. } => Code::KeyTooLarge,
            Self::ValueTooLarge { .. } => Code::ValueTooLarge,
            Self::UnsupportedMediaType(_) => Code::UnsupportedMediaType,
            Self::WrongShard(_) => Code::WrongShard,
            Self::NotLeader { .. } | Self::Failover { .. } => Code::NoLeader,
            Self::Unavailable { .. }
            | Self::CrossShard
            | Self::NoSession
            | Self::TooFewVoters { .. }
            | Self::NotReached { .. } => Code::Unavailable,
            Self::Overloaded { .. } => Code::Overloaded,
            Self::OutcomeUnknown { .. } => Code::OutcomeUnknown,
            Self::Compacted { .. } => Code::Compacted,
            Self::NoCapacity(Space::Memory { .. }) => Code::OutOfMemoryBudget,
            Self::NoCapacity(Space::Disk) => Code::DiskFull,
            Self::ChangeRefused { .. } => Code::ChangeRefused,
            Self::NotAllowed(NotAllowed::Login) => Code::Unauthorized,
            Self::NotAllowed(NotAllowed::TooManyAttempts) => Code::TooManyAttempts,
            Self::NotAllowed(NotAllowed::Forbidden { .. }) => Code::Forbidden,
        }
    }

    /// Whether the state machine decided this error. If so, it applies to every retry of a write
    /// with an id. Any other error is about one attempt only, and an earlier attempt may still take
    /// effect.
    pub fn is_settled(&self) -> bool {
        matches!(self, Self::Declined { .. })
    }

    /// The position of the state that decided the error.
    pub fn position(&self) -> Option<&GroupIndex> {
        match self {
            Self::Declined { at, .. } => Some(at),
            _ => None,
        }
    }

    /// Whether a write that failed with this error may have taken effect.
    pub fn outcome(&self) -> WriteOutcome {
        match self {
            Self::OutcomeUnknown { .. } => WriteOutcome::Unknown,
            Self::Declined { why, .. } => why.outcome(),
            Self::MissingKey
            | Self::InvalidJson(_)
            | Self::InvalidUtf8(_)
            | Self::InvalidParameter { .. }
            | Self::BadRequest(_)
            | Self::UnknownPath
            | Self::MethodNotAllowed
            | Self::KeyTooLarge { .. }
            | Self::ValueTooLarge { .. }
            | Self::UnsupportedMediaType(_)
            | Self::WrongShard(_)
            | Self::NotLeader { .. }
            | Self::Failover { .. }
            | Self::Unavailable { .. }
            | Self::Overloaded { .. }
            | Self::CrossShard
            | Self::NoSession
            | Self::Compacted { .. }
            | Self::NotReached { .. }
            | Self::NoCapacity(_)
            | Self::TooFewVoters { .. }
            | Self::NotAllowed(_)
            | Self::ChangeRefused { .. } => WriteOutcome::NotApplied,
        }
    }
}

impl From<KeyError> for Error {
    fn from(error: KeyError) -> Self {
        match error {
            KeyError::Empty => Self::MissingKey,
            KeyError::TooLarge(bytes) => Self::KeyTooLarge { bytes: bytes as u64 },
            KeyError::NotUtf8 => Self::InvalidUtf8(error.to_string()),
        }
    }
}

impl From<ValueError> for Error {
    fn from(error: ValueError) -> Self {
        match error {
            ValueError::NotJson(reason) => Self::InvalidJson(reason),
            ValueError::NotUtf8 => Self::InvalidUtf8(error.to_string()),
        }
    }
}

/// Programs read the first word of an error.
impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        let code = match &error {
            Error::NotAllowed(NotAllowed::Login) => {
                let text = "WRONGPASS invalid username-password pair or user is disabled.";
                return Self::Refused(text.into());
            }
            Error::NotAllowed(NotAllowed::Forbidden { .. }) => "NOPERM",
            Error::NoCapacity(Space::Memory { .. }) => "OOM",
            Error::NoCapacity(Space::Disk) | Error::TooFewVoters { .. } => "MISCONF",
            error if error.status() == 503 && error.outcome() == WriteOutcome::NotApplied => {
                return Self::Unavailable(error.to_string());
            }
            Error::OutcomeUnknown { .. } => return Self::OutcomeUnknown(error.to_string()),
            _ => "ERR",
        };
        Self::Refused(format!("{code} {error}"))
    }
}

impl From<Error> for Abort {
    fn from(error: Error) -> Self {
        CommandError::from(error).into()
    }
}
