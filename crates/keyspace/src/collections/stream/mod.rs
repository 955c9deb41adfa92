//! Streams: entries in the order of their ids, and the consumer groups that read them.
//!
//! The leader chooses all ids, times and counters, and the mutations carry them.

mod encoding;
mod entry;
mod group;
mod idmp;
mod json;
mod pending;
mod summary;
#[cfg(test)]
mod tests;

use std::mem;
use std::ops::RangeInclusive;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

pub(super) use self::encoding::Extension;
use self::entry::entries_in;
pub use self::entry::{EntryId, Fields, FieldsRef};
pub use self::group::{Activity, Consumer, ConsumerGroup, GroupMutation, Position};
pub use self::idmp::{Idempotency, IdmpEntries, IdmpEntry, IdmpMutation};
pub use self::pending::{Delivery, PendingEntry, ReleasedEntry};
use self::summary::{ID_BYTES, NUMBER_BYTES, summary_of};
use crate::collections::{ELEMENT_OVERHEAD_BYTES, Element, PageSpace};
use crate::encoding::bounded::bounded;
use crate::limits::ELEMENTS_MAX;
use crate::tree::{Summary, Tree};

/// About the memory of a consumer or a pending entry, in bytes.
pub(super) const GROUP_RECORD_BYTES: usize = 192;
/// The same for the first nodes of the maps of a consumer group.
const GROUP_BYTES: usize = 2560;

/// Entries in the order of their ids, and consumer groups.
///
/// Serialize it as a `Collection`: its own encoding lacks released entries and IDMP entries.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "encoding::StreamRecord")]
pub struct Stream {
    metadata: Metadata,
    /// No id is 0-0 or above [`Metadata::last_id`].
    #[serde(serialize_with = "encoding::entries")]
    pub(super) entries: Tree,
    #[serde(serialize_with = "encoding::pairs")]
    groups: OrdMap<Element, ConsumerGroup>,
    #[serde(skip)]
    groups_summary: Summary,
    #[serde(skip)]
    idmp: Arc<IdmpEntries>,
}

/// What a stream remembers of its past entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Metadata {
    /// A new entry must have a greater id.
    pub last_id: EntryId,
    /// The greatest id that `XDEL` has deleted, or 0-0. Trimming doesn't change it.
    pub max_deleted_id: EntryId,
    /// The number of entries that were ever added.
    pub entries_added: u64,
}

