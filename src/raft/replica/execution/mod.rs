//! The task that drives the [executor](crate::executor): it feeds it jobs, parks those that are
//! blocked by a lock, paced or throttled, proposes the batches to Raft, and releases the replies.
//!
//! Group commit: a round executes all queued jobs, so that they share an entry, a sync and a
//! message to each follower. On a saturated CPU, the entry stays open for a few more rounds
//! ([`BatchWindow`]). On a slow disk, it may wait for the clients of the last one ([`Cohorts`]).
//! Otherwise rounds are pipelined: the next one doesn't wait for the commit.
//!
//! Most jobs take microseconds, and run in this task. One that takes longer is rolled back, and
//! runs again on another thread, so that reads and connections need not wait for it.
//!
//! Between rounds, the task is in one [`Phase`]:
//!
//! ```text
//!             a job              more jobs are expected
//!   Idle ─────────────▶ Active ────────────────────────▶ Batching
//!     ▲                  │   ▲                              │
//!     └──────────────────┘   └──────────────────────────────┘
//!     no job is parked, and    the window ends, and the
//!     no batch is in flight    batch is proposed
//! ```

mod cohorts;
mod parked;
mod unlogged;
mod waiter;

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};
use std::{iter, mem};

use futures::future::OptionFuture;
use keyspace::redis::error::{Ticket, Wait};
use openraft::alias::WatchSenderOf;
use openraft::async_runtime::watch::{WatchReceiver, WatchSender};
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use sagedb_base::limits::{BATCH_COMMANDS_MAX, REQUEST_TIMEOUT_MAX};
use sagedb_base::planted::{self, Bug};
use sagedb_base::runtime::WakeFilter;
use sagedb_base::runtime::batch_window::{BatchWindow, Policy};
use sagedb_base::runtime::cpu_pressure;
use sagedb_protocol::command::{Action, Batch};
use sagedb_protocol::cross_shard::{Decision, Holder, StepReply, TxnId};
use sagedb_protocol::versions::OLDEST;
use sagedb_rpc::Gatherer;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::key::Key;
use sagedb_types::timeouts::{progress, slow_disks};
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{MissedTickBehavior, interval, sleep, sleep_until, timeout};

use crate::executor::throttle::Backlog;
use crate::executor::{Executed, Executor, Inputs, Job, Woken};
use crate::raft::adapter::type_config::{ResultCallback, TypeConfig};
use crate::raft::replica::Replica;
use crate::raft::replica::chain::{Chain, ChainState};
use crate::raft::replica::execution::cohorts::Cohorts;
use crate::raft::replica::execution::parked::{ParkedJobs, PendingJob};
use crate::raft::replica::execution::waiter::{AnswerSender, BatchWaiter, JobResult};
use crate::raft::replica::proposals::{
    JobAnswer, JobQueues, QueuedJob, inline_limit, thread_limit,
};
use crate::raft::shared::mailboxes::{Letter, Mailboxes};
use crate::store::apply::ApplyVerdict;
use crate::store::threads::on_thread;

/// The longest time for which a job may pause the executor. The process that has requested the
/// pause may have died.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// After this much execution, a batch has amortized its fixed cost. It is proposed then, so that
/// followers and clients work on it while the next jobs execute.
const BATCH_TIME_MAX: Duration = Duration::from_millis(2);
/// How long a batch of [deferrable](Job::is_deferrable) jobs may wait for another job.
const DEFERRAL_MAX: Duration = Duration::from_millis(16);
/// How long any other batch may wait for the `Prepare` of an active subtransaction.
const VOTE_WAIT_MAX: Duration = Duration::from_millis(4);
/// The interval at which timeouts are checked, while there are any.
const TICK: Duration = Duration::from_millis(20);
/// The interval at which a new leader checks whether it has applied its first entry.
const FIRST_ENTRY_POLL: Duration = Duration::from_millis(1);
/// The task is idle after this many checks without work. One can fall between any two requests.
const IDLE_TICKS: u32 = 2;

