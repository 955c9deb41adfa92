//! Group commit for cross-shard transactions.
//!
//! A transaction holds its locks for up to three syncs, which would limit a hot key to a few
//! hundred transactions per second. So this coordinator runs one transaction per key at a time, and
//! the next one absorbs all units that queue up behind it until it commits. It ends earlier if a
//! blocked client must be served in between ([`pushes`](super::pushes)). Units without a common key
//! can share a transaction, too ([`queue`]).
//!
//! The queue drains only as long as units share commits. So no failure may end the merging, or a
//! backlog would sustain itself (Bronson et al., "Metastable Failures", HotOS 2021):
//!
//! - A client that has [timed out](presence) is dropped when it is dequeued. If it leaves later and
//!   aborts the transaction, the others start again together.
//! - In a backlog, some client leaves during every attempt. So a delayed transaction locks its keys
//!   first, checks its clients then, and gets a short [lease](presence::PresenceLease) in which
//!   none of them can abort it. If it uses further keys, it checks again before the votes.
//! - After any other failure, the waiters return to the queue, [split](split_failed) into at most
//!   three transactions. They keep their order.

mod queue;

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyspace::command::Access;
use keyspace::effect::LogPosition;
use keyspace::redis::error::Abort;
use keyspace::redis::reply::Reply;
use parking_lot::Mutex;
use sagedb_base::limits::PIPELINE_UNITS_MAX;
use sagedb_base::presence::{
    self, ClientLeft, DRAIN_INTERVAL, DeferredCheck, GAP_MIN, Presence, Verdict,
};
use sagedb_base::runtime;
use sagedb_protocol::cross_shard::TxnKey;
use sagedb_protocol::output::Output;
use sagedb_protocol::redis::{RedisClient, Unit, UnitResult};
use sagedb_protocol::remembered;
use sagedb_protocol::versions::ORDERED_PIPELINES;
use sagedb_rpc::within;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::ids::GroupId;
use sagedb_types::key::Key;
use sagedb_types::timeouts::distance;
use tokio::sync::oneshot;
use tokio::time::{sleep, sleep_until, timeout};

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::requests::redis::memory::TxnMemoryPool;
use crate::coordinator::requests::redis::merging::queue::{MergeQueue, Merged, TxnWaiter};
use crate::coordinator::requests::redis::program::Program;
use crate::coordinator::requests::redis::pushes::UnitIndex;
use crate::coordinator::requests::redis::{failure, gather, results_of, split};
use crate::coordinator::requests::transaction::{TxnAttempt, TxnRetries, TxnStop};

/// A transaction takes no further units once it has this many.
pub(super) const UNITS_MAX: usize = 64;

/// After this many attempts, disjoint waiters part, and units that only need their order go run by
/// run.
const OPTIONAL_ATTEMPTS_MAX: usize = 4;
/// Disjoint waiters also part if they wait this long for leaders, steps or a vote, as when one of
/// their keys stays locked, or one of their groups is silent.
const DISJOINT_TIME_MAX: Duration = Duration::from_millis(250);
/// Disjoint waiters with more keys make no trial, because some other transaction would have one of
/// them.
const TRIAL_KEYS_MAX: usize = 64;

/// Why units need a transaction.
#[derive(PartialEq, Eq, Debug)]
pub(super) enum Purpose {
    /// Each of them uses keys of several groups.
    Atomicity,
    /// It is the fastest way to [keep their order](super::ordering). If it fails without an effect,
    /// they get no replies, and their connection sends them in another way.
    Order,
    /// As for atomicity, but there is one unit, with this [idempotency key](super::once). It shares
    /// no transaction, because a decision has only one such key.
    Once(TxnKey),
}

/// The replies to the first units of a connection, and the entry that has decided them.
type TxnReplies = (Vec<UnitResult>, Option<LogPosition>);

/// What is known about the cause if a transaction fails.
struct Diagnosis {
    /// The [`Program::suspect`] of the last attempt.
    suspect: Option<UnitIndex>,
    /// Whether it ever had several waiters. It keeps the keys and the deadline of those that left.
    was_shared: bool,
}

