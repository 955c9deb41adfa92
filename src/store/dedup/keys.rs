//! Idempotency keys of clients: the result of each write with a key, for at least ten minutes, or
//! for one minute if there are very many.
//!
//! Time is the group's time. The newest [`IDEMPOTENCY_KEYS_SPARED`] keys stay at any age, so that a
//! clock far ahead does not make the group forget recent writes. Writes remove
//! older keys, a few at a time.

use std::time::Duration;

use imbl::{OrdMap, OrdSet};
use keyspace::invariants::subtract;
use sagedb_base::invariant;
use sagedb_base::limits::{
    IDEMPOTENCY_KEPT, IDEMPOTENCY_KEPT_MIN, IDEMPOTENCY_KEYS_MAX, IDEMPOTENCY_KEYS_SPARED,
    MOVED_ITEMS_MAX, TXN_KEYS_MAX,
};
use sagedb_protocol::command::{ClientWrite, Outcome};
use sagedb_protocol::moves::{KeyedWrite, KeyedWriteId};
use sagedb_types::clock::TimestampMs;
use sagedb_types::codec;
use sagedb_types::error::Decline;
use sagedb_types::kv::write_id::IdempotencyKey;
use xxhash_rust::xxh3::xxh3_64;

use super::Remembered;
use crate::store::digest::{HashSum, hash_of};

/// The most expired idempotency keys that one write removes. It is more than one, so that their
/// number shrinks.
const IDEMPOTENCY_KEYS_PURGED: usize = 8;

/// With this many keys, a group accepts no more from other groups.
const KEYS_WITH_MOVED_MAX: usize = 2 * IDEMPOTENCY_KEYS_MAX;

/// The hash that recognises a write: XXH3 of its encoding. The hash is part of the replicated
/// state, so it must never change.
pub(crate) fn hash_of_write(write: &ClientWrite) -> u64 {
    xxh3_64(&codec::encode(write))
}

/// The keys that a group remembers.
#[derive(Clone, PartialEq, Debug, Default)]
pub(in crate::store) struct IdempotencyKeys {
    kept: OrdMap<IdempotencyKey, KeyedWrite>,
    by_age: OrdSet<(TimestampMs, IdempotencyKey)>,
    /// The memory that the results take beyond a fixed size, in bytes.
    bytes: u64,
    hash: HashSum,
}

impl IdempotencyKeys {
    /// The outcome of a write at the time `now`; `None` if it is new.
    pub(super) fn look_up(&self, named: &KeyedWriteId, now: TimestampMs) -> Option<Outcome> {
        let Some(kept) = self.kept.get(&named.key) else {
            // A new key needs capacity, or an old key that may be evicted for it.
            if self.kept.len() < IDEMPOTENCY_KEYS_MAX {
                return None;
            }
            return match self.by_age.get_min() {
                Some((since, _)) if is_old(*since, IDEMPOTENCY_KEPT_MIN, now) => None,
                Some(_) | None => Some(Outcome::KeysFull),
            };
        };

        // A retry gets the stored result. A different request must not use the same key.
        if kept.named.write == named.write && kept.named.batch == named.batch {
            return Some(Outcome::Applied(kept.applied.clone()));
        }
        if named.batch.is_none() || kept.named.batch != named.batch {
            return Some(Outcome::Declined(Decline::IdempotencyKeyReused));
        }

        // Keys have moved, so the same batch is now split differently. This sub-batch is new if it
        // shares no key with those already executed.
        let may_overlap =
            kept.named.tokens.is_empty() || !kept.named.tokens.is_disjoint(&named.tokens);
        if may_overlap { Some(Outcome::Declined(Decline::Regrouped)) } else { None }
    }