type BatchResult = ClientWriteResult<TypeConfig>;

/// Raft has stopped, and so the task ends.
struct Stopped;

struct ExecutionTask {
    phase: Phase,
    replica: Replica,
    executor: Executor,
    window: BatchWindow,
    cohorts: Arc<Mutex<Cohorts>>,
    /// The clients that have joined a batch in this round.
    arrivals: usize,
    /// The batches in flight. The channel is not tokio's `watch`, which wakes receivers in an order
    /// that a simulation can't repeat.
    chain: WatchSenderOf<TypeConfig, Chain>,
    /// The jobs of the batches that are not proposed to Raft yet.
    waiters: VecDeque<BatchWaiter>,
    parked: ParkedJobs,
    /// Whether all jobs of those batches are [deferrable](Job::is_deferrable).
    may_defer: bool,
    /// Whether timeouts were checked since the parked jobs were last tried.
    must_retry_parked: bool,
    /// The ticket of the newest job.
    last_ticket: Ticket,
    /// Whether the tip has the keys. A replica can be elected while it loads a snapshot.
    is_loaded: bool,
    /// Whether the tip has the first entry of this leader. Until then, every batch is rejected.
    is_current: bool,
    /// The checks of timeouts since the last round with work.
    idle_ticks: u32,
}

/// What the task waits for between two rounds, besides new jobs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Nothing: no batch is in flight, and no job is parked.
    Idle,
    /// The next check of timeouts.
    Active,
    /// That check, and the end of the [`BatchWindow`]. Until then, the batch takes more jobs.
    Batching { until: tokio::time::Instant },
}

/// Executes jobs until the replica stops.
pub(crate) async fn run(replica: Replica, queues: JobQueues<mpsc::Receiver<QueuedJob>>) {
    let mut task = ExecutionTask {
        phase: Phase::Idle,
        executor: Executor::new(host::random(), Some(replica.changes.history()))
            .with_samples(replica.workload.samples.clone())
            .with_pollers(Arc::<Mailboxes>::clone(&replica.mailboxes)),
        window: BatchWindow::new(Policy::ENTRIES, Arc::clone(&replica.counters.proposals)),
        cohorts: Arc::default(),
        arrivals: 0,
        chain: new_chain(),
        waiters: VecDeque::new(),
        parked: ParkedJobs::default(),
        may_defer: true,
        must_retry_parked: false,
        last_ticket: Ticket::default(),
        is_loaded: true,
        is_current: false,
        idle_ticks: 0,
        replica,
    };
    let Err(Stopped) = task.serve(queues).await;
}

fn new_chain() -> WatchSenderOf<TypeConfig, Chain> {
    TypeConfig::watch_channel(Chain::default()).0
}

/// Takes the jobs that are in a queue now, at most [`BATCH_COMMANDS_MAX`].
fn take_queued(queue: &mut mpsc::Receiver<QueuedJob>) -> impl Iterator<Item = QueuedJob> {
    let count = queue.len().min(BATCH_COMMANDS_MAX);
    iter::from_fn(|| queue.try_recv().ok()).take(count)
}

/// Whether other requests may be waiting for the transaction of a job.
fn holds_locks(proposal: &QueuedJob) -> bool {
    matches!(
        *proposal.job,
        Job::Step(_)
            | Job::CrossShard(_)
            | Job::Action(Action::EndTxn(_) | Action::EndTxnAfter(..) | Action::Replace(_))
    )
}

