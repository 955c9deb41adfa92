//! Deduplication: stores the results of writes that may be retried, so that each takes effect once.
//!
//! The results are part of the replicated state: they change only in `store::apply`, are the same
//! on every replica, and are in every snapshot. [`sessions`] stores one result for each write that
//! a coordinator had in flight at a time; [`keys`] stores one for each idempotency key of the last
//! ten minutes. A clone takes O(1) and shares its content.

pub(in crate::store) mod keys;
pub(in crate::store) mod record;
pub(in crate::store) mod sessions;

#[cfg(test)]
mod tests;

use imbl::OrdSet;
use sagedb_base::invariant;
use sagedb_base::knobs;
use sagedb_base::limits::{
    IDEMPOTENCY_KEYS_ASSURED, KEY_ANSWER_BYTES_MAX, REMEMBERED_OVERHEAD_BYTES,
    TXN_ANSWERS_BYTES_MAX,
};
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::command::{ClientWrite, Outcome};
use sagedb_protocol::moves::{KeyedWrite, KeyedWriteId};
use sagedb_protocol::output::{Applied, Output};
use sagedb_protocol::remembered;
use sagedb_protocol::versions::KEYED_UNITS;
use serde::{Deserialize, Serialize};

pub(crate) use crate::store::dedup::keys::hash_of_write;
use crate::store::dedup::keys::{IdempotencyKeys, PURGED_PER_WRITE};
use crate::store::dedup::record::KeyRecord;
use sagedb_types::clock::TimestampMs;
use sagedb_types::error::Decline;
use sagedb_types::ids::{Index, SessionId};
use sagedb_types::kv::write_id::{IdempotencyKey, SessionWriteId};
use sagedb_types::ring::partitioner::Partitioner;

use crate::store::dedup::sessions::Sessions;

/// The results that a group remembers.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Dedup {
    /// Writes of coordinators.
    pub(in crate::store) sessions: Sessions,
    /// Writes of clients.
    pub(in crate::store) keys: IdempotencyKeys,
}

/// The id under which the group remembers a write with an idempotency key. `batch` is the hash of
/// the batch that it is a part of.
pub(crate) fn keyed_id(
    key: &IdempotencyKey,
    batch: Option<u64>,
    write: &ClientWrite,
    partitioner: &Partitioner,
) -> KeyedWriteId {
    KeyedWriteId {
        key: key.clone(),
        write: Some(hash_of_write(write)),
        tokens: write.keys().map(|key| partitioner.token(key)).collect(),
        batch,
    }
}

/// One record of a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Remembered {
    /// An open session. It comes before its results.
    Session {
        session: SessionId,
        /// When it was last used, in whole minutes since the epoch.
        used_min: u64,
    },
    /// The newest write in a slot of a session.
    Slot {
        write: SessionWriteId,
        /// Its result.
        applied: Applied,
    },
    /// A write with an idempotency key.
    Key(KeyedWrite),
}

impl Dedup {
    /// The outcome of a coordinator's write that must not be executed: it was executed before, or
    /// its id does not allow it. `None` for a new write.
    pub(crate) fn look_up(&self, write: SessionWriteId) -> Option<Outcome> {
        self.sessions.look_up(write)
    }

    /// As [`Dedup::look_up`], for a write with an idempotency key.
    pub(crate) fn look_up_key(&self, named: &KeyedWriteId) -> Option<Outcome> {
        self.keys.look_up(named)
    }

    /// Whether a group with this level can remember a new idempotency key at `now`, if all of them
    /// may take `memory_max` bytes.
    pub(crate) fn can_add_key(&self, level: u8, now: TimestampMs, memory_max: u64) -> bool {
        self.keys.has_capacity(level, now, memory_max)
    }

    /// When expired idempotency keys are due for removal.
    pub(crate) fn next_purge(&self, level: u8) -> Option<TimestampMs> {
        self.keys.next_purge(level)
    }

    /// Only the idempotency keys, in O(1).
    pub(crate) fn without_sessions(&self) -> Self {
        Self { keys: self.keys.clone(), ..Self::default() }
    }

    /// Whether the session has too many unacknowledged results. Its coordinator must then
    /// acknowledge some before the group executes a write with a large result.
    ///
    /// `bytes_max` lowers the limit for a server with little memory.
    pub(crate) fn is_full(&self, session: SessionId, bytes_max: u64) -> bool {
        let bytes_max = bytes_max.min(knobs::UNACKNOWLEDGED_BYTES_MAX.get() as u64);
        self.sessions.unacknowledged_bytes(session) > bytes_max
    }

    /// The result of a coordinator's write as the group will remember it: whole, or only a marker
    /// if the result is too large.
    pub(crate) fn bound(applied: &Applied) -> Applied {
        bound(applied, knobs::SESSION_ANSWER_BYTES_MAX.get() as u64)
    }

