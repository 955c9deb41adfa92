//! A group's side of a cross-shard transaction; see [`sagedb_protocol::cross_shard`].
//!
//! The leader keeps its share of the transaction in memory, as a *subtransaction*: the locked keys,
//! and a write set with the uncommitted effects. The coordinator drives it through two stages:
//!
//! 1. Each *step* locks keys, and executes work on the write set. Nothing is logged, and no other
//!    request sees the effects.
//! 2. The coordinator ends the subtransaction. `Prepare` logs the locks and the effects without
//!    applying the effects, so that they survive a change of leader. `Decide`, in one of the
//!    groups, logs the decision together with that group's effects. This commits the transaction.
//!
//! Until the second stage, a subtransaction can be lost, for example with its leader. So the
//! coordinator always says how many steps it has seen. If the leader's count doesn't fit, or a
//! value that was read is no longer current, the transaction can't go on. It never commits with
//! only some of its writes.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use keyspace::effect::EffectOp;
use keyspace::redis::error::{Abort, CommandError, Wait};
use keyspace::redis::names::{self, DATABASES};
use keyspace::redis::reply::Reply;
use keyspace::{Effect, Keyspace, WriteSet};
use sagedb_base::knobs;
use sagedb_base::limits::{EFFECTS_MAX, WRITE_BYTES_MAX};
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::command::{Action, Commit, Outcome};
use sagedb_protocol::cross_shard::{
    Decided, Phase, Prepared, Provisional, RedisWork, StepReply, Subtxn, Survey, TxnId, TxnKey,
    TxnMessage, TxnOperation, Work, WorkResult,
};
use sagedb_protocol::moves::KeyedWriteId;
use sagedb_protocol::output::{Applied, Output};
use sagedb_protocol::redis::{Invocation, Unit};
use sagedb_types::clock::TimestampMs;
use sagedb_types::error::{Decline, Error};
use sagedb_types::ids::GroupId;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::ring::topology::WrongShard;

use crate::executor::redis::UnitRunner;
use crate::executor::redis::redelivery::RedeliveredKeys;
use crate::executor::subtxns::SubtxnState;
use crate::executor::subtxns::expiring_fields::ExpiringFields;
use crate::executor::throttle::Meter;
use crate::executor::view::{View, ViewRole};
use crate::executor::writes::Ids;
use crate::executor::writes::blocked::Blocked;
use crate::executor::{Executed, Executor, Inputs, http};
use crate::store::apply::work::INLINE_WORK_MAX;
use crate::store::state::State;

/// The bytes of locked keys that a prepared transaction may have on top of the largest write.
const LOCKED_BYTES_EXTRA: usize = 256 * 1024;
/// No step is executed while all subtransactions together have more bytes.
const SUBTXNS_BYTES_MAX: usize = 4 * WRITE_BYTES_MAX;
/// The largest result of a step that is kept for a retry, in bytes.
const KEPT_RESULT_BYTES_MAX: usize = 1024 * 1024;
/// A subtransaction without a step for this long is not expected to end soon.
const ACTIVE_MS: u64 = 20;

impl Executor {
    /// The transactions whose subtransactions are likely to end soon.
    pub(crate) fn active_txns(&self) -> impl Iterator<Item = &TxnId> {
        self.subtxns.renewed_since(self.now_ms().saturating_sub(ACTIVE_MS))
    }

    /// Locks the keys of a step, and executes its work.
    pub(super) fn step(&mut self, step: &TxnOperation, inputs: &Inputs) -> Executed {
        self.redelivered.update(&self.batches.tip.state().settings);
        match self.execute_step(step, inputs) {
            // The transaction may have locks in other groups, so it could deadlock.
            Executed::Blocked(_) | Executed::Waiting(_) if step.is_trial() => {
                self.subtxns.remove(&step.txn);
                Executed::Provisional(StepReply::Lost)
            }
            executed => executed,
        }
    }