impl ExecutionTask {
    /// Waits for what the phase needs, executes a round, and enters the next phase.
    async fn serve(
        &mut self,
        JobQueues { mut urgent, mut normal }: JobQueues<mpsc::Receiver<QueuedJob>>,
    ) -> Result<Infallible, Stopped> {
        let mut is_saturated = cpu_pressure::detector(Duration::ZERO);
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut round = Vec::new();
        let mut gatherer = Gatherer::default();
        let mut tick_filter = WakeFilter::default();
        let mut urgent_filter = WakeFilter::default();
        let memory_budget = Arc::clone(&self.replica.memory_budget);

        loop {
            // While eviction lags behind the writes, new requests stay in their queue, in order.
            let awaits_eviction = memory_budget.is_behind();

            // Wait for a job, for the next check of timeouts, or for the end of the batch window.
            let open_until = match self.phase {
                Phase::Batching { until } => Some(until),
                Phase::Idle | Phase::Active => None,
            };
            let tick = poll_fn(|cx| tick_filter.poll(cx, |cx| ticks.poll_tick(cx)));
            let job = poll_fn(|cx| match urgent_filter.poll(cx, |cx| urgent.poll_recv(cx)) {
                Poll::Ready(job) => Poll::Ready(job),
                Poll::Pending if awaits_eviction => Poll::Pending,
                Poll::Pending => normal.poll_recv(cx),
            });
            tokio::select! {
                biased;
                _ = tick, if self.phase != Phase::Idle => {
                    self.idle_ticks = self.idle_ticks.saturating_add(1);
                    self.expire();
                }
                first = job => {
                    let first = first.ok_or(Stopped)?;
                    // Let more jobs arrive, so that they share the batch. A step of a transaction
                    // gains nothing from that: its reply waits for no batch.
                    if !matches!(*first.job, Job::Step(_)) {
                        gatherer.gather(|| urgent.len() + normal.len()).await;
                    }
                    round.push(first);
                }
                Some(()) = OptionFuture::from(open_until.map(sleep_until)) => {}
                () = self.replica.state.new_txn_waiter(), if open_until.is_some() => {}
                () = memory_budget.caught_up(), if awaits_eviction => {}
            }

            // Execute all jobs that have arrived, as one round.
            round.extend(take_queued(&mut urgent));
            if !awaits_eviction {
                round.extend(take_queued(&mut normal));
            }
            if !round.is_empty() || !self.parked.jobs.is_empty() {
                self.idle_ticks = 0;
                self.round(&mut round, &mut urgent).await?;
            }
            self.phase = self.end_round(&mut is_saturated).await?;
        }
    }

    /// Proposes the batch, unless it should wait for more jobs. Returns the next phase.
    async fn end_round(
        &mut self,
        mut is_saturated: impl FnMut() -> bool,
    ) -> Result<Phase, Stopped> {
        if let Some(until) = self.wait_for_cohort() {
            return Ok(Phase::Batching { until });
        }
        if let Some(delay) = self.delay_for_txns(&mut is_saturated) {
            let now = tokio::time::Instant::now();
            let mut until = now + delay;
            if let Phase::Batching { until: earlier } = self.phase {
                until = until.min(earlier);
            }
            if now < until {
                return Ok(Phase::Batching { until });
            }
        }

        // The batch does not stay open while jobs are parked: they may be waiting for a transaction
        // in the batch.
        let may_wait = || self.parked.jobs.is_empty() && is_saturated();
        let size = self.waiters.iter().map(|waiter| waiter.clients).sum();
        let is_open = size > 0 || matches!(self.phase, Phase::Batching { .. });
        if is_open && let Some(until) = self.window.wait_until(size, may_wait) {
            return Ok(Phase::Batching { until });
        }

        self.submit().await?;
        let has_batches = self.chain.borrow_watched().is_busy() && self.replica.group.leads();
        if self.idle_ticks < IDLE_TICKS || has_batches {
            return Ok(Phase::Active);
        }

        // An idle executor drops its tip, which would keep replaced values alive.
        self.executor.release_tip();
        self.chain = new_chain();
        Ok(Phase::Idle)
    }

    /// Until when the batch should wait for the clients of earlier ones.
    fn wait_for_cohort(&mut self) -> Option<tokio::time::Instant> {
        if self.arrivals == 0 && self.waiters.is_empty() {
            return None;
        }
        let now = tokio::time::Instant::now();
        let mut cohorts = self.cohorts.lock();
        cohorts.record_arrivals(mem::take(&mut self.arrivals), now);

        // Parked jobs and readers may be waiting for a transaction in the batch.
        let is_urgent = !self.parked.jobs.is_empty() || self.replica.state.has_txn_waiters();
        if is_urgent || self.waiters.is_empty() { None } else { cohorts.wait_until(now) }
    }

