//! Sends Redis commands to their groups.
//!
//! A unit whose keys belong to one group executes on that group's leader, and the units of a
//! pipeline share a request, also with other clients ([`multiplexing`]). Reads need no request if a
//! replica in this process can serve them. Any other unit becomes a cross-shard transaction:
//!
//! ```text
//! reads      needs no locks if it only reads, and its keys don't change meanwhile
//! merging    lets the transactions of several clients share a commit
//! pushes     finds those that must wait until a blocked client is served
//! program    sends each command of a transaction to its data, under locks
//! memory     admits the transactions that need much of it
//! split      a command with keys in several groups, as a command for each of them
//! gather     or such a command on copies of its keys
//! listing    the keys that such commands have listed
//! ```
//!
//! At a main port, a connection's units take effect in their order ([`ordering`]).
//!
//! A blocking command that has found nothing waits at its leader ([`parking`]). A unit with an
//! idempotency key shares no request ([`once`]).

mod gather;
mod listing;
mod memory;
mod merging;
mod multiplexing;
mod once;
mod ordering;
mod parking;
mod program;
mod pushes;
mod reads;
mod split;
mod summaries;

use std::borrow::Borrow;
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use keyspace::command::{Access, Flag};
use keyspace::effect::LogPosition;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use sagedb_base::limits::{
    PIPELINE_UNITS_MAX, REQUEST_TIMEOUT_DEFAULT, ROUTE_PAUSE_MAX, WATCH_SILENCE_MAX,
    WRITE_BYTES_MAX,
};
use sagedb_base::planted::{self, Bug};
use sagedb_base::runtime::boxed_in_place;
use sagedb_base::small::SmallMap;
use sagedb_protocol::output::{Output, PipelineReply};
use sagedb_protocol::redis::{Invocation, Pipeline, RedisClient, Unit, UnitResult};
use sagedb_protocol::versions::ORDERED_PIPELINES;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::GroupId;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::Span;

use crate::backend::{Origin, ParkOutcome, Parking};
use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::requests::redis::merging::{Merger, Purpose};
use crate::coordinator::requests::redis::multiplexing::{Multiplexer, alone};
use crate::coordinator::requests::redis::parking::Parker;
use crate::coordinator::requests::redis::split::{ReplyMerge, Split};
use crate::coordinator::requests::transaction::await_leaders;
use crate::coordinator::ring_snapshot::RingSnapshot;

/// The size limit for the units of one request, in bytes.
const REQUEST_BYTES: usize = 1024 * 1024;

/// How often a cross-shard read is validated before it takes locks.
const VALIDATIONS_MAX: usize = 4;

/// The replies to the first units; `None` for one that was not executed.
type Replies = Vec<Option<UnitResult>>;

/// Executes the units of all Redis clients of a coordinator.
pub(crate) struct Router {
    dispatcher: Arc<Dispatcher>,
    merger: Arc<Merger>,
    multiplexer: Arc<Multiplexer>,
    parker: Arc<Parker>,
}

/// Where a unit executes.
struct Route {
    /// The group of all declared keys, and a key that routes to it; `None` for a cross-shard unit.
    group: Option<(GroupId, Key)>,
    /// Whether the unit uses only those keys, and publishes no message, which could announce
    /// earlier writes.
    is_independent: bool,
}

impl Router {
    pub(in crate::coordinator) fn new(
        dispatcher: &Arc<Dispatcher>,
        max_memory: Option<u64>,
    ) -> Self {
        let merger = Merger::new(dispatcher, max_memory);
        Self {
            dispatcher: Arc::clone(dispatcher),
            merger,
            multiplexer: Multiplexer::new(dispatcher),
            parker: Parker::new(dispatcher),
        }
    }

