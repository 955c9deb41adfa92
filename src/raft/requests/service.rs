//! The calls and streams that a replica accepts from other processes.
//!
//! A connection that sends its own node id is from a Raft peer, so it must also send the ids of
//! this node and its group. Other connections come from coordinators, and from replicas of a group
//! that is forming. They may send requests like a client, but no Raft messages.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use sagedb_base::logs::{self, SlowLines};
use sagedb_base::metadata::MetadataKind;
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::command::{Action, Outcome};
use sagedb_protocol::moves::MoveStep;
use sagedb_protocol::peer::{
    Advice, Append, Hello, Lane, Request, Response, TransferLeader, VoteRequest,
};
use sagedb_rpc::{FrameReceiver, FrameSender, Service};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::http::{DISK_REPLACED, OTHER_SHARD};
use sagedb_types::ids::{GroupId, Index, NodeId};
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::Want;

use crate::raft::adapter::convert;
use crate::raft::leadership::events::Event;
use crate::raft::replica::Replica;
use crate::raft::replica::workload::advice::advice;
use crate::raft::replication::append_stream;
use crate::raft::replication::follower_staleness::Mark;

impl Service for Replica {
    fn welcome(&self, hello: &Hello) -> Result<(), String> {
        let me = self.group.me.node;
        let groups = (hello.group, self.group.id());

        // Check the group first: a replica of another group is no sign that the disk was replaced.
        if let (Some(theirs), Some(mine)) = groups
            && theirs != mine
        {
            return Err(format!("{OTHER_SHARD}: of {mine}, not {theirs}"));
        }

        if let Some(to) = hello.to
            && to != me
        {
            return Err(format!("this is node {me}, not {to}; {DISK_REPLACED}"));
        }

        match groups {
            (Some(theirs), None) => Err(format!("node {me} has no shard yet, not {theirs}")),
            (None, _) if hello.from.is_some() || hello.lane != Lane::Calls => {
                Err("a peer must name its shard".into())
            }
            (Some(_), Some(_)) | (None, _) => Ok(()),
        }
    }

    #[expect(clippy::manual_async_fn, reason = "its future would contain the request twice")]
    fn call(
        &self,
        from: Option<NodeId>,
        request: Request,
    ) -> impl Future<Output = Response> + Send {
        async move {
            let asked = ClientRequest::new(&request);
            match &request {
                Request::Kv { id: Some(id), .. }
                | Request::VouchedRead { id: Some(id), .. }
                | Request::Scan { id: Some(id), .. }
                | Request::DatedScan { id: Some(id), .. } => {
                    let answer = async { self.measure(asked, self.answer(from, &request).await) };
                    Box::pin(logs::with_request_id(id.clone(), answer)).await
                }
                _ => self.measure(asked, self.answer(from, &request).await),
            }
        }
    }

    async fn stream(&self, hello: Hello, sender: FrameSender, mut receiver: FrameReceiver) {
        let group = &self.group;
        if matches!(hello.lane, Lane::Append | Lane::Snapshot) {
            receiver.count_into(group.received.add_stream());
        }

        let ended: io::Result<()> = match hello.lane {
            Lane::Append => {
                let heard = &group.follower_staleness;
                let ended = append_stream::serve(
                    &group.raft,
                    self.storage.wal.clone(),
                    Arc::clone(&self.memory_budget),
                    heard,
                    Arc::clone(&group.rollbacks),
                    (sender, receiver),
                )
                .await;

                // The end of the leader's stream may mean that its process has died.
                if hello.from == group.leader_id() {
                    group.leadership.notify(Event::LeaderSuspected);
                }
                ended
            }
            Lane::Snapshot => self.snapshot_receiver.receive(&group.raft, sender, receiver).await,
            Lane::Backup => self.back_up(sender, receiver).await,
            Lane::Copy => self.send_copy(sender, receiver).await,
            Lane::Calls => Ok(()),
        };

        if let Err(error) = ended {
            tracing::debug!(%error, lane = ?hello.lane, "a peer's stream ended");
        }
    }
}