/// A change of a [`Stream`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StreamMutation {
    /// Appends an entry, whose id is greater than the last id.
    Add(EntryId, Fields),
    /// Removes this many of the oldest entries.
    Trim(usize),
    /// Deletes entries. They stay pending in their groups.
    Delete(#[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")] Vec<EntryId>),
    /// Replaces the metadata.
    SetMetadata(Metadata),
    /// Changes the consumer group with this name, which is created if it doesn't exist.
    Group(Element, GroupMutation),
    /// Removes the consumer group with this name.
    DestroyGroup(Element),
    /// Stores entries of a copy. Of the metadata, only the last id can rise.
    Insert(#[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")] Vec<(EntryId, Fields)>),
    /// Changes the IDMP entries of idempotent producers.
    Idmp(IdmpMutation),
}

impl Stream {
    /// The number of entries.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// The mean size of an entry with its id, in bytes.
    pub(crate) fn mean_entry_bytes(&self) -> usize {
        self.entries.summary().bytes / self.len().max(1)
    }

    /// Whether there are no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// What the stream remembers of its past entries.
    pub fn metadata(&self) -> Metadata {
        self.metadata
    }

    /// The id that `$` stands for. Its entry may have been removed.
    pub fn last_id(&self) -> EntryId {
        self.metadata.last_id
    }

    /// The id of the oldest entry, or 0-0.
    pub fn first_id(&self) -> EntryId {
        self.entries.at(0).map_or(EntryId::MIN, |first| EntryId::from_name(first.name))
    }

    /// The id of the newest entry, or 0-0.
    pub fn top_id(&self) -> EntryId {
        self.entries.iter().next_back().map_or(EntryId::MIN, |top| EntryId::from_name(top.name))
    }

    /// The fields of an entry.
    pub fn get(&self, id: EntryId) -> Option<FieldsRef<'_>> {
        self.entries.get(&id.to_name()).map(Fields::stored)
    }

    /// The entries with these ids, oldest first.
    pub fn range(
        &self,
        ids: RangeInclusive<EntryId>,
    ) -> impl DoubleEndedIterator<Item = (EntryId, FieldsRef<'_>)> + ExactSizeIterator {
        let (first, last) = ids.into_inner();
        entries_in(&self.entries, &(first..=last))
    }

    /// The entries with a greater id, oldest first.
    pub fn after(&self, id: EntryId) -> impl Iterator<Item = (EntryId, FieldsRef<'_>)> {
        self.range(id.successors())
    }

    /// The consumer group with this name.
    pub fn group(&self, name: &[u8]) -> Option<&ConsumerGroup> {
        self.groups.get(name)
    }

    /// The consumer groups, in the order of their names.
    pub fn groups(&self) -> impl ExactSizeIterator<Item = (&Element, &ConsumerGroup)> {
        self.groups.iter()
    }

    /// The IDMP entries of idempotent producers.
    pub fn idmp(&self) -> &IdmpEntries {
        &self.idmp
    }

    /// Whether the stream has state that older formats lack: of `XNACK`, `IDMP` or `XCFGSET`.
    pub(crate) fn is_extended(&self) -> bool {
        self.idmp.is_used() || self.groups.values().any(|group| group.released_count() > 0)
    }

    /// The position of a group after it has read `next`, the first entry behind `position`.
    pub fn advance(&self, position: Position, next: EntryId) -> Position {
        let counted = self.reliable_count(position).map(|read| read.saturating_add(1));
        let counted = counted.filter(|_| position.last_delivered >= self.first_id());
        Position { last_delivered: next, entries_read: counted.or_else(|| self.added_up_to(next)) }
    }

    /// The number of entries that a group has yet to read, if the counters determine it.
    pub fn lag(&self, position: Position) -> Option<i64> {
        let Metadata { max_deleted_id, entries_added, .. } = self.metadata;
        if entries_added == 0 || self.is_empty() {
            return Some(0);
        }
        if position.last_delivered.max(max_deleted_id) < self.first_id() {
            return self.len().try_into().ok();
        }

        let read =
            self.reliable_count(position).or_else(|| self.added_up_to(position.last_delivered))?;
        (i128::from(entries_added) - i128::from(read)).try_into().ok()
    }

    /// A group's count of read entries, unless entries ahead of the group may have been deleted.
    fn reliable_count(&self, position: Position) -> Option<u64> {
        let deleted = self.metadata.max_deleted_id;
        position
            .entries_read
            .filter(|_| deleted == EntryId::MIN || deleted < position.last_delivered)
    }

    /// How many entries were ever added up to an id. That is known only at the ends of a stream.
    pub(crate) fn added_up_to(&self, id: EntryId) -> Option<u64> {
        let Metadata { last_id, max_deleted_id, entries_added } = self.metadata;
        if entries_added == 0 || id == last_id || (self.is_empty() && id < last_id) {
            return Some(entries_added);
        }

        let first = self.first_id();
        let is_known =
            id <= first && max_deleted_id < first && (id == EntryId::MIN || max_deleted_id <= id);
        is_known.then(|| entries_added.saturating_sub(self.len() as u64) + u64::from(id == first))
    }

    pub(super) fn summary(&self) -> Summary {
        let Metadata { last_id: last, max_deleted_id: deleted, entries_added } = self.metadata;
        let numbers = [last.ms, last.sequence, deleted.ms, deleted.sequence, entries_added];
        // An id takes up to two more bytes in the encoding than in the tree.
        let ids = Summary { bytes: 2 * self.len(), ..Summary::default() };
        let entries = self.entries.summary() + ids;
        summary_of(&[], numbers) + entries + self.groups_summary + self.idmp.summary()
    }

    pub(super) fn memory(&self) -> usize {
        let Summary { len, bytes, .. } = self.groups_summary;
        let groups = self.groups.len() * GROUP_BYTES + len * GROUP_RECORD_BYTES + bytes;
        self.entries.memory() + groups + self.idmp.memory()
    }

    pub(super) fn entries(&self) -> &Tree {
        &self.entries
    }

    /// The number of entries, groups, consumers, pending entries and IDMP entries.
    pub(super) fn records(&self) -> usize {
        self.len() + self.groups_summary.len + self.idmp.count()
    }

    /// The records that a page takes. It also has the metadata, and the group and consumer of each
    /// pending entry.
    pub(super) fn slice(&self, from: usize, space: &mut PageSpace) -> Self {
        let mut slice = Self { metadata: self.metadata, ..Self::default() };
        for entry in self.entries.range(from..usize::MAX) {
            if !space.takes(entry.bytes()) {
                break;
            }
            slice.entries.insert(entry.name, entry.value);
        }

        let mut skipped = from.saturating_sub(self.len());
        for (name, group) in &self.groups {
            if let Some(left) = skipped.checked_sub(1 + group.records()) {
                skipped = left;
                continue;
            }
            if skipped == 0 && !space.takes(name.len() + 2 * ID_BYTES) {
                break;
            }
            let group = group.slice(name, mem::take(&mut skipped).saturating_sub(1), space);
            slice.insert_group(name.clone(), group);
        }
        let skipped = from.saturating_sub(self.len() + self.groups_summary.len);
        slice.idmp = Arc::new(self.idmp.slice(skipped, space));
        slice
    }

    /// The mutations that give `old` the groups, the IDMP entries and the metadata of this stream.
    pub(super) fn changes_since(&self, old: &Self) -> Vec<StreamMutation> {
        let mut mutations = Vec::new();
        for change in old.groups.diff(&self.groups) {
            let (name, changes) = match change {
                DiffItem::Add(name, new) => (name, new.changes_since(&ConsumerGroup::default())),
                DiffItem::Update { old, new } => (new.0, new.1.changes_since(old.1)),
                DiffItem::Remove(name, _) => {
                    mutations.push(StreamMutation::DestroyGroup(name.clone()));
                    continue;
                }
            };
            for change in changes {
                mutations.push(StreamMutation::Group(name.clone(), change));
            }
        }
        mutations.extend(self.idmp.changes_since(&old.idmp).map(StreamMutation::Idmp));
        mutations.push(StreamMutation::SetMetadata(self.metadata));
        mutations
    }

    pub(crate) fn apply(&mut self, mutation: &StreamMutation) {
        match mutation {
            StreamMutation::Add(id, fields) => {
                if *id > self.metadata.last_id {
                    self.insert(*id, fields);
                    self.metadata.entries_added = self.metadata.entries_added.saturating_add(1);
                }
            }
            StreamMutation::Trim(count) => self.entries.remove_range(0..*count),
            StreamMutation::Delete(ids) => {
                for id in ids {
                    self.entries.remove(&id.to_name());
                    self.metadata.max_deleted_id = self.metadata.max_deleted_id.max(*id);
                }
            }
            StreamMutation::SetMetadata(metadata) => {
                self.metadata =
                    Metadata { last_id: metadata.last_id.max(self.top_id()), ..*metadata };
            }
            StreamMutation::Group(name, mutation) => {
                if !self.groups.contains_key(name) {
                    self.insert_group(name.clone(), ConsumerGroup::default());
                }
                if let Some(group) = self.groups.get_mut(name) {
                    self.groups_summary -= group.summary(name);
                    group.apply(mutation, &self.entries);
                    self.groups_summary += group.summary(name);
                }
            }
            StreamMutation::DestroyGroup(name) => {
                if let Some(group) = self.groups.remove(name) {
                    self.groups_summary -= group.summary(name);
                }
            }
            StreamMutation::Idmp(mutation) => Arc::make_mut(&mut self.idmp).apply(mutation),
            StreamMutation::Insert(entries) => {
                for (id, fields) in entries.iter().filter(|(id, _)| *id > EntryId::MIN) {
                    self.insert(*id, fields);
                }
            }
        }
    }

    fn insert(&mut self, id: EntryId, fields: &Fields) {
        self.entries.insert(&id.to_name(), fields);
        self.metadata.last_id = self.metadata.last_id.max(id);
    }

    fn insert_group(&mut self, name: Element, group: ConsumerGroup) {
        self.groups_summary += group.summary(&name);
        self.groups.insert(name, group);
    }
}

impl StreamMutation {
    /// The number of entries that become pending without being named.
    pub(super) fn deliveries(&self) -> usize {
        if let Self::Group(_, GroupMutation::Deliver { pending, .. }) = self { *pending } else { 0 }
    }

    pub(super) fn bytes(&self) -> usize {
        ELEMENT_OVERHEAD_BYTES
            + match self {
                Self::Add(_, fields) => ID_BYTES + fields.len(),
                Self::Trim(_) => NUMBER_BYTES,
                Self::Delete(ids) => ids.len() * ID_BYTES,
                Self::SetMetadata(_) => 2 * ID_BYTES + NUMBER_BYTES,
                Self::Group(name, mutation) => name.len() + mutation.bytes(),
                Self::DestroyGroup(name) => name.len(),
                Self::Idmp(mutation) => mutation.bytes(),
                Self::Insert(entries) => {
                    entries.iter().map(|(_, fields)| ID_BYTES + NUMBER_BYTES + fields.len()).sum()
                }
            }
    }
}
