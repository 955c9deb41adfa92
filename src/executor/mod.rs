//! The leader's executor: it runs every write as a plain function on the key space, and logs the
//! effects (write-behind logging, as in Amazon MemoryDB, SIGMOD 2024, §3.2).
//!
//! ```text
//!             ┌── executes on the tip ──┐                       every replica
//! Job ──────▶ │ write set ──▶ Commit    │ ── Batch ── Raft ──▶  applies the batch, if it was
//!             └── applies to the tip ───┘                       computed on this very state
//! reply ◀──────────────────────── when the batch is applied ────┘
//! ```
//!
//! The [**tip**](tip) is the applied state plus all batches in flight. It shares everything
//! unchanged with the state, and starts anew from time to time, when no batch is in flight.
//!
//! # Rules
//!
//! 1. Everything that changes the state goes through the executor, in one order.
//! 2. A [`Batch`] applies only to the state that it was computed on. Otherwise it is rejected, and
//!    its jobs are executed again.
//! 3. No reply reaches a client before the tip that it has seen is applied, and known to have been
//!    current: by a later batch, or as for a read. Only the coordinator of a transaction sees
//!    provisional replies.
//! 4. Every retry consumes its id, even without effects. Otherwise the delayed first attempt of a
//!    pop that has returned nil could take an element that no client receives.
//! 5. Readers never see the tip. They run on the applied state ([`read`]).
//! 6. Time is an input. It rises by at least a microsecond with each command. For logged ones,
//!    that holds across leaders, too.
//! 7. A request that aborts leaves nothing behind, because its effects reach the tip only at its
//!    end.
//! 8. A client's new write doesn't overtake a waiting one that has the same key ([`order`]).
//!
//! [`invariants`] asserts what these rules mean for each commit and each prepared transaction.
//!
//! This module does no I/O. `raft::replica::execution` feeds it, and hands its batches to Raft.
//! `docs/decisions/writes.md` compares the alternatives.

mod batches;
mod expiry;
pub(crate) mod headroom;
mod http;
mod invariants;
pub(crate) mod lookups;
mod order;
mod participant;
pub(crate) mod read;
pub(crate) mod recency;
mod redis;
pub(crate) mod renewals;
mod sampling;
mod subtxns;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod throttle;
mod tip;
mod view;
mod writes;

use std::sync::Arc;
use std::time::Instant;

use keyspace::dates::DateConversion;
use keyspace::effect::Predecessors;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{Ticket, Wait};
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::blocking::{Cancel, Park, PollerId};
use sagedb_protocol::command::{Action, Batch, ClientWrite, Outcome, RaftCommand};
use sagedb_protocol::cross_shard::{
    RedisWork, StepReply, TxnId, TxnMessage, TxnOperation, TxnStep, Work,
};
use sagedb_protocol::moves::MoveStep;
use sagedb_protocol::output::Applied;
use sagedb_protocol::redis::{Pipeline, Unit};
use sagedb_types::clock::TimestampMs;
use sagedb_types::error::{Error, Space};
use sagedb_types::host;
use sagedb_types::ids::Index;
use sagedb_types::item::Version;
use sagedb_types::key::Key;
use sagedb_types::kv::txn::Txn;
use sagedb_types::kv::write_id::{SessionWriteId, WriteId};

use crate::executor::batches::Batches;
use crate::executor::headroom::{Headroom, Reservations};
use crate::executor::order::{KeySet, WriteOrder};
use crate::executor::redis::redelivery::RedeliveredKeys;
use crate::executor::subtxns::Subtxns;
use crate::executor::throttle::{Allowance, Backlog, Throttle, least_weight};
use crate::executor::writes::Logging;
use crate::executor::writes::blocked::Blocked;
use crate::executor::writes::time_steps::KeysBeforeStep;
use crate::store::apply::moves;
use crate::store::apply::work::{self, INLINE_WORK_MAX};
use crate::store::history::SharedHistory;
use crate::store::state::State;

pub(crate) use self::sampling::{Sample, WriteSamples};
pub(crate) use self::writes::blocked::{Pollers, Woken};

