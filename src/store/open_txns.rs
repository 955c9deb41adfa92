//! A participant's two-phase commit state: open cross-shard transactions and their key locks.
//!
//! A group locks keys from `Prepare` to `Finish`: see [`sagedb_protocol::cross_shard`]. Any lock
//! blocks other writers, and a write lock also blocks readers. A flush has the
//! [lock of a database](names::database_lock), which counts as a write lock on each of its keys.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use imbl::OrdMap;
use keyspace::redis::names;
use sagedb_base::invariant;
use sagedb_base::limits::{OLD_TXNS_MAX, OPEN_TXNS_MAX};
use sagedb_protocol::backup::FrozenTxns;
use sagedb_protocol::cross_shard::{Decided, OldTxns, Prepared, TxnId};
use sagedb_protocol::moves::replacement::PreparedTxn;
use sagedb_types::clock::TimestampMs;
use sagedb_types::ids::GroupId;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::kv::write_id::SessionWriteId;
use serde::{Deserialize, Serialize};

use crate::store::digest::hash_of;

/// The most timed-out transactions that [`OpenTxns::old`] reports for each deciding group.
const OLD_TXNS_OF_GROUP_MAX: usize = 16;
/// The most keys that [`OpenTxns::written_keys`] names, so that they fit into one message.
const NAMED_KEYS_MAX: usize = 2 * OPEN_TXNS_MAX;

/// Open transactions. A clone takes O(1).
#[derive(Clone, PartialEq, Debug, Default)]
pub struct OpenTxns {
    prepared: OrdMap<TxnId, Arc<Prepared>>,
    decided: OrdMap<SessionWriteId, Decided>,
    locks: OrdMap<Key, Lock>,
    /// The databases whose locks are among those.
    flushed: Vec<u8>,
}

/// The lock of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Lock {
    /// An exclusive lock: this transaction may write the key.
    Write(TxnId),
    /// A shared lock: this many transactions read the key.
    Read(u32),
}

/// A record of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OpenTxn {
    /// What the group has prepared.
    Prepared(TxnId, Arc<Prepared>),
    /// What the group has decided.
    Decided(SessionWriteId, Decided),
}

impl OpenTxns {
    /// Whether the group has neither locks nor decisions that others may need.
    pub fn is_empty(&self) -> bool {
        self.prepared.is_empty() && self.decided.is_empty()
    }

    /// Whether the limit on open transactions is reached.
    pub(crate) fn is_full(&self) -> bool {
        self.prepared.len() + self.decided.len() >= OPEN_TXNS_MAX
    }

    /// Whether a transaction may write the key.
    pub fn may_write(&self, key: &Key) -> bool {
        matches!(self.lock_of(key), Some(Lock::Write(_)))
    }

    /// Whether a transaction has a read or write lock on the key.
    pub fn locks(&self, key: &Key) -> bool {
        self.lock_of(key).is_some()
    }

    /// The lock of a key, or else that of its database.
    #[inline]
    fn lock_of(&self, key: &Key) -> Option<&Lock> {
        let own = self.locks.get(key);
        if own.is_some() || !self.has_flush() {
            return own;
        }
        self.locks.get(&names::database_lock(names::database_of(key)?))
    }

    /// Whether a flush is prepared.
    pub(crate) fn has_flush(&self) -> bool {
        !self.flushed.is_empty()
    }

    /// The prepared flushes, with the locks of their databases.
    pub(crate) fn flushes(&self) -> impl Iterator<Item = (&Key, TxnId)> {
        self.flushed.iter().filter_map(|database| {
            match self.locks.get_key_value(&names::database_lock(*database))? {
                (key, Lock::Write(txn)) => Some((key, *txn)),
                (_, Lock::Read(_)) => None,
            }
        })
    }

    /// Whether the transaction is open.
    pub(crate) fn has_prepared(&self, txn: &TxnId) -> bool {
        self.prepared.contains_key(txn)
    }

    /// What the transaction has prepared, if it is open.
    pub(crate) fn prepared(&self, txn: &TxnId) -> Option<&Prepared> {
        self.prepared.get(txn).map(|prepared| &**prepared)
    }

