//! Calls to the other nodes, which make all main ports one server. [`service`](super::service)
//! answers them, and `docs/decisions/redis.md` has the reasons.
//!
//! - `PUBSUB` and `CLIENT` [ask](OtherNodes::ask) every node.
//! - `PUBLISH` and scripts can't wait. For them, a task for each node pushes the changes of this
//!   node's [`Summary`]. A cluster without subscribers sends nothing.
//!
//! **A slow reply is not a dead node.** While a command waits, it probes the node. Only a node that
//! fails a probe is left out. Later commands skip that node at once, and its task probes it until
//! it responds again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::join_all;
use keyspace::redis::error::CommandError;
use parking_lot::Mutex;
use sagedb_base::limits::REPLY_BYTES_MAX;
use sagedb_base::runtime::{self, next_tick};
use sagedb_protocol::peer::clients::{ClientsCall, ClientsReply, ClientsRequest};
use sagedb_protocol::peer::{Request, Response};
use sagedb_rpc::{CallError, Caller, Dialer, RpcTarget};
use sagedb_types::codec;
use sagedb_types::deadline::Deadline;
use sagedb_types::host;
use sagedb_types::ids::ClusterId;
use sagedb_types::kv::statistics::ClusterNode;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::coordinator::Coordinator;
use crate::resp::pubsub::{HEARTBEAT_INTERVAL, SharedSummary, Summary, SummaryCopies};

/// The path below which a node accepts these calls.
pub(crate) const PATH_CLIENTS: &str = "/clients";

/// How long a command waits for a node before each probe.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// With [`PROBE_INTERVAL`], this is less than the second by which a dead node may delay a reply.
const PROBE_TIMEOUT: Duration = Duration::from_millis(750);
/// The shortest time between two attempts to connect to a node.
const REDIAL_INTERVAL: Duration = Duration::from_millis(20);
/// The most commands that collect lists at a time. Each may get [`REPLY_BYTES_MAX`].
const LISTINGS_MAX: usize = 8;
/// The largest request, and the largest that doesn't count as a listing, in bytes.
const REQUEST_BYTES_MAX: usize = 8 * 1024 * 1024;
const SMALL_REQUEST_BYTES: usize = 8 * 1024;
/// With more other nodes, a node saves connections and updates.
const SMALL_CLUSTER_OTHER_NODES: usize = 8;
/// In a larger cluster, the pause after each update of a summary.
const UPDATE_PAUSE: Duration = Duration::from_millis(50);

/// The other nodes of the cluster, as a main port sees them.
pub(super) struct OtherNodes {
    /// The URL of this node.
    pub(super) url: String,
    pub(super) summary: SharedSummary,
    pub(super) copies: Arc<SummaryCopies>,
    dialer: Dialer,
    /// Each node by its URL, with its task.
    known: Mutex<BTreeMap<String, RunningNode>>,
    listings: Semaphore,
}

type RunningNode = (Arc<OtherNode>, AbortOnDropHandle<()>);

/// What the other nodes have replied.
#[derive(Default)]
pub(super) struct Gathered {
    pub(super) replies: Vec<ClientsReply>,
    /// A node that has not replied, but may have clients.
    pub(super) silent: Option<String>,
}

/// Another node.
struct OtherNode {
    url: String,
    own_url: String,
    cluster: ClusterId,
    caller: Caller,
    redialed: Mutex<Instant>,
    /// Whether the last probe has found it [`NoReply::Silent`].
    is_silent: AtomicBool,
    is_in_large_cluster: AtomicBool,
    /// Makes its task send a heartbeat.
    heartbeat: Notify,
}

/// Why a node has not replied.
enum NoReply {
    /// No process listens at its port, so it has no clients.
    Stopped,
    /// It may be frozen or partitioned.
    Silent,
    /// It responds to probes, but the call has failed.
    Failed(CallError),
}

impl Gathered {
    /// The number of clients or scripts that are known to be affected.
    pub(super) fn affected(&self) -> usize {
        let counts = self.replies.iter().map(|reply| match reply {
            ClientsReply::Affected(count) => *count,
            _ => 0,
        });
        counts.fold(0, usize::saturating_add)
    }
}

impl OtherNodes {
    pub(super) fn new(url: String, dialer: Dialer, max_memory: Option<u64>) -> Self {
        Self {
            url,
            summary: SharedSummary::new(Summary::new(host::random())),
            copies: Arc::new(SummaryCopies::within(max_memory)),
            dialer,
            known: Mutex::default(),
            listings: Semaphore::new(LISTINGS_MAX),
        }
    }