    /// Executes the first unit, and perhaps others. Returns the reply of each unit, or `None` if it
    /// was not executed; the list may be shorter than `units`. A unit is never executed before an
    /// earlier one with the same key.
    ///
    /// The deadline needs no margin, because no caller stops waiting at it.
    pub(crate) async fn execute(&self, origin: Origin<'_>, units: &[Unit]) -> Replies {
        let ring = match self.dispatcher.ring.active_by(origin.deadline).await {
            Ok(ring) => ring,
            Err(error) => return vec![Some(Err(error.into())); units.len()],
        };

        let units = match units.iter().position(summaries::is_summary) {
            Some(0) => {
                return Box::pin(summaries::read(&self.dispatcher, &ring, origin, units)).await;
            }
            Some(first) => &units[..first],
            None => units,
        };

        // The connection forgets its positions in groups that have left the ring long ago.
        // Subscribers have read those groups, and new subscribers would look for them.
        if units.iter().any(Unit::may_publish) && ring.created.elapsed() > WATCH_SILENCE_MAX {
            origin.published.lock().0.retain(|at| ring.group(GroupId(at.group)).is_some());
        }

        // Take as many units as fit into a request. A larger unit goes alone.
        let size = |unit: &Unit| {
            let publishers = unit.calls().iter().filter(|call| call.may_publish());
            unit.bytes() + publishers.map(|_| origin.published.lock().bytes()).sum::<usize>()
        };
        let mut bytes = 0;
        let units_max = PIPELINE_UNITS_MAX - usize::from(origin.receipt.is_some());
        let fitting = units.iter().take(units_max).take_while(|unit| {
            bytes += size(unit);
            bytes <= REQUEST_BYTES
        });
        let units = match (fitting.count(), units) {
            (0, [first, ..]) if size(first) <= WRITE_BYTES_MAX => &units[..1],
            (0, _) => return vec![Some(Err(Abort::WriteLimit.into()))],
            (count, _) => &units[..count],
        };

        if let (Some(id), [unit]) = (origin.idempotency_key, units)
            && unit.access() > Access::Read
        {
            return vec![Some(Box::pin(self.once(&ring, origin, id, unit)).await)];
        }

        // A wrong route only costs time, because a group refuses the keys of others.
        let only_group = match &ring.groups[..] {
            [only] => Some(only.id),
            _ if origin.is_routed && ring.hashes_like_clients() => origin.group,
            _ => None,
        };
        if let Some(group) = only_group
            && let Some(key) = ring.key_in(group)
        {
            return self.in_group(origin, (group, key), units).await;
        }

        match origin.order {
            Some(by_runs) if !planted::bug(Bug::UnorderedPipelines) => {
                Box::pin(self.in_order(&ring, origin, by_runs, units)).await
            }
            Some(_) | None => Box::pin(self.in_parallel(&ring, origin, units)).await,
        }
    }

    /// Lets a blocking command wait at the leader of its keys, through failovers, until it finds
    /// something or is stopped.
    pub(crate) async fn park(
        &self,
        client: Arc<RedisClient>,
        call: &Invocation,
        parking: Parking<'_>,
    ) -> ParkOutcome {
        let mut unit = Unit::Call(call.clone());
        let keys = unit.keys();
        let (Ok(ring), Some(route)) = (self.dispatcher.ring.active(), keys.first().cloned()) else {
            return ParkOutcome::NotParked;
        };

        // A command can park only at one leader, so that leader's group must own all its keys.
        let group = ring.owner(&route);
        if keys.iter().any(|key| ring.owner(key).id != group.id) {
            return ParkOutcome::NotParked;
        }

        mark_pop(&client, &mut unit);
        let only_reads = unit.access() == Access::Read;
        let pipeline = Pipeline { client, route, units: vec![unit], only_reads, connections: 1 };

        match self.parker.park(group, pipeline, parking).await {
            Ok(outcome) => outcome,
            Err(Error::WrongShard(_)) => {
                let deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
                self.dispatcher.ring.refresh(&ring, ROUTE_PAUSE_MAX, deadline).await.ok();
                ParkOutcome::Nothing
            }
            Err(error) => ParkOutcome::Done(Err(error.into())),
        }
    }

