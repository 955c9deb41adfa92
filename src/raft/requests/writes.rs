//! Writes and transaction steps, which go to the executor, and read-only requests.

use std::sync::Arc;
use std::thread::available_parallelism;
use std::time::Duration;

use keyspace::redis::error::Abort;
use tokio::sync::Semaphore;
use tokio::task::yield_now;
use tokio::time::timeout_at;

use crate::executor::Job;
use crate::executor::read::read;
use crate::planted::{self, Bug};
use crate::protocol::command::{ClientWrite, Outcome};
use crate::protocol::cross_shard::{StepReply, TxnMessage, TxnOperation};
use crate::protocol::kv::{Acks, KvReply};
use crate::protocol::output::Applied;
use crate::raft::replica::Replica;
use crate::raft::replica::execution::{blocking_limit, inline_limit};
use crate::raft::replica::proposals::JobAnswer;
use crate::raft::requests::locks::until;
use crate::raft::requests::reads::position;
use crate::store::blocking::blocking;
use crate::types::deadline::Deadline;
use crate::types::error::Error;
use crate::types::host::{self, ProcessLocal};
use crate::types::ids::Index;
use crate::types::kv::consistency::GroupIndex;
use crate::types::kv::write_id::WriteId;

/// After a longer read, the runtime polls its sockets and timers before the next read begins.
const SHORT_READ_MAX: Duration = Duration::from_millis(1);

/// Long reads of all groups in this process leave half of the processors free.
static LONG_READS: ProcessLocal<Arc<Semaphore>> = ProcessLocal::new(|| {
    Arc::new(Semaphore::new((available_parallelism().map_or(1, usize::from) / 2).max(1)))
});

impl Replica {
    /// Executes a client's write. When this returns, `max(majority, --quorum)` voters have it on
    /// disk.
    pub(crate) async fn write(
        &self,
        write: &ClientWrite,
        write_id: Option<WriteId>,
        deadline: Deadline,
    ) -> Result<KvReply, Error> {
        self.admit()?;
        if write.restores() {
            self.memory_budget.check_for_restore()?;
        }
        let (index, outcome) = self.submit(Job::Write(write.clone(), write_id), deadline).await?;
        self.written(index, outcome, deadline).await
    }

    /// Executes a step of a cross-shard transaction.
    pub(crate) async fn step(
        &self,
        step: &Arc<TxnOperation>,
        deadline: Deadline,
    ) -> Result<StepReply, Error> {
        let _permit = self.permit()?;
        match self.ask_executor(Job::Step(Arc::clone(step)), None, deadline).await? {
            JobAnswer::Provisional(reply) => Ok(reply),
            JobAnswer::Applied(index, outcome, _) => {
                match self.written(index, outcome, deadline).await? {
                    KvReply::Written { at, ts, output, acks } => {
                        Ok(StepReply::Recalled { at, ts, output, acks })
                    }
                    KvReply::Read(_) | KvReply::ReadAll(_) => Ok(StepReply::Lost),
                }
            }
            JobAnswer::Rejected => Ok(StepReply::Lost),
        }
    }

    /// Validates, prepares or decides a cross-shard transaction.
    pub(super) async fn end_subtxn(
        &self,
        message: &Arc<TxnMessage>,
        deadline: Deadline,
    ) -> Result<KvReply, Error> {
        self.admit()?;
        let opening = until(deadline, self.opening_txns.read()).await?;
        let (index, outcome) = self.submit(Job::CrossShard(Arc::clone(message)), deadline).await?;
        drop(opening);
        self.written(index, outcome, deadline).await
    }

    /// The reply to a write with this outcome, once `--quorum` voters have it.
    async fn written(
        &self,
        index: Index,
        outcome: Outcome,
        deadline: Deadline,
    ) -> Result<KvReply, Error> {
        let group = self.state.group_name().cloned();
        let group = group.ok_or_else(|| Error::outcome_unknown("the group has not formed yet"))?;
        let Applied { index, ts, result } =
            applied(outcome, GroupIndex { group: Arc::clone(&group), index })?;
        let at = GroupIndex { group, index };
        let output = result.map_err(|why| why.at(at.clone()))?;
        let acks = self.wait_acknowledged(index, deadline).await?;
        Ok(KvReply::Written { at, ts, output, acks })
    }

    /// Answers a read-only request from the applied state, which must be confirmed.
    pub(super) async fn read_only(
        &self,
        request: &ClientWrite,
        deadline: Deadline,
    ) -> Result<KvReply, Error> {
        if planted::bug(Bug::ReadTip) {
            return Box::pin(self.read_locked(request, deadline)).await;
        }
        let permit = self.inline_reads.acquire().await;
        let (state, started) = (self.state.frozen(), host::now());
        let mut at = position(&state)?;
        let mut result = read(&state, request, &self.inputs(inline_limit()));
        // While the read waits, this state would keep replaced values alive.
        drop(state);
        if host::now() - started > SHORT_READ_MAX {
            yield_now().await;
        }
        drop(permit);
        if let Err(Abort::Timeout) = result {
            let busy = |_| Error::Overloaded { queue: "the queue of long reads".into() };
            let permit = Arc::clone(&LONG_READS.get()).acquire_owned();
            let permit = timeout_at(deadline.instant().into(), permit).await;
            let permit = permit.map_err(busy)?;
            let state = self.state.frozen();
            at = position(&state)?;
            let (request, inputs) = (request.clone(), self.inputs(blocking_limit()));
            let ended = blocking(move || (read(&state, &request, &inputs), permit)).await;
            (result, _) = ended.map_err(|error| Error::unavailable(error.to_string()))?;
        }
        let Ok(result) = result else { return Box::pin(self.read_locked(request, deadline)).await };
        self.check_trusted()?;
        let output = result.map_err(|why| why.at(at.clone()))?;
        Ok(KvReply::Written { at, ts: 0, output, acks: Acks::default() })
    }

    /// Answers a read-only request that is blocked by a lock. In the executor's queue, new
    /// transactions can't starve it.
    async fn read_locked(
        &self,
        request: &ClientWrite,
        deadline: Deadline,
    ) -> Result<KvReply, Error> {
        let (index, outcome) = self
            .submit(Job::Write(request.clone(), None), deadline)
            .await
            .map_err(|error| match error {
                Error::OutcomeUnknown { reason } => Error::Unavailable { reason },
                error => error,
            })?;
        let at = GroupIndex { index, ..self.state.read(position)? };
        let output = applied(outcome, at.clone())?.result.map_err(|why| why.at(at.clone()))?;
        Ok(KvReply::Written { at, ts: 0, output, acks: Acks::default() })
    }
}

/// The result that the group has recorded, or why there is none. `at` is the state that decided.
fn applied(outcome: Outcome, at: GroupIndex) -> Result<Applied, Error> {
    Err(match outcome {
        Outcome::Applied(applied) => return Ok(applied),
        Outcome::NoSession => Error::NoSession,
        Outcome::Superseded => Error::outcome_unknown("the coordinator no longer waits for it"),
        Outcome::Declined(why) => why.at(at),
        Outcome::KeysFull => {
            Error::Overloaded { queue: "the group's memory of idempotency keys".into() }
        }
        // The entry was applied, so nothing may be promised.
        Outcome::Done | Outcome::Decided(_) | Outcome::Refused(_) => {
            Error::outcome_unknown("the state machine gave another result")
        }
    })
}
