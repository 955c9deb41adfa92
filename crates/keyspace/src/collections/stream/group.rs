//! Consumer groups. A group delivers each entry to one of its consumers. The entry is then pending
//! until it is acknowledged, and another consumer can claim it.

use std::ops::RangeInclusive;

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::entry::{EntryId, Fields, range};
use super::summary::{ID_BYTES, NUMBER_BYTES};
use crate::TimestampMs;
use crate::bounded::bounded;
use crate::collections::{Element, Summary, digest};
use crate::limits::ELEMENTS_MAX;

/// Consumers that share the entries of a stream.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConsumerGroup {
    pub(super) position: Position,
    consumers: OrdMap<Element, Consumer>,
    pending: OrdMap<EntryId, PendingEntry>,
    /// Of the consumers and the pending entries.
    summary: Summary,
}

/// How far a group has read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Position {
    /// The group delivers the entries with greater ids.
    pub last_delivered: EntryId,
    /// How many entries were ever added up to that id, if it is known.
    pub entries_read: Option<u64>,
}

/// A member of a group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Consumer {
    /// When it last used the group.
    pub activity: Activity,
    /// An index of the group's pending entries that it owns.
    pending: OrdSet<EntryId>,
}

/// When a consumer last used its group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Activity {
    /// Its last attempt to read or claim.
    pub seen_time: TimestampMs,
    /// When it last became the owner of an entry.
    pub active_time: Option<TimestampMs>,
}

/// An entry that was delivered and is not acknowledged. The stream may no longer have it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingEntry {
    /// The name of its owner.
    pub consumer: Element,
    /// Its last delivery.
    pub delivery: Delivery,
}

/// The last delivery of a pending entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Delivery {
    /// When it happened.
    pub time: TimestampMs,
    /// The number of deliveries so far.
    pub count: u64,
}

/// A change of a [`ConsumerGroup`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum GroupMutation {
    /// Moves the group.
    SetPosition(Position),
    /// Delivers the entries behind the group's position, and moves the group.
    Deliver {
        /// The name of the consumer, which is created if it doesn't exist.
        consumer: Element,
        /// Its new times. The entries are delivered at its seen time.
        activity: Activity,
        /// The number of entries that become pending: 0 for `NOACK`.
        pending: usize,
        /// The new position.
        position: Position,
    },
    /// Creates or updates a consumer.
    SetConsumer {
        /// Its name.
        consumer: Element,
        /// Its new times.
        activity: Activity,
        /// Entries that become pending for it, even if another consumer owns them.
        #[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")]
        claimed: Vec<(EntryId, Delivery)>,
    },
    /// Removes the consumer with this name, and its pending entries.
    DeleteConsumer(Element),
    /// Removes pending entries.
    Acknowledge(#[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")] Vec<EntryId>),
}

impl ConsumerGroup {
    /// How far the group has read.
    pub fn position(&self) -> Position {
        self.position
    }

    /// The consumer with this name.
    pub fn consumer(&self, name: &[u8]) -> Option<&Consumer> {
        self.consumers.get(name)
    }

    /// The consumers, in the order of their names.
    pub fn consumers(&self) -> impl ExactSizeIterator<Item = (&Element, &Consumer)> {
        self.consumers.iter()
    }

    /// The number of pending entries.
    pub fn pending_count(&self) -> usize {
        self.pending.len()
    }

    /// The pending entry with this id.
    pub fn pending_entry(&self, id: EntryId) -> Option<&PendingEntry> {
        self.pending.get(&id)
    }

    /// The pending entries with these ids, in order.
    pub fn pending(
        &self,
        ids: RangeInclusive<EntryId>,
    ) -> impl DoubleEndedIterator<Item = (EntryId, &PendingEntry)> {
        range(&self.pending, ids)
    }

