//! One client's watch: a position in each group, and how it advances.
//!
//! # Example
//!
//! A client watches the prefix `user:`. The ring has the groups east, north and south, and `user:1`
//! moves from north to south. Each line is an entry in the log of one group:
//!
//! ```text
//! north 41  user:1 = "a"
//! north 42  HandOver: north no longer serves the key
//! south 13  the last Copy: south serves the key, and reports Arrived with the source's entry 42
//! south 14  user:1 = "b"
//! north 43  Forget: north reports Departed with the target's entry 13
//! ```
//!
//! The watcher has a cursor in each group. The cursor in south stops at entry 13 until the one in
//! north has passed entry 42. So the client gets `"a"` before `"b"`.
//!
//! A watcher of `user:1` alone has one cursor, in north. At entry 43, it moves to entry 13 of
//! south.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use sagedb_base::limits::{WATCH_PAUSE, WATCH_PROGRESS_INTERVAL, WATCH_SILENCE_MAX};
use sagedb_base::runtime;
use sagedb_base::small::SmallMap;
use sagedb_protocol::watch::{
    Change, ChangePosition, Filter, KeysMoved, Resume, Scope, WatchBatch,
};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::kv::consistency::GroupIndex;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::watch::lookahead::LookaheadError;
use crate::watch::tail::{SharedEvent, TailRead, WatcherEntry};
use crate::watch::{GroupFeed, GroupPosition, Hub, Interest, Watch, entry_before, start_of};

/// How often a watcher checks whether a group without keys has left the ring.
const LEAVE_PAUSE: Duration = Duration::from_secs(1);

/// What a watcher reports to its client.
#[derive(Clone, Debug)]
pub(crate) enum Notification {
    Change {
        event: Arc<SharedEvent>,
        /// The group that has logged it.
        group: GroupId,
        resume: Resume,
    },
    /// The current position. Nothing has changed for a while, a group has left the ring, or the
    /// watcher has reached its [target](Watcher::set_target).
    Progress(Resume),
}

/// A client's watch. Dropping it ends it.
#[derive(Debug)]
pub struct Watcher {
    hub: Arc<Hub>,
    watch: Watch,
    scope: Scope,
    cursors: Vec<GroupCursor>,
    /// The cursor that advances first. It rotates round-robin, so that a busy group does not starve
    /// the others.
    first_cursor: usize,
    wake: Arc<Notify>,
    /// Changes of one group that the client has not received yet.
    buffer: VecDeque<(ChangePosition, Arc<SharedEvent>)>,
    /// The cursor that these changes belong to, and its position after them.
    after_buffer: (usize, ChangePosition),
    /// The permit for the memory of the buffer, if its changes are not shared with a tail.
    catch_up_bytes: Option<OwnedSemaphorePermit>,
    /// When the next notification is due.
    due: Instant,
    /// When to try again, if a cursor waits for the cursor of another group.
    retry_at: Option<Instant>,
    /// Whether the only group had left the ring when progress was last reported.
    has_left: bool,
    /// The positions of [`Watcher::set_target`], until the watcher has reported that it is there.
    target: Vec<(GroupId, ChangePosition)>,
    /// The last position in each group that the watcher has stopped following.
    former: SmallMap<GroupId, ChangePosition>,
    /// A group to follow, and the search for its first entry. No cursor advances meanwhile.
    lookahead: Option<(GroupId, AbortOnDropHandle<Result<Index, LookaheadError>>)>,
}

/// A watcher's position in one group.
#[derive(Debug)]
struct GroupCursor {
    feed: Arc<GroupFeed>,
    /// The client has received all changes before this position.
    next: ChangePosition,
    /// The tail lacks changes of this watcher before this position.
    selected_from: ChangePosition,
    /// The registration in the group's tail; none while the watcher catches up.
    entry: Option<Arc<WatcherEntry>>,
    /// When the group stopped answering.
    silent_since: Option<Instant>,
    /// Whether the group owns nothing, and the client has received all of its changes.
    is_over: bool,
    /// The last entry in which the group may have got keys, by the ring and the logs of other
    /// groups. A tail before this entry may still say that the group owns nothing.
    last_arrival: Index,
    /// A read of old changes, and the position at which it begins. It is a task, because a slow
    /// transfer must outlast the reports of progress to the client.
    reading: Option<(ChangePosition, AbortOnDropHandle<Result<OldChanges, Error>>)>,
}

