//! The coordinator's side of a cross-shard transaction; [`sagedb_protocol::cross_shard`] has the
//! protocol.
//!
//! A [`TxnAttempt`] uses two-phase locking and two-phase commit:
//!
//! 1. The first step locks the declared keys, one group after the other. All transactions visit the
//!    groups in the same order, so they can't deadlock. A *trial* goes to all groups at once
//!    instead, and fails wherever it would have to wait.
//! 2. Later steps go to their groups in parallel, and never wait for a lock.
//! 3. To commit, all groups but one vote. The remaining one, the *deciding group*, then logs the
//!    decision, and the others learn it in the background. A transaction without effects only
//!    validates its reads, and needs no decision unless it has an idempotency key.
//!
//! Until the decision is sent, the attempt can abort by just unlocking. [`TxnRetries`] then starts
//! another attempt if that can help. For example, if a later step has found an undeclared key
//! locked, the next attempt declares that key, and so may wait for it.

use std::collections::BTreeSet;
use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use keyspace::dates::DateConversion;
use keyspace::effect::{LogPosition, Predecessors};
use keyspace::redis::error::Abort;
use keyspace::redis::names;
use sagedb_base::limits::{REQUEST_TIMEOUT_MAX, ROUTE_PAUSE_MAX};
use sagedb_base::planted::{self, Bug};
use sagedb_base::presence::{self, ClientLeft, PresenceLease};
use sagedb_base::runtime;
use sagedb_base::small::{self, SmallMap};
use sagedb_protocol::cross_shard::{
    Holder, Phase, StepReply, Subtxn, TxnId, TxnKey, TxnMessage, TxnOperation, Work, WorkResult,
};
use sagedb_protocol::kv::Written;
use sagedb_protocol::output::Output;
use sagedb_protocol::versions::ORDERED_PIPELINES;
use sagedb_rpc::within;
use sagedb_types::clock::TimestampMs;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Decline, Error};
use sagedb_types::host;
use sagedb_types::ids::GroupId;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::time_shift::{TimeSample, TimeShift};
use sagedb_types::timeouts::distance;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::renewer::Renewer;
use crate::coordinator::requests::two_phase::{abort, end_txn};
use crate::coordinator::ring_snapshot::RingSnapshot;
use crate::coordinator::write_ids::WriteSlot;

/// After this time without a message, others may end a transaction, because its coordinator may
/// have died. The time doubles with each attempt.
const TIMEOUT_MS_MIN: u32 = 500;
const TIMEOUT_MS_MAX: u32 = 8000;

/// Why an attempt ends without a commit of its own.
#[derive(Debug)]
pub(super) enum TxnStop {
    /// The transaction must start again, as when a subtransaction has ended, or another coordinator
    /// has aborted the attempt.
    Lost,
    Aborted(Abort),
    /// A request has failed. The transaction has not taken effect, unless the error is
    /// [`Error::OutcomeUnknown`].
    Failed(Error),
    /// An earlier request with the same idempotency key had this reply.
    Recalled(Box<Written>),
}

impl TxnStop {
    pub(super) fn unexpected() -> Self {
        Error::unavailable("the reply does not match the request").into()
    }
}

impl From<Error> for TxnStop {
    fn from(error: Error) -> Self {
        match error {
            Error::NoSession | Error::Declined { why: Decline::Abandoned, .. } => Self::Lost,
            error => Self::Failed(error),
        }
    }
}

/// The result of [`TxnRetries::begin_in`].
pub(super) enum Begun {
    Attempt(Box<TxnAttempt>),
    /// The caller must choose the groups again, in this ring.
    NoLeader(Arc<RingSnapshot>),
}

/// The attempts to commit one transaction.
pub(super) struct TxnRetries<'a> {
    dispatcher: &'a Arc<Dispatcher>,
    /// The keys that an attempt locks up front.
    pub(super) keys: BTreeSet<Key>,
    /// One of them whose group decides. That group unlocks its keys one commit earlier than the
    /// others, which helps if other transactions wait for the key.
    pub(super) hot_key: Option<Key>,
    /// The client's idempotency key.
    key: Option<TxnKey>,
    timeout_ms: u32,
    deadline: Deadline,
}

