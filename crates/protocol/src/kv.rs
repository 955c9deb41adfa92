//! Requests about keys, and their replies. `retry::call` pairs them.

use std::sync::Arc;

use keyspace::collections::PageBounds;
use keyspace::encoding::bounded::bounded;
use sagedb_base::limits::{MIN_INDEXES_MAX, TXN_KEYS_MAX};
use sagedb_types::clock::TimestampMs;
use sagedb_types::error::Error;
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::{Consistency, GroupIndex};
use sagedb_types::kv::txn::{OpResult, Txn, TxnOutcome};
use sagedb_types::kv::write::{KeyWrite, Write};
use sagedb_types::kv::write_id::WriteId;
use serde::{Deserialize, Serialize};

use crate::command::ClientWrite;
use crate::cross_shard::TxnMessage;
use crate::output::{FromOutput, Output, PipelineReply};
use crate::redis::Query;

pub use crate::output::Acks;

/// Reads one key. The reply is a [`Read`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Get {
    /// The key.
    pub key: Key,
    /// How fresh the value must be.
    pub consistency: Consistency,
    /// Positions that the state must have reached, at most one for each group. Positions of groups
    /// that don't own the key are ignored.
    #[serde(deserialize_with = "bounded::<_, _, MIN_INDEXES_MAX>")]
    pub at_least: Vec<GroupIndex>,
    /// Where the page of a large collection starts.
    pub from: usize,
}

impl Get {
    /// A read without positions to reach.
    pub fn new(key: Key, consistency: Consistency) -> Self {
        Self { key, consistency, at_least: Vec::new(), from: 0 }
    }
}

/// Reads several keys atomically, for a cross-shard transaction. The reply is a [`ReadAll`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GetAll {
    /// The keys.
    #[serde(deserialize_with = "bounded::<_, _, TXN_KEYS_MAX>")]
    pub keys: Vec<Key>,
}

/// A write or a transaction. The reply is [`Written`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WriteRequest {
    /// The write.
    pub write: ClientWrite,
    /// The id that deduplicates the write. Only a write with an id may be retried while its outcome
    /// is unknown.
    pub write_id: Option<WriteId>,
}

impl From<KeyWrite> for WriteRequest {
    /// A write without an id.
    fn from(write: KeyWrite) -> Self {
        Self { write: ClientWrite::Key(write), write_id: None }
    }
}

impl From<Txn> for WriteRequest {
    /// A transaction without an id.
    fn from(txn: Txn) -> Self {
        Self { write: ClientWrite::Txn(txn), write_id: None }
    }
}

/// A request about keys, as it is encoded. A group answers only if it owns all of them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum KvRequest {
    /// Writes.
    Write(WriteRequest),
    /// Reads one key.
    Get(Get),
    /// Reads several keys.
    GetAll(GetAll),
    /// A message of a cross-shard transaction. It is safe to retry.
    CrossShard(Arc<TxnMessage>),
    /// Executes Redis commands that only read.
    Query(Query),
}

impl KvRequest {
    /// The `operationId` of the request in the HTTP API.
    pub fn operation(&self) -> &'static str {
        match self {
            Self::Get(_) => "getValue",
            Self::GetAll(_) | Self::CrossShard(_) => "transact",
            Self::Query(_) => "redis",
            Self::Write(request) => match &request.write {
                ClientWrite::Key(write) => match write.write {
                    Write::Put { .. } => "putValue",
                    Write::Delete => "deleteValue",
                    Write::Touch { .. } => "touchValue",
                    Write::Restore { .. } | Write::RestorePage { .. } => "restore",
                    Write::Add { .. } | Write::AddScore { .. } => "addToCounter",
                },
                ClientWrite::Txn(Txn::Batch { .. }) => "batch",
                ClientWrite::Txn(Txn::Atomic { .. }) => "transact",
                ClientWrite::Redis(_) => "redis",
                ClientWrite::DeleteSpan { .. } | ClientWrite::DeleteForward { .. } => "deleteKeys",
                ClientWrite::RaiseVersions(_) => "restore",
            },
        }
    }

    /// Whether the request can change the state, so that its outcome can be unknown.
    pub fn is_write(&self) -> bool {
        match self {
            Self::Write(request) => !request.write.only_reads(),
            Self::CrossShard(_) => true,
            Self::Get(_) | Self::GetAll(_) | Self::Query(_) => false,
        }
    }
}

/// The reply to a [`KvRequest`], as it is encoded.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum KvReply {
    /// To `Write` and `CrossShard`.
    Written(Written),
    /// To `Get`.
    Read(Read),
    /// To `GetAll`.
    ReadAll(ReadAll),
    /// To `Query`.
    Queried(PipelineReply),
}

/// A write took effect, or a transaction has read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Written<T = Output> {
    /// The entry that committed the write. If it needed none, the last entry that it has seen.
    pub at: GroupIndex,
    /// The leader's wall clock when it accepted the write; 0 if it is read-only.
    pub ts: TimestampMs,
    /// The result.
    pub output: T,
    /// The voters that have the write; none if it only reads.
    pub acks: Acks,
}

impl Written {
    /// Converts the output from the form in which groups remember it to that of its write.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] if it is the output of another kind of write.
    pub fn typed<T: FromOutput>(self) -> Result<Written<T>, Error> {
        let Self { at, ts, output, acks } = self;
        let mismatch = || Error::outcome_unknown("the reply does not match the request");
        Ok(Written { at, ts, output: T::from_output(output).ok_or_else(mismatch)?, acks })
    }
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
    /// A hash that changes if one of the keys without a value gets one and loses it again.
    pub absence: u64,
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