    /// Sends a request to all other nodes.
    ///
    /// # Errors
    /// If the reply of a node that is up would be missing.
    pub(super) async fn ask(
        &self,
        kv: &Coordinator,
        request: &ClientsRequest,
        deadline: Deadline,
    ) -> Result<Gathered, CommandError> {
        let Some(nodes) = self.refresh(kv) else {
            return Ok(Gathered { replies: Vec::new(), silent: Some("the cluster".into()) });
        };

        // All users share the connections to the other nodes.
        let bytes = codec::encode(request).len();
        if bytes > REQUEST_BYTES_MAX {
            let max = REQUEST_BYTES_MAX >> 20;
            return Err(CommandError::error(format!(
                "the arguments exceed {max} MiB; split the command"
            )));
        }
        let is_large = request.is_listing() || bytes > SMALL_REQUEST_BYTES;
        let _permit = if is_large { self.listings.acquire().await.ok() } else { None };
        let bytes_max = REPLY_BYTES_MAX / nodes.len().max(1);
        let calls: Vec<_> =
            nodes.iter().map(|node| node.ask(request, bytes_max, deadline)).collect();
        let results = join_all(calls).await;

        let mut gathered = Gathered::default();
        for (node, result) in nodes.iter().zip(results) {
            match result {
                Ok(ClientsReply::Refused(text)) => return Err(CommandError::Refused(text)),
                Ok(reply) => gathered.replies.push(reply),
                Err(NoReply::Stopped) => {}
                Err(NoReply::Silent) => gathered.silent = Some(node.url.clone()),
                Err(NoReply::Failed(error)) => {
                    return Err(CommandError::error(format!(
                        "no reply from {}: {error}",
                        node.url
                    )));
                }
            }
        }
        Ok(gathered)
    }

    /// Records a call from a node, so that commands stop skipping it before its next probe.
    pub(super) fn record_call_from(&self, url: &str) {
        if let Some((node, _)) = self.known.lock().get(url) {
            node.is_silent.store(false, Relaxed);
        }
    }