impl<'a> TxnRetries<'a> {
    pub(super) fn new(
        dispatcher: &'a Arc<Dispatcher>,
        keys: BTreeSet<Key>,
        key: Option<TxnKey>,
        deadline: Deadline,
    ) -> Self {
        Self { dispatcher, keys, hot_key: None, key, timeout_ms: TIMEOUT_MS_MIN, deadline }
    }

    /// Starts an attempt. It sends nothing before its first step.
    pub(super) async fn begin(&self) -> Result<TxnAttempt, Error> {
        let mut ring = self.dispatcher.ring.active_by(self.deadline).await?;
        loop {
            let mut declared: SmallMap<GroupId, BTreeSet<Key>> = SmallMap::new();
            for key in &self.keys {
                declared.entry(ring.owner(key).id).or_default().insert(key.clone());
            }
            // Even a transaction without keys needs a group that decides it.
            if declared.is_empty() {
                declared.insert(ring.owner(&names::messages()).id, BTreeSet::new());
            }

            // The group of the hot key decides, or else the one with the lowest id.
            let hot_group = self.hot_key.as_ref().map(|key| ring.owner(key).id);
            let mut groups: Vec<GroupId> = declared.keys().copied().collect();
            small::sort_by_key(&mut groups, |group| Some(*group) != hot_group);

            match self.begin_in(&ring, groups).await? {
                Begun::Attempt(attempt) => return Ok(TxnAttempt { declared, ..*attempt }),
                Begun::NoLeader(newer) => ring = newer,
            }
        }
    }

    /// Starts an attempt that declares no keys, if these groups have leaders. The first one
    /// decides. Otherwise, waits a moment for the leaders.
    pub(super) async fn begin_in(
        &self,
        ring: &Arc<RingSnapshot>,
        groups: Vec<GroupId>,
    ) -> Result<Begun, Error> {
        let dispatcher = self.dispatcher;
        let deadline = self.deadline;

        // Without a leader in one group, the others would lock their keys in vain.
        if let Some(newer) = await_leaders(dispatcher, ring, &groups, deadline).await? {
            return Ok(Begun::NoLeader(newer));
        }

        let deciding = groups.iter().find_map(|id| ring.group(*id)).ok_or(Error::CrossShard)?;
        let deciding = Arc::clone(deciding);
        let mut slot = dispatcher.slot(&deciding, deadline).await?;
        // Only with an idempotency key does the decision contain the result.
        slot.must_acknowledge = self.key.is_some();
        let id = TxnId { decides: deciding.id, write: slot.write };
        Ok(Begun::Attempt(Box::new(TxnAttempt {
            dispatcher: Arc::clone(dispatcher),
            id,
            renewer: Renewer::start(dispatcher, Holder::Txn(id), REQUEST_TIMEOUT_MAX),
            key: self.key.clone(),
            timeout_ms: self.timeout_ms,
            subtxns: SmallMap::new(),
            has_effects: false,
            is_trial: false,
            follows_waiting_writes: false,
            vote_timeout: None,
            ts: None,
            instant: 0,
            now_us: 0,
            times: SmallMap::new(),
            ring: Arc::clone(ring),
            deciding,
            slot,
            declared: SmallMap::new(),
            deadline,
        })))
    }

    /// Prepares the next attempt after a failed one.
    ///
    /// # Errors
    /// If another attempt would not help.
    pub(super) async fn retry(&mut self, stop: TxnStop) -> Result<(), TxnStop> {
        match stop {
            // On a busy cluster, the transaction may just need more time.
            TxnStop::Lost => self.timeout_ms = (2 * self.timeout_ms).min(TIMEOUT_MS_MAX),
            // The next attempt declares the key, and so may wait for its lock.
            TxnStop::Aborted(Abort::Locked(key)) => drop(self.keys.insert(key)),
            TxnStop::Failed(Error::WrongShard(_)) => {
                let ring = &self.dispatcher.ring;
                ring.refresh(&ring.active()?, ROUTE_PAUSE_MAX, self.deadline).await?;
            }
            TxnStop::Aborted(_) | TxnStop::Failed(_) | TxnStop::Recalled(_) => return Err(stop),
        }

        if self.deadline.hard().has_passed() {
            return Err(TxnStop::Failed(Error::unavailable(
                "the transaction was not decided in time",
            )));
        }
        Ok(())
    }
}

