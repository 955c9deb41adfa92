//! The standing connections of a replica to the other members of its group.
//!
//! A new connection takes four round trips and a lookup in DNS, and an election has no time for
//! that. So each replica, also a follower, keeps open to each member:
//!
//! - **A connection for small calls:** votes, heartbeats, probes, transfers and pings. All replicas
//!   of one node share their connection to another node, and each call names its group and replica
//!   ([`Request::Routed`]).
//! - **A spare stream** for entries, which it needs as soon as it leads.
//!
//! `raft::tasks::leadership` checks each member regularly ([`Peer::check`]).

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use sagedb_base::limits::{DIAL_TIMEOUT, KEEP_ALIVE_INTERVAL, SILENCE_MAX};
use sagedb_base::small::SmallMap;
use sagedb_protocol::peer::{Lane, Pong, Request, Response};
use sagedb_rpc::{CallError, Caller, Dialer, FrameReceiver, FrameSender, RpcTarget};
use sagedb_types::deadline::Deadline;
use sagedb_types::host::ProcessLocal;
use sagedb_types::ids::{LogId, NodeId, Term};
use sagedb_types::timeouts::distance;
use sagedb_types::url::node_of;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::raft::replication::addresses::Addresses;
use crate::store::datadir::meta::Meta;

/// The path below which a node accepts the connection that its replicas share.
pub(crate) const PATH_PEERS: &str = "/peers";
/// The timeout of a regular ping. It outlasts [`SILENCE_MAX`], so that a dead connection ends.
const CHECK_TIMEOUT: Duration = SILENCE_MAX.saturating_add(KEEP_ALIVE_INTERVAL.saturating_mul(2));

/// For this long, a leader reports that a member has started with an older copy of its data.
const ROLLBACK_REPORT_TIME: Duration = Duration::from_secs(10 * 60);

/// The shared connections of this process, by the URL of the other node.
static SHARED: ProcessLocal<Mutex<SmallMap<String, Weak<Caller>>>> =
    ProcessLocal::new(Mutex::default);

/// Both halves of a stream.
pub(crate) type OpenStream = (FrameSender, FrameReceiver);

/// The other members, as one replica reaches them.
pub(crate) struct Peers {
    local: Arc<Local>,
    known: Mutex<SmallMap<NodeId, Arc<Peer>>>,
}

/// What the connections need to know about this replica.
struct Local {
    node: NodeId,
    dialer: Dialer,
    meta: Meta,
    addresses: Addresses,
}

impl Peers {
    /// The peers of the replica `node`. No connection is open yet.
    pub(crate) fn new(node: NodeId, dialer: &Dialer, meta: &Meta, addresses: &Addresses) -> Self {
        let local = Local {
            node,
            dialer: dialer.clone(),
            meta: meta.clone(),
            addresses: addresses.clone(),
        };
        Self { local: Arc::new(local), known: Mutex::default() }
    }

    /// The member `node` at its current URL. `url` counts only if that is unknown.
    ///
    /// # Errors
    /// If this replica has moved, and has not found the member yet.
    pub(crate) fn get(&self, node: NodeId, url: &str) -> Result<Arc<Peer>, CallError> {
        // Read the flag first: the configured URLs may come into use again between the two calls.
        let are_replaced = self.local.addresses.are_replaced();
        let url = match self.local.addresses.url(node) {
            Some(current) => current,
            None if are_replaced => {
                return Err(CallError::NotSent(format!("the new URL of {node} is not known yet")));
            }
            None => url.to_owned(),
        };

        // If the URL or the group has changed, the member needs new connections.
        let target = RpcTarget { url, node: Some(node), group: self.local.meta.identity().group };
        let mut known = self.known.lock();
        if known.get(&node).is_none_or(|peer| peer.target != target) {
            known.insert(node, Arc::new(Peer::new(Arc::clone(&self.local), node, target)));
        }
        Ok(Arc::clone(&known[&node]))
    }

