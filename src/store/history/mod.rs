//! The latest changes of a group's keys, for watchers: a sliding window over the log.
//!
//! The window is in memory only. After a restart it has the changes of the entries that were
//! applied again, and after a snapshot it starts empty. It is bounded in bytes and drops the oldest
//! changes first. A request for changes that were dropped is refused, never answered partially.
//!
//! Large [payloads] are kept apart, and can't displace events from their third of the window. An
//! event says so if its payload was dropped, which ends only the watchers that need that payload.
//!
//! All but the newest events are encoded in blocks, where a small one takes a tenth of the memory.

mod payloads;

use std::borrow::Cow;
use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use keyspace::invariants::subtract;
use keyspace::redis::names::{self, DATABASES};
use memchr::memmem;
use parking_lot::Mutex;
use sagedb_base::knobs;
use sagedb_base::limits::{WATCH_BATCH_EVENTS_MAX, WATCH_LOOK_EVENTS};
use sagedb_protocol::selection::Selection;
use sagedb_protocol::watch::{Change, ChangePosition, Event, HistoryEvent, WatchBatch};
use sagedb_types::codec;
use sagedb_types::ids::Index;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use serde::{Deserialize, Serialize};

use crate::store::history::payloads::{PayloadClass, Payloads};

/// The size of a block, as [`HistoryEvent::bytes`] counts it, unless the window is small.
const BLOCK_BYTES: usize = 64 * 1024;
/// The most blocks that the search for a key decodes. A block is decoded if it contains the bytes
/// of the key, which may also be part of a value.
const DECODED_BLOCKS_MAX: usize = 32;
/// See [`EntryChanges::bound_derived`].
const DERIVED_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The changes of the entry that is being applied.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EntryChanges {
    /// The changes, in order.
    pub events: Vec<HistoryEvent>,
    derived_bytes: usize,
}

impl EntryChanges {
    /// Bounds the values that an entry reports but doesn't contain, as after `SETBIT`: a short
    /// entry can make any number of versions of a long string. After [`DERIVED_BYTES_MAX`], such a
    /// change loses its value.
    pub(in crate::store) fn bound_derived(&mut self, change: &mut Change) {
        if self.derived_bytes >= DERIVED_BYTES_MAX {
            *change = change.without_payload();
        }
        self.derived_bytes += change.payload_bytes();
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct RecordedEvent {
    position: ChangePosition,
    event: HistoryEvent,
    /// Where the payload is, if the event doesn't have it.
    payload: Option<PayloadClass>,
}

/// Consecutive changes.
#[derive(Debug)]
struct Block {
    last: ChangePosition,
    bytes: usize,
    /// Whether it has neither messages nor moves, so that subscribers can skip it.
    has_only_keys: bool,
    encoded: Box<[u8]>,
}

impl Block {
    fn events(&self) -> Cow<'_, [RecordedEvent]> {
        Cow::Owned(codec::decode(&self.encoded, usize::MAX).expect("we have encoded it"))
    }
}

/// The requested changes were dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Compacted {
    /// The first entry whose changes are complete.
    pub(crate) oldest: Index,
}

/// A window that the state machine extends, and others read.
pub(crate) type SharedHistory = Arc<Mutex<ChangeHistory>>;

/// The latest changes.
#[derive(Debug, Default)]
pub(crate) struct ChangeHistory {
    blocks: VecDeque<Block>,
    /// The changes after the last block.
    newest: Vec<RecordedEvent>,
    newest_bytes: usize,
    payloads: Payloads,
    /// The size of all events, without `payloads`.
    bytes: usize,
    bytes_max: usize,
    /// The first entry whose events are complete.
    from: Index,
    /// The first entry whose messages and moves are complete.
    messages_from: Index,
    /// The index of the next entry.
    to: Index,
    /// For each database, an entry after which none has flushed it.
    last_flushes: [Index; DATABASES as usize],
}

impl ChangeHistory {
    /// Starts a window of `bytes_max` bytes before entry `next`.
    pub(crate) fn new(bytes_max: usize, next: Index) -> Self {
        let last_flushes = [next.saturating_sub(1); DATABASES as usize];
        Self {
            bytes_max,
            from: next,
            messages_from: next,
            to: next,
            last_flushes,
            ..Self::default()
        }
    }

    /// An entry after which none has flushed a database that may have keys in these spans.
    pub(crate) fn last_flush(&self, spans: &[Span]) -> Index {
        let mut last = 0;
        for (database, flushed_at) in (0..).zip(self.last_flushes) {
            if flushed_at > last && spans.iter().any(|span| names::has_keys_in(database, span)) {
                last = flushed_at;
            }
        }
        last
    }

    /// Drops everything. The next entry is `next`.
    pub(crate) fn begin_anew(&mut self, next: Index) {
        *self = Self::new(self.bytes_max, next);
    }