/// Returns `None` if these groups have leaders. Otherwise waits a moment, and returns the ring.
///
/// # Errors
/// At the deadline.
pub(super) async fn await_leaders(
    dispatcher: &Dispatcher,
    ring: &Arc<RingSnapshot>,
    groups: &[GroupId],
    deadline: Deadline,
) -> Result<Option<Arc<RingSnapshot>>, Error> {
    let groups = groups.iter().filter_map(|id| ring.group(*id));
    if groups.clone().all(|group| group.leader().is_some()) {
        return Ok(None);
    }

    let limits = groups.filter_map(|group| Some(deadline.during_outage(group.id, group.outage()?)));
    let until = limits.min().unwrap_or(deadline);
    dispatcher.ring.refresh(ring, ROUTE_PAUSE_MAX, until).await.map(Some)
}

/// One attempt. It must end with [`TxnAttempt::commit`] or [`TxnAttempt::abort`]; otherwise its
/// locks last until they time out.
pub(super) struct TxnAttempt {
    dispatcher: Arc<Dispatcher>,
    pub(super) ring: Arc<RingSnapshot>,
    pub(super) id: TxnId,
    /// The group that logs the decision.
    deciding: Arc<GroupView>,
    slot: WriteSlot,
    renewer: Renewer,
    /// The client's idempotency key.
    key: Option<TxnKey>,
    /// The declared keys that are not locked yet.
    pub(super) declared: SmallMap<GroupId, BTreeSet<Key>>,
    /// The groups that were sent a step, and their subtransactions once they have replied, unless
    /// they have aborted.
    subtxns: SmallMap<GroupId, Option<Subtxn>>,
    has_effects: bool,
    is_trial: bool,
    /// Whether the first step follows the earlier writes that wait for its keys in each group, and
    /// not only in the first one.
    pub(super) follows_waiting_writes: bool,
    /// How long a nearby group may take for each phase before the decision, if not until the
    /// deadline.
    pub(super) vote_timeout: Option<Duration>,
    ts: Option<TimestampMs>,
    /// See [`TxnOperation::instant`].
    pub(super) instant: u32,
    /// The time at which the last step has executed, in microseconds of the deciding group's time.
    pub(super) now_us: u64,
    /// The time of each group that has replied, and the instant to which that time belongs.
    times: SmallMap<GroupId, (u32, TimeSample)>,
    timeout_ms: u32,
    pub(super) deadline: Deadline,
}

/// What a step does in one group.
#[derive(Default)]
pub(super) struct GroupStep {
    /// The keys that the work uses, unless they are locked already.
    pub(super) lock: BTreeSet<Key>,
    pub(super) work: Work,
}

/// The reply to a step, and when the step was sent and answered.
struct TimedReply {
    reply: StepReply,
    sent: Instant,
    received: Instant,
}

impl TxnAttempt {
    pub(super) fn group_of(&self, key: &Key) -> GroupId {
        self.ring.owner(key).id
    }

    /// How the deciding group converts dates.
    pub(super) fn dates(&self) -> DateConversion {
        // A cluster of one process changes its conversion at once, so a report may be too old.
        let local = self.dispatcher.connections.replica(self.deciding.id);
        match local.map(|replica| replica.time.now()) {
            Some(now) if now.is_one_process => now.dates,
            Some(_) | None => self.deciding.dates(),
        }
    }

    /// The shift from the time of one group to that of another, if both have replied.
    pub(super) fn shift(&self, from: GroupId, to: GroupId) -> TimeShift {
        match (self.times.get(&from), self.times.get(&to)) {
            (Some((_, from)), Some((_, to))) => TimeShift::between(*from, *to),
            _ => TimeShift::default(),
        }
    }

    /// Makes the unprepared locks end soon if a participant is silent, however often the
    /// transaction has been retried. They last for at most `grace` and one more timeout.
    pub(super) fn release_locks_after(&mut self, grace: Duration) {
        self.timeout_ms = TIMEOUT_MS_MIN;
        self.renewer.set_grace(grace);
    }

    /// Makes the first step a trial, if that saves time. Each group then chooses its own timestamp.
    pub(super) fn allow_trial(&mut self) {
        self.is_trial = self.declared.len() > 1 && self.ring.level() >= ORDERED_PIPELINES;
    }