/// Queues the cross-shard units of all connections, and runs their transactions.
pub(super) struct Merger {
    dispatcher: Arc<Dispatcher>,
    queue: Mutex<MergeQueue>,
    memory: TxnMemoryPool,
}

impl Merger {
    pub(super) fn new(dispatcher: &Arc<Dispatcher>, max_memory: Option<u64>) -> Arc<Self> {
        let memory = TxnMemoryPool::within(max_memory);
        let queue = Mutex::new(MergeQueue::new());
        Arc::new(Self { dispatcher: Arc::clone(dispatcher), queue, memory })
    }

    /// Executes the first units in a cross-shard transaction: at least one, or see
    /// [`Purpose::Order`].
    pub(super) async fn execute(
        self: &Arc<Self>,
        client: &Arc<RedisClient>,
        units: Vec<Unit>,
        purpose: Purpose,
        deadline: Deadline,
    ) -> TxnReplies {
        let (sender, mut replies) = oneshot::channel();
        let keys = units
            .iter()
            .flat_map(declared_keys)
            .filter(|key| client.may_lock(key))
            .collect::<BTreeSet<_>>();
        let count = units.len();
        let only_reads = units.iter().all(|unit| unit.access() == Access::Read);
        let deciding = match purpose {
            Purpose::Atomicity | Purpose::Order => self.deciding_for_sharing(&units),
            Purpose::Once(_) => None,
        };
        let units_max = if purpose == Purpose::Order { PIPELINE_UNITS_MAX } else { UNITS_MAX };

        {
            let mut queue = self.queue.lock();
            let is_blocked = !keys.is_disjoint(&queue.busy);
            queue.waiters.push_back(TxnWaiter {
                client: Arc::clone(client),
                presence: if only_reads { None } else { presence::current() },
                bytes: units.iter().map(Unit::bytes).sum(),
                units,
                purpose,
                keys,
                deciding,
                is_contended: is_blocked,
                deadline,
                queued_at: host::now(),
                units_max,
                is_stepwise: false,
                sender,
            });
            // A blocked waiter is picked up when a running transaction takes more units, or ends.
            // But it may be the one for which others wait.
            if !is_blocked || queue.timer.is_some() {
                let is_gathering = self.gather(&mut queue);
                if !is_gathering || (deciding.is_none() && !is_blocked) {
                    self.start(&mut queue, Vec::new(), is_gathering);
                }
            }
        }

        let stopped =
            |_| (vec![error(Error::outcome_unknown("the coordinator is stopping")); count], None);
        let replies = if let Ok(replies) = within(deadline.hard(), &mut replies).await {
            replies
        } else {
            // This refuses the units, unless their transaction has begun.
            self.advance(&mut self.queue.lock(), Vec::new());
            replies.await
        };
        replies.unwrap_or_else(stopped)
    }

    /// The deciding group of some units, unless those could hold up disjoint ones: with steps of
    /// their own, or by waiting for a leader.
    fn deciding_for_sharing(&self, units: &[Unit]) -> Option<GroupId> {
        let ring = self.dispatcher.ring.active().ok()?;
        let have_leaders = ring.groups.iter().all(|group| group.leader().is_some());
        let watches = |unit: &Unit| matches!(unit, Unit::Exec(exec) if !exec.watched.is_empty());
        if !have_leaders || ring.level() < ORDERED_PIPELINES || units.iter().any(watches) {
            return None;
        }

        let mut groups = BTreeSet::new();
        let mut keys = Vec::new();
        for call in units.iter().flat_map(Unit::calls) {
            call.add_keys(&mut keys);
            let mut owners = keys.drain(..).map(|key| ring.owner(&key).id);
            let first = owners.next();
            let is_plain = call.script.is_none() && !gather::has_hidden_keys(call);
            if !is_plain || owners.any(|other| Some(other) != first) {
                return None;
            }
            groups.extend(first);
        }
        groups.first().copied()
    }

