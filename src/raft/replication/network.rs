//! openraft's network on top of `rpc`.
//!
//! Heartbeats, votes, transfers and probes are calls on the standing connection to a [`Peer`]. To
//! avoid head-of-line blocking, entries go through a stream ([`Lane::Append`]), and each snapshot
//! through a stream of its own ([`Lane::Snapshot`]). Each call or stream names the node and the
//! group that it is for, so that another process at the same address is never mistaken for the
//! peer.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::impls::BasicNode;
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftTypeConfig};
use sagedb_protocol::peer::{self, AppendReply, Lane, Request, Response, TransferLeader};
use sagedb_rpc::CallError;
use sagedb_types::deadline::Deadline;
use sagedb_types::ids::NodeId;
use tokio::sync::watch;

use crate::raft::adapter::convert;
use crate::raft::adapter::log_store::LastAppended;
use crate::raft::adapter::state_machine::{SnapshotData, SnapshotOf};
use crate::raft::adapter::type_config::{LogIdOf, TypeConfig, VoteOf};
use crate::raft::replication::append_stream::{self, Extras};
use crate::raft::replication::commit_delay::CommitDelay;
use crate::raft::replication::peers::{Peer, Peers};
use crate::raft::replication::rollbacks::RollbackGuard;
use crate::raft::replication::snapshot_stream::{self, SnapshotSends};
use crate::raft::shared::group_time::ClockReading;

/// The timeout of a call whose reply may wait for the peer's disk. openraft counts late replies,
/// and the connection detects a dead peer long before this.
const DISK_WAIT_MAX: Duration = Duration::from_secs(60);

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// What all clients of one replica share.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) peers: Arc<Peers>,
    pub(crate) extras: Extras,
    pub(crate) rollbacks: Arc<RollbackGuard>,
    pub(crate) appended: LastAppended,
    /// Signals that watchers wait for a commit.
    pub(crate) awaited: watch::Receiver<()>,
    pub(crate) sends: SnapshotSends,
    /// How long the reply to a small message on a stream may take.
    pub(crate) stall: Duration,
}

impl Network {
    fn client(&self, follower: NodeId, node: &BasicNode, pipelined: bool) -> PeerClient {
        let url = node.addr.clone();
        PeerClient { shared: self.clone(), follower, url, matched: None, pipelined }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> PeerClient {
        let pipelined = true;
        self.client(target, node, pipelined)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &BasicNode) -> PeerClient {
        let pipelined = false;
        self.client(target, node, pipelined)
    }
}

/// A client for one peer.
pub(crate) struct PeerClient {
    shared: Network,
    follower: NodeId,
    url: String,
    /// The last entry that this client has reported as being in the follower's log.
    matched: Option<LogIdOf>,
    /// Whether messages go through a stream. A client for heartbeats sends them as calls.
    pipelined: bool,
}

impl PeerClient {
    fn peer(&self) -> Result<Arc<Peer>, CallError> {
        self.shared.peers.get(self.follower, &self.url)
    }

    async fn call(&self, request: Request, timeout: Duration) -> RpcResult<Response> {
        let peer = self.peer().map_err(|error| rpc_error(&error))?;
        match peer.call(&request, Deadline::after(timeout)).await {
            Ok(Response::NotReady(reason)) => Err(unreachable(reason)),
            Ok(reply) => Ok(reply),
            Err(error) => Err(rpc_error(&error)),
        }
    }

    /// Learns the group's time and the end of the voter's log from the grant of a request that was
    /// sent at the reading `sent`.
    fn record_grant(
        &self,
        request: &peer::VoteRequest,
        grant: &peer::VoteReply,
        sent: ClockReading,
    ) {
        // Without a log, the voter has never heard of the group's time.
        let Some(last) = grant.last else { return };

        // A leader's time never goes back.
        let Extras { time, wal, .. } = &self.shared.extras;
        if wal.vote() == Some(request.vote) {
            time.at_most(grant.group_ms, sent);
        }

        // A voter's log is not ahead of the candidate's. So if one leader has created the last
        // entries of both logs, the voter's log is a prefix of this replica's.
        let own = request.last.map(|own| (own.term, own.leader));
        if let Ok(peer) = self.peer()
            && own == Some((last.term, last.leader))
        {
            *peer.prefix.lock() = Some((request.vote.term, last));
        }
    }

