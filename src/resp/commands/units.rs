//! Sends a client's commands on keys to their leaders, or tells it where to send them.

use std::sync::atomic::Ordering::Relaxed;

use keyspace::command::Access;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::reply::Reply;
use sagedb_base::limits::ROUTE_PAUSE_MAX;
use sagedb_protocol::redis::{Invocation, Unit, UnitResult};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::timeouts::slow_disks::request_timeout;
use tokio::time::sleep;

use crate::backend::{Origin, Reservation, ShardMember};
use crate::resp::commands::Client;
use crate::resp::glide;
use crate::resp::pubsub::Subscriptions;
use crate::resp::session::Execution;

impl Client {
    /// Executes the first unit, and perhaps others. Returns their results, and the memory that is
    /// reserved for them.
    pub(in crate::resp) async fn execute(
        &self,
        Execution { units, consistency, is_routed, is_ordered }: Execution<'_>,
    ) -> (Vec<Option<UnitResult>>, Reservation) {
        if !is_routed {
            self.has_used_other_shards.store(true, Relaxed);
        }

        // As in Redis Cluster, a cluster port orders only the commands of one shard.
        let is_ordered =
            is_ordered && self.shard.is_none() && consistency == Consistency::Linearizable;
        let tracked = self.track_write(units);
        let origin = Origin {
            client: &self.sender,
            published: &self.published,
            receipt: tracked.as_ref().map(|write| &write.receipt),
            idempotency_key: self.idempotency_key.as_ref(),
            is_routed,
            order: is_ordered.then_some(&self.units_by_runs),
            group: self.shard.as_ref().map(|shard| shard.group),
            consistency,
            deadline: self.deadline,
        };
        let mut executed = self.server.kv.router.execute(origin, units).await;

        // If the replies don't fit into the output budget, drop them, wait for memory, and execute
        // again. That is safe only if all executed units are reads.
        let bytes = executed.iter().flatten().flatten().map(Reply::held_bytes).sum();
        let unsent = &self.server.options.unsent;
        let mut reserved = unsent.try_reserve(bytes);
        let is_repeatable = |(unit, reply): (&Unit, &Option<UnitResult>)| {
            reply.is_none() || unit.access() == Access::Read
        };
        let fits_response = self.response.as_ref().is_none_or(|response| response.may_grow(bytes));
        if (reserved.is_none() || !fits_response) && units.iter().zip(&executed).all(is_repeatable)
        {
            let reads = &units[..executed.iter().take_while(|reply| reply.is_some()).count()];
            drop((executed, reserved));
            if let Some(response) = &self.response {
                Box::pin(response.reserve(bytes)).await;
            }
            reserved = Some(Box::pin(unsent.reserve(bytes)).await);
            let deadline = Deadline::sliding(request_timeout()).soft();
            executed =
                Box::pin(self.server.kv.router.execute(Origin { deadline, ..origin }, reads)).await;
        }

        // No local replica could answer a summary. The later units have not executed yet, but a
        // later `SELECT` may have.
        if let [Some(result @ Err(CommandError::Aborted(Abort::ForeignSpan(_)))), ..] =
            &mut executed[..]
            && let Unit::Call(call) = &units[0]
        {
            match call.args.command().map(|command| command.name) {
                Some("dbsize") => *result = Box::pin(self.count(call.database)).await,
                Some("randomkey") => *result = Box::pin(self.random_key(call.database)).await,
                _ => {}
            }
        }

        let [library, _version] = &self.about.library;
        let is_glide = glide::is_glide(library);
        for (unit, result) in units.iter().zip(&mut executed) {
            if let Some(Ok(reply)) = result {
                // Over HTTP, the driver does this once it knows which command the reply belongs to.
                if !self.about.endpoint.is_http {
                    self.receive_pop(reply);
                }
                if unit.may_publish() {
                    self.count_receivers(unit, reply);
                }
                if is_glide {
                    for (call, reply) in replies_of_calls(unit, reply) {
                        glide::choose_json_form(call, reply);
                    }
                }
            }
        }
        (executed, reserved.unwrap_or_default())
    }