    /// How long the batch may wait, so that it shares an entry with a cross-shard transaction.
    fn delay_for_txns(&self, mut is_saturated: impl FnMut() -> bool) -> Option<Duration> {
        // A reader may be waiting for a `Finish` in the batch.
        if self.waiters.is_empty() || self.replica.state.has_txn_waiters() {
            return None;
        }

        // No client waits for the end of a transaction, so it can share an entry with the next.
        if self.may_defer {
            let is_next_near = self.executor.active_txns().next().is_some() || is_saturated();
            return is_next_near.then_some(DEFERRAL_MAX);
        }

        // `Prepare` follows the steps at once, whereas `Decide` has to wait for a commit first.
        let votes_here = |txn: &TxnId| Some(txn.decides) != self.replica.group.id();
        let is_vote_near = self.executor.active_txns().any(votes_here);
        (is_vote_near && self.parked.jobs.is_empty() && is_saturated()).then_some(VOTE_WAIT_MAX)
    }

    /// Executes new jobs, and parked ones whose keys are free.
    async fn round(
        &mut self,
        proposals: &mut Vec<QueuedJob>,
        urgent: &mut mpsc::Receiver<QueuedJob>,
    ) -> Result<(), Stopped> {
        self.rebase().await?;

        let may_unlock =
            mem::take(&mut self.must_retry_parked) || proposals.iter().any(holds_locks);
        let mut started = host::now();
        let mut expired_at = started;

        for proposal in proposals.drain(..) {
            // A round of long scripts can take many seconds. Other jobs must not wait for its end.
            if started - expired_at > TICK && !proposal.job.is_urgent() {
                for proposal in take_queued(urgent) {
                    let job = self.admit(proposal);
                    self.run(job, &mut started).await?;
                }
                self.expire();
                self.run_parked(&mut started).await?;
                expired_at = started;
            }
            let job = self.admit(proposal);
            self.run(job, &mut started).await?;
        }

        // A transaction may have ended or timed out, and so have unlocked keys for parked jobs.
        if may_unlock {
            self.run_parked(&mut started).await?;
        }
        self.executor.suspend();
        Ok(())
    }

    /// Gives a new job its ticket.
    fn admit(&mut self, proposal: QueuedJob) -> PendingJob {
        self.last_ticket.0 += 1;
        PendingJob { proposal, ticket: self.last_ticket, locks: BTreeSet::new(), wait: None }
    }

    /// Tries all parked jobs again, in their order. Those that are still blocked are parked again.
    async fn run_parked(&mut self, started: &mut Instant) -> Result<(), Stopped> {
        for job in self.parked.take() {
            self.run(job, started).await?;
        }
        Ok(())
    }

    /// Executes or parks a job. Then executes the follow-up jobs that writes have left in the
    /// executor ([`Executor::owed_job`]).
    async fn run(&mut self, job: PendingJob, started: &mut Instant) -> Result<(), Stopped> {
        self.pace(started).await?;
        let ticket = job.ticket;
        match self.execute(job).await? {
            Some(waiting) => self.parked.push(waiting),
            None => self.executor.release(ticket),
        }

        while let Some(job) = self.executor.owed_job() {
            self.pace(started).await?;
            if self.replica.group.leads() && self.is_loaded {
                self.execute_now(&Arc::new(job), None).await?;
            }
        }
        Ok(())
    }

    /// Proposes the batch and yields to other tasks, if the round has run for long since `started`,
    /// or has changed much.
    async fn pace(&mut self, started: &mut Instant) -> Result<(), Stopped> {
        if self.executor.must_rebase() || host::now() - *started > BATCH_TIME_MAX {
            self.submit().await?;
            self.executor.suspend();
            yield_now().await;
            self.rebase().await?;
            *started = host::now();
        }
        Ok(())
    }

