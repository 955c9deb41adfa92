//! Reads and changes the users in the groups. [`crate::users`] has the design.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio_util::task::AbortOnDropHandle;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::peers::Peers;
use crate::coordinator::ring_snapshot::RingSnapshot;
use crate::documents::Document;
use crate::limits::ROUTE_PAUSE_MAX;
use crate::protocol::command::{Action, Outcome, Refusal};
use crate::retry::RequestKind;
use crate::retry::call::ReadUsers;
use crate::rpc::distance;
use crate::types::deadline::Deadline;
use crate::types::error::Error;
use crate::types::kv::consistency::Consistency;

/// How long a change waits for the other groups. [`UserRepair`] updates those that are late.
const COPY_TIMEOUT: Duration = Duration::from_millis(500);

/// Reads from a group that has the newest known users. A node prefers its own groups, so that no
/// group is polled by all nodes of a large cluster.
pub(in crate::coordinator) async fn read<P: Peers>(
    dispatcher: &Dispatcher<P>,
    call: ReadUsers,
    deadline: Deadline,
) -> Result<Option<Document>, Error> {
    let ring = dispatcher.ring.active_by(deadline).await?;
    let rank = |group: &&Arc<GroupView>| {
        let is_up = (group.leader().is_some(), group.unreachable().len() < group.members().len());
        let is_own = dispatcher.peers.replica(group.id).is_some();
        let version = group.users_version().max(call.known);
        (is_up, version, !group.is_doubtful(), is_own, group.id == ring.topology.home)
    };
    let group = ring.groups.iter().max_by_key(rank);
    let users = dispatcher.send(group.ok_or_else(no_group)?, &call, deadline).await?;
    // A group without a leader may have a later change. A starting node must not miss it.
    let known = users.as_ref().map_or(call.known, |users| users.version);
    let later = ring.groups.iter().filter(|group| group.users_version() > known);
    let Some(later) = later.max_by_key(|group| group.users_version()) else { return Ok(users) };
    let stale = ReadUsers { known, consistency: Consistency::Stale };
    match dispatcher.send(later, &stale, deadline).await {
        Ok(Some(users)) => Ok(Some(users)),
        _ if call.known > 0 => Ok(users),
        _ => Err(Error::unavailable("no available shard has the newest users")),
    }
}

/// See [`UserStore::write_users`](crate::users::UserStore::write_users).
pub(in crate::coordinator) async fn write<P: Peers>(
    dispatcher: &Dispatcher<P>,
    users: Document,
    deadline: Deadline,
) -> Result<Option<Document>, Error> {
    let mut ring = dispatcher.ring.active_by(deadline).await?;
    let conflict = ReadUsers { known: users.version - 1, consistency: Consistency::Linearizable };
    loop {
        // A former home group may have a change that its successor lacks. It stays in the ring
        // until that is repaired.
        let leaving = ring.topology.groups.iter().filter(|group| group.leaving);
        let leaving: Vec<_> = leaving.filter_map(|group| ring.group(group.id)).collect();
        for group in leaving {
            if let Some(current) = dispatcher.send(group, &conflict, deadline).await? {
                return Ok(Some(current));
            }
        }
        let home = ring.group(ring.topology.home).ok_or_else(no_group)?;
        let change = || Action::ChangeUsers(users.clone());
        match dispatcher.propose(home, RequestKind::Write, &change, deadline).await?.1 {
            Outcome::Done => {
                let others = ring.groups.iter().filter(|group| group.id != home.id);
                copy(dispatcher, &users, others.cloned().collect()).await;
                return Ok(None);
            }
            Outcome::Refused(Refusal::NotHome) => {}
            _ => {
                // Otherwise this is a new home group, which lacks the last change so far.
                if let Some(current) = dispatcher.send(home, &conflict, deadline).await? {
                    return Ok(Some(current));
                }
            }
        }
        ring = dispatcher.ring.refreshed(&ring, ROUTE_PAUSE_MAX, deadline).await?;
    }
}

async fn copy<P: Peers>(dispatcher: &Dispatcher<P>, users: &Document, to: Vec<Arc<GroupView>>) {
    let deadline = Deadline::after(distance::timeout(COPY_TIMEOUT));
    let action = || Action::CopyUsers(users.clone());
    let kind = RequestKind::IdempotentWrite;
    join_all(to.iter().map(|group| dispatcher.propose(group, kind, &action, deadline))).await;
}

fn no_group() -> Error {
    Error::unavailable("the ring has no home shard")
}

/// Anti-entropy: copies the newest users to the groups that were down, or are new.
#[derive(Default)]
pub(in crate::coordinator) struct UserRepair(Option<AbortOnDropHandle<()>>);

impl UserRepair {
    /// Returns whether all groups with a leader have the same users.
    pub(in crate::coordinator) fn advance<P: Peers>(
        &mut self,
        dispatcher: &Arc<Dispatcher<P>>,
        ring: &RingSnapshot,
    ) -> bool {
        let led = || ring.groups.iter().filter(|group| group.leader().is_some());
        let Some(newest) = led().max_by_key(|group| group.users_version()).cloned() else {
            return true;
        };
        let behind = led().filter(|group| group.users_version() < newest.users_version());
        let behind: Vec<_> = behind.cloned().collect();
        if behind.is_empty() {
            return true;
        }
        if self.0.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            let task = repair(Arc::clone(dispatcher), newest, behind);
            self.0 = Some(AbortOnDropHandle::new(tokio::spawn(task)));
        }
        false
    }
}

async fn repair<P: Peers>(
    dispatcher: Arc<Dispatcher<P>>,
    newest: Arc<GroupView>,
    behind: Vec<Arc<GroupView>>,
) {
    let read = async |group: &GroupView, known| {
        let call = ReadUsers { known, consistency: Consistency::Linearizable };
        dispatcher.send(group, &call, Deadline::after(distance::timeout(COPY_TIMEOUT))).await
    };
    let Ok(Some(users)) = read(&newest, 0).await else { return };
    for group in behind {
        // Usually only its last report is old.
        if let Ok(None) = read(&group, users.version - 1).await {
            copy(&dispatcher, &users, vec![Arc::clone(&group)]).await;
        }
        group.doubt();
    }
}