/// Changes that a tail does not have, and the permit for their memory.
type OldChanges = (WatchBatch, Option<OwnedSemaphorePermit>);

impl Watcher {
    pub(super) fn new(
        hub: &Arc<Hub>,
        watch: Watch,
        scope: Scope,
        positions: &[GroupPosition],
    ) -> Self {
        let cursor = |position: &GroupPosition| GroupCursor {
            is_over: position.is_over,
            last_arrival: position.group.owner_since,
            ..hub.cursor(&watch, position.group.id, position.next)
        };
        Self {
            hub: Arc::clone(hub),
            scope,
            cursors: positions.iter().map(cursor).collect(),
            watch,
            first_cursor: 0,
            wake: Arc::default(),
            buffer: VecDeque::new(),
            after_buffer: (0, ChangePosition::default()),
            catch_up_bytes: None,
            due: Instant::now() + WATCH_PROGRESS_INTERVAL,
            retry_at: None,
            has_left: false,
            target: Vec::new(),
            former: SmallMap::new(),
            lookahead: None,
        }
    }

    /// The current position. Another watcher can continue from it.
    pub(crate) fn resume(&self) -> Resume {
        let positions = self.cursors.iter().map(|cursor| (cursor.feed.group, cursor.next));
        Resume::new(self.scope, self.hub.source.epoch(), positions.collect())
    }

    /// The last entry before the current position, in each group.
    pub(crate) fn positions(&self) -> Vec<GroupIndex> {
        let name = |group| self.hub.source.name(group);
        let position = |cursor: &GroupCursor| entry_before(name(cursor.feed.group), cursor.next);
        self.cursors.iter().map(position).collect()
    }

    /// Makes the watcher advance to the position of a newer watcher of the same keys without delay.
    /// It returns a notification when it gets there, even if no key has changed.
    pub(crate) fn set_target(&mut self, newer: &Self) {
        // This watcher may never follow a group without keys.
        let owners = newer.cursors.iter().filter(|cursor| !cursor.is_over);
        self.target = owners.map(|cursor| (cursor.feed.group, cursor.next)).collect();
    }

    /// Whether all changes before the target have been returned.
    pub(crate) fn has_reached_target(&self) -> bool {
        self.target.iter().all(|(group, target)| {
            let cursor = self.cursors.iter().find(|cursor| cursor.feed.group == *group);
            let position = cursor.map(|cursor| &cursor.next).or_else(|| self.former.get(group));
            position.is_some_and(|position| position >= target)
        })
    }

    /// Waits for the next notification. Cancel-safe.
    ///
    /// # Errors
    /// The reason why the watch has ended. Another one can continue from [`Watcher::resume`].
    pub(crate) async fn next(&mut self) -> Result<Notification, String> {
        loop {
            // Buffered changes come first.
            self.end_at_missing_changes()?;
            if let Some(change) = self.pop() {
                return Ok(change);
            }

            if self.lookahead.is_some() {
                match timeout_at(self.due, self.finish_lookahead()).await {
                    Ok(finished) => finished?,
                    Err(_) => return self.progress(),
                }
            }

            if self.follows_empty_group() && self.leave_groups() {
                // The client needs a new position: one that names the group can't be resumed.
                return self.progress();
            }

            // Advance the cursors in turn, until one of them fills the buffer.
            let mut busy = false;
            self.retry_at = None;
            for offset in 0..self.cursors.len() {
                let cursor = (self.first_cursor + offset) % self.cursors.len();
                // Progress is reported in time even if a group does not respond.
                let Ok(again) = timeout_at(self.due, self.advance(cursor)).await else {
                    self.first_cursor = cursor + 1;
                    return self.progress();
                };
                busy |= again?;
                if !self.buffer.is_empty() || self.lookahead.is_some() {
                    self.first_cursor = cursor + 1;
                    break;
                }
            }
            if !self.buffer.is_empty() || self.lookahead.is_some() {
                continue;
            }

            if !self.target.is_empty() && self.has_reached_target() {
                self.target.clear();
                return Ok(Notification::Progress(self.resume()));
            }

            // There is nothing to report. Unless a cursor can advance again, sleep until a tail
            // wakes the watcher, or until a retry or a progress report is due.
            if self.follows_empty_group() {
                self.retry_at.get_or_insert_with(|| Instant::now() + LEAVE_PAUSE);
            }
            let until = self.retry_at.unwrap_or(self.due).min(self.due);
            if busy && Instant::now() < self.due {
                tokio::task::yield_now().await;
            } else if timeout_at(until, self.wake.notified()).await.is_err() && until == self.due {
                return self.progress();
            }
        }
    }