    /// Starts a new chain on the applied state if that is possible or necessary, and otherwise
    /// continues the current one.
    async fn rebase(&mut self) -> Result<(), Stopped> {
        // While batches are open or in flight, the next jobs must build on their effects.
        let has_batches = match self.chain.borrow_watched().state() {
            ChainState::Pipelining if !planted::bug(Bug::LoseJobs) => true,
            ChainState::Pipelining | ChainState::Applied => !self.waiters.is_empty(),
            ChainState::Draining | ChainState::Broken => false,
        };
        if has_batches && self.is_loaded && !self.executor.must_rebase() {
            self.replica.state.read(|applied| {
                self.is_loaded = applied.unloaded.is_none();
                self.executor.resume(applied);
            });
            return Ok(());
        }

        // Otherwise, propose what is left, and wait for the results of the current chain.
        self.submit().await?;
        let mut chain = self.chain.subscribe();
        while chain.borrow_and_update().is_busy() && !planted::bug(Bug::LoseJobs) {
            // Without a quorum, Raft refuses the next batch, so that its clients need not wait.
            let is_stalled = timeout(TICK, chain.changed()).await.is_err();
            if is_stalled && !self.has_quorum() {
                break;
            }
        }

        self.is_current = self.until_first_entry().await;

        // Start again from the applied state. Late results of a chain that has not been applied
        // completely must not affect the new chain.
        if chain.borrow_watched().state() != ChainState::Applied {
            self.chain = new_chain();
        }
        if self.is_loaded && self.replica.state.read(|applied| self.executor.reuse_tip(applied)) {
            return Ok(());
        }

        let mut applied = self.replica.state.frozen();
        applied.dedup.skip_hashes();
        self.is_loaded = applied.unloaded.is_none();
        self.executor.rebase(applied);
        Ok(())
    }

    /// Waits until a new leader has applied its first entry, and returns whether it has. That can
    /// take as long as its predecessor's lease.
    ///
    /// Meanwhile, the jobs stay in their queue, and so in order. If they were executed, their
    /// batches would be rejected, and they would return to the queue in any order. A write that
    /// its client has abandoned could then replace that client's next one.
    async fn until_first_entry(&self) -> bool {
        while !self.replica.knows_all_writes() && !planted::bug(Bug::IgnoreParent) {
            if !self.has_quorum() {
                return false;
            }
            sleep(FIRST_ENTRY_POLL).await;
        }
        true
    }

    /// Executes a job. Returns the job if it must wait.
    async fn execute(&mut self, job: PendingJob) -> Result<Option<PendingJob>, Stopped> {
        let PendingJob { mut proposal, ticket, mut locks, wait } = job;

        // Skip a job whose sender no longer waits, or has withdrawn the job. Once the executor has
        // won the claim, the sender can't withdraw the job any more.
        if proposal.sender.is_closed() {
            return Ok(None);
        }
        if let Some(claim) = proposal.claim.take()
            && !claim.take()
        {
            return Ok(None);
        }

        if let Job::Action(action) = &*proposal.job
            && let Some((txn, Decision::Abort)) = action.finishes()
        {
            self.parked.abort(txn, &mut self.executor);
        }

        let group = &self.replica.group;
        let executed = if !group.leads() || !self.is_loaded || !self.is_current {
            let leader = group.leader().filter(|leader| leader.node != group.me.node);
            self.executor.resign();
            self.answer_woken();
            Executed::Refused(Error::NotLeader { leader })
        } else if let Some(wait) = wait.filter(|wait| self.lasts(*wait)) {
            Executed::Waiting(wait)
        } else if self.must_wait(&proposal.job, &locks) {
            Executed::Blocked(self.executor.will_wait_for(&proposal.job).cloned().collect())
        } else {
            // Any job may log what an old release can't read. The level must say so first.
            if (1..OLDEST).contains(&self.executor.level()) {
                tracing::info!(level = OLDEST, "upgrading the data of an old release");
                self.execute_now(&Arc::new(Job::Action(Action::RaiseLevel(OLDEST))), None).await?;
            }
            self.execute_now(&proposal.job, Some(ticket)).await?
        };

        let QueuedJob { job, sender, pause, .. } = match executed {
            Executed::Blocked(more) => {
                locks.extend(more);
                return Ok(Some(PendingJob { proposal, ticket, locks, wait: None }));
            }
            Executed::Waiting(wait) => {
                return Ok(Some(PendingJob { proposal, ticket, locks, wait: Some(wait) }));
            }
            Executed::Logged(index, outcome) if reads_tip(&proposal.job) => {
                proposal.sender.send(Ok(JobAnswer::Applied(index, outcome, None))).ok();
                return Ok(None);
            }
            _ => proposal,
        };

        // A job can pause the executor only if the job was logged.
        let pause = pause.filter(|_| matches!(executed, Executed::Logged(..)));
        let waiters = self.waiters.len();
        self.answer(executed, job.clients(), sender);
        self.may_defer &= job.is_deferrable() || self.waiters.len() == waiters;
        if let Some(pause) = pause {
            self.submit().await?;
            timeout(PAUSE_MAX + slow_disks::allowance(), pause).await.ok();
        }
        Ok(None)
    }

