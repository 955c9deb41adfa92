//! The results that are too long for the group to remember, in the memory of the replica that has
//! executed their writes. See `docs/decisions/writes.md`.
//!
//! # Example
//!
//! 1. The leader A pops a job of 2 MiB. Its log entry says only that the pop has executed.
//! 2. A hands over to B, or its connection breaks, before the job has reached the worker's node.
//! 3. The node sends the pop again. B's reply proves that the pop is committed, but has no job.
//! 4. The node asks all members for the result, and A has it.
//! 5. The node acknowledges the write. A sees that in its state, and frees the job.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sagedb_protocol::command::{BatchId, Outcome};
use sagedb_protocol::output::{Applied, Output};
use sagedb_types::host;
use sagedb_types::ids::Index;
use sagedb_types::kv::write_id::SessionWriteId;

use crate::store::apply::ApplyVerdict;
use crate::store::dedup::Dedup;

/// A result that is not acknowledged is dropped after this time. Its node has probably died.
const HELD_MAX: Duration = Duration::from_secs(60);

/// The long results of one replica: at most one for each slot of a session, once they are purged.
#[derive(Debug, Default)]
pub(crate) struct LongResults {
    /// The oldest first.
    held: Mutex<Vec<LongResult>>,
}

/// The whole result of one write.
#[derive(Clone, Debug)]
pub(crate) struct LongResult {
    write: SessionWriteId,
    pub(crate) applied: Applied,
    /// Its batch, until that is applied. Before then, the result must not be handed out: another
    /// leader may commit the same write at the same index, with another result.
    pub(crate) pending: Option<BatchId>,
    bytes: u64,
    since: Instant,
}

impl LongResult {
    /// Whether no call and no mailbox has the result any more. Only then does it cost memory here.
    fn was_sent(&self) -> bool {
        match &self.applied.result {
            Ok(Output::Replies(replies)) => Arc::strong_count(replies) == 1,
            Ok(Output::Txn(outcome)) => Arc::strong_count(outcome) == 1,
            _ => true,
        }
    }
}

impl LongResults {
    /// Keeps the results of a batch that is about to be proposed.
    pub(crate) fn hold(&self, batch: BatchId, results: Vec<(SessionWriteId, Applied)>) {
        for (write, applied) in results {
            let bytes = applied.bytes();
            let result =
                LongResult { write, applied, pending: Some(batch), bytes, since: host::now() };
            self.held.lock().push(result);
        }
    }

    /// Records what has become of a batch; `None` if Raft has dropped it.
    pub(crate) fn settle(&self, batch: BatchId, verdict: Option<ApplyVerdict>) {
        self.held.lock().retain_mut(|result| {
            if result.pending != Some(batch) {
                return true;
            }
            result.pending = None;
            verdict == Some(ApplyVerdict::Applied)
        });
    }

    /// The result that a write has in the entry `index`.
    pub(crate) fn get(&self, write: SessionWriteId, index: Index) -> Option<LongResult> {
        let held = self.held.lock();
        held.iter().rfind(|result| result.write == write && result.applied.index == index).cloned()
    }

    /// Drops the results that no coordinator waits for according to `dedup`, and those that were
    /// sent long ago.
    pub(crate) fn purge(&self, dedup: &Dedup) {
        let now = host::now();
        self.held.lock().retain(|result| {
            let is_acknowledged = matches!(dedup.look_up(result.write), Some(Outcome::Superseded));
            let is_abandoned = result.was_sent() && now >= result.since + HELD_MAX;
            !is_acknowledged && !is_abandoned
        });
    }

    /// The memory of the results that were executed by `time`, in bytes.
    pub(crate) fn bytes_until(&self, time: Instant) -> u64 {
        let held = self.held.lock();
        held.iter().filter(|result| result.since <= time).map(|result| result.bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use keyspace::redis::reply::Reply;
    use sagedb_types::ids::SessionId;

    use super::*;

    fn write(slot: u32) -> SessionWriteId {
        SessionWriteId { session: SessionId(1), slot, seq: 1 }
    }

    /// Holds a result of about 1 KB, in a batch of its own.
    fn hold(results: &LongResults, slot: u32) {
        let replies = Arc::new(vec![Reply::bulk("x".repeat(1000))]);
        let applied = Applied { index: 7, ts: 0, result: Ok(Output::Replies(replies)) };
        results.hold(BatchId(slot.into()), vec![(write(slot), applied)]);
    }

    #[test]
    fn only_the_result_of_an_applied_batch_becomes_final() {
        let results = LongResults::default();
        for slot in 0..4 {
            hold(&results, slot);
        }
        results.settle(BatchId(0), Some(ApplyVerdict::Applied));
        results.settle(BatchId(1), Some(ApplyVerdict::Rejected));
        results.settle(BatchId(2), None);

        let is_final = |slot| Some(results.get(write(slot), 7)?.pending.is_none());
        assert_eq!([0, 1, 2, 3].map(is_final), [Some(true), None, None, Some(false)]);
        assert!(results.get(write(0), 8).is_none());
    }
}
