//! The result of a client's write.
//!
//! The encoding of these types is part of the formats of logs and snapshots.

use std::sync::Arc;

use bytes::Bytes;
use keyspace::encoding::bounded::bounded;
use keyspace::redis::error::Abort;
use keyspace::redis::reply::Reply;
use sagedb_base::limits::{PIPELINE_UNITS_MAX, RESULT_OVERHEAD_BYTES};
use sagedb_types::clock::TimestampMs;
use sagedb_types::error::Decline;
use sagedb_types::ids::Index;
use sagedb_types::kv::txn::{OpResult, TxnOutcome};
use sagedb_types::kv::write::KeyWritten;
use serde::{Deserialize, Serialize};

/// A client's write that a group has executed or declined. The group remembers the result for
/// writes that may be sent again.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Applied {
    /// The entry of the write.
    pub index: Index,
    /// The leader's wall clock when it accepted the write.
    pub ts: TimestampMs,
    /// The result.
    pub result: Result<Output, Decline>,
}

/// What a client's write returns.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Output {
    /// One key was written.
    Written(KeyWritten),
    /// A transaction or batch was executed.
    Txn(Arc<TxnOutcome>),
    /// Keys of a span were deleted; or none, if only versions were raised.
    Deleted {
        /// The number of keys.
        keys: u32,
        /// Whether the span still has keys.
        more: bool,
    },
    /// The replies to the first units of a Redis pipeline. The others were not executed.
    Replies(Arc<Vec<Reply>>),
    /// This many units of a Redis pipeline were executed, but their replies were not remembered.
    RepliesLost(usize),
    /// The first unit of a Redis pipeline was rolled back, and no other was executed.
    Aborted(Box<Abort>),
    /// A message of a cross-shard transaction was executed, and has no result.
    Done,
    /// Replaces a result that its coordinator has acknowledged. It occurs only in the state, never
    /// in a reply. Since version 4.
    Acknowledged,
    /// Keys of a span were deleted, and the rest of the span begins here. Since version 7.
    DeletedUpTo {
        /// The number of keys.
        keys: u32,
        /// The lower limit of the rest.
        next: Bytes,
    },
}

/// The output of one kind of write.
pub trait FromOutput: Sized {
    /// `None` for the output of another kind.
    fn from_output(output: Output) -> Option<Self>;
}

impl FromOutput for KeyWritten {
    fn from_output(output: Output) -> Option<Self> {
        if let Output::Written(written) = output { Some(written) } else { None }
    }
}

impl FromOutput for Arc<TxnOutcome> {
    fn from_output(output: Output) -> Option<Self> {
        if let Output::Txn(outcome) = output { Some(outcome) } else { None }
    }
}

/// See [`Output::Deleted`].
pub struct SpanProgress {
    /// The number of keys.
    pub keys: u32,
    /// Whether keys are left.
    pub more: bool,
    /// Where they begin, if the group has said so.
    pub next: Option<Bytes>,
}

impl FromOutput for SpanProgress {
    fn from_output(output: Output) -> Option<Self> {
        match output {
            Output::Deleted { keys, more } => Some(Self { keys, more, next: None }),
            Output::DeletedUpTo { keys, next } => Some(Self { keys, more: true, next: Some(next) }),
            _ => None,
        }
    }
}

/// The output of a Redis pipeline.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PipelineReply {
    /// See [`Output::Replies`].
    Replies(#[serde(deserialize_with = "bounded::<_, _, PIPELINE_UNITS_MAX>")] Vec<Reply>),
    /// See [`Output::RepliesLost`].
    RepliesLost(usize),
    /// See [`Output::Aborted`].
    Aborted(Box<Abort>),
}

impl PipelineReply {
    /// The memory of the replies, in bytes.
    pub fn held_bytes(&self) -> usize {
        match self {
            Self::Replies(replies) => replies.iter().map(Reply::held_bytes).sum(),
            Self::RepliesLost(_) | Self::Aborted(_) => 0,
        }
    }
}

impl FromOutput for PipelineReply {
    fn from_output(output: Output) -> Option<Self> {
        match output {
            Output::Replies(replies) if !replies.is_empty() => {
                Some(Self::Replies(Arc::unwrap_or_clone(replies)))
            }
            Output::RepliesLost(executed) => Some(Self::RepliesLost(executed)),
            Output::Aborted(abort) => Some(Self::Aborted(abort)),
            _ => None,
        }
    }
}

/// How many voters have a write on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Acks {
    /// The voters that are known to have it.
    pub acks: u32,
    /// The voters that the reply had to wait for: `max(majority, --quorum)`.
    pub quorum: u32,
}

impl Applied {
    /// The memory that remembering this result takes beyond a fixed size, in bytes.
    pub fn bytes(&self) -> u64 {
        self.result.as_ref().map_or(0, Output::bytes)
    }
}

impl Output {
    /// The memory that it takes beyond a fixed size, in bytes.
    pub fn bytes(&self) -> u64 {
        match self {
            Self::Txn(outcome) => {
                let positions = outcome.elsewhere.len() as u64 * RESULT_OVERHEAD_BYTES;
                outcome.results.iter().map(bytes).sum::<u64>() + positions
            }
            Self::Replies(replies) => replies.iter().map(Reply::held_bytes).sum::<usize>() as u64,
            Self::Aborted(abort) => abort.to_string().len() as u64,
            Self::DeletedUpTo { next, .. } => next.len() as u64,
            Self::Written(_)
            | Self::Deleted { .. }
            | Self::RepliesLost(_)
            | Self::Done
            | Self::Acknowledged => 0,
        }
    }
}

fn bytes(result: &OpResult) -> u64 {
    let value = result.item().map_or(0, |item| item.value.data.len() as u64);
    RESULT_OVERHEAD_BYTES + value
}
