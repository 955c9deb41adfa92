//! Effects: the unconditional changes that a request leaves in the log.
//!
//! [`Effect::apply`] changes both the leader's write set and the state of every replica, so they
//! can't disagree. The encoding of these types is part of the log's format.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::TimestampMs;
use crate::collections::{Collection, Mutation};
use crate::encoding::bounded::bounded;
use crate::event::KeyEvent;
use crate::item::{Expiry, Item, Version};
use crate::key::Key;
use crate::limits::{EFFECT_OVERHEAD_BYTES, VALUE_BYTES_MAX};
use crate::redis::names;
use crate::value::{Data, Rope, Value};

/// One change of one key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Effect {
    /// The key.
    pub key: Key,
    /// The change.
    pub op: EffectOp,
    /// The key's version afterwards; 0 for a message or a bare event.
    pub version: Version,
    /// The keyspace event that subscribers receive.
    pub event: Option<KeyEvent>,
}

/// What an [`Effect`] does.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EffectOp {
    /// Replaces the value.
    Put {
        /// The value.
        value: Value,
        /// When it expires.
        expires: Expiry,
    },
    /// Replaces the item with one from a backup, which keeps its time of writing.
    Restore(Box<Item>),
    /// Replaces the value and its expiry with those of another key, which are not logged again.
    CopyFrom(Key),
    /// Removes the key.
    Delete,
    /// Sets when the value expires.
    SetExpiry(Expiry),
    /// Overwrites a part of a string, which is created or padded with zeros as needed.
    Splice {
        /// The index of the first byte.
        offset: u32,
        /// The new bytes.
        data: Bytes,
    },
    /// Changes a collection, which is created if the key doesn't exist.
    Mutate(Mutation),
    /// Changes nothing, and hands a message to subscribers.
    Publish(Box<Message>),
    /// Changes nothing. The effect has only an event.
    Notify,
    /// Replaces the item with one from a backup, whose value was staged in another key.
    RestoreFrom {
        /// That key.
        source: Key,
        /// The time of writing.
        ts: TimestampMs,
        /// When the value expires.
        expires: Expiry,
    },
    /// As [`EffectOp::Publish`], but after the messages of its connection in other logs.
    PublishAfter(Box<Message>, Predecessors),
    /// Removes all keys of the database whose [lock](names::database_lock) is the
    /// effect's key. The effect's version is above all of theirs. Since version 7.
    Flush {
        /// About their number, for the listing of an archive.
        keys: u64,
    },
    /// Replaces the catalog of search indexes, unless the stored one is at least as new. The
    /// effect's version is that of the catalog. Since version 7.
    Catalog(Box<str>),
}

/// The most [`Predecessors`]: as many as a ring can have groups.
const PREDECESSORS_MAX: usize = 1024;
/// The longest encoding of one, in bytes.
const PREDECESSOR_BYTES: usize = 20;

/// An entry in the log of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogPosition {
    /// The id of the group.
    pub group: u64,
    /// The index of the entry.
    pub index: u64,
}

/// The last entry of each group that something must follow: a vector clock.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Predecessors(
    #[serde(deserialize_with = "bounded::<_, _, PREDECESSORS_MAX>")] pub Vec<LogPosition>,
);

impl Predecessors {
    /// One entry of one group.
    pub fn one(group: u64, index: u64) -> Self {
        Self(vec![LogPosition { group, index }])
    }

    /// Raises the position in one group. Beyond the limit, the least recent group is forgotten.
    pub fn advance(&mut self, position: LogPosition) {
        if self.0.iter().any(|known| known.group == position.group && known.index >= position.index)
        {
            return;
        }

        self.0.retain(|known| known.group != position.group);
        self.0.truncate(PREDECESSORS_MAX - 1);
        self.0.insert(0, position);
    }

    /// An upper bound on the memory and on the encoding of the positions, in bytes.
    pub fn bytes(&self) -> usize {
        self.0.len() * PREDECESSOR_BYTES
    }
}

/// A message to the subscribers of a channel.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Message {
    /// The name of the channel.
    pub channel: Bytes,
    /// The payload.
    pub data: Bytes,
    /// Whether it is for `SSUBSCRIBE`, whose channels have names of their own.
    pub is_sharded: bool,
}

