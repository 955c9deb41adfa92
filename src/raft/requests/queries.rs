//! Redis commands and HTTP transactions that only read.
//!
//! The replica first makes sure that its applied state is recent enough. The read then runs in the
//! cheapest place that can complete it. A read has no effects, so it can simply start over in the
//! next place:
//!
//! 1. *Inline*: in the caller's task, on a frozen clone of the state, with a short time limit.
//! 2. On [another thread](long_reads), if it exceeds that limit. So a long script doesn't hold up
//!    the other tasks of the runtime.
//! 3. In the executor, if it meets a key that a cross-shard transaction has locked. There, the read
//!    queues for the lock. The executor also takes a read that depends on an expiry that is not
//!    logged yet, or on the change history.
//!
//! A query that several connections share runs only inline, and aborts instead of moving on.

use std::borrow::Borrow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::reply::Reply;
use sagedb_base::limits::{EXECUTION_TIME_MAX, READ_ATTEMPT_MIN};
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::kv::{Acks, Get, Read, Written};
use sagedb_protocol::output::{Output, PipelineReply};
use sagedb_protocol::peer::Confirmation;
use sagedb_protocol::redis::{Pipeline, Query, RedisClient, Unit};
use sagedb_types::clock::TimestampMs;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Decline, Error};
use sagedb_types::host;
use sagedb_types::ids::Index;
use sagedb_types::kv::consistency::{Consistency, GroupIndex};
use sagedb_types::kv::txn::Txn;
use sagedb_types::timeouts::distance;
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::executor::{Inputs, Job, TimeLimit, read};
use crate::raft::replica::Replica;
use crate::raft::replica::proposals::inline_limit;
use crate::raft::requests::reads::position;
use crate::raft::requests::writes::applied;
use crate::store::long_reads;
use crate::store::state::State;

/// The time of the write in the reply to a request that only reads.
const READ_ONLY_TS: TimestampMs = 0;

/// After a longer read, the runtime polls its sockets and timers before the next read begins.
const SHORT_READ_MAX: Duration = Duration::from_millis(1);

/// How long a replica read waits for the commit of entries that its follower already has.
const COMMIT_WAIT_MAX: Duration = Duration::from_millis(5);

impl Replica {
    /// Executes the first units of a client of this process, if this replica can: it leads, or it
    /// is a follower in contact with its leader and the read may be stale.
    ///
    /// - `Some(Ok(_))` has the replies to the first units.
    /// - `Some(Err(_))` is an error for the client.
    /// - `None` means that this shortcut has no answer. The caller must send the units to the group
    ///   as a [`Query`].
    pub(crate) async fn query_locally(
        &self,
        client: &Arc<RedisClient>,
        units: &[impl Borrow<Unit>],
        consistency: Consistency,
        deadline: Deadline,
    ) -> Option<Result<Vec<Reply>, CommandError>> {
        self.make_fresh_locally(consistency, deadline).await?;

        let _permit = self.permit().ok()?;
        match self.read_units(client, units, deadline.hard()).await {
            // These need the executor, another group, or the source of a script.
            Ok(Err(
                Abort::Locked(_)
                | Abort::NeedsExecutor
                | Abort::Foreign(_)
                | Abort::ForeignSpan(_)
                | Abort::UnknownScript,
            )) => None,
            Ok(result) => Some(result.map_err(CommandError::from)),
            Err(error @ Error::Overloaded { .. }) => Some(Err(error.into())),
            // This replica can't serve reads now, for example while it loads a snapshot. The
            // ordinary path retries, and may find another replica.
            Err(_) => None,
        }
    }

    /// Reads a key for a client of this process, if this replica leads. `None` means that the
    /// caller must send the read to the group, which also retries, and reports errors.
    pub(crate) async fn get_locally(&self, get: &Get, deadline: Deadline) -> Option<Read> {
        // Stale reads are spread over all replicas.
        if get.consistency == Consistency::Stale {
            return None;
        }

        let soon = deadline.fixed().at_most(distance::timeout(READ_ATTEMPT_MIN));
        let _permit = self.permit().ok()?;
        self.make_fresh_locally(get.consistency, soon).await?;
        self.read(get, soon).await.ok()
    }

