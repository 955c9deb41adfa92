//! Writes of one key: their conditions, and their results.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use std::fmt;

use crate::clock::TimestampMs;
use crate::ids::{GroupId, Index};
use crate::item::Version;
use crate::key::Key;
use crate::limits::CONDITION_VERSIONS_MAX;
use crate::value::Value;
use keyspace::collections::{PageBounds, Score};
use keyspace::encoding::bounded::bounded;

/// A write of one key, as a client asks for it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyWrite {
    /// The key.
    pub key: Key,
    /// The precondition of the write.
    pub condition: Option<Condition>,
    /// The change.
    pub write: Write,
}

impl KeyWrite {
    /// Puts a value without a condition or a time to live.
    pub fn put(key: Key, value: Value) -> Self {
        Self { key, condition: None, write: Write::Put { value, lifetime: Lifetime::Forever } }
    }

    /// Deletes the key without a condition.
    pub fn delete(key: Key) -> Self {
        Self { key, condition: None, write: Write::Delete }
    }
}

/// The precondition of a write.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Condition {
    /// The key has no value.
    Absent,
    /// The key has a value, of any version.
    Present,
    /// The key has a value of one of these versions.
    Version(#[serde(deserialize_with = "bounded::<_, _, CONDITION_VERSIONS_MAX>")] Vec<Version>),
}

impl Condition {
    /// Whether the condition holds for a key with this version, or without a value.
    pub fn holds(&self, version: Option<Version>) -> bool {
        match self {
            Self::Absent => version.is_none(),
            Self::Present => version.is_some(),
            Self::Version(accepted) => version.is_some_and(|version| accepted.contains(&version)),
        }
    }
}

/// A change of one key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Write {
    /// Sets the value.
    Put {
        /// The value.
        value: Value,
        /// When it expires.
        lifetime: Lifetime,
    },
    /// Removes the value.
    Delete,
    /// Sets a new time at which the value expires. The value and its version stay.
    Touch {
        /// When it expires.
        lifetime: Lifetime,
    },
    /// Adds to the integer that the key holds, or to 0 if it has no value. The time at which the
    /// value expires stays.
    Add {
        /// The number to add.
        by: i64,
        /// The time to live if the key has no value yet, in milliseconds.
        ttl_ms: Option<u64>,
    },
    /// Sets a value of a backup.
    Restore {
        /// The value.
        restored: Box<Restored>,
        /// Which value wins if the key has one.
        merge: Merge,
    },
    /// Adds to the score of a member of a sorted set, or to 0.
    AddScore {
        /// The member.
        member: Bytes,
        /// The number to add.
        by: Score,
    },
    /// As [`Write::Restore`], for a page that may only be joined with pages of the same source.
    /// Since version 7.
    RestorePage {
        /// The page.
        restored: Box<Restored>,
        /// Which value wins if the key has one.
        merge: Merge,
        /// Identifies the content of the backup.
        source: u64,
    },
}

/// When a value expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Lifetime {
    /// Never.
    Forever,
    /// This many milliseconds after the write.
    Ms(u64),
    /// When the key's old value would have expired; never if it has none. Since version 7.
    Keep,
}

impl From<Option<u64>> for Lifetime {
    /// A time to live in milliseconds; `None` for a value that does not expire.
    fn from(ttl_ms: Option<u64>) -> Self {
        ttl_ms.map_or(Self::Forever, Self::Ms)
    }
}

impl Write {
    /// The size of the value of a put, in bytes; 0 for other writes.
    pub fn put_bytes(&self) -> usize {
        if let Self::Put { value, .. } = self { value.data.len() } else { 0 }
    }

    /// The value of a backup that it sets, and which value wins.
    pub fn restored(&self) -> Option<(&Restored, Merge)> {
        match self {
            Self::Restore { restored, merge } | Self::RestorePage { restored, merge, .. } => {
                Some((restored, *merge))
            }
            _ => None,
        }
    }

    /// Whether the write can add data, so that it is refused if memory is full.
    pub fn grows(&self) -> bool {
        match self {
            Self::Put { .. }
            | Self::Restore { .. }
            | Self::RestorePage { .. }
            | Self::Add { .. }
            | Self::AddScore { .. } => true,
            Self::Delete | Self::Touch { .. } => false,
        }
    }
}

/// A value of a backup, with what is known about it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Restored {
    /// The value.
    pub value: Value,
    /// When it was written; now if that is not known.
    pub ts: Option<TimestampMs>,
    /// The version. The key gets a higher one if it has had this one.
    pub version: Option<Version>,
    /// The date at which the value expires. A value that has expired changes nothing.
    pub expires: Option<TimestampMs>,
    /// The time to live from now on, in milliseconds, instead of `expires`.
    pub ttl_ms: Option<u64>,
    /// If the value is a page of a large collection, which one. The key changes with the last.
    pub page: Option<PageBounds>,
}

/// Which value wins if a key has one and a backup has another.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Merge {
    /// The one in the cluster.
    Cluster,
    /// The one in the backup.
    File,
    /// The one that was written last.
    Newest,
    /// The one in the backup, which is the source of this move to the replacement of a lost group.
    /// Only that group accepts the write, and only until the move ends. Since version 6.
    Lost(MoveId),
}

/// Identifies a move of hash ranges.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MoveId {
    /// The group that gets them.
    pub target: GroupId,
    /// The entry with which it has begun the move.
    pub started: Index,
}

impl fmt::Display for MoveId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.target, self.started)
    }
}

impl MoveId {
    /// Parses what [`fmt::Display`] has written.
    pub fn parse(text: &str) -> Option<Self> {
        let (target, started) = text.split_once(':')?;
        Some(Self { target: target.parse().ok()?, started: started.parse().ok()? })
    }
}

/// The result of a write of one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyWritten {
    /// The key's version after the write.
    pub version: Version,
    /// Whether the key had a value before; after [`Write::Restore`], whether it has stayed as it
    /// was.
    pub existed: bool,
    /// The date at which the value expires.
    pub expires: Option<TimestampMs>,
    /// The new value of a counter. After [`Write::Restore`] of a page that needs further requests,
    /// the number of its mutations that remain.
    pub value: Option<i64>,
    /// The new score after [`Write::AddScore`].
    pub score: Option<Score>,
}