    /// Whether the watcher follows a group without keys, which may have left the ring.
    fn follows_empty_group(&self) -> bool {
        self.scope == Scope::Ring && self.cursors.iter().any(|cursor| cursor.is_over)
    }

    /// Removes the cursors of groups that have left the ring. Returns whether there were any.
    ///
    /// Before that, the watcher must have passed all moves to and from these groups. Otherwise, the
    /// next move that names such a group would add its cursor again.
    fn leave_groups(&mut self) -> bool {
        let followed = self.cursors.len();
        let Some(groups) = self.hub.source.groups() else { return false };

        let in_ring =
            |cursor: &GroupCursor| groups.iter().find(|group| group.id == cursor.feed.group);
        let is_complete = |cursor: &GroupCursor| match in_ring(cursor) {
            // A report from before the last arrival is stale, and so the ring may be.
            Some(group) => group
                .last_ended_move
                .is_some_and(|last| (cursor.last_arrival..cursor.next.index).contains(&last)),
            None => cursor.is_over,
        };

        if self.cursors.iter().all(is_complete) {
            let has_left = |cursor: &mut GroupCursor| in_ring(cursor).is_none();
            for left in self.cursors.extract_if(.., has_left) {
                self.former.insert(left.feed.group, left.next);
                left.leave(&self.watch);
            }
        }
        self.cursors.len() < followed
    }

    /// Advances cursor `number` past a move of keys, unless the watcher has yet to follow the
    /// other group of the move. Returns `false` if another cursor must advance first.
    fn pass_move(
        &mut self,
        number: usize,
        moved: &KeysMoved,
        next: ChangePosition,
    ) -> Result<bool, String> {
        // Pass the entries before the move first: another cursor may wait for one of them.
        self.cursors[number].next = ChangePosition { part: next.part.saturating_sub(1), ..next };

        match (self.scope, moved) {
            // The client must first get all changes that the source has of these keys.
            (Scope::Ring, KeysMoved::Arrived { source, last }) => {
                let Some(source) = self.follow(*source, *last) else { return Ok(true) };
                if source.next.index <= *last {
                    self.retry_at = Some(Instant::now() + WATCH_PAUSE);
                    return Ok(false);
                }
            }

            // The target owns keys now, so the watcher must follow the target.
            (Scope::Ring, KeysMoved::Departed { target, completed, .. }) => {
                let Some(target) = self.follow(*target, *completed) else { return Ok(true) };
                target.last_arrival = target.last_arrival.max(*completed);
                target.is_over = false;
            }

            // All watched keys have departed, so the only cursor switches to the target's log.
            (Scope::Token(_), KeysMoved::Departed { target, completed, .. })
                if self.watch.filters.iter().all(|filter| moved.takes_away(filter)) =>
            {
                let cursor = self.hub.cursor(&self.watch, *target, start_of(*completed));
                let left = std::mem::replace(&mut self.cursors[number], cursor);
                self.former.insert(left.feed.group, next);
                left.leave(&self.watch);
                return Ok(true);
            }

            // This watch can't follow a second group, so it ends if one of its keys has departed.
            (Scope::Group | Scope::Token(_), KeysMoved::Departed { .. }) => {
                let has_moved = |filter: &Filter| {
                    let is_single = self.scope != Scope::Group || matches!(filter, Filter::Key(_));
                    is_single && moved.takes_away(filter)
                };
                if self.watch.filters.iter().any(has_moved) {
                    return Err("a key has moved to another shard".into());
                }
            }
            _ => {}
        }

        self.cursors[number].next = next;
        self.cursors[number].is_over = false;
        Ok(true)
    }

    /// The cursor in a group whose entry `index` is part of a move. If there is none, starts the
    /// lookahead that adds it.
    fn follow(&mut self, group: GroupId, index: Index) -> Option<&mut GroupCursor> {
        let Some(number) = self.cursors.iter().position(|cursor| cursor.feed.group == group) else {
            let search = Arc::clone(&self.hub).first_arrival(self.resume().places, group, index);
            self.lookahead = Some((group, AbortOnDropHandle::new(runtime::spawn(search))));
            return None;
        };
        Some(&mut self.cursors[number])
    }

