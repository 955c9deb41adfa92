//! Idempotency keys of clients: the result of each write with a key, for at least ten minutes.
//!
//! Time is the group's time. The newest [`IDEMPOTENCY_KEYS_SPARED`] keys stay at any age, unless
//! their results are long, so that a clock far ahead does not make the group forget recent writes.
//! Later entries remove older keys, a few at a time. Only the leader limits the table, by refusing
//! new keys.
//!
//! Below [`KEEPS_ALL_LEVEL`], a table with [`IDEMPOTENCY_KEYS_ASSURED`] keys keeps them for only
//! one minute, and accepts twice that number from other groups.

use std::time::Duration;

use imbl::OrdSet;
use keyspace::invariants::subtract;
use sagedb_base::invariant;
use sagedb_base::limits::{
    IDEMPOTENCY_KEPT, IDEMPOTENCY_KEYS_ASSURED, IDEMPOTENCY_KEYS_SPARED, TXN_ANSWERS_BYTES_MAX,
    TXN_KEYS_MAX,
};
use sagedb_protocol::command::{ClientWrite, Outcome};
use sagedb_protocol::moves::{KeyedWrite, KeyedWriteId};
use sagedb_protocol::versions::KEYED_UNITS;
use sagedb_types::clock::TimestampMs;
use sagedb_types::codec;
use sagedb_types::error::Decline;
use sagedb_types::kv::write_id::IdempotencyKey;
use xxhash_rust::xxh3::xxh3_64;

use super::Remembered;
use crate::store::dedup::record::KeyRecord;
use crate::store::digest::HashSum;

/// The level from which a group keeps every key for [`IDEMPOTENCY_KEPT`].
const KEEPS_ALL_LEVEL: u8 = 7;
/// How long a full table keeps a key below that level.
pub(super) const KEPT_WHEN_FULL: Duration = Duration::from_secs(60);

/// The most expired keys that one write removes. It is more than one, so that their number shrinks.
pub(super) const PURGED_PER_WRITE: usize = 8;
/// The same for an entry that removes expired values.
const PURGED_PER_EXPIRY: usize = 1024;
/// How long the leader leaves the removal of an expired key to writes.
const PURGE_DELAY_MS: u64 = 10_000;

/// The hash that recognises a write: XXH3 of its encoding. The hash is part of the replicated
/// state, so it must never change.
pub(crate) fn hash_of_write(write: &ClientWrite) -> u64 {
    xxh3_64(&codec::encode(write))
}

/// The keys that a group remembers.
#[derive(Clone, PartialEq, Debug, Default)]
pub(in crate::store) struct IdempotencyKeys {
    kept: OrdSet<KeyRecord>,
    by_age: OrdSet<(TimestampMs, KeyRecord)>,
    /// The sum of [`KeyedWrite::bytes`].
    result_bytes: u64,
    /// The sum of [`KeyRecord::memory`].
    memory: u64,
    hash: HashSum,
}