    /// Whether a job must be parked without an attempt: one of the `keys` that it has waited for is
    /// still locked, or the job would overtake a parked job that wants the same key.
    fn must_wait(&self, job: &Job, keys: &BTreeSet<Key>) -> bool {
        keys.iter().any(|key| self.executor.is_locked_against(job, key))
            || self.executor.will_wait_for(job).any(|key| self.parked.wanted.contains(key))
    }

    /// Whether jobs that add data must wait. New ones don't overtake those that wait already.
    fn is_pacing(&self) -> bool {
        self.parked.has_paced || self.replica.memory_budget.must_pace()
    }

    /// Whether a parked job must go on waiting, so that another attempt would be wasted.
    fn lasts(&self, wait: Wait) -> bool {
        match wait {
            Wait::Memory => self.is_pacing(),
            Wait::Indexer => {
                self.executor.is_throttling(self.backlog(), self.replica.time.now().group_ms())
            }
            Wait::Write(earlier) => self.executor.is_waiting(earlier),
        }
    }

    fn backlog(&self) -> Backlog {
        Backlog {
            bytes: self.replica.state.indexer().backlog_bytes(),
            is_awaited: self.replica.state.indexer().is_awaited(),
            has_queue: self.parked.has_throttled,
        }
    }

    /// Answers a job, now or when its batch is applied.
    fn answer(&mut self, executed: Executed, clients: usize, sender: AnswerSender) {
        let is_spanning = matches!(executed, Executed::Spanning(..));
        let waiter =
            |index, result, sender| BatchWaiter { index, result, clients, is_spanning, sender };

        let answer = match executed {
            Executed::Logged(index, outcome) | Executed::Spanning(index, outcome) => {
                return self.wait_for_batch(waiter(index, JobResult::Outcome(outcome), sender));
            }
            Executed::Unlogged(index, outcome) => {
                return self.answer_as_read(waiter(index, JobResult::Outcome(outcome), sender));
            }
            // No validation follows, and the tip may be stale, as that of a new leader is.
            Executed::Provisional(StepReply::Aborted(abort)) if abort.reveals_values() => {
                let tip = self.executor.tip_index();
                return self.answer_as_read(waiter(tip, JobResult::StepAborted(abort), sender));
            }
            Executed::Provisional(reply) => Ok(JobAnswer::Provisional(reply)),
            Executed::Parked => Ok(JobAnswer::Parked),
            Executed::Refused(error) => Err(error),
            Executed::Blocked(_) | Executed::Waiting(_) | Executed::Slow => {
                Err(Error::unavailable("the request took too long"))
            }
        };

        sender.send(answer).ok();
    }

