//! The jobs that have executed, and whose answers wait for their batches.

use keyspace::redis::error::Abort;
use sagedb_protocol::command::Outcome;
use sagedb_protocol::cross_shard::StepReply;
use sagedb_types::error::Error;
use sagedb_types::ids::Index;
use tokio::sync::oneshot;

use crate::raft::adapter::type_config::CommitTimes;
use crate::raft::replica::proposals::JobAnswer;

/// A job that waits for its batch.
pub(super) struct BatchWaiter {
    pub(super) index: Index,
    pub(super) result: JobResult,
    /// See [`Job::clients`](crate::executor::Job::clients).
    pub(super) clients: usize,
    /// See [`Executed::Spanning`](crate::executor::Executed::Spanning).
    pub(super) is_spanning: bool,
    pub(super) sender: AnswerSender,
}

/// A result that counts only if a batch is applied.
pub(super) enum JobResult {
    Outcome(Outcome),
    /// A step has failed because of what it has read.
    StepAborted(Abort),
}

impl JobResult {
    pub(super) fn into_answer(self, index: Index, times: Option<CommitTimes>) -> JobAnswer {
        match self {
            Self::Outcome(outcome) => JobAnswer::Applied(index, outcome, times),
            Self::StepAborted(abort) => JobAnswer::Provisional(StepReply::Aborted(abort)),
        }
    }
}

pub(super) type AnswerSender = oneshot::Sender<Result<JobAnswer, Error>>;