    /// Executes the first units that can go out at once: those of one group, independent ones of
    /// several groups, or cross-shard ones.
    async fn in_parallel(
        &self,
        ring: &RingSnapshot,
        origin: Origin<'_>,
        units: &[Unit],
    ) -> Replies {
        // Collect units by group, up to the first that is cross-shard or must keep its order.
        let mut groups: SmallMap<GroupId, (Key, Vec<usize>)> = SmallMap::new();
        let mut are_independent = true;
        for (index, unit) in units.iter().enumerate() {
            let Route { group: Some((group, key)), is_independent } =
                Self::route(ring, origin, unit)
            else {
                break;
            };
            are_independent &= is_independent;
            if !are_independent && groups.keys().any(|other| *other != group) {
                break;
            }
            let (_, indexes) = groups.entry(group).or_insert_with(|| (key, Vec::new()));
            indexes.push(index);
        }

        if groups.is_empty() {
            return self.cross_shard(ring, origin, units).await;
        }

        // The groups execute in parallel. Their replies are put back into the order of the units.
        let mut replies = vec![None; groups.values().map(|(_, indexes)| indexes.len()).sum()];
        let requests = groups.into_iter().map(async |(group, (key, indexes))| {
            let own: Vec<&Unit> = indexes.iter().map(|index| &units[*index]).collect();
            indexes.into_iter().zip(self.in_group(origin, (group, key), &own).await)
        });
        for (index, reply) in join_all(requests).await.into_iter().flatten() {
            replies[index] = reply;
        }
        replies
    }

    /// Decides where a unit executes.
    fn route(ring: &RingSnapshot, origin: Origin<'_>, unit: &Unit) -> Route {
        let mut keys = unit.keys();
        let declares_all_keys =
            |call: &Invocation| call.script.is_none() && !gather::has_hidden_keys(call);
        let is_independent = !unit.may_publish() && unit.calls().iter().all(declares_all_keys);

        // A unit without keys is routed by its sharded channel, or else to the connection's group,
        // or else by the default route.
        let channel = || {
            let message = unit.calls().first()?.message().filter(|message| message.is_sharded)?;
            names::key(0, &message.channel).ok()
        };
        let key = keys.pop().or_else(channel).or_else(|| ring.key_in(origin.group?));
        let key = key.unwrap_or_else(|| ring.default_route());
        let group_of = |key: &Key| ring.owner(key).id;
        let group = group_of(&key);

        let is_local = keys.iter().all(|key| group_of(key) == group);
        let group = if is_local { Some((group, key)) } else { None };
        Route { group, is_independent }
    }

    /// Executes units in the group that owns the key of `route`.
    async fn in_group(
        &self,
        origin: Origin<'_>,
        route: (GroupId, Key),
        units: &[impl Borrow<Unit>],
    ) -> Replies {
        let only_reads = origin.client.user.as_ref().is_some_and(|user| user.only_reads())
            || units.iter().all(|unit| unit.borrow().access() == Access::Read);

        // Reads need no request if the replica in this process can serve them.
        if only_reads
            && let Some(replica) = self.dispatcher.connections.replica(route.0)
            && let Some(result) = replica
                .query_locally(origin.client, units, origin.consistency, origin.deadline)
                .await
        {
            let replies = match result {
                Ok(replies) => replies,
                Err(error) => return vec![Some(Err(error))],
            };
            self.dispatcher.requests.single.inc_by(replies.len() as u64);
            return replies.into_iter().map(Ok).map(Some).collect();
        }

        let units = units.iter().map(Borrow::borrow).collect();
        boxed_in_place(|| self.at_leader(origin, route, units, only_reads)).await
    }

