//! Merges the published messages of all groups, for the subscribers of one process.
//!
//! Each group has a reader of its own, so a group that is down delays no other. The rules:
//!
//! 1. A message is delivered after its [predecessors](keyspace::effect::Predecessors), the earlier
//!    messages of its connection in other groups. They were acknowledged before it was sent, so
//!    readers never wait in a cycle.
//! 2. When keys arrive in a group, its reader waits for the source's reader. So a channel that is
//!    routed by its slot keeps its order.
//! 3. A reader outlasts an outage of its group, and continues at its position. If the group no
//!    longer has that, or if a wait of rule 1 or 2 takes too long, the feed fails.
//! 4. A group that is first reached after the start has no position. Its reader begins with the
//!    oldest message that the group has, and skips those that are older than the feed. If the group
//!    was down at the start, no message waits for it: their predecessors are skipped, too.

use std::fmt;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::try_join_all;
use parking_lot::Mutex;
use sagedb_base::limits::{WATCH_PAUSE, WATCH_SILENCE_MAX, WATCH_WAIT};
use sagedb_base::planted::{self, Bug};
use sagedb_base::runtime;
use sagedb_base::small::SmallMap;
use sagedb_protocol::watch::{Change, ChangePosition, Event, KeysMoved, WatchBatch, WatchRequest};
use sagedb_rpc::within;
use sagedb_types::clock::TimestampMs;
use sagedb_types::deadline::{Deadline, whole_ms};
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::timeouts::distance;
use sagedb_types::timeouts::slow_disks::request_timeout;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::watch::{Channels, Hub, at_end};

/// A barrier doesn't wait for a group that has been silent for this long, while others answer.
const DOWN_AFTER: Duration = Duration::from_secs(1);
/// A group that is silent for this long, and is not in the ring, has left it. Until then, the ring
/// of this process may be stale.
const LEFT_AFTER: Duration = Duration::from_secs(3);

/// Gets each message. It must not block.
pub type MessageSink = Box<dyn Fn(Change) + Send + Sync>;

/// The messages of all groups. Dropping the feed ends it.
pub struct MessageFeed {
    merge: Arc<MessageMerge>,
    _running: DropGuard,
}

/// The state that the readers of one feed share.
struct MessageMerge {
    hub: Arc<Hub>,
    channels: Arc<Channels>,
    sink: MessageSink,
    readers: Mutex<SmallMap<GroupId, Arc<GroupReader>>>,
    /// When [`MessageFeed::start`] returned.
    started: OnceLock<Instant>,
    failure: OnceLock<String>,
    ended: CancellationToken,
}

/// Follows the messages of one group.
#[derive(Default)]
struct GroupReader {
    group: GroupId,
    /// Whether the group was in the ring at the start.
    is_initial: bool,
    progress: Mutex<ReaderProgress>,
    advanced: Notify,
    /// Ends a long poll, because another task waits for the reader.
    hurry: Notify,
}

#[derive(Default)]
struct ReaderProgress {
    phase: ReaderPhase,
    /// No message before this position will be delivered any more.
    next: ChangePosition,
    /// The highest position that a task has waited for.
    wanted: ChangePosition,
    /// Since when the reader waits for a reply.
    asked_at: Option<Instant>,
    /// Since when it waits for another reader.
    blocked_at: Option<Instant>,
    /// Rule 4: the group no longer had the messages before this position.
    compacted_before: ChangePosition,
    /// Where the group first got keys after the start. No later message may be compacted.
    needed_from: Option<ChangePosition>,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum ReaderPhase {
    /// The group has not answered yet.
    #[default]
    Seeking,
    Following,
    /// The group has left the ring. It may join again.
    Left,
}

/// Rule 4: the messages before `end` count only from the time `since` on.
struct Backfill {
    end: ChangePosition,
    since: TimestampMs,
}

impl MessageFeed {
    /// Starts a feed. It gets every message that is published after this returns.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if no group answers by the deadline.
    pub(crate) async fn start(
        hub: &Arc<Hub>,
        channels: Arc<Channels>,
        sink: MessageSink,
        deadline: Deadline,
    ) -> Result<Self, Error> {
        let ended = hub.stopping.child_token();
        let merge = Arc::new(MessageMerge {
            hub: Arc::clone(hub),
            channels,
            sink,
            readers: Mutex::default(),
            started: OnceLock::new(),
            failure: OnceLock::new(),
            ended: ended.clone(),
        });
        let feed = Self { merge: Arc::clone(&merge), _running: ended.clone().drop_guard() };

        feed.barrier(deadline).await?;
        merge.started.get_or_init(Instant::now);

        // Start readers for groups that join the ring later.
        runtime::spawn(ended.run_until_cancelled_owned(async move {
            loop {
                sleep(WATCH_WAIT).await;
                merge.ring_readers();
            }
        }));
        Ok(feed)
    }

