//! Sends requests to groups, and retries until their outcome is known.
//!
//! # Example
//!
//! The ring has the groups east, north and south, each with three replicas. A client puts `user:1`:
//!
//! 1. [`Dispatcher::write`] hashes the key to `ab…`. This point belongs to north.
//! 2. [`Dispatcher::write_in`] gives the write an id in the session with north: slot 0,
//!    sequence number 1.
//! 3. [`Dispatcher::send`] sends the write to `north-1`, the last known leader.
//!    `north-1` refuses it, because `north-2` leads now. So `north-2` is next.
//! 4. `north-2` commits the write, but the connection breaks before the reply. The outcome is
//!    unknown, so the write is retried. North deduplicates it by its id, and returns the first
//!    result.
//!
//! If `user:1` has moved to south meanwhile, north answers `WrongShard` in step 3 and names south.
//! Then step 2 follows again, with south.

use std::future::{Future, pending};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sagedb_base::limits::{ANSWER_TIMEOUT, IN_DOUBT_OUTAGE_MAX, ROUTE_PAUSE_MAX};
use sagedb_base::logs;
use sagedb_base::planted::{self, Bug};
use sagedb_base::presence::{self, ClientLeft};
use sagedb_base::small::SmallMap;
use sagedb_protocol::blocking::{BlockingReply, BlockingRequest};
use sagedb_protocol::command::{Action, ClientWrite, Outcome};
use sagedb_protocol::cross_shard::TxnStep;
use sagedb_protocol::kv::{WriteRequest, Written};
use sagedb_protocol::peer::{Identity, Request, Response};
use sagedb_rpc::{CallError, RpcTarget, within};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Decline, Error};
use sagedb_types::host;
use sagedb_types::http::ring::RecentWrites;
use sagedb_types::ids::{Index, SessionId};
use sagedb_types::key::Key;
use sagedb_types::kv::write_id::WriteId;
use sagedb_types::timeouts::{distance, progress, slow_disks};
use sagedb_types::url::node_of;
use tokio::time::{Instant, sleep, timeout};

use crate::coordinator::connections::Connections;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::long_results;
use crate::coordinator::published_ring::PublishedRing;
use crate::coordinator::reports::Announced;
use crate::coordinator::ring_snapshot::RingSnapshot;
use crate::coordinator::write_ids::{NoSlot, WriteSlot};
use crate::metrics::Counter;
use crate::raft::PATH_PEERS;
use crate::retry::call::{AnyCall, Attempt, Call, PendingCall, Propose};
use crate::retry::{AttemptPlan, AttemptResult, Contact, RequestKind, ask_group, matching};

/// The initial backoff of a request that waits for a newer ring because its key has no owner.
const RING_PAUSE_MIN: Duration = Duration::from_millis(10);
/// The timeout for opening a session. After it, the coordinator looks for the leader again.
const SESSION_OPENING: Duration = Duration::from_secs(2);

/// Sends requests to groups. Requests and discovery share it, with the ring that it uses.
pub(super) struct Dispatcher {
    pub(super) connections: Connections,
    pub(super) ring: PublishedRing,
    /// The number of retried requests.
    pub(super) retries: Counter,
    pub(super) requests: RequestCounts,
    /// Where Redis clients reach each node, by the node's URL.
    pub(super) announced: Mutex<SmallMap<String, Announced>>,
}

/// Commands, scripts and transactions of clients, by the number of their groups.
#[derive(Debug, Default)]
pub(super) struct RequestCounts {
    pub(super) single: Counter,
    pub(super) cross_shard: Counter,
    /// The writes that the home group's leader has not been told about.
    pub(super) unreported: Mutex<RecentWrites>,
}

impl RequestCounts {
    /// Counts requests that one group has executed. `writes` of them can write.
    pub(super) fn count_single(&self, requests: usize, writes: usize) {
        self.single.inc_by(requests as u64);
        self.unreported.lock().single_shard += writes as u64;
    }

    /// Counts a cross-shard transaction that can write, whether it has committed or not.
    pub(super) fn count_cross_shard_write<'a>(&self, keys: impl Iterator<Item = &'a Key>) {
        let write = RecentWrites::of_transaction(keys);
        self.unreported.lock().add(&write);
    }
}

