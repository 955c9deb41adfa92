//! The keys of a group with their items, and an index of those that expire.
//!
//! A small item is [packed](Item::pack) into the record of its key. For a large one, that record is
//! empty, and the item is in the [partition] of its database, where it can change in place. A clone
//! takes O(1).

pub(crate) mod indexing;
mod partition;
pub(crate) mod reallocation;

use std::borrow::Borrow;
use std::ops::Range;
use std::sync::Arc;
use std::{iter, mem};

use imbl::ordmap::DiffItem;
use keyspace::redis::names;
use keyspace::tree::{APPENDED_RUN, Diff, PREFETCHED_MAX, Record, Tree};
use sagedb_types::clock::TimestampMs;
use sagedb_types::item::{Item, ItemHeader, Version};
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;

use crate::store::map::indexing::{Indexing, mark_dirty};
use crate::store::map::partition::{
    Partition, expiry_name, first_field_expiry, large_memory, merge_expiries, split_expiry,
};

/// [`Map::into_items`] removes this many keys at a time.
const RELEASED_RUN: usize = 256;

/// Keys in the order of their bytes, including expired ones that were not removed yet.
#[derive(Clone, Debug, Default)]
pub struct Map {
    records: Tree,
    /// By [number](Partition::number_of), up to the last one that has had a key.
    partitions: Vec<Partition>,
    /// Shared with the clones since the last flush, or the last step of a [`reallocation`].
    generation: Arc<()>,
    /// The search indexes of this replica, if there are any.
    indexing: Option<Arc<Indexing>>,
}

/// A key in the map. Its value is unpacked only on demand.
#[derive(Debug)]
pub struct Stored<'a> {
    /// The key.
    pub key: Key,
    /// Its item without the value.
    pub header: ItemHeader,
    packed: &'a [u8],
    large: Option<&'a Item>,
}

impl Stored<'_> {
    /// The item.
    pub fn item(&self) -> Item {
        match self.large {
            Some(item) => item.clone(),
            None => Item::unpack(self.packed),
        }
    }

    /// The first time at which the key or one of its fields expires.
    pub fn first_expiry(&self) -> Option<TimestampMs> {
        let field = self.large.and_then(|item| first_field_expiry(&self.key, item));
        self.header.expires.at().into_iter().chain(field).min()
    }
}

impl Map {
    /// Whether a recent clone of the map exists, which keeps its content in memory.
    pub(crate) fn has_clones(&self) -> bool {
        Arc::strong_count(&self.generation) > 1
    }