    /// Sends units to the leader of their group.
    async fn at_leader(
        &self,
        origin: Origin<'_>,
        (group, mut route): (GroupId, Key),
        units: Vec<&Unit>,
        only_reads: bool,
    ) -> Replies {
        let Origin { client, deadline, .. } = origin;

        // A receipt covers a whole request, so that request can't be shared.
        let receipt = origin.receipt.filter(|_| !only_reads);

        // The first attempt leaves out the texts of scripts, and may share its request.
        let without_texts = || units.iter().map(|unit| without_scripts(origin, unit)).collect();
        let mut sent: Vec<Unit> = without_texts();
        let mut may_share = receipt.is_none();
        let mut was_rerouted = false;

        loop {
            let count = sent.len();
            if receipt.is_some() {
                sent.push(Unit::Receipt);
            }
            for unit in &mut sent {
                mark_pop(client, unit);
            }
            let has_texts = sent.first().is_some_and(|unit| scripts(unit).next().is_some());
            let pipeline = Pipeline {
                client: Arc::clone(client),
                route: route.clone(),
                units: sent,
                only_reads,
                connections: 1,
            };

            let result = if may_share {
                may_share = false;
                self.multiplexer.send(group, pipeline, deadline).await
            } else {
                Some(Box::pin(alone(&self.dispatcher, pipeline, deadline)).await)
            };
            let Some(result) = result else {
                // The shared request has not executed these units. They go again, alone.
                sent = without_texts();
                continue;
            };

            if let Ok((_, at)) = &result {
                record_position(origin, units.iter().copied(), *at);
            }
            let abort = match result.map(|(reply, _)| reply) {
                Ok(PipelineReply::Replies(replies)) => {
                    if let (Some(receipt), Some(reply)) = (receipt, replies.get(count)) {
                        receipt.lock().add(reply);
                    }
                    let executed = &units[..replies.len().min(count)];
                    let writes = executed.iter().filter(|unit| unit.access() > Access::Read);
                    self.dispatcher.requests.count_single(executed.len(), writes.count());
                    return replies.into_iter().take(count).map(Ok).map(Some).collect();
                }
                Ok(PipelineReply::RepliesLost(executed)) => {
                    return vec![Some(Err(reply_lost())); executed.clamp(1, count)];
                }
                Ok(PipelineReply::Aborted(abort)) => *abort,
                Err(error) => {
                    return units[..count]
                        .iter()
                        .map(|unit| Some(failure(unit, error.clone())))
                        .collect();
                }
            };

            // The leader has aborted the first unit. In some cases, another attempt can succeed.
            match abort {
                Abort::UnknownScript if !has_texts => sent = with_scripts(origin, &units),
                // A pop from one list follows it, because only its group can keep the elements.
                Abort::Foreign(key) if is_of_one_list(units[0]) && !was_rerouted => {
                    was_rerouted = true;
                    route = key;
                    sent = vec![units[0].clone()];
                }
                // A unit without keys follows a hash tag, because a search works only in one group.
                Abort::ForeignSpan(span) if !was_rerouted && follows_tag(units[0], &span) => {
                    was_rerouted = true;
                    route = span.tag().unwrap_or(route);
                    sent = with_scripts(origin, &units[..1]);
                }
                Abort::Foreign(_) | Abort::ForeignSpan(_) => {
                    let foreign = if let Abort::Foreign(key) = &abort { Some(key) } else { None };
                    return Box::pin(self.transact(origin, slice::from_ref(units[0]), foreign))
                        .await;
                }
                abort => return vec![Some(Err(abort.into()))],
            }
        }
    }

    /// Executes the first units, whose keys belong to several groups.
    async fn cross_shard(
        &self,
        ring: &RingSnapshot,
        origin: Origin<'_>,
        units: &[Unit],
    ) -> Replies {
        let first = &units[0];
        if origin.consistency != Consistency::Linearizable
            && let Some(split) = split_call(ring, first).filter(|_| first.access() == Access::Read)
        {
            return vec![Some(self.key_by_key(origin, split).await)];
        }

        // A `MULTI` shares its transaction with the writes that follow, so that no other client's
        // write comes between them.
        let is_read = |unit: &Unit| unit.access() == Access::Read;
        if is_read(first) && (matches!(first, Unit::Call(_)) || units.iter().all(is_read)) {
            for _ in 0..VALIDATIONS_MAX {
                match Box::pin(self.read_validated(ring, origin, &units[..1])).await {
                    Ok(replies) if replies.is_empty() => {}
                    Ok(replies) => return replies.into_iter().map(Ok).map(Some).collect(),
                    Err(error) => return vec![Some(Err(error))],
                }
            }
        }

        // Only the first unit may be a pop, because that may not need all its groups.
        let shares =
            |unit: &&Unit| Self::route(ring, origin, unit).group.is_none() && !is_pop(unit);
        let count = units.iter().take(merging::UNITS_MAX).take_while(shares).count();
        self.transact(origin, &units[..count.max(1)], None).await
    }

