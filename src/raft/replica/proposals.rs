//! Submits jobs to the executor's task, and waits until their batches are applied. Also
//! provides the inputs of their execution.
//!
//! A *job* is one request to the executor, such as a write. The caller queues a [`QueuedJob`], and
//! waits for its [`JobAnswer`]. If the job's batch is rejected, nothing has changed, so the job is
//! queued again.
//!
//! A caller that simply timed out could not tell whether its job will still run. So the caller and
//! the executor race for a [`JobClaim`]: the executor takes the claim to start the job, and the
//! caller takes it to withdraw a job that has waited too long. If the caller wins, the job never
//! runs, and the client can safely retry.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

use sagedb_base::limits::{EXECUTION_TIME_MAX, INLINE_TIME_MAX};
use sagedb_base::logs::SlowLines;
use sagedb_base::presence::GAP_MIN;
use sagedb_protocol::command::{Action, Outcome};
use sagedb_protocol::cross_shard::StepReply;
use sagedb_protocol::versions;
use sagedb_rpc::within;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Error, Space};
use sagedb_types::host;
use sagedb_types::ids::Index;
use tokio::sync::{mpsc, oneshot};

use crate::executor::{Inputs, Job, TimeLimit};
use crate::raft::adapter::type_config::CommitTimes;
use crate::raft::replica::Replica;

/// The capacity of the queue to the executor. Callers wait while it is full (backpressure).
const PROPOSALS_MAX: usize = 1024;

/// A job queued for the executor.
pub(crate) struct QueuedJob {
    pub(super) job: Arc<Job>,
    pub(super) deadline: Deadline,
    /// `None` once the executor has taken the claim.
    pub(super) claim: Option<JobClaim>,
    pub(super) pause: Option<Pause>,
    pub(super) sender: oneshot::Sender<Result<JobAnswer, Error>>,
}

/// Pauses the executor after a job: later jobs wait until the sender is dropped, but only briefly.
pub(crate) type Pause = oneshot::Receiver<()>;

/// The executor's answer to a job.
pub(crate) enum JobAnswer {
    /// The job's batch is applied. There are no times if the job needed no batch of its own.
    Applied(Index, Outcome, Option<CommitTimes>),
    /// The job's batch was computed on another state, and has changed nothing.
    Rejected,
    /// The job is a step of a transaction, which needs no batch.
    Provisional(StepReply),
    /// The job has changed only the parked commands.
    Parked,
}

/// One end of the executor's two queues.
pub(crate) struct JobQueues<T> {
    /// See [`Job::is_urgent`].
    pub(super) urgent: T,
    pub(super) normal: T,
}

/// The queues of jobs.
pub(crate) fn queue() -> (JobQueues<mpsc::Sender<QueuedJob>>, JobQueues<mpsc::Receiver<QueuedJob>>)
{
    let (urgent_sender, urgent_receiver) = mpsc::channel(PROPOSALS_MAX);
    let (normal_sender, normal_receiver) = mpsc::channel(PROPOSALS_MAX);
    (
        JobQueues { urgent: urgent_sender, normal: normal_sender },
        JobQueues { urgent: urgent_receiver, normal: normal_receiver },
    )
}

/// Decides the race between the executor, which starts a job, and its sender, which withdraws it.
#[derive(Clone, Default)]
pub(super) struct JobClaim(Arc<AtomicBool>);