    /// Whether a step was sent.
    pub(super) fn has_begun(&self) -> bool {
        !self.subtxns.is_empty()
    }

    /// Executes work in some groups, and locks the declared keys. The first step visits the groups
    /// sequentially, unless it is a trial. Later steps go to their groups in parallel, and never
    /// wait for a lock.
    pub(super) async fn step(
        &mut self,
        mut steps: SmallMap<GroupId, GroupStep>,
    ) -> Result<SmallMap<GroupId, WorkResult>, TxnStop> {
        let mut results = SmallMap::new();
        let is_first = self.subtxns.is_empty();

        // All transactions lock their groups in descending order, so they can't deadlock.
        for (group, mut lock) in mem::take(&mut self.declared).into_iter().rev() {
            steps.entry(group).or_default().lock.append(&mut lock);
            if is_first
                && !self.is_trial
                && let Some(step) = steps.remove(&group)
            {
                let waits_for_locks = true;
                let step = self.message(group, step, waits_for_locks);
                let reply = self.send_step(group, step).await;
                results.insert(group, self.accept(group, reply)?);
            }
        }

        // The remaining work waits for no lock, so its order doesn't matter.
        let waits_for_locks = false;
        let steps: Vec<_> = steps
            .into_iter()
            .map(|(id, step)| (id, self.message(id, step, waits_for_locks)))
            .collect();
        let this = &*self;
        let sent =
            steps.into_iter().map(async |(group, step)| (group, this.send_step(group, step).await));

        // Record all replies, even after a failure: its validation needs every subtransaction.
        let replies = join_all(sent).await;
        let mut accepted: Vec<_> =
            replies.into_iter().map(|(group, reply)| (group, self.accept(group, reply))).collect();

        // A group that has failed for another reason can't validate, so its failure comes first.
        small::sort_by_key(
            &mut accepted,
            |(_, result)| matches!(result, Err(TxnStop::Aborted(abort)) if abort.reveals_values()),
        );
        for (group, result) in accepted {
            results.insert(group, result?);
        }
        Ok(results)
    }

    /// The message for a step. From now on the group is a participant, which an abort must reach.
    fn message(
        &mut self,
        group: GroupId,
        GroupStep { lock, work }: GroupStep,
        waits: bool,
    ) -> Arc<TxnOperation> {
        if !self.subtxns.contains_key(&group)
            && let Some(view) = self.ring.group(group)
        {
            self.renewer.include(view);
        }

        let subtxn = *self.subtxns.entry(group).or_default();
        Arc::new(TxnOperation {
            txn: self.id,
            subtxn,
            lock,
            waits,
            work,
            instant: self.instant,
            ts: self.ts.filter(|_| !(waits && self.follows_waiting_writes)),
            key: self.key.clone(),
            timeout_ms: self.timeout_ms,
        })
    }

    async fn send_step(
        &self,
        group: GroupId,
        step: Arc<TxnOperation>,
    ) -> Result<TimedReply, Error> {
        let group = self.ring.group(group).ok_or(Error::CrossShard)?;
        let sent = host::now();
        match self.dispatcher.send(group, &step, self.deadline).await? {
            StepReply::Executed(done) if !step.work.is_answered_by(&done.result) => {
                Err(Error::unavailable("the reply does not match the request"))
            }
            reply => Ok(TimedReply { reply, sent, received: host::now() }),
        }
    }

    /// Records a group's reply to a step, and returns the result of its work.
    fn accept(
        &mut self,
        group: GroupId,
        reply: Result<TimedReply, Error>,
    ) -> Result<WorkResult, TxnStop> {
        let TimedReply { reply, sent, received } = reply?;
        let done = match reply {
            StepReply::Executed(done) => done,
            StepReply::Aborted(abort) => {
                self.subtxns.insert(group, None);
                return Err(TxnStop::Aborted(abort));
            }
            StepReply::Lost => return Err(TxnStop::Lost),
            StepReply::Recalled { at, ts, output, acks } => {
                return Err(TxnStop::Recalled(Box::new(Written { at, ts, output, acks })));
            }
        };

        self.renewer.record_step();
        self.subtxns.insert(group, Some(done.subtxn));
        self.ts.get_or_insert(done.ts);
        self.has_effects = self.has_effects || done.has_effects;

        // A group reads its time only in its first step of each instant.
        let group_ms = done.now_us / 1000;
        if self.times.get(&group).is_none_or(|(instant, _)| *instant != self.instant) {
            self.times.insert(group, (self.instant, TimeSample { group_ms, sent, received }));
        }
        let deciding_ms = self.shift(self.id.decides, group).time_before(group_ms);
        self.now_us = deciding_ms.saturating_mul(1000).saturating_add(done.now_us % 1000);

        match done.result {
            WorkResult::Full(space) => Err(Error::NoCapacity(space).into()),
            result => Ok(result),
        }
    }

