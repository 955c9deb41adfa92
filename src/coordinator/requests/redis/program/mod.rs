//! Executes Redis commands within a cross-shard transaction: each is shipped to the group that owns
//! its keys, and runs under locks.
//!
//! A [`Program`] proceeds in *steps*: it sends each group its share of some work, and waits for the
//! results. Consecutive commands share a step if each needs only one group. A command with keys in
//! several groups takes the first way that applies:
//!
//! 1. It is split into commands of one group, whose replies are merged, as for `MGET a b`.
//! 2. `LMOVE`, `SMOVE` and their relatives become a removal in one group and an addition in
//!    another.
//! 3. The coordinator fetches copies of the keys, executes the command on the copies, and sends the
//!    effects to the groups.
//!
//! A script runs in the coordinator, and each command that it calls is executed in the same way.

mod copies;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keyspace::command::{Access, Run};
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::reply::Reply;
use sagedb_base::limits::{
    CROSS_SHARD_TIME_MAX, EXECUTION_TIME_MAX, INLINE_TIME_MAX, REPLY_BYTES_MAX,
};
use sagedb_base::small::SmallMap;
use sagedb_protocol::cross_shard::{RedisWork, Work, WorkResult};
use sagedb_protocol::redis::{Exec, Invocation, RedisClient, Unit};
use sagedb_protocol::versions::ORDERED_PIPELINES;
use sagedb_scripts::{AsyncScript, SMALL_MEMORY_MAX, ScriptEvent, out_of_memory};
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::ids::GroupId;
use sagedb_types::key::Key;
use tokio::task::yield_now;

use crate::coordinator::requests::redis::gather::{self, has_hidden_keys};
use crate::coordinator::requests::redis::listing::Listing;
use crate::coordinator::requests::redis::memory::TxnMemory;
use crate::coordinator::requests::redis::pushes::{Pushes, UnitIndex};
use crate::coordinator::requests::redis::split::{self, ReplyMerge, Split};
use crate::coordinator::requests::transaction::{GroupStep, TxnAttempt, TxnStop};

/// A longer step is assumed to be waiting for a lock, a leader or the network.
const STEP_TIME_MAX: Duration = Duration::from_millis(100);
/// How a transaction can do without round trips.
const COLOCATE_HINT: &str = "a hash tag or a colocation rule keeps its keys in one shard";

/// Fails if replies with this many bytes are too long.
pub(super) fn check_reply(bytes: usize) -> Result<(), Abort> {
    if bytes > REPLY_BYTES_MAX { Err(Abort::ReplyLimit) } else { Ok(()) }
}

/// The commands of one client in one transaction.
pub(super) struct Program<'a> {
    transaction: &'a mut TxnAttempt,
    client: &'a Arc<RedisClient>,
    /// Whether commands may add data although memory is full.
    allows_oom: bool,
    /// When execution must end; `None` on virtual time.
    time_limit: Option<Instant>,
    /// By how much further round trips may postpone that limit.
    extension_left: Duration,
    /// How much of the time so far was spent waiting for a lock, a leader or other scripts.
    stalled: Duration,
    /// Whether scripts run on threads of their own. It lasts from one attempt to the next.
    needs_threads: &'a mut bool,
    memory: &'a mut TxnMemory,
    /// When scripts last yielded to other tasks.
    yielded: Instant,
    /// The size of all replies so far.
    reply_bytes: usize,
    /// The number of units that earlier calls of [`Program::execute_batch`] have executed.
    executed: usize,
    /// The unit that is executing.
    unit: UnitIndex,
    /// Whether that unit is a [`Unit::Pop`], whose elements may have to be redelivered.
    is_kept: bool,
    pushes: Pushes,
    /// What commands have listed at the current instant.
    listing: Listing,
    /// The first unit that must wait for another transaction, if that has ended the attempt.
    pub(super) postponed: Option<UnitIndex>,
    /// Whether each unit gets steps of its own, so that a failure has a suspect.
    pub(super) is_stepwise: bool,
    /// Whether some units need only their order; see [`RedisWork::PlainUnits`].
    pub(super) has_plain_units: bool,
    /// The unit at which the attempt has failed, unless several units shared that step.
    pub(super) suspect: Option<UnitIndex>,
    /// The keys that were locked when the clients were checked.
    pub(super) checked_keys: BTreeSet<Key>,
    /// Whether a command has used another key, or has published. Its client may have left before
    /// that, and written something newer.
    pub(super) needs_recheck: bool,
}

