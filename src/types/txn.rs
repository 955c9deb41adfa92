//! Several operations in one request: a transaction, which happens as a whole or not at all, or a
//! batch, whose operations succeed or fail one by one. In one group, each is one entry of the log.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::bounded::bounded;
use crate::types::clock::TimestampMs;
use crate::types::consistency::GroupIndex;
use crate::types::elements::Part;
use crate::types::item::{Item, Version};
use crate::types::key::Key;
use crate::types::limits::{ATOMIC_OPS_MAX, GROUPS_MAX, TXN_OPS_MAX};
use crate::types::value::Value;
use crate::types::write::{KeyWritten, Write};

pub use crate::types::op_error::OpError;

/// A transaction or batch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Txn {
    /// Carries out each operation as if it were alone, in this order, with no other write in
    /// between.
    Batch {
        /// The operations.
        #[serde(deserialize_with = "bounded::<_, _, TXN_OPS_MAX>")]
        ops: Vec<Op>,
    },
    /// Carries out `then` if all of `compare` holds, else `otherwise`: all operations or none.
    Atomic {
        /// The comparisons.
        #[serde(deserialize_with = "bounded::<_, _, ATOMIC_OPS_MAX>")]
        compare: Vec<Compare>,
        /// The operations if all comparisons hold.
        #[serde(deserialize_with = "bounded::<_, _, ATOMIC_OPS_MAX>")]
        then: Vec<Op>,
        /// The operations if one does not.
        #[serde(deserialize_with = "bounded::<_, _, ATOMIC_OPS_MAX>")]
        otherwise: Vec<Op>,
    },
}

/// The name of a reservation, chosen at random: for up to a second, the leader lets only the
/// transaction with this name write the keys.
pub type Reservation = u64;

/// A comparison of one key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Compare {
    /// The key.
    pub key: Key,
    /// What must hold.
    pub holds: Holds,
}

/// What must hold of a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Holds {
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
    /// The key has a value that expires (`true`) or that does not (`false`).
    Expires(bool),
    /// The key has this version, 0 without a value, and expires at this time. With [`ABSENT`] as
    /// the time, it has not had a value since a delete would have returned this version.
    Unchanged(Version, Option<TimestampMs>),
    /// The key has no elements: no value, or one of another kind.
    NoElements,
    /// The same as [`Holds::Unchanged`], for a client that has reserved the key.
    Reserved(Version, Option<TimestampMs>, Reservation),
}

/// See [`Holds::Unchanged`].
pub const ABSENT: Option<TimestampMs> = Some(0);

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
        /// What must hold of the key. Otherwise, the operation does nothing.
        only_if: Option<Holds>,
        /// The change.
        write: Write,
    },
    /// Reads some elements of a key.
    GetPart {
        /// The key.
        key: Key,
        /// The elements.
        part: Part,
    },
    /// Reads some elements of a key as they would be after some writes, which don't take effect.
    Try {
        /// The key.
        key: Key,
        /// The writes.
        #[serde(deserialize_with = "bounded::<_, _, TXN_OPS_MAX>")]
        writes: Vec<Write>,
        /// The elements.
        part: Part,
    },
}

/// The result of one operation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OpResult {
    /// The value that a key has, if it has one.
    Read(Option<Item>),
    /// A key was written.
    Written(KeyWritten),
    /// The condition of the operation did not hold, so it changed nothing.
    Unmet,
    /// The operation was not possible and changed nothing.
    Failed(OpError),
    /// What writes would do that were only tried.
    Tried(Box<Tried>),
}

/// The result of [`Op::Try`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Tried {
    /// The version of the key before the writes; 0 without a value.
    pub before: Version,
    /// The result of the last write.
    pub written: Option<KeyWritten>,
    /// The value that the key would have, with the elements that were asked for.
    pub item: Option<Item>,
}

/// Why a write or transaction was not possible. Nothing changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Failure {
    /// The reason.
    pub error: OpError,
    /// The condition or operation of a transaction that was not possible.
    pub place: Option<TxnPlace>,
}

impl From<OpError> for Failure {
    fn from(error: OpError) -> Self {
        Self { error, place: None }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.place {
            Some(place) => write!(f, "{place}: {}", self.error),
            None => self.error.fmt(f),
        }
    }
}

