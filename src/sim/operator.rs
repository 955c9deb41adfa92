//! An operator who changes the members of groups: a replica leaves, gets an empty disk and comes
//! back as a new member, or another one has to lead. Groups also leave the ring and join it again.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use sagedb_protocol::command::Action;
use sagedb_protocol::peer::{Identity, Request, Response};
use sagedb_rpc::{Caller, Dialer, RpcTarget};
use sagedb_types::deadline::{Deadline, WireDeadline};
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::http::members::MemberChange;
use sagedb_types::ring::topology::Group;
use tokio::time::{sleep, timeout};

use crate::coordinator::next_topology;
use crate::sim::config::SimConfig;
use crate::sim::net::{self, HostAddr, Net};
use crate::sim::slowness::conditions::Conditions;

/// The longest pause between two changes, in milliseconds.
const PAUSE_MS_MAX: u64 = 6000;
/// How long the operator waits for a replica to leave or to lead, on fast disks and links.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(8);
const TIMEOUT: Duration = Duration::from_secs(1);
/// The pause between two requests for the same change.
const AGAIN: Duration = Duration::from_millis(100);

/// The operator of a run. One change is under way at a time.
pub(in crate::sim) struct SimOperator {
    callers: Vec<Caller>,
    /// The replicas of each group.
    groups: Vec<Range<HostAddr>>,
    /// Whether replicas leave. They are killed then, which is no planned event.
    removes_replicas: bool,
    /// A replica that has left and needs an empty disk.
    left: Mutex<Option<HostAddr>>,
    /// The group that the operator changes. No disk of it may be lost meanwhile, because what is
    /// left might not be a majority.
    pub(in crate::sim) changes: Mutex<Option<usize>>,
    /// Whether the operator starts no further changes.
    pub(in crate::sim) is_done: AtomicBool,
    /// Whether its last change is complete, and all replicas are members again.
    pub(in crate::sim) has_ended: AtomicBool,
    timeout: Duration,
    change_timeout: Duration,
}

impl SimOperator {
    /// An operator at `addr` for groups of these sizes.
    pub(in crate::sim) fn new(
        net: &Net,
        addr: HostAddr,
        sizes: &[usize],
        config: SimConfig,
        conditions: &Conditions,
    ) -> Arc<Self> {
        let connect = Arc::new(net::From { net: net.clone(), addr });
        let dialer = Dialer::over(connect, None);

        let mut groups = Vec::new();
        for size in sizes {
            let first = groups.last().map_or(0, |before: &Range<HostAddr>| before.end);
            groups.push(first..first + size);
        }

        let replicas = groups.last().map_or(0, |last| last.end);
        let target = |addr| RpcTarget { url: net::url(addr), node: None, group: None };
        let callers = (0..replicas).map(|addr| Caller::new(dialer.clone(), target(addr)));
        let commit = Duration::from_millis(conditions.commit_ms());
        let transfer = Duration::from_millis(conditions.transfer_ms());

        Arc::new(Self {
            callers: callers.collect(),
            groups,
            removes_replicas: !config.is_planned,
            left: Mutex::default(),
            changes: Mutex::default(),
            is_done: AtomicBool::new(false),
            has_ended: AtomicBool::new(false),
            timeout: TIMEOUT + 3 * commit,
            change_timeout: CHANGE_TIMEOUT + 8 * commit + 2 * transfer,
        })
    }

    /// The replica that needs an empty disk, if there is one.
    pub(in crate::sim) fn take_left(&self) -> Option<HostAddr> {
        self.left.lock().take()
    }

