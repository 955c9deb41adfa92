//! The keys of a group with their items, and an index of those that expire.
//!
//! A small item is [packed](Item::pack) into the record of its key. For a large one, that record is
//! empty, and the item is in a second map, where it can change in place. A clone takes O(1).

pub(crate) mod indexing;
pub(crate) mod reallocation;

use std::borrow::Borrow;
use std::iter;
use std::ops::Range;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use keyspace::invariants::subtract;
use keyspace::redis::names;
use keyspace::redis::names::DATABASES;
use keyspace::tree::{APPENDED_RUN, Diff, PREFETCHED_MAX, Record, Tree};
use sagedb_types::clock::TimestampMs;
use sagedb_types::item::{Item, ItemHeader};
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;

use crate::store::digest::{HashSum, item_hash};
use crate::store::map::indexing::{Indexing, mark_dirty};

/// The memory of a large item besides its key and value, in bytes.
const LARGE_OVERHEAD_BYTES: usize = 192;
/// [`Map::into_items`] removes this many keys at a time.
const RELEASED_RUN: usize = 256;

/// Keys in the order of their bytes, including expired ones that were not removed yet.
#[derive(Clone, Debug, Default)]
pub struct Map {
    records: Tree,
    large: OrdMap<Key, Item>,
    /// Keyed by the expiry time, big-endian, followed by the key.
    expiries: Tree,
    /// The same for the first field of each hash that expires. Such a hash is always large.
    field_expiries: Tree,
    /// The number of keys in each database that expire.
    expiring: [u64; DATABASES as usize],
    bytes: u64,
    large_hash: HashSum,
    large_memory: usize,
    /// Shared with the clones since the last step of a [`reallocation`].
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
        self.bytes
    }

    /// The approximate memory usage of the map, in bytes.
    pub fn memory(&self) -> u64 {
        (self.records.memory()
            + self.expiries.memory()
            + self.field_expiries.memory()
            + self.large_memory) as u64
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
        self.records.summary().digest.wrapping_add(self.large_hash.get())
    }

    /// The item of a key.
    #[inline]
    pub fn get(&self, key: &Key) -> Option<Item> {
        match self.records.get(key.as_bytes())? {
            [] => self.large.get(key).cloned(),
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
            [] => self.large.get(key).map(Item::header),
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
        self.large.get(key)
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

    /// The keys above `last`, or all keys.
    pub fn after(&self, last: Option<&Key>) -> impl Iterator<Item = Stored<'_>> + use<'_> {
        let start = last.map_or(0, |last| rank_after(&self.records, last.as_bytes()));
        self.range(start..usize::MAX)
    }

    /// All keys.
    pub fn keys(&self) -> impl Iterator<Item = Key> {
        self.records.iter().map(|record| key_of(record.name))
    }

    /// All keys with their items.
    pub fn items(&self) -> impl Iterator<Item = (Key, Item)> {
        self.after(None).map(|stored| (stored.key.clone(), stored.item()))
    }

    /// As [`Map::items`], but releases each item that it has returned, and the indexes at once. So
    /// a clone that is consumed this way retains only the replaced values of the remaining keys.
    pub(in crate::store) fn into_items(self) -> impl Iterator<Item = (Key, Item)> {
        let Self { records, large, generation, .. } = self;
        let mut rest = Self { records, large, generation, ..Self::default() };
        iter::from_fn(move || rest.take_first_items()).flatten()
    }

    /// Removes the first keys, if there are any. Updates neither the totals nor the indexes.
    fn take_first_items(&mut self) -> Option<Vec<(Key, Item)>> {
        let mut items = Vec::with_capacity(RELEASED_RUN);
        for Record { name, value: packed } in self.records.range(0..RELEASED_RUN) {
            let key = key_of(name);
            let item = match packed {
                [] => self.large.remove(&key).expect("an empty record has a large item"),
                packed => Item::unpack(packed),
            };
            items.push((key, item));
        }

        self.records.remove_range(0..items.len());
        if items.is_empty() { None } else { Some(items) }
    }

    /// The keys that expire, in the order in which they do, from this rank on.
    pub fn expiries(&self, from: usize) -> impl ExactSizeIterator<Item = (TimestampMs, Key)> {
        self.expiries.range(from..usize::MAX).map(|record| {
            let (expires, key) = split_expiry(record);
            (expires, key_of(key))
        })
    }

    /// The same for the keys that expire after `time`.
    pub(in crate::store) fn expiries_after(
        &self,
        time: TimestampMs,
    ) -> impl Iterator<Item = (TimestampMs, Key)> {
        self.expiries(self.expiries.rank(&time.saturating_add(1).to_be_bytes()))
    }

    /// The hashes with fields that expire, in the order in which their first ones do.
    pub(crate) fn field_expiries(&self) -> impl Iterator<Item = (TimestampMs, Key)> {
        self.field_expiries.iter().map(split_expiry).map(|(expires, key)| (expires, key_of(key)))
    }

    /// Whether any key or field has expired by `now`.
    #[inline]
    pub(crate) fn has_expired(&self, now: TimestampMs) -> bool {
        let is_due = |index: &Tree| index.at(0).is_some_and(|first| split_expiry(first).0 <= now);
        is_due(&self.expiries) || is_due(&self.field_expiries)
    }

    /// Whether any key has a time to live.
    pub(crate) fn has_expiring_keys(&self) -> bool {
        !self.expiries.is_empty()
    }

    /// The number of keys in a database that expire.
    pub(crate) fn expiring(&self, database: u8) -> u64 {
        self.expiring[usize::from(database)]
    }

    /// The rank in [`Map::expiries`] after a key that expires at this time.
    pub(in crate::store) fn expiry_rank_after(&self, (expires, key): &(TimestampMs, Key)) -> usize {
        rank_after(&self.expiries, &expiry_name(*expires, key))
    }

    /// The first time from `earliest` on at which a key expires.
    pub fn next_expiry(&self, earliest: TimestampMs) -> Option<TimestampMs> {
        let rank = if earliest == 0 { 0 } else { self.expiries.rank(&earliest.to_be_bytes()) };
        self.expiries.at(rank).map(|record| split_expiry(record).0)
    }

    /// The keys that have expired by `now`, the oldest first.
    pub fn expired(&self, now: TimestampMs) -> impl Iterator<Item = Key> {
        self.expiries(0).take_while(move |(expires, _)| *expires <= now).map(|(_, key)| key)
    }

    /// The keys whose items differ from those in an earlier version, possibly with duplicates.
    /// Takes time proportional to their number.
    pub(in crate::store) fn changed_since(&self, old: &Self) -> Vec<Key> {
        // Large items are stored in a second map, and can change while their records stay the same.
        // So both maps must be compared.
        let large = old.large.diff(&self.large).map(|change| match change {
            DiffItem::Add(key, _)
            | DiffItem::Remove(key, _)
            | DiffItem::Update { new: (key, _), .. } => key,
        });
        let mut keys: Vec<Key> = large.cloned().collect();

        let mut diff = Diff::new(&old.records, &self.records);
        while let Some(changes) = diff.next_changes(usize::MAX) {
            keys.extend(
                changes.removed.iter().chain(&changes.written).map(|record| key_of(record.name)),
            );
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
            Some(None) => self.remove_large(key),
            None => None,
        };
        self.add(key, old, item, packed.is_none());
        old
    }

    /// Adds a new item to the totals and indexes, and stores it if it is large. The caller writes
    /// the key's record.
    fn add(&mut self, key: &Key, old: Option<ItemHeader>, item: Item, is_large: bool) {
        self.account(key, old, Some(item.header()));
        mark_dirty(&mut self.indexing, key, Some(&item.value));
        if is_large {
            self.large_hash.add(item_hash(key, &item));
            self.large_memory += large_memory(key, &item);
            reindex(&mut self.field_expiries, key, None, first_field_expiry(key, &item));
            self.large.insert(key.clone(), item);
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

        // Subtract a large item from the totals before the change, and add it again afterwards.
        let item = self.large.get_mut(key)?;
        self.large_hash.remove(item_hash(key, item));
        self.large_memory = subtract(self.large_memory, large_memory(key, item));
        self.bytes = subtract(self.bytes, item.value.data.len() as u64);
        let old_expiry = first_field_expiry(key, item);

        let result = edit(item);

        reindex(&mut self.field_expiries, key, old_expiry, first_field_expiry(key, item));
        self.large_hash.add(item_hash(key, item));
        self.large_memory += large_memory(key, item);
        self.bytes += item.value.data.len() as u64;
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

        let old = match removed {
            Some(Some(small)) => Some(small),
            // The record was empty, so its item is large.
            Some(None) => self.remove_large(key),
            None => None,
        };
        self.account(key, old, None);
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
                self.expiries.prefetch(chunk.iter().filter_map(expiry));

                for (key, small) in chunk {
                    let old = small.or_else(|| self.remove_large(key));
                    self.account(key, old, None);
                    mark_dirty(&mut self.indexing, key, None);
                }
            }
        }
    }

    /// Removes a large item, but not its record.
    fn remove_large(&mut self, key: &Key) -> Option<ItemHeader> {
        let old = self.large.remove(key)?;
        self.large_hash.remove(item_hash(key, &old));
        self.large_memory = subtract(self.large_memory, large_memory(key, &old));
        reindex(&mut self.field_expiries, key, first_field_expiry(key, &old), None);
        Some(old.header())
    }

    /// Updates the size and the index of expiries.
    fn account(&mut self, key: &Key, old: Option<ItemHeader>, new: Option<ItemHeader>) {
        let bytes = |header: Option<ItemHeader>| {
            header.map_or(0, |header| key.as_bytes().len() + header.bytes)
        };
        self.bytes = self.bytes + bytes(new) as u64 - bytes(old) as u64;

        let old_expiry = old.and_then(|header| header.expires.at());
        let new_expiry = new.and_then(|header| header.expires.at());
        reindex(&mut self.expiries, key, old_expiry, new_expiry);

        if old_expiry.is_some() != new_expiry.is_some()
            && let Some(database) = names::database_of(key)
        {
            let count = &mut self.expiring[usize::from(database)];
            if new_expiry.is_some() {
                *count += 1;
            } else {
                *count -= 1;
            }
        }
    }

    fn stored<'a>(&'a self, Record { name, value: packed }: Record<'a>) -> Stored<'a> {
        let large = if packed.is_empty() { Some(&self.large[name]) } else { None };
        let header = match large {
            Some(item) => item.header(),
            None => ItemHeader::unpack(packed),
        };
        Stored { key: key_of(name), header, packed, large }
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
        self.bytes == other.bytes
            && self.large_hash == other.large_hash
            && self.records == other.records
            && self.large == other.large
            && self.expiries == other.expiries
            && self.field_expiries == other.field_expiries
            && self.expiring == other.expiring
    }
}