    /// Unlocks all keys in the background. That needs no decision, because `Decide` was not sent.
    pub(super) fn abort(self, stop: TxnStop) -> TxnStop {
        let groups = self.participants(|_| true);
        let Self { dispatcher, id, .. } = self;
        runtime::spawn(async move { abort(&dispatcher, id, &groups).await });
        stop
    }

    /// Aborts for a reason that follows from the replies to steps. Those are provisional, so the
    /// reason counts only if all groups validate them. A group that has aborted has done so
    /// already.
    pub(super) async fn abort_if_current(self, abort: Abort) -> TxnStop {
        let groups = self.participants(|id| self.subtxns.get(&id).is_some_and(Option::is_some));
        let validated = async {
            self.end_subtxns(&groups, Phase::Barrier).await?;
            self.end_subtxns(&groups, Phase::Validate).await
        };

        let stop = validated.await.err().unwrap_or(TxnStop::Aborted(abort));
        self.abort(stop)
    }

    /// The wanted ones among the groups that were sent a step.
    fn participants(&self, is_wanted: impl Fn(GroupId) -> bool) -> Vec<Arc<GroupView>> {
        let ids = self.subtxns.keys().filter(|id| is_wanted(**id));
        ids.filter_map(|id| self.ring.group(*id).cloned()).collect()
    }

    /// Commits the transaction. With a `failure`, it discards the effects, and only confirms that
    /// the failure is current. `output` gets the positions of all groups but the deciding one.
    pub(super) async fn commit(
        mut self,
        failure: Option<Decline>,
        output: impl FnOnce(Vec<GroupIndex>) -> Output,
    ) -> Result<Written, TxnStop> {
        // Lock the declared keys that no step has locked yet.
        if let Err(stop) = self.step(SmallMap::new()).await {
            return Err(self.abort(stop));
        }

        let writes = self.has_effects && failure.is_none();
        if writes && presence::any_has_timed_out() {
            // After the votes, an abort would keep the keys locked for as long as a commit does.
            return Err(self.abort(TxnStop::Failed(ClientLeft.into())));
        }

        let others = self.participants(|id| id != self.id.decides);
        if !writes && !others.is_empty() && !planted::bug(Bug::UnlockEarly) {
            // Steps read writes that are not committed yet. If one group unlocked before another
            // has committed those, a client could overwrite a key there, and then miss them.
            if let Err(stop) = self.end_subtxns(&self.participants(|_| true), Phase::Barrier).await
            {
                return Err(self.abort(stop));
            }
            self.renewer.record_step();
        }

        // All groups but the deciding one vote. Without effects, they only validate and unlock.
        let phase = if writes { Phase::Prepare } else { Phase::Validate };
        let ended =
            join_all(others.iter().map(|group| self.end_subtxn(group, phase.clone()))).await;
        self.renewer.record_step();
        let mut positions = Vec::new();
        if writes {
            for (group, written) in others.iter().zip(ended.iter().flatten()) {
                positions.push(LogPosition { group: group.id.0, index: written.at.index });
            }
        }
        let positions = Predecessors(positions);

        // If a vote is missing, the transaction can still abort, because `Decide` was not sent.
        let elsewhere = ended.into_iter().map(|reply| Ok(reply.map_err(Error::not_applied)?.at));
        let result = match elsewhere.collect() {
            Ok(elsewhere) => match failure {
                Some(why) => Err(why),
                None => Ok(output(elsewhere)),
            },
            Err(stop) => return Err(self.abort(stop)),
        };

        // The deciding group logs a decision if there are effects, or a result to keep for retries.
        let prepared = if writes { others } else { Vec::new() };
        let reply = if writes || self.key.is_some() {
            self.decide(prepared, positions, &result).await?
        } else {
            self.end_subtxn(&self.deciding, Phase::Validate).await.map_err(Error::not_applied)?
        };

        match (reply, result) {
            (Written { at, ts, acks, output: Output::Done }, Ok(output)) => {
                Ok(Written { at, ts, output, acks })
            }
            (Written { at, output: Output::Done, .. }, Err(why)) => {
                Err(TxnStop::Failed(why.at(at)))
            }
            // What the group remembers under the idempotency key.
            (reply, _) => Ok(reply),
        }
    }

