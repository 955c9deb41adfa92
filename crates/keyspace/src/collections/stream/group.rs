//! Consumer groups. A group delivers each entry to one of its consumers. The entry is then pending
//! until it is acknowledged, and another consumer can claim it. A consumer can also release it
//! (`XNACK`): it then stays pending without an owner.

use std::collections::BTreeMap;
use std::mem;
use std::ops::RangeInclusive;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::entry::{EntryId, entries_in};
use super::pending::{Delivery, Owner, PendingEntry, Priority, ReleasedEntry};
use super::summary::{ID_BYTES, NUMBER_BYTES, summary_of};
use crate::TimestampMs;
use crate::collections::{Element, PageSpace};
use crate::encoding::bounded::bounded;
use crate::free;
use crate::invariants::{invariant, subtract};
use crate::limits::{CHUNK_BYTES, ELEMENTS_MAX, PAGE_BYTES, WRITE_BYTES_MAX};
use crate::tree::{Summary, Tree};

/// The most pending entries in one mutation of a patch.
const CHUNK_ENTRIES_MAX: usize = CHUNK_BYTES / 64;
/// The mutation of each consumer repeats the name of its group, and those of a page must fit into
/// one request. So this many bytes of repetitions count as one byte of the page.
const NAME_REPETITIONS_PER_BYTE: usize = WRITE_BYTES_MAX / PAGE_BYTES / 4;
/// A group with more consumers and pending entries is freed by another thread.
const FREED_INLINE_MAX: usize = 4096;

/// Consumers that share the entries of a stream.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ConsumerGroup {
    pub(super) position: Position,
    consumers: OrdMap<Element, Consumer>,
    pending: OrdMap<EntryId, PendingEntry>,
    /// An index of the pending entries, in the order in which they are claimed.
    queue: OrdSet<(Priority, EntryId)>,
    released_count: usize,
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