/// A client's request that is being answered.
#[derive(Clone, Copy)]
struct ClientRequest {
    operation: &'static str,
    is_write: bool,
    at: Instant,
}

impl ClientRequest {
    /// `None` for the requests of replicas among themselves.
    fn new(request: &Request) -> Option<Self> {
        let is_write = matches!(request, Request::Kv { request, .. } if request.is_write());
        Some(Self { operation: operation(request)?, is_write, at: host::now() })
    }
}

/// The `operationId` of the HTTP operation that a `Kv` or `Scan` request belongs to. `None` for all
/// other requests.
fn operation(request: &Request) -> Option<&'static str> {
    Some(match request {
        Request::Kv { request, .. } | Request::VouchedRead { request, .. } => request.operation(),
        Request::Scan { scan, .. } | Request::DatedScan { scan, .. } => match scan.want {
            Want::Count | Want::DatabaseSize(_) | Want::Statistics => "countKeys",
            _ => "listKeys",
        },
        _ => return None,
    })
}

/// The kind of cluster metadata that a request asks for.
fn metadata_kind(request: &Request) -> MetadataKind {
    match request {
        Request::Users { .. } => MetadataKind::Users,
        Request::Settings { .. } => MetadataKind::Settings,
        _ => MetadataKind::Catalog,
    }
}

/// The HTTP status of a reply to a client's request.
fn status(reply: &Response) -> u16 {
    let error = match reply {
        Response::Kv(result) => result.as_ref().err(),
        Response::Scanned(result) => result.as_ref().err(),
        Response::DatedScan(result) => result.as_ref().err(),
        _ => None,
    };
    error.map_or(200, Error::status)
}

/// Why a replica refuses to vote before it has polled the other members: its data may be a stale
/// copy, whose original votes elsewhere.
const NOT_ASKED: &str = "it has not asked its shard yet";

impl Replica {
    /// Records the latency of a client's request. (Not async, because each async function would
    /// keep a copy of the request.)
    fn measure(&self, request: Option<ClientRequest>, reply: Response) -> Response {
        static SLOW: SlowLines = SlowLines::unused();
        let Some(ClientRequest { operation, is_write, at }) = request else { return reply };

        let status = status(&reply);
        let took = host::now() - at;
        self.counters.requests.observe(operation, status, took);
        tracing::debug!(target: logs::REQUESTS, operation, status, ?took, "request");

        // Slow writes are logged with more details.
        if !is_write && let Some(left_out) = SLOW.admit(took) {
            tracing::warn!(target: logs::REQUESTS, operation, status, ?took, left_out, "slow read");
        }
        reply
    }