    /// Waits for the lookahead, and adds the cursor in its group. Cancel-safe.
    async fn finish_lookahead(&mut self) -> Result<(), String> {
        let Some((group, search)) = &mut self.lookahead else { return Ok(()) };
        let group = *group;
        let found = search.await;
        self.lookahead = None;

        match found.map_err(|error| error.to_string())? {
            Ok(first) => {
                self.cursors.push(self.hub.cursor(&self.watch, group, start_of(first)));
                Ok(())
            }
            Err(LookaheadError::Unavailable(reason)) => Err(reason),
            Err(LookaheadError::Gone(gone, reason)) => {
                // A resume checks only the groups that its position names. For another group, the
                // client would retry forever, so it gets an empty position, which is refused.
                if self.cursors.iter().all(|cursor| cursor.feed.group != gone) {
                    self.cursors.drain(..).for_each(|cursor| cursor.leave(&self.watch));
                }
                Err(reason)
            }
        }
    }

    /// Reports the current position, or ends a watch whose only group has left the ring.
    fn progress(&mut self) -> Result<Notification, String> {
        self.due = Instant::now() + WATCH_PROGRESS_INTERVAL;
        if matches!(self.scope, Scope::Token(_)) {
            let group = self.cursors[0].feed.group;
            let groups = self.hub.source.groups();
            let has_left = match groups {
                Some(ring) => ring.iter().all(|other| other.id != group),
                None => false,
            };

            // The group gets one more interval to report where the keys have moved.
            let was_gone_before = self.has_left;
            self.has_left = has_left;
            if was_gone_before && has_left {
                return Err(format!("shard {} has left the ring", self.hub.source.name(group)));
            }
        }
        Ok(Notification::Progress(self.resume()))
    }

    /// Ends the watch if the next change lacks a value that the client needs, or is a flush that
    /// names no keys. The final position is that of this change, so an attempt to resume is
    /// refused.
    fn end_at_missing_changes(&mut self) -> Result<(), String> {
        if let Some((position, event)) = self.buffer.front()
            && let (Change::DroppedValue { .. } | Change::Flush { .. }, Interest::Values) =
                (&event.change, &self.watch.interest)
        {
            self.cursors[self.after_buffer.0].next = *position;
            return Err("changes were missed that are no longer kept".into());
        }
        Ok(())
    }

    /// Takes the next change from the buffer, and moves its cursor past the change.
    fn pop(&mut self) -> Option<Notification> {
        let (position, event) = self.buffer.pop_front()?;
        let (cursor, after) = self.after_buffer;
        self.cursors[cursor].next = if self.buffer.is_empty() {
            self.catch_up_bytes = None;
            after
        } else {
            position.next()
        };

        self.due = Instant::now() + WATCH_PROGRESS_INTERVAL;
        let group = self.cursors[cursor].feed.group;
        Some(Notification::Change { event, group, resume: self.resume() })
    }

    /// Advances one cursor. Returns whether it should advance again at once.
    async fn advance(&mut self, number: usize) -> Result<bool, String> {
        let cursor = &mut self.cursors[number];
        let tail = &cursor.feed.tail;

        // Read from the tail as soon as the tail has all changes from the cursor's position on.
        if cursor.entry.is_none() && cursor.next >= cursor.selected_from {
            cursor.entry = tail.register(&self.watch.filters, cursor.next, &self.wake);
        }

        // Boxed, because most watchers never catch up and need no memory for it.
        let Some(entry) = &cursor.entry else { return Box::pin(self.catch_up(number)).await };
        cursor.reading = None;

        match tail.read(entry, &self.watch.filters, cursor.next) {
            TailRead::Changes { events, next, more, is_over } => {
                cursor.is_over = is_over && next.index > cursor.last_arrival;
                let group = cursor.feed.group;
                let is_before_target =
                    self.target.iter().any(|(id, target)| *id == group && next < *target);
                self.fill(number, events.into(), next);
                if is_before_target && !more && self.buffer.is_empty() {
                    // The tail learns of entries without changes only when its long poll ends.
                    return Box::pin(self.catch_up(number)).await;
                }
                Ok(more)
            }
            TailRead::Moved(moved, next) => self.pass_move(number, &moved, next),
            TailRead::Behind => {
                tail.unregister(&self.watch.filters, entry);
                cursor.entry = None;
                Ok(true)
            }
            TailRead::Ended(reason) => Err(reason),
        }
    }

