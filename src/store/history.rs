//! The latest changes of a group's keys, for watchers: a sliding window over the log.
//!
//! The window is in memory only. After a restart it has the changes of the entries that were
//! applied again, and after a snapshot it starts empty. It is bounded in bytes and drops the oldest
//! changes first. A request for changes that were dropped is refused, never answered partially.
//!
//! All but the newest changes are encoded in blocks, where a small one takes a tenth of the memory.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::mem;

use crate::limits::{WATCH_BATCH_BYTES_MAX, WATCH_BATCH_EVENTS_MAX, WATCH_LOOK_EVENTS};
use crate::protocol::watch::{ChangePosition, HistoryEvent, WatchBatch};
use crate::types::codec;
use crate::types::ids::Index;
use crate::types::kv::scan::Span;

/// The size of a block, as [`HistoryEvent::bytes`] counts it, unless the window is small.
const BLOCK_BYTES: usize = 64 * 1024;
/// A larger event shares its value with the map, so encoding it would take more memory.
const ENCODED_BYTES_MAX: usize = 1024;

type Events = Vec<(ChangePosition, HistoryEvent)>;

/// Consecutive changes.
#[derive(Debug)]
struct Block {
    last: ChangePosition,
    bytes: usize,
    events: BlockEvents,
}

#[derive(Debug)]
enum BlockEvents {
    Plain(Events),
    Encoded(Box<[u8]>),
}

impl Block {
    fn events(&self) -> Cow<'_, [(ChangePosition, HistoryEvent)]> {
        match &self.events {
            BlockEvents::Plain(events) => Cow::Borrowed(events),
            BlockEvents::Encoded(bytes) => {
                Cow::Owned(codec::decode(bytes, usize::MAX).expect("we have encoded it"))
            }
        }
    }
}

/// The requested changes were dropped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Compacted {
    /// The first entry whose changes are complete.
    pub(crate) oldest: Index,
}

/// The latest changes.
#[derive(Debug)]
pub(crate) struct ChangeHistory {
    blocks: VecDeque<Block>,
    /// The changes after the last block.
    newest: Events,
    newest_bytes: usize,
    /// The size of all changes.
    bytes: usize,
    bytes_max: usize,
    /// The first entry whose changes are complete.
    from: Index,
    /// The index of the next entry.
    to: Index,
}

impl ChangeHistory {
    /// Starts a window of `bytes_max` bytes before entry `next`.
    pub(crate) fn new(bytes_max: usize, next: Index) -> Self {
        let (blocks, newest) = Default::default();
        Self { blocks, newest, newest_bytes: 0, bytes: 0, bytes_max, from: next, to: next }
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
        self.from
    }

    /// Drops the oldest blocks until the window is within its limit. Call it before new entries
    /// are recorded, so that the last ones always remain.
    pub(crate) fn trim(&mut self) {
        while self.bytes > self.bytes_max
            && let Some(block) = self.blocks.pop_front()
        {
            self.bytes -= block.bytes;
            self.from = block.last.index + 1;
        }
    }

    /// Records the changes of entry `index`.
    pub(crate) fn record(&mut self, index: Index, events: impl IntoIterator<Item = HistoryEvent>) {
        for (part, event) in (0..).zip(events) {
            let position = ChangePosition { index, part };
            self.bytes += event.bytes();
            self.newest_bytes += event.bytes();
            self.newest.push((position, event));
            if self.newest_bytes >= BLOCK_BYTES.min(self.bytes_max / 16) {
                self.end_block(position);
            }
        }
        self.to = index + 1;
    }

    fn end_block(&mut self, last: ChangePosition) {
        let events = if self.newest.iter().all(|(_, event)| event.bytes() <= ENCODED_BYTES_MAX) {
            BlockEvents::Encoded(codec::encode(&self.newest).as_slice().into())
        } else {
            BlockEvents::Plain(self.newest.clone())
        };
        self.newest.clear();
        self.blocks.push_back(Block { last, bytes: mem::take(&mut self.newest_bytes), events });
    }