    /// Waits until all messages that were acknowledged before this call are delivered, except those
    /// of groups that are down or wait for one that is.
    ///
    /// # Errors
    /// [`Error::Unavailable`] at the deadline.
    pub(crate) async fn barrier(&self, deadline: Deadline) -> Result<(), Error> {
        let readers = self.merge.ring_readers();
        let passed = readers.iter().map(async |reader| {
            let reached = async {
                let end = self.merge.hub.source.read(reader.group, at_end(), deadline).await?;
                reader.reach(end.next).await;
                Ok::<_, Error>(())
            };

            // A stalled group is skipped only while some group answers. Otherwise, this process may
            // be the one that is cut off.
            let down = async {
                while !reader.is_stalled() || !readers.iter().any(|other| other.is_up()) {
                    sleep(WATCH_PAUSE).await;
                }
            };
            tokio::select! {
                biased;
                () = down => Ok(()),
                reached = reached => reached,
            }
        });

        let passed = within(deadline.hard(), pin!(try_join_all(passed))).await;
        passed.map_err(|_| Error::unavailable("a shard has not answered in time"))?.map(drop)
    }

    /// Waits until the feed can't go on without losing or reordering messages, and returns why.
    pub(crate) async fn failed(&self) -> String {
        self.merge.ended.cancelled().await;
        self.merge.failure.get().map_or("the server is stopping", String::as_str).to_owned()
    }
}

impl fmt::Debug for MessageFeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MessageFeed").finish_non_exhaustive()
    }
}

impl MessageMerge {
    /// Follows all groups of the ring, and returns their readers.
    fn ring_readers(self: &Arc<Self>) -> Vec<Arc<GroupReader>> {
        self.hub
            .source
            .group_ids()
            .into_iter()
            .map(|group| self.reader(group, ChangePosition::END))
            .collect()
    }

    /// The reader of a group. It is started if the group may have messages before `wanted`.
    fn reader(self: &Arc<Self>, group: GroupId, wanted: ChangePosition) -> Arc<GroupReader> {
        let mut readers = self.readers.lock();
        let mut progress = ReaderProgress::default();
        if let Some(reader) = readers.get(&group) {
            let known = reader.progress.lock();
            if known.phase != ReaderPhase::Left || known.next >= wanted {
                return Arc::clone(reader);
            }
            // The group has left the ring, but is needed again. Continue at the old position.
            progress.next = known.next;
        }

        let is_initial = self.started.get().is_none();
        let reader = Arc::new(GroupReader {
            group,
            is_initial,
            progress: progress.into(),
            ..GroupReader::default()
        });
        readers.insert(group, Arc::clone(&reader));

        let merge = Arc::clone(self);
        let own = Arc::clone(&reader);
        runtime::spawn(self.ended.clone().run_until_cancelled_owned(async move {
            if let Err(reason) = merge.follow(&own).await {
                merge.failure.get_or_init(|| reason);
                return merge.ended.cancel();
            }
            own.update(|progress| {
                progress.phase = ReaderPhase::Left;
                progress.next = progress.next.max(progress.wanted);
            });
        }));
        reader
    }