impl Dispatcher {
    pub(super) fn new(connections: Connections) -> Self {
        Self {
            connections,
            ring: PublishedRing::default(),
            retries: Counter::default(),
            requests: RequestCounts::default(),
            announced: Mutex::default(),
        }
    }

    /// Sends a read to the group that owns `key`.
    pub(super) async fn read<C: Call>(
        &self,
        key: &Key,
        call: &C,
        deadline: Deadline,
    ) -> Result<C::Reply, Error> {
        let send = |group: Arc<GroupView>| async move { self.send(&group, call, deadline).await };
        self.follow(|ring| Ok(ring.owner(key)), send, deadline).await
    }

    /// Sends a write to the group that owns its keys.
    pub(super) async fn write(
        &self,
        request: &WriteRequest,
        deadline: Deadline,
    ) -> Result<Written, Error> {
        let send =
            |group: Arc<GroupView>| async move { self.write_in(&group, request, deadline).await };
        self.follow(|ring| owner(ring, &request.write), send, deadline).await
    }

    /// Calls `send` with the group that `owner` chooses. If the keys move meanwhile, the request
    /// follows them.
    pub(super) async fn follow<T, F: Future<Output = Result<T, Error>>>(
        &self,
        owner: impl Fn(&RingSnapshot) -> Result<&Arc<GroupView>, Error>,
        send: impl Fn(Arc<GroupView>) -> F,
        deadline: Deadline,
    ) -> Result<T, Error> {
        let mut active = self.ring.active_by(deadline).await?;

        // The group that has taken the keys over from the one that was asked last.
        let mut successor = None;
        let mut next_pause = RING_PAUSE_MIN;
        loop {
            let group = match successor.and_then(|id| active.group(id)) {
                Some(group) => group,
                None => owner(&active)?,
            };
            let wrong = match send(Arc::clone(group)).await {
                Err(Error::WrongShard(wrong)) => wrong,
                result => return result,
            };

            // If the group has named a known successor, the request goes there at once. Otherwise
            // it waits for a newer ring, with exponential backoff.
            successor = wrong.successor.filter(|id| active.group(*id).is_some());
            let pause = if successor.is_some() { Duration::ZERO } else { next_pause };
            active = self.ring.refresh(&active, pause, deadline).await?;
            next_pause = (next_pause + pause).min(ROUTE_PAUSE_MAX);
        }
    }

    /// Sends a write to a group. A write without an id gets one, so that it can be retried
    /// until its outcome is known.
    ///
    /// # Errors
    /// [`Error::WrongShard`] if the group does not own the keys. Then it has written nothing.
    pub(super) async fn write_in(
        &self,
        group: &GroupView,
        request: &WriteRequest,
        deadline: Deadline,
    ) -> Result<Written, Error> {
        if request.kind() != RequestKind::Write || planted::bug(Bug::RetryUnknown) {
            return self.send(group, request, deadline).await;
        }

        loop {
            // The slot is taken before a member is chosen, because the leader may change while a
            // session is being opened.
            let mut slot = self.slot(group, deadline).await?;
            let write_id = Some(WriteId::Session(slot.write));
            let request = WriteRequest { write: request.write.clone(), write_id };

            // If the caller drops this future, the size of the result stays unknown.
            slot.must_acknowledge = true;
            let mut result = self.send(group, &request, deadline).await;
            if long_results::missing(&result).is_some() {
                let whole =
                    long_results::recover(&self.connections, group, slot.write, result, deadline);
                result = Box::pin(whole).await;
            }
            slot.finish(&result);

            match result {
                // No attempt was lost, so the write can use a new session.
                Err(Error::NoSession) => group.session.forget(&slot),
                result => return result,
            }
        }
    }

    /// Proposes a change that is not a client's write. Returns the entry and its outcome.
    pub(super) async fn propose(
        &self,
        group: &GroupView,
        kind: RequestKind,
        action: &(dyn Fn() -> Action + Sync),
        deadline: Deadline,
    ) -> Result<(Index, Outcome), Error> {
        self.send(group, &Propose { kind, action }, deadline).await
    }

    /// Sends a call to the members of a group until there is a result or `deadline` has passed.
    /// `retry` decides which member is next.
    pub(super) async fn send<C: Call>(
        &self,
        group: &GroupView,
        call: &C,
        deadline: Deadline,
    ) -> Result<C::Reply, Error> {
        let pending = PendingCall::new(call);
        self.send_any(group, &pending, deadline).await?;
        Ok(pending.into_reply())
    }

