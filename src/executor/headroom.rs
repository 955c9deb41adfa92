//! Admission control for writes that are small in the log, but large in the state, such as `COPY`.
//!
//! Other writes are admitted until memory is full, and the size of a request bounds by how much
//! they exceed the limit. These have no such bound, and the heap doesn't show them. So their
//! [unallocated bytes](keyspace::WriteSet::unallocated_bytes) must fit into the free memory, and
//! stay reserved until the applied state accounts for them.
//!
//! A very large request needs free memory, too: for the copies that are made after its admission.

use std::collections::VecDeque;

use keyspace::redis::error::Abort;
use sagedb_base::small::SmallMap;
use sagedb_protocol::cross_shard::TxnId;
use sagedb_types::error::{Error, Space};
use sagedb_types::ids::Index;

use crate::store::wal::WAL_CACHE_BYTES_MAX;

/// What may exceed the limit, in bytes. As in Redis, a script that has begun to write can finish
/// its small writes when memory is full.
const OVERDRAFT_BYTES: u64 = 1024 * 1024;
/// The copies of a value that a snapshot holds, encoded and compressed. A read of its log entry
/// from the disk holds as many.
const TEMPORARY_COPIES: u64 = 2;
/// The results of a session get this fraction of the limit, as the log cache does.
const RESULTS_DIVISOR: u64 = 8;
/// The idempotency keys of all groups get this fraction.
const IDEMPOTENCY_DIVISOR: u64 = 2;
/// They leave this fraction free, so that they cause neither `OOM` nor evictions.
const IDEMPOTENCY_SPARE_DIVISOR: u64 = 8;

/// The memory that a request may add. The default is no limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Headroom {
    max_memory: u64,
    bytes: u64,
    /// The number of groups. Their leaders may admit writes for the same memory concurrently.
    groups: u64,
}

impl Headroom {
    /// `free` bytes are left of `--max-memory`.
    pub(crate) fn new(max_memory: u64, free: u64) -> Self {
        Self { max_memory, bytes: free.saturating_add(OVERDRAFT_BYTES), groups: 1 }
    }

    /// The bytes that the unacknowledged results of a session may take. They count against the
    /// limit, so a burst of long replies could otherwise cause `OOM` on a server with few keys.
    pub(super) fn for_results(self) -> u64 {
        self.max_memory / RESULTS_DIVISOR
    }

    /// The bytes that the idempotency keys of one group may take.
    pub(super) fn for_idempotency_keys(self) -> u64 {
        if self.bytes < self.max_memory / IDEMPOTENCY_SPARE_DIVISOR {
            return 0;
        }
        self.max_memory / IDEMPOTENCY_DIVISOR / self.groups
    }

    /// Reports memory as full if the temporary copies of a request of this size don't fit.
    ///
    /// A request that fits into the log's cache always passes: the margin of the resident memory
    /// covers its copies.
    pub(super) fn full_for(self, request_bytes: usize) -> Option<Space> {
        let fits = request_bytes <= WAL_CACHE_BYTES_MAX
            || TEMPORARY_COPIES * request_bytes as u64 <= self.bytes;
        if fits { None } else { Some(Space::Memory { max: self.max_memory }) }
    }

    /// Checks a command that has raised the unallocated bytes of its request from `before` to
    /// `after`. The request may exceed its group's share only with its last such command.
    ///
    /// # Errors
    /// `OOM`. The whole request must be rolled back.
    pub(super) fn admit(self, before: usize, after: usize) -> Result<(), Abort> {
        if after <= before {
            return Ok(());
        }

        let fits = after as u64 <= self.bytes;
        let group_share = self.bytes / self.groups;
        if fits && before as u64 <= group_share {
            return Ok(());
        }
        Err(Error::NoCapacity(self.space()).into())
    }

    /// What a write lacks if it is not admitted.
    pub(super) fn space(self) -> Space {
        Space::Memory { max: self.max_memory }
    }
}

impl Default for Headroom {
    fn default() -> Self {
        Self::new(u64::MAX, u64::MAX)
    }
}

/// The unallocated bytes of admitted writes that are not applied yet.
#[derive(Clone, Debug, Default)]
pub(super) struct Reservations {
    /// The bytes of each batch in flight, by ascending index.
    batches: VecDeque<(Index, usize)>,
    /// The bytes of each cross-shard transaction that has a subtransaction, or is prepared.
    txns: SmallMap<TxnId, usize>,
}

impl Reservations {
    /// The headroom that the reservations leave for a job. If the job continues the transaction
    /// `own`, that reservation is not deducted, because the job's write set already counts it.
    pub(super) fn deduct(&self, from: Headroom, groups: usize, own: Option<TxnId>) -> Headroom {
        let others =
            self.txns.iter().filter(|(txn, _)| Some(**txn) != own).map(|(_, bytes)| *bytes);
        let reserved: usize = others.chain(self.batches.iter().map(|(_, bytes)| *bytes)).sum();

        let groups = groups.max(1) as u64;
        // The other groups may have reserved as much.
        let bytes = from.bytes.saturating_sub(groups.saturating_mul(reserved as u64));
        Headroom { bytes, groups, ..from }
    }

    /// Reserves bytes until the batch `index` is applied.
    pub(super) fn add_to_batch(&mut self, index: Index, bytes: usize) {
        if bytes == 0 {
            return;
        }

        match self.batches.back_mut() {
            Some((last, reserved)) if *last == index => *reserved += bytes,
            _ => self.batches.push_back((index, bytes)),
        }
    }

    pub(super) fn set_for_txn(&mut self, txn: TxnId, bytes: usize) {
        if bytes > 0 {
            self.txns.insert(txn, bytes);
        }
    }

    /// Moves the bytes of transactions that have ended to the newest batch.
    pub(super) fn end_txns(&mut self, newest: Index, is_open: impl Fn(&TxnId) -> bool) {
        let ended =
            self.txns.iter().filter(|(txn, _)| !is_open(txn)).map(|(_, bytes)| *bytes).sum();
        if ended > 0 {
            self.txns.retain(|txn, _| is_open(txn));
            self.add_to_batch(newest, ended);
        }
    }

    /// Releases the bytes of the batches before `next`.
    pub(super) fn release_before(&mut self, next: Index) {
        self.batches.retain(|(index, _)| *index >= next);
    }
}