    /// Sends the results of woken commands, such as `BLPOP`, to their mailboxes. Like any answer,
    /// such a result waits until its batch is applied.
    fn answer_woken(&mut self) {
        for Woken { id, poller, executed, bytes } in self.executor.take_woken() {
            let (sender, answer) = oneshot::channel();
            self.answer(executed, 1, sender);
            self.may_defer = false;

            let replica = self.replica.clone();
            self.replica.spawn(async move {
                let result = match answer.await {
                    Ok(Ok(JobAnswer::Applied(index, outcome, _))) if !replica.is_quarantined() => {
                        let deadline = Deadline::after(REQUEST_TIMEOUT_MAX);
                        replica.wait_for_write_quorum(index, outcome, deadline).await
                    }
                    _ => Err(Error::outcome_unknown("the command is no longer parked")),
                };
                replica.mailboxes.post(poller, Letter { id, result, bytes });
            });
        }
    }

    fn wait_for_batch(&mut self, waiter: BatchWaiter) {
        self.arrivals += waiter.clients;

        // The commands that a job wakes can be in later batches than the job.
        let position = self.waiters.partition_point(|earlier| earlier.index <= waiter.index);
        self.waiters.insert(position, waiter);
    }

    /// Executes a job in this task, or on another thread if the job turns out to be slow.
    async fn execute_now(
        &mut self,
        job: &Arc<Job>,
        ticket: Option<Ticket>,
    ) -> Result<Executed, Stopped> {
        self.executor.refuse_writes(self.replica.write_refusal());
        let is_paced = self.is_pacing();
        let backlog = self.backlog();
        let inputs = Inputs { ticket, is_paced, backlog, ..self.replica.inputs(inline_limit()) };
        let executed = self.executor.execute(job, &inputs);
        self.answer_woken();
        if !matches!(executed, Executed::Slow) {
            return Ok(executed);
        }

        // The job was rolled back. Propose the earlier jobs, so that they need not wait for it, and
        // lend the executor to a thread that may block.
        self.submit().await?;
        let mut executor = mem::take(&mut self.executor);
        let job = Arc::clone(job);
        let inputs = Inputs { ticket, is_paced, backlog, ..self.replica.inputs(thread_limit()) };
        let (executed, executor) = on_thread(move || (executor.execute(&job, &inputs), executor))
            .await
            .map_err(|_| Stopped)?;
        self.executor = executor;
        self.answer_woken();
        Ok(executed)
    }

    /// Ends the subtransactions that block parked jobs for too long, and the jobs whose deadline
    /// has passed.
    fn expire(&mut self) {
        self.must_retry_parked = true;
        let now = self.replica.time.now().group_ms();
        let mut wanted = Vec::new();
        for key in &self.parked.wanted {
            let Some(holder) = self.executor.subtxn_holding(key) else { continue };
            if self.replica.renewals.is_renewed(Holder::Txn(*holder)) {
                progress::record_at_leader();
            } else {
                wanted.push(key);
            }
        }
        self.executor.expire_subtxns(wanted.into_iter(), now);

        // Refuse a job shortly before its deadline, while its sender still waits. The sender then
        // knows that the job had no effect.
        for job in self.parked.take() {
            if job.proposal.deadline.left() > 2 * TICK {
                self.parked.push(job);
            } else {
                self.executor.release(job.ticket);
                job.refuse();
            }
        }
    }

    fn has_quorum(&self) -> bool {
        let group = &self.replica.group;
        group.leader().is_some_and(|leader| leader.node == group.me.node)
    }

    /// Waits until the queue of the log has capacity. Without a quorum, the wait ends early: Raft
    /// refuses the next batch, which then needs no capacity.
    async fn until_log_has_capacity(&mut self) {
        let wal = &self.replica.storage.wal;
        while !wal.has_capacity() {
            if timeout(TICK, wal.until_capacity()).await.is_ok() || !self.has_quorum() {
                break;
            }
        }
    }