/// The place of a condition or operation in the body of a transaction, such as `then[3]`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TxnPlace {
    /// A condition.
    If(u16),
    /// An operation for the case that all conditions hold.
    Then(u16),
    /// An operation for the case that one does not.
    Else(u16),
}

impl fmt::Display for TxnPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::If(number) => write!(f, "if[{number}]"),
            Self::Then(number) => write!(f, "then[{number}]"),
            Self::Else(number) => write!(f, "else[{number}]"),
        }
    }
}

/// The result of a transaction or batch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TxnOutcome {
    /// The group's time. Keys expire by it.
    pub now: TimestampMs,
    /// Whether all comparisons held; always true for a batch.
    pub succeeded: bool,
    /// The result of each operation, in order.
    #[serde(deserialize_with = "bounded::<_, _, ATOMIC_OPS_MAX>")]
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
            Op::Write { key, write, .. } => Some((key, write)),
            Op::Get { .. } | Op::GetPart { .. } | Op::Try { .. } => None,
        })
    }

    /// Whether the transaction contains values, so that its entry may be large.
    pub fn carries_values(&self) -> bool {
        let compared = match self {
            Self::Batch { .. } => &[][..],
            Self::Atomic { compare, .. } => compare,
        };
        let with_value = compared.iter().any(|compare| matches!(compare.holds, Holds::Value(_)));
        with_value || self.writes().any(|(_, write)| write.carries_value())
    }

    /// Whether neither branch writes.
    pub fn only_reads(&self) -> bool {
        self.writes().next().is_none()
    }

    /// Whether a comparison depends on whether a key has had a value.
    pub fn knows_absent(&self) -> bool {
        let Self::Atomic { compare, .. } = self else { return false };
        compare.iter().any(|Compare { holds, .. }| {
            matches!(holds, Holds::Unchanged(_, ABSENT) | Holds::Reserved(_, ABSENT, _))
        })
    }

    /// The reservation that the transaction uses.
    pub fn reservation(&self) -> Option<Reservation> {
        let Self::Atomic { compare, .. } = self else { return None };
        compare.iter().find_map(|compare| compare.holds.reservation())
    }
}

impl OpResult {
    /// The item that was read, if there is one.
    pub fn item(&self) -> Option<&Item> {
        match self {
            Self::Read(item) => item.as_ref(),
            Self::Tried(tried) => tried.item.as_ref(),
            Self::Written(_) | Self::Unmet | Self::Failed(_) => None,
        }
    }
}

impl Op {
    /// Whether the operation changes nothing.
    pub fn only_reads(&self) -> bool {
        !matches!(self, Self::Write { .. })
    }

    /// A write without a condition.
    pub fn write(key: Key, write: Write) -> Self {
        Self::Write { key, only_if: None, write }
    }

    /// The operation's key.
    pub fn key(&self) -> &Key {
        match self {
            Self::Get { key }
            | Self::GetPart { key, .. }
            | Self::Try { key, .. }
            | Self::Write { key, .. } => key,
        }
    }
}

impl Holds {
    /// The reservation that the comparison names.
    pub fn reservation(&self) -> Option<Reservation> {
        if let Self::Reserved(_, _, reservation) = self { Some(*reservation) } else { None }
    }

    /// Whether this holds for a key with this item, or without a value.
    pub fn of(&self, item: Option<&Item>) -> bool {
        let integer = || item.map_or(Some(0), |item| item.value.as_integer());
        match self {
            Self::Min(min) => integer().is_some_and(|integer| integer >= *min),
            Self::Max(max) => integer().is_some_and(|integer| integer <= *max),
            Self::Version(version) => item.map_or(0, |item| item.version) == *version,
            Self::Exists(exists) => item.is_some() == *exists,
            Self::Expires(expires) => {
                item.is_some_and(|item| item.expires.at().is_some() == *expires)
            }
            Self::Unchanged(version, expires) | Self::Reserved(version, expires, _) => {
                let held = item.map_or((0, None), |item| (item.version, item.expires.at()));
                held == (*version, *expires)
            }
            Self::Value(value) => item.is_some_and(|item| item.value.is_same(value)),
            Self::NoElements => item.is_none_or(|item| item.value.as_elements().is_none()),
        }
    }
}