/// The header in a record, unless its item is large.
fn small_header(packed: &[u8]) -> Option<ItemHeader> {
    if packed.is_empty() { None } else { Some(ItemHeader::unpack(packed)) }
}

fn key_of(name: &[u8]) -> Key {
    Key::new(name).expect("the map has only valid keys")
}

fn large_memory(key: &Key, item: &Item) -> usize {
    key.as_bytes().len() + item.value.memory() + LARGE_OVERHEAD_BYTES
}

/// The rank of the first record above `name`.
fn rank_after(tree: &Tree, name: &[u8]) -> usize {
    match tree.search(name) {
        Ok(rank) => rank + 1,
        Err(rank) => rank,
    }
}

/// Moves a key in an index of expiries.
fn reindex(index: &mut Tree, key: &Key, old: Option<TimestampMs>, new: Option<TimestampMs>) {
    if old == new {
        return;
    }

    if let Some(expires) = old {
        index.remove(&expiry_name(expires, key));
    }
    if let Some(expires) = new {
        index.insert(&expiry_name(expires, key), &[]);
    }
}

/// When the first field of a hash expires. A staging key keeps all fields, because a restore checks
/// their number.
fn first_field_expiry(key: &Key, item: &Item) -> Option<TimestampMs> {
    let expires = item.value.as_hash()?.next_expiry(None)?;
    if names::staging_token(key).is_some() { None } else { Some(expires) }
}

fn expiry_name(expires: TimestampMs, key: &Key) -> Vec<u8> {
    [&expires.to_be_bytes(), key.as_bytes()].concat()
}

fn split_expiry(record: Record<'_>) -> (TimestampMs, &[u8]) {
    let (expires, key) = record.name.split_first_chunk().expect("a time has eight bytes");
    (TimestampMs::from_be_bytes(*expires), key)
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
                let changed: BTreeSet<Key> = map.changed_since(&before).into_iter().collect();
                prop_assert!(changed.into_iter().eq((map != before).then_some(key)));
            }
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
            prop_assert_eq!(together.large_memory, singly.large_memory);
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