    /// The index of the next entry.
    pub(crate) fn next_index(&self) -> Index {
        self.to
    }

    /// The first entry whose changes are complete.
    pub(crate) fn oldest(&self) -> Index {
        self.from.max(self.payloads.complete_from())
    }

    /// Whether the events after a position fill an eighth of the window.
    pub(crate) fn is_aging(&self, position: ChangePosition) -> bool {
        let before = self.blocks.partition_point(|block| block.last < position);
        (self.blocks.len() - before) * self.block_bytes() > self.bytes_max / 8
    }

    fn block_bytes(&self) -> usize {
        BLOCK_BYTES.min(self.bytes_max / 16)
    }

    /// Drops payloads or blocks until the window is within its limit. Call it before new entries
    /// are recorded, so that the last ones always remain.
    pub(crate) fn trim(&mut self) {
        self.shrink(1);
    }

    /// As [`ChangeHistory::trim`], down to the limit divided by `divisor`.
    pub(crate) fn shrink(&mut self, divisor: usize) {
        let bytes_max = self.bytes_max / divisor;
        // One payload that can't fit doesn't count. It would displace all others, and then itself.
        let fitting_max = if divisor == 1 { bytes_max - bytes_max / 3 } else { usize::MAX };

        while self.bytes + self.payloads.bytes() - self.payloads.largest_above(fitting_max)
            > bytes_max
        {
            // Payloads can't displace events from their third of the window.
            if self.bytes <= bytes_max / 3 {
                self.payloads.drop_one(bytes_max / 2);
                continue;
            }

            let Some(block) = self.blocks.pop_front() else { return };
            self.bytes = subtract(self.bytes, block.bytes);
            self.payloads.drop_upto(block.last);
            self.from = block.last.index + 1;
            if !block.has_only_keys {
                self.messages_from = self.from;
            }
        }
    }

    /// Records the changes of entry `index`.
    pub(crate) fn record(&mut self, index: Index, events: impl IntoIterator<Item = HistoryEvent>) {
        for (part, mut event) in (0..).zip(events) {
            if let HistoryEvent::Change(Event { key, change: Change::Flush { .. }, .. }) = &event
                && let Some(database) = names::locked_database(key)
            {
                self.last_flushes[usize::from(database)] = index;
            }

            let position = ChangePosition { index, part };
            let payload = match &mut event {
                HistoryEvent::Change(event) => self.payloads.take(position, &mut event.change),
                HistoryEvent::Moved(_) => None,
            };

            self.bytes += event.bytes();
            self.newest_bytes += event.bytes();
            self.newest.push(RecordedEvent { position, event, payload });
            if self.newest_bytes >= self.block_bytes() {
                self.end_block(position);
            }
        }

        self.to = index + 1;
    }

    /// Encodes the newest events as a block.
    fn end_block(&mut self, last: ChangePosition) {
        let mut buffer = Vec::with_capacity(self.newest_bytes);
        codec::encode_into(&self.newest, &mut buffer);
        let encoded = buffer.as_slice().into();

        let has_only_keys = self.newest.drain(..).all(|recorded| {
            matches!(recorded.event, HistoryEvent::Change(event) if event.change.channel().is_none())
        });
        let bytes = mem::take(&mut self.newest_bytes);
        self.blocks.push_back(Block { last, bytes, has_only_keys, encoded });
    }

    /// Returns the selected changes from a position on, up to `bytes_max` bytes, and the position
    /// of the next call. A call also ends after a number of events that it has returned or scanned,
    /// and where keys have moved. With [`ChangePosition::END`] it returns no events, and the
    /// current end.
    pub(crate) fn read(
        &self,
        selection: &Selection,
        from: ChangePosition,
        bytes_max: usize,
    ) -> Result<WatchBatch, Compacted> {
        let bytes_max = bytes_max.min(knobs::WATCH_BATCH_BYTES_MAX.get());
        let wants_keys = !selection.keys.is_empty() || !selection.values.is_empty();
        let complete_from = if wants_keys { self.from } else { self.messages_from };
        if from.index < complete_from {
            return Err(Compacted { oldest: self.oldest() });
        }

        let end = ChangePosition { index: self.to, part: 0 };
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut looked = 0;
        let first = self.blocks.partition_point(|block| block.last < from);
        let blocks = self.blocks.range(first..).filter(|block| wants_keys || !block.has_only_keys);
        for block in blocks.map(Block::events).chain([self.newest[..].into()]) {
            let first = block.partition_point(|recorded| recorded.position < from);
            for RecordedEvent { position, event, payload } in &block[first..] {
                let selected = match event {
                    HistoryEvent::Change(event) => {
                        self.select(selection, event, *position, *payload)
                    }
                    // A move is returned alone, after the events before it.
                    HistoryEvent::Moved(moved) if events.is_empty() => {
                        let moved = Some(moved.clone());
                        let next = position.next();
                        return Ok(WatchBatch { moved, next, ..WatchBatch::default() });
                    }
                    HistoryEvent::Moved(_) => {
                        return Ok(WatchBatch { events, next: *position, ..WatchBatch::default() });
                    }
                };

                // The first event is returned whatever its size, so that the reader advances.
                bytes += selected.as_ref().map_or(0, Event::bytes);
                let fits = events.is_empty() || bytes <= bytes_max;
                if looked == WATCH_LOOK_EVENTS || events.len() == WATCH_BATCH_EVENTS_MAX || !fits {
                    return Ok(WatchBatch { events, next: *position, ..WatchBatch::default() });
                }

                if let Some(event) = selected {
                    events.push((*position, event));
                }
                looked += 1;
            }
        }

        // The reader has caught up. A reader that is ahead of this replica keeps its position.
        let next = if from == ChangePosition::END { end } else { from.max(end) };
        Ok(WatchBatch { events, next, ..WatchBatch::default() })
    }