    /// Buffers changes for the client. The cursor reaches `next` only when all of them are taken.
    fn fill(
        &mut self,
        cursor: usize,
        events: VecDeque<(ChangePosition, Arc<SharedEvent>)>,
        next: ChangePosition,
    ) {
        if events.is_empty() {
            self.cursors[cursor].next = next;
        } else {
            self.buffer = events;
            self.after_buffer = (cursor, next);
        }
    }

    /// Reads changes from the group that its tail does not have.
    async fn catch_up(&mut self, number: usize) -> Result<bool, String> {
        let hub = Arc::clone(&self.hub);
        let cursor = &mut self.cursors[number];
        let feed = Arc::clone(&cursor.feed);
        if let Some(reason) = feed.tail.ended() {
            return Err(reason);
        }

        // Continue the read of a cancelled call, unless the cursor has moved since.
        cursor.reading.take_if(|(from, _)| *from != cursor.next);
        let (_, reading) = cursor.reading.get_or_insert_with(|| {
            let read =
                Arc::clone(&hub).old_changes(Arc::clone(&feed), self.watch.clone(), cursor.next);
            (cursor.next, AbortOnDropHandle::new(runtime::spawn(read)))
        });
        let read = reading.await;
        cursor.reading = None;

        let advanced = match read.map_err(|error| error.to_string())? {
            Ok((WatchBatch { moved: Some(moved), next, .. }, _)) => {
                cursor.silent_since = None;
                self.pass_move(number, &moved, next)?
            }
            Ok((batch, permit)) => {
                cursor.silent_since = None;
                let advanced = batch.next > cursor.next;
                self.catch_up_bytes = permit;
                let events = batch.events.into_iter();
                let events = events.map(|(position, event)| (position, SharedEvent::new(event)));
                self.fill(number, events.collect(), batch.next);
                advanced
            }
            Err(error @ Error::Compacted { .. }) => return Err(error.to_string()),
            Err(error) => {
                let since = cursor.silent_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= WATCH_SILENCE_MAX {
                    return Err(hub.silent(feed.group, &error));
                }
                false
            }
        };

        if !advanced {
            sleep(WATCH_PAUSE).await;
        }
        Ok(true)
    }
}

impl Hub {
    /// Reads changes for a watcher that catches up, within the limits on such reads and on their
    /// memory.
    async fn old_changes(
        self: Arc<Self>,
        feed: Arc<GroupFeed>,
        watch: Watch,
        from: ChangePosition,
    ) -> Result<OldChanges, Error> {
        let _permit = feed.catch_ups.acquire().await;
        let deadline = Deadline::sliding(WATCH_PROGRESS_INTERVAL / 2);
        let batch = self.read_for(feed.group, &watch, from, deadline).await?;

        let bytes: usize = batch.events.iter().map(|(_, event)| event.bytes()).sum();
        let bytes = u32::try_from(bytes.min(self.catch_up_bytes_max)).unwrap_or(u32::MAX);
        Ok((batch, Arc::clone(&self.catch_up_bytes).acquire_many_owned(bytes).await.ok()))
    }

    /// Creates a cursor at `next`, and makes the group's tail request the changes of the watch.
    fn cursor(
        self: &Arc<Self>,
        watch: &Watch,
        group: GroupId,
        next: ChangePosition,
    ) -> GroupCursor {
        let feed = self.feed(group);
        let selected_from = feed.tail.select(watch);
        self.join(&feed);
        GroupCursor {
            feed,
            next,
            selected_from,
            entry: None,
            silent_since: None,
            is_over: false,
            last_arrival: 0,
            reading: None,
        }
    }
}

impl GroupCursor {
    /// Ends a cursor of this watch.
    fn leave(&self, watch: &Watch) {
        if let Some(entry) = &self.entry {
            self.feed.tail.unregister(&watch.filters, entry);
        }
        self.feed.tail.leave(watch);
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.cursors.iter().for_each(|cursor| cursor.leave(&self.watch));
    }
}
