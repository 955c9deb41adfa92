//! Several operations in one request: a transaction, which is atomic, or a batch, whose operations
//! succeed or fail independently. In one group, each is one log entry.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize};

use crate::clock::TimestampMs;
use crate::item::{Item, Version};
use crate::key::Key;
use crate::kv::consistency::GroupIndex;
use crate::kv::write::{KeyWritten, Write};
use crate::limits::{GROUPS_MAX, TXN_OPS_MAX};
use crate::value::Value;
use keyspace::encoding::bounded::bounded;

pub use crate::kv::op_error::OpError;

/// A transaction or batch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Txn {
    /// Executes each operation independently, in this order, with no other write in between.
    Batch {
        /// The operations. They are shared, because each layer that may retry keeps a copy.
        #[serde(deserialize_with = "shared_ops")]
        ops: Arc<[Op]>,
    },
    /// Atomically executes `then` if all of `compare` holds, else `otherwise`.
    Atomic {
        /// The comparisons.
        #[serde(deserialize_with = "bounded::<_, _, TXN_OPS_MAX>")]
        compare: Vec<Compare>,
        /// The operations if all comparisons hold.
        #[serde(deserialize_with = "bounded::<_, _, TXN_OPS_MAX>")]
        then: Vec<Op>,
        /// The operations if one does not.
        #[serde(deserialize_with = "bounded::<_, _, TXN_OPS_MAX>")]
        otherwise: Vec<Op>,
    },
}

fn shared_ops<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<[Op]>, D::Error> {
    bounded::<_, Vec<Op>, TXN_OPS_MAX>(deserializer).map(Arc::from)
}

/// A comparison of one key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Compare {
    /// The key.
    pub key: Key,
    /// The condition.
    pub predicate: Predicate,
}

/// A condition on a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Predicate {
    /// The key has this version; 0 means that it has no value.
    Version(Version),
    /// The key has a value (`true`) or has none (`false`).
    Exists(bool),
    /// The key has this value. White space in JSON does not count.
    Value(Value),
    /// The key holds an integer of at least this. Without a value it counts as 0.
    Min(i64),
    /// The key holds an integer of at most this. Without a value it counts as 0.
    Max(i64),
}

/// One operation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Op {
    /// Reads a key, after all operations before this one.
    Get {
        /// The key.
        key: Key,
    },
    /// Writes a key.
    Write {
        /// The key.
        key: Key,
        /// The change.
        write: Write,
    },
    /// Reads the members of a sorted set with the highest scores, as a JSON value.
    Top {
        /// The key.
        key: Key,
        /// The most members.
        count: u32,
    },
}

/// The result of one operation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OpResult {
    /// The value that a key has, if it has one.
    Read(Option<Item>),
    /// A key was written.
    Written(KeyWritten),
    /// The operation failed and changed nothing.
    Failed(OpError),
}

/// Why a write or transaction failed. Nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Failure {
    /// The reason.
    pub error: OpError,
    /// The condition or operation of a transaction that failed.
    pub position: Option<TxnPosition>,
}

impl From<OpError> for Failure {
    fn from(error: OpError) -> Self {
        Self { error, position: None }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.position {
            Some(position) => write!(f, "{position}: {}", self.error),
            None => self.error.fmt(f),
        }
    }
}

/// The position of a condition or operation in the body of a transaction, such as `then[3]`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TxnPosition {
    /// A condition.
    If(u16),
    /// An operation for the case that all conditions hold.
    Then(u16),
    /// An operation for the case that one does not.
    Else(u16),
}

impl fmt::Display for TxnPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::If(number) => write!(f, "if[{number}]"),
            Self::Then(number) => write!(f, "then[{number}]"),
            Self::Else(number) => write!(f, "else[{number}]"),
        }
    }
}

/// The result of a transaction or batch.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TxnOutcome {
    /// The group's time. Keys expire by it.
    pub now: TimestampMs,
    /// Whether all comparisons held; always true for a batch.
    pub succeeded: bool,
    /// The result of each operation, in order.
    #[serde(deserialize_with = "bounded::<_, _, TXN_OPS_MAX>")]
    pub results: Vec<OpResult>,
    /// The positions of the other groups that have taken part.
    #[serde(deserialize_with = "bounded::<_, _, GROUPS_MAX>")]
    pub elsewhere: Vec<GroupIndex>,
}

impl Txn {
    /// The keys of all comparisons and operations; a key may occur several times.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let (compare, lists): (&[Compare], [&[Op]; 2]) = match self {
            Self::Batch { ops } => (&[], [ops, &[]]),
            Self::Atomic { compare, then, otherwise } => (compare, [then, otherwise]),
        };
        let compared = compare.iter().map(|compare| &compare.key);
        compared.chain(lists.into_iter().flatten().map(Op::key))
    }

    /// The operations that write.
    pub fn writes(&self) -> impl Iterator<Item = (&Key, &Write)> {
        let lists: [&[Op]; 2] = match self {
            Self::Batch { ops } => [ops, &[]],
            Self::Atomic { then, otherwise, .. } => [then, otherwise],
        };
        lists.into_iter().flatten().filter_map(|op| match op {
            Op::Write { key, write } => Some((key, write)),
            Op::Get { .. } | Op::Top { .. } => None,
        })
    }

    /// Whether neither branch writes.
    pub fn only_reads(&self) -> bool {
        self.writes().next().is_none()
    }
}

impl OpResult {
    /// The item that was read, if there is one.
    pub fn item(&self) -> Option<&Item> {
        match self {
            Self::Read(item) => item.as_ref(),
            Self::Written(_) | Self::Failed(_) => None,
        }
    }
}

impl Op {
    /// Whether the operation changes nothing.
    pub fn only_reads(&self) -> bool {
        !matches!(self, Self::Write { .. })
    }

    /// A write.
    pub fn write(key: Key, write: Write) -> Self {
        Self::Write { key, write }
    }

    /// The operation's key.
    pub fn key(&self) -> &Key {
        match self {
            Self::Get { key } | Self::Top { key, .. } | Self::Write { key, .. } => key,
        }
    }
}

impl Predicate {
    /// Whether this holds for a key with this item, or without a value.
    pub fn holds(&self, item: Option<&Item>) -> bool {
        let integer = || item.map_or(Some(0), |item| item.value.as_integer());
        match self {
            Self::Min(min) => integer().is_some_and(|integer| integer >= *min),
            Self::Max(max) => integer().is_some_and(|integer| integer <= *max),
            Self::Version(version) => item.map_or(0, |item| item.version) == *version,
            Self::Exists(exists) => item.is_some() == *exists,
            Self::Value(value) => item.is_some_and(|item| item.value.is_same(value)),
        }
    }
}
