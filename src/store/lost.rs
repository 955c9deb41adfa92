//! What a state lacks that was salvaged from a corrupt snapshot.
//!
//! The log has effects, and some of them build on the old value. For example, `RPUSH jobs c` on the
//! lost list `a b` would create the list `c`, which has never existed. So a lost key stays lost
//! until an effect replaces or deletes it, and a copy of a lost key is lost, too.
//!
//! The names of the keys in a corrupt block are unknown. But a snapshot is sorted, so they lie
//! between two intact keys. Every key in such a range counts as lost.

use std::collections::BTreeSet;

use keyspace::Effect;
use keyspace::chunk::Chunk;
use keyspace::effect::EffectOp;
use keyspace::event::KeyEvent;
use keyspace::redis::names;
use sagedb_types::key::Key;

/// The losses of a salvaged state.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Lost {
    /// The ranges of keys that were in corrupt blocks.
    pub(crate) ranges: Vec<LostRange>,
    /// The number of keys that the snapshot has lost; `None` if its header is lost, too.
    pub(crate) count: Option<u64>,
    /// The lost keys whose names are known: from their intact chunks, or from the log.
    pub(crate) named: BTreeSet<Key>,
    /// The number of lost records of open cross-shard transactions; at least 1 if it is unknown.
    pub(crate) txns: u64,
    /// Whether the log may build on values that the state lacks, outside of the ranges, too. Then
    /// every key counts as lost as soon as an effect builds on it.
    pub(crate) suspects_all: bool,
    /// The keys that would count as lost, but that the log has replaced or deleted.
    replaced: BTreeSet<Key>,
    /// The databases in which it has deleted all keys.
    flushed: BTreeSet<u8>,
}

/// The keys between two intact keys, without these. `None` means no limit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LostRange {
    pub(crate) after: Option<Key>,
    pub(crate) before: Option<Key>,
}

impl LostRange {
    pub(crate) fn contains(&self, key: &Key) -> bool {
        self.after.as_ref().is_none_or(|after| after < key)
            && self.before.as_ref().is_none_or(|before| key < before)
    }
}

impl Lost {
    /// Whether the header of the snapshot is lost, and with it the users and the ring.
    pub(crate) fn lacks_header(&self) -> bool {
        self.count.is_none()
    }

    /// Whether the value of a key is unknown.
    pub(crate) fn contains(&self, key: &Key) -> bool {
        self.named.contains(key) || (self.is_suspect(key) && !self.replaced.contains(key))
    }

    /// Records an effect, and returns whether it may be applied. If not, its key is lost.
    pub(in crate::store) fn admit(&mut self, effect: &Effect) -> bool {
        // The replica may have kept this value, for a lock or an import that is lost.
        if self.suspects_all && effect.event == Some(KeyEvent::Expired) {
            self.replaced.remove(&effect.key);
            return true;
        }

        let is_known = match effect.op {
            EffectOp::Publish(_)
            | EffectOp::PublishAfter(..)
            | EffectOp::Notify
            | EffectOp::Flush { .. }
            | EffectOp::Catalog(_) => return true,
            EffectOp::Put { .. } | EffectOp::Restore(_) | EffectOp::Delete => true,
            // Only the write that creates a key can give it the version 1.
            EffectOp::Mutate(_) | EffectOp::Splice { .. } if effect.version == 1 => true,
            EffectOp::Mutate(_)
            | EffectOp::Splice { .. }
            | EffectOp::SetExpiry(_)
            | EffectOp::CopyFrom(_)
            | EffectOp::RestoreFrom { .. } => !self.contains(effect.input()),
        };
        self.record(&effect.key, is_known)
    }

    /// Records that all keys of a database are deleted, so that none of them is lost any more.
    pub(in crate::store) fn flush(&mut self, database: u8) {
        self.flushed.insert(database);
        self.named.retain(|key| names::database_of(key) != Some(database));
    }

    /// As [`Lost::admit`], for a chunk of a key that moves here from another group.
    pub(in crate::store) fn admit_chunk(&mut self, key: &Key, chunk: &Chunk) -> bool {
        let is_known = match chunk {
            Chunk::Delete | Chunk::Put(_) | Chunk::Begin(_) => true,
            Chunk::Mutate(_) | Chunk::End { .. } => !self.contains(key),
        };
        self.record(key, is_known)
    }

    fn record(&mut self, key: &Key, is_known: bool) -> bool {
        if !is_known {
            self.named.insert(key.clone());
            return false;
        }

        self.named.remove(key);
        if self.is_suspect(key) {
            self.replaced.insert(key.clone());
        }
        true
    }

    fn is_suspect(&self, key: &Key) -> bool {
        let is_flushed = names::database_of(key).is_some_and(|own| self.flushed.contains(&own));
        !is_flushed && (self.suspects_all || self.ranges.iter().any(|range| range.contains(key)))
    }
}
