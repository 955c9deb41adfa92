//! Executes a client's write in one group, and logs its effects and its result.
//!
//! A write goes through four steps:
//!
//! 1. **Recall.** If the group remembers the write's id, this is a retry. It gets the earlier
//!    result, and is not executed again.
//! 2. **Admit.** The group must own the keys, and have space if the write adds data.
//! 3. **Evaluate.** The write runs on the tip, and collects its effects in a write set of its own.
//! 4. **Commit.** The effects, the id and the result join a batch as one command. A write without
//!    effects can sometimes skip this step; see [`Logging`].
//!
//! For example, `INCR n` finds 5. The log gets "`n` is 6, and the write with this id has returned
//! 6". Every replica that has the effect thus has the result, too. If the reply is lost, even a new
//! leader answers the retry with 6 instead of counting to 7.

pub(super) mod blocked;
mod keyed;
mod spans;
pub(super) mod time_steps;

use std::cell::Cell;
use std::sync::Arc;

use keyspace::command::Access;
use keyspace::event::KeyEvent;
use keyspace::redis::error::{Abort, Wait};
use keyspace::redis::reply::Reply;
use keyspace::{Keyspace, Permission, WriteSet};
use sagedb_base::knobs;
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::command::{Action, ClientWrite, Commit, Outcome};
use sagedb_protocol::moves::KeyedWriteId;
use sagedb_protocol::output::{Applied, Output, SpanProgress};
use sagedb_protocol::redis::Unit;
use sagedb_protocol::versions::check_loggable;
use sagedb_types::clock::TimestampMs;
use sagedb_types::error::{Decline, Error, Space};
use sagedb_types::ids::Index;
use sagedb_types::item::Version;
use sagedb_types::key::Key;
use sagedb_types::kv::write::MoveId;
use sagedb_types::kv::write_id::{SessionWriteId, WriteId};
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::topology::WrongShard;

use crate::executor::order::OrderCheck;
use crate::executor::redis::UnitRunner;
use crate::executor::sampling::Sampler;
use crate::executor::throttle::{Allowance, Meter};
use crate::executor::view::{View, ViewRole};
use crate::executor::writes::keyed::Verdict;
use crate::executor::writes::spans::delete_span;
use crate::executor::{Executed, Executor, Inputs, http, recency};
use crate::store::dedup::{Dedup, keyed_id};
use crate::store::state::State;

/// How often one pipeline pauses for parked commands. Each pause logs its replies so far.
const PAUSES_MAX: usize = 64;
/// The most bytes of replies that the pauses of one pipeline log again.
const RELOGGED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The ids that deduplicate a write.
#[derive(Default)]
pub(super) struct Ids {
    pub(super) session: Option<SessionWriteId>,
    pub(super) keyed: Option<KeyedWriteId>,
    /// Whether the commit continues a pipeline, and replaces the pipeline's earlier result.
    continues: bool,
}

impl Ids {
    pub(super) fn new(session: Option<SessionWriteId>, keyed: Option<KeyedWriteId>) -> Self {
        Self { session, keyed, continues: false }
    }

    fn of(write: &ClientWrite, write_id: Option<&WriteId>, partitioner: &Partitioner) -> Self {
        let keyed = |key, batch| Self::new(None, Some(keyed_id(key, batch, write, partitioner)));
        match write_id {
            None => Self::default(),
            Some(WriteId::Session(id)) => Self::new(Some(*id), None),
            Some(WriteId::Key(key)) => keyed(key, None),
            Some(WriteId::Part { key, batch }) => keyed(key, Some(*batch)),
            Some(WriteId::Unit { key, hash }) => {
                let tokens = first_key(write).iter().map(|key| partitioner.token(key)).collect();
                let id = KeyedWriteId { key: key.clone(), write: Some(*hash), tokens, batch: None };
                Self::new(None, Some(id))
            }
        }
    }
}

/// Whether a write without effects gets an entry in the log.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Logging {
    Always,
    /// Only if the write has seen a key expire, which a leader with an earlier clock must not undo.
    IfNeeded,
    /// For a blocking command. If the command finds nothing, it is parked without an entry.
    /// Otherwise it is logged as with `Always`, or as with `IfNeeded` if it only reads.
    IfFound,
}

