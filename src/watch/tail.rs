//! The newest changes of one group, and the watchers that wait for them.
//!
//! The tail numbers changes as they arrive. For each watcher, it stores the number of the first
//! change that the watcher has to check, and wakes only the watchers of changed keys. A task
//! follows the group while it has watchers, and for [`WATCH_LINGER`] after that.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Deref;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use keyspace::redis::names;
use parking_lot::Mutex;
use sagedb_base::knobs;
use sagedb_base::limits::{
    WATCH_LINGER, WATCH_LOOK_EVENTS, WATCH_PAUSE, WATCH_SILENCE_MAX, WATCH_STEP_BYTES, WATCH_WAIT,
};
use sagedb_base::runtime;
use sagedb_protocol::watch::{
    Change, ChangePosition, Event, Filter, KeysMoved, WatchBatch, WatchRequest,
};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::watch::interest::{Growth, Interests};
use crate::watch::{GroupFeed, Hub, Watch, at_end};

const WATCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The most changes that are handed to one watcher at a time.
const WATCH_STEP_EVENTS: usize = 64;

/// A change that several watchers share.
#[derive(Debug)]
pub(crate) struct SharedEvent {
    event: Event,
    encoded: OnceLock<Bytes>,
}

impl SharedEvent {
    pub(super) fn new(event: Event) -> Arc<Self> {
        Arc::new(Self { event, encoded: OnceLock::new() })
    }

    /// The change as it is sent to clients. It is encoded only once.
    pub(crate) fn encoded(&self, encode: impl FnOnce(&Event) -> Bytes) -> Bytes {
        self.encoded.get_or_init(|| encode(&self.event)).clone()
    }
}

impl Deref for SharedEvent {
    type Target = Event;

    fn deref(&self) -> &Event {
        &self.event
    }
}

/// What a group reports to watchers.
#[derive(Debug)]
enum TailEvent {
    Change(Arc<SharedEvent>),
    Moved(Arc<KeysMoved>),
}

impl TailEvent {
    fn bytes(&self) -> usize {
        match self {
            Self::Change(event) => event.bytes(),
            Self::Moved(moved) => moved.bytes(),
        }
    }
}

/// A watcher's registration in a tail.
#[derive(Debug)]
pub(super) struct WatcherEntry {
    /// The number of the first change to check, or [`NOTHING`]. Written only under the tail's lock,
    /// like `slots`.
    first: AtomicU64,
    /// For each filter, the entry's index in the list of watchers of the same key or prefix.
    slots: Box<[AtomicUsize]>,
    wake: Arc<Notify>,
}

/// The watcher has seen all changes.
const NOTHING: u64 = u64::MAX;

impl WatcherEntry {
    /// Wakes the watcher to check the change with this number, unless an earlier one is pending.
    fn look_at(&self, number: u64) {
        if number < self.first.load(Ordering::Relaxed) {
            self.first.store(number, Ordering::Relaxed);
            self.wake.notify_one();
        }
    }
}

/// Whether an event concerns a watcher with these filters.
pub(super) fn matches(filters: &[Filter], event: &Event) -> bool {
    if let Change::Flush { .. } = event.change {
        return filters.iter().any(|filter| names::concerns(&event.key, &filter.span()));
    }
    filters.iter().any(|filter| filter.matches(&event.key))
}

/// What a watcher reads from a tail.
#[derive(Debug)]
pub(super) enum TailRead {
    /// All changes for the watcher up to `next`.
    Changes {
        events: Vec<(ChangePosition, Arc<SharedEvent>)>,
        next: ChangePosition,
        /// Whether the watcher should read again at once.
        more: bool,
        /// Whether the group owns nothing, and there are no more changes.
        is_over: bool,
    },
    /// Keys have moved. The position is the next one.
    Moved(Arc<KeysMoved>, ChangePosition),
    /// The tail no longer has all changes for the watcher.
    Behind,
    Ended(String),
}

#[derive(Debug, Default)]
pub(super) struct Tail(Mutex<TailState>);

#[derive(Debug, Default)]
struct TailState {
    /// The number of the oldest change in `events`.
    first: u64,
    events: VecDeque<(ChangePosition, TailEvent)>,
    bytes: usize,
    /// `events` has all selected changes from `start` to `head`. `None` until the first reply.
    start: Option<ChangePosition>,
    head: ChangePosition,
    interests: Interests,
    /// The end of the last reply, if that was [stale](crate::watch::interest).
    stale_end: Option<ChangePosition>,
    /// The position after the last event of a group that owns nothing.
    over_at: Option<ChangePosition>,
    index: WatcherIndex,
    watchers: usize,
    idle_since: Option<Instant>,
    /// Whether a task follows the group.
    followed: bool,
    ended: Option<String>,
}