    /// Follows the members of the cluster, and triggers heartbeats. Never returns.
    pub(super) async fn maintain(&self, kv: &Coordinator, has_clients: impl Fn() -> bool) {
        loop {
            let has_subscribers = !self.summary.borrow().is_empty();
            for node in self.refresh(kv).unwrap_or_default() {
                let is_suspect = node.is_silent.load(Relaxed) || self.copies.is_overdue(&node.url);
                if has_subscribers || is_suspect {
                    node.heartbeat.notify_one();
                }

                // Between regions, connecting takes longer than a command waits.
                if !node.is_in_large_cluster.load(Relaxed) || has_clients() {
                    node.caller.connect();
                }
            }

            self.copies.drop_unused();
            next_tick(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Updates and returns the other nodes; `None` while the ring is unknown.
    fn refresh(&self, kv: &Coordinator) -> Option<Vec<Arc<OtherNode>>> {
        let cluster = kv.cluster_id()?;
        let mut nodes = kv.nodes();
        nodes.retain(|node| node.url != self.url);

        let mut known = self.known.lock();
        let mut old = std::mem::take(&mut *known);
        let is_large = nodes.len() > SMALL_CLUSTER_OTHER_NODES;
        for ClusterNode { url, .. } in nodes {
            let kept = old.remove(&url).filter(|(node, _)| node.cluster == cluster);
            let (node, task) = kept.unwrap_or_else(|| self.start(&url, cluster));
            node.is_in_large_cluster.store(is_large, Relaxed);
            known.insert(url, (node, task));
        }
        Some(known.values().map(|(node, _)| Arc::clone(node)).collect())
    }

    fn start(&self, url: &str, cluster: ClusterId) -> RunningNode {
        let target = RpcTarget { url: format!("{url}{PATH_CLIENTS}"), node: None, group: None };
        let node = Arc::new(OtherNode {
            url: url.to_owned(),
            own_url: self.url.clone(),
            cluster,
            caller: Caller::new(self.dialer.clone(), target),
            redialed: Mutex::new(Instant::now()),
            is_silent: false.into(),
            is_in_large_cluster: false.into(),
            heartbeat: Notify::new(),
        });

        let task = Arc::clone(&node).push(self.summary.subscribe(), Arc::clone(&self.copies));
        (node, AbortOnDropHandle::new(runtime::spawn(task)))
    }
}

impl OtherNode {
    /// Keeps the node's copy of this node's summary up to date. One update is in flight at a time,
    /// so a burst of changes shares few updates.
    async fn push(
        self: Arc<Self>,
        mut summary: watch::Receiver<Summary>,
        copies: Arc<SummaryCopies>,
    ) {
        let mut acknowledged = 0;
        let mut has_failed = false;
        loop {
            let is_current = summary.borrow_and_update().version() <= acknowledged;
            if is_current || has_failed {
                tokio::select! {
                    biased;
                    () = self.heartbeat.notified() => {}
                    Ok(()) = summary.changed(), if !has_failed => {}
                }
            }

            let update = summary.borrow().update(acknowledged);
            let has_more = update.upto < summary.borrow().version();
            if let Ok(ClientsReply::Version(version)) =
                self.probe_with(ClientsRequest::Summary(update)).await
            {
                acknowledged = version;
                has_failed = false;
            } else {
                copies.expire_if_overdue(&self.url);
                has_failed = true;
            }

            if self.is_in_large_cluster.load(Relaxed) && !has_more {
                sleep(UPDATE_PAUSE).await;
            }
        }
    }

    /// Sends a client's request, and waits for as long as the node responds to probes.
    async fn ask(
        &self,
        request: &ClientsRequest,
        reply_bytes_max: usize,
        deadline: Deadline,
    ) -> Result<ClientsReply, NoReply> {
        if self.is_silent.load(Relaxed) {
            return Err(NoReply::Silent);
        }

        // A frozen node would execute the request when it wakes up, on the clients of that time.
        if !request.is_repeatable() {
            self.probe_with(ClientsRequest::Probe).await?;
        }

        let calling = async {
            let mut result = self.call(request.clone(), reply_bytes_max, deadline).await;
            if result.is_err() {
                // If the node responds, only its connection was broken.
                self.probe_with(ClientsRequest::Probe).await?;
                if request.is_repeatable() {
                    result = self.call(request.clone(), reply_bytes_max, deadline).await;
                }
            }
            result.map_err(NoReply::Failed)
        };
        tokio::select! {
            biased;
            result = calling => result,
            reason = self.until_down() => Err(reason),
        }
    }

    async fn until_down(&self) -> NoReply {
        loop {
            sleep(PROBE_INTERVAL).await;
            if let Err(reason) = self.probe_with(ClientsRequest::Probe).await {
                return reason;
            }
        }
    }

    /// Sends a request that a healthy node answers at once, and records whether it has.
    async fn probe_with(&self, request: ClientsRequest) -> Result<ClientsReply, NoReply> {
        let deadline = Deadline::sliding(PROBE_TIMEOUT);
        let mut result = self.call(request.clone(), 0, deadline).await;
        if let Err(CallError::Lost(_)) = result {
            // Only a new connection shows whether the process still runs.
            self.caller.retry_now();
            result = self.call(request, 0, deadline).await;
        }

        let result = result.map_err(|error| match error {
            CallError::Overloaded(_) => NoReply::Failed(error),
            _ if error.is_connection_refused() => NoReply::Stopped,
            _ => NoReply::Silent,
        });
        let is_silent = matches!(result, Err(NoReply::Silent));
        let was_silent = self.is_silent.swap(is_silent, Relaxed);
        if is_silent && !was_silent {
            self.heartbeat.notify_one();
        }
        result
    }

    async fn call(
        &self,
        request: ClientsRequest,
        reply_bytes_max: usize,
        deadline: Deadline,
    ) -> Result<ClientsReply, CallError> {
        self.shorten_backoff();
        let call = ClientsCall {
            cluster: self.cluster,
            from: self.own_url.clone(),
            to: self.url.clone(),
            reply_bytes_max,
            request,
        };

        match self.caller.call(&Request::Clients(Box::new(call)), deadline).await? {
            Response::Clients(reply) => Ok(reply),
            Response::NotReady(reason) => Err(CallError::NotSent(reason)),
            _ => Err(CallError::Lost("the reply is of the wrong kind".into())),
        }
    }

    /// The usual backoff would hide the clients of a restarted node for up to a second.
    fn shorten_backoff(&self) {
        let mut redialed = self.redialed.lock();
        if redialed.elapsed() >= REDIAL_INTERVAL {
            *redialed = Instant::now();
            self.caller.retry_now();
        }
    }
}