    /// Passes a request to its handler. The futures of all but the most frequent requests are
    /// boxed, so that the future of each call stays small.
    async fn answer(&self, from: Option<NodeId>, request: &Request) -> Response {
        if let (Some(peer), Request::Ping) = (from, request) {
            self.group.peers.heard_from(peer);
        }

        match request {
            #[cfg(feature = "planted-bugs")]
            Request::Next(request) => Box::pin(self.answer(from, request)).await,
            Request::Identify | Request::IdentifyAgain(_) => self.identity().reply_to(request),
            Request::Status => Response::Status(Box::new(self.status())),
            Request::Ping => Response::Pong(self.pong()),
            Request::Telemetry { last_ms, with_samples } => {
                Response::Telemetry(Box::new(self.options.telemetry.read(*last_ms, *with_samples)))
            }
            Request::Routed { .. } | Request::Clients(_) => Response::NotReady("not a node".into()),
            Request::Adopt { group } => {
                Response::Accepted(Box::pin(self.handle_adopt(*group)).await)
            }
            Request::Join { member, moved } => {
                Response::Accepted(Box::pin(self.add_replica(member, *moved)).await)
            }

            // Requests of coordinators, and of replicas that act for a client.
            Request::Kv { request: kv, deadline, .. }
            | Request::VouchedRead { request: kv, deadline, .. } => {
                let deadline = Deadline::from_wire(*deadline);
                let is_first = matches!(request, Request::Kv { is_first_attempt: true, .. });
                let serve = || self.serve(kv, is_first, request.witness(), deadline);
                Response::Kv(self.with_leader_for(Some(request), deadline, serve).await)
            }
            Request::Renew { holder, timeout_ms } => {
                Response::Renewed(self.renew(*holder, *timeout_ms))
            }
            Request::Revoke(holder) => {
                self.renewals.revoke(*holder);
                Response::Revoked
            }
            Request::Step { step, deadline } => {
                let deadline = Deadline::from_wire(*deadline);
                let stepped = self.with_leader(deadline, || self.step(step, deadline));
                Response::Stepped(Box::pin(stepped).await)
            }
            Request::Scan { scan, deadline, .. } => {
                let deadline = Deadline::from_wire(*deadline);
                let scanned = self.with_leader(deadline, || self.scan(scan, deadline));
                Response::Scanned(Box::pin(scanned).await)
            }
            Request::DatedScan { scan, deadline, .. } => {
                let deadline = Deadline::from_wire(*deadline);
                let scanned = self.with_leader(deadline, || self.dated_scan(scan, deadline));
                Response::DatedScan(Box::pin(scanned).await)
            }
            Request::Search { search, deadline } => {
                let deadline = Deadline::from_wire(*deadline);
                let searched = self.with_leader(deadline, || self.search(search, deadline));
                Response::Searched(Box::pin(searched).await)
            }
            Request::Watch { request, deadline } => {
                let deadline = Deadline::from_wire(*deadline);
                let watched = self.with_leader(deadline, || self.watch(request, deadline));
                Response::Watched(Box::pin(watched).await)
            }
            Request::Blocking { request: blocking, deadline } => {
                let deadline = Deadline::from_wire(*deadline);
                let serve = || self.serve_blocking(blocking, deadline);
                let served = self.with_leader_for(Some(request), deadline, serve);
                Response::Blocking(Box::pin(served).await)
            }
            Request::LongResult { write, index } => {
                Response::LongResult(Box::pin(self.long_result(*write, *index)).await)
            }
            Request::Propose { action, deadline } => {
                let proposed = self.handle_propose(action.clone(), Deadline::from_wire(*deadline));
                Response::Proposed(Box::pin(proposed).await)
            }
            Request::Users { known, consistency, deadline }
            | Request::Settings { known, consistency, deadline }
            | Request::Catalog { known, consistency, deadline } => {
                let kind = metadata_kind(request);
                let deadline = Deadline::from_wire(*deadline);
                let read = || self.read_metadata(kind, *known, *consistency, deadline);
                Response::Metadata(Box::pin(self.with_leader(deadline, read)).await)
            }
            Request::ReadIndex { deadline } => {
                Response::ReadIndex(self.read_index(Deadline::from_wire(*deadline)).await)
            }

            Request::StepTime { .. }
            | Request::Advice { .. }
            | Request::Activity(_)
            | Request::ListShards
            | Request::Inquire { .. }
            | Request::Replaced(_)
            | Request::Reserve
            | Request::ChangeMembers(_) => Box::pin(self.answer_operator(request)).await,

            // Messages that only Raft peers may send.
            Request::Vote(_)
            | Request::PreVote(_)
            | Request::Append(_)
            | Request::TransferLeader(_)
            | Request::Confirm
            | Request::Compare(_) => Box::pin(self.answer_peer(from, request)).await,
        }
    }