    /// Proposes all batches to Raft.
    async fn submit(&mut self) -> Result<(), Stopped> {
        self.may_defer = true;
        for batch in self.executor.take_batches() {
            self.until_log_has_capacity().await;

            // The waiters are sorted by index, so those of this batch come first.
            let count =
                self.waiters.iter().take_while(|waiter| waiter.index == batch.index).count();
            let mut waiters: Vec<BatchWaiter> = self.waiters.drain(..count).collect();

            if planted::bug(Bug::EarlyReply) && has_no_effects(&batch) {
                for BatchWaiter { index, result, sender: early, .. } in waiters.drain(..) {
                    early.send(Ok(result.into_answer(index, None))).ok();
                }
            }
            #[cfg(feature = "planted-bugs")]
            let batch = self.replica.planted_next(batch);

            self.replica.long_results.hold(batch.id, self.executor.take_long_results(&batch));
            self.chain.send_if_modified(|chain| {
                chain.record_proposal();
                true
            });
            let callback = self.on_result(&batch, waiters);
            let proposed = self.replica.group.raft.client_write_ff(batch, Some(callback));
            proposed.await.map_err(|_| Stopped)?;
        }
        Ok(())
    }

    /// What happens once a batch has its result. This task can't wait for that, because it may
    /// itself be waiting for the chain, or for a slow job.
    fn on_result(&self, batch: &Batch, waiters: Vec<BatchWaiter>) -> ResultCallback<BatchResult> {
        let Batch { id, index, .. } = *batch;
        let clients = waiters.iter().map(|waiter| waiter.clients).sum();
        let in_flight = self.window.track(clients);
        let (cohorts, proposed) = (Arc::clone(&self.cohorts), tokio::time::Instant::now());
        cohorts.lock().record_proposal(clients, self.replica.storage.wal.sync_time(), proposed);
        let chain = self.chain.clone();
        // The replica owns Raft, which owns the callback.
        let replica = Arc::downgrade(&self.replica.0);

        ResultCallback::new(move |result: BatchResult, progress| {
            let Some(replica) = replica.upgrade().map(Replica) else { return };
            let verdict =
                result.map(|written| written.data).map_err(|error| replica.write_failed(error));

            // Update the chain before the answers go out, so that the next jobs of their
            // clients find the batch ended.
            chain.send_if_modified(|chain| {
                chain.record_verdict(index, &verdict);
                true
            });
            replica.long_results.settle(id, verdict.as_ref().ok().copied());
            drop(in_flight);
            cohorts.lock().record_answers(clients, proposed, tokio::time::Instant::now());

            for BatchWaiter { index, result, is_spanning, sender, .. } in waiters {
                let answer = match &verdict {
                    Ok(ApplyVerdict::Applied) => Ok(result.into_answer(index, Some(progress))),
                    _ if is_spanning => Err(Error::outcome_unknown("a part of it was not logged")),
                    Ok(ApplyVerdict::Rejected) => Ok(JobAnswer::Rejected),
                    Err(error) => Err(error.clone()),
                };
                sender.send(answer).ok();
            }
        })
    }
}

/// For [`Bug::ReadTip`].
fn reads_tip(job: &Job) -> bool {
    planted::bug(Bug::ReadTip) && matches!(job, Job::Write(write, _) if write.only_reads())
}

/// For [`Bug::EarlyReply`].
fn has_no_effects(batch: &Batch) -> bool {
    batch.commands.iter().all(
        |command| matches!(&command.action, Action::Commit(commit) if commit.effects.is_empty()),
    )
}

impl Replica {
    fn write_failed(&self, error: ClientWriteError<TypeConfig>) -> Error {
        match error {
            ClientWriteError::ForwardToLeader(forward) => self.group.not_leader(&forward),
            ClientWriteError::LogEntryDiscarded(_) => {
                Error::outcome_unknown("the leader changed during replication")
            }
            // Not possible for a batch.
            ClientWriteError::ChangeMembershipError(_)
            | ClientWriteError::PreconditionFailed(_) => {
                Error::outcome_unknown("unexpected reply from raft")
            }
        }
    }
}