    /// The result of a write with an idempotency key as a group with this level will remember it.
    pub(crate) fn bound_keyed(&self, applied: &Applied, level: u8) -> Applied {
        // The budget grows with a table that the leader's memory allows to grow.
        let per_key = TXN_ANSWERS_BYTES_MAX / IDEMPOTENCY_KEYS_ASSURED as u64;
        let budget = TXN_ANSWERS_BYTES_MAX.max(self.keys.count() * per_key);
        let free = budget.saturating_sub(self.keys.result_bytes());
        let bytes_max = KEY_ANSWER_BYTES_MAX.min(free);
        match &applied.result {
            Ok(output) if level >= KEYED_UNITS && output.bytes() > bytes_max => {
                Applied { result: Ok(remembered::shorten(output, bytes_max)), ..*applied }
            }
            Ok(_) | Err(_) => bound(applied, bytes_max),
        }
    }

    /// Remembers the result of a write with an idempotency key, and forgets some that are too old.
    pub(in crate::store) fn remember_key(
        &mut self,
        named: KeyedWriteId,
        applied: Applied,
        now: TimestampMs,
        level: u8,
    ) {
        let is_duplicate = matches!(self.keys.look_up(&named), Some(Outcome::Applied(_)));
        invariant!(!is_duplicate, "the write with the key {:?} takes effect twice", named.key);

        self.keys.purge(level, now, PURGED_PER_WRITE);
        self.keys.add(KeyedWrite { named, since: now, applied });
    }

    /// The writes with idempotency keys.
    pub(in crate::store) fn named(&self) -> &OrdSet<KeyRecord> {
        self.keys.all()
    }

    /// Imports writes that another group has applied, as if entry `index` had applied them. Returns
    /// `false` and imports none if the table is full. This group's time is `now`, which is
    /// `ahead_ms` ahead of the other group's.
    pub(in crate::store) fn copy(
        &mut self,
        named: &[KeyedWrite],
        index: Index,
        now: TimestampMs,
        ahead_ms: i64,
        level: u8,
    ) -> bool {
        // Every group keeps many old keys. Those of several groups would crowd out new ones.
        for _ in named {
            self.keys.purge(level, now, PURGED_PER_WRITE);
        }

        if !named.is_empty() && self.keys.refuses_moved(level) {
            return false;
        }
        if planted::bug(Bug::ForgetNames) {
            return true;
        }

        for write in named {
            let applied = Applied { index, ..write.applied.clone() };
            let since = write.since.saturating_add_signed(ahead_ms);
            self.keys.add(KeyedWrite { named: write.named.clone(), since, applied });
        }
        true
    }

    /// The memory that all results count for, in bytes.
    pub(crate) fn memory(&self) -> u64 {
        self.sessions.count() * REMEMBERED_OVERHEAD_BYTES
            + self.sessions.bytes()
            + self.keys.memory()
    }

    /// All records, in an order that [`Dedup::restore`] accepts.
    pub(in crate::store) fn remembered(&self) -> impl Iterator<Item = Remembered> + '_ {
        self.sessions.remembered().chain(self.keys.remembered())
    }

    /// The number of records.
    pub(in crate::store) fn count(&self) -> u64 {
        self.sessions.count() + self.keys.count()
    }

    /// Restores a record from a snapshot. Refuses one that no group could have written.
    pub(in crate::store) fn restore(&mut self, record: Remembered) -> Result<(), &'static str> {
        match record {
            Remembered::Session { session, used_min } => self.sessions.restore(session, used_min),
            Remembered::Slot { write, applied } => self.sessions.restore_slot(write, applied),
            Remembered::Key(kept) => self.keys.restore(&kept),
        }
    }

    /// The hash of all records.
    pub(in crate::store) fn hash(&self) -> (u64, u64) {
        (self.sessions.hash(), self.keys.hash())
    }

    /// Stops hashing the results of sessions, in a clone that is never compared, such as the tip.
    pub(crate) fn skip_hashes(&mut self) {
        self.sessions.skips_hashes = true;
    }
}

/// The result, or only a marker for it if it exceeds `max` bytes.
fn bound(applied: &Applied, max: u64) -> Applied {
    // The coordinator needs the reason of an abort, which is short, to continue.
    let is_kept = matches!(applied.result, Ok(Output::Aborted(_))) || applied.bytes() <= max;

    let result = match &applied.result {
        result if is_kept => result.clone(),
        // The coordinator must still learn how many units were executed.
        Ok(Output::Replies(replies)) => Ok(Output::RepliesLost(replies.len())),
        _ => Err(Decline::AnswerNotKept),
    };
    Applied { result, ..*applied }
}