    fn execute_step(&mut self, step: &TxnOperation, inputs: &Inputs) -> Executed {
        let txn = step.txn;
        let now = self.now_ms();
        let steps_done = step.subtxn.map_or(0, |subtxn| subtxn.steps);
        if let Some(reply) = self.reply_without_work(step) {
            return Executed::Provisional(reply);
        }

        // Only if each group has the expected ranges do they have each key once.
        if step.work.owner_since().is_some_and(|since| since != self.state().owner_since()) {
            self.subtxns.remove(&txn);
            return Executed::Refused(self.state().wrong_shard().into());
        }
        if let Work::Flush { catalog, .. } = &step.work {
            return self.lock_databases(step, catalog.as_ref(), inputs);
        }

        if inputs.limit.is_inline() && step.lock.len() > INLINE_WORK_MAX {
            return Executed::Slow;
        }

        // A listing waits for prepared transactions, because they may have been acknowledged. They
        // wait for no lock, so this causes no deadlock.
        if let Some(span) = step.work.listed()
            && let Some(key) = self.state().open_txns.first_locked(span)
        {
            return Executed::Blocked(vec![key.clone()]);
        }

        if self.subtxns.bytes() > SUBTXNS_BYTES_MAX {
            return Executed::Refused(too_many_txns());
        }

        if let Some(wait) = self.wait_before(step, inputs) {
            return Executed::Waiting(wait);
        }

        // Time stands still during a script: it advances only when a step names a new instant.
        if let Some(held) = self.subtxns.get_mut(&txn)
            && held.instant.0 != step.instant
        {
            held.instant = (step.instant, self.now_us);
        }

        if let Err(executed) = self.lock(step, inputs) {
            return executed;
        }
        let Some(held) = self.subtxns.get_mut(&txn) else {
            return Executed::Provisional(StepReply::Lost);
        };
        held.listed.extend(listed_databases(&step.work));
        held.fields.observe(&step.work, held.instant.1 / 1000);

        // Execute the work on the transaction's write set. The tip does not change yet.
        let (client, role) = match &step.work {
            Work::Redis { client, .. } if step.work.listed().is_some() => {
                (Some(&**client), ViewRole::Lister)
            }
            Work::Redis { client, .. } => (Some(&**client), ViewRole::Participant(&held.locked)),
            Work::Lock | Work::Txn(_) | Work::Flush { .. } => {
                (None, ViewRole::Participant(&held.locked))
            }
        };
        let ts = held.ts;
        let now_us = held.instant.1;
        let has_few_locks = held.locked.len() <= EFFECTS_MAX;
        let tip = &self.batches.tip;
        let view = View { state: tip.state(), tip: Some(tip), role, client, now_us };
        let writes = mem::take(&mut held.writes);
        let locked_bytes = held.locked_bytes;
        let mut meter = Meter::new(tip, writes.effects().len());
        let (result, writes, _) = view.run(writes, (held.ts, inputs), |db| {
            let result = execute_work(db, &step.work, &self.blocked, &self.redelivered, inputs)?;
            assert!(step.work.is_answered_by(&result), "a step has skipped some of its work");
            let fits = db.writes().bytes() + locked_bytes <= WRITE_BYTES_MAX + LOCKED_BYTES_EXTRA;
            if !fits || !has_few_locks {
                return Err(Abort::WriteLimit);
            }

            let bytes = meter.weigh_step(step, db)?;
            self.throttle.admit_step(txn, bytes, inputs.allowance, inputs.group_ms)?;
            Ok(result)
        });

        let kept = kept_pops(&writes.effects()[held.acknowledged_effects..]);
        if result.is_ok() {
            held.acknowledged_effects = writes.effects().len();
        }
        let has_effects = !writes.effects().is_empty();
        held.writes = writes;
        held.renewed = now;

        // A slow step doesn't count yet, because it runs again on another thread.
        let subtxn = Subtxn { steps: steps_done.saturating_add(1), ..held.subtxn };
        let reply = match result {
            Err(Abort::Timeout) if inputs.limit.is_inline() => return Executed::Slow,
            Err(Abort::Wait(wait)) => {
                // A first step has revealed nothing yet, so it waits without its locks.
                if step.subtxn.is_none() {
                    self.subtxns.remove(&txn);
                }
                return Executed::Waiting(wait);
            }
            Err(abort) => StepReply::Aborted(abort),
            Ok(result) => StepReply::Executed(Box::new(Provisional {
                subtxn,
                ts,
                now_us,
                has_effects,
                result,
            })),
        };
        held.subtxn = subtxn;
        held.last_reply = Some(kept_for_retry(&reply));
        for key in &kept {
            self.subtxns.lock(txn, key, None, now);
        }
        Executed::Provisional(reply)
    }