impl Activity {
    /// Whether an attempt that finds nothing must update the seen time. If each did, an idle
    /// consumer would keep writing to the log.
    pub fn is_outdated(self, now: TimestampMs) -> bool {
        const STALENESS_MS_MAX: u64 = 1000;
        now.saturating_sub(self.seen_time) > STALENESS_MS_MAX
    }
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
    /// Makes entries pending without an owner.
    Release(#[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")] Vec<ReleasedEntry>),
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
        let found = (!ids.is_empty()).then(|| self.pending.range(ids));
        found.into_iter().flatten().map(|(id, entry)| (*id, entry))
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

    /// The released entries, and then the other pending entries, the longest idle first.
    pub fn claimable(&self) -> impl Iterator<Item = (EntryId, &PendingEntry)> {
        self.queue.iter().filter_map(|(_, id)| Some((*id, self.pending.get(id)?)))
    }

    /// The released entries, in the order of their release.
    pub fn released(&self) -> impl DoubleEndedIterator<Item = ReleasedEntry> {
        let released = self.queue.range(..(Priority::Delivered(0), EntryId::MIN));
        released.filter_map(|(_, id)| self.pending.get(id)?.as_released(*id))
    }

    /// The place in that order for the next released entry.
    pub(crate) fn next_release_order(&self) -> u64 {
        self.released().next_back().map_or(0, |last| last.order.saturating_add(1))
    }

    /// The number of released entries.
    pub fn released_count(&self) -> usize {
        self.released_count
    }

    pub(super) fn summary(&self, name: &[u8]) -> Summary {
        let Position { last_delivered: id, entries_read: read } = self.position;
        let read = read.map_or(0, |read| read.wrapping_add(1));
        let own = summary_of(name, [id.ms, id.sequence, read, self.summary.digest]);
        Summary { digest: own.digest, ..own + self.summary }
    }

    /// The mutations that turn `old` into this group.
    pub(super) fn changes_since(&self, old: &Self) -> Vec<GroupMutation> {
        let mut mutations = Vec::new();
        let mut claims = BTreeMap::<&Element, Vec<(EntryId, Delivery)>>::new();
        for change in old.consumers.diff(&self.consumers) {
            match change {
                DiffItem::Remove(name, _) => {
                    mutations.push(GroupMutation::DeleteConsumer(name.clone()));
                }
                DiffItem::Add(name, _) | DiffItem::Update { new: (name, _), .. } => {
                    claims.insert(name, Vec::new());
                }
            }
        }

        let mut acknowledged = Vec::new();
        let mut released = Vec::new();
        for change in old.pending.diff(&self.pending) {
            match change {
                DiffItem::Remove(id, _) => acknowledged.push(*id),
                DiffItem::Add(id, entry) | DiffItem::Update { new: (id, entry), .. } => {
                    if let Some(consumer) = entry.consumer() {
                        claims.entry(consumer).or_default().push((*id, entry.delivery));
                    }
                    released.extend(entry.as_released(*id));
                }
            }
        }

        let acknowledged = acknowledged.chunks(CHUNK_ENTRIES_MAX);
        mutations.extend(acknowledged.map(|ids| GroupMutation::Acknowledge(ids.to_vec())));
        let released = released.chunks(CHUNK_ENTRIES_MAX);
        mutations.extend(released.map(|entries| GroupMutation::Release(entries.to_vec())));

        for (name, claimed) in claims {
            let activity = self.consumer(name).map(|owner| owner.activity).unwrap_or_default();
            // A consumer without new entries still needs one mutation, for its times.
            let chunks =
                claimed.chunks(CHUNK_ENTRIES_MAX).chain(claimed.is_empty().then_some(&[][..]));
            mutations.extend(chunks.map(|claimed| GroupMutation::SetConsumer {
                consumer: name.clone(),
                activity,
                claimed: claimed.to_vec(),
            }));
        }

        mutations.push(GroupMutation::SetPosition(self.position));
        mutations
    }

    /// The consumers and pending entries that a page takes, after `skipped` of them.
    pub(super) fn slice(&self, own_name: &[u8], mut skipped: usize, space: &mut PageSpace) -> Self {
        let repeated_bytes = own_name.len() / NAME_REPETITIONS_PER_BYTE;
        let mut slice = Self::default();
        slice.position = self.position;

        for (name, consumer) in &self.consumers {
            if let Some(left) = skipped.checked_sub(1 + consumer.pending.len()) {
                skipped = left;
                continue;
            }
            if skipped == 0 && !space.takes(consumer.activity.summary(name).bytes + repeated_bytes)
            {
                break;
            }

            let ids = consumer.pending.iter().skip(mem::take(&mut skipped).saturating_sub(1));
            let ids = ids.take_while(|_| space.takes(ID_BYTES + 2 * NUMBER_BYTES));
            let pending = ids.filter_map(|id| Some((*id, self.pending.get(id)?.delivery)));
            slice.set_consumer(name, consumer.activity, pending);
        }

        let released = self.queue.iter().take(self.released_count).skip(skipped);
        let released = released.take_while(|_| space.takes(ID_BYTES + 2 * NUMBER_BYTES));
        for entry in released.filter_map(|(_, id)| self.pending.get(id)?.as_released(*id)) {
            slice.release(entry);
        }
        slice
    }

    /// The number of consumers and pending entries.
    pub(super) fn records(&self) -> usize {
        self.summary.len
    }

    pub(super) fn apply(&mut self, mutation: &GroupMutation, entries: &Tree) {
        match mutation {
            GroupMutation::SetPosition(position) => self.position = *position,
            GroupMutation::Deliver { consumer, activity, pending, position } => {
                let delivery = Delivery { time: activity.seen_time, count: 1 };
                let next =
                    entries_in(entries, &self.position.last_delivered.successors()).take(*pending);
                self.set_consumer(consumer, *activity, next.map(|(id, _)| (id, delivery)));
                self.position = *position;
            }
            GroupMutation::SetConsumer { consumer, activity, claimed } => {
                self.set_consumer(consumer, *activity, claimed.iter().copied());
            }
            GroupMutation::DeleteConsumer(name) => {
                if let Some(consumer) = self.consumers.remove(name) {
                    self.summary -= consumer.activity.summary(name);
                    consumer.pending.iter().for_each(|id| self.acknowledge(*id));
                }
            }
            GroupMutation::Acknowledge(ids) => ids.iter().for_each(|id| self.acknowledge(*id)),
            GroupMutation::Release(entries) => {
                for entry in entries {
                    self.release(*entry);
                }
            }
        }

        self.assert_indexes();
    }

    /// No mutation can break these rules, whatever it contains.
    fn assert_indexes(&self) {
        let pending = self.pending.len();
        let queued = self.queue.len();
        invariant!(queued == pending, "the queue has {queued} of {pending} pending entries");

        let records = self.consumers.len() + pending;
        let counted = self.summary.len;
        invariant!(counted == records, "the summary counts {counted} of {records} records");

        let released = self.released_count;
        invariant!(released <= pending, "{released} of {pending} pending entries are released");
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
            self.summary -= consumer.activity.summary(&name);
            consumer.activity = activity;
        } else {
            self.consumers.insert(name.clone(), Consumer { activity, pending: OrdSet::new() });
        }
        self.summary += activity.summary(&name);

        for (id, delivery) in claimed {
            self.insert(id, PendingEntry { owner: Owner::Consumer(name.clone()), delivery });
            if let Some(consumer) = self.consumers.get_mut(&name) {
                consumer.pending.insert(id);
            }
        }
    }