    /// Delivers the messages of a group until it has left the ring.
    async fn follow(self: &Arc<Self>, reader: &GroupReader) -> Result<(), String> {
        let Some(backfill) = self.seek(reader).await else { return Ok(()) };
        let poller = Some(host::random().to_le_bytes()[0]);
        // See `watch::interest` for stale replies.
        let mut stale_end = None;
        let mut may_wait = true;
        let mut is_over = false;

        loop {
            // Use a long poll, unless the last one was interrupted, a stale reply is being
            // repeated, or another task waits for this reader.
            let (selection, growth) = self.channels.selection();
            let hurry = reader.hurry.notified();
            let ReaderProgress { next: from, wanted, .. } = *reader.progress.lock();
            let waits = may_wait && stale_end.is_none() && wanted <= from;
            may_wait = true;

            let wait_ms = if waits { whole_ms(WATCH_WAIT) } else { 0 };
            let request = WatchRequest { selection, from, wait_ms, poller, ..at_end() };
            let interrupted = async {
                tokio::select! { biased; () = hurry => {}, () = growth.wait() => {} }
            };
            let reply = tokio::select! {
                biased;
                reply = self.read(reader, request) => reply,
                () = interrupted, if waits => {
                    may_wait = false;
                    continue;
                }
            };

            match reply {
                Ok(batch) if stale_end.is_none() && growth.has_happened() => {
                    stale_end = Some(batch.next);
                }
                Ok(mut batch) => {
                    batch.truncate(stale_end.take().unwrap_or(ChangePosition::END));
                    is_over = batch.is_over;
                    self.deliver(reader, batch, &backfill).await?;
                    // A replica in this process may always have more.
                    yield_now().await;
                }
                Err(Error::Compacted { oldest }) => {
                    // Only a backfill (rule 4) may skip compacted messages. Otherwise, the feed
                    // fails (rule 3).
                    let oldest = oldest.parse::<GroupIndex>().map_err(|_| self.missed(reader))?;
                    let oldest = ChangePosition::behind(oldest.index);
                    if oldest <= from || oldest > backfill.end {
                        return Err(self.missed(reader));
                    }

                    reader.progress.lock().compacted_before = oldest;
                    self.check_complete(reader)?;
                    reader.advance(oldest);
                    stale_end = None;
                }
                Err(_) if self.has_left(reader) && !is_over => return Err(self.missed(reader)),
                Err(_) => sleep(WATCH_PAUSE).await,
            }

            // The reader ends when its group owns no keys and is not in the ring. While a task
            // waits for the reader, the group must also have fallen silent.
            let is_awaited = reader.progress.lock().is_awaited();
            if is_over && ((!is_awaited && !self.is_in_ring(reader)) || self.has_left(reader)) {
                return Ok(());
            }
        }
    }

    /// Finds the position at which a reader begins. Returns `None` if its group has left the ring.
    async fn seek(&self, reader: &GroupReader) -> Option<Backfill> {
        loop {
            if let Ok(WatchBatch { next: end, wall_ms, .. }) = self.read(reader, at_end()).await {
                // While the feed is starting, a reader begins at the end. Later, rule 4 applies.
                let age = self.started.get().map(Instant::elapsed);
                reader.update(|progress| {
                    progress.phase = ReaderPhase::Following;
                    if age.is_none() {
                        progress.next = end;
                    }
                });

                // Compute when the feed started by the group's clock, which dates the messages.
                let age_ms = age.unwrap_or_default().as_millis().try_into().unwrap_or(u64::MAX);
                return Some(Backfill { end, since: wall_ms.saturating_sub(age_ms) });
            }

            if self.has_left(reader) {
                return None;
            }
            sleep(WATCH_PAUSE).await;
        }
    }

    /// Reads from the reader's group. An error leaves `asked_at` set, so that the group's silence
    /// is measured from the first unanswered request.
    async fn read(&self, reader: &GroupReader, request: WatchRequest) -> Result<WatchBatch, Error> {
        reader.progress.lock().asked_at.get_or_insert_with(Instant::now);
        let deadline = Deadline::sliding(request_timeout());
        let batch = self.hub.source.read_old(reader.group, request, deadline).await?;
        reader.progress.lock().asked_at = None;
        Ok(batch)
    }

