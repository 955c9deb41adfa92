//! The watchers of one process. The process follows each group once and fans its changes out.
//!
//! ```text
//!   group A    group B         a Source reads their changes
//!      │          │
//!   ┌──▼───┐   ┌──▼───┐        Tail: the newest changes of a group, and who watches which keys.
//!   │ tail │   │ tail │        One task follows the group while it has watchers.
//!   └─┬──┬─┘   └──┬─┬─┘
//!     │  └────┐   │ └─────┐    Watcher: one client's position in each group. It reads from the
//!  watcher  watcher  watcher   tails when its client is ready.
//! ```
//!
//! A tail requests only the changes in which its watchers have an [`Interest`].
//!
//! A watcher has no queue, only positions. So a slow client takes no memory, and can always resume
//! from its position. A watcher that has fallen behind a tail reads from the group until it has
//! caught up; the memory for that is limited for all watchers together. If the group no longer has
//! the changes either, the watch ends with [`Error::Compacted`].
//!
//! A watcher gets every change of its keys once, in the order of the group's log, even if leaders
//! change. Changes of different groups have no order. If a group does not answer for
//! [`WATCH_SILENCE_MAX`], its watchers end, because a client could not distinguish that silence
//! from an absence of changes.
//!
//! **Keys that move** to another group take their watchers along, because the logs of both groups
//! record the move (see [`KeysMoved`](sagedb_protocol::watch::KeysMoved)):
//!
//! - A watcher of one key follows one group. When the key departs, the watcher continues in the log
//!   of the target.
//! - A watcher of many keys follows all groups. When keys arrive, it first reads all changes that
//!   the source has of them. When keys depart to a new group, the watcher follows that group, too.
//!   A [`lookahead`] finds where to begin. The watcher follows a group that leaves the ring until
//!   the group's last event.
//!
//! [`watcher`] has an example. Published [`messages`] have a reader of their own.

mod interest;
mod lookahead;
mod messages;
mod tail;
mod watcher;

#[cfg(test)]
mod tests;

use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;
use parking_lot::Mutex;
use sagedb_base::knobs;
use sagedb_base::limits::{
    WATCH_CATCH_UP_BYTES_MAX, WATCH_CATCH_UPS_MAX, WATCH_SILENCE_MAX, WATCH_STEP_BYTES,
    memory_share,
};
use sagedb_base::small::SmallMap;
use sagedb_protocol::selection::Selection;
use sagedb_protocol::watch::{
    Change, ChangePosition, Filter, Resume, Scope, ServedBy, Since, WatchBatch, WatchRequest,
    WatchedGroup,
};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::scan::Span;
use sagedb_types::ring::topology::{Epoch, WrongShard};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::watch::tail::{Tail, matches};

pub use crate::watch::interest::{Channels, Interest};
pub use crate::watch::messages::{MessageFeed, MessageSink};
pub(crate) use crate::watch::watcher::Notification;
pub use crate::watch::watcher::Watcher;

/// A client's watch.
#[derive(Clone, Debug)]
pub struct Watch {
    /// The watched keys: those of any of these.
    pub filters: Vec<Filter>,
    /// What the client needs of their changes.
    pub interest: Interest,
    /// Where to begin. By default, the watch begins with the next change.
    pub since: Option<Since>,
}

pub(crate) type ChangesFuture<'a> =
    Pin<Box<dyn Future<Output = Result<WatchBatch, Error>> + Send + 'a>>;

/// Where a [`Hub`] reads changes: one group at a replica, or the whole ring at a coordinator.
pub(crate) trait ChangeSource: Send + Sync + 'static {
    /// Reads changes. An empty batch means that a leader has confirmed that there are none.
    fn read(&self, group: GroupId, request: WatchRequest, deadline: Deadline) -> ChangesFuture<'_>;

    /// Reads changes that the leader may have compacted, from other members as well.
    fn read_old(
        &self,
        group: GroupId,
        request: WatchRequest,
        deadline: Deadline,
    ) -> ChangesFuture<'_> {
        self.read(group, request, deadline)
    }

    /// The name of a group, as in `X-Sage-Index`.
    fn name(&self, group: GroupId) -> Arc<str>;

    fn epoch(&self) -> Epoch;

    /// The groups of the ring. `None` until all of them have answered.
    fn groups(&self) -> Option<Vec<WatchedGroup>>;

    /// The groups of the ring, whether they answer or not.
    fn group_ids(&self) -> Vec<GroupId> {
        self.groups().into_iter().flatten().map(|group| group.id).collect()
    }
}

/// What a new watch follows.
#[derive(Debug)]
pub(crate) struct Followed {
    pub(crate) scope: Scope,
    pub(crate) groups: Vec<WatchedGroup>,
}

/// What all watchers share: the source of changes, and a tail for each group.
pub(crate) struct Hub {
    source: Box<dyn ChangeSource>,
    feeds: Mutex<SmallMap<GroupId, Arc<GroupFeed>>>,
    /// A permit for each byte that watchers buffer while they catch up.
    catch_up_bytes: Arc<Semaphore>,
    /// The number of these permits.
    catch_up_bytes_max: usize,
    stopping: CancellationToken,
}

