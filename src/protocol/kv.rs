//! Client requests to a key-value store, and its replies: the vocabulary of the trait
//! `backend::Kv`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::limits::{MIN_INDEXES_MAX, TXN_KEYS_MAX};
use crate::protocol::command::ClientWrite;
use crate::protocol::cross_shard::TxnMessage;
use crate::protocol::output::Output;
use crate::types::clock::TimestampMs;
use crate::types::error::Error;
use crate::types::item::{Item, Version};
use crate::types::key::Key;
use crate::types::kv::consistency::{Consistency, GroupIndex};
use crate::types::kv::txn::{OpResult, Txn, TxnOutcome};
use crate::types::kv::write::{KeyWrite, Write};
use crate::types::kv::write_id::WriteId;
use keyspace::collections::PageBounds;
use keyspace::encoding::bounded::bounded;

pub use crate::protocol::output::Acks;

/// A request about some keys. A group answers only if it owns all of them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum KvRequest {
    /// Writes.
    Write {
        /// The write.
        write: ClientWrite,
        /// The id that deduplicates the write. Only a write with an id may be retried while its
        /// outcome is unknown.
        write_id: Option<WriteId>,
    },
    /// Reads one key.
    Get {
        /// The key.
        key: Key,
        /// How fresh the value must be.
        consistency: Consistency,
        /// Positions that the state must have reached, at most one for each group. Positions of
        /// groups that don't own the key are ignored.
        #[serde(deserialize_with = "bounded::<_, _, MIN_INDEXES_MAX>")]
        at_least: Vec<GroupIndex>,
        /// Where the page of a large collection starts.
        from: usize,
    },
    /// Reads several keys atomically, for a cross-shard transaction.
    GetAll {
        /// The keys.
        #[serde(deserialize_with = "bounded::<_, _, TXN_KEYS_MAX>")]
        keys: Vec<Key>,
    },
    /// A message of a cross-shard transaction. It is safe to retry.
    CrossShard(Arc<TxnMessage>),
}

impl KvRequest {
    /// The `operationId` of the request in the HTTP API.
    pub fn operation(&self) -> &'static str {
        match self {
            Self::Get { .. } => "getValue",
            Self::Write { write: ClientWrite::Key(write), .. } => match write.write {
                Write::Put { .. } => "putValue",
                Write::Delete => "deleteValue",
                Write::Touch { .. } => "touchValue",
                Write::Restore { .. } => "restore",
                Write::Add { .. } | Write::AddScore { .. } => "addToCounter",
            },
            Self::Write { write: ClientWrite::Txn(Txn::Batch { .. }), .. } => "batch",
            Self::Write { write: ClientWrite::Txn(_), .. }
            | Self::GetAll { .. }
            | Self::CrossShard(_) => "transact",
            Self::Write { write: ClientWrite::Redis(_), .. } => "redis",
            Self::Write { write: ClientWrite::DeleteSpan { .. }, .. } => "deleteKeys",
            Self::Write { write: ClientWrite::RaiseVersions(_), .. } => "restore",
        }
    }

    /// A read without positions to reach.
    pub fn get(key: Key, consistency: Consistency) -> Self {
        Self::Get { key, consistency, at_least: Vec::new(), from: 0 }
    }

    /// Whether the request can change the state, so that its outcome can be unknown.
    pub fn is_write(&self) -> bool {
        match self {
            Self::Write { write, .. } => !write.only_reads(),
            Self::CrossShard(_) => true,
            Self::Get { .. } | Self::GetAll { .. } => false,
        }
    }

    /// Whether the request can be retried without taking effect twice.
    pub fn is_repeatable(&self) -> bool {
        match self {
            Self::Write { write, write_id } => write_id.is_some() || write.only_reads(),
            Self::Get { .. } | Self::GetAll { .. } | Self::CrossShard(_) => true,
        }
    }
}

impl From<KeyWrite> for KvRequest {
    /// A write without an id.
    fn from(write: KeyWrite) -> Self {
        Self::Write { write: ClientWrite::Key(write), write_id: None }
    }
}

impl From<Txn> for KvRequest {
    /// A transaction without an id.
    fn from(txn: Txn) -> Self {
        Self::Write { write: ClientWrite::Txn(txn), write_id: None }
    }
}

/// The reply to a [`KvRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum KvReply {
    /// A write took effect, or a transaction has read.
    Written {
        /// The entry that committed the write. If it is read-only, the last applied entry.
        at: GroupIndex,
        /// The leader's wall clock when it accepted the write; 0 if it is read-only.
        ts: TimestampMs,
        /// The result.
        output: Output,
        /// The voters that have the write; none if it only reads.
        acks: Acks,
    },
    /// One key was read.
    Read(Read),
    /// Several keys were read atomically.
    ReadAll(ReadAll),
}

/// The result of a read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Read {
    /// The last entry that the state had applied.
    pub at: GroupIndex,
    /// The group's time. Keys expire by it.
    pub now: TimestampMs,
    /// The key's value, if it has one.
    pub item: Option<Item>,
    /// For stale reads: the most that the state may lag behind, in milliseconds. `None` if the
    /// replica has not heard from a leader since it started.
    pub lag_ms: Option<u64>,
    /// If the item has only a page of its collection, which one.
    pub page: Option<PageBounds>,
}

impl Read {
    /// Reduces a large collection to the page that starts at `from`, so that it fits into a
    /// message.
    #[must_use]
    pub fn paged(self, from: usize) -> Self {
        let Some(item) = self.item else { return self };
        let (value, page) = item.value.page(from);
        Self { item: Some(Item { value, ..item }), page, ..self }
    }
}

/// Several keys of a group, read atomically.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReadAll {
    /// The last entry that the state had applied.
    pub at: GroupIndex,
    /// The group's time.
    pub now: TimestampMs,
    /// The value of each key, if it has one.
    #[serde(deserialize_with = "bounded::<_, _, TXN_KEYS_MAX>")]
    pub items: Vec<Option<Item>>,
    /// The highest version of any deleted key.
    pub version_floor: Version,
}

/// The result of a batch over several groups.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Batched {
    /// The entry of each group that took part.
    pub at: Vec<GroupIndex>,
    /// The result of each operation, in order; an error where its group could not execute it.
    pub results: Vec<Result<BatchedOp, Error>>,
}

/// The result of one operation of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BatchedOp {
    /// The result.
    pub result: OpResult,
    /// The leader's wall clock when it accepted the operation.
    pub ts: TimestampMs,
    /// The group's time. Keys expire by it.
    pub now: TimestampMs,
    /// The voters that have the operation.
    pub acks: Acks,
}

impl BatchedOp {
    /// The results of a transaction or batch, each on its own.
    pub fn split(
        outcome: Arc<TxnOutcome>,
        ts: TimestampMs,
        acks: Acks,
    ) -> impl Iterator<Item = Self> {
        let TxnOutcome { now, results, .. } = Arc::unwrap_or_clone(outcome);
        results.into_iter().map(move |result| Self { result, ts, now, acks })
    }
}