impl Executor {
    /// Executes a client's write on the tip, and adds its effects and its result to a batch.
    pub(super) fn write(
        &mut self,
        write: &ClientWrite,
        write_id: Option<&WriteId>,
        logging: Logging,
        inputs: &Inputs,
    ) -> Executed {
        let mut ids = Ids::of(write, write_id, self.state().partitioner());

        // A retry gets the result of the earlier attempt.
        if let Some(recalled) = self.recall(&ids) {
            return recalled;
        }
        if let Some(refused) = self.refuse_new_key(&ids, inputs) {
            return refused;
        }

        // `delete_span` iterates over the map, so the map must include the overlay's items. After
        // a merge, the tip keeps its map, so applying the step must copy each node that it changes.
        if write.deleted_span().is_some() && !self.batches.tip.overlay().is_empty() {
            if self.is_slow(inputs, 0) {
                return Executed::Slow;
            }
            self.batches.tip.merge();
        }

        let ts = inputs.wall_ms;
        if let Some(refused) = self.refuse_foreign_keys(write, &ids, ts) {
            return refused;
        }

        // A restore has a memory limit of its own, which the replica has checked.
        let restores = write.restored().next().is_some();
        if let Some(space) = inputs.full
            && write.grows()
            && (space == Space::Disk || !restores)
        {
            return Executed::Refused(Error::NoCapacity(space));
        }

        // A blocking command waits only for locks: it only moves an element, and has a queue of its
        // own.
        let exempt =
            Inputs { ticket: None, is_paced: false, allowance: Allowance::Request, ..*inputs };
        let inputs = if logging == Logging::IfFound { &exempt } else { inputs };
        if inputs.is_paced && write.grows() {
            return Executed::Waiting(Wait::Memory);
        }

        // Execute on a write set of its own. Nothing reaches the tip before the commit below.
        let (result, writes, saw_expiry) = self.evaluate(write, Vec::new(), inputs);
        let result = match conclude(result, write, inputs) {
            Ok(result) => result,
            Err(Abort::Locked(key)) => return Executed::Blocked(vec![key]),
            Err(Abort::Wait(wait)) => return Executed::Waiting(wait),
            Err(_) => return Executed::Slow,
        };

        // Only now is it known whether a script or a transaction writes at all.
        if let Some(refusal) = &self.write_refusal
            && needs_quorum(write, &writes)
        {
            return Executed::Refused(refusal.clone());
        }

        if let (ClientWrite::Redis(pipeline), Some(_), Ok(output)) = (write, &ids.keyed, &result) {
            match keyed::judge(&pipeline.units, output, &writes, inputs) {
                Verdict::Commit => {}
                Verdict::Refuse(error) => return Executed::Refused(error),
                Verdict::Abort(abort) => return self.remember(ids, ts, Ok(Output::Aborted(abort))),
                Verdict::GoOn => return self.remember(Ids::default(), ts, result),
            }
        }

        // A write without effects may need no log entry.
        let may_skip_log = match (logging, &result) {
            (Logging::IfFound, Ok(Output::Replies(replies)))
                if replies.iter().all(Reply::is_nil) =>
            {
                return Executed::Parked;
            }
            (Logging::IfFound, _) => write.only_reads(),
            (Logging::IfNeeded, _) => true,
            (Logging::Always, _) => false,
        };
        if may_skip_log && writes.effects().is_empty() && !saw_expiry {
            let index = self.batches.tip.index();
            let applied = Applied { index, ts, result };
            self.batches.hold_reply(&applied);
            return Executed::Unlogged(index, Outcome::Applied(applied));
        }

        // The group must remember the result for a retry, but a full session takes only small ones.
        if ids.session.is_some_and(|id| self.is_session_full(id, inputs))
            && let Ok(output) = &result
            && output.bytes() > knobs::SMALL_ANSWER_BYTES_MAX.get() as u64
        {
            let reason = "the node has not acknowledged its earlier replies";
            return Executed::Refused(Error::unavailable(reason));
        }

        if writes.effects().is_empty() && planted::bug(Bug::ForgetNoOp) {
            ids = Ids::default();
        }

        let version_floor =
            if let ClientWrite::RaiseVersions(floor) = write { Some(*floor) } else { None };
        let session = ids.session;
        let may_continue = ids.keyed.is_none();
        let unallocated = writes.unallocated_bytes();
        let executed =
            self.commit(Commit { version_floor, ..Commit::default() }, writes, ids, ts, result);
        self.reservations.add_to_batch(self.batches.tip.index(), unallocated);

        // The response names this entry, and a watch that starts from there would miss further
        // changes within the entry. So later changes of these keys go to a later batch.
        self.batches.seal(write.keys());
        if write.deleted_span().is_some() {
            self.batches.close();
        }

        if may_continue && self.blocked.has_ready() {
            return self.continue_pipeline(write, session, executed, inputs);
        }
        executed
    }

