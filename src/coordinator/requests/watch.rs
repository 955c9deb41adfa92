//! Watches at a coordinator: reads the changes of each group from the replica in this process, or
//! else from the leader.
//!
//! Each replica keeps its recent changes in memory, so [`Groups`] can choose whom to ask. A local
//! follower is cheapest, but can't tell whether there are no changes or it only lags behind. So the
//! leader is asked at the same time, and sends its changes only if the follower is late. If the
//! leader no longer has the changes, [`ChangeSource::read_old`] also asks the other members.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sagedb_base::limits::{READ_ATTEMPT_MIN, ROUTE_PAUSE_MAX};
use sagedb_base::small::SmallMap;
use sagedb_protocol::watch::{
    ChangePosition, Filter, Scope, ServedBy, WatchBatch, WatchRequest, WatchedGroup,
};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::GroupId;
use sagedb_types::ring::hash::Token;
use sagedb_types::ring::topology::Epoch;
use sagedb_types::timeouts::distance;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::ring_snapshot::RingSnapshot;
use crate::retry::RequestKind;
use crate::watch::{ChangeSource, ChangesFuture, Followed, Hub, Watch, Watcher};

/// How long the follower in this process may take to apply changes that the leader has. Then the
/// leader sends them.
const FOLLOWER_TIMEOUT: Duration = Duration::from_millis(200);

/// Starts a watch on the groups that may have its keys.
pub(crate) async fn watch(
    hub: &Arc<Hub>,
    dispatcher: &Dispatcher,
    watch: Watch,
    deadline: Deadline,
) -> Result<Watcher, Error> {
    let mut active = dispatcher.ring.active_by(deadline).await?;
    loop {
        // A watch can't start while some of its keys have no owner.
        if watch.filters.iter().all(|filter| active.owner_since(&filter.span()).is_some())
            && let Some(mut groups) = watched(&active)
        {
            // If all filters have the same token, the watch follows only the group that owns it.
            let mut keys = watch.filters.iter().map(Filter::representative);
            let only = keys.next().flatten().filter(|first| {
                keys.all(|key| key.is_some_and(|key| active.token(&key) == active.token(first)))
            });
            groups.retain(|group| only.as_ref().is_none_or(|key| active.owner(key).id == group.id));

            let scope =
                only.map_or(Scope::Ring, |key| Scope::Token(Token::sha256(key.hash_part())));
            let followed = Followed { scope, groups };
            match hub.watch(watch.clone(), followed, deadline).await {
                Err(Error::WrongShard(_)) => {}
                watcher => return watcher,
            }
        }

        active = dispatcher.ring.refresh(&active, ROUTE_PAUSE_MAX, deadline).await?;
    }
}

/// The groups of the ring, once all of them have answered.
fn watched(active: &RingSnapshot) -> Option<Vec<WatchedGroup>> {
    let groups = active.reported()?.into_iter().map(|(group, owned)| WatchedGroup {
        id: group.id,
        name: Arc::clone(&group.name),
        owner_since: owned.owner_since,
        last_ended_move: owned.last_ended_move,
    });
    Some(groups.collect())
}

/// Reads the changes of the ring's groups.
pub(crate) struct Groups {
    dispatcher: Arc<Dispatcher>,
    /// All groups that were watched, including those that have left the ring.
    known: Mutex<SmallMap<GroupId, Arc<GroupView>>>,
}

impl Groups {
    pub(crate) fn new(dispatcher: &Arc<Dispatcher>) -> Self {
        Self { dispatcher: Arc::clone(dispatcher), known: Mutex::default() }
    }

    /// The view of a group, even if the group has left the ring since it was first watched.
    fn view(&self, group: GroupId) -> Result<Arc<GroupView>, Error> {
        let active = self.dispatcher.ring.active()?;
        let mut known = self.known.lock();
        if let Some(view) = active.group(group) {
            known.insert(group, Arc::clone(view));
        }

        let Some(view) = known.get(&group) else {
            // The group may have just joined.
            self.dispatcher.ring.doubt(&active);
            return Err(Error::unavailable(format!("shard {group} is not in the ring")));
        };
        Ok(Arc::clone(view))
    }