    /// Returns the changes of a span from a position on, up to `bytes_max` bytes, and the position
    /// of the next call. A call also ends after a number of events that it has returned or scanned,
    /// and where keys have moved. With [`ChangePosition::END`] it returns no events, and the
    /// current end.
    pub(crate) fn read(
        &self,
        span: &Span,
        from: ChangePosition,
        bytes_max: usize,
    ) -> Result<WatchBatch, Compacted> {
        let bytes_max = bytes_max.min(WATCH_BATCH_BYTES_MAX);
        if from.index < self.from {
            return Err(Compacted { oldest: self.from });
        }
        let end = ChangePosition { index: self.to, part: 0 };
        let (mut events, mut bytes, mut looked) = (Vec::new(), 0, 0);
        let first = self.blocks.partition_point(|block| block.last < from);
        for block in self.blocks.range(first..).map(Block::events).chain([self.newest[..].into()]) {
            let first = block.partition_point(|(position, _)| *position < from);
            for (position, reported) in &block[first..] {
                let event = match reported {
                    HistoryEvent::Change(event) => event,
                    HistoryEvent::Moved(moved) if events.is_empty() => {
                        let (moved, next) = (Some(moved.clone()), position.next());
                        return Ok(WatchBatch { moved, next, ..WatchBatch::default() });
                    }
                    HistoryEvent::Moved(_) => {
                        return Ok(WatchBatch { events, next: *position, ..WatchBatch::default() });
                    }
                };
                let is_asked = span.holds(&event.key);
                bytes += if is_asked { event.bytes() } else { 0 };
                let fits = events.is_empty() || bytes <= bytes_max;
                if looked == WATCH_LOOK_EVENTS || events.len() == WATCH_BATCH_EVENTS_MAX || !fits {
                    return Ok(WatchBatch { events, next: *position, ..WatchBatch::default() });
                }
                if is_asked {
                    events.push((*position, event.clone()));
                }
                looked += 1;
            }
        }
        let next = if from == ChangePosition::END { end } else { from.max(end) };
        Ok(WatchBatch { events, next, ..WatchBatch::default() })
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::protocol::watch::{Change, EVENT_OVERHEAD_BYTES, Event};
    use crate::types::key::Key;
    use crate::types::value::Value;

    fn event(key: &str, version: u64) -> Event {
        let value = Value::text("v");
        let change = Change::Put { value, expires: None };
        Event { key: Key::new(key).expect("a key"), change, ts: 0, version, notice: None }
    }

    /// All changes from a position on, call by call.
    fn all(
        history: &ChangeHistory,
        span: &Span,
        mut from: ChangePosition,
    ) -> Result<Vec<(ChangePosition, u64)>, Compacted> {
        let mut all = Vec::new();
        loop {
            let batch = history.read(span, from, usize::MAX)?;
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
            let (mut model, mut version) = (Vec::new(), 0);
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
            let (span, from) = (Span::of_prefix(prefix.as_bytes()), ChangePosition { index, part });
            let expected = model.iter().filter(|(place, key, _)| *place >= from && key.starts_with(&prefix));
            let expected: Vec<_> = expected.map(|(place, _, version)| (*place, *version)).collect();
            match all(&history, &span, from) {
                Ok(batch) => prop_assert_eq!(batch, expected),
                Err(Compacted { oldest }) => {
                    prop_assert!(index < oldest);
                    let kept = all(&history, &span, ChangePosition { index: oldest, part: 0 });
                    let rest: Vec<_> = expected.into_iter().filter(|(place, _)| place.index >= oldest).collect();
                    prop_assert_eq!(kept, Ok(rest));
                }
            }
        }
    }

    #[test]
    fn one_answer_is_bounded_in_events_bytes_and_work() {
        let mut history = ChangeHistory::new(usize::MAX, 0);
        history.record(0, (1..=5000).map(|version| HistoryEvent::Change(event("a", version))));
        let batch = history
            .read(&Span::default(), ChangePosition::default(), usize::MAX)
            .expect("nothing was dropped");
        assert_eq!(batch.events.len(), WATCH_BATCH_EVENTS_MAX);
        assert_eq!(batch.next, ChangePosition { index: 0, part: 1024 });
        let few = history
            .read(&Span::default(), ChangePosition::default(), 1000)
            .expect("nothing was dropped");
        assert_eq!(few.events.len(), 1000 / event("a", 1).bytes());
        let none = history
            .read(&Span::of_prefix(b"b"), ChangePosition::default(), usize::MAX)
            .expect("nothing was dropped");
        assert_eq!(
            (none.events.len(), none.next.part),
            (0, 4096),
            "a call ends after a number of events"
        );
    }
}