    /// Refuses a write whose keys this group doesn't own.
    fn refuse_foreign_keys(
        &mut self,
        write: &ClientWrite,
        ids: &Ids,
        ts: TimestampMs,
    ) -> Option<Executed> {
        let tip = self.state();
        if let Some(moving) = write.restore_move() {
            return check_restore_move(tip, write, moving).err().map(Executed::Refused);
        }
        let wrong = check_owned(tip, write).err()?;

        // A write of a key that is moving here has to wait, and should not fill the log meanwhile.
        let has_id = ids.session.is_some() || ids.keyed.is_some();
        if has_id && first_key(write).is_some_and(|key| tip.is_copying(&key)) {
            return Some(Executed::Refused(Error::unavailable("the key is moving to this shard")));
        }

        // A session remembers this refusal. Otherwise a duplicate could take effect after the key
        // has moved here, although the coordinator has sent the write to another group under
        // another id. Idempotency keys move together with the keys.
        Some(self.remember(Ids::new(ids.session, None), ts, Err(wrong.into())))
    }

    /// Whether the group has no capacity to remember the result of this write, unless it is small.
    fn is_session_full(&self, write: SessionWriteId, inputs: &Inputs) -> bool {
        self.state().dedup.is_full(write.session, inputs.headroom.for_results())
    }

    /// Goes on with a pipeline that has paused, because a command has changed a key on which others
    /// are parked. Those run first: in Redis, the push itself serves them.
    ///
    /// Each part is logged with the write id and all replies so far. So whichever parts commit, a
    /// retry learns what has executed.
    fn continue_pipeline(
        &mut self,
        write: &ClientWrite,
        session: Option<SessionWriteId>,
        mut executed: Executed,
        inputs: &Inputs,
    ) -> Executed {
        let (ClientWrite::Redis(pipeline), &Executed::Logged(first, _)) = (write, &executed) else {
            return executed;
        };

        let mut repeated_bytes = 0;
        for _ in 0..PAUSES_MAX {
            // Continue only if units are left, and parked commands are ready to run.
            let earlier = match &executed {
                Executed::Logged(
                    _,
                    Outcome::Applied(Applied { result: Ok(Output::Replies(all)), .. }),
                ) if all.len() < pipeline.units.len() && self.blocked.has_ready() => all.to_vec(),
                _ => break,
            };

            repeated_bytes += earlier.iter().map(Reply::held_bytes).sum::<usize>();
            if repeated_bytes > RELOGGED_BYTES_MAX {
                break;
            }

            // Serving may stop early. The pipeline must not overtake the remaining commands.
            self.serve_ready(inputs);
            if self.blocked.has_ready() {
                break;
            }

            self.now_us += 1;
            let count = earlier.len();
            let (result, writes, _) = self.evaluate(write, earlier, inputs);
            let result = match result {
                Ok(Ok(Output::Replies(all))) if all.len() > count => Ok(Output::Replies(all)),
                _ => break,
            };

            let unallocated = writes.unallocated_bytes();
            let ids = Ids { session, keyed: None, continues: true };
            match self.commit(Commit::default(), writes, ids, inputs.wall_ms, result) {
                logged @ Executed::Logged(..) => executed = logged,
                _ => break,
            }
            self.reservations.add_to_batch(self.batches.tip.index(), unallocated);
        }

        // The parts may have ended up in several batches.
        match executed {
            Executed::Logged(index, outcome) if index > first => Executed::Spanning(index, outcome),
            executed => executed,
        }
    }