    /// The reply to a step that doesn't continue its subtransaction exactly where the last step has
    /// left it.
    fn reply_without_work(&self, step: &TxnOperation) -> Option<StepReply> {
        let steps_done = step.subtxn.map_or(0, |subtxn| subtxn.steps);
        match self.subtxns.get(&step.txn) {
            Some(held) if step.subtxn.is_some_and(|subtxn| subtxn.id != held.subtxn.id) => {
                Some(StepReply::Lost)
            }
            // A retry of the last step gets the same reply, unless that was too large to keep.
            Some(held) if held.subtxn.steps.checked_sub(1) == Some(steps_done) => {
                match &held.last_reply {
                    Some(StepReply::Executed(kept)) if !step.work.is_answered_by(&kept.result) => {
                        Some(StepReply::Lost)
                    }
                    Some(kept) => Some(kept.clone()),
                    None => Some(StepReply::Lost),
                }
            }
            Some(held) if held.subtxn.steps != steps_done || !self.is_valid(held) => {
                Some(StepReply::Lost)
            }
            None if step.subtxn.is_some() && !planted::bug(Bug::IgnoreSubtxn) => {
                Some(StepReply::Lost)
            }
            Some(_) | None => None,
        }
    }

    /// What a step must wait for before it locks its keys.
    fn wait_before(&self, step: &TxnOperation, inputs: &Inputs) -> Option<Wait> {
        if inputs.is_paced && inputs.full.is_none() && grows(&step.work) {
            return Some(Wait::Memory);
        }

        // An earlier write may be waiting for this transaction, here or in another group. A step
        // with a timestamp follows one that has taken locks.
        let holds_locks = step.ts.is_some() || self.subtxns.get(&step.txn).is_some();
        if holds_locks || self.order.is_empty() {
            return None;
        }
        let ticket = inputs.ticket?;
        let earlier = step.lock.iter().filter_map(|key| self.order.predecessor(ticket, key));
        earlier.max().map(Wait::Write)
    }