/// Work for the executor.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Job {
    /// A client's write, and the id that deduplicates it.
    Write(ClientWrite, Option<WriteId>),
    /// The first attempt of a Redis pipeline. No duplicate is in flight, so a pipeline without
    /// effects may go unlogged.
    FirstAttempt(Arc<Pipeline>, SessionWriteId),
    /// A step of a cross-shard transaction.
    Step(Arc<TxnOperation>),
    /// Validates, prepares or decides a cross-shard transaction.
    CrossShard(Arc<TxnMessage>),
    /// A blocking command, which waits in the executor if it finds nothing.
    Park(Park),
    /// Ends a blocking command with nil, unless the command already has a result.
    Cancel(Cancel),
    /// Goes on with the parked commands whose nodes were not ready.
    Resume,
    /// Drops the parked commands of a node whose mailbox is closed.
    Gone(PollerId),
    /// Goes on with the parked commands that the last job has woken.
    Serve,
    /// Evicts those of these keys that still have this version and are not locked.
    Evict(Vec<(Key, Version)>),
    /// A change that needs no execution.
    Action(Action),
}

impl Job {
    /// Whether the job overtakes the queued requests of clients. The server's own work does, and so
    /// does a transaction that holds locks.
    pub(crate) fn is_urgent(&self) -> bool {
        match self {
            Self::Write(..) | Self::FirstAttempt(..) | Self::Park(_) => false,
            // The first group of a transaction chooses the timestamp. So a step with a timestamp
            // follows an earlier step.
            Self::Step(step) => step.ts.is_some(),
            Self::CrossShard(_)
            | Self::Cancel(_)
            | Self::Resume
            | Self::Gone(_)
            | Self::Serve
            | Self::Evict(_)
            | Self::Action(_) => true,
        }
    }

    /// The size of the values and arguments that a client has sent with the job, in bytes.
    fn data_bytes(&self) -> usize {
        let of_units = |units: &[Unit]| units.iter().map(Unit::bytes).sum();
        let of_txn = |txn: &Txn| txn.writes().map(|(_, write)| write.put_bytes()).sum();

        match self {
            Self::Write(ClientWrite::Key(write), _) => write.write.put_bytes(),
            Self::Write(ClientWrite::Txn(txn), _) => of_txn(txn),
            Self::Write(ClientWrite::Redis(pipeline), _) | Self::FirstAttempt(pipeline, _) => {
                of_units(&pipeline.units)
            }
            Self::Step(step) => match &step.work {
                Work::Txn(txn) => of_txn(txn),
                Work::Redis {
                    work: RedisWork::Units(units) | RedisWork::PlainUnits(units),
                    ..
                } => of_units(units),
                Work::Lock | Work::Redis { .. } | Work::Flush { .. } => 0,
            },
            _ => 0,
        }
    }

    /// The number of clients that wait for the job.
    pub(crate) fn clients(&self) -> usize {
        match self {
            Self::Write(write, _) => write.clients(),
            Self::FirstAttempt(pipeline, _) => pipeline.connections.into(),
            Self::Action(_) if self.is_deferrable() => 0,
            Self::Resume | Self::Gone(_) | Self::Serve | Self::Evict(_) => 0,
            Self::Step(_)
            | Self::CrossShard(_)
            | Self::Park(_)
            | Self::Cancel(_)
            | Self::Action(_) => 1,
        }
    }

    /// Whether the job only completes a transaction whose client has its reply. Its locks end as
    /// soon as it executes, so only readers of its keys wait for its entry.
    pub(crate) fn is_deferrable(&self) -> bool {
        let Self::Action(action) = self else { return false };
        matches!(action.txn_step(), Some(TxnStep::Finish { .. } | TxnStep::Forget { .. }))
    }

    /// Whether the job is a client's new work for this group, to which backpressure applies.
    pub(crate) fn begins_request(&self) -> bool {
        match self {
            Self::Write(..) | Self::FirstAttempt(..) | Self::Park(_) => true,
            Self::Step(step) => step.subtxn.is_none(),
            Self::CrossShard(_)
            | Self::Cancel(_)
            | Self::Resume
            | Self::Gone(_)
            | Self::Serve
            | Self::Evict(_)
            | Self::Action(_) => false,
        }
    }
}