    /// Closes the connections to all replicas but these.
    pub(crate) fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.known.lock().retain(|node, _| is_member(*node));
    }

    /// The result of the last check of a member: its reply, or why the check has failed. `None` if
    /// there is no result yet.
    pub(crate) fn health(&self, node: NodeId) -> Option<Result<Pong, String>> {
        self.known.lock().get(&node)?.health.lock().clone()
    }

    /// Whether a member has recently lacked entries that it had acknowledged to this replica.
    pub(crate) fn was_rolled_back(&self, node: NodeId) -> bool {
        self.known.lock().get(&node).is_some_and(|peer| peer.was_rolled_back())
    }

    /// The greatest round-trip time to a member.
    pub(crate) fn distance(&self) -> Duration {
        let known = self.known.lock();
        known.values().filter_map(|peer| distance::to(&peer.target.url)).max().unwrap_or_default()
    }

    /// Records a call from a member. If it was unreachable, it has probably just started.
    pub(crate) fn heard_from(&self, node: NodeId) {
        let peer = self.known.lock().get(&node).cloned();
        if let Some(peer) = peer
            && peer.has_failed()
        {
            peer.retry_now();
            peer.has_returned.notify_one();
        }
    }
}

/// Another member.
pub(crate) struct Peer {
    local: Arc<Local>,
    pub(crate) node: NodeId,
    target: RpcTarget,
    /// The connection to the member's node, if the member is a replica of a node.
    shared: Option<Arc<Caller>>,
    /// A connection to the replica itself. Calls use it while it exists.
    direct: Mutex<Option<Caller>>,
    /// An open stream for entries that is not in use.
    spare: Mutex<Option<OpenStream>>,
    /// The reply to the last check, or why that has failed. `None` if there is no result yet.
    health: Mutex<Option<Result<Pong, String>>>,
    /// Notified if the member calls although it was unreachable.
    pub(crate) has_returned: Notify,
    /// The term in which the member has voted for this replica, and the member's last entry then,
    /// if its log was a prefix of this replica's.
    pub(crate) prefix: Mutex<Option<(Term, LogId)>>,
    /// When the member has last lacked an entry that it had acknowledged.
    rolled_back_at: Mutex<Option<Instant>>,
}

/// A member that has responded to a [check](Peer::check).
pub(crate) struct Checked {
    pub(crate) pong: Pong,
    /// Whether the check before has failed.
    pub(crate) was_unreachable: bool,
}

impl Peer {
    fn new(local: Arc<Local>, node: NodeId, target: RpcTarget) -> Self {
        // A replica that runs as a process of its own has no node whose connection it could share.
        let process = node_of(&target.url);
        let shared = if process == target.url {
            None
        } else {
            Some(shared_connection(&local.dialer, process))
        };
        let direct = if shared.is_some() {
            None
        } else {
            Some(Caller::new(local.dialer.clone(), target.clone()))
        };

        Self {
            local,
            node,
            target,
            shared,
            direct: Mutex::new(direct),
            spare: Mutex::default(),
            health: Mutex::default(),
            has_returned: Notify::new(),
            prefix: Mutex::default(),
            rolled_back_at: Mutex::default(),
        }
    }

    /// Records that the member lacks an entry that it has acknowledged.
    pub(crate) fn record_rollback(&self) {
        if !self.was_rolled_back() {
            tracing::error!(
                member = self.target.url,
                "a member has lost entries that it had acknowledged, as after a start from an older \
                 copy of its data; sending them again"
            );
        }
        *self.rolled_back_at.lock() = Some(Instant::now());
        *self.prefix.lock() = None;
    }

    fn was_rolled_back(&self) -> bool {
        self.rolled_back_at.lock().is_some_and(|at| at.elapsed() < ROLLBACK_REPORT_TIME)
    }

    /// Sends a small request with a small reply over the standing connection.
    pub(crate) async fn call(
        &self,
        request: &Request,
        deadline: Deadline,
    ) -> Result<Response, CallError> {
        let direct = self.direct.lock().clone();
        match direct {
            Some(direct) => direct.call(request, deadline).await,
            None => self.call_routed(request, deadline).await,
        }
    }

    async fn call_routed(
        &self,
        request: &Request,
        deadline: Deadline,
    ) -> Result<Response, CallError> {
        let (Some(shared), Some(group)) = (&self.shared, self.target.group) else {
            return Err(CallError::NotSent("this replica has no shard yet".into()));
        };
        let request = sagedb_rpc::encode_request(request);
        let routed = Request::Routed { from: self.local.node, to: self.node, group, request };
        shared.call(&routed, deadline).await
    }