impl Tail {
    /// Registers a watcher that has seen all changes before `from`, if the tail has the others.
    pub(super) fn register(
        &self,
        filters: &[Filter],
        from: ChangePosition,
        wake: &Arc<Notify>,
    ) -> Option<Arc<WatcherEntry>> {
        let mut state = self.0.lock();
        if from < state.start? {
            return None;
        }

        let seen = state.events.partition_point(|(position, _)| *position < from) as u64;
        let first = AtomicU64::new(state.first + seen);
        let slots = filters.iter().map(|_| AtomicUsize::default()).collect();
        let entry = Arc::new(WatcherEntry { first, slots, wake: Arc::clone(wake) });
        state.index.insert(filters, &entry);
        Some(entry)
    }

    pub(super) fn unregister(&self, filters: &[Filter], entry: &WatcherEntry) {
        self.0.lock().index.remove(filters, entry);
    }

    /// The size of the changes that the tail holds.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.0.lock().bytes
    }

    /// Why the tail no longer follows the group, if that is so.
    pub(super) fn ended(&self) -> Option<String> {
        self.0.lock().ended.clone()
    }

    /// Reads changes for a watcher, a limited number at a time.
    pub(super) fn read(
        &self,
        entry: &WatcherEntry,
        filters: &[Filter],
        from: ChangePosition,
    ) -> TailRead {
        let state = self.0.lock();
        if let Some(reason) = &state.ended {
            return TailRead::Ended(reason.clone());
        }

        let first = entry.first.load(Ordering::Relaxed);
        let mut events = Vec::new();
        let mut bytes = 0;
        if first != NOTHING {
            let Some(skipped) = first.checked_sub(state.first) else { return TailRead::Behind };
            let skipped = usize::try_from(skipped).unwrap_or(usize::MAX).min(state.events.len());
            for (looked, (position, reported)) in state.events.range(skipped..).enumerate() {
                let event = match reported {
                    _ if *position < from => None,
                    TailEvent::Change(event) if matches(filters, event) => Some(event),
                    TailEvent::Change(_) => None,
                    TailEvent::Moved(moved) if events.is_empty() => {
                        entry.first.store(first + looked as u64, Ordering::Relaxed);
                        return TailRead::Moved(Arc::clone(moved), position.next());
                    }
                    // The watcher gets the changes before the move first, so end this step here.
                    TailEvent::Moved(_) => {
                        bytes = usize::MAX;
                        None
                    }
                };

                // A step is bounded, because it holds the tail's lock. The first change may have
                // any size.
                bytes = bytes.saturating_add(event.map_or(0, |event| event.bytes()));
                let fits = events.is_empty() || bytes <= WATCH_STEP_BYTES;
                if looked == WATCH_LOOK_EVENTS || events.len() == WATCH_STEP_EVENTS || !fits {
                    entry.first.store(first + looked as u64, Ordering::Relaxed);
                    let next = from.max(*position);
                    return TailRead::Changes { events, next, more: true, is_over: false };
                }

                if let Some(event) = event {
                    events.push((*position, Arc::clone(event)));
                }
            }
            entry.first.store(NOTHING, Ordering::Relaxed);
        }

        // A watcher that is ahead of the tail may have seen keys arrive since.
        let is_over = state.over_at == Some(state.head) && from <= state.head && events.is_empty();
        TailRead::Changes { events, next: from.max(state.head), more: false, is_over }
    }

    /// Requests the changes of a watch until [`Tail::leave`]. Returns the position from which the
    /// tail gets all of them.
    pub(super) fn select(&self, watch: &Watch) -> ChangePosition {
        let mut state = self.0.lock();
        let next = state.stale_end.unwrap_or(state.head);
        state.interests.add(&watch.interest, &watch.filters, next)
    }

    /// Adds a new watcher. Returns whether the caller has to follow the group.
    fn join(&self) -> bool {
        let mut state = self.0.lock();
        state.watchers += 1;
        state.idle_since = None;

        let begins = !state.followed;
        if begins {
            state.followed = true;
            state.start = None;
            state.ended = None;
        }
        begins
    }

    pub(super) fn leave(&self, watch: &Watch) {
        let mut state = self.0.lock();
        state.interests.remove(&watch.interest, &watch.filters);
        state.watchers -= 1;
        state.idle_since = if state.watchers == 0 { Some(Instant::now()) } else { None };
    }

    /// Stops following the group if it has had no watchers for [`WATCH_LINGER`].
    fn stop_if_idle(&self) -> bool {
        let mut state = self.0.lock();
        let idle = state.idle_since.is_some_and(|since| since.elapsed() >= WATCH_LINGER);
        if idle {
            state.clear();
            state.followed = false;
        }
        idle
    }

    /// Starts at a position, for the first time or after a gap. Watchers notice that they are
    /// behind, and read the missing changes from the group.
    fn restart(&self, at: ChangePosition) {
        let mut state = self.0.lock();
        state.clear();
        state.start = Some(at);
        state.head = at;
        state.index.all().for_each(|entry| entry.look_at(0));
    }

    /// Adds a reply, and returns the position of the next request. Returns `None` for a
    /// [stale](crate::watch::interest) reply, whose changes must be requested again. The tail
    /// keeps only `bytes_max` bytes of earlier changes.
    fn append(
        &self,
        mut batch: WatchBatch,
        growth: &Growth,
        bytes_max: usize,
    ) -> Option<ChangePosition> {
        let mut state = self.0.lock();
        if let Some(end) = state.stale_end.take() {
            batch.truncate(end);
        } else if growth.has_happened() {
            state.stale_end = Some(batch.next);
            return None;
        }

        // The new changes stay until the next reply, so that watchers which keep up get them here.
        state.evict(bytes_max);
        for (position, event) in batch.events {
            state.push(position, TailEvent::Change(SharedEvent::new(event)));
        }
        if let Some(moved) = batch.moved {
            // The move comes right before the next position.
            let ChangePosition { index, part } = batch.next;
            let position = ChangePosition { index, part: part.saturating_sub(1) };
            state.push(position, TailEvent::Moved(Arc::new(moved)));
        }

        let was_over = state.over_at.is_some();
        state.head = batch.next;
        state.over_at = if batch.is_over { Some(batch.next) } else { None };
        if batch.is_over && !was_over {
            // The watchers may remove their cursors of this group.
            state.index.all().for_each(|entry| entry.wake.notify_one());
        }
        Some(batch.next)
    }

    /// Stops following the group, and wakes all watchers so that they end with `reason`.
    fn end(&self, reason: String) {
        let mut state = self.0.lock();
        state.clear();
        state.followed = false;
        state.ended = Some(reason);
        state.index.all().for_each(|entry| entry.look_at(0));
    }
}