/// What a job depends on besides the state.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Inputs {
    /// The leader's wall clock.
    pub(crate) wall_ms: TimestampMs,
    /// The group's time.
    pub(crate) group_ms: TimestampMs,
    /// How far this replica has stepped that time forward, in total.
    pub(crate) stepped_ms: u64,
    /// Converts the deadlines that clients give or read as dates.
    pub(crate) dates: DateConversion,
    /// Seeds the job's random numbers.
    pub(crate) seed: u64,
    /// What is full, so that writes which add data are refused.
    pub(crate) full: Option<Space>,
    /// The job's rank in the order of arrival. A job without one may overtake waiting writes.
    pub(crate) ticket: Option<Ticket>,
    /// Whether writes that add data must wait for [`Wait::Memory`].
    pub(crate) is_paced: bool,
    /// The work that waits for the search indexer.
    pub(crate) backlog: Backlog,
    /// What the job may add to that. The executor fills this in.
    pub(crate) allowance: Allowance,
    /// The memory that copies and padding may add.
    pub(crate) headroom: Headroom,
    /// How long the job may execute.
    pub(crate) limit: TimeLimit,
}

/// How long a job may execute.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum TimeLimit {
    /// Without a limit.
    #[default]
    None,
    /// On a thread that other tasks need. A job that doesn't finish is [`Executed::Slow`].
    Inline(Instant),
    /// On a thread of its own. A job that doesn't finish fails.
    OnThread(Instant),
}

impl TimeLimit {
    pub(crate) fn budget(self) -> Budget {
        /// In a simulation, a job gets this many times fewer steps inline.
        const INLINE_STEPS_DIVISOR: usize = 4;

        match (self, host::step_budget()) {
            (Self::None, _) => Budget::until(None),
            (Self::Inline(end) | Self::OnThread(end), None) => Budget::until(Some(end)),
            (Self::Inline(_), Some(steps)) => Budget::of_steps(steps / INLINE_STEPS_DIVISOR),
            (Self::OnThread(_), Some(steps)) => Budget::of_steps(steps),
        }
    }

    fn is_inline(self) -> bool {
        matches!(self, Self::Inline(_))
    }
}

/// The result of executing a job.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Executed {
    /// The job has this outcome once the batch with this index is applied.
    Logged(Index, Outcome),
    /// Like `Logged`, but some effects are in earlier batches, which can apply without this one.
    Spanning(Index, Outcome),
    /// The job has changed only the parked commands.
    Parked,
    /// The job has only read the tip, which ends with this entry. The outcome counts once that
    /// entry is applied, if a linearizable read needs no later one.
    Unlogged(Index, Outcome),
    /// The reply to a step, which counts only if its transaction commits.
    Provisional(StepReply),
    /// The job was not executed.
    Refused(Error),
    /// The job was not executed, and must wait until these keys are unlocked.
    Blocked(Vec<Key>),
    /// The job was not executed, and must wait for something else.
    Waiting(Wait),
    /// The job was not executed, and needs [`TimeLimit::OnThread`].
    Slow,
}

/// The executor of one group.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(crate) struct Executor {
    batches: Batches,
    subtxns: Subtxns,
    reservations: Reservations,
    throttle: Throttle,
    order: WriteOrder,
    blocked: Blocked,
    redelivered: RedeliveredKeys,
    keys_before_step: KeysBeforeStep,
    samples: WriteSamples,
    writes_before_sample: usize,
    /// See [`Executor::refuse_writes`].
    write_refusal: Option<Error>,
    /// The time of the last command, in microseconds.
    now_us: u64,
}

impl Executor {
    /// An executor whose batch ids follow `random`. `history` has the changes of the applied state.
    pub(crate) fn new(random: u64, history: Option<SharedHistory>) -> Self {
        Self { batches: Batches::new(random, history), ..Self::default() }
    }

    /// Adds its samples of writes to these.
    pub(crate) fn with_samples(self, samples: WriteSamples) -> Self {
        Self { samples, ..self }
    }

    /// Continues on the applied state. If batches are still in flight, later ones will be rejected.
    pub(crate) fn rebase(&mut self, applied: State) {
        if applied.head != self.state().head {
            // Subtransactions have read another history, and its leader may have used any
            // microsecond.
            self.subtxns = Subtxns::default();
            self.keys_before_step.forget();
            self.now_us = self.now_us.max(applied.clock.saturating_mul(1000).saturating_add(999));

            // That leader may also have served commands that are still parked here.
            self.blocked.release(|park| applied.dedup.look_up(park.id).is_some());
            self.blocked.mark_all();
        }

        self.reservations.release_before(Index::MAX);
        self.throttle.release_before(Index::MAX);
        self.batches.rebase(applied);
    }