    /// Evicts some of the keys that have expired at `now`. The retention period is shorter if there
    /// are too many.
    pub(super) fn purge(&mut self, now: TimestampMs) {
        let is_full = self.kept.len() >= IDEMPOTENCY_KEYS_MAX;
        let retention = if is_full { IDEMPOTENCY_KEPT_MIN } else { IDEMPOTENCY_KEPT };

        for _ in 0..IDEMPOTENCY_KEYS_PURGED {
            if self.kept.len() <= IDEMPOTENCY_KEYS_SPARED {
                return;
            }
            match self.by_age.get_min().cloned() {
                Some((since, key)) if is_old(since, retention, now) => self.remove(&key),
                Some(_) | None => return,
            }
        }
    }

    /// Remembers the result of a write.
    pub(super) fn keep(&mut self, kept: KeyedWrite) {
        self.remove(&kept.named.key);
        self.hash.add(hash_of(&kept));
        self.bytes += kept.bytes();
        self.by_age.insert((kept.since, kept.named.key.clone()));
        self.kept.insert(kept.named.key.clone(), kept);

        let kept = self.kept.len();
        let indexed = self.by_age.len();
        invariant!(kept == indexed, "{kept} idempotency keys, but {indexed} in the index by age");
    }

    /// Forgets the tokens of all records, because the partitioner changes. A record without tokens
    /// is copied with every range that moves.
    pub(in crate::store) fn forget_tokens(&mut self) {
        for (_, mut kept) in self.kept.clone() {
            kept.named.tokens.clear();
            self.keep(kept);
        }
    }

    /// Records a write, merged with what is known about other sub-batches of the same batch.
    pub(super) fn add(&mut self, mut new: KeyedWrite) {
        if let Some(kept) = self.kept.get(&new.named.key) {
            let is_other = new.named.batch.is_none() || kept.named.batch != new.named.batch;
            if is_other || kept.named == new.named {
                return;
            }

            // An empty set means that the tokens are unknown. Then their union is unknown, too.
            if kept.named.tokens.is_empty() || new.named.tokens.is_empty() {
                new.named.tokens.clear();
            } else {
                let tokens = kept.named.tokens.union(&new.named.tokens);
                new.named.tokens = tokens.copied().take(TXN_KEYS_MAX).collect();
            }

            // The merged record stands for several writes, so it has no single hash or result.
            new.named.write = None;
            new.since = new.since.max(kept.since);
            new.applied.result = Err(Decline::AnswerNotKept);
        }
        self.keep(new);
    }

    /// The memory that the results take beyond a fixed size, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// All records.
    pub(super) fn remembered(&self) -> impl Iterator<Item = Remembered> + '_ {
        self.kept.values().cloned().map(Remembered::Key)
    }

    /// All records, by their keys.
    pub(super) fn all(&self) -> &OrdMap<IdempotencyKey, KeyedWrite> {
        &self.kept
    }

    /// The number of records.
    pub(super) fn count(&self) -> u64 {
        self.kept.len() as u64
    }

    /// The hash of all records.
    pub(super) fn hash(&self) -> u64 {
        self.hash.get()
    }

    /// Restores a record.
    pub(super) fn restore(&mut self, kept: KeyedWrite) -> Result<(), &'static str> {
        // A move checks the limit before each part, so the table may exceed the limit by one part.
        if self.kept.len() >= KEYS_WITH_MOVED_MAX + MOVED_ITEMS_MAX {
            return Err("too many idempotency keys");
        }
        if self.kept.contains_key(&kept.named.key) {
            return Err("an idempotency key occurs twice");
        }

        self.keep(kept);
        Ok(())
    }

    /// Whether the table is too full even for keys that another group hands over.
    pub(super) fn is_full(&self) -> bool {
        self.kept.len() >= KEYS_WITH_MOVED_MAX
    }

    fn remove(&mut self, key: &IdempotencyKey) {
        let Some(kept) = self.kept.remove(key) else { return };
        self.hash.remove(hash_of(&kept));
        self.bytes = subtract(self.bytes, kept.bytes());
        self.by_age.remove(&(kept.since, kept.named.key));
    }
}

fn is_old(since: TimestampMs, retention: Duration, now: TimestampMs) -> bool {
    let retention_ms = u64::try_from(retention.as_millis()).unwrap_or(u64::MAX);
    since.saturating_add(retention_ms) < now
}