/// A group that has or had watchers.
#[derive(Debug)]
struct GroupFeed {
    group: GroupId,
    tail: Tail,
    /// A permit for each watcher that catches up.
    catch_ups: Semaphore,
}

impl fmt::Debug for Hub {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hub").finish_non_exhaustive()
    }
}

impl Hub {
    /// A hub without watchers. They end with `stopping`.
    pub(crate) fn new(
        source: impl ChangeSource,
        max_memory: Option<u64>,
        stopping: CancellationToken,
    ) -> Arc<Self> {
        let catch_up_bytes_max = memory_share(max_memory, 8, WATCH_CATCH_UP_BYTES_MAX);
        Arc::new(Self {
            source: Box::new(source),
            feeds: Mutex::default(),
            catch_up_bytes: Arc::new(Semaphore::new(catch_up_bytes_max)),
            catch_up_bytes_max,
            stopping,
        })
    }

    /// Starts to watch keys. The watcher gets every change that is acknowledged after this returns.
    ///
    /// # Errors
    /// [`Error::Compacted`] if the groups no longer have all changes since then,
    /// [`Error::InvalidParameter`] if no group has a position to start from,
    /// [`Error::WrongShard`] if the ring has changed,
    /// [`Error::Unavailable`] if a group does not answer in time.
    pub(crate) async fn watch(
        self: &Arc<Self>,
        watch: Watch,
        followed: Followed,
        deadline: Deadline,
    ) -> Result<Watcher, Error> {
        let Followed { scope, groups } = followed;
        let ends = async |span: Span| {
            let ends = groups.iter().map(|group| self.end(group, scope, span.clone(), deadline));
            try_join_all(ends).await
        };

        // Find the position at which the watcher starts in each group.
        let positions = match &watch.since {
            None => ends(no_keys()).await?,
            Some(Since::Acknowledged) => ends(span_of(&watch.filters)).await?,
            Some(Since::Indexes(indexes)) => {
                // Checks that these groups still own the keys. Only the owners know what has
                // changed.
                ends(no_keys()).await?;
                self.check(&watch, positions_after(&groups, indexes)?, deadline).await?
            }
            Some(Since::Resume(resume)) => {
                let positions = self.resumed(groups, scope, resume)?;
                self.check(&watch, positions, deadline).await?
            }
        };

        Ok(Watcher::new(self, watch, scope, &positions))
    }

    /// The end of a group's changes, after the open transactions on the keys of `span`.
    async fn end(
        &self,
        group: &WatchedGroup,
        scope: Scope,
        span: Span,
        deadline: Deadline,
    ) -> Result<GroupPosition, Error> {
        let batch = self.source.read(group.id, WatchRequest { span, ..at_end() }, deadline).await?;

        // If keys have moved since the caller chose the groups, the watch could miss their changes.
        if scope != Scope::Group && batch.owner_since != group.owner_since {
            return Err(WrongShard { epoch: self.source.epoch(), successor: None }.into());
        }
        Ok(GroupPosition { group: group.clone(), next: batch.next, is_over: batch.is_over })
    }

    /// The position of an earlier watch in each group; `None` if `resume` has no usable one.
    fn resumed(
        &self,
        groups: Vec<WatchedGroup>,
        scope: Scope,
        resume: &Resume,
    ) -> Result<Vec<(WatchedGroup, Option<ChangePosition>)>, Error> {
        let epoch = self.source.epoch();
        let wrong = || Error::from(WrongShard { epoch, successor: None });
        let all = self.source.groups().ok_or_else(wrong)?;

        // Each group once, whatever the client sends.
        let known = |group: WatchedGroup| {
            let (_, position) = resume.places.iter().find(|(id, _)| *id == group.id)?;
            let position = if *position == ChangePosition::END { None } else { Some(*position) };
            Some((group, position))
        };
        let known: Vec<_> = all.into_iter().filter_map(known).collect();

        if resume.scope == scope && !known.is_empty() {
            if known.len() == resume.places.len() {
                return Ok(known);
            }
            if resume.epoch > epoch {
                // The other groups may have joined the ring since this process last refreshed it.
                return Err(wrong());
            }
        }

        // The watch can't be resumed. `check` tells the client where a new one can start.
        Ok(groups.into_iter().map(|group| (group, None)).collect())
    }

    /// Checks that the groups still have all changes since these positions.
    async fn check(
        &self,
        watch: &Watch,
        positions: Vec<(WatchedGroup, Option<ChangePosition>)>,
        deadline: Deadline,
    ) -> Result<Vec<GroupPosition>, Error> {
        let all_known = positions.iter().all(|(_, position)| position.is_some());
        let checks = positions.into_iter().map(async |(group, position)| {
            let first = ChangePosition::behind(group.owner_since);
            let from = position.unwrap_or(first);
            Ok::<_, Error>(match self.dropped_upto(group.id, watch, from, deadline).await? {
                None => Ok(GroupPosition { group, next: from, is_over: false }),
                // Before `owner_since`, the group had other keys.
                Some(last) => {
                    Err(GroupIndex { group: group.name, index: last.max(group.owner_since) })
                }
            })
        });
        let checked: Vec<Result<GroupPosition, GroupIndex>> = try_join_all(checks).await?;
        if all_known && checked.iter().all(Result::is_ok) {
            return Ok(checked.into_iter().flatten().collect());
        }

        // Tell the client a position in each group from which a watch can start.
        let oldest = checked.into_iter().map(|checked| match checked {
            Ok(position) => entry_before(position.group.name, position.next),
            Err(oldest) => oldest,
        });
        let oldest: Vec<String> = oldest.map(|at| at.to_string()).collect();
        Err(Error::Compacted { oldest: oldest.join(", ") })
    }