    /// Whether a key may have got a value in entry `from` or later: the window shows that, or
    /// doesn't reach back so far.
    pub(crate) fn may_have_written(&self, key: &Key, from: Index) -> bool {
        if from < self.from {
            return true;
        }

        let writes = |recorded: &RecordedEvent| {
            let HistoryEvent::Change(event) = &recorded.event else { return false };
            recorded.position.index >= from
                && event.key == *key
                && !matches!(event.change, Change::Delete | Change::Expire)
        };

        let first = self.blocks.partition_point(|block| block.last.index < from);
        // Searching a block is far cheaper than decoding it.
        let encoded = codec::encode(key);
        let finder = memmem::Finder::new(&encoded);
        let mut blocks =
            self.blocks.range(first..).filter(|block| finder.find(&block.encoded).is_some());

        if self.newest.iter().any(writes) {
            return true;
        }
        for block in blocks.by_ref().take(DECODED_BLOCKS_MAX) {
            if block.events().iter().any(writes) {
                return true;
            }
        }

        // A matching block that was not decoded may have a write.
        blocks.next().is_some()
    }

    /// The event as the selection asks for it: with its payload, without, or not at all.
    fn select(
        &self,
        selection: &Selection,
        event: &Event,
        position: ChangePosition,
        payload: Option<PayloadClass>,
    ) -> Option<Event> {
        // A filter can't tell whether it has keys of a database, so the watcher decides.
        if let Change::Flush { is_itemized } = event.change {
            let wants_keys = !selection.keys.is_empty() || !selection.values.is_empty();
            return if wants_keys && !is_itemized { Some(event.clone()) } else { None };
        }

        // The change with its payload, or `None` if the payload was dropped.
        let whole = || match payload {
            Some(class) => self.payloads.get(class, position),
            None => Some(&event.change),
        };

        let change = match event.change.channel() {
            Some(channel) if selection.channels.may_match(channel) => {
                whole().unwrap_or(&event.change).clone()
            }
            None if selection.values.may_match(event.key.as_bytes()) => {
                whole().cloned().unwrap_or(Change::DroppedValue { oldest: self.oldest() })
            }
            None if selection.keys.may_match(event.key.as_bytes()) => {
                event.change.without_payload()
            }
            Some(_) | None => return None,
        };

        Some(Event { key: event.key.clone(), change, after: event.after.clone(), ..*event })
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use sagedb_protocol::selection::{NameFilter, NameHash};
    use sagedb_protocol::watch::EVENT_OVERHEAD_BYTES;
    use sagedb_types::key::Key;
    use sagedb_types::value::Value;

    use super::*;

    fn event(key: &str, version: u64) -> Event {
        let value = Value::text("v");
        let change = Change::Put { value, expires: None };
        Event {
            key: Key::new(key).expect("a key"),
            change,
            ts: 0,
            version,
            notice: None,
            after: None,
        }
    }

    fn values_of(prefix: &[u8]) -> Selection {
        let values = NameFilter::of([NameHash::prefix(prefix)].into_iter());
        Selection { values, ..Selection::default() }
    }

    /// All changes from a position on, call by call.
    fn all(
        history: &ChangeHistory,
        selection: &Selection,
        mut from: ChangePosition,
    ) -> Result<Vec<(ChangePosition, u64)>, Compacted> {
        let mut all = Vec::new();
        loop {
            let batch = history.read(selection, from, usize::MAX)?;
            all.extend(batch.events.iter().map(|(place, event)| (*place, event.version)));
            if batch.next == from || batch.next.index == history.next_index() {
                return Ok(all);
            }
            from = batch.next;
        }
    }

    proptest! {
        #[test]
        fn changes_are_complete_and_told_once_or_refused(
            entries in vec(vec("[ab][ab]?", 0..4), 0..40),
            capacity in 0..80_usize,
            index in 0..50_u64,
            part in 0..4_u32,
            prefix in "[ab]?",
        ) {
            let mut history = ChangeHistory::new(capacity * (EVENT_OVERHEAD_BYTES + 3), 3);
            let mut model = Vec::new();
            let mut version = 0;
            for (index, keys) in (3..).zip(&entries) {
                let mut events = Vec::new();
                for (part, key) in (0..).zip(keys) {
                    version += 1;
                    model.push((ChangePosition { index, part }, key.clone(), version));
                    events.push(event(key, version));
                }
                history.trim();
                prop_assert!(history.bytes <= history.bytes_max);
                history.record(index, events.into_iter().map(HistoryEvent::Change));
            }
            let selection = values_of(prefix.as_bytes());
            let from = ChangePosition { index, part };
            let expected = model.iter().filter(|(place, key, _)| *place >= from && key.starts_with(&prefix));
            let expected: Vec<_> = expected.map(|(place, _, version)| (*place, *version)).collect();
            match all(&history, &selection, from) {
                Ok(batch) => prop_assert_eq!(batch, expected),
                Err(Compacted { oldest }) => {
                    prop_assert!(index < oldest);
                    let kept = all(&history, &selection, ChangePosition { index: oldest, part: 0 });
                    let rest: Vec<_> = expected.into_iter().filter(|(place, _)| place.index >= oldest).collect();
                    prop_assert_eq!(kept, Ok(rest));
                }
            }
        }
    }

    #[test]
    fn large_values_displace_neither_events_nor_smaller_values() {
        let mut history = ChangeHistory::new(1 << 20, 0);
        let put = |bytes| Change::Put { value: Value::bytes(vec![0; bytes]), expires: None };
        for index in 0..100 {
            let change = put(if index == 0 { 2000 } else { 100_000 });
            history.record(index, [HistoryEvent::Change(Event { change, ..event("a", index) })]);
            history.trim();
            assert!(history.bytes + history.payloads.bytes() <= history.bytes_max);
        }
        let batch = history.read(&values_of(b""), ChangePosition::default(), usize::MAX).unwrap();
        let changes = [0, 1, 89, 90].map(|index| batch.events[index].1.change.clone());
        let dropped = Change::DroppedValue { oldest: 90 };
        assert!(changes == [put(2000), dropped.clone(), dropped, put(100_000)]);
    }

    #[test]
    fn old_small_values_do_not_displace_a_new_large_one() {
        let mut history = ChangeHistory::new(1 << 20, 0);
        for index in 0..=500 {
            let bytes = if index == 500 { 600_000 } else { 2000 << (index % 4) };
            let change = Change::Put { value: Value::bytes(vec![0; bytes]), expires: None };
            history.record(index, [HistoryEvent::Change(Event { change, ..event("a", index) })]);
            history.trim();
        }
        assert!(history.oldest() < 500);
    }

    #[test]
    fn a_value_beyond_the_window_displaces_only_its_like() {
        let mut history = ChangeHistory::new(1 << 20, 0);
        let mut record = |index, bytes| {
            let change = Change::Put { value: Value::bytes(vec![0; bytes]), expires: None };
            history.record(index, [HistoryEvent::Change(Event { change, ..event("a", index) })]);
            history.trim();
            (history.oldest(), history.payloads.bytes())
        };
        record(0, 2000);
        assert_eq!(record(1, 3_000_000), (0, 3_002_000));
        assert_eq!(record(2, 3_000_001), (2, 3_002_001));
    }

    #[test]
    fn one_answer_is_bounded_in_events_bytes_and_work() {
        let mut history = ChangeHistory::new(usize::MAX, 0);
        history.record(0, (1..=5000).map(|version| HistoryEvent::Change(event("a", version))));
        let batch = history
            .read(&values_of(b""), ChangePosition::default(), usize::MAX)
            .expect("nothing was dropped");
        assert_eq!(batch.events.len(), WATCH_BATCH_EVENTS_MAX);
        assert_eq!(batch.next, ChangePosition { index: 0, part: 1024 });
        let few = history
            .read(&values_of(b""), ChangePosition::default(), 1000)
            .expect("nothing was dropped");
        assert_eq!(few.events.len(), 1000 / event("a", 1).bytes());
        let none = history
            .read(&values_of(b"b"), ChangePosition::default(), usize::MAX)
            .expect("nothing was dropped");
        assert_eq!(
            (none.events.len(), none.next.part),
            (0, 4096),
            "a call ends after a number of events"
        );
    }
}
