//! Moves of hash ranges, with their keys, from one group to another.
//!
//! The key `user:1` moves from group `north` to `south`. Later it should move on to `east`, but
//! that move fails. Each line is an entry in the log of one group:
//!
//! ```text
//! north 1  Write     user:1 = "old"
//! south 1  Begin     south copies the range of the key from north
//! south 2  Copy      part 0: user:1 = "old"
//! north 2  Write     user:1 = "new": north still serves the key
//! north 3  HandOver  north refuses the key from now on, and says that south gets it
//! south 3  Copy      part 1, the last one: user:1 = "new"; south serves the key from now on
//! north 4  Forget    south has all keys
//! north 5  Expire    deletes user:1
//!
//! east 1   Begin     east copies the range from south
//! east 2   Copy      part 0: user:1 = "new"
//! south 4  HandOver  no group serves the key
//! east 3   Abandon   the coordinator that carried the parts has died
//! south 5  TakeBack  south serves the key again
//! east 4   Expire    deletes the copy
//! ```
//!
//! The leader of the source proposes `HandOver`, and a coordinator proposes all other steps. Each
//! group validates a step against its state when it applies it. So steps may be delayed, duplicated
//! or lost: at most one group serves a key.
//!
//! The target's log decides whether a move succeeds: either the last `Copy` or `Abandon` comes
//! first. Only then does the source delete its keys, or take the ranges back. The target and the
//! index of its `Begin`, the field `started`, identify the move: `south 1` and `east 1`.
//!
//! `store::apply::moves` applies the steps. Its tests check this example, and every order in which
//! the steps can arrive.

pub mod replacement;

use std::collections::BTreeSet;

use keyspace::chunk::Chunk;
use keyspace::encoding::bounded::bounded;
use sagedb_base::limits::{GROUPS_MAX, MOVED_ITEMS_MAX, RANGES_MAX, TXN_KEYS_MAX};
use sagedb_types::clock::TimestampMs;
use sagedb_types::error::Error;
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::item::Version;
use sagedb_types::key::Key;
use sagedb_types::kv::write_id::IdempotencyKey;
use sagedb_types::ring::hash::{HashRange, Token};
use sagedb_types::ring::ranges;
use serde::{Deserialize, Serialize};

use crate::output::Applied;

/// A set of hash ranges: see [`ranges`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Ranges(#[serde(deserialize_with = "bounded::<_, _, RANGES_MAX>")] pub Vec<HashRange>);

/// One step of a move.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MoveStep {
    /// To the target: start to copy ranges.
    Begin {
        /// The source.
        source: GroupId,
        /// The ranges.
        ranges: Ranges,
    },
    /// To the target: the next part of the copy.
    Copy {
        /// The target's `Begin`.
        started: Index,
        /// The number of the part, counted from 0.
        number: u64,
        /// The part.
        copied: Box<Copied>,
    },
    /// To the target: end an incomplete copy.
    Abandon {
        /// The target's `Begin`.
        started: Index,
    },
    /// To the source: stop serving these ranges.
    HandOver {
        /// The target.
        target: GroupId,
        /// The target's `Begin`.
        started: Index,
        /// The ranges.
        ranges: Ranges,
    },
    /// To the source: the target has completed this move.
    Forget {
        /// The target.
        target: GroupId,
        /// The target's record of the move.
        taken: Taken,
    },
    /// To the source: the target has abandoned this move.
    TakeBack {
        /// The target.
        target: GroupId,
        /// The target's `Begin`.
        started: Index,
    },
}

/// A part of a copy: what the target changes to get closer to the state of the source.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Copied {
    /// Keys of the source, with their items or chunks of them.
    #[serde(deserialize_with = "bounded::<_, _, MOVED_ITEMS_MAX>")]
    pub chunks: Vec<(Key, Chunk)>,
    /// Writes with idempotency keys.
    #[serde(deserialize_with = "bounded::<_, _, MOVED_ITEMS_MAX>")]
    pub named: Vec<KeyedWrite>,
    /// The source's time.
    pub clock: TimestampMs,
    /// The source's `HandOver`, if it came before this part.
    pub handed_over: Option<Index>,
    /// Only in the last part.
    pub last: Option<LastPart>,
}

/// What the last part says about the source.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LastPart {
    /// The highest version of any key without a value.
    pub version_floor: Version,
    /// [`Moves::keys_since`] of the source.
    pub keys_since: Index,
}

impl Copied {
    /// Whether the part changes nothing.
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty() && self.named.is_empty() && self.last.is_none()
    }

    /// The number of keys that are complete after this part.
    pub fn keys(&self) -> u64 {
        self.chunks.iter().filter(|(_, chunk)| chunk.is_last()).count() as u64
    }
}

