//! Connections to the members of groups. They are all that the coordinator needs of the network.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use sagedb_base::limits::{GROUPS_MAX, MEMBERS_MAX};
use sagedb_base::runtime::boxed_in_place;
use sagedb_protocol::peer::{Lane, Request, Response};
use sagedb_rpc::{
    CallError, Caller, Dialer, FrameReceiver, FrameSender, RpcTarget, Service, check_clients,
    within,
};
use sagedb_types::deadline::Deadline;
use sagedb_types::ids::GroupId;

#[cfg(test)]
use crate::coordinator::tests::fake::Net;
use crate::raft::Replica;

/// The maximum number of connections. Each member has one for requests, one for proposals, and one
/// for discovery.
const CONNECTIONS_MAX: usize = 3 * GROUPS_MAX * MEMBERS_MAX;

/// A replica in this process, or why it can't serve.
pub(crate) type LocalReplica = Arc<Mutex<Result<Replica, String>>>;

/// Connections over rpc, opened when they are first used. Replicas in this process need none.
pub(super) struct Connections {
    dialer: Dialer,
    callers: Mutex<BTreeMap<RpcTarget, Caller>>,
    /// The replicas in this process, by URL.
    local: BTreeMap<String, LocalReplica>,
    /// Groups without a network, which answer all calls in a unit test.
    #[cfg(test)]
    pub(super) fake: Option<Net>,
}

impl Connections {
    pub(super) fn new(dialer: Dialer, local: BTreeMap<String, LocalReplica>) -> Self {
        Self {
            dialer,
            callers: Mutex::default(),
            local,
            #[cfg(test)]
            fake: None,
        }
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

    /// Sends `request` at most once, and returns by `deadline`.
    pub(super) async fn call(
        &self,
        target: &RpcTarget,
        request: &Request,
        deadline: Deadline,
    ) -> Result<Response, CallError> {
        #[cfg(test)]
        if let Some(fake) = &self.fake {
            return Box::pin(fake.call(target, request, deadline)).await;
        }

        if let Some(replica) = self.local(target) {
            check_clients(request, deadline).await?;

            // Boxed, because most calls go to other processes, and their futures would be as large.
            let reply = boxed_in_place(|| Service::call(&replica, None, request.clone()));

            // Each wait of a write ends at the deadline in its request, so it needs no other timer.
            if matches!(request, Request::Kv { request, .. } if request.is_write()) {
                return Ok(reply.await);
            }
            let reply = within(deadline, reply).await;
            return reply
                .map_err(|_late| CallError::Late(format!("no reply from {} in time", target.url)));
        }

        match self.caller(target) {
            Some(caller) => caller.call(request, deadline).await,
            None => Err(CallError::Overloaded(target.url.clone())),
        }
    }

    /// Opens a stream to a member, as for a backup or a move.
    pub(super) async fn open(
        &self,
        target: &RpcTarget,
        lane: Lane,
        deadline: Deadline,
    ) -> Result<(FrameSender, FrameReceiver), CallError> {
        self.dialer.open(target, lane, deadline).await
    }

    /// Starts to connect, so that a later call need not wait for that.
    pub(super) fn connect(&self, target: &RpcTarget) {
        if !self.is_here(&target.url)
            && let Some(caller) = self.caller(target)
        {
            caller.connect();
        }
    }

    /// Closes the connections to all other targets.
    pub(super) fn keep(&self, targets: &BTreeSet<RpcTarget>) {
        self.callers.lock().retain(|target, _| targets.contains(target));
    }

    /// Whether the replica at this URL is in this process.
    pub(super) fn is_here(&self, url: &str) -> bool {
        self.local.contains_key(url)
    }

    /// The replica at this URL, if it is in this process and open.
    pub(super) fn replica_at(&self, url: &str) -> Option<Replica> {
        self.local.get(url)?.lock().clone().ok()
    }

    /// This process's replica of a group, if it has one.
    pub(super) fn replica(&self, group: GroupId) -> Option<Replica> {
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