    /// Whether no flush and no step of a [`reallocation`] separates two clones of a map.
    pub(crate) fn is_of_generation(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.generation, &other.generation)
    }

    /// The number of keys.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// The size of all keys and values, in bytes.
    pub fn bytes(&self) -> u64 {
        self.partitions.iter().map(|partition| partition.bytes).sum()
    }

    /// The approximate memory usage of the map, in bytes.
    pub fn memory(&self) -> u64 {
        let others: usize = self.partitions.iter().map(Partition::memory).sum();
        (self.records.memory() + others) as u64
    }

    /// The approximate memory that removing a key frees, in bytes.
    pub fn memory_of(stored: &Stored<'_>) -> usize {
        // The index of expiries has a second copy of the key.
        let copies = 1 + usize::from(stored.header.expires.at().is_some());
        let large = stored.large.map_or(0, |item| large_memory(&stored.key, item));
        copies * stored.key.as_bytes().len() + stored.packed.len() + large
    }

    /// A hash of all keys and items, in O(1).
    pub(in crate::store) fn hash(&self) -> u64 {
        let large = self.partitions.iter().map(|partition| partition.large_hash.get());
        large.fold(self.records.summary().digest, u64::wrapping_add)
    }

    /// The item of a key.
    #[inline]
    pub fn get(&self, key: &Key) -> Option<Item> {
        match self.records.get(key.as_bytes())? {
            [] => self.get_large(key).cloned(),
            packed => Some(Item::unpack(packed)),
        }
    }

    /// Prepares for the use of these keys: see [`Tree::prefetch`].
    pub(crate) fn prefetch(&self, keys: impl Iterator<Item = impl Borrow<[u8]>>) {
        self.records.prefetch(keys);
    }

    /// The header of a key's item.
    pub fn header(&self, key: &Key) -> Option<ItemHeader> {
        match self.records.get(key.as_bytes())? {
            [] => self.get_large(key).map(Item::header),
            packed => Some(ItemHeader::unpack(packed)),
        }
    }

    /// A key, if the map has it.
    pub fn find(&self, key: &Key) -> Option<Stored<'_>> {
        let rank = self.records.search(key.as_bytes()).ok()?;
        self.records.at(rank).map(|record| self.stored(record))
    }

    /// The item of a key, unless it is small.
    pub(crate) fn get_large(&self, key: &Key) -> Option<&Item> {
        self.partition(names::database_of(key))?.large.get(key)
    }

    /// The ranks of the keys in a span. The rank of a key is the number of keys before it.
    pub fn ranks(&self, span: &Span) -> Range<usize> {
        if span.is_empty() {
            return 0..0;
        }

        let start = if span.from.is_empty() { 0 } else { self.records.rank(&span.from) };
        let end = span.to.as_ref().map_or(self.len(), |to| self.records.rank(to));
        start..end
    }

    /// The keys with these ranks.
    pub fn range(&self, ranks: Range<usize>) -> impl DoubleEndedIterator<Item = Stored<'_>> + Send {
        self.records.range(ranks).map(|record| self.stored(record))
    }

    /// The texts of the keys above `last`, or of all keys, for a scan that skips most of them.
    pub(in crate::store) fn texts_after(
        &self,
        last: Option<&Key>,
    ) -> impl Iterator<Item = &str> + use<'_> {
        let start = last.map_or(0, |last| rank_after(&self.records, last.as_bytes()));
        self.records.scan(start).map(|record| str::from_utf8(record.name).expect("keys are UTF-8"))
    }

    /// All keys.
    pub fn keys(&self) -> impl Iterator<Item = Key> {
        self.records.iter().map(|record| key_of(record.name))
    }

    /// All keys with their items.
    pub fn items(&self) -> impl Iterator<Item = (Key, Item)> {
        self.range(0..self.len()).map(|stored| (stored.key.clone(), stored.item()))
    }

    /// As [`Map::items`], but releases each item that it has returned, and the indexes at once. So
    /// a clone that is consumed this way retains only the replaced values of the remaining keys.
    pub(in crate::store) fn into_items(self) -> impl Iterator<Item = (Key, Item)> {
        let mut rest = Self { indexing: None, ..self };
        for partition in &mut rest.partitions {
            partition.expiries = Tree::default();
            partition.field_expiries = Tree::default();
        }
        iter::from_fn(move || rest.take_first_items()).flatten()
    }

    /// Removes the first keys, if there are any. Updates neither the totals nor the indexes.
    fn take_first_items(&mut self) -> Option<Vec<(Key, Item)>> {
        let mut items = Vec::with_capacity(RELEASED_RUN);
        for Record { name, value: packed } in self.records.scan(0).take(RELEASED_RUN) {
            let key = key_of(name);
            let item = match packed {
                [] => {
                    let large = &mut partition_mut(&mut self.partitions, &key).large;
                    large.remove(&key).expect("an empty record has a large item")
                }
                packed => Item::unpack(packed),
            };
            items.push((key, item));
        }

        self.records.remove_range(0..items.len());
        if items.is_empty() { None } else { Some(items) }
    }

    /// The keys that expire, in the order in which they do.
    pub fn expiries(&self) -> impl Iterator<Item = (TimestampMs, Key)> {
        self.expiries_from(&[])
    }

    /// The same for the keys that expire after `time`.
    pub(in crate::store) fn expiries_after(
        &self,
        time: TimestampMs,
    ) -> impl Iterator<Item = (TimestampMs, Key)> {
        self.expiries_from(&time.saturating_add(1).to_be_bytes())
    }

    /// The same for the keys that follow `last` in that order.
    pub(in crate::store) fn expiries_behind(
        &self,
        last: Option<&(TimestampMs, Key)>,
    ) -> impl Iterator<Item = (TimestampMs, Key)> + use<'_> {
        let behind = |(expires, key): &(_, Key)| [expiry_name(*expires, key), vec![0]].concat();
        self.expiries_from(&last.map(behind).unwrap_or_default())
    }

    fn expiries_from(&self, name: &[u8]) -> impl Iterator<Item = (TimestampMs, Key)> + use<'_> {
        let mut indexes = self.partitions.iter().map(|partition| &partition.expiries);
        merge_expiries(&mut indexes, name).map(|(expires, key)| (expires, key_of(key)))
    }

    /// The hashes with fields that expire, in the order in which their first ones do.
    pub(crate) fn field_expiries(&self) -> impl Iterator<Item = (TimestampMs, Key)> {
        let mut indexes = self.partitions.iter().map(|partition| &partition.field_expiries);
        merge_expiries(&mut indexes, &[]).map(|(expires, key)| (expires, key_of(key)))
    }

    /// Whether any key or field has expired by `now`.
    #[inline]
    pub(crate) fn has_expired(&self, now: TimestampMs) -> bool {
        let is_due = |index: &Tree| index.at(0).is_some_and(|first| split_expiry(first).0 <= now);
        self.partitions.iter().any(|own| is_due(&own.expiries) || is_due(&own.field_expiries))
    }

    /// The number of keys that have a time to live.
    pub(crate) fn expiring_keys(&self) -> usize {
        self.partitions.iter().map(|partition| partition.expiries.len()).sum()
    }

    /// One of those keys, by its rank in an arbitrary order.
    pub(crate) fn expiring_key(&self, mut rank: usize) -> Option<Key> {
        for Partition { expiries, .. } in &self.partitions {
            match expiries.at(rank) {
                Some(record) => return Some(key_of(split_expiry(record).1)),
                None => rank -= expiries.len(),
            }
        }
        None
    }

    /// The number of keys in a database that expire.
    pub(crate) fn expiring(&self, database: u8) -> u64 {
        self.partition(Some(database)).map_or(0, |partition| partition.expiries.len() as u64)
    }

    /// The first time from `earliest` on at which a key expires.
    pub fn next_expiry(&self, earliest: TimestampMs) -> Option<TimestampMs> {
        let next = |Partition { expiries, .. }: &Partition| {
            let rank = if earliest == 0 { 0 } else { expiries.rank(&earliest.to_be_bytes()) };
            expiries.at(rank).map(|record| split_expiry(record).0)
        };
        self.partitions.iter().filter_map(next).min()
    }

    /// The keys that have expired by `now`, the oldest first.
    pub fn expired(&self, now: TimestampMs) -> impl Iterator<Item = Key> {
        self.expiries().take_while(move |(expires, _)| *expires <= now).map(|(_, key)| key)
    }

    /// The number of keys in a database, including expired ones.
    pub(crate) fn database_len(&self, database: u8) -> usize {
        let spans = names::database_spans(database);
        let records: usize = spans.iter().map(|span| self.ranks(span).len()).sum();
        records - if database == 0 { self.staging_records().count() } else { 0 }
    }

    /// The memory of a database's large items and indexes, in bytes.
    pub(crate) fn database_memory(&self, database: u8) -> usize {
        self.partition(Some(database)).map_or(0, Partition::memory)
    }

    /// A version that no key of a database exceeds.
    pub(crate) fn highest_version(&self, database: u8) -> Version {
        self.partition(Some(database)).map_or(0, |partition| partition.highest_version)
    }

    /// The records that lie among those of database 0, but belong to no database.
    fn staging_records(&self) -> impl Iterator<Item = Record<'_>> {
        let records = self.records.range(self.ranks(&names::staging_keys()));
        records.filter(|record| names::staging_token(&key_of(record.name)).is_some())
    }

    /// The wanted keys whose items differ from those in an earlier version, possibly with
    /// duplicates. Takes time proportional to the number of all changes, but memory only for the
    /// result.
    pub(in crate::store) fn changed_since(
        &self,
        old: &Self,
        is_wanted: impl Fn(&Key) -> bool,
    ) -> Vec<Key> {
        const CHANGES_AT_ONCE: usize = 4096;

        // Large items are stored in a second map, and can change while their records stay the same.
        // So both maps must be compared.
        // The keys of a partition that only one of them has differ in their records.
        let mut keys = Vec::new();
        for (before, after) in iter::zip(&old.partitions, &self.partitions) {
            let changed = before.large.diff(&after.large).map(|change| match change {
                DiffItem::Add(key, _)
                | DiffItem::Remove(key, _)
                | DiffItem::Update { new: (key, _), .. } => key.clone(),
            });
            keys.extend(changed.filter(&is_wanted));
        }

        let mut diff = Diff::new(&old.records, &self.records);
        while let Some(changes) = diff.next_changes(CHANGES_AT_ONCE) {
            let changed = changes.removed.iter().chain(&changes.written);
            keys.extend(changed.map(|record| key_of(record.name)).filter(&is_wanted));
        }
        keys
    }

    /// Stores an item. Returns the header of the one that it replaces.
    pub(crate) fn insert(&mut self, key: &Key, item: Item) -> Option<ItemHeader> {
        let packed = item.pack();
        let mut replaced = None;
        let record = packed.as_deref().unwrap_or_default();
        self.records.replace(key.as_bytes(), record, |old| replaced = Some(small_header(old)));

        let old = match replaced {
            Some(Some(small)) => Some(small),
            // The old record was empty, so its item is large.
            Some(None) => partition_mut(&mut self.partitions, key).remove_large(key),
            None => None,
        };
        self.add(key, old, item, packed.is_none());
        old
    }

    /// Adds a new item to the totals and indexes, and stores it if it is large. The caller writes
    /// the key's record.
    fn add(&mut self, key: &Key, old: Option<ItemHeader>, item: Item, is_large: bool) {
        let partition = partition_mut(&mut self.partitions, key);
        partition.account(key, old, Some(item.header()));
        mark_dirty(&mut self.indexing, key, Some(&item.value));
        if is_large {
            partition.insert_large(key, item);
        }
    }

    /// Changes an item, or returns `None` if the key has none. `edit` must not change the time at
    /// which the item expires. A large collection changes in place.
    pub(in crate::store) fn edit<T>(
        &mut self,
        key: &Key,
        edit: impl FnOnce(&mut Item) -> T,
    ) -> Option<T> {
        // A small item is unpacked, changed and stored again.
        let packed = self.records.get(key.as_bytes())?;
        if !packed.is_empty() {
            let mut item = Item::unpack(packed);
            let result = edit(&mut item);
            self.insert(key, item);
            return Some(result);
        }

        let (result, item) = partition_mut(&mut self.partitions, key).edit_large(key, edit)?;
        mark_dirty(&mut self.indexing, key, Some(&item.value));

        // An item that has become small moves into its record.
        if item.pack().is_some() {
            let small = item.clone();
            self.insert(key, small);
        }
        Some(result)
    }

    /// Removes a key.
    pub(crate) fn remove(&mut self, key: &Key) {
        let mut removed = None;
        self.records.take(key.as_bytes(), |old| removed = Some(small_header(old)));

        let partition = partition_mut(&mut self.partitions, key);
        let old = match removed {
            Some(Some(small)) => Some(small),
            // The record was empty, so its item is large.
            Some(None) => partition.remove_large(key),
            None => None,
        };
        partition.account(key, old, None);
        mark_dirty(&mut self.indexing, key, None);
    }

    /// The same as [`Map::remove`] for each key, but faster if the keys are neighbors in the map,
    /// in ascending order. In a map of `a` to `f`, the keys `a b c e f` take two steps.
    pub(in crate::store) fn remove_all(&mut self, mut keys: &[&Key]) {
        while let Some(first) = keys.first() {
            let start = self.records.rank(first.as_bytes());
            let neighbors = iter::zip(self.records.range(start..usize::MAX), keys)
                .take_while(|(record, key)| record.name == key.as_bytes());
            let removed: Vec<_> =
                neighbors.map(|(record, key)| (*key, small_header(record.value))).collect();
            if removed.is_empty() {
                self.remove(first);
                keys = &keys[1..];
                continue;
            }

            self.records.remove_range(start..start + removed.len());
            keys = &keys[removed.len()..];

            // In the index of expiries, these keys are far apart.
            for chunk in removed.chunks(PREFETCHED_MAX) {
                let expiry = |(key, small): &(&Key, Option<ItemHeader>)| {
                    Some(expiry_name(small.as_ref()?.expires.at()?, key))
                };
                let (first, _) = chunk[0];
                let expiries = &partition_mut(&mut self.partitions, first).expiries;
                expiries.prefetch(chunk.iter().filter_map(expiry));

                for (key, small) in chunk {
                    let partition = partition_mut(&mut self.partitions, key);
                    let old = small.or_else(|| partition.remove_large(key));
                    partition.account(key, old, None);
                    mark_dirty(&mut self.indexing, key, None);
                }
            }
        }
    }

    /// Removes all keys of a database, in O(log n) and the time for the staging keys. What only
    /// this map has is freed here, so the caller should keep a clone if that may be much.
    pub(in crate::store) fn remove_database(&mut self, database: u8) {
        let before = self.clone();
        for span in names::database_spans(database) {
            self.records.remove_range(self.ranks(&span));
        }
        if database == 0 {
            for Record { name, value } in before.staging_records() {
                self.records.insert(name, value);
            }
        }

        if let Some(partition) = self.partitions.get_mut(Partition::number_of(Some(database))) {
            *partition = Partition::default();
        }
        self.reset_indexes(database);
        // From now on, the earlier clones alone hold the old generation, as they do the keys.
        mem::take(&mut self.generation);
    }

    fn partition(&self, database: Option<u8>) -> Option<&Partition> {
        self.partitions.get(Partition::number_of(database))
    }

    fn stored<'a>(&'a self, Record { name, value: packed }: Record<'a>) -> Stored<'a> {
        let key = key_of(name);
        let large = if packed.is_empty() { self.get_large(&key) } else { None };
        let header = match large {
            Some(item) => item.header(),
            None => ItemHeader::unpack(packed),
        };
        Stored { key, header, packed, large }
    }
}