    /// Executes a write on the tip, or the rest of a pipeline that has these replies. Returns its
    /// result, its changes, and whether it has seen an expiry that the log doesn't show yet.
    fn evaluate(
        &mut self,
        write: &ClientWrite,
        replies: Vec<Reply>,
        inputs: &Inputs,
    ) -> (Result<Result<Output, Decline>, Abort>, WriteSet, bool) {
        self.redelivered.update(&self.batches.tip.state().settings);

        let (client, units) = match write {
            ClientWrite::Redis(pipeline) => (Some(&*pipeline.client), pipeline.units.len()),
            _ => (None, 0),
        };
        // The rest of a pipeline often pauses again after one unit.
        let writes = WriteSet::with_capacity(if replies.is_empty() { units } else { 0 });

        let saw_expiry = Cell::new(false);
        let check = self.order_check(write, inputs);
        let order = check.as_ref();
        let sampler = Sampler::new(&self.samples, self.writes_before_sample);
        let role = ViewRole::Writer {
            subtxns: &self.subtxns,
            saw_expiry: &saw_expiry,
            order,
            sampler: Some(&sampler),
        };
        let tip = &self.batches.tip;
        let view = View { state: tip.state(), tip: Some(tip), role, client, now_us: self.now_us };

        let mut meter = Meter::new(tip, 0);
        let mut admitted = 0;
        let admit = |db: &Keyspace<'_>, unit: Option<&Unit>| {
            let bytes = meter.weigh(db)?;
            if let Some(order) = order {
                order.admit(unit)?;
            }
            inputs.allowance.admit(admitted, bytes)?;
            admitted += bytes;
            sampler.end(write, unit, tip.state());
            Ok(())
        };

        let run = |db: &mut Keyspace<'_>| self.run(db, write, replies, inputs, admit);
        let (result, writes, now_us) = view.run(writes, (inputs.wall_ms, inputs), run);
        if let (Some(check), Some(ticket)) = (check, inputs.ticket)
            && matches!(result, Err(Abort::Locked(_) | Abort::Wait(_)))
        {
            let written = check.into_written();
            self.order.reserve(ticket, written);
        }

