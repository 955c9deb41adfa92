//! openraft's network on top of `rpc`.
//!
//! For each peer, openraft uses separate clients for replication, heartbeats and snapshots. Each
//! client has its own connection, to avoid head-of-line blocking: entries go through a stream
//! ([`Lane::Append`]), each snapshot through a stream of its own ([`Lane::Snapshot`]), heartbeats
//! and votes are calls. Each connection names the node and the group that it is for, so that
//! another process at the same address is never mistaken for the peer.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::Stream;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::impls::BasicNode;
use openraft::network::v2::RaftNetworkV2;
use openraft::network::{RPCOption, RaftNetworkFactory, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftTypeConfig};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::protocol::peer::{AppendReply, Lane, Request, Response, TransferLeader};
use crate::raft::adapter::convert;
use crate::raft::adapter::log_store::LastAppended;
use crate::raft::adapter::state_machine::{Raft, SnapshotData, SnapshotOf};
use crate::raft::adapter::type_config::{TypeConfig, VoteOf};
use crate::raft::replication::append_stream::{self, Extras};
use crate::raft::replication::commit_delay::CommitDelay;
use crate::raft::replication::snapshot_stream::{self, SnapshotSends};
use crate::rpc::{CallError, Caller, Dialer, FrameReceiver, FrameSender, RpcTarget};
use crate::store::datadir::meta::Meta;
use crate::types::deadline::Deadline;
use crate::types::ids::NodeId;

/// How long a leader waits before it opens another stream to a follower that does not accept one.
const REOPEN_PAUSE: Duration = Duration::from_millis(50);

type ServerMetrics =
    openraft::alias::WatchReceiverOf<TypeConfig, openraft::metrics::RaftServerMetrics<TypeConfig>>;
type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

/// Where this replica reaches the members of its group. Every connection to a member resolves its
/// URL here, because URLs change while clients exist. Clones share it.
///
/// Usually these are the URLs in the newest configuration. A replica that has moved must not use
/// them: if all members have moved, the old URLs may belong to the originals of a copied group,
/// which have the same identities. Until the group has committed its new URL, it connects only to
/// where it has found the members itself.
#[derive(Clone, Default)]
pub(crate) struct Addresses {
    configured: Arc<OnceLock<ServerMetrics>>,
    /// `None` unless this replica has moved.
    found: Arc<Mutex<Option<BTreeMap<NodeId, String>>>>,
}

impl Addresses {
    /// Starts to watch `raft`.
    pub(crate) fn watch(&self, raft: &Raft) {
        self.configured.get_or_init(|| raft.server_metrics());
    }

    /// Uses these URLs instead of the configured ones, or the configured ones again.
    pub(crate) fn replace(&self, found: Option<BTreeMap<NodeId, String>>) {
        *self.found.lock() = found;
    }

    /// Whether the group does not know yet that this replica has moved.
    pub(crate) fn are_replaced(&self) -> bool {
        self.found.lock().is_some()
    }

    /// The URL of a member, if it is known. The caller must not hold a borrow of the metrics: a
    /// second one can deadlock.
    pub(crate) fn url(&self, node: NodeId) -> Option<String> {
        if let Some(found) = &*self.found.lock() {
            return found.get(&node).cloned();
        }
        let metrics = self.configured.get()?.borrow_watched();
        metrics.membership_config.get_node(&node).map(|node| node.addr.clone())
    }
}

/// What all clients of one replica share.
#[derive(Clone)]
pub(crate) struct Network {
    pub(crate) dialer: Dialer,
    /// Records which group the replica belongs to.
    pub(crate) meta: Meta,
    pub(crate) addresses: Addresses,
    pub(crate) extras: Extras,
    pub(crate) appended: LastAppended,
    /// Signals that watchers wait for a commit.
    pub(crate) awaited: watch::Receiver<()>,
    pub(crate) sends: SnapshotSends,
    /// How long the reply to a small message on a stream may take.
    pub(crate) stall: Duration,
}

impl Network {
    fn client(&self, follower: NodeId, node: &BasicNode, pipelined: bool) -> PeerClient {
        let target = RpcTarget {
            url: node.addr.clone(),
            node: Some(follower),
            group: self.meta.identity().group,
        };
        let caller = Caller::new(self.dialer.clone(), target.clone());
        PeerClient { shared: self.clone(), follower, target, caller, pipelined }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, node: &BasicNode) -> PeerClient {
        self.client(target, node, true)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &BasicNode) -> PeerClient {
        self.client(target, node, false)
    }
}