/// Builds a map from ascending keys, a whole leaf at a time.
#[derive(Default)]
pub(in crate::store) struct MapBuilder {
    map: Map,
    /// The records that are not in the map yet, each with its range of `packed`.
    run: Vec<(Key, Range<usize>)>,
    packed: Vec<u8>,
}

impl MapBuilder {
    /// Adds an item. Its key must be above all earlier ones.
    pub(in crate::store) fn push(&mut self, key: Key, item: Item) {
        let start = self.packed.len();
        let is_large = item.pack_into(&mut self.packed).is_none();
        self.map.add(&key, None, item, is_large);
        self.run.push((key, start..self.packed.len()));
        if self.run.len() == APPENDED_RUN {
            self.append_run();
        }
    }

    pub(in crate::store) fn finish(mut self) -> Map {
        self.append_run();
        self.map
    }

    fn append_run(&mut self) {
        let records = self.run.iter().map(|(key, range)| Record {
            name: key.as_bytes(),
            value: &self.packed[range.clone()],
        });
        self.map.records.append(&records.collect::<Vec<_>>());
        self.run.clear();
        self.packed.clear();
    }
}

impl FromIterator<(Key, Item)> for Map {
    fn from_iter<I: IntoIterator<Item = (Key, Item)>>(items: I) -> Self {
        let mut map = Self::default();
        for (key, item) in items {
            map.insert(&key, item);
        }
        map
    }
}