    /// The transactions that have locked the key.
    pub(in crate::store) fn holders(&self, key: &Key) -> Vec<TxnId> {
        match self.lock_of(key) {
            None => Vec::new(),
            Some(Lock::Write(txn)) => vec![*txn],
            Some(Lock::Read(_)) => {
                // A shared lock only counts its holders, so they must be searched for.
                let mut holders = self.prepared.iter().collect::<Vec<_>>();
                holders.retain(|(_, prepared)| prepared.read.contains(key));
                holders.into_iter().map(|(txn, _)| *txn).collect()
            }
        }
    }

    /// The transactions whose coordinator may have died by the time `now`.
    pub(crate) fn old(&self, now: TimestampMs, is_renewed: impl Fn(&TxnId) -> bool) -> OldTxns {
        let prepared = self.prepared.iter().filter(|(_, prepared)| prepared.timeout_at < now);
        let decided = self.decided.iter().filter(|(_, decided)| decided.timeout_at < now);
        let mut old = OldTxns {
            prepared: Vec::new(),
            decided: decided
                .map(|(id, decided)| (*id, decided.clone()))
                .take(OLD_TXNS_MAX)
                .collect(),
        };

        // There is a limit per deciding group, so that an unresponsive one does not starve the
        // others. The transactions of one group are adjacent, so only the last few are counted.
        for (txn, _) in prepared.filter(|(txn, _)| !is_renewed(txn)) {
            let last = old.prepared.iter().rev().take(OLD_TXNS_OF_GROUP_MAX);
            let of_group = last.filter(|last| last.decides == txn.decides).count();
            if of_group < OLD_TXNS_OF_GROUP_MAX && old.prepared.len() < OLD_TXNS_MAX {
                old.prepared.push(*txn);
            }
        }
        old
    }

    /// The first locked key of a span, whether it has a value or not. If the span may have keys of
    /// a locked database, that is the lock of the database.
    pub(crate) fn first_locked(&self, span: &Span) -> Option<&Key> {
        if let Some((lock, _)) = self.flushes().find(|(lock, _)| names::concerns(lock, span)) {
            return Some(lock);
        }

        let rest = (Bound::Included(&span.from[..]), Bound::Unbounded);
        let (first, _) = self.locks.range::<_, [u8]>(rest).next()?;
        if span.holds(first) { Some(first) } else { None }
    }

    /// The open transactions, for a backup. `decides` is the id of this group.
    pub(crate) fn frozen(&self, decides: GroupId) -> FrozenTxns {
        FrozenTxns {
            prepared: self.prepared.keys().copied().collect(),
            decided: self.decided.keys().map(|write| TxnId { decides, write: *write }).collect(),
        }
    }

    /// The prepared transactions, each with the first keys that it writes.
    pub(crate) fn written_keys(&self) -> Vec<PreparedTxn> {
        let describe = |(txn, prepared): (&TxnId, &Arc<Prepared>)| {
            let keys: BTreeSet<&Key> = prepared.written().collect();
            let keys = keys.into_iter().take(NAMED_KEYS_MAX / self.prepared.len()).cloned();
            PreparedTxn { txn: *txn, keys: keys.collect() }
        };
        self.prepared.iter().map(describe).collect()
    }

    /// The locked keys, in their order.
    pub fn locked(&self) -> impl Iterator<Item = &Key> {
        self.locks.keys()
    }

    /// The locks that concern these spans.
    pub(crate) fn locked_in(&self, spans: &[Span]) -> Vec<Key> {
        let is_meant = |key: &&Key| spans.iter().any(|span| names::concerns(key, span));
        self.locked().filter(is_meant).cloned().collect()
    }