        self.now_us = now_us;
        self.throttle.job_bytes += admitted;
        self.writes_before_sample = sampler.skip.get();
        (result, writes, saw_expiry.get())
    }

    /// The check of a write's keys. Usually it needs none, because no job waits or is about to.
    #[inline]
    fn order_check(&self, write: &ClientWrite, inputs: &Inputs) -> Option<OrderCheck<'_>> {
        let has_backpressure = inputs.is_paced || inputs.allowance != Allowance::Request;
        if (self.order.is_empty() && !has_backpressure) || write.only_reads() {
            return None;
        }

        let check = OrderCheck::new(&self.order, inputs.ticket?);
        if let Some(span) = write.deleted_span() {
            check.record(Permission::Flush(span));
        }
        Some(check)
    }

    /// Passes a write to the function that implements it. `admit` checks the effects of each unit.
    fn run(
        &self,
        db: &mut Keyspace<'_>,
        write: &ClientWrite,
        replies: Vec<Reply>,
        inputs: &Inputs,
        mut admit: impl FnMut(&Keyspace<'_>, Option<&Unit>) -> Result<(), Abort>,
    ) -> Result<Result<Output, Decline>, Abort> {
        let result = match write {
            ClientWrite::Redis(pipeline) => {
                let access = if pipeline.only_reads { Access::Read } else { Access::Write };
                let runner = UnitRunner::new(&pipeline.client, inputs, &self.redelivered.patterns);
                let admit = |db: &Keyspace<'_>, unit: &Unit| admit(db, Some(unit));
                let pauses = |effect: &_| self.blocked.may_wake(effect);
                let replies =
                    runner.pipeline(db, &pipeline.units, access, replies, pauses, admit)?;
                return Ok(Ok(Output::Replies(Arc::new(replies))));
            }
            ClientWrite::Key(write) => http::key_write(db, write)?.map(Output::Written),
            ClientWrite::Txn(txn) => {
                let outcome = http::txn(db, txn)?.map_err(Decline::Impossible);
                outcome.map(|outcome| Output::Txn(Arc::new(outcome)))
            }
            ClientWrite::DeleteSpan { span, limit, .. } => {
                let SpanProgress { keys, more, .. } =
                    delete_span(self.state(), db, span, *limit, None)?;
                Ok(Output::Deleted { keys, more })
            }
            ClientWrite::DeleteForward { span, limit, ranges, .. } => {
                match delete_span(self.state(), db, span, *limit, ranges.as_ref())? {
                    SpanProgress { keys, next: Some(next), .. } => {
                        Ok(Output::DeletedUpTo { keys, next })
                    }
                    SpanProgress { keys, next: None, .. } => {
                        Ok(Output::Deleted { keys, more: false })
                    }
                }
            }
            ClientWrite::RaiseVersions(_) => {
                // An open transaction may already have chosen a version for a new key, below the
                // raised floor. So wait until no transaction holds a lock.
                let mut locked = self.state().open_txns.locked().chain(self.subtxns.locked());
                if let Some(key) = locked.next() {
                    return Err(Abort::Locked(key.clone()));
                }
                Ok(Output::Deleted { keys: 0, more: false })
            }
        };

        admit(db, None)?;
        Ok(result)
    }

    /// Deletes the victims that still have the given version.
    pub(super) fn evict(&mut self, victims: &[(Key, Version)], inputs: &Inputs) -> Executed {
        let saw_expiry = Cell::new(false);
        let role = ViewRole::Writer {
            subtxns: &self.subtxns,
            saw_expiry: &saw_expiry,
            order: None,
            sampler: None,
        };
        let view = View {
            state: self.state(),
            tip: Some(&self.batches.tip),
            role,
            client: None,
            now_us: self.now_us,
        };

        let (result, writes, _) = view.run(WriteSet::default(), (inputs.wall_ms, inputs), |db| {
            for (key, version) in victims {
                // A key that is locked or has moved stays.
                if matches!(db.item(key), Ok(Some(item)) if item.version == *version)
                    && db.delete(key, KeyEvent::Evicted).is_ok()
                {
                    recency::forget(key);
                }
            }
            Ok(Output::Deleted { keys: 0, more: false })
        });

        let result = result.map_err(|_| Decline::Abandoned);
        self.commit(Commit::default(), writes, Ids::default(), inputs.wall_ms, result)
    }

    /// The outcome of a write that must not be executed (again). It counts only once the current
    /// batch is applied, because the tip may be uncommitted.
    pub(super) fn recall(&mut self, Ids { session, keyed, .. }: &Ids) -> Option<Executed> {
        let dedup = &self.state().dedup;
        let outcome = session.and_then(|write| dedup.look_up(write));
        let outcome = outcome.or_else(|| dedup.look_up_key(keyed.as_ref()?));
        let outcome = outcome.or_else(|| self.keys_before_step.look_up(keyed.as_ref()?))?;

        // The group can't acknowledge the earlier attempt now, but must not deny it either.
        if let Some(refusal) = &self.write_refusal
            && matches!(outcome, Outcome::Applied(Applied { result: Ok(_), .. }))
        {
            let reason = format!("an earlier attempt was executed, but {refusal}");
            return Some(Executed::Refused(Error::outcome_unknown(reason)));
        }
        Some(Executed::Logged(self.batches.ensure_open(), outcome))
    }

    /// Refuses a new idempotency key unless the group can remember it for its whole time.
    pub(super) fn refuse_new_key(&mut self, ids: &Ids, inputs: &Inputs) -> Option<Executed> {
        ids.keyed.as_ref()?;
        let memory_max = inputs.headroom.for_idempotency_keys();
        let tip = self.state();
        if tip.dedup.can_add_key(tip.level, self.now_ms(), memory_max) {
            return None;
        }
        Some(Executed::Logged(self.batches.ensure_open(), Outcome::KeysFull))
    }

    /// Logs only a result, which the group remembers under `ids`.
    pub(super) fn remember(
        &mut self,
        ids: Ids,
        ts: TimestampMs,
        result: Result<Output, Decline>,
    ) -> Executed {
        self.commit(Commit::default(), WriteSet::default(), ids, ts, result)
    }

    /// Logs a commit with the effects of a write set, and the result to remember under `ids`.
    pub(super) fn commit(
        &mut self,
        commit: Commit,
        writes: WriteSet,
        ids: Ids,
        ts: TimestampMs,
        result: Result<Output, Decline>,
    ) -> Executed {
        let (effects, items) = writes.into_parts();

        // The later parts of a pipeline reuse its write id, so they are no duplicates.
        let new_id = if ids.continues { None } else { ids.session };
        let asserted = self.assert_commit(&effects, new_id, &result);
        if let Err(error) = asserted.and_then(|()| check_loggable(self.state().level, &result)) {
            return Executed::Refused(error);
        }

        // A flush changes keys that the overlay can't name, and that other commits have sealed.
        let is_flush = effects.first().is_some_and(|effect| effect.flushed().is_some());
        if is_flush {
            self.batches.close();
            self.blocked.mark_all();
        }

        self.blocked.observe(&effects);
        let mut commit = Commit { effects, ..commit };
        let mut applied = Applied { index: Index::default(), ts, result };
        let result_bytes = usize::try_from(applied.bytes()).unwrap_or(usize::MAX);
        applied.index = self.batches.reserve(&commit.effects, result_bytes);

        // The group remembers results only up to a size. This replica keeps a longer result in its
        // own memory, for the coordinator to fetch.
        let State { dedup, level, .. } = self.state();
        commit.session = ids.session.map(|write| (write, Dedup::bound(&applied)));
        commit.keyed =
            ids.keyed.map(|named| Box::new((named, dedup.bound_keyed(&applied, *level))));
        if let Some((write, remembered)) = &commit.session
            && matches!(remembered.result, Ok(Output::RepliesLost(_)) | Err(Decline::AnswerNotKept))
        {
            self.batches.long_results.push((*write, applied.clone()));
        }

        let command = self.command(Action::Commit(Arc::new(commit)), ts);
        if is_flush {
            self.batches.push(command);
        } else {
            self.batches.push_commit(command, items);
        }
        Executed::Logged(applied.index, Outcome::Applied(applied))
    }
}

