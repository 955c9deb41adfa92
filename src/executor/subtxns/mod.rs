//! The locks and write sets of cross-shard transactions that have not prepared yet. They are only
//! in the leader's memory; see [`sagedb_protocol::cross_shard`].

pub(super) mod expiring_fields;
pub(super) mod flush;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use keyspace::WriteSet;
use keyspace::redis::names;
use rustc_hash::FxHashMap;
use sagedb_base::limits::{OPEN_TXNS_MAX, REQUEST_TIMEOUT_MAX};
use sagedb_protocol::cross_shard::{StepReply, Subtxn, TxnId};
use sagedb_types::clock::TimestampMs;
use sagedb_types::ids::Index;
use sagedb_types::item::Item;
use sagedb_types::key::Key;

use crate::executor::subtxns::expiring_fields::ExpiringFields;

/// The leader's state for one transaction.
#[derive(Debug)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct SubtxnState {
    pub(super) subtxn: Subtxn,
    pub(super) locked: BTreeSet<Key>,
    /// The size of the locked keys, in bytes.
    pub(super) locked_bytes: usize,
    pub(super) writes: WriteSet,
    /// The number of effects of the steps that have succeeded.
    pub(super) acknowledged_effects: usize,
    /// The reply to the last step, for a retry.
    pub(super) last_reply: Option<StepReply>,
    /// The number of the last step's instant, and its time in microseconds.
    pub(super) instant: (u32, u64),
    /// The time that written items get.
    pub(super) ts: TimestampMs,
    /// The group's ranges must not change while the subtransaction lasts.
    pub(super) owner_since: Index,
    /// When the first locked key expires. Readers don't wait for a subtransaction, so they may see
    /// that. Then the transaction must not commit.
    pub(super) first_expiry: TimestampMs,
    /// The same for the fields of hashes.
    pub(super) fields: ExpiringFields,
    pub(super) timeout_ms: u32,
    /// The group's time at the last step.
    pub(super) renewed: TimestampMs,
    /// The databases whose keys it has listed or counted.
    pub(super) listed: BTreeSet<u8>,
    /// For a flush that drops indexes, the version and the text of the next catalog.
    pub(super) next_catalog: Option<(u64, Arc<str>)>,
}

impl SubtxnState {
    /// The databases that it has locked, to flush them.
    pub(super) fn flushed(&self) -> impl Iterator<Item = u8> {
        self.locked.iter().filter_map(names::locked_database)
    }
}

/// All subtransactions of a leader, and the holder of each locked key.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct Subtxns {
    held: FxHashMap<TxnId, SubtxnState>,
    holders: BTreeMap<Key, TxnId>,
    /// How many of those keys are the locks of databases.
    database_locks: usize,
}

impl Subtxns {
    pub(super) fn get(&self, txn: &TxnId) -> Option<&SubtxnState> {
        self.held.get(txn)
    }

    pub(super) fn get_mut(&mut self, txn: &TxnId) -> Option<&mut SubtxnState> {
        self.held.get_mut(txn)
    }

    /// The transaction that has locked a key, or its database.
    #[inline]
    pub(super) fn holder(&self, key: &Key) -> Option<&TxnId> {
        let own = self.holders.get(key);
        if own.is_some() || self.database_locks == 0 {
            return own;
        }
        self.holders.get(&names::database_lock(names::database_of(key)?))
    }

    /// The transactions that have had a step since this time, in any order.
    pub(super) fn renewed_since(&self, since: TimestampMs) -> impl Iterator<Item = &TxnId> {
        self.held.iter().filter(move |(_, held)| held.renewed >= since).map(|(txn, _)| txn)
    }

    /// The size of all write sets and locks, in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.held.values().map(|held| held.writes.bytes() + held.locked_bytes).sum()
    }

    pub(super) fn locked(&self) -> impl Iterator<Item = &Key> {
        self.holders.keys()
    }

    /// Adds a subtransaction without locks. Returns `false` if there are too many.
    pub(super) fn open(&mut self, txn: TxnId, held: SubtxnState) -> bool {
        // First end the subtransactions that no coordinator can still be using.
        let idle_max = u64::try_from(REQUEST_TIMEOUT_MAX.as_millis()).unwrap_or(u64::MAX);
        self.remove_if(|other| other.renewed.saturating_add(idle_max) < held.renewed);

        self.held.len() < OPEN_TXNS_MAX && self.held.insert(txn, held).is_none()
    }

    /// Locks a key that no transaction has locked, and that has this item at the time `now`.
    pub(super) fn lock(&mut self, txn: TxnId, key: &Key, item: Option<&Item>, now: TimestampMs) {
        let Some(held) = self.held.get_mut(&txn) else { return };
        held.locked.insert(key.clone());
        held.locked_bytes += key.as_bytes().len() + size_of::<u16>();
        if let Some(item) = item {
            held.first_expiry =
                held.first_expiry.min(item.expires.at().unwrap_or(TimestampMs::MAX));
            held.fields.lock(key, item, now);
        }
        self.holders.insert(key.clone(), txn);
        self.database_locks += usize::from(names::locked_database(key).is_some());
    }

    /// Ends a subtransaction, and unlocks its keys.
    pub(super) fn remove(&mut self, txn: &TxnId) -> Option<SubtxnState> {
        let held = self.held.remove(txn)?;
        for key in &held.locked {
            self.holders.remove(key);
        }
        self.database_locks -= held.flushed().count();
        Some(held)
    }

    /// Ends the subtransactions that `must_end` selects.
    pub(super) fn remove_if(&mut self, must_end: impl Fn(&SubtxnState) -> bool) {
        let ended = self.held.iter().filter(|(_, held)| must_end(held));
        for txn in ended.map(|(txn, _)| *txn).collect::<Vec<_>>() {
            self.remove(&txn);
        }
    }

    /// Ends the subtransactions that have timed out by `now` and lock one of these keys.
    pub(super) fn expire<'a>(&mut self, wanted: impl Iterator<Item = &'a Key>, now: TimestampMs) {
        for key in wanted {
            let Some(txn) = self.holder(key).copied() else { continue };
            let Some(held) = self.get(&txn) else { continue };
            let timeout_at = held.renewed.saturating_add(held.timeout_ms.into());
            if timeout_at < now {
                self.remove(&txn);
            }
        }
    }
}