    /// Locks all keys of a step, or none. Opens the subtransaction if there is none.
    pub(super) fn lock(&mut self, step: &TxnOperation, inputs: &Inputs) -> Result<(), Executed> {
        let txn = step.txn;
        let now = self.now_ms();
        let tip = self.batches.tip.state();

        // The locks of a flush belong to every group, and only a flush may take them.
        if !matches!(step.work, Work::Flush { .. }) {
            for key in &step.lock {
                if names::locked_database(key).is_some() {
                    return Err(Executed::Refused(Error::BadRequest("the key is reserved".into())));
                }
                tip.check_owned(key).map_err(|wrong| Executed::Refused(wrong.into()))?;
            }
        }

        // The deciding group logs the messages, and subscribers don't follow one that has left.
        if tip.owns_nothing() && tip.group.as_ref().is_some_and(|(id, _)| *id == txn.decides) {
            return Err(Executed::Refused(tip.wrong_shard().into()));
        }

        // Check all new keys before locking any.
        let new = step.lock.iter().filter(|key| self.subtxns.holder(key) != Some(&txn));
        let new: Vec<Key> = new.cloned().collect();
        if let Some(key) = new.iter().find(|key| self.is_locked(key)) {
            let aborted = Executed::Provisional(StepReply::Aborted(Abort::Locked(key.clone())));
            return Err(if step.waits { Executed::Blocked(new) } else { aborted });
        }

        // The first step opens the subtransaction.
        if self.subtxns.get(&txn).is_none() {
            let held = SubtxnState {
                subtxn: step.subtxn.unwrap_or(Subtxn { id: inputs.seed, steps: 0 }),
                locked: BTreeSet::new(),
                locked_bytes: 0,
                writes: WriteSet::default(),
                acknowledged_effects: 0,
                last_reply: None,
                instant: (step.instant, self.now_us),
                ts: step.ts.unwrap_or(inputs.wall_ms),
                owner_since: tip.owner_since(),
                first_expiry: TimestampMs::MAX,
                fields: ExpiringFields::default(),
                timeout_ms: step.timeout_ms,
                renewed: now,
                listed: BTreeSet::new(),
                next_catalog: None,
            };

            // If the client has sent this idempotency key before, that attempt has ended by now,
            // because it needed the same locks.
            let keyed = step.key.as_ref().map(|key| keyed_id(key, &step.lock, tip));
            let ids = Ids::new(None, keyed);
            if let Some(outcome) = self.recall(&ids).or_else(|| self.refuse_new_key(&ids, inputs)) {
                return Err(outcome);
            }
            if !self.subtxns.open(txn, held) {
                return Err(Executed::Refused(too_many_txns()));
            }
        }

        // Record the items as of the transaction's instant, so that `is_valid` notices an expiry.
        let now = self.subtxns.get(&txn).map_or(now, |held| held.instant.1 / 1000);
        for key in &new {
            let item = self.batches.tip.item(key).filter(|item| !item.is_expired(now));
            self.subtxns.lock(txn, key, item.as_ref(), now);
        }
        Ok(())
    }

    /// Whether everything that the transaction has read here is still current.
    fn is_valid(&self, held: &SubtxnState) -> bool {
        let now = self.now_ms();
        held.owner_since == self.state().owner_since()
            && now < held.first_expiry
            && held.fields.are_unaffected(now)
    }

    /// Moves a write set onto the tip, if fields of its hashes were removed since they were locked.
    /// Each removal has raised the version of its key, so the versions of the effects rise, too.
    fn rebase_writes(&self, held: &mut SubtxnState, inputs: &Inputs) {
        let tip = &self.batches.tip;
        let raised = held.fields.raised_versions(|key| Some(tip.item(key)?.version));
        if raised.is_empty() {
            return;
        }

        let effects = mem::take(&mut held.writes).into_effects().into_iter().map(|mut effect| {
            if !effect.op.is_signal() {
                effect.version += raised.get(&effect.key).copied().unwrap_or(0);
            }
            effect
        });

        let now_us = held.instant.1;
        let role = ViewRole::Participant(&held.locked);
        let view = View { state: tip.state(), tip: Some(tip), role, client: None, now_us };
        let (_, writes, _) = view.run(WriteSet::default(), (held.ts, inputs), |db| {
            db.rebase(effects);
            Ok(())
        });
        held.writes = writes;
    }