    /// The end of the follower's log when it voted for the leader with this vote, if its log was a
    /// prefix of the leader's.
    fn prefix(&self, vote: &VoteOf) -> Option<LogIdOf> {
        let (term, last) = (*self.peer().ok()?.prefix.lock())?;
        if term == vote.leader_id.term { Some(convert::raft_log_id(&last)) } else { None }
    }

    /// Whether the follower might reject the entries of `request`.
    fn needs_probe(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let known = self.matched.max(self.prefix(&request.vote));
        request.prev_log_id > known && !request.entries.is_empty()
    }

    /// Records that the follower lacks an entry that it has acknowledged.
    fn record_rollback(&mut self) {
        self.matched = None;
        if let Ok(peer) = self.peer() {
            peer.record_rollback();
        }
    }

    /// Finds out whether the follower has the entry before those of `request`.
    ///
    /// The entries are not sent: they may be large, and a rejection would end the stream. If the
    /// follower's vote has told where its log ends, the hint saves openraft a binary search.
    async fn probe(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let AppendEntriesRequest { vote, prev_log_id, .. } = request;
        let request = AppendEntriesRequest { entries: Vec::new(), ..request };
        let mut result = self.append_entries(request, RPCOption::new(self.shared.stall)).await?;
        self.shared.extras.wait_to_commit(prev_log_id, convert::vote(&vote)).await;

        if let Err(AppendError::Conflict { hint, .. }) = &mut result {
            *hint = self.prefix(&vote).map(|last| ConflictHint::new(vec![last]));
        }
        Ok(result)
    }

    /// Sends `first` and the further `requests` through a stream, and yields the replies.
    async fn stream(
        &self,
        first: AppendEntriesRequest<TypeConfig>,
        requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    ) -> Result<BoxStream<'static, RpcResult<AppendResult<TypeConfig>>>, CallError> {
        let Network { extras, appended, awaited, stall, .. } = self.shared.clone();
        let peer = self.peer()?;
        let open = peer.open(Lane::Append, Deadline::after(stall)).await?;
        let requests = stream::iter([first]).chain(requests);
        let commits = CommitDelay::new(appended, awaited);
        Ok(Box::pin(append_stream::pipeline(peer, requests, open, extras, commits, stall)))
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let prev = rpc.prev_log_id;
        let last = rpc.entries.last().map(|entry| entry.log_id).or(prev);
        let message = self.shared.extras.message(rpc);
        let (append, stamp) = message.map_err(|error| unreachable(error.to_string()))?;

        match self.call(Request::Append(append), DISK_WAIT_MAX).await? {
            Response::Append(reply) => {
                self.shared.extras.lease.record_reply(self.follower, stamp, &reply);
                // A heartbeat follows the last entry that the follower has acknowledged.
                if !self.pipelined && reply == AppendReply::Conflict {
                    self.record_rollback();
                }
                convert::raft_append_reply(&reply, prev, last).map_err(unexpected)
            }
            other => Err(unexpected(&other)),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if !self.pipelined {
            return stream_append_sequential(self, input, option);
        }

        Box::pin(async move {
            // openraft's backoff delays the first request, and so the attempt to connect.
            let replies: BoxStream<'static, _> = match input.next().await {
                None => Box::pin(stream::empty()),
                Some(first) if self.needs_probe(&first) => {
                    Box::pin(stream::iter([self.probe(first).await]))
                }
                Some(first) => {
                    self.stream(first, input).await.map_err(|error| rpc_error(&error))?
                }
            };

            // Remember what the follower has, so that the next stream needs no probe.
            let replies: BoxStream<'s, _> = Box::pin(replies.inspect(move |reply| match reply {
                Ok(Ok(upto)) => self.matched = *upto,
                Ok(Err(AppendError::Conflict { log_id, .. })) if Some(*log_id) <= self.matched => {
                    self.record_rollback();
                }
                Ok(Err(_)) | Err(_) => {}
            }));
            Ok(replies)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let request = convert::vote_request(&rpc);
        self.shared.rollbacks.check_candidate(request.last).map_err(unreachable)?;