    /// Whether waiters should wait for more disjoint waiters. A timer ends that wait.
    fn gather(self: &Arc<Self>, queue: &mut MergeQueue) -> bool {
        let until = queue.wait_until();
        let earlier = mem::replace(&mut queue.timer, until);
        let Some(until) = until else { return false };

        if earlier != Some(until) {
            let merger = Arc::clone(self);
            runtime::spawn(async move {
                sleep_until(until).await;
                let mut queue = merger.queue.lock();
                if queue.timer == Some(until) {
                    merger.advance(&mut queue, Vec::new());
                }
            });
        }
        true
    }

    /// Starts the transactions that are ready. Returns those of `running`, with more waiters.
    fn advance(self: &Arc<Self>, queue: &mut MergeQueue, running: Vec<Merged>) -> Vec<Merged> {
        let is_gathering = self.gather(queue);
        self.start(queue, running, is_gathering)
    }

    /// As [`Merger::advance`], if it is known whether waiters gather.
    fn start(
        self: &Arc<Self>,
        queue: &mut MergeQueue,
        mut running: Vec<Merged>,
        is_gathering: bool,
    ) -> Vec<Merged> {
        let count = running.len();
        queue.take_ready(&mut running, is_gathering);

        for mut merged in running.split_off(count) {
            let merger = Arc::clone(self);
            let sharing = merged.waiters.iter().filter(|waiter| waiter.deciding.is_some());
            let in_flight = queue.window.track(sharing.count());
            runtime::spawn(async move {
                merger.run(&mut merged).await;

                // Release the keys, and start the transactions that have waited for them. The
                // clients of this one still count, because they are about to return.
                let mut queue = merger.queue.lock();
                for key in &merged.keys {
                    queue.busy.remove(key);
                }
                merger.advance(&mut queue, Vec::new());
                drop(in_flight);
            });
        }
        running
    }

    /// Executes all units in one transaction. If that fails, they return to the queue, because only
    /// a unit that has failed alone is known to be the cause.
    async fn run(self: &Arc<Self>, merged: &mut Merged) {
        let mut diagnosis = Diagnosis { suspect: None, was_shared: merged.waiters.len() > 1 };
        let result = self.transact(merged, &mut diagnosis).await;
        let mut waiters = mem::take(&mut merged.waiters);
        let units = || waiters.iter().flat_map(|waiter| &waiter.units);

        let (replies, at) = match result {
            Ok(committed) => committed,
            // The transaction may have committed, so its units must not run again.
            Err(TxnStop::Failed(unknown @ Error::OutcomeUnknown { .. })) => {
                (units().map(|unit| failure(unit, unknown.clone())).collect(), None)
            }
            Err(TxnStop::Recalled(written)) => (results_of(written.output), None),
            Err(_) if merged.has_disjoint => {
                for waiter in &mut waiters {
                    waiter.deciding = None;
                }
                return self.queue.lock().put_back(&mut waiters, 0);
            }
            Err(_) if waiters.iter().all(TxnWaiter::only_needs_order) => (Vec::new(), None),
            Err(stop) if units().count() == 1 && !diagnosis.was_shared => {
                (vec![failed(stop)], None)
            }
            Err(stop) => {
                split_failed(&mut waiters, &stop, diagnosis.suspect);
                for waiter in waiters.extract_if(.., |waiter| waiter.only_needs_order()) {
                    waiter.sender.send((Vec::new(), None)).ok();
                }
                self.queue.lock().put_back(&mut waiters, 0);
                return;
            }
        };

        // Each waiter gets the replies to its own units.
        let mut replies = replies.into_iter();
        for TxnWaiter { units, sender, .. } in waiters {
            sender.send((replies.by_ref().take(units.len()).collect(), at)).ok();
        }
    }