    /// Continues on top of the batches in flight. The tip borrows the map of the applied state.
    pub(crate) fn resume(&mut self, applied: &State) {
        self.reservations.release_before(applied.next_index());
        self.throttle.release_before(applied.next_index());
        self.batches.tip.borrow_items(applied);
    }

    /// Replaces [`Executor::rebase`] if the applied state has caught up with a recent tip. Returns
    /// whether it did. With few clients, each write would otherwise pay for a new tip.
    pub(crate) fn reuse_tip(&mut self, applied: &State) -> bool {
        let tip = self.state();
        let is_same = applied.head == tip.head && applied.next_index() == tip.next_index();
        let can_reuse = is_same && applied.unloaded.is_none() && self.batches.is_tip_recent();
        if can_reuse {
            self.resume(applied);
        }
        can_reuse
    }

    /// Lets the applied state change in place. [`Executor::resume`] or [`Executor::rebase`] must
    /// precede the next job.
    pub(crate) fn suspend(&mut self) {
        self.batches.tip.return_items();
    }

    /// The index of the last entry whose effects the tip has.
    pub(crate) fn tip_index(&self) -> Index {
        self.batches.tip.index()
    }

    /// Frees the tip. [`Executor::rebase`] must precede the next job.
    pub(crate) fn release_tip(&mut self) {
        self.batches.rebase(State { head: self.state().head, ..State::default() });
    }

    /// Ends all subtransactions and parked commands, because this replica no longer leads.
    pub(crate) fn resign(&mut self) {
        self.blocked.release(|_| true);
        self.subtxns = Subtxns::default();
    }

    /// Whether the tip differs so much from the state that it was cloned from that the batches in
    /// flight must be applied first. This bounds its memory, also when commits stall.
    pub(crate) fn must_rebase(&self) -> bool {
        self.batches.has_diverged()
    }

    /// Sets the error for clients' writes while the group could never acknowledge them, or clears
    /// it. Requests without effects, and the server's own jobs, still execute.
    pub(crate) fn refuse_writes(&mut self, refusal: Option<Error>) {
        self.write_refusal = refusal;
    }

    /// Executes a job on the tip. Call [`Executor::release`] unless the job waits for another
    /// attempt.
    pub(crate) fn execute(&mut self, job: &Job, inputs: &Inputs) -> Executed {
        // Memory that is reserved for earlier writes is not available to this job.
        let txn = if let Job::Step(step) = job { Some(step.txn) } else { None };
        let groups = self.state().claim.as_ref().map_or(1, |claim| claim.topology.groups.len());
        let headroom = self.reservations.deduct(inputs.headroom, groups, txn);
        let data_bytes = job.data_bytes();
        let full = inputs.full.or_else(|| headroom.full_for(data_bytes));
        let allowance = self.throttle.begin_job(data_bytes, inputs.backlog, inputs.group_ms);
        let inputs = Inputs { full, allowance, headroom, ..*inputs };

        let executed = self.dispatch(job, &inputs);
        if matches!(executed, Executed::Blocked(_) | Executed::Waiting(_))
            && let Some(ticket) = inputs.ticket
        {
            self.reserve_keys(job, ticket, &executed);
        }
        self.serve_after_job(&inputs);

        // A transaction keeps its reservation until the batch that ends the transaction is applied.
        let subtxns = &self.subtxns;
        let tip = &self.batches.tip;
        if let Some(txn) = txn
            && let Some(held) = subtxns.get(&txn)
        {
            self.reservations.set_for_txn(txn, held.writes.unallocated_bytes());
        }
        let is_open =
            |txn: &_| subtxns.get(txn).is_some() || tip.state().open_txns.has_prepared(txn);
        self.reservations.end_txns(tip.index(), is_open);
        self.throttle.end_job(allowance, tip.index(), is_open);

        executed
    }

    /// Makes later writes wait behind a job that has to wait (rule 8).
    fn reserve_keys(&mut self, job: &Job, ticket: Ticket, executed: &Executed) {
        let declared = match job {
            Job::Write(write, _) if !write.only_reads() => KeySet::declared_by(write),
            Job::FirstAttempt(pipeline, _) => {
                KeySet::declared_by(&ClientWrite::Redis(Arc::clone(pipeline)))
            }
            Job::Step(step) if matches!(executed, Executed::Waiting(_)) => {
                KeySet::of(&step.lock).with_spans(subtxns::flush::locked_spans(step))
            }
            _ => return,
        };

        self.order.reserve(ticket, declared);
        if let Executed::Blocked(locked) = executed {
            self.order.reserve(ticket, KeySet::of(locked));
        }
    }