    /// Makes the state fresh enough for a read, unless that needs another replica.
    async fn make_fresh_locally(&self, consistency: Consistency, deadline: Deadline) -> Option<()> {
        let may_be_stale = consistency == Consistency::Stale;
        let index = if may_be_stale { self.lease_index() } else { self.index_without_round(None) };
        match index {
            Some(index) => self.wait_applied(index, deadline).await.ok(),
            None if self.group.lease.leading_vote().is_some() => {
                // The ordinary path finds another leader if this one is cut off.
                let soon = deadline.fixed().at_most(distance::timeout(READ_ATTEMPT_MIN));
                let index = Box::pin(self.index_of_next_round(soon)).await.ok()?;
                self.wait_applied(index, deadline).await.ok()
            }
            None if may_be_stale && self.follows_closely() => {
                self.group.follower_staleness.record_read();
                if let Some(last) = self.storage.wal.last()
                    && last.index >= self.state.next_index()
                {
                    Box::pin(self.wait_briefly_for(last.index, deadline)).await;
                }
                Some(())
            }
            None => None,
        }
    }

    /// Whether the map has neither hidden nor expired keys, which a count would have to visit.
    pub(crate) fn counts_quickly(&self) -> bool {
        self.state
            .read(|state| !state.is_hiding() && state.map.expired(state.clock).next().is_none())
    }

    /// Gives a follower a moment to apply an entry of its log. The leader may have acknowledged
    /// that entry already, and Redis clients are used to finding their writes at a replica.
    async fn wait_briefly_for(&self, index: Index, deadline: Deadline) {
        // Far from the leader, most reads would wait in vain.
        let round_trip = self.group.leader().and_then(|leader| distance::to(&leader.url));
        if round_trip.is_none_or(|round_trip| round_trip < COMMIT_WAIT_MAX) {
            drop(timeout(COMMIT_WAIT_MAX, self.wait_applied(index, deadline)).await);
        }
    }

    /// Answers a linearizable query.
    pub(super) async fn query(
        &self,
        Query(pipeline): &Query,
        witness: Option<Confirmation>,
        deadline: Deadline,
    ) -> Result<PipelineReply, Error> {
        let Pipeline { client, route, units, connections, .. } = &**pipeline;
        self.confirm_vouched_read(witness, deadline).await?;
        self.state.read(|state| state.check_owned(route))?;

        // A query that several connections share must wait neither for a lock nor for a thread,
        // because one client would delay the others.
        let may_wait = *connections <= 1;
        let result = if may_wait {
            self.read_units(client, units, deadline).await?
        } else {
            self.read_inline(units.len(), deadline, |state, inputs| {
                read::units(state, client, units, inputs)
            })
            .await?
        };

        let must_queue = may_wait && matches!(result, Err(Abort::Locked(_) | Abort::NeedsExecutor));
        if must_queue || planted::bug(Bug::ReadTip) {
            let request = ClientWrite::Redis(Arc::clone(pipeline));
            return Ok(Box::pin(self.read_locked(request, deadline)).await?.typed()?.output);
        }

        Ok(match result {
            Ok(replies) => PipelineReply::Replies(replies),
            Err(abort) => PipelineReply::Aborted(abort.into()),
        })
    }

    /// Answers a transaction or batch that only reads.
    pub(super) async fn read_txn(
        &self,
        txn: &Txn,
        witness: Option<Confirmation>,
        deadline: Deadline,
    ) -> Result<Written, Error> {
        self.confirm_vouched_read(witness, deadline).await?;

        let own = txn.clone();
        let read =
            move |state: &State, inputs: &Inputs| (position(state), read::txn(state, &own, inputs));
        let (at, result) = match self.read_inline(1, deadline, &read).await? {
            (_, Err(Abort::Timeout)) => {
                let has_timed_out = |ended: &_| matches!(ended, (_, Err(Abort::Timeout)));
                self.read_long(EXECUTION_TIME_MAX, deadline, read, has_timed_out).await?
            }
            done => done,
        };
        if matches!(result, Err(Abort::Locked(_) | Abort::NeedsExecutor))
            || planted::bug(Bug::ReadTip)
        {
            return self.read_locked(ClientWrite::Txn(txn.clone()), deadline).await;
        }

        let at = at?;
        let outcome =
            result.unwrap_or(Err(Decline::Abandoned)).map_err(|why| why.at(at.clone()))?;
        Ok(Written {
            at,
            ts: READ_ONLY_TS,
            output: Output::Txn(Arc::new(outcome)),
            acks: Acks::default(),
        })
    }