impl EffectOp {
    /// Whether the key's item stays as it is.
    pub fn is_signal(&self) -> bool {
        matches!(self, Self::Publish(_) | Self::PublishAfter(..) | Self::Notify)
    }
}

impl Effect {
    /// What the effect counts for in the limit of a request, in bytes. Its encoding is not longer.
    pub fn bytes(&self) -> usize {
        let data = match &self.op {
            EffectOp::Put { value, .. } => value.data.len(),
            EffectOp::Restore(item) => item.value.data.len(),
            EffectOp::CopyFrom(source) | EffectOp::RestoreFrom { source, .. } => {
                source.as_bytes().len()
            }
            EffectOp::Splice { data, .. } => data.len(),
            EffectOp::Mutate(mutation) => mutation.bytes(),
            EffectOp::Publish(message) => message.channel.len() + message.data.len(),
            EffectOp::PublishAfter(message, after) => {
                message.channel.len() + message.data.len() + after.bytes()
            }
            EffectOp::Catalog(text) => text.len(),
            EffectOp::Delete
            | EffectOp::SetExpiry(_)
            | EffectOp::Notify
            | EffectOp::Flush { .. } => 0,
        };
        EFFECT_OVERHEAD_BYTES + self.key.as_bytes().len() + data
    }

    /// The database that it flushes, if it does.
    pub fn flushed(&self) -> Option<u8> {
        if let EffectOp::Flush { .. } = self.op { names::locked_database(&self.key) } else { None }
    }

    /// The key whose item [`Effect::apply`] takes: that of the effect, unless it copies another.
    pub fn input(&self) -> &Key {
        match &self.op {
            EffectOp::CopyFrom(source) | EffectOp::RestoreFrom { source, .. } => source,
            _ => &self.key,
        }
    }

    /// The item of the key after a request at time `ts`, given the item of [`Effect::input`].
    /// It never fails or panics, whatever the item is.
    pub fn apply(&self, input: Option<Item>, ts: TimestampMs) -> Option<Item> {
        let version = self.version;
        let new = |value, expires| Item { value, ts, version, expires };

        match &self.op {
            EffectOp::Put { value, expires } => Some(new(value.clone(), *expires)),
            EffectOp::Restore(item) => Some(Item { version, ..Item::clone(item) }),
            EffectOp::CopyFrom(_) => input.map(|item| new(item.value, item.expires)),
            &EffectOp::RestoreFrom { ts, expires, .. } => {
                input.map(|item| Item { ts, version, expires, ..item })
            }
            EffectOp::Delete => None,
            EffectOp::SetExpiry(expires) => {
                input.map(|item| Item { version, expires: *expires, ..item })
            }
            EffectOp::Splice { offset, data } => {
                let expires = input.as_ref().map_or(Expiry::NEVER, |item| item.expires);
                let mut string = match input.map(|item| item.value.data) {
                    Some(Data::String(string)) => string,
                    Some(Data::Collection(_)) | None => Rope::new(),
                };
                if *offset as usize + data.len() <= VALUE_BYTES_MAX {
                    string.splice(*offset as usize, data);
                }
                Some(new(Value::of_rope(string), expires))
            }
            EffectOp::Mutate(mutation) => {
                let empty = || Value::collection(Collection::new(mutation.kind()));
                let mut item = input.unwrap_or_else(|| new(empty(), Expiry::NEVER));
                self.mutate(&mut item, ts);
                Some(item)
            }
            EffectOp::Publish(_)
            | EffectOp::PublishAfter(..)
            | EffectOp::Notify
            | EffectOp::Flush { .. }
            | EffectOp::Catalog(_) => input,
        }
    }

    /// Applies an [`EffectOp::Mutate`] in place, so that a collection without other owners is not
    /// copied.
    pub fn mutate(&self, item: &mut Item, ts: TimestampMs) {
        if let (EffectOp::Mutate(mutation), Data::Collection(collection)) =
            (&self.op, &mut item.value.data)
        {
            Arc::make_mut(collection).apply(mutation);
            item.version = self.version;
            item.ts = ts;
        }
    }
}