    pub(super) fn release(&mut self, entry: ReleasedEntry) {
        let ReleasedEntry { id, order, count } = entry;
        let delivery = Delivery { time: 0, count };
        self.insert(id, PendingEntry { owner: Owner::Released { order }, delivery });
        self.released_count += 1;
    }

    fn insert(&mut self, id: EntryId, entry: PendingEntry) {
        self.acknowledge(id);
        self.summary += entry.summary(id);
        self.queue.insert((entry.priority(), id));
        self.pending.insert(id, entry);
    }

    fn acknowledge(&mut self, id: EntryId) {
        let Some(entry) = self.pending.remove(&id) else { return };
        self.summary -= entry.summary(id);
        let queued = self.queue.remove(&(entry.priority(), id));
        invariant!(queued.is_some(), "pending entry {id:?} is not in the queue");

        self.released_count =
            subtract(self.released_count, usize::from(entry.consumer().is_none()));
        if let Some(consumer) = entry.consumer().and_then(|name| self.consumers.get_mut(name)) {
            let owned = consumer.pending.remove(&id);
            invariant!(owned.is_some(), "pending entry {id:?} is not in the index of its consumer");
        }
    }
}

impl Drop for ConsumerGroup {
    fn drop(&mut self) {
        if self.records() > FREED_INLINE_MAX {
            free::later((mem::take(&mut self.consumers), mem::take(&mut self.pending)));
            free::later(mem::take(&mut self.queue));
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
        summary_of(name, [self.seen_time, active_time])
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
            Self::Release(entries) => entries.len() * (ID_BYTES + 2 * NUMBER_BYTES) + NUMBER_BYTES,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::invariants;

    thread_local! {
        /// The violations so far; `None` in other tests, which expect none.
        static VIOLATIONS: Cell<Option<usize>> = const { Cell::new(None) };
    }

    #[test]
    fn a_group_with_broken_indexes_reports_them_and_applies_the_mutation() {
        invariants::report_to(|rule| match VIOLATIONS.get() {
            Some(count) => VIOLATIONS.set(Some(count + 1)),
            None => panic!("{rule}"),
        });
        let corruptions: [fn(&mut ConsumerGroup); 4] = [
            |group| group.queue.clear(),
            |group| group.summary = Summary::default(),
            |group| group.released_count = 0,
            |group| group.released_count = 9,
        ];

        for corrupt in corruptions {
            let id = EntryId { ms: 1, sequence: 1 };
            let mut group = ConsumerGroup::default();
            group.release(ReleasedEntry { id, order: 1, count: 1 });
            corrupt(&mut group);

            VIOLATIONS.set(Some(0));
            group.apply(&GroupMutation::Acknowledge(vec![id]), &Tree::default());
            assert!(VIOLATIONS.take() > Some(0) && group.pending.is_empty());
        }
    }
}