    /// Validates, prepares or decides a transaction.
    pub(super) fn end_subtxn(&mut self, message: &TxnMessage, inputs: &Inputs) -> Executed {
        let TxnMessage { txn, subtxn, phase } = message;

        // A barrier keeps the locks. Its reply only waits until the tip is applied.
        if *phase == Phase::Barrier {
            let index = self.batches.tip.index();
            let applied = Applied { index, ts: inputs.wall_ms, result: Ok(Output::Done) };
            return Executed::Unlogged(index, Outcome::Applied(applied));
        }

        let (work, is_flush, is_overlaid) = match self.subtxns.get(txn) {
            Some(held) => {
                let work = held.locked.len() + held.writes.effects().len() + self.flush_work(held);
                let is_overlaid = self.batches.tip.overlays_any(&held.locked);
                (work, held.flushed().next().is_some(), is_overlaid)
            }
            None => (0, false, false),
        };
        let is_too_large = inputs.limit.is_inline() && work > INLINE_WORK_MAX;
        let merges_overlay = is_flush || (is_overlaid && *phase == Phase::Prepare);
        if is_too_large || (merges_overlay && self.is_slow(inputs, work)) {
            return Executed::Slow;
        }

        // Only `Decide` has a write id. An earlier attempt or `Resolve` may have consumed the id.
        let session = if matches!(phase, Phase::Decide { .. }) { Some(txn.write) } else { None };
        if let Some(recalled) = self.recall(&Ids::new(session, None)) {
            return recalled;
        }

        // The subtransaction ends in any case. The transaction can go on only if the coordinator
        // has seen all steps, and their reads are still current.
        let held =
            self.subtxns.remove(txn).filter(|held| held.subtxn == *subtxn && self.is_valid(held));
        let tip = self.state();
        let ids = Ids::new(session, None);

        // Find the other groups that the log entry will name.
        let others = match phase {
            Phase::Validate | Phase::Barrier => Vec::new(),
            // A retry of `Prepare`.
            Phase::Prepare if tip.open_txns.has_prepared(txn) => {
                return self.remember(ids, inputs.wall_ms, Ok(Output::Done));
            }
            Phase::Prepare => vec![txn.decides],
            Phase::Decide { prepared, .. } => {
                prepared.0.iter().map(|at| GroupId(at.group)).collect()
            }
        };

        let checked = self.check_known(&others).map_err(Decline::from);
        let mut held = match checked.and(held.ok_or(Decline::Abandoned)) {
            Ok(_) if !others.is_empty() && tip.open_txns.is_full() => {
                return Executed::Refused(too_many_txns());
            }
            Ok(held) => held,
            Err(why) => return self.remember(ids, inputs.wall_ms, Err(why)),
        };

        // Refuse here, and not at a step: by now, all groups have looked for the result of an
        // earlier attempt. A vote or a decision needs as many copies as the effects do.
        let commits_effects =
            *phase != Phase::Validate && (is_flush || !held.writes.effects().is_empty());
        if let Some(refusal) = &self.write_refusal
            && (commits_effects || !others.is_empty())
        {
            return Executed::Refused(refusal.clone());
        }

        self.rebase_writes(&mut held, inputs);
        if let Err(error) = self.assert_complete(&held) {
            return Executed::Refused(error);
        }
        if is_flush && commits_effects {
            self.add_flush_effects(&mut held);
        }

        match phase {
            Phase::Validate | Phase::Barrier => self.remember(ids, held.ts, Ok(Output::Done)),
            Phase::Prepare => self.prepare(*txn, held),
            Phase::Decide { prepared, keyed } => {
                self.depend_on(prepared.clone(), held.ts);
                self.decide(*txn, held, &others, keyed.as_ref())
            }
        }
    }

    /// Checks that the group knows the other groups. So if one of them is missing in a newer ring,
    /// it has left: see `store::apply::moves::is_locked`. A lost group counts as unknown.
    fn check_known(&self, groups: &[GroupId]) -> Result<(), WrongShard> {
        let Some(claim) = self.state().claim.as_deref() else { return Ok(()) };
        let fenced = &self.state().replacements.fenced;
        let is_known = |id: &GroupId| claim.topology.group(*id).is_some() && !fenced.contains(id);
        if groups.iter().all(is_known) {
            return Ok(());
        }
        Err(WrongShard { epoch: claim.topology.epoch, successor: None })
    }

    /// Logs the locks and the effects of a transaction, without applying the effects.
    fn prepare(&mut self, txn: TxnId, held: SubtxnState) -> Executed {
        let timeout_at = self.now_ms().saturating_add(held.timeout_ms.into());
        let effects = held.writes.into_effects();
        let ts = held.ts;

        // The effects imply the locks of their keys, so only the other keys are listed.
        let mut read = held.locked;
        for effect in &effects {
            read.remove(&effect.key);
        }

        let index = self.batches.reserve(&effects, held.locked_bytes);
        let prepared = Arc::new(Prepared { effects, read, ts, timeout_at });
        self.batches.push(self.command(Action::Prepare(txn, prepared), ts));
        Executed::Logged(index, Outcome::Applied(Applied { index, ts, result: Ok(Output::Done) }))
    }