    async fn send_any(
        &self,
        group: &GroupView,
        call: &dyn AnyCall,
        deadline: Deadline,
    ) -> Result<(), Error> {
        let candidates = || group.candidates(call.kind());

        let attempt = async |member, plan: AttemptPlan| {
            let deadline = deadline.with_timeout(plan.timeout);
            match self.attempt_any(group, call, &member, deadline, plan.is_first).await {
                Err(CallError::Abandoned) if plan.is_in_doubt => {}
                result => return result,
            }
            Box::pin(self.settle(group, call, &member, deadline)).await
        };

        let pause = async |time| {
            sleep(time).await;
            Ok(())
        };

        match ask_group(call.kind(), deadline, &self.retries, candidates, attempt, pause).await {
            Err(Error::Declined { why: Decline::Abandoned, .. }) if presence::any_has_left() => {
                Err(ClientLeft.into())
            }
            result => result,
        }
    }

    /// Replaces the retry of a write in doubt, after one of its clients has left. Other clients may
    /// share the write, and need its outcome.
    ///
    /// The group first consumes the write id, unless the write has taken effect. After that, no
    /// attempt can execute: it gets the stored result, or [`Decline::Abandoned`].
    async fn settle(
        &self,
        group: &GroupView,
        call: &dyn AnyCall,
        member: &Contact,
        deadline: Deadline,
    ) -> AttemptResult<()> {
        let write = call.write_id().ok_or(CallError::Abandoned)?;
        let action = || Action::EndTxn(TxnStep::Resolve { write });
        let consume = Propose { kind: RequestKind::IdempotentWrite, action: &action };
        let is_first = false;
        if let Err(error) = self.attempt(group, &consume, member, deadline, is_first).await? {
            return Ok(Err(error));
        }

        presence::detached(self.attempt_any(group, call, member, deadline, is_first)).await
    }

    /// Sends a call to one member, once.
    pub(super) async fn attempt<C: Call>(
        &self,
        group: &GroupView,
        call: &C,
        member: &Contact,
        deadline: Deadline,
        is_first: bool,
    ) -> AttemptResult<C::Reply> {
        let pending = PendingCall::new(call);
        let result = self.attempt_any(group, &pending, member, deadline, is_first).await?;
        Ok(result.map(|()| pending.into_reply()))
    }

    async fn attempt_any(
        &self,
        group: &GroupView,
        call: &dyn AnyCall,
        member: &Contact,
        deadline: Deadline,
        is_first: bool,
    ) -> AttemptResult<()> {
        let request = call.request(Attempt {
            deadline: deadline.to_wire(),
            id: logs::current_request(),
            is_first,
        });

        // All commands of the request have arrived by now, so this node's vote can confirm them.
        let request = request.vouched_by(|| {
            let replica = self.connections.replica(group.id)?;
            (call.kind() == RequestKind::LeaderRead).then(|| replica.vouch())?
        });
        let target =
            if is_urgent(&request) { group.proposal_target(member) } else { group.target(member) };

        let reply = pin!(self.connections.call(&target, &request, deadline));
        let reply = match call.kind() {
            // These requests are not sent again when the leader changes.
            RequestKind::AnyRead => reply.await,
            RequestKind::Write => self.while_reachable(group, reply).await,
            RequestKind::IdempotentWrite | RequestKind::LeaderRead => {
                self.while_leading(group, member, reply).await
            }
        };

        // A former leader also hands out the results of parked commands, so such a reply doesn't
        // show who leads.
        let kind = match &reply {
            Ok(Response::Blocking(Ok(BlockingReply::Polled(polled))))
                if !polled.results.is_empty() =>
            {
                RequestKind::AnyRead
            }
            _ => call.kind(),
        };

        let result = matching(reply.map(|response| call.accept(response)));

        // A short deadline can pass while the connection opens. That is the request's failure, and
        // no reason to forget the leader.
        let is_too_short = kind != RequestKind::AnyRead
            && matches!(result, Err(CallError::NotSent(_)))
            && deadline.has_passed();
        if is_too_short {
            group.doubt();
        }
        if is_too_short || group.observe(kind, member, &result) {
            self.ring.refresh.notify_one();
        }
        result
    }