impl<'a> Program<'a> {
    pub(super) fn new(
        transaction: &'a mut TxnAttempt,
        client: &'a Arc<RedisClient>,
        needs_threads: &'a mut bool,
        memory: &'a mut TxnMemory,
    ) -> Self {
        let time_limit = (!host::is_simulated()).then(|| Instant::now() + EXECUTION_TIME_MAX);
        Self {
            transaction,
            client,
            allows_oom: false,
            time_limit,
            extension_left: CROSS_SHARD_TIME_MAX.saturating_sub(EXECUTION_TIME_MAX),
            stalled: Duration::ZERO,
            needs_threads,
            memory,
            yielded: host::now(),
            reply_bytes: 0,
            executed: 0,
            unit: 0,
            is_kept: false,
            pushes: Pushes::default(),
            listing: Listing::default(),
            postponed: None,
            is_stepwise: false,
            has_plain_units: false,
            suspect: None,
            checked_keys: BTreeSet::new(),
            needs_recheck: false,
        }
    }

    /// How the attempt ends if it has exceeded its time limit.
    pub(super) fn timed_out(&self) -> TxnStop {
        let allowed = CROSS_SHARD_TIME_MAX.saturating_sub(self.extension_left);
        let round_trips = allowed.saturating_sub(EXECUTION_TIME_MAX);
        let is_due_to_cluster = self.stalled > allowed / 2;

        if is_due_to_cluster && !self.transaction.deadline.has_passed() {
            TxnStop::Lost
        } else if is_due_to_cluster {
            let reason = "the transaction's shards are too busy or too far away";
            Error::unavailable(format!("{reason}; {COLOCATE_HINT}")).into()
        } else if round_trips > EXECUTION_TIME_MAX / 2 {
            let reason = "it needs too many round trips between shards";
            TxnStop::Aborted(Abort::Failed(format!(
                "{}: {reason}; {COLOCATE_HINT}",
                Abort::Timeout
            )))
        } else {
            TxnStop::Aborted(Abort::Timeout)
        }
    }

