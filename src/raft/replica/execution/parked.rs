//! The jobs that the executor has set aside, because they wait for a lock, for backpressure to
//! end, or for an earlier write.

use std::collections::{BTreeSet, VecDeque};
use std::mem;

use keyspace::redis::error::{Ticket, Wait};
use sagedb_protocol::cross_shard::{StepReply, TxnId};
use sagedb_types::error::Error;
use sagedb_types::key::Key;

use crate::executor::{Executor, Job};
use crate::raft::replica::proposals::{JobAnswer, QueuedJob};

/// A job that has left the executor's queue, and has not executed yet.
pub(super) struct PendingJob {
    pub(super) proposal: QueuedJob,
    pub(super) ticket: Ticket,
    /// The locked keys for which the job has waited so far.
    pub(super) locks: BTreeSet<Key>,
    /// What its last attempt has waited for, unless that was a lock.
    pub(super) wait: Option<Wait>,
}

impl PendingJob {
    /// Answers a job that has waited until its deadline.
    pub(super) fn refuse(self) {
        let reason = match self.wait {
            Some(wait) => format!("the write has waited too long for {wait}"),
            None => "a transaction has locked the key for too long".to_owned(),
        };
        self.proposal.sender.send(Err(Error::unavailable(reason))).ok();
    }
}

/// The parked jobs, and what they wait for. A new job that needs the same waits behind them, so
/// that none of them starves.
#[derive(Default)]
pub(super) struct ParkedJobs {
    /// In the order of their tickets.
    pub(super) jobs: VecDeque<PendingJob>,
    /// The locked keys for which they have waited.
    pub(super) wanted: BTreeSet<Key>,
    /// Whether one of them waits for [`Wait::Memory`].
    pub(super) has_paced: bool,
    /// Whether one of them waits for [`Wait::Indexer`].
    pub(super) has_throttled: bool,
}

impl ParkedJobs {
    pub(super) fn push(&mut self, job: PendingJob) {
        self.wanted.extend(job.locks.iter().cloned());
        self.has_paced |= job.wait == Some(Wait::Memory);
        self.has_throttled |= job.wait == Some(Wait::Indexer);
        self.jobs.push_back(job);
    }

    /// Answers the steps of a transaction that has aborted. They would lock their keys in vain.
    pub(super) fn abort(&mut self, txn: TxnId, executor: &mut Executor) {
        for job in self.take() {
            if matches!(&*job.proposal.job, Job::Step(step) if step.txn == txn) {
                executor.release(job.ticket);
                job.proposal.sender.send(Ok(JobAnswer::Provisional(StepReply::Lost))).ok();
            } else {
                self.push(job);
            }
        }
    }

    /// Removes all jobs.
    pub(super) fn take(&mut self) -> VecDeque<PendingJob> {
        mem::take(self).jobs
    }
}