    /// Changes one group after the other.
    pub(in crate::sim) async fn work(self: Arc<Self>) {
        loop {
            sleep(Duration::from_millis(500 + host::random() % PAUSE_MS_MAX)).await;
            if self.is_done.load(Ordering::SeqCst) {
                self.look_again().await;
                return self.has_ended.store(true, Ordering::SeqCst);
            }

            let number = usize::try_from(host::random()).unwrap_or_default() % self.groups.len();
            let group = self.groups[number].clone();
            if self.groups.len() > 1 && host::random().is_multiple_of(3) {
                self.change_ring(&group).await;
                continue;
            }

            let at = usize::try_from(host::random()).unwrap_or_default() % group.len();
            let replica = group.start + at;
            let url = net::url(group.start + at);
            if group.len() == 1 || !self.removes_replicas || host::random().is_multiple_of(3) {
                let lead = MemberChange::Lead(url);
                drop(timeout(self.change_timeout, self.complete(&group, &lead)).await);
                continue;
            }

            // Remove the replica from its group, and add it again with an empty disk.
            *self.changes.lock() = Some(number);
            let voters = |add, remove| MemberChange::Voters { add, remove, force: true };
            let leave = voters(None, Some(url.clone()));
            let join = voters(Some(url), None);
            let mut left =
                timeout(self.change_timeout, self.complete(&group, &leave)).await == Ok(true);

            loop {
                if left {
                    *self.left.lock() = Some(replica);
                    while self.left.lock().is_some() {
                        sleep(AGAIN).await;
                    }
                }
                left = match timeout(2 * self.change_timeout, self.complete(&group, &join)).await {
                    Ok(true) => break,
                    // It has left after all.
                    Ok(false) => true,
                    // A replica with corrupt data waits for its operator if it has left.
                    Err(_) => {
                        timeout(self.change_timeout, self.complete(&group, &leave)).await
                            == Ok(true)
                    }
                };
            }
            *self.changes.lock() = None;
        }
    }

    /// Adds all replicas that are not members. A request to remove one that got no answer may have
    /// taken effect much later, after the replica had been added again.
    async fn look_again(&self) {
        for group in &self.groups {
            for replica in group.clone() {
                let add = Some(net::url(replica));
                let join = MemberChange::Voters { add, remove: None, force: true };
                if !self.complete(group, &join).await {
                    *self.left.lock() = Some(replica);
                    while self.left.lock().is_some() {
                        sleep(AGAIN).await;
                    }
                    self.complete(group, &join).await;
                }
            }
        }
    }

    /// Lets a group leave the ring, or come back. Does nothing if a replica does not answer.
    async fn change_ring(&self, group: &Range<HostAddr>) {
        let asked = self.callers.iter().map(async |caller| {
            match caller.call(&Request::Identify, Deadline::after(self.timeout)).await {
                Ok(Response::Identity(identity)) => Some(*identity),
                _ => None,
            }
        });
        let answers = join_all(asked).await;

        let claims = answers.iter().flatten().filter(|it| it.confirmed);
        let topologies = claims.filter_map(|it| Some(&it.claim.as_ref()?.topology));
        let Some(topology) = topologies.max_by_key(|it| it.epoch) else { return };
        let replica = answers[group.clone()].iter().flatten().find(|it| it.leader.is_some());
        let Some(Identity { group: Some(id), name: Some(name), members, .. }) = replica else {
            return;
        };

        let mut groups = topology.groups.clone();
        if let Some(group) = groups.iter_mut().find(|group| group.id == *id) {
            group.leaving = !group.leaving;
        } else {
            let urls = members.iter().map(|member| member.url.clone()).collect();
            groups.push(Group { id: *id, name: name.clone(), urls, leaving: false });
        }
        let Ok(next) = next_topology(topology, groups) else { return };

        let action = Action::ChangeRing(Box::new(next));
        for (caller, answer) in self.callers.iter().zip(&answers) {
            if answer.as_ref().is_some_and(|it| it.group == Some(topology.home)) {
                let request = Request::Propose {
                    action: action.clone(),
                    deadline: WireDeadline { left_ms: 500, slides: false },
                };
                drop(caller.call(&request, Deadline::after(self.timeout)).await);
            }
        }
    }

    /// Repeats a change until it is complete, or returns `false` if it is refused.
    async fn complete(&self, group: &Range<HostAddr>, change: &MemberChange) -> bool {
        let mut ask = group.start;
        loop {
            let request = Request::ChangeMembers(change.clone());
            let leader = match self.callers[ask].call(&request, Deadline::after(self.timeout)).await
            {
                Ok(Response::MembersChanged(Ok(None))) => return true,
                Ok(Response::MembersChanged(Ok(Some(_waiting)))) => Some(ask),
                Ok(Response::MembersChanged(Err(Error::ChangeRefused { reason })))
                    if reason.contains("has data") =>
                {
                    return false;
                }
                Ok(Response::MembersChanged(Err(Error::NotLeader { leader: Some(leader) }))) => {
                    group.clone().find(|addr| net::url(*addr) == leader.url)
                }
                _ => None,
            };

            let next = if ask + 1 < group.end { ask + 1 } else { group.start };
            ask = leader.unwrap_or(next);
            sleep(AGAIN).await;
        }
    }
}