        let sent = self.shared.extras.time.now();
        match self.call(Request::Vote(request.clone()), DISK_WAIT_MAX).await? {
            Response::Vote(reply) => {
                if reply.granted {
                    self.record_grant(&request, &reply, sent);
                }
                Ok(convert::raft_vote_reply(&reply))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        // This replica may have voted for a candidate since the pre-vote was triggered. That
        // candidate would grant the pre-vote, and be deposed by a replica that can't win.
        let Extras { leadership, wal, .. } = &self.shared.extras;
        let stance = leadership.stance_for(wal.vote());
        if !stance.stands && !stance.resigns {
            return Err(unreachable("this replica no longer stands for election".into()));
        }

        let request = convert::vote_request(&rpc);
        self.shared.rollbacks.check_candidate(request.last).map_err(unreachable)?;
        match self.call(Request::PreVote(request), self.shared.stall).await? {
            Response::Vote(reply) => Ok(convert::raft_vote_reply(&reply)),
            other => Err(unexpected(&other)),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf,
        snapshot: SnapshotOf,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        // There is no deadline for the whole snapshot: after a timeout it would start again and be
        // as slow.
        let connect = Deadline::after(self.shared.stall);
        let peer = self.peer().map_err(|error| streaming(&error))?;
        let opened = peer.open(Lane::Snapshot, connect).await;
        let (sender, receiver) = opened.map_err(|error| streaming(&error))?;

        let SnapshotData::Local(file, open) = snapshot.snapshot else {
            return Err(streaming(&io::Error::other(
                "only a snapshot of this replica can be sent",
            )));
        };

        // From now on, the leader keeps the log after the snapshot for this follower.
        self.shared.sends.begin(self.follower, file.last.map_or(0, |id| id.index));
        let vote = convert::vote(&vote);
        let stall = self.shared.stall;
        let send = snapshot_stream::send(vote, &file, open, sender, receiver, stall);
        tokio::select! {
            biased;
            reply = send => match reply {
                Ok(vote) => Ok(SnapshotResponse::new(convert::raft_vote(&vote))),
                Err(error) => Err(streaming(&error)),
            },
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let is_released = self.shared.extras.lease.release(convert::vote(rpc.from_leader()));
        let transfer = TransferLeader { is_released, ..convert::transfer(&rpc) };
        match self.call(Request::TransferLeader(transfer), self.shared.stall).await? {
            Response::TransferLeader(Ok(())) => Ok(Ok(())),
            Response::TransferLeader(Err(reason)) => Err(unreachable(reason)),
            other => Err(unexpected(&other)),
        }
    }
}

/// openraft backs off from a peer that is unreachable, and soon retries a call whose reply was
/// lost.
fn rpc_error<C: RaftTypeConfig>(error: &CallError) -> RPCError<C> {
    match error {
        CallError::NotSent(_) | CallError::Overloaded(_) | CallError::Abandoned => {
            RPCError::Unreachable(Unreachable::new(error))
        }
        CallError::Lost(_) | CallError::Late(_) => RPCError::Network(NetworkError::new(error)),
    }
}

fn unreachable(reason: String) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::from_string(reason))
}

fn unexpected(reply: impl std::fmt::Debug) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::from_string(format!("unexpected reply: {reply:?}")))
}

fn streaming(error: &(impl std::error::Error + 'static)) -> StreamingError<TypeConfig> {
    StreamingError::Unreachable(Unreachable::new(error))
}
