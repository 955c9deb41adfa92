//! The large values and messages of the history, apart from their events.
//!
//! There is a FIFO queue for each size class of values, and of messages. The queue with the most
//! bytes loses its oldest payload first (longest queue drop). So a flood of large values displaces
//! only values of its own size. A recent payload is spared, or a single large one would be dropped
//! before its watchers could read it.

use std::collections::VecDeque;
use std::mem;

use keyspace::invariants::subtract;
use sagedb_base::small::SmallMap;
use sagedb_protocol::watch::{Change, ChangePosition};
use sagedb_types::ids::Index;
use serde::{Deserialize, Serialize};

/// A larger value or message is kept apart from its event, in bytes.
const INLINE_BYTES_MAX: usize = 256;

/// Names a queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) struct PayloadClass {
    is_message: bool,
    size_log2: u32,
}

#[derive(Debug, Default)]
pub(super) struct Payloads {
    queues: SmallMap<PayloadClass, PayloadQueue>,
    /// The first entry from which no payload was dropped.
    complete_from: Index,
    /// The size of all payloads that were ever taken.
    taken_bytes: u64,
}

#[derive(Debug, Default)]
struct PayloadQueue {
    changes: VecDeque<HeldChange>,
    bytes: usize,
}

#[derive(Debug)]
struct HeldChange {
    position: ChangePosition,
    change: Change,
    /// [`Payloads::taken_bytes`] after this change.
    taken_bytes: u64,
}

impl Payloads {
    /// Takes the payload out of a change, if it is large.
    pub(super) fn take(&mut self, at: ChangePosition, change: &mut Change) -> Option<PayloadClass> {
        let bytes = change.payload_bytes();
        if bytes <= INLINE_BYTES_MAX {
            return None;
        }

        let class =
            PayloadClass { is_message: change.channel().is_some(), size_log2: bytes.ilog2() };
        let queue = self.queues.entry(class).or_default();
        queue.bytes += bytes;
        self.taken_bytes += bytes as u64;

        let change = mem::replace(change, change.without_payload());
        queue.changes.push_back(HeldChange { position: at, change, taken_bytes: self.taken_bytes });
        Some(class)
    }

    /// A change with its payload, unless that was dropped.
    pub(super) fn get(&self, class: PayloadClass, at: ChangePosition) -> Option<&Change> {
        let changes = &self.queues.get(&class)?.changes;
        let index = changes.binary_search_by_key(&at, |held| held.position).ok()?;
        Some(&changes[index].change)
    }

    pub(super) fn bytes(&self) -> usize {
        self.queues.values().map(|queue| queue.bytes).sum()
    }

    /// The size of the newest payload of the largest class, if it exceeds `bytes`; otherwise 0.
    pub(super) fn largest_above(&self, bytes: usize) -> usize {
        let newest = self.queues.values().filter_map(|queue| queue.changes.back());
        let sizes = newest.map(|held| held.change.payload_bytes());
        sizes.filter(|size| *size > bytes).max().unwrap_or(0)
    }

    pub(super) fn complete_from(&self) -> Index {
        self.complete_from
    }

    /// Drops the oldest payload of the longest queue. If fewer than `recent_bytes` of payloads have
    /// followed that one, drops the oldest of all instead.
    pub(super) fn drop_one(&mut self, recent_bytes: usize) {
        // The age of a queue is the size of all payloads that have arrived after its oldest one.
        let age =
            |queue: &PayloadQueue| Some(self.taken_bytes - queue.changes.front()?.taken_bytes);
        let victim = match self.queues.values_mut().max_by_key(|queue| queue.bytes) {
            Some(longest) if age(longest) >= Some(recent_bytes as u64) => Some(longest),
            _ => self.queues.values_mut().max_by_key(|queue| age(queue)),
        };

        if let Some(dropped) = victim.and_then(PayloadQueue::pop) {
            self.complete_from = self.complete_from.max(dropped.index + 1);
        }
    }

    /// Drops all payloads up to a position, inclusive.
    pub(super) fn drop_upto(&mut self, last: ChangePosition) {
        self.queues.retain(|_, queue| {
            while queue.changes.front().is_some_and(|held| held.position <= last) {
                queue.pop();
            }
            !queue.changes.is_empty()
        });
    }
}

impl PayloadQueue {
    fn pop(&mut self) -> Option<ChangePosition> {
        let HeldChange { position, change, .. } = self.changes.pop_front()?;
        self.bytes = subtract(self.bytes, change.payload_bytes());
        Some(position)
    }
}