    /// Declares more keys, which the next step locks.
    pub(super) fn declare<'k>(&mut self, keys: impl Iterator<Item = &'k Key>) {
        for key in keys {
            let group = self.transaction.group_of(key);
            self.transaction.declared.entry(group).or_default().insert(key.clone());
        }
    }

    /// Locks the declared keys, unless that has happened.
    pub(super) async fn lock(&mut self) -> Result<(), TxnStop> {
        self.send(SmallMap::new()).await.map(drop)
    }

    /// Executes units in order, and returns their replies.
    pub(super) async fn execute_units(&mut self, units: &[&Unit]) -> Result<Vec<Reply>, TxnStop> {
        let is_stepwise = self.is_stepwise;
        let shares_steps =
            |unit: &Unit| !is_stepwise && unit.calls().iter().all(|call| call.script.is_none());
        let batches: Vec<_> =
            units.chunk_by(|unit, next| shares_steps(unit) && shares_steps(next)).collect();

        let mut replies = Vec::new();
        for batch in batches {
            self.suspect = (batch.len() == 1).then_some(self.executed);
            replies.append(&mut self.execute_batch(batch).await?);
        }
        self.suspect = None;
        Ok(replies)
    }

    /// Executes units in as few steps as possible.
    async fn execute_batch(&mut self, mut units: &[&Unit]) -> Result<Vec<Reply>, TxnStop> {
        let watched = |unit: &Unit| {
            if let Unit::Exec(exec) = unit { exec.watched.clone() } else { Vec::new() }
        };

        // These units may have arrived after the transaction began, so they execute at a new time.
        self.next_instant();

        let mut replies = Vec::new();
        while let [first, rest @ ..] = units {
            if let Unit::Stamp(_) | Unit::LastId(_) = first {
                replies.append(&mut self.scatter(vec![(*first).clone()]).await?);
                units = rest;
                continue;
            }

            // As in Redis, `EXEC` replies nil if a watched key has changed.
            if !self.are_unchanged(watched(first)).await? {
                replies.push(Reply::NilArray);
                units = rest;
                continue;
            }

            // The commands of the following units share steps, up to the next `WATCH`.
            let is_plain = |unit: &&&Unit| !unit.calls().is_empty() && watched(unit).is_empty();
            let (together, later) = units.split_at(1 + rest.iter().take_while(is_plain).count());
            let mut calls = Vec::new();
            for (index, unit) in (self.executed + replies.len()..).zip(together) {
                let is_kept = matches!(unit, Unit::Pop(_));
                calls.extend(unit.calls().iter().map(|call| (index, call, is_kept)));
            }

            // Each unit takes the replies to its own commands.
            let mut results = self.execute_calls(&calls).await?.into_iter();
            replies.extend(together.iter().map(|unit| match unit {
                Unit::Exec(exec) => Reply::Array(results.by_ref().take(exec.calls.len()).collect()),
                _ => results.next().unwrap_or(Reply::Nil),
            }));
            units = later;
        }

        self.executed += replies.len();
        Ok(replies)
    }

    /// Lets time advance, so that keys can expire.
    fn next_instant(&mut self) {
        self.transaction.instant += 1;
        self.listing = Listing::default();
    }

    /// Whether all keys of a `WATCH` still have their stamps.
    async fn are_unchanged(&mut self, watched: Vec<(Key, Bytes)>) -> Result<bool, TxnStop> {
        // An `EXEC` without commands checks one key at its group.
        let check =
            |watched| Unit::Exec(Arc::new(Exec { watched: vec![watched], calls: Vec::new() }));
        let replies = self.scatter(watched.into_iter().map(check).collect()).await?;
        Ok(replies.iter().all(|reply| matches!(reply, Reply::Array(_))))
    }

    /// Executes commands in order, each with its unit and [`Program::is_kept`]. Consecutive
    /// commands share a step if each needs only one group.
    async fn execute_calls(
        &mut self,
        mut calls: &[(UnitIndex, &Invocation, bool)],
    ) -> Result<Vec<Reply>, TxnStop> {
        let mut replies = Vec::with_capacity(calls.len());
        while let Some(&(unit, first, is_kept)) = calls.first() {
            let mut batch = Vec::new();
            for &(unit, call, is_kept) in calls {
                if !self.is_in_one_group(call) {
                    break;
                }
                self.pushes.record(unit, call);
                batch.push(unit_of(call.clone(), is_kept));
            }

            self.unit = unit;
            self.is_kept = is_kept;
            let mut more = match first.command().map(|command| command.run) {
                Ok(Run::Script) => vec![self.execute_script(first).await?],
                _ if batch.is_empty() => vec![self.execute_command(first).await?],
                _ => self.scatter(batch).await?,
            };

            self.check_pushes().await?;
            self.reply_bytes += more.iter().map(Reply::held_bytes).sum::<usize>();
            self.hold(self.reply_bytes)?;
            calls = &calls[more.len()..];
            replies.append(&mut more);
        }
        Ok(replies)
    }

    /// Ends the attempt if a unit has used a key whose blocked clients must be served first.
    async fn check_pushes(&mut self) -> Result<(), TxnStop> {
        let conflicts = self.pushes.take_conflicts();

        // Ask the leaders on which of these keys a client is blocked.
        let groups = self.by_group(conflicts.keys().cloned(), |key: &Key| vec![key.clone()]);
        let mut awaited = Vec::new();
        let allows_oom = true;
        for result in self.step(groups, RedisWork::Awaited, allows_oom).await?.into_values() {
            if let WorkResult::Keys(keys) = result {
                awaited.extend(keys);
            }
        }

        self.postponed = awaited.iter().filter_map(|key| conflicts.get(key)).copied().min();
        if self.postponed.is_some() { Err(TxnStop::Lost) } else { Ok(()) }
    }

    /// Checks that the transaction may keep this many bytes of replies or copies.
    fn hold(&mut self, bytes: usize) -> Result<(), TxnStop> {
        check_reply(bytes).map_err(TxnStop::Aborted)?;
        self.memory.hold(bytes)
    }

    /// Whether a command uses the keys of only one group.
    fn is_in_one_group(&self, call: &Invocation) -> bool {
        let mut keys = Vec::new();
        call.add_keys(&mut keys);
        let mut groups = keys.iter().map(|key| self.transaction.group_of(key));
        let first = groups.next();
        call.script.is_none() && !has_hidden_keys(call) && groups.all(|group| Some(group) == first)
    }

    /// Executes one command that is not a script.
    async fn execute_command(&mut self, call: &Invocation) -> Result<Reply, TxnStop> {
        self.pushes.record(self.unit, call);
        if self.is_in_one_group(call) {
            let replies = self.scatter_calls([call.clone()]).await?;
            return Ok(replies.into_iter().next().unwrap_or(Reply::Nil));
        }

        // The command may span groups. Copying its keys to the coordinator is the last resort.
        if let Some(split) = split::split(&self.transaction.ring, call) {
            return self.execute_split(split).await;
        }
        match call.command().map(|command| command.name) {
            Ok("blmove" | "brpoplpush" | "lmove" | "rpoplpush") => self.move_element(call).await,
            Ok("smove") => self.move_member(call).await,
            _ => self.execute_on_copies(call).await,
        }
    }

    /// Runs a script in the coordinator, and executes its commands one by one.
    async fn execute_script(&mut self, call: &Invocation) -> Result<Reply, TxnStop> {
        let script = match sagedb_scripts::find(call) {
            Ok(script) => script,
            Err(error) => return error.into_reply().map_err(TxnStop::Aborted),
        };

        // Time stands still during a script, so the script gets an instant of its own.
        self.next_instant();

        // The script must not run before its declared keys are locked, which may take long.
        self.lock().await?;

        let queued = host::now();
        let memory_max = self.memory.script_limit();
        let running = AsyncScript::start(
            script,
            call,
            self.client,
            self.time_limit,
            memory_max,
            *self.needs_threads,
        );
        let mut running = running.await;
        let mut reply = None;
        self.stalled += host::now() - queued;

        // Resume the script with the reply to its last command, until it ends.
        loop {
            // Not every command waits for a group, so a script could otherwise starve other tasks.
            if host::now() - self.yielded > INLINE_TIME_MAX {
                yield_now().await;
                self.yielded = host::now();
            }

            let (mut inner, allows_oom) = match running.resume(reply, self.time_limit).await {
                ScriptEvent::Call(call, allows_oom) => (call, allows_oom),
                ScriptEvent::NeedsThread => {
                    // The transaction starts again, with its scripts on threads of their own.
                    *self.needs_threads = true;
                    return Err(TxnStop::Lost);
                }
                ScriptEvent::Ended(Err(abort))
                    if memory_max == SMALL_MEMORY_MAX
                        && (abort == Abort::ReplyLimit || abort == out_of_memory(memory_max)) =>
                {
                    return Err(self.memory.restart_large());
                }
                ScriptEvent::Ended(result) => {
                    self.allows_oom = false;
                    self.next_instant();
                    return result.map_err(TxnStop::Aborted);
                }
            };

            self.allows_oom = allows_oom;
            if inner.may_publish() {
                inner.after = call.after.clone();
            }
            reply = Some(self.execute_command(&inner).await?);
        }
    }

    /// Executes the commands that replace one command, and merges their replies.
    async fn execute_split(&mut self, Split { calls, merge }: Split) -> Result<Reply, TxnStop> {
        let access = match calls.first().and_then(|call| call.command().ok()) {
            Some(command) => command.access,
            None => Access::Read,
        };

        // A pop tries one key after the other, and must stop at the first element.
        if merge == ReplyMerge::First {
            for call in calls {
                // The earlier keys must not stay locked while this group elects a leader.
                let ring = &self.transaction.ring;
                let owner = call.first_key().map(|key| ring.owner(&key));
                if let Some(group) = owner.filter(|group| group.leader().is_none()) {
                    return Err(
                        Error::unavailable(format!("shard {} has no leader", group.name)).into()
                    );
                }
                if let [reply] = &self.scatter(vec![unit_of(call, self.is_kept)]).await?[..]
                    && !reply.is_nil()
                {
                    return Ok(reply.clone());
                }
            }
            return Ok(Reply::NilArray);
        }

        if access > Access::Read
            && let Some(error) = self.first_error(&calls).await?
        {
            return Ok(error);
        }

        let replies = if access > Access::Read {
            self.scatter_or_abort(calls).await?
        } else {
            self.scatter_calls(calls).await?
        };
        let merged = merge.apply(replies.into_iter().map(Ok).collect());
        Ok(merged.unwrap_or_else(Reply::from))
    }

    /// The error with which one of several `XREADGROUP` would fail after others have had effects.
    async fn first_error(&mut self, calls: &[Invocation]) -> Result<Option<Reply>, TxnStop> {
        // `XPENDING` finds a missing consumer group or a wrong type, and changes nothing.
        let reads = calls.iter().filter(|call| call.args[0].eq_ignore_ascii_case(b"xreadgroup"));
        let probes = reads.map(|call| {
            let group =
                call.args.iter().skip_while(|arg| !arg.eq_ignore_ascii_case(b"group")).nth(1);
            let key = &call.args[call.args.len() - 2];
            let group = group.unwrap_or(&call.args[0]);
            derived_call(call, "xpending", &[key, group, &"-".into(), &"+".into(), &"0".into()])
        });
        let replies = self.scatter_calls(probes.collect::<Vec<_>>()).await?;

        // Only the failing command is executed, to get the text of its own error.
        let failing = calls.iter().zip(replies).find(|(_, reply)| matches!(reply, Reply::Error(_)));
        Ok(self.scatter_calls(failing.map(|(call, _)| call.clone())).await?.pop())
    }

    /// `LMOVE` and its relatives, as a push and a pop.
    async fn move_element(&mut self, call: &Invocation) -> Result<Reply, TxnStop> {
        // Without keys, the command replies nil, or an error if its arguments are invalid.
        let nothing = gather::without_keys(call);
        if matches!(nothing, Reply::Error(_)) {
            return Ok(nothing);
        }
        let [_, source, target, ends @ ..] = &call.args[..] else { return Ok(nothing) };

        let (pops_left, pushes_left) = match ends {
            [from, to, ..] => {
                (from.eq_ignore_ascii_case(b"left"), to.eq_ignore_ascii_case(b"left"))
            }
            // `RPOPLPUSH` names no ends, and `BRPOPLPUSH` has only its timeout here.
            _ => (false, true),
        };
        let (index, pop) = if pops_left { ("0", "lpop") } else { ("-1", "rpop") };
        let push = if pushes_left { "lpush" } else { "rpush" };

        // Read the element, and check the types of both keys, before anything is written.
        let probes = [
            derived_call(call, "lindex", &[source, &index.into()]),
            derived_call(call, "llen", &[target]),
        ];
        let element = match &self.scatter_calls(probes).await?[..] {
            [error @ Reply::Error(_), _] | [Reply::Bulk(_), error @ Reply::Error(_)] => {
                return Ok(error.clone());
            }
            [Reply::Bulk(element), _] => element.clone(),
            _ => return Ok(nothing),
        };

        self.scatter_or_abort(vec![
            derived_call(call, push, &[target, &element]),
            derived_call(call, pop, &[source]),
        ])
        .await?;
        Ok(Reply::Bulk(element))
    }

    /// `SMOVE`, as a removal and an addition.
    async fn move_member(&mut self, call: &Invocation) -> Result<Reply, TxnStop> {
        let [_, source, target, member] = &call.args[..] else {
            return Ok(CommandError::syntax().into());
        };

        // Check both types and the membership before anything is written. As in Redis, a missing
        // source yields 0 whatever the type of the target.
        let probes = [
            derived_call(call, "scard", &[source]),
            derived_call(call, "scard", &[target]),
            derived_call(call, "sismember", &[source, member]),
        ];
        match &self.scatter_calls(probes).await?[..] {
            [Reply::Integer(0), ..] => return Ok(Reply::Integer(0)),
            [error @ Reply::Error(_), ..] | [_, error @ Reply::Error(_), _] => {
                return Ok(error.clone());
            }
            [_, _, Reply::Integer(1)] => {}
            _ => return Ok(Reply::Integer(0)),
        }

        // `SMOVE` is allowed when memory is full, although `SADD` is not.
        let allows_oom = std::mem::replace(&mut self.allows_oom, true);
        self.scatter_or_abort(vec![
            derived_call(call, "srem", &[source, member]),
            derived_call(call, "sadd", &[target, member]),
        ])
        .await?;
        self.allows_oom = allows_oom;
        Ok(Reply::Integer(1))
    }

    /// Executes the writes that one command was split into. If one fails, the others can't be
    /// rolled back on their own, so the transaction aborts. Only missing rights and limits cause
    /// that.
    async fn scatter_or_abort(&mut self, calls: Vec<Invocation>) -> Result<Vec<Reply>, TxnStop> {
        let replies = self.scatter_calls(calls).await?;
        match replies.iter().find(|reply| matches!(reply, Reply::Error(_))) {
            Some(Reply::Error(text)) => Err(TxnStop::Aborted(Abort::Failed(text.clone()))),
            _ => Ok(replies),
        }
    }

    /// Executes commands that each have the keys of one group, in one step. An error of a command
    /// is returned as its reply.
    async fn scatter_calls(
        &mut self,
        calls: impl IntoIterator<Item = Invocation>,
    ) -> Result<Vec<Reply>, TxnStop> {
        let units = calls.into_iter().map(Unit::Call).collect();
        self.scatter(units).await
    }

    /// Executes units that each have the keys of one group, in one step.
    async fn scatter(&mut self, units: Vec<Unit>) -> Result<Vec<Reply>, TxnStop> {
        self.needs_recheck =
            self.needs_recheck || units.iter().flat_map(Unit::calls).any(Invocation::may_publish);

        for unit in units.iter().filter(|unit| unit.access() > Access::Read) {
            unit.keys().iter().for_each(|key| self.listing.invalidate(key));
        }

        let order: Vec<GroupId> = units.iter().map(|unit| self.group_of(&unit.keys())).collect();
        let groups = self.by_group(units, Unit::keys);

        let mut replies = SmallMap::new();
        let is_plain = self.has_plain_units && self.transaction.ring.level() >= ORDERED_PIPELINES;
        let work = if is_plain { RedisWork::PlainUnits } else { RedisWork::Units };
        for (group, result) in self.step(groups, work, self.allows_oom).await? {
            // That saves the round trip of `check_pushes`.
            if let WorkResult::PlainReplies { is_awaited: false, .. } = result {
                self.pushes.dismiss_conflicts(|key| self.transaction.group_of(key) == group);
            }
            if let WorkResult::Replies(own) | WorkResult::PlainReplies { replies: own, .. } = result
            {
                replies.insert(group, own.into_iter());
            }
        }

        // Put the replies back into the order of the units.
        let replies = order.iter().map(|group| replies.get_mut(group)?.next());
        replies.collect::<Option<_>>().ok_or_else(TxnStop::unexpected)
    }

    /// The group of the first key. Work without keys goes to the deciding group, so that messages
    /// are logged with the decision.
    fn group_of(&self, keys: &[Key]) -> GroupId {
        match keys.first() {
            Some(key) => self.transaction.group_of(key),
            None => self.transaction.id.decides,
        }
    }

    /// Divides work among the groups, and collects the keys that each group must lock for it.
    fn by_group<T>(
        &self,
        items: impl IntoIterator<Item = T>,
        keys_of: impl Fn(&T) -> Vec<Key>,
    ) -> ByGroup<T> {
        let mut groups = ByGroup::new();
        for item in items {
            let keys = keys_of(&item);
            let (lock, share) = groups.entry(self.group_of(&keys)).or_default();
            lock.extend(keys.into_iter().filter(|key| self.client.may_lock(key)));
            share.push(item);
        }
        groups
    }

    /// Sends each group its share of some work, and returns the result of each group.
    async fn step<T>(
        &mut self,
        groups: ByGroup<T>,
        work: impl Fn(Vec<T>) -> RedisWork,
        allows_oom: bool,
    ) -> Result<SmallMap<GroupId, WorkResult>, TxnStop> {
        if groups.is_empty() {
            return Ok(SmallMap::new());
        }

        let steps = groups.into_iter().map(|(group, (lock, own))| {
            self.needs_recheck |= !lock.is_subset(&self.checked_keys);
            let work = Work::Redis { client: Arc::clone(self.client), allows_oom, work: work(own) };
            (group, GroupStep { lock, work })
        });
        let steps = steps.collect();
        self.send(steps).await
    }

    /// Executes steps, and locks the declared keys unless that has happened.
    async fn send(
        &mut self,
        steps: SmallMap<GroupId, GroupStep>,
    ) -> Result<SmallMap<GroupId, WorkResult>, TxnStop> {
        let sent = host::now();
        let is_first = !self.transaction.has_begun();
        let results = self.transaction.step(steps).await?;

        let waited = host::now() - sent;
        if is_first {
            // Execution begins with the locks, however long the groups' queues were.
            self.time_limit = self.time_limit.map(|at| at + waited);
        } else {
            // A round trip is no computation. But the keys stay locked, so it has a limit, too.
            let extension = waited.min(self.extension_left);
            self.extension_left -= extension;
            self.time_limit = self.time_limit.map(|at| at + extension);
            self.stalled += waited.saturating_sub(STEP_TIME_MAX);
        }
        Ok(results)
    }
}

/// The keys to lock in each group, and its share of some work.
type ByGroup<T> = SmallMap<GroupId, (BTreeSet<Key>, Vec<T>)>;

fn unit_of(call: Invocation, is_kept: bool) -> Unit {
    if is_kept { Unit::Pop(call) } else { Unit::Call(call) }
}

/// Another command in the database of `call`.
fn derived_call(call: &Invocation, name: &'static str, args: &[&Bytes]) -> Invocation {
    let args = args.iter().map(|arg| (*arg).clone());
    Invocation::new(call.database, [Bytes::from(name)].into_iter().chain(args).collect())
}