    /// Waits for a reply from a leader, unless another member leads meanwhile: a leader that is cut
    /// off from its group may never reply.
    async fn while_leading(
        &self,
        group: &GroupView,
        leader: &Contact,
        mut reply: Pin<&mut impl Future<Output = Result<Response, CallError>>>,
    ) -> Result<Response, CallError> {
        // Most replies arrive soon, and need no check of the leader.
        if let Ok(reply) = timeout(ANSWER_TIMEOUT, &mut reply).await {
            return reply;
        }

        // Allow for the network: to the leader, and from there to a majority.
        if let Ok(reply) = timeout(distance::farthest() * 2, &mut reply).await {
            return reply;
        }

        let lost = || CallError::Lost(format!("{} no longer leads", leader.url));
        // Boxed, because few requests get here.
        let mut replaced = Box::pin(async {
            let Some(replica) = self.connections.replica(group.id) else { return pending().await };
            replica.group.leadership.wait_for_failover(&leader.url).await
        });

        self.check_leader(group);
        tokio::select! {
            biased;
            reply = self.while_reachable(group, reply.as_mut()) => reply,
            successor = &mut replaced => {
                group.set_leader(successor.into());
                Err(lost())
            }
            () = group.leader_other_than(leader) => {
                // After a handover, the reply is on its way. A retry would transfer it twice.
                timeout(ANSWER_TIMEOUT, reply).await.map_err(|_| lost())?
            }
        }
    }

    /// Waits for a reply, unless the group has been unreachable for [`IN_DOUBT_OUTAGE_MAX`].
    async fn while_reachable(
        &self,
        group: &GroupView,
        mut reply: Pin<&mut impl Future<Output = Result<Response, CallError>>>,
    ) -> Result<Response, CallError> {
        loop {
            if let Ok(reply) = timeout(ANSWER_TIMEOUT, &mut reply).await {
                return reply;
            }
            if group.outage().is_some_and(|outage| outage >= IN_DOUBT_OUTAGE_MAX) {
                return Err(CallError::Late(format!("shard {} is unreachable", group.name)));
            }
            self.check_leader(group);
        }
    }

    /// Lets discovery check who leads a group whose reply is overdue.
    fn check_leader(&self, group: &GroupView) {
        group.doubt();
        self.ring.refresh.notify_one();
    }

    /// Requests the identity of the replica at a URL.
    pub(super) async fn identify(&self, url: &str, deadline: Deadline) -> Result<Identity, String> {
        self.identify_again(url, None, deadline).await
    }

    /// The same, but reuses the claim of the replica's `last` reply if it has not changed.
    pub(super) async fn identify_again(
        &self,
        url: &str,
        last: Option<&Identity>,
        deadline: Deadline,
    ) -> Result<Identity, String> {
        let target = RpcTarget { url: url.into(), node: None, group: None };
        let known = last.and_then(Identity::claim_version);
        let request = known.map_or(Request::Identify, Request::IdentifyAgain);

        let sent = Instant::now();
        let identity = match self.connections.call(&target, &request, deadline).await {
            Ok(Response::Identity(identity)) => *identity,
            Ok(Response::SameClaim(identity)) if known.is_some() => {
                Identity { claim: last.and_then(|last| last.claim.clone()), ..*identity }
            }
            Ok(Response::NotReady(reason)) => return Err(reason),
            Ok(other) => return Err(format!("unexpected reply {other:?}")),
            Err(error) => return Err(error.to_string()),
        };

        distance::record(url, sent.elapsed());
        let sync_time = Duration::from_millis(identity.slow_sync_ms.into());
        slow_disks::record(identity.group.unwrap_or_default(), sync_time);
        if identity.is_transferring && !self.connections.is_here(url) {
            progress::record_remote();
        }
        Ok(identity)
    }

    /// The URLs of the replicas that have data at the node of a URL. There are none if that is no
    /// node, or doesn't answer.
    pub(super) async fn replicas_at(&self, url: &str, deadline: Deadline) -> Vec<String> {
        let node = node_of(url);
        let peers = RpcTarget { url: format!("{node}{PATH_PEERS}"), node: None, group: None };
        match self.connections.call(&peers, &Request::ListShards, deadline).await {
            Ok(Response::Shards(names)) => {
                names.iter().map(|name| format!("{node}/shards/{name}")).collect()
            }
            _ => Vec::new(),
        }
    }