/// Whether a write changes something for which a client expects `--quorum` copies.
fn needs_quorum(write: &ClientWrite, writes: &WriteSet) -> bool {
    let settles_pop =
        |unit: &Unit| matches!(unit, Unit::Confirm(_) | Unit::Return(_) | Unit::Extend(_));
    match write {
        ClientWrite::RaiseVersions(_) => true,
        // A server sends these. Without its confirmation, an element would be delivered twice.
        ClientWrite::Redis(pipeline) if pipeline.units.iter().all(settles_pop) => false,
        _ => !writes.effects().is_empty(),
    }
}

/// The key by which a coordinator has routed a write.
fn first_key(write: &ClientWrite) -> Option<Key> {
    match write {
        ClientWrite::Redis(pipeline) => Some(pipeline.route.clone()),
        _ => write.keys().next().cloned(),
    }
}

/// Fails unless this group is the target of a move that has not ended, and has the write's keys.
fn check_restore_move(state: &State, write: &ClientWrite, moving: MoveId) -> Result<(), Error> {
    let is_target = state.group.as_ref().is_some_and(|(group, _)| *group == moving.target);
    let is_current = state.incoming_from_lost().is_some_and(|copy| copy.started == moving.started);
    if is_target && is_current && write.keys().all(|key| state.is_copying(key)) {
        return Ok(());
    }
    let reason =
        "the shard does not wait for these keys; another `sage ring replace` may be running";
    Err(Error::ChangeRefused { reason: reason.into() })
}

/// Fails if a write was sent to the wrong group.
fn check_owned(state: &State, write: &ClientWrite) -> Result<(), WrongShard> {
    match write {
        ClientWrite::Redis(pipeline) => state.check_owned(&pipeline.route),
        ClientWrite::DeleteSpan { owner_since: Some(since), .. }
        | ClientWrite::DeleteForward { owner_since: Some(since), .. }
            if *since != state.owner_since() =>
        {
            Err(state.wrong_shard())
        }
        _ => write.keys().try_for_each(|key| state.check_owned(key)),
    }
}

/// The result that the client gets, also after an abort.
///
/// # Errors
/// If the request must be executed again: [`Abort::Locked`], [`Abort::Wait`], or [`Abort::Timeout`]
/// of an inline limit.
fn conclude(
    result: Result<Result<Output, Decline>, Abort>,
    write: &ClientWrite,
    inputs: &Inputs,
) -> Result<Result<Output, Decline>, Abort> {
    // A request that several connections share must not wait, or one client would delay the others.
    let may_wait = !matches!(write, ClientWrite::Redis(pipeline) if pipeline.connections > 1);
    match result {
        Ok(result) => Ok(result),
        Err(abort @ (Abort::Locked(_) | Abort::Wait(_))) if may_wait => Err(abort),
        // After any abort of a shared request, each of its clients sends its own.
        Err(wait @ Abort::Wait(_)) => {
            Ok(Ok(Output::Aborted(Box::new(Abort::Failed(wait.to_string())))))
        }
        Err(Abort::Timeout) if may_wait && inputs.limit.is_inline() => Err(Abort::Timeout),
        Err(abort) if matches!(write, ClientWrite::Redis(_)) => {
            Ok(Ok(Output::Aborted(Box::new(abort))))
        }
        Err(_) => Ok(Err(Decline::Abandoned)),
    }
}
