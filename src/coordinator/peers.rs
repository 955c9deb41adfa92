//! Connections to the members of groups. [`Peers`] is all that the coordinator needs of the
//! network; tests implement it without one.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;

use parking_lot::Mutex;
use sagedb_base::limits::{GROUPS_MAX, MEMBERS_MAX};
use sagedb_protocol::peer::{Lane, Request, Response};
use sagedb_rpc::{
    CallError, Caller, Dialer, FrameReceiver, FrameSender, RpcTarget, Service, check_clients,
    within,
};
use sagedb_types::deadline::Deadline;
use sagedb_types::ids::GroupId;

use crate::raft::Replica;

/// The maximum number of connections. Each member has one for requests, one for proposals, and one
/// for discovery.
const CONNECTIONS_MAX: usize = 3 * GROUPS_MAX * MEMBERS_MAX;

/// How a coordinator reaches the members of groups.
pub(crate) trait Peers: Send + Sync + 'static {
    /// Sends `request` at most once, and returns by `deadline`.
    fn call(
        &self,
        target: &RpcTarget,
        request: &Request,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Response, CallError>> + Send;

    /// Opens a stream to a member, as for a backup or a move.
    fn open(
        &self,
        target: &RpcTarget,
        lane: Lane,
        deadline: Deadline,
    ) -> impl Future<Output = Result<(FrameSender, FrameReceiver), CallError>> + Send;

    /// Starts to connect, so that a later call need not wait for that.
    fn connect(&self, _target: &RpcTarget) {}

    /// Closes the connections to all other targets.
    fn keep(&self, targets: &BTreeSet<RpcTarget>);

    /// Whether the replica at this URL is in this process.
    fn is_here(&self, _url: &str) -> bool {
        false
    }

    /// The replica at this URL, if it is in this process and open.
    fn replica_at(&self, _url: &str) -> Option<Replica> {
        None
    }

    /// This process's replica of a group, if it has one.
    fn replica(&self, _group: GroupId) -> Option<Replica> {
        None
    }
}

/// A replica in this process, or why it can't serve.
pub(crate) type LocalReplica = Arc<Mutex<Result<Replica, String>>>;

/// Connections over rpc, opened when they are first used. Replicas in this process need none.
pub(crate) struct PeerConnections {
    dialer: Dialer,
    callers: Mutex<BTreeMap<RpcTarget, Caller>>,
    /// The replicas in this process, by URL.
    local: BTreeMap<String, LocalReplica>,
}

impl PeerConnections {
    pub(super) fn new(dialer: Dialer, local: BTreeMap<String, LocalReplica>) -> Self {
        Self { dialer, callers: Mutex::default(), local }
    }

    /// The replica at a target, if it is in this process and open.
    fn local(&self, target: &RpcTarget) -> Option<Replica> {
        let replica = self.replica_at(&target.url)?;
        let is_target = target.node.is_none_or(|node| node == replica.group.me.node)
            && (target.group.is_none() || target.group == replica.group.id());
        if is_target { Some(replica) } else { None }
    }

    /// The connection to a target; `None` if a new one would exceed [`CONNECTIONS_MAX`].
    fn caller(&self, target: &RpcTarget) -> Option<Caller> {
        let mut callers = self.callers.lock();
        if !callers.contains_key(target) && callers.len() < CONNECTIONS_MAX {
            callers.insert(target.clone(), Caller::new(self.dialer.clone(), target.clone()));
        }
        callers.get(target).cloned()
    }
}

impl Peers for PeerConnections {
    async fn call(
        &self,
        target: &RpcTarget,
        request: &Request,
        deadline: Deadline,
    ) -> Result<Response, CallError> {
        if let Some(replica) = self.local(target) {
            check_clients(request, deadline).await?;

            // Boxed, because most calls go to other processes, and their futures would be as large.
            let reply = Box::pin(Service::call(&replica, None, request.clone()));
            let reply = within(deadline, reply).await;
            return reply
                .map_err(|_late| CallError::Late(format!("no reply from {} in time", target.url)));
        }

        match self.caller(target) {
            Some(caller) => caller.call(request, deadline).await,
            None => Err(CallError::Overloaded(target.url.clone())),
        }
    }

    async fn open(
        &self,
        target: &RpcTarget,
        lane: Lane,
        deadline: Deadline,
    ) -> Result<(FrameSender, FrameReceiver), CallError> {
        self.dialer.open(target, lane, deadline).await
    }

    fn connect(&self, target: &RpcTarget) {
        if !self.is_here(&target.url)
            && let Some(caller) = self.caller(target)
        {
            caller.connect();
        }
    }

    fn keep(&self, targets: &BTreeSet<RpcTarget>) {
        self.callers.lock().retain(|target, _| targets.contains(target));
    }

    fn is_here(&self, url: &str) -> bool {
        self.local.contains_key(url)
    }

    fn replica_at(&self, url: &str) -> Option<Replica> {
        self.local.get(url)?.lock().clone().ok()
    }

    fn replica(&self, group: GroupId) -> Option<Replica> {
        for local in self.local.values() {
            if let Ok(replica) = &*local.lock()
                && replica.group.id() == Some(group)
            {
                return Some(replica.clone());
            }
        }
        None
    }
}