impl TailState {
    fn clear(&mut self) {
        // Skips a number, so that every watcher notices that it is behind.
        self.first += self.events.len() as u64 + 1;
        self.events.clear();
        self.bytes = 0;
        self.start = None;
        self.over_at = None;
        self.stale_end = None;
    }

    /// Appends an event, and wakes its watchers.
    fn push(&mut self, position: ChangePosition, reported: TailEvent) {
        let number = self.first + self.events.len() as u64;
        match &reported {
            TailEvent::Change(event) if !matches!(event.change, Change::Flush { .. }) => {
                self.index.of_key(event.key.as_str()).for_each(|entry| entry.look_at(number));
            }
            TailEvent::Change(_) | TailEvent::Moved(_) => {
                self.index.all().for_each(|entry| entry.look_at(number));
            }
        }

        self.bytes += reported.bytes();
        self.events.push_back((position, reported));
    }

    /// Evicts the oldest events above a size limit.
    fn evict(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max {
            let Some((position, oldest)) = self.events.pop_front() else { return };
            self.bytes -= oldest.bytes();
            self.first += 1;
            self.start = Some(position.next());
        }
    }
}

/// Watchers, each with the number of its filter for this key or prefix.
type WatcherEntries = BTreeMap<Box<str>, Vec<(Arc<WatcherEntry>, usize)>>;

/// Finds the watchers of a changed key.
#[derive(Debug, Default)]
struct WatcherIndex {
    keys: WatcherEntries,
    prefixes: WatcherEntries,
    /// The lengths of the watched prefixes, so that a key needs one lookup for each length. Unused
    /// lengths stay until no prefix is watched.
    lengths: BTreeSet<usize>,
}