    /// Asks for the member's health.
    pub(crate) async fn ping(&self, deadline: Deadline) -> Result<Pong, CallError> {
        let sent = Instant::now();
        let pong = match self.call(&Request::Ping, deadline).await? {
            Response::Pong(pong) => pong,
            Response::NotReady(reason) => {
                return Err(CallError::NotSent(format!("{}: {reason}", self.target.url)));
            }
            _ => return Err(CallError::Lost("the reply does not match the request".into())),
        };

        distance::record(&self.target.url, sent.elapsed());
        Ok(pong)
    }

    /// Makes the next call try to connect, whatever has failed before.
    pub(crate) fn retry_now(&self) {
        let direct = self.direct.lock().clone();
        if let Some(direct) = &direct {
            direct.retry_now();
        }
        if let Some(shared) = &self.shared {
            shared.retry_now();
        }
    }

    /// Pings the member, and opens the connections that are missing. Returns `None` if it doesn't
    /// respond.
    pub(crate) async fn check(&self) -> Option<Checked> {
        self.choose_connection().await;
        let had_failed = self.has_failed();
        let pong = self.refresh().await;

        // Keep a spare stream while the member responds. `take_spare` drops a stream that has
        // ended.
        if pong.is_none() {
            self.spare.lock().take();
        } else if let Some(spare) = self.take_spare() {
            self.keep_stream(spare);
        } else if let Ok(spare) = self.open(Lane::Append, Deadline::after(DIAL_TIMEOUT)).await {
            self.keep_stream(spare);
        }

        Some(Checked { pong: pong?, was_unreachable: had_failed })
    }

    /// Changes to the shared connection once it works. Changes back while it does not: it may lead
    /// to an old address of the node, or through a proxy that knows only the paths of replicas.
    async fn choose_connection(&self) {
        let is_routed = self.direct.lock().is_none();
        if is_routed && !self.has_failed() {
            return;
        }

        match self.call_routed(&Request::Ping, Deadline::after(CHECK_TIMEOUT)).await {
            Ok(Response::Pong(_)) => *self.direct.lock() = None,
            Ok(_) | Err(_) if is_routed => {
                let direct = Caller::new(self.local.dialer.clone(), self.target.clone());
                *self.direct.lock() = Some(direct);
            }
            Ok(_) | Err(_) => {}
        }
    }

    /// Pings the member, and records its health. Returns its reply, if there is one.
    pub(crate) async fn refresh(&self) -> Option<Pong> {
        let deadline = Deadline::after(CHECK_TIMEOUT);
        let health = self.ping(deadline).await.map_err(|error| error.to_string());
        *self.health.lock() = Some(health.clone());
        health.ok()
    }

    fn has_failed(&self) -> bool {
        matches!(*self.health.lock(), Some(Err(_)))
    }

    /// Opens a stream. One for entries is usually open already.
    pub(crate) async fn open(
        &self,
        lane: Lane,
        deadline: Deadline,
    ) -> Result<OpenStream, CallError> {
        if lane == Lane::Append
            && let Some(spare) = self.take_spare()
        {
            return Ok(spare);
        }
        self.local.dialer.open(&self.target, lane, deadline).await
    }

    /// Keeps a stream for entries that has nothing in flight.
    pub(crate) fn keep_stream(&self, stream: OpenStream) {
        *self.spare.lock() = Some(stream);
    }

    /// Takes the spare stream, unless that stream has ended.
    fn take_spare(&self) -> Option<OpenStream> {
        let (sender, mut receiver) = self.spare.lock().take()?;
        // No reply is owed, so only the end of the stream can arrive.
        let has_ended = receiver.next().now_or_never().is_some();
        if has_ended { None } else { Some((sender, receiver)) }
    }
}

/// The connection of this process to the node at `url`.
fn shared_connection(dialer: &Dialer, url: &str) -> Arc<Caller> {
    let shared = SHARED.get();
    let mut shared = shared.lock();
    shared.retain(|_, caller| caller.strong_count() > 0);
    if let Some(caller) = shared.get(url).and_then(Weak::upgrade) {
        return caller;
    }

    let target = RpcTarget { url: format!("{url}{PATH_PEERS}"), node: None, group: None };
    let caller = Arc::new(Caller::new(dialer.clone(), target));
    shared.insert(url.to_owned(), Arc::downgrade(&caller));
    caller
}