    /// Passes the messages of a batch to the sink, and advances the reader to the end of the batch.
    async fn deliver(
        self: &Arc<Self>,
        reader: &GroupReader,
        batch: WatchBatch,
        backfill: &Backfill,
    ) -> Result<(), String> {
        for (position, Event { change, ts, after, .. }) in batch.events {
            // Rule 4: skip messages that are older than the feed.
            if position < backfill.end && ts < backfill.since {
                continue;
            }

            // Rule 1. Advance before waiting, because the other reader may itself be waiting for an
            // earlier message of this group.
            if let Some(after) = after
                && !planted::bug(Bug::UnorderedMessages)
            {
                reader.advance(position);
                for before in &after.0 {
                    self.wait_for(reader, GroupId(before.group), before.index).await?;
                }
            }
            (self.sink)(change);
        }

        match batch.moved {
            Some(KeysMoved::Arrived { source, last, .. }) => {
                // Rule 2: stop right before the move, until the source's reader has caught up.
                reader.advance(ChangePosition {
                    index: batch.next.index,
                    part: batch.next.part.saturating_sub(1),
                });
                self.wait_for(reader, source, last).await?;
            }
            Some(KeysMoved::Departed { target, completed, .. }) => {
                // Later messages are in the target's log, so its backfill must not skip them.
                let arrival = ChangePosition::behind(completed);
                let target = self.reader(target, arrival);
                if batch.next > backfill.end && !target.is_initial {
                    // The reader of another source may have passed a later move already.
                    target.update(|progress| {
                        progress.needed_from =
                            Some(progress.needed_from.unwrap_or(arrival).min(arrival));
                    });
                    self.check_complete(&target)?;
                }
            }
            None => {}
        }

        reader.advance(batch.next);
        Ok(())
    }

    /// Waits until no message up to an entry of another group can be delivered any more.
    async fn wait_for(
        self: &Arc<Self>,
        waiter: &GroupReader,
        group: GroupId,
        index: Index,
    ) -> Result<(), String> {
        let position = ChangePosition::behind(index);
        let other = self.reader(group, position);

        // Rule 4: if the group has been down since the start, skip its messages instead of waiting.
        {
            let mut progress = other.progress.lock();
            if other.is_initial && progress.phase == ReaderPhase::Seeking {
                progress.next = progress.next.max(position);
            }
        }

        waiter.progress.lock().blocked_at = Some(Instant::now());
        let reached = timeout(WATCH_SILENCE_MAX, other.reach(position)).await;
        waiter.progress.lock().blocked_at = None;
        reached.map_err(|_| {
            format!("messages wait for shard {}, which doesn't answer", self.hub.source.name(group))
        })
    }

    /// Fails if the group has compacted messages that the feed needs.
    fn check_complete(&self, reader: &GroupReader) -> Result<(), String> {
        let ReaderProgress { needed_from, compacted_before, .. } = *reader.progress.lock();
        if needed_from.is_some_and(|needed| needed < compacted_before) {
            return Err(self.missed(reader));
        }
        Ok(())
    }

    fn is_in_ring(&self, reader: &GroupReader) -> bool {
        self.hub.source.group_ids().contains(&reader.group)
    }

    fn has_left(&self, reader: &GroupReader) -> bool {
        reader.is_silent_for(distance::timeout(LEFT_AFTER)) && !self.is_in_ring(reader)
    }

    fn missed(&self, reader: &GroupReader) -> String {
        format!("shard {} no longer has all messages", self.hub.source.name(reader.group))
    }
}

impl ReaderProgress {
    fn is_awaited(&self) -> bool {
        self.next < self.wanted
    }
}

impl GroupReader {
    fn update(&self, change: impl FnOnce(&mut ReaderProgress)) {
        change(&mut self.progress.lock());
        self.advanced.notify_waiters();
    }

    fn advance(&self, next: ChangePosition) {
        self.update(|progress| progress.next = progress.next.max(next));
    }

    /// Waits until the reader has passed everything before a position that is committed.
    async fn reach(&self, position: ChangePosition) {
        loop {
            // Created before the check, so that no change is missed.
            let advanced = self.advanced.notified();
            {
                let mut progress = self.progress.lock();
                if progress.next >= position || progress.phase == ReaderPhase::Left {
                    return;
                }
                progress.wanted = progress.wanted.max(position);
            }
            self.hurry.notify_waiters();
            advanced.await;
        }
    }

    fn is_silent_for(&self, time: Duration) -> bool {
        self.progress.lock().asked_at.is_some_and(|asked_at| asked_at.elapsed() >= time)
    }

    /// Whether the reader has waited for its group, or for another reader, for [`DOWN_AFTER`].
    fn is_stalled(&self) -> bool {
        let progress = self.progress.lock();
        let Some(since) = progress.asked_at.or(progress.blocked_at) else { return false };
        since.elapsed() >= distance::timeout(DOWN_AFTER)
    }

    /// Whether the group answers. The margin keeps groups that fail together from counting as up.
    fn is_up(&self) -> bool {
        !self.is_silent_for(distance::timeout(DOWN_AFTER) / 2)
            && self.progress.lock().phase == ReaderPhase::Following
    }
}
