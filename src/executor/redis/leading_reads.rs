//! Keeps large reads at the start of a pipeline out of the log.
//!
//! A request with effects logs all its replies, because a retry that read again would see those
//! effects. So the leader stops before the first write. For `GET session`, `EXPIRE session 60`:
//!
//! 1. The leader executes `GET`, finds 50 KB, and returns only that reply. The request has no
//!    effects, so its [first attempt](crate::executor::Job::FirstAttempt) needs no entry.
//! 2. The coordinator sends `EXPIRE` under a new write id, as after any other partial result.
//!
//! A retry of the first request is logged and consumes its id, like every retry. So no delayed
//! attempt can execute `EXPIRE` a second time.
//!
//! A shared request doesn't show where each client's pipeline begins. There, the leader also stops
//! *before* large reads that follow a write. They then lead their client's next request.

use keyspace::command::Access;
use sagedb_base::knobs;
use sagedb_protocol::redis::{Pipeline, Unit};

/// Consecutive reads are large if their replies exceed this fraction of the largest result that a
/// group remembers, that is 8 KiB. Smaller ones are not worth another round trip.
const LARGE_DIVISOR: usize = 16;

/// Decides where a pipeline that [reads before it writes](Pipeline::reads_first) stops.
pub(in crate::executor) struct LeadingReads<'a> {
    pipeline: &'a Pipeline,
    /// The number of reads since the last write.
    reads: usize,
    /// The memory of their replies.
    bytes: usize,
}

impl<'a> LeadingReads<'a> {
    pub(super) fn new(pipeline: &'a Pipeline) -> Self {
        Self { pipeline, reads: 0, bytes: 0 }
    }

    /// Records the reply to the unit at `index`. If the pipeline must stop, returns the number of
    /// replies to keep. Only reads lose their replies, so nothing needs a rollback.
    pub(super) fn record(&mut self, index: usize, reply_bytes: usize) -> Option<usize> {
        let Pipeline { units, connections, .. } = self.pipeline;
        let may_write = |unit: &Unit| unit.access() > Access::Read;
        if may_write(&units[index]) {
            *self = Self::new(self.pipeline);
            return None;
        }

        self.reads += 1;
        self.bytes += reply_bytes;
        if self.bytes <= knobs::SESSION_ANSWER_BYTES_MAX.get() / LARGE_DIVISOR {
            return None;
        }

        let next = index + 1;
        match next - self.reads {
            0 if units.get(next).is_some_and(may_write) => Some(next),
            first_read @ 1.. if *connections > 1 => Some(first_read),
            _ => None,
        }
    }
}