impl IdempotencyKeys {
    /// The outcome of a write; `None` if it is new.
    pub(super) fn look_up(&self, named: &KeyedWriteId) -> Option<Outcome> {
        let kept = self.find(&named.key)?.decode();

        // A retry gets the stored result. A different request must not use the same key.
        if kept.named.write == named.write && kept.named.batch == named.batch {
            return Some(Outcome::Applied(kept.applied));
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

    /// Whether the table can take a new key at `now` and stay within `memory_max` bytes. Unless its
    /// results are long, the first [`IDEMPOTENCY_KEYS_ASSURED`] keys always fit, and so does one
    /// that replaces an expired key.
    pub(super) fn has_capacity(&self, level: u8, now: TimestampMs, memory_max: u64) -> bool {
        let is_assured = self.kept.len() < IDEMPOTENCY_KEYS_ASSURED
            || self.oldest_expiry(level).is_some_and(|at| at < now);
        (is_assured && !self.has_long_results(level))
            || (level >= KEEPS_ALL_LEVEL && self.memory < memory_max)
    }

    fn has_long_results(&self, level: u8) -> bool {
        level >= KEYED_UNITS && self.result_bytes > TXN_ANSWERS_BYTES_MAX
    }

    /// Whether all keys stay, even expired ones.
    fn is_spared(&self, level: u8) -> bool {
        self.kept.len() <= IDEMPOTENCY_KEYS_SPARED && !self.has_long_results(level)
    }

    /// Evicts up to `limit` of the keys that have expired at `now`.
    pub(super) fn purge(&mut self, level: u8, now: TimestampMs, limit: usize) {
        // The retention stays the same, even if the table ceases to be full meanwhile.
        let retention_ms = self.retention_ms(level);
        for _ in 0..limit {
            match self.by_age.get_min().cloned() {
                Some((since, record))
                    if !self.is_spared(level) && since.saturating_add(retention_ms) < now =>
                {
                    self.remove(&record);
                }
                Some(_) | None => return,
            }
        }
    }

    /// Frees the memory of expired keys, also if no more writes have a key.
    pub(in crate::store) fn expire(&mut self, level: u8, now: TimestampMs) {
        if level >= KEEPS_ALL_LEVEL {
            self.purge(level, now, PURGED_PER_EXPIRY);
        }
    }

    /// When the leader should propose an entry for [`Self::expire`].
    pub(super) fn next_purge(&self, level: u8) -> Option<TimestampMs> {
        if level < KEEPS_ALL_LEVEL || self.is_spared(level) {
            return None;
        }
        Some(self.oldest_expiry(level)?.saturating_add(PURGE_DELAY_MS))
    }

    fn oldest_expiry(&self, level: u8) -> Option<TimestampMs> {
        let (since, _) = self.by_age.get_min()?;
        Some(since.saturating_add(self.retention_ms(level)))
    }

    fn retention_ms(&self, level: u8) -> u64 {
        let is_full = level < KEEPS_ALL_LEVEL && self.kept.len() >= IDEMPOTENCY_KEYS_ASSURED;
        let retention = if is_full { KEPT_WHEN_FULL } else { IDEMPOTENCY_KEPT };
        retention.as_secs() * 1000
    }

    /// Remembers the result of a write.
    pub(super) fn keep(&mut self, kept: &KeyedWrite) {
        if let Some(earlier) = self.find(&kept.named.key).cloned() {
            self.remove(&earlier);
        }

        let record = KeyRecord::new(kept);
        self.hash.add(record.hash());
        self.result_bytes += kept.bytes();
        self.memory += record.memory();
        self.by_age.insert((kept.since, record.clone()));
        self.kept.insert(record);

        let kept = self.kept.len();
        let indexed = self.by_age.len();
        invariant!(kept == indexed, "{kept} idempotency keys, but {indexed} in the index by age");
    }

    /// Forgets the tokens of all records, because the partitioner changes. A record without tokens
    /// is copied with every range that moves.
    pub(in crate::store) fn forget_tokens(&mut self) {
        for record in self.kept.clone() {
            let mut kept = record.decode();
            kept.named.tokens.clear();
            self.keep(&kept);
        }
    }

    /// Records a write, merged with what is known about other sub-batches of the same batch.
    pub(super) fn add(&mut self, mut new: KeyedWrite) {
        if let Some(kept) = self.find(&new.named.key).map(KeyRecord::decode) {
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
        self.keep(&new);
    }

    /// The size of the results beyond a fixed one, in bytes.
    pub(super) fn result_bytes(&self) -> u64 {
        self.result_bytes
    }

    /// The memory of the table, in bytes.
    pub(super) fn memory(&self) -> u64 {
        self.memory
    }

    /// All records.
    pub(super) fn remembered(&self) -> impl Iterator<Item = Remembered> + '_ {
        self.kept.iter().map(|record| Remembered::Key(record.decode()))
    }

    /// All records, by their keys.
    pub(super) fn all(&self) -> &OrdSet<KeyRecord> {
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
    pub(super) fn restore(&mut self, kept: &KeyedWrite) -> Result<(), &'static str> {
        if self.find(&kept.named.key).is_some() {
            return Err("an idempotency key occurs twice");
        }
        self.keep(kept);
        Ok(())
    }

    /// Whether the table is too full even for keys that another group hands over.
    pub(super) fn refuses_moved(&self, level: u8) -> bool {
        level < KEEPS_ALL_LEVEL && self.kept.len() >= 2 * IDEMPOTENCY_KEYS_ASSURED
    }

    fn find(&self, key: &IdempotencyKey) -> Option<&KeyRecord> {
        let next = self.kept.get_next(&KeyRecord::before(key));
        next.filter(|record| record.key() == key.as_str().as_bytes())
    }

    fn remove(&mut self, record: &KeyRecord) {
        let kept = record.decode();
        self.kept.remove(record);
        self.by_age.remove(&(kept.since, record.clone()));
        self.hash.remove(record.hash());
        self.result_bytes = subtract(self.result_bytes, kept.bytes());
        self.memory = subtract(self.memory, record.memory());
    }
}