    /// Executes the first units in a cross-shard transaction. `foreign` is a key that one group has
    /// refused, and that the units may not declare.
    async fn transact(&self, origin: Origin<'_>, units: &[Unit], foreign: Option<&Key>) -> Replies {
        if let [unit @ Unit::Call(call), ..] = units
            && is_pop(unit)
        {
            if let error @ Reply::Error(_) = gather::without_keys(call) {
                return vec![Some(Ok(error))];
            }

            // Until the cluster is finalized, a transaction would keep no copy for redelivery.
            if let Ok(ring) = self.dispatcher.ring.active()
                && ring.level() < ORDERED_PIPELINES
            {
                return vec![Some(
                    match split_call(&ring, unit).filter(|split| split.calls.len() > 1) {
                        Some(split) => Box::pin(self.key_by_key(origin, split)).await,
                        None => {
                            Err(Error::unavailable("the list is moving to another shard").into())
                        }
                    },
                )];
            }
        }

        let mut replies = self.merge(origin, units, Purpose::Atomicity).await;

        // A pop waits here for the leaders of its later keys, without locks and outside the queue.
        while let ([Unit::Call(call)], [Some(Err(CommandError::Unavailable(_)))]) =
            (units, &replies[..])
            && split::pops_first(call)
            && let Ok(ring) = self.dispatcher.ring.active()
        {
            let groups: Vec<GroupId> =
                units[0].keys().iter().map(|key| ring.owner(key).id).collect();
            if !matches!(
                await_leaders(&self.dispatcher, &ring, &groups, origin.deadline).await,
                Ok(Some(_))
            ) {
                break;
            }
            replies = self.merge(origin, units, Purpose::Atomicity).await;
        }

        for unit in units.iter().take(replies.len()).filter(|unit| unit.access() > Access::Read) {
            self.dispatcher
                .requests
                .count_cross_shard_write(foreign.into_iter().chain(&unit.keys()));
        }
        replies
    }

    /// Queues units for a cross-shard transaction, and returns the replies to the first ones.
    async fn merge(&self, origin: Origin<'_>, units: &[Unit], purpose: Purpose) -> Replies {
        let mut sent: Vec<Unit> =
            units.iter().map(|unit| with_predecessors(origin, unit)).collect();
        for unit in &mut sent {
            mark_pop(origin.client, unit);
        }

        let (replies, at) =
            self.merger.execute(origin.client, sent, purpose, origin.deadline).await;
        record_position(origin, units, at);
        replies.into_iter().map(Some).collect()
    }

    /// Executes a stale read or a pop as several commands, which is not atomic.
    async fn key_by_key(&self, origin: Origin<'_>, split: Split) -> UnitResult {
        let Split { calls, merge } = split;
        let mut bytes = 0;
        let units: Vec<Unit> = calls.into_iter().map(Unit::Call).collect();
        let mut replies: Replies = vec![None; units.len()];
        let mut next = 0;

        while next < units.len() {
            // Send the next commands that have no reply yet. Pops go one at a time, because only
            // the first key with an element may lose one.
            let missing =
                replies[next..].iter().take(PIPELINE_UNITS_MAX).take_while(|reply| reply.is_none());
            let end = next + if merge == ReplyMerge::First { 1 } else { missing.count() };
            let executed = Box::pin(self.execute(origin, &units[next..end])).await;

            bytes += executed.iter().flatten().flatten().map(Reply::held_bytes).sum::<usize>();
            if let Err(abort) = program::check_reply(bytes) {
                return Err(abort.into());
            }
            replies.splice(next..next + executed.len(), executed);

            if merge == ReplyMerge::First
                && let Some(result) = &replies[next]
                && !result.as_ref().is_ok_and(Reply::is_nil)
            {
                break;
            }

            next += replies[next..].iter().take_while(|reply| reply.is_some()).count();
        }

        merge.apply(replies.into_iter().flatten().collect())
    }
}

/// The commands that replace a unit, if it is one such command.
fn split_call(ring: &RingSnapshot, unit: &Unit) -> Option<Split> {
    if let Unit::Call(call) = unit { split::split(ring, call) } else { None }
}