    /// Lets the writes go on that wait for a job, which has now executed or never will.
    pub(crate) fn release(&mut self, job: Ticket) {
        self.order.release(job);
    }

    /// Whether the writes that wait for a job must go on waiting.
    pub(crate) fn is_waiting(&self, job: Ticket) -> bool {
        self.order.is_waiting(job)
    }

    /// Advances the time (rule 6), and passes the job to its handler.
    fn dispatch(&mut self, job: &Job, inputs: &Inputs) -> Executed {
        let now_ms = inputs.group_ms.max(self.state().clock);
        self.now_us = self.now_us.saturating_add(1).max(now_ms.saturating_mul(1000));
        if planted::bug(Bug::RepeatTime) {
            self.now_us -= self.now_us % 1000;
        }
        self.keys_before_step.update(&self.batches.tip.state().dedup, inputs);

        match job {
            Job::Write(write, write_id) => {
                self.write(write, write_id.as_ref(), Logging::Always, inputs)
            }
            Job::FirstAttempt(pipeline, id) => {
                let write = ClientWrite::Redis(Arc::clone(pipeline));
                self.write(&write, Some(&WriteId::Session(*id)), Logging::IfNeeded, inputs)
            }
            Job::Step(step) => self.step(step, inputs),
            Job::CrossShard(message) => self.end_subtxn(message, inputs),
            Job::Park(park) => self.park(park, inputs),
            Job::Cancel(cancel) => self.cancel(*cancel, inputs),
            Job::Resume => {
                self.blocked.resume();
                Executed::Parked
            }
            Job::Gone(gone) => {
                self.blocked.release(|park| park.poller == *gone);
                Executed::Parked
            }
            // `execute` serves the parked commands after every job.
            Job::Serve => Executed::Parked,
            Job::Evict(victims) => self.evict(victims, inputs),
            // An acknowledgement changes no item, so the tip need not merge its overlay.
            Job::Action(action @ Action::Acknowledge(writes)) => {
                let index = self.batches.reserve(&[], size_of_val(&writes[..]));
                let command = self.command(action.clone(), inputs.wall_ms);
                self.batches.push_commit(command, std::iter::empty());
                self.blocked.resume();
                Executed::Logged(index, Outcome::Done)
            }
            // After the handover, a move must not wait: no group serves its keys meanwhile. Nor
            // must its first chunk, whose time the group compares with its own.
            Job::Action(Action::Move(MoveStep::Copy { number: 1.., copied, .. }))
                if inputs.allowance != Allowance::Request
                    && copied.handed_over.is_none()
                    && least_weight(
                        &self.batches.tip,
                        copied.chunks.iter().map(|(key, _)| key),
                    ) > 0 =>
            {
                Executed::Waiting(Wait::Indexer)
            }
            Job::Action(action) if self.is_slow_action(inputs, action) => Executed::Slow,
            Job::Action(action) => {
                if let Some(lock) = self.flush_before(action) {
                    return Executed::Blocked(vec![lock]);
                }
                if let Some(TxnStep::Finish { txn, .. }) = action.txn_step() {
                    self.subtxns.remove(txn);
                }
                if let Action::Move(step) = action {
                    self.depend_on(moves::dependencies(self.state(), step), inputs.wall_ms);
                }

                self.blocked.mark(self.batches.tip.finished_by(action));
                let owner_since = self.state().owner_since();
                let (index, outcome) =
                    self.batches.append(self.command(action.clone(), inputs.wall_ms));

                // Parked commands must run again if their keys may have moved or expired.
                if self.state().owner_since() != owner_since {
                    self.blocked.mark_all();
                } else if *action == Action::Expire {
                    self.mark_expired();
                }
                Executed::Logged(index, outcome)
            }
        }
    }

    /// Logs that the next command depends on entries of other groups.
    fn depend_on(&mut self, entries: Predecessors, ts: TimestampMs) {
        if !entries.0.is_empty() {
            self.batches.reserve(&[], entries.bytes());
            self.batches.push_commit(self.command(Action::After(entries), ts), std::iter::empty());
        }
    }