/// A client for one peer.
pub(crate) struct PeerClient {
    shared: Network,
    follower: NodeId,
    target: RpcTarget,
    caller: Caller,
    pipelined: bool,
}

impl PeerClient {
    /// The peer with its current URL.
    fn target(&mut self) -> Result<&RpcTarget, CallError> {
        let addresses = &self.shared.addresses;
        let node = self.follower;
        // First, because the configured URLs may come into use again between the two calls.
        let are_replaced = addresses.are_replaced();
        match addresses.url(node) {
            Some(url) if url != self.target.url => {
                self.target.url = url;
                self.caller = Caller::new(self.shared.dialer.clone(), self.target.clone());
            }
            None if are_replaced => {
                return Err(CallError::NotSent(format!("the new URL of {node} is not known yet")));
            }
            Some(_) | None => {}
        }
        Ok(&self.target)
    }

    /// Opens a stream to the peer.
    async fn open(
        &mut self,
        lane: Lane,
        deadline: Deadline,
    ) -> Result<(FrameSender, FrameReceiver), CallError> {
        let dialer = self.shared.dialer.clone();
        dialer.open(self.target()?, lane, deadline).await
    }

    async fn call(&mut self, request: Request, option: &RPCOption) -> RpcResult<Response> {
        self.target().map_err(|error| rpc_error(&error))?;
        let deadline = Deadline::after(option.hard_ttl());
        match self.caller.call(&request, deadline).await {
            Ok(Response::NotReady(reason)) => Err(unreachable(reason)),
            Ok(reply) => Ok(reply),
            Err(error) => Err(rpc_error(&error)),
        }
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<TypeConfig>> {
        let first = rpc.prev_log_id.is_none();
        let (append, stamp) = self.shared.extras.message(rpc);
        match self.call(Request::Append(append), &option).await? {
            // openraft can't represent this reply, and no correct peer sends it.
            Response::Append(AppendReply::Conflict) if first => {
                Err(unexpected("conflict at the start"))
            }
            Response::Append(reply) => {
                self.shared.extras.lease.answered(self.follower, stamp, &reply);
                Ok(convert::raft_append_reply(&reply))
            }
            other => Err(unexpected(&other)),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<StreamAppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        if !self.pipelined {
            return stream_append_sequential(self, input, option);
        }
        Box::pin(async move {
            let deadline = Deadline::after(option.hard_ttl().max(self.shared.stall));
            let (sender, receiver) = match self.open(Lane::Append, deadline).await {
                Ok(stream) => stream,
                Err(error) => {
                    // openraft's backoff delays requests, but it opens another stream at once.
                    sleep(REOPEN_PAUSE).await;
                    return Err(rpc_error(&error));
                }
            };
            let extras = self.shared.extras.clone();
            let stall = self.shared.stall;
            let commits =
                CommitDelay::new(self.shared.appended.clone(), self.shared.awaited.clone());
            let replies = append_stream::pipeline(
                self.follower,
                input,
                sender,
                receiver,
                extras,
                commits,
                stall,
            );
            let replies: BoxStream<'s, _> = Box::pin(replies);
            Ok(replies)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        match self.call(Request::Vote(convert::vote_request(&rpc)), &option).await? {
            Response::Vote(reply) => {
                // Without a log, it has never heard of the group's time.
                if reply.granted && reply.last.is_some() {
                    self.shared.extras.time.at_most(reply.group_ms);
                }
                Ok(convert::raft_vote_reply(&reply))
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        match self.call(Request::PreVote(convert::vote_request(&rpc)), &option).await? {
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
        let opened = self.open(Lane::Snapshot, connect).await;
        let (sender, receiver) = opened.map_err(|error| streaming(&error))?;
        let SnapshotData::Local(file, open) = snapshot.snapshot else {
            return Err(streaming(&io::Error::other(
                "only a snapshot of this replica can be sent",
            )));
        };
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
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let is_released = self.shared.extras.lease.release(convert::vote(rpc.from_leader()));
        let transfer = TransferLeader { is_released, ..convert::transfer(&rpc) };
        match self.call(Request::TransferLeader(transfer), &option).await? {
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
        CallError::NotSent(_) | CallError::Overloaded(_) => {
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
