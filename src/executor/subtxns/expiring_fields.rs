//! Decides whether a cross-shard transaction may commit although fields of its hashes have expired.
//!
//! Readers don't wait for a subtransaction, so they may see a field expire. A transaction that has
//! seen the field alive must not commit after that. But the fields of a large hash may expire every
//! millisecond, so aborting for each of them would starve all transactions on that hash.
//!
//! So a transaction aborts only if its result may depend on a field that has expired:
//!
//! - `RENAME`, `COPY`, `DEL` and other commands on keys depend only on the existence of the hash.
//!   Its fields keep their deadlines.
//! - `HGET`, `HSET`, `HDEL` and other commands on fields also depend on those in their arguments.
//! - [`READING_ALL_FIELDS`], `WATCH` and HTTP transactions depend on all fields.
//!
//! The transaction may rename a hash first, so work counts for all its hashes, whatever their keys.

use std::collections::BTreeMap;

use keyspace::collections::Hash;
use keyspace::effect::EffectOp;
use sagedb_protocol::cross_shard::{RedisWork, Work};
use sagedb_protocol::redis::{Invocation, Unit};
use sagedb_types::clock::TimestampMs;
use sagedb_types::item::{Item, Version};
use sagedb_types::key::Key;
use sagedb_types::value::Value;

/// The commands that read fields which their arguments don't name.
const READING_ALL_FIELDS: &[&str] = &[
    "dump",
    "hgetall",
    "hkeys",
    "hlen",
    "hrandfield",
    "hscan",
    "hvals",
    "memory",
    "object",
    "sort",
    "sort_ro",
];
/// The most hashes that are tracked. A transaction depends on all fields of further ones.
const HASHES_MAX: usize = 64;

/// The hashes with expiring fields in one subtransaction.
#[derive(Clone, Debug, Default)]
pub(in crate::executor) struct ExpiringFields {
    /// Each hash as the transaction got it, and the time of that.
    hashes: Vec<(Value, TimestampMs)>,
    /// The version of each locked one at that time, and the number of its fields that had expired.
    versions: Vec<(Key, Version, u64)>,
    /// When the first field expires that the transaction depends on.
    first_expiry: Option<TimestampMs>,
    /// At least the number of fields that the transaction has deleted.
    named_fields: usize,
}

impl ExpiringFields {
    /// Records the item of a key that is locked at the time `now`.
    pub(super) fn lock(&mut self, key: &Key, item: &Item, now: TimestampMs) {
        if self.track(&item.value, now) {
            let expired = item.value.as_hash().map_or(0, |hash| hash.count_expired(now));
            self.versions.push((key.clone(), item.version, expired as u64));
        }
    }

    /// Records what a step at the time `now` depends on.
    pub(in crate::executor) fn observe(&mut self, work: &Work, now: TimestampMs) {
        match work {
            Work::Redis { work: RedisWork::Record(effects), .. } => {
                for effect in effects {
                    if let EffectOp::Put { value, .. } = &effect.op {
                        self.track(value, now);
                    }
                }
            }
            _ if self.hashes.is_empty() => {}
            Work::Lock
            | Work::Redis {
                work: RedisWork::Fetch(_) | RedisWork::List(_) | RedisWork::Awaited(_),
                ..
            } => {}
            Work::Txn(_) => self.read_all(),
            Work::Redis { work: RedisWork::Units(units), .. } => {
                for unit in units {
                    match unit {
                        Unit::Call(call) | Unit::Pop(call) => self.call(call),
                        Unit::Exec(_) | Unit::Stamp(_) => self.read_all(),
                        Unit::LastId(_) | Unit::Confirm(_) | Unit::Return(_) | Unit::Extend(_) => {}
                    }
                }
            }
        }
    }

    /// Whether the transaction has the same result after the fields that are due by `now` expire.
    pub(in crate::executor) fn are_unaffected(&self, now: TimestampMs) -> bool {
        let stays = |(hash, since): (&Hash, TimestampMs)| {
            let expired = hash.count_expired(now);
            expired == hash.count_expired(since) || hash.len() - expired > self.named_fields
        };
        self.first_expiry.is_none_or(|at| now < at) && self.each().all(stays)
    }

    /// The locked hashes that have lost fields, given the versions now, and by how much their
    /// effects' versions must rise. Those already count the fields that expired before the lock.
    pub(in crate::executor) fn raised_versions(
        &self,
        version_of: impl Fn(&Key) -> Option<Version>,
    ) -> BTreeMap<Key, Version> {
        let raised = self.versions.iter().filter_map(|(key, locked, expired)| {
            let removed = version_of(key)?.checked_sub(*locked).filter(|removed| *removed > 0)?;
            Some((key.clone(), removed.saturating_sub(*expired)))
        });
        raised.collect()
    }

    /// Returns whether the value is a hash with expiring fields, and is tracked from now on.
    fn track(&mut self, value: &Value, now: TimestampMs) -> bool {
        let next = value.as_hash().and_then(|hash| hash.next_expiry(Some(now)));
        if next.is_none() || self.hashes.len() == HASHES_MAX {
            self.depend_on(next);
            return false;
        }
        self.hashes.push((value.clone(), now));
        true
    }

    fn call(&mut self, call: &Invocation) {
        let Ok(command) = call.command() else { return };
        if call.script.is_some() || READING_ALL_FIELDS.contains(&command.name) {
            self.read_all();
        } else if command.name.starts_with('h') {
            // Values and options count as fields, too.
            let fields = call.args.get(2..).unwrap_or_default();
            let expiries = self.each().flat_map(|(hash, since)| {
                fields.iter().filter_map(move |field| hash.expiry(field).filter(|at| *at > since))
            });
            self.depend_on(expiries.min());
            self.named_fields += fields.len();
        }
    }

    fn read_all(&mut self) {
        let expiries = self.each().filter_map(|(hash, since)| hash.next_expiry(Some(since)));
        self.depend_on(expiries.min());
    }

    fn depend_on(&mut self, expiry: Option<TimestampMs>) {
        self.first_expiry = self.first_expiry.into_iter().chain(expiry).min();
    }

    fn each(&self) -> impl Iterator<Item = (&Hash, TimestampMs)> {
        self.hashes.iter().filter_map(|(value, since)| Some((value.as_hash()?, *since)))
    }
}