    /// Passes a request that inspects or changes the cluster to its handler.
    async fn answer_operator(&self, request: &Request) -> Response {
        match request {
            Request::StepTime { deadline } => {
                Response::TimeStepped(self.step_time(Deadline::from_wire(*deadline)).await)
            }
            Request::Advice { deadline } => {
                let deadline = Deadline::from_wire(*deadline);
                Response::Advice(self.with_leader(deadline, || self.advise(deadline)).await)
            }
            Request::Activity(report) => {
                Response::Activity(Box::new(self.workload.activity.lock().add(report, host::now())))
            }
            Request::ListShards => Response::NotReady("only a node lists its shards".into()),
            Request::Inquire { inquiry, deadline } => {
                let deadline = Deadline::from_wire(*deadline);
                let found = self.with_leader(deadline, || self.inquire(inquiry, deadline));
                Response::Findings(found.await.map(Box::new))
            }
            Request::Replaced(ring) => Response::Accepted(self.accept_replacement(ring).await),
            Request::Reserve => Response::Accepted(self.accept_reservation().await),
            Request::ChangeMembers(change) => {
                Response::MembersChanged(self.change_group(change).await)
            }
            _ => Response::NotReady("not a request about the cluster".into()),
        }
    }

    /// Passes a request that only Raft peers may send to its handler.
    async fn answer_peer(&self, from: Option<NodeId>, request: &Request) -> Response {
        let Some(node) = from else {
            return Response::NotReady("only a peer may send this".into());
        };

        match request {
            Request::Compare(theirs) => {
                let mine = self.comparison.checkpoints.get();
                if self.group.members().iter().any(|member| member.node == node) {
                    self.comparison.compare(node, &mine, theirs);
                }
                Response::Compared(mine)
            }
            Request::Confirm => {
                reply(self.confirming_vote().map(Response::Confirmed).ok_or("it follows no leader"))
            }
            Request::Vote(vote) => self.handle_vote(vote).await,
            Request::PreVote(vote) => self.handle_pre_vote(vote).await,
            Request::Append(append) => reply(self.handle_append(append.clone()).await),
            Request::TransferLeader(transfer) => self.handle_transfer(transfer).await,
            _ => Response::NotReady("not a message between peers".into()),
        }
    }

    /// Only the leader has samples of writes, and it must see all acknowledged keys.
    async fn advise(&self, deadline: Deadline) -> Result<Advice, Error> {
        self.check_formed()?;
        self.make_fresh(Consistency::Linearizable, deadline).await?;
        Ok(Advice(Box::new(advice(&self.state.frozen(), &self.workload.samples))))
    }

    /// Handles a leader's announcement that it hands over to a successor.
    async fn handle_transfer(&self, transfer: &TransferLeader) -> Response {
        let begun = Event::HandoverBegun { term: transfer.from.term, successor: transfer.to };
        self.group.leadership.notify(begun);
        if transfer.is_released {
            self.group.lease.released_by(transfer.from);
        }

        let handled =
            self.group.raft.handle_transfer_leader(convert::raft_transfer(transfer)).await;
        let handled = handled.map(|result| result.map_err(|error| error.to_string()));
        reply(handled.map(Response::TransferLeader))
    }

    /// Replicates and applies the commands of coordinators.
    async fn handle_propose(
        &self,
        action: Action,
        deadline: Deadline,
    ) -> Result<(Index, Outcome), Error> {
        match action {
            Action::Move(MoveStep::Abandon { started }) if self.is_move_renewed(started) => {
                Err(Error::unavailable("the coordinator of the move is still waiting for a chunk"))
            }
            Action::Move(MoveStep::Copy { started, number, mut copied }) => {
                self.check_capacity(&copied)?;
                self.align_times(started, number, &mut copied, deadline).await?;
                self.propose(Action::Move(MoveStep::Copy { started, number, copied }), deadline)
                    .await
            }
            Action::Claim(_)
            | Action::ChangeRing(_)
            | Action::ChangeUsers(_)
            | Action::CopyUsers(_)
            | Action::ChangeCatalog(_)
            | Action::CopyCatalog(_)
            | Action::Confirm { .. }
            | Action::Release { .. }
            | Action::OpenSession { .. }
            | Action::Move(_)
            | Action::EndTxn(_)
            | Action::EndTxnAfter(..)
            | Action::Replace(_) => self.propose(action, deadline).await,
            Action::Acknowledge(_) | Action::Snapshot => {
                self.admit()?;
                self.propose(action, deadline).await
            }
            Action::ChangeSettings(_) | Action::CopySettings(_) => {
                let proposed = self.propose(action, deadline).await?;
                self.until_settings_apply(deadline).await.map(|()| proposed)
            }
            _ => Err(Error::BadRequest("neither a change of the ring nor a session".into())),
        }
    }