/// Ignores memory usage, which depends on the history.
impl PartialEq for Map {
    fn eq(&self, other: &Self) -> bool {
        let is_used = |partition: &&Partition| partition.bytes > 0;
        self.records == other.records
            && self.partitions.iter().filter(is_used).eq(other.partitions.iter().filter(is_used))
    }
}

/// The partition of a key, which is created if necessary.
fn partition_mut<'a>(partitions: &'a mut Vec<Partition>, key: &Key) -> &'a mut Partition {
    let number = Partition::number_of(names::database_of(key));
    if number >= partitions.len() {
        partitions.resize_with(number + 1, Partition::default);
    }
    &mut partitions[number]
}

/// The header in a record, unless its item is large.
fn small_header(packed: &[u8]) -> Option<ItemHeader> {
    if packed.is_empty() { None } else { Some(ItemHeader::unpack(packed)) }
}

/// The key with a name from the map.
pub(in crate::store) fn key_of(name: impl AsRef<[u8]>) -> Key {
    Key::new(name).expect("the map has only valid keys")
}

/// The rank of the first record above `name`.
fn rank_after(tree: &Tree, name: &[u8]) -> usize {
    match tree.search(name) {
        Ok(rank) => rank + 1,
        Err(rank) => rank,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use keyspace::collections::ListMutation;
    use keyspace::collections::list::End;
    use keyspace::effect::{Effect, EffectOp};
    use proptest::collection::vec;
    use proptest::prelude::*;
    use sagedb_types::value::Value;

    use super::*;

    /// Strings and lists on both sides of the size that is packed.
    fn op() -> impl Strategy<Value = EffectOp> {
        let expires = || prop::option::of(0..4_u64).prop_map(Into::into);
        let push = |bytes| ListMutation::Push(End::Right, vec![vec![0; bytes][..].into()]);
        prop_oneof![
            2 => (1000..1050_usize, expires())
                .prop_map(|(bytes, expires)| EffectOp::Put { value: Value::bytes(vec![0; bytes]), expires }),
            4 => (0..700_usize).prop_map(move |bytes| EffectOp::Mutate(push(bytes).into())),
            3 => Just(EffectOp::Mutate(ListMutation::pop(End::Left, 1).into())),
            1 => expires().prop_map(EffectOp::SetExpiry),
            2 => Just(EffectOp::Delete),
        ]
    }

    proptest! {
        #[test]
        fn a_map_depends_only_on_its_items(writes in vec(("[a-d]", op()), 0..60)) {
            let mut map = Map::default();
            let mut model = BTreeMap::<Key, Item>::new();
            for (version, (key, op)) in (1..).zip(writes) {
                let before = map.clone();
                let key = Key::new(key).unwrap();
                let effect = Effect { key: key.clone(), op, version, event: None };
                let item = effect.apply(model.remove(&key), 0);
                model.extend(item.clone().map(|item| (key.clone(), item)));
                let is_edited = matches!(effect.op, EffectOp::Mutate(_))
                    && map.edit(&key, |item| effect.mutate(item, 0)).is_some();
                match item {
                    Some(item) if !is_edited => drop(map.insert(&key, item)),
                    Some(_) => {}
                    None => map.remove(&key),
                }
                prop_assert!(map.items().eq(model.clone()));
                prop_assert!(map == model.clone().into_iter().collect());
                let changed: BTreeSet<Key> = map.changed_since(&before, |_| true).into_iter().collect();
                prop_assert!(changed.into_iter().eq((map != before).then_some(key)));
            }
        }

        #[test]
        fn removing_a_database_equals_removing_each_of_its_keys(
            stored in vec((0..7_usize, "[a-d]{1,2}", 1000..1050_usize, prop::option::of(0..4_u64)), 0..80),
            database in 0..3_u8,
        ) {
            let mut together = Map::default();
            for (version, (kind, name, bytes, expires)) in (1..).zip(stored) {
                let key = match kind {
                    0..3 => names::key(u8::try_from(kind).unwrap(), name.as_bytes()).unwrap(),
                    3 => names::key(0, &[b"\xff", name.as_bytes()].concat()).unwrap(),
                    4 => names::script(&name),
                    5 => names::staging(version, 0),
                    _ => Key::new(format!("{}{name}", names::messages())).unwrap(),
                };
                let value = Value::bytes(vec![0; bytes]);
                together.insert(&key, Item { value, ts: 1, version, expires: expires.into() });
            }
            prop_assert!(together.expiries().is_sorted());
            prop_assert_eq!(together.expiries().count(), together.expiring_keys());

            let mut singly = together.clone();
            let own = together.items().filter(|(key, _)| names::database_of(key) == Some(database));
            for (key, item) in own {
                prop_assert!(item.version <= together.highest_version(database));
                singly.remove(&key);
            }
            prop_assert_eq!(together.database_len(database), together.len() - singly.len());

            together.remove_database(database);
            prop_assert!(together == singly);
            prop_assert_eq!(together.hash(), singly.hash());
        }

        #[test]
        fn removing_keys_together_equals_removing_each(
            stored in vec(("[a-d]{1,3}", 1000..1050_usize, prop::option::of(0..4_u64)), 0..80),
            mut removed in vec("[a-d]{1,3}", 0..120),
            is_sorted: bool,
        ) {
            let item = |(key, bytes, expires): (String, usize, Option<u64>)| {
                let value = Value::bytes(vec![0; bytes]);
                (Key::new(key).unwrap(), Item { value, ts: 1, version: 1, expires: expires.into() })
            };
            let mut together: Map = stored.into_iter().map(item).collect();
            let mut singly = together.clone();
            if is_sorted {
                removed.sort();
            }
            let removed: Vec<Key> = removed.iter().map(|key| Key::new(key).unwrap()).collect();

            together.remove_all(&Vec::from_iter(&removed));
            for key in &removed {
                singly.remove(key);
            }
            prop_assert!(together == singly);
            prop_assert_eq!(together.bytes(), singly.bytes());
        }
    }

    #[test]
    fn a_consumed_clone_releases_the_items_that_it_has_returned() {
        let item = |at: usize| {
            let data = bytes::Bytes::from(vec![1; [5, 5000][at % 2]]);
            let value = Value::bytes(data.clone());
            let item = Item { value, ts: 1, version: 1, expires: None.into() };
            (data, (Key::new(format!("{at:05}")).unwrap(), item))
        };
        let (buffers, map): (Vec<_>, Vec<_>) = (0..3 * RELEASED_RUN + 7).map(item).unzip();
        let map: Map = map.into_iter().collect();
        assert!(map.clone().into_items().eq(map.items()));

        let mut items = map.into_items();
        items.nth(RELEASED_RUN + 1);
        assert!(buffers[..=RELEASED_RUN + 1].iter().all(bytes::Bytes::is_unique));
        assert!(!buffers[RELEASED_RUN + 3].is_unique());
    }

    #[test]
    fn a_built_map_equals_one_of_single_inserts() {
        let items = (0..3 * APPENDED_RUN + 7).map(|at| {
            let value = Value::bytes(vec![1; [5, 5, 90, 90, 90, 1000, 2000][at % 7]]);
            let expires = (at % 3 == 0).then_some(at as u64 % 100).into();
            (Key::new(format!("{at:05}")).unwrap(), Item { value, ts: 1, version: 1, expires })
        });
        let mut builder = MapBuilder::default();
        items.clone().for_each(|(key, item)| builder.push(key, item));
        let built = builder.finish();
        assert!(items.clone().all(|(key, item)| built.get(&key) == Some(item)));
        assert!(built == items.collect());
    }
}