    /// The pending entries with these ids that a consumer owns, in order.
    pub fn pending_of<'a>(
        &'a self,
        consumer: &[u8],
        ids: RangeInclusive<EntryId>,
    ) -> impl Iterator<Item = (EntryId, &'a PendingEntry)> + use<'a> {
        let owned = self.consumer(consumer).filter(|_| !ids.is_empty());
        let owned = owned.map(|consumer| consumer.pending.range(ids)).into_iter().flatten();
        owned.filter_map(|id| Some((*id, self.pending.get(id)?)))
    }

    pub(super) fn summary(&self, name: &[u8]) -> Summary {
        let Position { last_delivered: id, entries_read: read } = self.position;
        let read = read.map_or(0, |read| read.wrapping_add(1));
        let own = Summary::of_record(name, [id.ms, id.sequence, read, self.summary.digest]);
        Summary { bytes: own.bytes + self.summary.bytes, ..own }
    }

    pub(super) fn apply(&mut self, mutation: &GroupMutation, entries: &OrdMap<EntryId, Fields>) {
        match mutation {
            GroupMutation::SetPosition(position) => self.position = *position,
            GroupMutation::Deliver { consumer, activity, pending, position } => {
                let delivery = Delivery { time: activity.seen_time, count: 1 };
                let next = range(entries, self.position.last_delivered.successors()).take(*pending);
                self.set_consumer(consumer, *activity, next.map(|(id, _)| (id, delivery)));
                self.position = *position;
            }
            GroupMutation::SetConsumer { consumer, activity, claimed } => {
                self.set_consumer(consumer, *activity, claimed.iter().copied());
            }
            GroupMutation::DeleteConsumer(name) => {
                if let Some(consumer) = self.consumers.remove(name) {
                    self.summary.unmerge(consumer.activity.summary(name));
                    consumer.pending.iter().for_each(|id| self.acknowledge(*id));
                }
            }
            GroupMutation::Acknowledge(ids) => ids.iter().for_each(|id| self.acknowledge(*id)),
        }
    }

    /// Creates or updates a consumer, and makes it the owner of some entries.
    pub(super) fn set_consumer(
        &mut self,
        name: &Element,
        activity: Activity,
        claimed: impl Iterator<Item = (EntryId, Delivery)>,
    ) {
        // All pending entries of a consumer share one copy of its name.
        let name = self.consumers.get_key_value(name).map_or(name, |(name, _)| name).clone();
        if let Some(consumer) = self.consumers.get_mut(&name) {
            self.summary.unmerge(consumer.activity.summary(&name));
            consumer.activity = activity;
        } else {
            self.consumers.insert(name.clone(), Consumer { activity, pending: OrdSet::new() });
        }
        self.summary.merge(activity.summary(&name));
        for (id, delivery) in claimed {
            self.acknowledge(id);
            let entry = PendingEntry { consumer: name.clone(), delivery };
            self.summary.merge(entry.summary(id));
            self.pending.insert(id, entry);
            if let Some(consumer) = self.consumers.get_mut(&name) {
                consumer.pending.insert(id);
            }
        }
    }

    fn acknowledge(&mut self, id: EntryId) {
        let Some(entry) = self.pending.remove(&id) else { return };
        self.summary.unmerge(entry.summary(id));
        if let Some(consumer) = self.consumers.get_mut(&entry.consumer) {
            consumer.pending.remove(&id);
        }
    }
}

impl Consumer {
    /// The number of pending entries that it owns.
    pub fn pending_count(&self) -> usize {
        self.pending.len()
    }
}

impl Activity {
    fn summary(self, name: &[u8]) -> Summary {
        let active_time = self.active_time.map_or(0, |time| time.wrapping_add(1));
        Summary::of_record(name, [self.seen_time, active_time])
    }
}

impl PendingEntry {
    /// The owner's name doesn't count for the size, because it is stored and encoded only once.
    fn summary(&self, id: EntryId) -> Summary {
        let numbers = [id.ms, id.sequence, self.delivery.time, self.delivery.count];
        let digest = digest(&self.consumer, numbers.map(u64::to_le_bytes).as_flattened());
        Summary { bytes: numbers.len() * NUMBER_BYTES, digest }
    }
}

impl Delivery {
    /// The milliseconds since the delivery.
    pub fn idle(self, now: TimestampMs) -> u64 {
        now.saturating_sub(self.time)
    }
}

impl GroupMutation {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::SetPosition(_) => ID_BYTES + 2 * NUMBER_BYTES,
            Self::Deliver { consumer, .. } => consumer.len() + ID_BYTES + 5 * NUMBER_BYTES,
            Self::SetConsumer { consumer, claimed, .. } => {
                consumer.len() + 3 * NUMBER_BYTES + claimed.len() * (ID_BYTES + 2 * NUMBER_BYTES)
            }
            Self::DeleteConsumer(name) => name.len() + NUMBER_BYTES,
            Self::Acknowledge(ids) => ids.len() * ID_BYTES + NUMBER_BYTES,
        }
    }
}