impl JobClaim {
    /// Returns `true` only to the first caller.
    pub(super) fn take(&self) -> bool {
        !self.0.swap(true, Relaxed)
    }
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
            JobAnswer::Rejected | JobAnswer::Provisional(_) | JobAnswer::Parked => {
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
        let job = Arc::new(job);
        let started = host::now();
        let disk_time = self.storage.wal.disk_time();

        loop {
            self.check_trusted()?;

            let answer = self.enqueue(&job, pause.take(), deadline).await?;
            // The outcome in a wrong state says nothing about the outcome on the other replicas.
            if self.is_quarantined() {
                return Err(Error::outcome_unknown("the replica was quarantined"));
            }

            if let JobAnswer::Applied(.., Some(progress)) = &answer
                && let Some(left_out) =
                    SLOW.admit(progress.applied.saturating_duration_since(started))
            {
                let disk = self.storage.wal.disk_time().saturating_sub(disk_time);
                progress.log_slow_write(started, disk, left_out);
            }

            // A rejected batch has changed nothing, so the job can safely execute again.
            if !matches!(answer, JobAnswer::Rejected) {
                return Ok(answer);
            }

            // The job has lost its place in the queue. If its client may have timed out meanwhile,
            // a newer write may be ahead of it. So its node must check the client first.
            if job.begins_request() && host::now() >= started + GAP_MIN {
                return Err(Error::unavailable("the batch of the write was rejected"));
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
        mut batch: sagedb_protocol::command::Batch,
    ) -> sagedb_protocol::command::Batch {
        if self.state.read(|state| state.level) > versions::NEWEST {
            for command in &mut batch.commands {
                command.action = Action::Next(Box::new(command.action.clone()));
            }
        }
        batch
    }

    /// Queues a job, and waits for its answer. A job that has not started after three quarters of
    /// its time is withdrawn. So overload causes refusals, not unknown outcomes.
    async fn enqueue(
        &self,
        job: &Arc<Job>,
        pause: Option<Pause>,
        deadline: Deadline,
    ) -> Result<JobAnswer, Error> {
        let deadline = deadline.for_leader();
        let start_by = deadline.at_most(deadline.left() * 3 / 4);
        let overloaded = || Error::Overloaded { queue: "the queue of writes".into() };
        let queue = if job.is_urgent() { &self.proposals.urgent } else { &self.proposals.normal };
        let slot = match queue.try_reserve() {
            Ok(slot) => Ok(slot),
            Err(_) => {
                within(start_by, Box::pin(queue.reserve())).await.map_err(|_| overloaded())?
            }
        };
        let slot = slot.map_err(|_| Error::unavailable("the replica is stopping"))?;

        let (sender, mut answer) = oneshot::channel();
        let claim = JobClaim::default();
        slot.send(QueuedJob {
            job: Arc::clone(job),
            deadline,
            claim: Some(claim.clone()),
            pause,
            sender,
        });

        // If this task wins the claim, the executor has not started the job, and never will.
        let answer = match within(start_by, &mut answer).await {
            Ok(answer) => answer,
            Err(_) if claim.take() => return Err(overloaded()),
            Err(_) => {
                let late = |_| Error::outcome_unknown("no quorum acknowledged it in time");
                within(deadline, answer).await.map_err(late)?
            }
        };
        answer.map_err(|_| Error::outcome_unknown("the replica has stopped"))?
    }
}

/// The time limit of work that starts now on a thread of the runtime.
pub(crate) fn inline_limit() -> TimeLimit {
    TimeLimit::Inline(Instant::now() + INLINE_TIME_MAX)
}

/// The time limit of work that starts now on a thread of its own.
pub(crate) fn thread_limit() -> TimeLimit {
    TimeLimit::OnThread(Instant::now() + EXECUTION_TIME_MAX)
}

impl Replica {
    /// The inputs of a request that executes now.
    pub(crate) fn inputs(&self, limit: TimeLimit) -> Inputs {
        let full = match self.memory_budget.check() {
            _ if self.storage.reserve.refuses_puts() => Some(Space::Disk),
            Err(Error::NoCapacity(space)) => Some(space),
            _ => None,
        };

        let now = self.time.now();
        Inputs {
            wall_ms: now.wall_ms,
            group_ms: now.group_ms(),
            stepped_ms: now.stepped_ms,
            dates: now.dates,
            seed: host::seed(),
            full,
            headroom: self.memory_budget.headroom(),
            limit,
            ..Inputs::default()
        }
    }
}