/// Identifies a write with an idempotency key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyedWriteId {
    /// The idempotency key.
    pub key: IdempotencyKey,
    /// The hash of the write. `None` if several groups had each applied a part of a batch, and the
    /// results are in one group now.
    pub write: Option<u64>,
    /// The tokens of its keys. Empty if the partitioner has changed since: then it may have any.
    #[serde(deserialize_with = "bounded::<_, _, TXN_KEYS_MAX>")]
    pub tokens: BTreeSet<Token>,
    /// If it is a part of a batch, the hash of the whole batch. Its other parts may be in other
    /// groups.
    pub batch: Option<u64>,
}

/// A write that a group remembers by its idempotency key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyedWrite {
    /// The write.
    pub named: KeyedWriteId,
    /// The group's time when the write was applied.
    pub since: TimestampMs,
    /// Its result.
    pub applied: Applied,
}

impl KeyedWrite {
    /// Whether a group that gets these ranges must remember the write.
    pub fn concerns(&self, ranges: &Ranges) -> bool {
        let tokens = &self.named.tokens;
        tokens.is_empty() || tokens.iter().any(|token| ranges::contains(&ranges.0, *token))
    }

    /// The memory that the write takes, in bytes.
    pub fn bytes(&self) -> u64 {
        self.applied.bytes() + size_of::<Token>() as u64 * self.named.tokens.len() as u64
    }
}

/// Asks the leader of the source for a copy. This is the first message of a stream, and each empty
/// message after it asks for the next part.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyRequest {
    /// The target.
    pub target: GroupId,
    /// The target's `Begin`.
    pub started: Index,
    /// The ranges.
    pub ranges: Ranges,
}

/// The next part, or an error, which ends the stream.
pub type CopyReply = Result<Copied, Error>;

/// The moves to and from a group, as its state records them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Moves {
    /// The copy that is not complete yet.
    pub incoming: Option<Incoming>,
    /// The last complete copy from each source.
    #[serde(deserialize_with = "bounded::<_, _, GROUPS_MAX>")]
    pub taken: Vec<Taken>,
    /// The entry with which the group last got keys while it had none; 0 if it has had keys from
    /// the start. Only the watches of 0.5.0 and earlier used it, but it is part of stored formats.
    pub keys_since: Index,
    /// The last entry that completed, abandoned or took back a move.
    pub last_ended_move: Index,
    /// The last move to each target.
    #[serde(deserialize_with = "bounded::<_, _, GROUPS_MAX>")]
    pub handed_over: Vec<HandedOver>,
    /// The ranges whose keys this group no longer needs. Each `Expire` deletes some of them.
    pub to_delete: Ranges,
    /// The last key that the scan for keys to delete has visited.
    pub deleted_up_to: Option<Key>,
    /// The last expired key that was looked at, and when it expired. Keys that the group does not
    /// serve stay in the map: the group that serves them reports their expiry to watchers.
    pub expired: Option<(TimestampMs, Key)>,
}

/// An incomplete copy, in the state of the target.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Incoming {
    /// The source.
    pub source: GroupId,
    /// The `Begin` of the copy.
    pub started: Index,
    /// The ranges.
    pub ranges: Ranges,
    /// The number of applied parts.
    pub parts: u64,
    /// The number of keys in them.
    pub keys: u64,
    /// The time of this group minus that of the source when the first part arrived, in
    /// milliseconds.
    pub ahead_ms: i64,
}

/// A complete copy, in the state of the target.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Taken {
    /// The source.
    pub source: GroupId,
    /// The `Begin` of the copy.
    pub started: Index,
    /// The `Copy` with the last part.
    pub completed: Index,
    /// [`Moves::keys_since`] when the copy was complete.
    pub keys_since: Index,
}

/// Ranges that a group has handed over, in the state of the source.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HandedOver {
    /// The target.
    pub target: GroupId,
    /// The target's `Begin`.
    pub started: Index,
    /// The ranges; empty once the move has ended.
    pub ranges: Ranges,
}

impl Moves {
    /// The ranges that the group does not serve, although it may have keys in them.
    fn hidden(&self) -> impl Iterator<Item = &Ranges> {
        let incoming = self.incoming.iter().map(|incoming| &incoming.ranges);
        let handed_over = self.handed_over.iter().map(|handed| &handed.ranges);
        let hidden = incoming.chain(handed_over).chain([&self.to_delete]);
        hidden.filter(|ranges| !ranges.0.is_empty())
    }

    /// Whether a move from this group has not ended.
    pub fn is_pending(&self) -> bool {
        self.handed_over.iter().any(|handed| !handed.ranges.0.is_empty())
    }

    /// Whether the group may have keys that it does not serve.
    pub fn is_hiding(&self) -> bool {
        self.hidden().next().is_some()
    }

    /// Whether keys with this token may be in the map although the group does not serve them.
    pub fn hide(&self, token: Token) -> bool {
        self.hidden().any(|hidden| ranges::contains(&hidden.0, token))
    }

    /// The group that gets `token` by a move that has not ended.
    pub fn successor(&self, token: Token) -> Option<GroupId> {
        let mut handed_over = self.handed_over.iter();
        let handed = handed_over.find(|handed| ranges::contains(&handed.ranges.0, token))?;
        Some(handed.target)
    }
}