    /// Commits a transaction: logs the decision together with this group's effects. `groups` are
    /// the other participants, which have prepared.
    fn decide(
        &mut self,
        txn: TxnId,
        held: SubtxnState,
        groups: &[GroupId],
        keyed: Option<&(TxnKey, Result<Output, Decline>)>,
    ) -> Executed {
        let keyed_write = keyed.map(|(key, _)| keyed_id(key, &held.locked, self.state()));
        let ids = Ids::new(Some(txn.write), keyed_write);
        if let Some(recalled) = self.recall(&ids) {
            return recalled;
        }

        // The decision is kept for the other participants, in case the coordinator dies.
        let timeout_at = self.now_ms().saturating_add(held.timeout_ms.into());
        let decided = if groups.is_empty() {
            None
        } else {
            Some(Decided { groups: groups.to_vec(), timeout_at })
        };

        // An idempotency key also records a failure. The effects are then discarded.
        let result = match keyed {
            Some((_, result)) => result.clone(),
            None => Ok(Output::Done),
        };
        let writes = if result.is_ok() { held.writes } else { WriteSet::default() };

        let executed =
            self.commit(Commit { decided, ..Commit::default() }, writes, ids, held.ts, result);
        self.batches.seal(held.locked.iter());
        executed
    }
}

/// The record of a transaction with an idempotency key. It moves with these keys.
fn keyed_id(TxnKey { key, hash }: &TxnKey, keys: &BTreeSet<Key>, state: &State) -> KeyedWriteId {
    let tokens = keys.iter().map(|key| state.token(key)).collect();
    KeyedWriteId { key: key.clone(), write: Some(*hash), tokens, batch: None }
}

/// The databases whose keys the work may list or count.
fn listed_databases(work: &Work) -> impl Iterator<Item = u8> {
    let of_span = |span| (0..DATABASES).filter(move |database| names::has_keys_in(*database, span));
    work.listed().into_iter().flat_map(of_span)
}

/// The new keys with the copies of popped elements. No coordinator could have named them.
fn kept_pops(effects: &[Effect]) -> Vec<Key> {
    let puts = effects.iter().filter(|effect| matches!(effect.op, EffectOp::Put { .. }));
    puts.map(|effect| &effect.key).filter(|key| names::is_kept(key)).cloned().collect()
}

/// A copy of a reply, but without a large result. A retry of such a step restarts the transaction.
fn kept_for_retry(reply: &StepReply) -> StepReply {
    match reply {
        StepReply::Executed(done) if copied_bytes(&done.result) > KEPT_RESULT_BYTES_MAX => {
            StepReply::Executed(Box::new(Provisional { result: WorkResult::None, ..**done }))
        }
        _ => reply.clone(),
    }
}

/// The memory of a result, in bytes. Items share theirs with the state.
fn copied_bytes(result: &WorkResult) -> usize {
    match result {
        WorkResult::Replies(replies) | WorkResult::PlainReplies { replies, .. } => {
            replies.iter().map(Reply::held_bytes).sum()
        }
        WorkResult::Keys(keys) => {
            keys.iter().map(|key| key.as_bytes().len() + size_of::<Key>()).sum()
        }
        _ => 0,
    }
}

fn too_many_txns() -> Error {
    Error::Overloaded { queue: "the shard's list of transactions".into() }
}

/// Whether the work of a step can add data.
fn grows(work: &Work) -> bool {
    match work {
        Work::Lock | Work::Flush { .. } => false,
        Work::Txn(txn) => txn.writes().any(|(_, write)| write.grows()),
        Work::Redis { work, .. } => match work {
            RedisWork::Units(units) | RedisWork::PlainUnits(units) => {
                units.iter().flat_map(Unit::calls).any(Invocation::grows)
            }
            RedisWork::Record(_) => true,
            RedisWork::Fetch(_)
            | RedisWork::List(_)
            | RedisWork::Awaited(_)
            | RedisWork::Survey { .. } => false,
        },
    }
}