impl WatcherIndex {
    fn entries<'a>(&mut self, filter: &'a Filter) -> (&mut WatcherEntries, &'a str) {
        match filter {
            Filter::Key(key) => (&mut self.keys, key.as_str()),
            Filter::Prefix(prefix) => (&mut self.prefixes, prefix),
        }
    }

    fn insert(&mut self, filters: &[Filter], entry: &Arc<WatcherEntry>) {
        for (number, filter) in filters.iter().enumerate() {
            if let Filter::Prefix(prefix) = filter {
                self.lengths.insert(prefix.len());
            }

            let (entries, text) = self.entries(filter);
            let list = entries.entry(text.into()).or_default();
            entry.slots[number].store(list.len(), Ordering::Relaxed);
            list.push((Arc::clone(entry), number));
        }
    }

    fn remove(&mut self, filters: &[Filter], entry: &WatcherEntry) {
        for (number, filter) in filters.iter().enumerate() {
            let (entries, text) = self.entries(filter);
            let Some(list) = entries.get_mut(text) else { continue };

            // The last watcher of the list moves into the gap, and must learn its new index.
            let slot = entry.slots[number].load(Ordering::Relaxed);
            list.swap_remove(slot);
            if let Some((moved, number)) = list.get(slot) {
                moved.slots[*number].store(slot, Ordering::Relaxed);
            }
            if list.is_empty() {
                entries.remove(text);
            }
        }

        if self.prefixes.is_empty() {
            self.lengths.clear();
        }
    }

    fn of_key(&self, key: &str) -> impl Iterator<Item = &Arc<WatcherEntry>> {
        let lengths = self.lengths.range(..=key.len());
        let prefixes = lengths.filter_map(|length| self.prefixes.get(key.get(..*length)?));
        self.keys.get(key).into_iter().chain(prefixes).flatten().map(|(entry, _)| entry)
    }

    fn all(&self) -> impl Iterator<Item = &Arc<WatcherEntry>> {
        self.keys.values().chain(self.prefixes.values()).flatten().map(|(entry, _)| entry)
    }
}

impl Hub {
    /// Adds a new watcher of a group, and follows the group from now on.
    pub(super) fn join(self: &Arc<Self>, feed: &Arc<GroupFeed>) {
        if feed.tail.join() {
            let hub = Arc::clone(self);
            let feed = Arc::clone(feed);
            runtime::spawn(async move {
                let ended = tokio::select! {
                    biased;
                    () = hub.stopping.cancelled() => Err("the server is stopping".to_owned()),
                    ended = hub.follow(&feed) => ended,
                };
                if let Err(reason) = ended {
                    feed.tail.end(reason);
                }
            });
        }
    }

    /// Follows a group while it has watchers.
    async fn follow(&self, feed: &GroupFeed) -> Result<(), String> {
        let tail = &feed.tail;
        let wait_ms = u32::try_from(WATCH_WAIT.as_millis()).unwrap_or(u32::MAX);
        let mut from = ChangePosition::END;
        let mut answered = Instant::now();
        let poller = Some(host::random().to_le_bytes()[0]);
        // A new name interrupts only a request that waits. The next one doesn't wait.
        let mut waits = true;

        while !tail.stop_if_idle() {
            // The first request only asks for the end of the group's changes, where the tail
            // starts.
            let starts = from == ChangePosition::END;
            let (selection, growth) = tail.0.lock().interests.selection();
            let wait_ms = if waits && !starts { wait_ms } else { 0 };
            let request = WatchRequest { selection, from, wait_ms, poller, ..at_end() };
            let reply = tokio::select! {
                biased;
                reply = self.source.read(feed.group, request, Deadline::sliding(WATCH_TIMEOUT)) => reply,
                () = growth.wait(), if wait_ms > 0 => {
                    waits = false;
                    continue;
                }
            };

            match reply {
                Ok(batch) if starts => {
                    from = batch.next;
                    answered = Instant::now();
                    tail.restart(from);
                }
                Ok(batch) => {
                    let share = knobs::WATCH_TAIL_BYTES_MAX.get() / self.feeds.lock().len().max(1);
                    let next = tail.append(batch, &growth, share);
                    from = next.unwrap_or(from);
                    answered = Instant::now();
                    waits = next.is_some();
                    // A replica in this process may always have more.
                    tokio::task::yield_now().await;
                }
                // A new leader may have fewer changes. Watchers get the missing ones from other
                // members.
                Err(Error::Compacted { .. }) => from = ChangePosition::END,
                Err(error) if answered.elapsed() >= WATCH_SILENCE_MAX => {
                    return Err(self.silent(feed.group, &error));
                }
                Err(error) => {
                    let group = self.source.name(feed.group);
                    tracing::debug!(%error, %group, "could not read the changes of a shard");
                    tokio::time::sleep(WATCH_PAUSE).await;
                }
            }
        }
        Ok(())
    }
}