/// Whether a unit pops from one list, or settles its pops.
fn is_of_one_list(unit: &Unit) -> bool {
    is_pop(unit) && (unit.calls().is_empty() || unit.keys().len() == 1)
}

/// Whether a unit declares no keys, and one group has all keys of a span that it uses.
fn follows_tag(unit: &Unit, span: &Span) -> bool {
    span.tag().is_some() && unit.keys().is_empty()
}

/// Whether a unit pops from a list, or settles such a pop.
fn is_pop(unit: &Unit) -> bool {
    match unit {
        Unit::Call(call) => call.args.command().is_some_and(|command| command.has(Flag::Pops)),
        Unit::Pop(_) | Unit::Confirm(_) | Unit::Return(_) | Unit::Extend(_) => true,
        Unit::Exec(_) | Unit::Stamp(_) | Unit::LastId(_) | Unit::Receipt => false,
    }
}

/// Lets the leader keep the elements of a pop.
fn mark_pop(client: &RedisClient, unit: &mut Unit) {
    if is_pop(unit)
        && let Unit::Call(call) = unit
        && !client.is_importing
    {
        *unit = Unit::Pop(call.clone());
    }
}

/// The results of a transaction's units, or those that a group has remembered.
fn results_of(output: Output) -> Vec<UnitResult> {
    match output {
        Output::Replies(replies) => Arc::unwrap_or_clone(replies).into_iter().map(Ok).collect(),
        Output::Aborted(abort) => vec![Err((*abort).into())],
        _ => vec![Err(reply_lost())],
    }
}

fn reply_lost() -> CommandError {
    CommandError::OutcomeUnknown("the command took effect, but its reply was lost".into())
}

/// The reply to a unit whose request has failed. A read never has an unknown outcome.
fn failure(unit: &Unit, error: Error) -> UnitResult {
    let error = if unit.access() == Access::Read { error.not_applied() } else { error };
    Err(error.into())
}

/// The hashes of the scripts whose texts a unit has.
fn scripts(unit: &Unit) -> impl Iterator<Item = &Bytes> {
    unit.calls().iter().filter(|call| call.script.is_some()).filter_map(|call| call.args.get(1))
}

/// The first units that fit into a request with the texts of their scripts; at least one.
fn with_scripts(origin: Origin<'_>, units: &[&Unit]) -> Vec<Unit> {
    let mut bytes = 0;
    let units = units.iter().map(|unit| with_predecessors(origin, unit)).enumerate();
    let fitting = units.take_while(|(index, unit)| {
        let texts = unit.calls().iter().filter_map(|call| call.script.as_ref());
        bytes += unit.bytes() + texts.map(Bytes::len).sum::<usize>();
        *index == 0 || bytes <= REQUEST_BYTES
    });
    fitting.map(|(_, unit)| unit).collect()
}

/// The unit without the texts of its scripts, which the leader usually knows.
fn without_scripts(origin: Origin<'_>, unit: &Unit) -> Unit {
    if scripts(unit).next().is_none() {
        return with_predecessors(origin, unit);
    }
    unit.map_calls(|call| Invocation { script: None, ..ordered(origin, call) })
}

/// A copy of a unit whose messages follow the earlier ones of its connection.
fn with_predecessors(origin: Origin<'_>, unit: &Unit) -> Unit {
    if unit.may_publish() { unit.map_calls(|call| ordered(origin, call)) } else { unit.clone() }
}

/// Makes the messages of a call follow the earlier ones of its connection.
fn ordered(origin: Origin<'_>, call: &Invocation) -> Invocation {
    let mut call = call.clone();
    if call.may_publish() {
        call.after = origin.published.lock().clone();
    }
    call
}

/// Records where units were executed, if they may have published.
fn record_position<'a>(
    origin: Origin<'_>,
    units: impl IntoIterator<Item = &'a Unit>,
    at: Option<LogPosition>,
) {
    if let Some(at) = at
        && units.into_iter().any(Unit::may_publish)
    {
        origin.published.lock().advance(at);
    }
}
