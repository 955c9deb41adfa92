//! Writes and transaction steps, which go to the executor.

use std::sync::Arc;

use keyspace::redis::reply::Reply;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::command::Outcome;
use sagedb_protocol::cross_shard::{StepReply, TxnMessage, TxnOperation};
use sagedb_protocol::kv::{WriteRequest, Written};
use sagedb_protocol::output::{Applied, Output};
use sagedb_protocol::redis::Unit;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::ids::Index;
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::write_id::WriteId;

use crate::executor::Job;
use crate::raft::replica::Replica;
use crate::raft::replica::proposals::JobAnswer;
use crate::raft::requests::locks::wait_for_locks;

impl Replica {
    /// Executes a client's write. When this returns, `max(majority, --quorum)` voters have it on
    /// disk.
    pub(crate) async fn write(
        &self,
        WriteRequest { write, write_id }: &WriteRequest,
        is_first_attempt: bool,
        deadline: Deadline,
    ) -> Result<Written, Error> {
        self.admit()?;
        self.workload.count_write(write);
        self.restart_pop_timers(write);

        // A restore needs memory for the lines of the backup file that it carries. The exception is
        // a line whose expiry time is 0. Its value has always expired, so it stores nothing, and
        // may even free the parts of a collection that earlier lines have stored.
        if write.restored().any(|line| line.expires != Some(0)) {
            self.memory_budget.check_for_restore()?;
        }

        let job = match (write, write_id) {
            (ClientWrite::Redis(pipeline), Some(WriteId::Session(id))) if is_first_attempt => {
                Job::FirstAttempt(Arc::clone(pipeline), *id)
            }
            _ => Job::Write(write.clone(), write_id.clone()),
        };
        let (index, outcome) = self.submit(job, deadline).await?;
        self.count_redeliveries(write, &outcome);
        self.wait_for_write_quorum(index, outcome, deadline).await
    }

    /// Applies [`Unit::Extend`] on arrival, because the executor's queue may be long.
    fn restart_pop_timers(&self, write: &ClientWrite) {
        let ClientWrite::Redis(pipeline) = write else { return };
        for unit in &pipeline.units {
            let Unit::Extend(kept) = unit else { continue };

            let now = host::now();
            let mut timers = self.pop_timers.lock();
            for key in kept {
                timers.entry(key.clone()).and_modify(|since| *since = now);
            }
        }
    }

    /// Counts the popped elements that a write has returned to their lists, for the metrics.
    fn count_redeliveries(&self, write: &ClientWrite, outcome: &Outcome) {
        let ClientWrite::Redis(pipeline) = write else { return };
        let Outcome::Applied(Applied { result: Ok(Output::Replies(replies)), .. }) = outcome else {
            return;
        };

        for (unit, reply) in pipeline.units.iter().zip(replies.iter()) {
            if let (Unit::Return(_), Reply::Integer(elements)) = (unit, reply) {
                self.counters.redeliveries.inc_by(elements.unsigned_abs());
            }
        }
    }

    /// Executes a step of a cross-shard transaction.
    pub(crate) async fn step(
        &self,
        step: &Arc<TxnOperation>,
        deadline: Deadline,
    ) -> Result<StepReply, Error> {
        let _permit = self.permit()?;
        self.workload.count(1, host::now());

        match self.ask_executor(Job::Step(Arc::clone(step)), None, deadline).await? {
            JobAnswer::Provisional(reply) => Ok(reply),
            // An earlier attempt with the same idempotency key has ended the transaction.
            JobAnswer::Applied(index, outcome, _) => {
                let Written { at, ts, output, acks } =
                    self.wait_for_write_quorum(index, outcome, deadline).await?;
                Ok(StepReply::Recalled { at, ts, output, acks })
            }
            JobAnswer::Rejected | JobAnswer::Parked => Ok(StepReply::Lost),
        }
    }

    /// Validates, prepares or decides a cross-shard transaction.
    pub(super) async fn end_subtxn(
        &self,
        message: &Arc<TxnMessage>,
        deadline: Deadline,
    ) -> Result<Written, Error> {
        self.admit()?;

        // A move must wait for the prepared transactions in its ranges. It holds this lock
        // exclusively meanwhile, so that new transactions can't keep it waiting forever.
        let opening = wait_for_locks(deadline, self.opening_txns.read()).await?;
        let (index, outcome) = self.submit(Job::CrossShard(Arc::clone(message)), deadline).await?;
        drop(opening);

        self.wait_for_write_quorum(index, outcome, deadline).await
    }

    /// Waits until `--quorum` voters have a write, and returns the reply for its outcome. If the
    /// outcome is a failure, returns the error at once.
    pub(crate) async fn wait_for_write_quorum(
        &self,
        index: Index,
        outcome: Outcome,
        deadline: Deadline,
    ) -> Result<Written, Error> {
        let group = self.state.group_name().cloned();
        let group = group.ok_or_else(|| Error::outcome_unknown("the shard has not formed yet"))?;

        let Applied { index, ts, result } =
            applied(outcome, GroupIndex { group: Arc::clone(&group), index })?;
        let at = GroupIndex { group, index };
        let output = result.map_err(|why| why.at(at.clone()))?;

        let acks = self.wait_acknowledged(index, deadline).await?;
        Ok(Written { at, ts, output, acks })
    }
}

/// The result that the group has recorded, or why there is none. `at` is the state that decided.
pub(super) fn applied(outcome: Outcome, at: GroupIndex) -> Result<Applied, Error> {
    Err(match outcome {
        Outcome::Applied(applied) => return Ok(applied),
        Outcome::NoSession => Error::NoSession,
        Outcome::Superseded => Error::outcome_unknown("the coordinator no longer waits for it"),
        Outcome::Declined(why) => why.at(at),
        Outcome::KeysFull => {
            Error::Overloaded { queue: "the shard's memory of idempotency keys".into() }
        }
        // These outcomes don't belong to a client's write. But the entry was applied, so the write
        // may have taken effect. A refusal would wrongly promise that it has not.
        Outcome::Done | Outcome::Decided(_) | Outcome::Refused(_) => {
            Error::outcome_unknown("the state machine gave another result")
        }
    })
}