    /// Commits the units of all waiters, and of those that join during the first attempt. Later
    /// attempts take no more waiters: their keys may be locked, so each could cause another
    /// restart.
    async fn transact(
        self: &Arc<Self>,
        merged: &mut Merged,
        diagnosis: &mut Diagnosis,
    ) -> Result<TxnReplies, TxnStop> {
        // The transaction gets the earliest deadline of its initial waiters. Waiters that join
        // later don't shorten it.
        let Some(first) = merged.waiters.iter().min_by_key(|queued| queued.deadline) else {
            return Ok((Vec::new(), None));
        };
        let client = Arc::clone(&first.client);
        let deadline = first.deadline;
        let is_delayed = host::now() >= first.queued_at + GAP_MIN;
        let key = first.idempotency_key().cloned();
        let is_keyed = key.is_some();
        let is_for_order = merged.waiters.iter().all(TxnWaiter::only_needs_order);
        let has_plain_units = merged.waiters.iter().any(TxnWaiter::only_needs_order);
        let is_optional = is_for_order || merged.has_disjoint;

        let mut needs_threads = false;
        let mut memory = self.memory.small(!is_optional);
        let keys = merged.waiters.iter().flat_map(|waiter| waiter.keys.iter().cloned()).collect();
        let mut attempts = TxnRetries::new(&self.dispatcher, keys, key, deadline);
        attempts.hot_key = merged.deciding_key();

        for attempt in 0.. {
            let Some(is_stepwise) = merged.waiters.first().map(|first| first.is_stepwise) else {
                break;
            };
            if is_optional && attempt == OPTIONAL_ATTEMPTS_MAX {
                return Err(TxnStop::Lost);
            }
            let is_first = attempt == 0;
            memory.reserve(deadline).await?;
            let time_max = merged.has_disjoint.then_some(DISJOINT_TIME_MAX);
            let mut transaction = limit(time_max, attempts.begin()).await?;

            transaction.follows_waiting_writes = has_plain_units;
            transaction.vote_timeout = time_max;
            if is_first && may_try(merged) {
                transaction.allow_trial();
            }

            // Take more waiters only while all groups have leaders. A new waiter may need another
            // group, and all others would have to wait for that group, too.
            let have_leaders = transaction.ring.groups.iter().all(|group| group.leader().is_some());
            let is_open = is_first && have_leaders;
            // With the locks, a retry gets the remembered reply, before any command can fail.
            let locks_first = is_keyed || (merged.waiters.len() > 1 && (is_delayed || !is_first));

            // Execute the waiters' units, then those of waiters that have joined meanwhile.
            let mut program =
                Program::new(&mut transaction, &client, &mut needs_threads, &mut memory);
            program.is_stepwise = is_stepwise;
            program.has_plain_units = has_plain_units;
            let mut checks = Vec::new();
            let executed = async {
                let mut replies = Vec::new();
                let mut done = 0;
                while done < merged.waiters.len() {
                    if locks_first {
                        program.lock().await?;
                        program.checked_keys.clone_from(&attempts.keys);
                        checks.push(check_clients(&mut merged.waiters, done, deadline).await);
                    }

                    let units: Vec<_> =
                        merged.waiters[done..].iter().flat_map(|queued| &queued.units).collect();
                    replies.append(&mut program.execute_units(&units).await?);
                    if is_keyed {
                        remembered::check_reply(units[0], &replies[0]).map_err(TxnStop::Aborted)?;
                    }
                    done = merged.waiters.len();

                    if is_open {
                        *merged =
                            self.advance(&mut self.queue.lock(), vec![mem::take(merged)]).remove(0);
                        diagnosis.was_shared |= merged.waiters.len() > 1;
                    }
                    // The keys of newcomers are locked by the next step, and by later attempts.
                    let keys = merged.waiters[done..].iter().flat_map(|waiter| &waiter.keys);
                    program.declare(keys.filter(|key| attempts.keys.insert((*key).clone())));
                }
                Ok(replies)
            };
            let executed = limit(time_max, executed).await;
            diagnosis.suspect = program.suspect;
            if program.needs_recheck {
                checks.fill(None);
            }

            // The next attempt leaves out the units that must wait for a blocked client.
            if let Some(kept) = program.postponed {
                self.queue.lock().put_back(&mut merged.waiters, kept);
            }

            let executed = executed.map_err(|stop| self.explain(stop, &program));

            let stop = match executed {
                Ok(_) if merged.waiters.is_empty() => transaction.abort(TxnStop::Lost),
                Ok(replies) => {
                    match self.commit(transaction, &merged.waiters, &checks, replies).await {
                        Ok(committed) => return Ok(committed),
                        Err(stop) => stop,
                    }
                }
                Err(TxnStop::Aborted(abort)) if abort.reveals_values() => {
                    transaction.abort_if_current(abort).await
                }
                Err(stop) => transaction.abort(stop),
            };

            // A departure is no reason for a longer timeout. Each such restart has fewer waiters.
            let is_abandoned = matches!(&stop, TxnStop::Failed(why) if *why == ClientLeft.into())
                && merged.waiters.iter().any(TxnWaiter::has_timed_out);
            if !is_abandoned {
                attempts.retry(stop).await?;
            }
            drop_departed(&mut merged.waiters, 0);
        }
        Ok((Vec::new(), None))
    }