    /// Records a prepared transaction and locks its keys.
    pub(in crate::store) fn prepare(&mut self, txn: TxnId, prepared: Arc<Prepared>) {
        invariant!(!self.has_prepared(&txn), "transaction {txn:?} is prepared twice");
        invariant!(
            !self.conflicts_with(&prepared),
            "transaction {txn:?} takes the lock of another"
        );

        for key in prepared.written() {
            self.locks.insert(key.clone(), Lock::Write(txn));
        }
        self.flushed.extend(prepared.flushed());
        self.flushed.sort_unstable();
        for key in &prepared.read {
            let readers =
                if let Some(Lock::Read(readers)) = self.locks.get(key) { *readers } else { 0 };
            self.locks.insert(key.clone(), Lock::Read(readers + 1));
        }
        self.prepared.insert(txn, prepared);
    }

    /// Whether another transaction has a lock that this one needs.
    fn conflicts_with(&self, prepared: &Prepared) -> bool {
        let has_locks =
            |database| self.locked().any(|key| names::database_of(key) == Some(database));
        prepared.written().any(|key| self.locks(key))
            || prepared.flushed().any(has_locks)
            || prepared.read.iter().any(|key| self.may_write(key))
    }

    /// Releases the locks of a transaction and returns what it prepared; `None` if it has already
    /// finished.
    pub(in crate::store) fn finish(&mut self, txn: TxnId) -> Option<Arc<Prepared>> {
        let prepared = self.prepared.remove(&txn)?;
        invariant!(
            prepared.written().all(|key| self.locks.get(key) == Some(&Lock::Write(txn)))
                && prepared.read.iter().all(|key| self.locks(key)),
            "transaction {txn:?} has lost a lock before its end"
        );

        for key in prepared.written() {
            self.locks.remove(key);
        }
        self.flushed.retain(|database| self.locks.contains_key(&names::database_lock(*database)));
        for key in &prepared.read {
            match self.locks.get_mut(key) {
                Some(Lock::Read(readers)) if *readers > 1 => *readers -= 1,
                _ => drop(self.locks.remove(key)),
            }
        }

        invariant!(!self.prepared.is_empty() || self.locks.is_empty(), "{txn:?} leaves a lock");
        Some(prepared)
    }

    /// Records a decision.
    pub(in crate::store) fn decide(&mut self, write: SessionWriteId, decided: Decided) {
        let earlier = self.decided.insert(write, decided);
        invariant!(earlier.is_none(), "the transaction of write {write:?} is decided twice");
    }

    /// The decision recorded under this write id.
    pub(in crate::store) fn decided(&self, write: SessionWriteId) -> Option<&Decided> {
        self.decided.get(&write)
    }

    /// Discards a decision that no group needs any more.
    pub(in crate::store) fn forget(&mut self, write: SessionWriteId) {
        self.decided.remove(&write);
    }

    /// All records.
    pub(in crate::store) fn records(&self) -> impl Iterator<Item = OpenTxn> + '_ {
        let prepared = self
            .prepared
            .iter()
            .map(|(txn, prepared)| OpenTxn::Prepared(*txn, Arc::clone(prepared)));
        let decided =
            self.decided.iter().map(|(write, decided)| OpenTxn::Decided(*write, decided.clone()));
        prepared.chain(decided)
    }

    /// The number of records.
    pub(crate) fn count(&self) -> u64 {
        (self.prepared.len() + self.decided.len()) as u64
    }

    /// Restores a record from a snapshot. Refuses one that no group could have written.
    pub(crate) fn restore(&mut self, record: OpenTxn) -> Result<(), &'static str> {
        if self.is_full() {
            return Err("too many open transactions");
        }

        match record {
            OpenTxn::Prepared(txn, prepared) => {
                if self.conflicts_with(&prepared) || self.prepared.contains_key(&txn) {
                    return Err("two transactions have locked a key");
                }
                self.prepare(txn, prepared);
            }
            OpenTxn::Decided(write, _) if self.decided.contains_key(&write) => {
                return Err("a transaction has two decisions");
            }
            OpenTxn::Decided(write, decided) => self.decide(write, decided),
        }
        Ok(())
    }

    /// The hash of all records.
    pub(in crate::store) fn hash(&self) -> u64 {
        self.records().map(|record| hash_of(&record)).fold(0, u64::wrapping_add)
    }
}