    /// Executes units whose replies are short. Those of different groups keep no order.
    ///
    /// # Errors
    /// The first error reply.
    pub(super) async fn execute_all(&self, units: &[Unit]) -> Result<Vec<Reply>, CommandError> {
        let mut results = vec![None; units.len()];
        let mut next = 0;
        while next < units.len() {
            match &results[next] {
                None => {
                    // Execute the units up to the next one that has a result already.
                    let missing = results[next..].iter().take_while(|result| result.is_none());
                    let units = &units[next..next + missing.count()];
                    let consistency = Consistency::Linearizable;
                    let execution =
                        Execution { units, consistency, is_routed: false, is_ordered: false };
                    let (executed, _) = self.execute(execution).await;
                    results.splice(next..next + executed.len(), executed);
                }
                Some(Ok(Reply::Error(text))) => return Err(CommandError::Refused(text.clone())),
                Some(Err(error)) => return Err(error.clone()),
                Some(Ok(_)) => next += 1,
            }
        }
        results.into_iter().flatten().collect()
    }

    /// The stamps of keys, for `WATCH`.
    pub(in crate::resp) async fn stamps(&self, keys: Vec<Key>) -> UnitResult {
        let units: Vec<Unit> = keys.into_iter().map(Unit::Stamp).collect();
        self.execute_all(&units).await.map(Reply::Array)
    }

    /// Finds out whether a cluster port forwards a command on a slot that it doesn't lead.
    ///
    /// # Errors
    /// `-MOVED`; or `-UNAVAILABLE` if the slot was redirected before, and gets no leader in time.
    pub(in crate::resp) async fn redirect(
        &self,
        slot: u16,
        was_redirected: bool,
    ) -> Result<(), CommandError> {
        loop {
            if let Some(ShardMember { url, cluster_port, .. }) =
                self.server.kv.slot_leader(slot).await
                && self.about.endpoint.replica.as_ref() != Some(&url)
            {
                // A leader without a cluster port is reachable only through other replicas.
                let Some(port) = cluster_port else { break };
                let (host, _) = self.server.kv.client_address(&url);
                return Err(CommandError::Refused(format!("MOVED {slot} {host}:{port}")));
            }

            // Once a slot was redirected, a forwarded command could overtake the one that the
            // client sends again. So the command waits for a leader.
            let leads_now = self.local_shard().is_some_and(|shard| shard.leads && shard.owns(slot));
            if leads_now || !was_redirected {
                break;
            }
            if self.deadline.has_passed() {
                return Err(Error::unavailable(format!("slot {slot} has no leader")).into());
            }
            sleep(ROUTE_PAUSE_MAX).await;
        }

        self.server.forwarded.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Makes `PUBLISH` return the number of receivers, which the leader doesn't know.
    fn count_receivers(&self, unit: &Unit, reply: &mut Reply) {
        for (call, reply) in replies_of_calls(unit, reply) {
            if let (Reply::Integer(_), Some(message)) = (&*reply, call.message()) {
                let others = self.server.others.as_ref();
                let elsewhere = others.map_or(0, |others| others.copies.receivers(&message));
                *reply = Reply::count(self.server.broker.receivers(&message) + elsewhere);
            }
        }
    }
}

/// Each command of a unit, with its part of the unit's reply.
fn replies_of_calls<'a>(
    unit: &'a Unit,
    reply: &'a mut Reply,
) -> impl Iterator<Item = (&'a Invocation, &'a mut Reply)> {
    let replies = match (unit, reply) {
        (Unit::Exec(_), Reply::Array(replies)) => &mut replies[..],
        (_, reply) => std::slice::from_mut(reply),
    };
    unit.calls().iter().zip(replies)
}