    /// The lease for clients that were present while this attempt had their keys locked. It is
    /// short: the clients of a stalled attempt time out, and each resend would take effect twice.
    pub(super) fn lease(&self, checked_at: Instant) -> PresenceLease {
        let nearby = Duration::from_millis(TIMEOUT_MS_MIN.into());
        let timeouts = self.subtxns.keys().map(|group| distance::timeout_of(*group, nearby));
        PresenceLease { checked_at, until: checked_at + timeouts.max().unwrap_or(nearby) }
    }

    /// Logs the decision in the deciding group. The prepared groups learn it in the background.
    async fn decide(
        &self,
        prepared: Vec<Arc<GroupView>>,
        positions: Predecessors,
        result: &Result<Output, Decline>,
    ) -> Result<Written, Error> {
        let votes = positions.0.len();
        let others = prepared.len();
        assert!(votes == others, "a decision after {votes} of {others} participants have prepared");
        assert!(self.declared.is_empty(), "a decision before {:?} are locked", self.declared);

        let keyed = self.key.clone().map(|key| (key, result.clone()));
        let reply =
            self.end_subtxn(&self.deciding, Phase::Decide { prepared: positions, keyed }).await;
        if let Err(Error::NoSession) = reply {
            self.deciding.session.forget(&self.slot);
        }

        // With an idempotency key, this may be the reply to an earlier attempt. Then it doesn't
        // prove that this attempt has committed, and `end_txn` must ask.
        let committed_by = match &reply {
            Ok(written) if self.key.is_none() => Some(written.at.index),
            Ok(_) | Err(_) => None,
        };

        let dispatcher = Arc::clone(&self.dispatcher);
        let deciding = Arc::clone(&self.deciding);
        let txn = self.id;
        if reply.is_err() {
            // The deciding group may still have the subtransaction. It has prepared nothing.
            let dispatcher = Arc::clone(&dispatcher);
            let deciding = [Arc::clone(&deciding)];
            runtime::spawn(async move { abort(&dispatcher, txn, &deciding).await });
        }
        if !prepared.is_empty() {
            runtime::spawn(async move {
                end_txn(&dispatcher, &deciding, txn, prepared, committed_by).await;
            });
        }
        reply
    }

    /// Sends a phase that has no effects to some participants, in parallel.
    async fn end_subtxns(&self, groups: &[Arc<GroupView>], phase: Phase) -> Result<(), TxnStop> {
        let sent = groups.iter().map(|group| self.end_subtxn(group, phase.clone()));
        match join_all(sent).await.into_iter().find_map(Result::err) {
            Some(error) => Err(error.not_applied().into()),
            None => Ok(()),
        }
    }

    /// Sends one phase of the commit to a participant.
    async fn end_subtxn(&self, group: &GroupView, phase: Phase) -> Result<Written, Error> {
        let subtxn = self.subtxns.get(&group.id).copied().flatten().ok_or(Error::CrossShard)?;
        let decides = matches!(phase, Phase::Decide { .. });
        let request = Arc::new(TxnMessage { txn: self.id, subtxn, phase });
        let reply = pin!(self.dispatcher.send(group, &request, self.deadline));

        if decides || (!self.deadline.is_soft() && self.vote_timeout.is_none()) {
            return reply.await;
        }

        // Before the decision, the transaction is not in doubt: it can abort.
        let mut deadline = self.deadline.hard();
        if let Some(nearby) = self.vote_timeout {
            deadline = deadline.fixed().at_most(distance::timeout_of(group.id, nearby));
        }
        let late = |_| Error::unavailable("the transaction was not decided in time");
        within(deadline, reply).await.map_err(late)?
    }
}