    /// Commits a transaction, unless the client of a waiter has left during an outage. `checks` has
    /// the results of [`check_clients`], for all waiters or for none. `None` asks for a new check.
    async fn commit(
        &self,
        transaction: TxnAttempt,
        waiters: &[TxnWaiter],
        checks: &[Option<Instant>],
        replies: Vec<Reply>,
    ) -> Result<TxnReplies, TxnStop> {
        let clients = clients(waiters);
        let now = host::now();

        // The oldest check counts, and `None` sorts first.
        let checked_at = checks.iter().min().copied().flatten();
        let mut lease = checked_at.map(|at| transaction.lease(at));
        if !checks.is_empty() && !lease.is_some_and(|lease| lease.covers(&clients, now)) {
            // By now, the transaction has all its locks.
            let verdict = DeferredCheck::new(clients.clone()).poll(now);
            lease = (verdict == Ok(Verdict::Present)).then(|| transaction.lease(now));
        }

        let group = transaction.id.decides.0;
        let committing = transaction.commit(None, |_| Output::Replies(Arc::new(replies)));
        let decided =
            presence::on_behalf_of(clients, presence::with_lease(lease, committing)).await?;

        let results = results_of(decided.output);
        self.dispatcher.requests.cross_shard.inc_by(results.len() as u64);
        Ok((results, Some(LogPosition { group, index: decided.at.index })))
    }

    /// Finds the cause if an attempt has exceeded its time limit.
    fn explain(&self, stop: TxnStop, program: &Program<'_>) -> TxnStop {
        let TxnStop::Aborted(Abort::Timeout) = stop else { return stop };
        let stop = program.timed_out();
        // A script that only computes would time out in one shard, too.
        if !matches!(stop, TxnStop::Lost | TxnStop::Aborted(Abort::Timeout)) {
            self.dispatcher.requests.unreported.lock().timeouts += 1;
        }
        stop
    }
}

/// Fails if `work` takes longer than `time_max`, or longer still with distant nodes or slow disks.
async fn limit<T, E: From<Error>>(
    time_max: Option<Duration>,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let Some(nearby) = time_max else { return work.await };
    let late = |_| Err(Error::unavailable("the transaction of another client is delayed").into());
    timeout(distance::timeout(nearby), work).await.unwrap_or_else(late)
}

/// Whether a trial is likely to find all keys unlocked, and to pay off. A script has so many steps
/// that it gains little, and it often follows another one on the same keys.
fn may_try(merged: &Merged) -> bool {
    let is_too_large = merged.has_disjoint && merged.keys.len() > TRIAL_KEYS_MAX;
    let units = merged.waiters.iter().flat_map(|waiter| &waiter.units);
    let has_script = units.flat_map(Unit::calls).any(|call| call.script.is_some());
    !is_too_large && !has_script && !merged.waiters.iter().any(|waiter| waiter.is_contended)
}

