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
    /// Each hash as the transaction first saw it, with the time at which it did.
    hashes: Vec<(Value, TimestampMs)>,
    /// For each locked hash, its version at that time and the number of its expired fields.
    versions: Vec<(Key, Version, u64)>,
    /// When the first field expires that the transaction depends on.
    first_expiry: Option<TimestampMs>,
    /// The number of fields that commands have named: an upper bound for the deleted fields.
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
            // A hash may arrive from another group, for example by `RENAME`.
            Work::Redis { work: RedisWork::Record(effects), .. } => {
                for effect in effects {
                    if let EffectOp::Put { value, .. } = &effect.op {
                        self.track(value, now);
                    }
                }
            }
            _ if self.hashes.is_empty() => {}
            Work::Lock
            | Work::Flush { .. }
            | Work::Redis {
                work:
                    RedisWork::Fetch(_)
                    | RedisWork::List(_)
                    | RedisWork::Awaited(_)
                    | RedisWork::Survey { .. },
                ..
            } => {}
            Work::Txn(_) => self.depend_on_all_fields(),
            Work::Redis {
                work: RedisWork::Units(units) | RedisWork::PlainUnits(units), ..
            } => {
                for unit in units {
                    match unit {
                        Unit::Call(call) | Unit::Pop(call) => self.observe_call(call),
                        Unit::Exec(_) | Unit::Stamp(_) => self.depend_on_all_fields(),
                        Unit::LastId(_)
                        | Unit::Confirm(_)
                        | Unit::Return(_)
                        | Unit::Extend(_)
                        | Unit::Receipt => {}
                    }
                }
            }
        }
    }

    /// Whether the transaction has the same result after the fields that are due by `now` expire.
    pub(in crate::executor) fn are_unaffected(&self, now: TimestampMs) -> bool {
        // A hash disappears with its last field. So if more fields have expired, at least one must
        // be left, even if the transaction has deleted every field that it named.
        let survives = |(hash, since): (&Hash, TimestampMs)| {
            let expired = hash.count_expired(now);
            expired == hash.count_expired(since) || hash.len() - expired > self.named_fields
        };
        self.first_expiry.is_none_or(|at| now < at) && self.tracked_hashes().all(survives)
    }

    /// For each locked hash that has lost fields, by how much the versions of its effects must
    /// rise. `version_of` returns the current version of a key.
    ///
    /// For example, a hash was locked at version 7 with one expired field, and has version 10 now.
    /// The effects already count that one field, so their versions rise by 2.
    pub(in crate::executor) fn raised_versions(
        &self,
        version_of: impl Fn(&Key) -> Option<Version>,
    ) -> BTreeMap<Key, Version> {
        let mut raised = BTreeMap::new();
        for (key, locked_version, expired) in &self.versions {
            let Some(version) = version_of(key) else { continue };
            let removed = version.saturating_sub(*locked_version);
            if removed > 0 {
                raised.insert(key.clone(), removed.saturating_sub(*expired));
            }
        }
        raised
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

    /// Records the fields on which one command depends.
    fn observe_call(&mut self, call: &Invocation) {
        let Ok(command) = call.command() else { return };
        if call.script.is_some() || READING_ALL_FIELDS.contains(&command.name) {
            self.depend_on_all_fields();
        } else if command.name.starts_with('h') {
            // Values and options count as fields, too.
            let fields = call.args.get(2..).unwrap_or_default();
            let expiries = self.tracked_hashes().flat_map(|(hash, since)| {
                fields.iter().filter_map(move |field| hash.expiry(field).filter(|at| *at > since))
            });
            self.depend_on(expiries.min());
            self.named_fields += fields.len();
        }
    }

    fn depend_on_all_fields(&mut self) {
        let expiries =
            self.tracked_hashes().filter_map(|(hash, since)| hash.next_expiry(Some(since)));
        self.depend_on(expiries.min());
    }

    /// Records that the transaction must not commit once this expiry is due.
    fn depend_on(&mut self, expiry: Option<TimestampMs>) {
        let Some(at) = expiry else { return };
        self.first_expiry = Some(self.first_expiry.unwrap_or(at).min(at));
    }

    fn tracked_hashes(&self) -> impl Iterator<Item = (&Hash, TimestampMs)> {
        self.hashes.iter().filter_map(|(value, since)| Some((value.as_hash()?, *since)))
    }
}