/// Executes the work of a step, unless the work adds data while memory or the disk is full.
fn execute_work(
    db: &mut Keyspace<'_>,
    work: &Work,
    blocked: &Blocked,
    redelivered: &RedeliveredKeys,
    inputs: &Inputs,
) -> Result<WorkResult, Abort> {
    if let Some(space) = inputs.full
        && grows(work)
        && !matches!(work, Work::Redis { allows_oom: true, .. })
    {
        return Ok(WorkResult::Full(space));
    }

    let (client, work) = match work {
        Work::Lock | Work::Flush { .. } => return Ok(WorkResult::None),
        Work::Txn(txn) => return http::txn(db, txn).map(WorkResult::Txn),
        Work::Redis { client, work, .. } => (client, work),
    };

    // The step is admitted as a whole, so its commands are neither refused nor paced.
    let inputs = &Inputs { full: None, is_paced: false, ..*inputs };
    let runner = UnitRunner::new(client, inputs, &redelivered.patterns);
    execute_redis_work(db, work, blocked, &runner).map_err(Abort::from)
}

fn execute_redis_work(
    db: &mut Keyspace<'_>,
    work: &RedisWork,
    blocked: &Blocked,
    runner: &UnitRunner<'_>,
) -> Result<WorkResult, CommandError> {
    Ok(match work {
        RedisWork::Units(units) => {
            let replies = units.iter().map(|unit| runner.unit(db, unit));
            WorkResult::Replies(replies.collect::<Result<_, _>>()?)
        }
        RedisWork::PlainUnits(units) => {
            let mut replies = Vec::with_capacity(units.len());
            let mut bytes = 0;
            for unit in units {
                let reply = runner.unit(db, unit)?;
                bytes += reply.held_bytes();
                if bytes > knobs::READ_REPLY_BYTES.get() {
                    return Err(Abort::ReplyLimit.into());
                }
                replies.push(reply);
            }

            let written = db.writes().effects().iter().map(|effect| &effect.key);
            let awaited: BTreeSet<&Key> = written.filter(|key| blocked.is_awaited(key)).collect();
            if awaited.iter().any(|key| blocked.must_serve_at_once(key)) {
                return Err(
                    Abort::Failed("ERR a blocked client must be served first".into()).into()
                );
            }
            WorkResult::PlainReplies { replies, is_awaited: !awaited.is_empty() }
        }
        RedisWork::Fetch(keys) => {
            let mut items = Vec::new();
            for key in keys {
                let item = db.fetch(key)?;
                let bytes = item.as_ref().map_or(0, |item| item.value.data.len());
                db.budget.reserve(bytes)?;
                items.push(item);
            }
            WorkResult::Items(items)
        }
        RedisWork::List(span) => survey(db, span, Survey::Keys(usize::MAX))?,
        RedisWork::Survey { span, want, .. } => survey(db, span, *want)?,
        RedisWork::Awaited(keys) => {
            WorkResult::Keys(keys.iter().filter(|key| blocked.is_awaited(key)).cloned().collect())
        }
        RedisWork::Record(effects) => {
            for effect in effects {
                db.replay(effect)?;
            }
            WorkResult::Recorded(effects.len())
        }
    })
}

/// Lists or counts the group's keys of a span, with the transaction's own changes.
fn survey(db: &Keyspace<'_>, span: &Span, want: Survey) -> Result<WorkResult, CommandError> {
    Ok(match want {
        Survey::Keys(limit) => {
            let mut keys = Vec::new();
            for key in db.keys(span.clone())?.take(limit) {
                let key = key?;
                db.budget.reserve(key.as_bytes().len() + size_of::<Key>())?;
                keys.push(key);
            }
            WorkResult::Keys(keys)
        }
        Survey::Count => WorkResult::Counted(None, db.count(span.clone())? as u64),
        Survey::Sample => {
            let keys = db.estimate(span)?;
            WorkResult::Counted(db.key_near(span.clone(), db.random(keys))?, keys as u64)
        }
    })
}