/// The keys that a transaction locks up front for a unit. A pop may not need its later keys, whose
/// groups may be down.
fn declared_keys(unit: &Unit) -> Vec<Key> {
    let mut keys = unit.keys();
    if let Unit::Call(call) | Unit::Pop(call) = unit
        && split::pops_first(call)
    {
        keys.truncate(1);
    }
    keys
}

/// Limits how the waiters of a failed transaction merge again. A unit that fails on its own costs
/// the others one more commit: those before it share one, and so do those after it.
fn split_failed(waiters: &mut [TxnWaiter], stop: &TxnStop, suspect: Option<UnitIndex>) {
    let count: usize = waiters.iter().map(|waiter| waiter.units.len()).sum();
    let was_stepwise = waiters.first().is_some_and(|first| first.is_stepwise);
    let is_due_to_unit = matches!(
        stop,
        TxnStop::Aborted(_) | TxnStop::Failed(Error::NoCapacity(_) | Error::TooFewVoters { .. })
    );

    match suspect {
        // The suspect gets another try, because all units together may have exceeded a limit.
        Some(suspect) if is_due_to_unit => {
            for waiter in &mut *waiters {
                waiter.is_stepwise = false;
            }

            let mut start = 0;
            for waiter in waiters {
                let Some(before) = suspect.checked_sub(start) else { break };
                start += waiter.units.len();

                waiter.units_max = if before == 0 { 1 } else { suspect };
                waiter.units.truncate(before.max(1));
            }
        }
        // Several units shared the failing step. With steps of their own, one becomes the suspect.
        None if is_due_to_unit && !was_stepwise => {
            for waiter in waiters {
                waiter.is_stepwise = true;
            }
        }
        // Bisect, because only some waiters may need a group that is down, or be out of time.
        Some(_) | None => {
            for waiter in waiters {
                waiter.units_max = count.div_ceil(2);
                waiter.units.truncate(waiter.units_max);
            }
        }
    }
}

/// Refuses the waiters whose clients have timed out, except for the first `executed` ones.
fn drop_departed(waiters: &mut Vec<TxnWaiter>, executed: usize) {
    for waiter in waiters.extract_if(executed.., |waiter| waiter.has_timed_out()) {
        waiter.refuse(ClientLeft.into());
    }
}

/// As [`drop_departed`], but returns when the other clients were present, if that is certain.
async fn check_clients(
    waiters: &mut Vec<TxnWaiter>,
    executed: usize,
    deadline: Deadline,
) -> Option<Instant> {
    // The keys are locked, so an attempt waits for closes only once, and not for each newcomer.
    let deadline = if executed == 0 { deadline.hard() } else { Deadline::after(Duration::ZERO) };

    let mut check = DeferredCheck::new(clients(&waiters[executed..]));
    loop {
        let now = host::now();
        match check.poll(now) {
            Ok(Verdict::Present | Verdict::Exempt) => return Some(now),
            Ok(Verdict::Undecided) if deadline.left() <= DRAIN_INTERVAL => return None,
            Ok(Verdict::Undecided) => sleep(DRAIN_INTERVAL).await,
            Err(ClientLeft) => {
                check.remove_departed();
                drop_departed(waiters, executed);
            }
        }
    }
}

fn clients(waiters: &[TxnWaiter]) -> Vec<Arc<Presence>> {
    waiters.iter().filter_map(|waiter| waiter.presence.clone()).collect()
}

fn error(error: Error) -> UnitResult {
    Err(error.into())
}

/// The reply to a unit whose transaction has stopped for good.
fn failed(stop: TxnStop) -> UnitResult {
    match stop {
        TxnStop::Failed(why) => error(why),
        TxnStop::Aborted(abort) => Err(abort.into()),
        TxnStop::Lost | TxnStop::Recalled(_) => {
            error(Error::unavailable("the transaction was aborted"))
        }
    }
}