    /// A slot for a write in the session with a group. Opens a session if there is none.
    pub(super) async fn slot(
        &self,
        group: &GroupView,
        deadline: Deadline,
    ) -> Result<WriteSlot, Error> {
        loop {
            match group.session.slot() {
                Ok(slot) => return Ok(slot),
                Err(NoSlot::Full) => {
                    let queue = format!("this coordinator's session with shard {}", group.name);
                    return Err(Error::Overloaded { queue });
                }
                // Boxed, because it is rare and large.
                Err(NoSlot::NoSession) => Box::pin(self.open_session(group, deadline)).await?,
            }
        }
    }

    /// Opens the session with a group. Concurrent writes wait for the first one to do so.
    async fn open_session(&self, group: &GroupView, deadline: Deadline) -> Result<(), Error> {
        let late = || Error::unavailable(format!("shard {} opened no session in time", group.name));
        let opening = within(deadline.hard(), pin!(group.session.opening.lock())).await;
        let _opening = opening.map_err(|_| late())?;
        if group.session.is_open() {
            return Ok(());
        }

        // Each attempt has a new identity: a late one must not reopen a session that has ended.
        let newest = AtomicU64::new(0);
        let action = || {
            newest.store(host::random(), Ordering::Relaxed);
            Action::OpenSession { session: SessionId(newest.load(Ordering::Relaxed)) }
        };

        loop {
            let deadline = match group.outage() {
                Some(outage) => deadline.during_outage(group.id, outage),
                None => deadline.hard(),
            };
            // Other writes wait for the session, so an unresponsive member must not use up the
            // deadline.
            let soon = deadline.at_most(distance::timeout(SESSION_OPENING));
            match self.propose(group, RequestKind::IdempotentWrite, &action, soon).await {
                Ok((_, Outcome::Done)) => {
                    group.session.set_open(SessionId(newest.load(Ordering::Relaxed)));
                    return Ok(());
                }
                Ok((_, other)) => {
                    let reason = format!("shard {} opens no session: {other:?}", group.name);
                    return Err(Error::unavailable(reason));
                }
                Err(Error::OutcomeUnknown { .. } | Error::Unavailable { .. })
                    if deadline.left() > ROUTE_PAUSE_MAX => {}
                // Whatever happened to the session, no write was sent.
                Err(Error::OutcomeUnknown { .. }) => return Err(late()),
                Err(error) => return Err(error),
            }
        }
    }
}

/// Whether a request must not wait behind the requests and replies of clients: a proposal, the
/// check before one, or the sign of life for parked commands.
fn is_urgent(request: &Request) -> bool {
    match request {
        Request::Propose { .. } | Request::StepTime { .. } | Request::Advice { .. } => true,
        Request::Blocking { request: BlockingRequest::Poll(poll), .. } => !poll.collects,
        _ => false,
    }
}

/// The group that owns the keys of a write.
fn owner<'a>(active: &'a RingSnapshot, write: &ClientWrite) -> Result<&'a Arc<GroupView>, Error> {
    let owner = |key: &Key| active.owner(key);
    let common_owner = |keys: &mut dyn Iterator<Item = &Key>| {
        let mut groups = keys.map(owner);
        let group = groups.next().ok_or(Error::MissingKey)?;
        if groups.all(|other| other.id == group.id) { Ok(group) } else { Err(Error::CrossShard) }
    };

    // No group owns the keys of a lost one before they are restored.
    if let Some(moving) = write.restore_move() {
        return active
            .group(moving.target)
            .ok_or_else(|| Error::unavailable("the ring has changed"));
    }

    match write {
        ClientWrite::Key(write) => Ok(owner(&write.key)),
        ClientWrite::Txn(txn) => common_owner(&mut txn.keys()),
        ClientWrite::Redis(pipeline) => Ok(owner(&pipeline.route)),
        ClientWrite::DeleteSpan { .. }
        | ClientWrite::DeleteForward { .. }
        | ClientWrite::RaiseVersions(_) => Err(Error::MissingKey),
    }
}
