//! Submits jobs to the executor's task, and waits until their batches are applied.

use std::sync::Arc;

use tokio::sync::mpsc::Permit;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::executor::Job;
use crate::logs::SlowLines;
use crate::protocol::command::{Action, Outcome};
use crate::protocol::cross_shard::StepReply;
use crate::protocol::versions;
use crate::raft::adapter::type_config::CommitTimes;
use crate::raft::replica::Replica;
use crate::types::deadline::Deadline;
use crate::types::error::Error;
use crate::types::host;
use crate::types::ids::Index;

/// The capacity of the queue to the executor. Callers wait while it is full (backpressure).
const PROPOSALS_MAX: usize = 1024;

/// A job queued for the executor.
pub(crate) struct QueuedJob {
    pub(super) job: Arc<Job>,
    pub(super) deadline: Deadline,
    pub(super) pause: Option<Pause>,
    pub(super) sender: oneshot::Sender<Result<JobAnswer, Error>>,
}

/// Later jobs wait until the sender is dropped, but only briefly.
pub(crate) type Pause = oneshot::Receiver<()>;

/// The executor's answer to a job.
pub(crate) enum JobAnswer {
    /// Its batch is applied.
    Applied(Index, Outcome, CommitTimes),
    /// Its batch was computed on another state, and has changed nothing.
    Rejected,
    /// It is a step, which needs no batch.
    Provisional(StepReply),
}

/// The queue of jobs.
pub(crate) fn queue() -> (mpsc::Sender<QueuedJob>, mpsc::Receiver<QueuedJob>) {
    mpsc::channel(PROPOSALS_MAX)
}

impl Replica {
    /// Replicates and applies one action, as [`Replica::submit`] does.
    pub(crate) async fn propose(
        &self,
        action: Action,
        deadline: Deadline,
    ) -> Result<(Index, Outcome), Error> {
        self.check_level(&action)?;
        self.submit(Job::Action(action), deadline).await
    }

    /// Executes a job, and waits until its batch is applied here. Returns the index of the batch,
    /// and the job's outcome.
    ///
    /// # Errors
    /// openraft refuses a batch before it appends it: [`Error::NotLeader`] means that the job was
    /// not and never will be applied. After that any failure leaves its outcome unknown, even if
    /// this replica has removed the entry from its log: another replica may have the entry and
    /// still win an election.
    pub(crate) async fn submit(
        &self,
        job: Job,
        deadline: Deadline,
    ) -> Result<(Index, Outcome), Error> {
        match self.ask_executor(job, None, deadline).await? {
            JobAnswer::Applied(index, outcome, _) => Ok((index, outcome)),
            JobAnswer::Rejected | JobAnswer::Provisional(_) => {
                Err(Error::unavailable("the job was not logged"))
            }
        }
    }

    /// As [`Replica::submit`]. With a pause, no other job is in flight from the return until the
    /// pause ends, unless the first batch was rejected.
    pub(crate) async fn ask_executor(
        &self,
        job: Job,
        mut pause: Option<Pause>,
        deadline: Deadline,
    ) -> Result<JobAnswer, Error> {
        static SLOW: SlowLines = SlowLines::unused();
        let (job, until) = (Arc::new(job), deadline.instant().into());
        let (started, disk_time) = (host::now(), self.storage.wal.disk_time());
        loop {
            self.check_trusted()?;
            if matches!(*job, Job::Write(..)) && self.memory_budget.is_behind() {
                let late = |_| Error::Overloaded { queue: "the queue of evictions".into() };
                Box::pin(timeout_at(until, self.memory_budget.caught_up())).await.map_err(late)?;
            }
            let slot = match self.proposals.try_reserve() {
                Ok(slot) => slot,
                Err(_) => Box::pin(self.reserve_slot(until)).await?,
            };
            // From here on the outcome of the job can be unknown.
            let (sender, answer) = oneshot::channel();
            slot.send(QueuedJob { job: Arc::clone(&job), deadline, pause: pause.take(), sender });
            let late = |_| Error::outcome_unknown("no quorum acknowledged it in time");
            let stopped = |_| Error::outcome_unknown("the replica has stopped");
            let answer = timeout_at(until, answer).await.map_err(late)?.map_err(stopped)??;
            // The outcome in a wrong state says nothing about the outcome on the other replicas.
            if self.is_quarantined() {
                return Err(Error::outcome_unknown("the replica was quarantined"));
            }
            if let JobAnswer::Applied(.., progress) = &answer
                && let Some(left_out) =
                    SLOW.admit(progress.applied.saturating_duration_since(started))
            {
                let disk = self.storage.wal.disk_time().saturating_sub(disk_time);
                progress.log_slow_write(started, disk, left_out);
            }
            if !matches!(answer, JobAnswer::Rejected) {
                return Ok(answer);
            }
        }
    }

    /// Fails if the group may have members that can't read the action.
    fn check_level(&self, action: &Action) -> Result<(), Error> {
        versions::check_loggable(self.state.read(|state| state.level), action)
    }

    /// For the planted bug `next-version`: the actions in the new encoding, if the group may use
    /// it.
    #[cfg(feature = "planted-bugs")]
    pub(super) fn planted_next(
        &self,
        mut batch: crate::protocol::command::Batch,
    ) -> crate::protocol::command::Batch {
        if self.check_level(&Action::Next(Box::new(Action::Expire))).is_ok() {
            for command in &mut batch.commands {
                command.action = Action::Next(Box::new(command.action.clone()));
            }
        }
        batch
    }

    async fn reserve_slot(&self, until: Instant) -> Result<Permit<'_, QueuedJob>, Error> {
        let slot = timeout_at(until, self.proposals.reserve()).await;
        let full = |_| Error::Overloaded { queue: "the queue of writes".into() };
        slot.map_err(full)?.map_err(|_| Error::unavailable("the replica is stopping"))
    }
}