    /// Checks that this replica may vote for a candidate, before Raft applies its own rules.
    fn check_candidate(&self, request: &VoteRequest) -> Result<(), String> {
        if !self.group.formation.lock().has_asked {
            return Err(NOT_ASKED.into());
        }

        // Raft's refusal of a shorter log also tells the candidate about a newer term.
        if request.last < self.storage.wal.last() {
            return Ok(());
        }
        self.group.rollbacks.check_candidate(request.last)
    }

    async fn handle_vote(&self, request: &VoteRequest) -> Response {
        if let Err(reason) = self.check_candidate(request) {
            return Response::NotReady(reason);
        }

        // The request of the successor may overtake the transfer.
        if request.leadership_transfer {
            let term = request.vote.term.saturating_sub(1);
            let successor = request.vote.node;
            self.group.leadership.notify(Event::HandoverBegun { term, successor });
        }

        let request = convert::raft_vote_request(request, self.storage.wal.vote());
        let vote = self.group.raft.vote(request).await;
        reply(
            vote.map(|vote| Response::Vote(convert::vote_reply(&vote, self.time.now().group_ms()))),
        )
    }

    async fn handle_pre_vote(&self, request: &VoteRequest) -> Response {
        if let Err(reason) = self.check_candidate(request) {
            return Response::NotReady(reason);
        }
        if self.group.leadership.stance_for(self.storage.wal.vote()).refuses_pre_votes {
            return Response::NotReady("it follows a leader".into());
        }

        // The other replica may know that the leader has exited.
        self.group.leadership.notify(Event::LeaderSuspected);
        let request = convert::raft_vote_request(request, self.storage.wal.vote());
        let vote = self.group.raft.pre_vote(request).await;
        reply(
            vote.map(|vote| Response::Vote(convert::vote_reply(&vote, self.time.now().group_ms()))),
        )
    }

    /// Handles a heartbeat. Entries come through a stream instead.
    async fn handle_append(&self, append: Append) -> io::Result<Response> {
        self.group.rollbacks.check_append(&append).map_err(io::Error::other)?;

        let mark = Mark::new(&append);
        let group_ms = append.group_ms;
        let archived = append.archived;
        let request = convert::raft_append(append)?;
        let response = self.group.raft.append_entries(request).await.map_err(io::Error::other)?;

        if response.is_ok() {
            self.group.follower_staleness.record_accepted(mark);
            if archived.is_some() {
                *self.archive.archived.lock() = archived;
            }

            // The group's time has advanced while the heartbeat waited for Raft. It may have waited
            // before that, too, so it can't set the time back.
            let waited_ms = u64::try_from(mark.received.elapsed().as_millis()).unwrap_or_default();
            let earliest_ms = group_ms.saturating_add(waited_ms);
            self.time.at_least(earliest_ms);
            if planted::bug(Bug::TrustHeartbeat) {
                self.time.at_most(earliest_ms, self.time.now());
            }
        }
        Ok(Response::Append(convert::append_reply(&response)))
    }

    /// Lets a group adopt this replica. A replica that is founding a group, or is no longer fresh,
    /// refuses every group but its own. A fresh one accepts even if another group has adopted it
    /// before.
    async fn handle_adopt(&self, group: GroupId) -> Result<(), String> {
        let saved = {
            // Locked, so that two groups can't adopt this replica at the same time.
            let formation = self.group.formation.lock();
            let is_taken = formation.creates_group || !self.is_fresh();
            if is_taken && self.group.id() != Some(group) {
                return Err("this replica already has a shard".into());
            }
            self.adopt(group)
        };
        saved.await
    }
}

/// The response, or [`Response::NotReady`] with the text of the error.
fn reply<E: std::fmt::Display>(result: Result<Response, E>) -> Response {
    result.unwrap_or_else(|error| Response::NotReady(error.to_string()))
}