    /// A job that must precede the next one, so that parked commands and [expiry] keep up with the
    /// writes.
    pub(crate) fn owed_job(&mut self) -> Option<Job> {
        if self.blocked.is_interrupted {
            self.blocked.is_interrupted = false;
            return Some(Job::Serve);
        }

        let now = self.now_ms();
        self.batches.expiry_debt.pay(&self.batches.tip, now).map(Job::Action)
    }

    /// The group's level at the tip; 0 until the group is founded.
    pub(crate) fn level(&self) -> u8 {
        self.state().level
    }

    /// The index of a batch that confirms the tip if it is applied. It may be empty.
    pub(crate) fn confirming_batch(&mut self) -> Index {
        self.batches.ensure_open()
    }

    /// Whether there are batches that are not taken yet.
    pub(crate) fn has_batches(&self) -> bool {
        !self.batches.is_empty()
    }

    /// Ends the current batch, and returns all that are not taken yet.
    pub(crate) fn take_batches(&mut self) -> Vec<Batch> {
        self.batches.take()
    }

    /// The results in a batch that are too long for the group to remember.
    pub(crate) fn take_long_results(&mut self, batch: &Batch) -> Vec<(SessionWriteId, Applied)> {
        let results = &mut self.batches.long_results;
        results.extract_if(.., |(_, applied)| applied.index == batch.index).collect()
    }

    /// Whether a transaction has locked a key, in memory or in the log.
    pub(crate) fn is_locked(&self, key: &Key) -> bool {
        self.subtxns.holder(key).is_some() || self.state().open_txns.locks(key)
    }

    /// As [`Executor::is_locked`], without the locks of the job's own transaction. A flush waits
    /// for keys that its own lock covers.
    pub(crate) fn is_locked_against(&self, job: &Job, key: &Key) -> bool {
        let own = if let Job::Step(step) = job { Some(&step.txn) } else { None };
        self.subtxns.holder(key).is_some_and(|holder| Some(holder) != own)
            || self.state().open_txns.locks(key)
    }

    /// Whether a job that waits for [`Wait::Indexer`] must go on waiting, at the group's time
    /// `now`.
    pub(crate) fn is_throttling(&self, backlog: Backlog, now: TimestampMs) -> bool {
        self.throttle.is_full(backlog, now)
    }

    /// The keys that a job will lock, if it is a step that may wait for them.
    pub(crate) fn will_wait_for<'a>(
        &self,
        job: &'a Job,
    ) -> impl Iterator<Item = &'a Key> + use<'a> {
        let keys = match job {
            Job::Step(step) if step.waits && self.subtxns.get(&step.txn).is_none() => {
                Some(&step.lock)
            }
            _ => None,
        };
        keys.into_iter().flatten()
    }

    /// The transaction that has locked a key, unless it has prepared.
    pub(crate) fn subtxn_holding(&self, key: &Key) -> Option<&TxnId> {
        self.subtxns.holder(key)
    }

    /// Ends the subtransactions that have timed out at the group's time `now` and lock one of these
    /// keys.
    pub(crate) fn expire_subtxns<'a>(
        &mut self,
        wanted: impl Iterator<Item = &'a Key>,
        now: TimestampMs,
    ) {
        self.subtxns.expire(wanted, now);
    }

    /// The tip, without the items in its overlay.
    fn state(&self) -> &State {
        self.batches.tip.state()
    }

    /// Whether merging the overlay, and this much more [work], needs another thread.
    fn is_slow(&self, inputs: &Inputs, more: usize) -> bool {
        inputs.limit.is_inline() && self.batches.tip.merge_work() + more > INLINE_WORK_MAX
    }

    /// Whether an action needs another thread.
    fn is_slow_action(&self, inputs: &Inputs, action: &Action) -> bool {
        let work = work::of_action(self.state(), action);
        if self.batches.tip.needs_merge(action) {
            self.is_slow(inputs, work)
        } else {
            inputs.limit.is_inline() && work > INLINE_WORK_MAX
        }
    }

    /// A command at the current time.
    fn command(&self, action: Action, ts: TimestampMs) -> RaftCommand {
        RaftCommand { ts, offset_ms: self.now_ms().wrapping_sub(ts).cast_signed(), action }
    }

    fn now_ms(&self) -> TimestampMs {
        self.now_us / 1000
    }
}