    /// Executes units inline, and again on another thread if they take too long.
    ///
    /// The outer error means that this replica can't serve the read. The inner one means that the
    /// first unit has run and aborted, for example at a locked key.
    async fn read_units(
        &self,
        client: &Arc<RedisClient>,
        units: &[impl Borrow<Unit>],
        deadline: Deadline,
    ) -> Result<Result<Vec<Reply>, Abort>, Error> {
        let result = self
            .read_inline(units.len(), deadline, |state, inputs| {
                read::units(state, client, units, inputs)
            })
            .await?;
        if !matches!(result, Err(Abort::Timeout)) {
            return Ok(result);
        }

        // The other thread needs its own copy of the request.
        let client = Arc::clone(client);
        let units: Vec<Unit> = units.iter().map(|unit| unit.borrow().clone()).collect();
        let read =
            move |state: &State, inputs: &Inputs| read::units(state, &client, &units, inputs);
        let has_timed_out = |result: &_| matches!(result, Err(Abort::Timeout));
        Box::pin(self.read_long(EXECUTION_TIME_MAX, deadline, read, has_timed_out)).await
    }

    /// Runs `read` on a frozen state in the caller's task, with a short time limit.
    pub(crate) async fn read_inline<T>(
        &self,
        operations: usize,
        deadline: Deadline,
        read: impl FnOnce(&State, &Inputs) -> T,
    ) -> Result<T, Error> {
        let _permit = match self.inline_reads.try_acquire() {
            Ok(permit) => Some(permit),
            Err(_) => self.inline_reads.acquire().await.ok(),
        };
        let started = host::now();
        if started > deadline.instant() {
            return Err(Error::Overloaded { queue: "the queue of reads".into() });
        }
        self.workload.count(operations, started);

        // Read a frozen clone, because Raft's threads would have to wait for the state's lock.
        let result = {
            let state = self.state.shared();
            state.check_loaded()?;
            read(&state, &self.read_inputs(inline_limit()))
        };

        if host::now() > started + SHORT_READ_MAX {
            yield_now().await;
        }
        self.check_trusted().map(|()| result)
    }

    /// Runs `read` on a frozen state on another thread. It must obey the limit in its inputs, and
    /// runs again if it times out with less than `time_max`.
    pub(crate) async fn read_long<T: Send + 'static>(
        &self,
        time_max: Duration,
        deadline: Deadline,
        read: impl Fn(&State, &Inputs) -> T + Send + Sync + 'static,
        has_timed_out: fn(&T) -> bool,
    ) -> Result<T, Error> {
        let read = Arc::new(read);

        // Freeze the state only after the wait, because a frozen state keeps replaced values alive.
        let prepare = |time| {
            let state = self.state.loaded()?;
            let inputs = self.read_inputs(TimeLimit::OnThread(Instant::now() + time));
            let read = Arc::clone(&read);
            Ok(move || read(&state, &inputs))
        };

        let result = long_reads::run(time_max, deadline, prepare, has_timed_out).await?;
        self.check_trusted().map(|()| result)
    }

    /// Answers a request that is blocked by a lock. In the executor's queue, new transactions can't
    /// starve it.
    async fn read_locked(
        &self,
        request: ClientWrite,
        deadline: Deadline,
    ) -> Result<Written, Error> {
        let submitted = self.submit(Job::Write(request, None), deadline).await;
        let (index, outcome) = submitted.map_err(|error| match error {
            // A read changes nothing, so the client can safely retry.
            Error::OutcomeUnknown { reason } => Error::Unavailable { reason },
            error => error,
        })?;

        let at = GroupIndex { index, ..self.state.read(position)? };
        let output = applied(outcome, at.clone())?.result.map_err(|why| why.at(at.clone()))?;
        Ok(Written { at, ts: READ_ONLY_TS, output, acks: Acks::default() })
    }

    fn read_inputs(&self, limit: TimeLimit) -> Inputs {
        let now = self.time.now();
        Inputs {
            group_ms: now.group_ms(),
            dates: now.dates,
            seed: host::seed(),
            limit,
            ..Inputs::default()
        }
    }
}