    /// Reads from the follower in this process, if there is one. The leader is asked at the same
    /// time, because a follower can't know that there are no changes.
    async fn read_nearest(
        &self,
        group: &GroupView,
        request: WatchRequest,
        deadline: Deadline,
    ) -> Result<WatchBatch, Error> {
        let follower = self.dispatcher.connections.replica(group.id);
        let follower = follower
            .filter(|replica| request.from != ChangePosition::END && replica.follows_closely());
        let Some(follower) = follower else {
            return self.read_leader(group, request, deadline).await;
        };

        // The leader withholds its changes at first, so that they don't cross the network twice. It
        // sends them only if the follower is late.
        let from_leader = async {
            let probe = WatchRequest { served_by: ServedBy::OwnFollower, ..request.clone() };
            let batch = self.read_leader(group, probe, deadline).await?;
            if !batch.is_withheld {
                return Ok(batch);
            }
            tokio::time::sleep(distance::timeout(FOLLOWER_TIMEOUT).min(deadline.left() / 2)).await;
            self.read_leader(group, request.clone(), deadline).await
        };

        let from_follower = tokio::select! {
            biased;
            batch = follower.next_changes(request.clone()) => batch,
            batch = from_leader => return batch,
        };
        match from_follower {
            Ok(batch) => Ok(batch),
            Err(_) => self.read_leader(group, request, deadline).await,
        }
    }

    async fn read_leader(
        &self,
        group: &GroupView,
        request: WatchRequest,
        deadline: Deadline,
    ) -> Result<WatchBatch, Error> {
        self.dispatcher.send(group, &request, deadline).await
    }

    /// Asks the other members if the leader no longer has the changes. A new leader may have fewer
    /// changes than they do.
    async fn read_any_member(
        &self,
        group: &GroupView,
        request: WatchRequest,
        deadline: Deadline,
    ) -> Result<WatchBatch, Error> {
        let from_leader = self.read_nearest(group, request.clone(), deadline).await;
        if !matches!(from_leader, Err(Error::Compacted { .. })) {
            return from_leader;
        }

        let kind = RequestKind::AnyRead;
        let leader = group.leader().map(|leader| leader.url);
        let mut members = group.candidates(kind).members;
        members.retain(|member| Some(&member.url) != leader.as_ref());
        let request = WatchRequest { served_by: ServedBy::Anyone, ..request };

        // The members that are left share the time that is left.
        for (asked, member) in members.iter().enumerate() {
            let left = u32::try_from(members.len() - asked).unwrap_or(u32::MAX);
            let timeout = deadline.left() / left;
            if timeout < READ_ATTEMPT_MIN {
                return Err(Error::unavailable("no time to ask all members of the shard"));
            }

            let deadline = deadline.with_timeout(timeout);
            let is_first = false;
            let result = self.dispatcher.attempt(group, &request, member, deadline, is_first).await;
            // A member that lags behind the position returns nothing.
            if let Ok(Ok(batch)) = result
                && batch.next > request.from
            {
                return Ok(batch);
            }
        }
        from_leader
    }
}

impl ChangeSource for Groups {
    fn read(&self, group: GroupId, request: WatchRequest, deadline: Deadline) -> ChangesFuture<'_> {
        Box::pin(async move { self.read_nearest(&*self.view(group)?, request, deadline).await })
    }

    fn read_old(
        &self,
        group: GroupId,
        request: WatchRequest,
        deadline: Deadline,
    ) -> ChangesFuture<'_> {
        Box::pin(async move { self.read_any_member(&*self.view(group)?, request, deadline).await })
    }

    fn name(&self, group: GroupId) -> Arc<str> {
        match self.view(group) {
            Ok(view) => Arc::clone(&view.name),
            Err(_) => group.to_string().into(),
        }
    }

    fn epoch(&self) -> Epoch {
        self.dispatcher.ring.active().map_or(0, |active| active.topology.epoch)
    }

    fn group_ids(&self) -> Vec<GroupId> {
        let active = self.dispatcher.ring.active();
        active.iter().flat_map(|ring| &ring.groups).map(|group| group.id).collect()
    }

    fn groups(&self) -> Option<Vec<WatchedGroup>> {
        watched(&*self.dispatcher.ring.active().ok()?)
    }
}