    /// Checks whether a group still has the first changes of a watch at `from`. If not, returns the
    /// index of the entry after which the group has all changes.
    async fn dropped_upto(
        &self,
        group: GroupId,
        watch: &Watch,
        from: ChangePosition,
        deadline: Deadline,
    ) -> Result<Option<Index>, Error> {
        match self.read_for(group, watch, from, deadline).await {
            Ok(batch) => Ok(batch.events.iter().find_map(|(at, event)| match event.change {
                Change::DroppedValue { oldest } => Some(oldest.saturating_sub(1)),
                Change::Flush { .. } => Some(at.index),
                _ => None,
            })),
            Err(Error::Compacted { oldest }) => {
                Ok(Some(oldest.parse().map_or(0, |oldest: GroupIndex| oldest.index)))
            }
            Err(error) => Err(error),
        }
    }

    /// Reads the next changes of one watch from a group, without the tail.
    async fn read_for(
        &self,
        group: GroupId,
        Watch { filters, interest, .. }: &Watch,
        from: ChangePosition,
        deadline: Deadline,
    ) -> Result<WatchBatch, Error> {
        let bytes = u32::try_from(WATCH_STEP_BYTES).unwrap_or(u32::MAX);
        let request =
            WatchRequest { selection: interest.selection(filters), from, bytes, ..at_end() };
        let mut batch = self.source.read_old(group, request, deadline).await?;
        batch.events.retain(|(_, event)| matches(filters, event));
        Ok(batch)
    }

    fn feed(&self, group: GroupId) -> Arc<GroupFeed> {
        let feed = || {
            let catch_ups = Semaphore::new(WATCH_CATCH_UPS_MAX);
            Arc::new(GroupFeed { group, tail: Tail::default(), catch_ups })
        };
        Arc::clone(self.feeds.lock().entry(group).or_insert_with(feed))
    }

    /// Why the watchers of a silent group end.
    fn silent(&self, group: GroupId, error: &Error) -> String {
        let name = self.source.name(group);
        let seconds = WATCH_SILENCE_MAX.as_secs();
        format!("shard {name} has not answered for {seconds} s: {error}")
    }
}

/// A group, and the position of the next change in it.
struct GroupPosition {
    group: WatchedGroup,
    next: ChangePosition,
    /// Whether the group is known to own no keys, and to have no later changes.
    is_over: bool,
}

/// A span that contains the keys of all filters, and maybe others.
fn span_of(filters: &[Filter]) -> Span {
    filters.iter().map(Filter::span).reduce(Span::around).unwrap_or_default()
}

fn no_keys() -> Span {
    Span { from: Bytes::new(), to: Some(Bytes::new()) }
}

/// The position in each group after its entry in `indexes`; `None` if there is no usable entry.
fn positions_after(
    groups: &[WatchedGroup],
    indexes: &[GroupIndex],
) -> Result<Vec<(WatchedGroup, Option<ChangePosition>)>, Error> {
    let is_known = |at: &GroupIndex| groups.iter().any(|group| group.name == at.group);
    if !indexes.iter().any(is_known) {
        let reason = "no position of a shard of this watch".into();
        return Err(Error::InvalidParameter { name: "since".into(), reason });
    }

    let position = |group: &WatchedGroup| {
        // Earlier changes of the group's keys may be in the logs of other groups.
        let is_meant = |at: &&GroupIndex| at.group == group.name && at.index >= group.owner_since;
        let at = indexes.iter().find(is_meant);
        (group.clone(), at.map(|at| ChangePosition::behind(at.index)))
    };
    Ok(groups.iter().map(position).collect())
}

/// The position before all changes of an entry.
fn start_of(index: Index) -> ChangePosition {
    ChangePosition { index, part: 0 }
}

/// The last entry of a group before a position.
fn entry_before(group: Arc<str>, position: ChangePosition) -> GroupIndex {
    GroupIndex { group, index: position.index.saturating_sub(1) }
}

/// A request for the current end of a group's changes.
fn at_end() -> WatchRequest {
    let bytes = u32::try_from(knobs::WATCH_BATCH_BYTES_MAX.get()).unwrap_or(u32::MAX);
    let span = no_keys();
    let from = ChangePosition::END;
    let selection = Selection::default();
    WatchRequest {
        selection,
        span,
        from,
        wait_ms: 0,
        bytes,
        served_by: ServedBy::Leader,
        poller: None,
    }
}
