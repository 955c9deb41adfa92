//! What a map keeps for each database besides the records of its keys. So a flush drops all of it
//! at once, although the indexes of expiries are ordered by time.

use std::iter;

use imbl::OrdMap;
use keyspace::invariants::subtract;
use keyspace::redis::names;
use keyspace::tree::{Record, Tree};
use sagedb_types::clock::TimestampMs;
use sagedb_types::item::{Item, ItemHeader, Version};
use sagedb_types::key::Key;

use crate::store::digest::{HashSum, item_hash};

/// The memory of a large item besides its key and value, in bytes.
const LARGE_OVERHEAD_BYTES: usize = 192;

/// The large items, the indexes and the totals of one database, or of the internal keys.
#[derive(Clone, Debug, Default)]
pub(super) struct Partition {
    pub(super) large: OrdMap<Key, Item>,
    /// Keyed by the expiry time, big-endian, followed by the key.
    pub(super) expiries: Tree,
    /// The same for the first field of each hash that expires. Such a hash is always large.
    pub(super) field_expiries: Tree,
    /// The size of all keys and values, in bytes.
    pub(super) bytes: u64,
    pub(super) large_hash: HashSum,
    large_memory: usize,
    /// No key has a higher version. Deleted keys may count, so replicas can differ in this.
    pub(super) highest_version: Version,
}

impl Partition {
    /// The number of a database's partition. The internal keys have 0.
    pub(super) fn number_of(database: Option<u8>) -> usize {
        database.map_or(0, |database| usize::from(database) + 1)
    }

    /// The approximate memory usage, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.expiries.memory() + self.field_expiries.memory() + self.large_memory
    }

    /// Stores a large item, for a key that has none.
    pub(super) fn insert_large(&mut self, key: &Key, item: Item) {
        self.large_hash.add(item_hash(key, &item));
        self.large_memory += large_memory(key, &item);
        reindex(&mut self.field_expiries, key, None, first_field_expiry(key, &item));
        self.large.insert(key.clone(), item);
    }

    /// Changes a large item in place. Returns the result of `edit`, and the item.
    pub(super) fn edit_large<T>(
        &mut self,
        key: &Key,
        edit: impl FnOnce(&mut Item) -> T,
    ) -> Option<(T, &Item)> {
        // Subtract the item from the totals before the change, and add it again afterwards.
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
        self.highest_version = self.highest_version.max(item.version);
        Some((result, item))
    }

    /// Removes a large item. Its size and its expiry are left to [`Partition::account`].
    pub(super) fn remove_large(&mut self, key: &Key) -> Option<ItemHeader> {
        let old = self.large.remove(key)?;
        self.large_hash.remove(item_hash(key, &old));
        self.large_memory = subtract(self.large_memory, large_memory(key, &old));
        reindex(&mut self.field_expiries, key, first_field_expiry(key, &old), None);
        Some(old.header())
    }

    /// Updates the size and the index of expiries.
    pub(super) fn account(&mut self, key: &Key, old: Option<ItemHeader>, new: Option<ItemHeader>) {
        let bytes = |header: Option<ItemHeader>| {
            header.map_or(0, |header| key.as_bytes().len() + header.bytes)
        };
        self.bytes = self.bytes + bytes(new) as u64 - bytes(old) as u64;
        self.highest_version = self.highest_version.max(new.map_or(0, |header| header.version));

        let old_expiry = old.and_then(|header| header.expires.at());
        let new_expiry = new.and_then(|header| header.expires.at());
        reindex(&mut self.expiries, key, old_expiry, new_expiry);
    }
}

/// Ignores memory usage and the highest version, which depend on the history.
impl PartialEq for Partition {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
            && self.large_hash == other.large_hash
            && self.large == other.large
            && self.expiries == other.expiries
            && self.field_expiries == other.field_expiries
    }
}

/// Merges indexes of expiries, from the [name](expiry_name) `from` on.
pub(super) fn merge_expiries<'a>(
    indexes: &mut dyn Iterator<Item = &'a Tree>,
    from: &[u8],
) -> impl Iterator<Item = (TimestampMs, &'a [u8])> + use<'a> {
    let mut rests = Vec::new();
    for index in indexes.filter(|index| !index.is_empty()) {
        rests.push(index.range(index.rank(from)..usize::MAX).peekable());
    }

    iter::from_fn(move || {
        let firsts = rests.iter_mut().filter_map(|rest| Some((rest.peek()?.name, rest)));
        let (_, earliest) = firsts.min_by_key(|(name, _)| *name)?;
        earliest.next().map(split_expiry)
    })
}

pub(super) fn large_memory(key: &Key, item: &Item) -> usize {
    key.as_bytes().len() + item.value.memory() + LARGE_OVERHEAD_BYTES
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
pub(super) fn first_field_expiry(key: &Key, item: &Item) -> Option<TimestampMs> {
    let expires = item.value.as_hash()?.next_expiry(None)?;
    if names::staging_token(key).is_some() { None } else { Some(expires) }
}

/// The name of a key's record in an index of expiries.
pub(super) fn expiry_name(expires: TimestampMs, key: &Key) -> Vec<u8> {
    [&expires.to_be_bytes(), key.as_bytes()].concat()
}

/// The time and the key in a record of an index of expiries.
pub(super) fn split_expiry(record: Record<'_>) -> (TimestampMs, &[u8]) {
    let (expires, key) = record.name.split_first_chunk().expect("a time has eight bytes");
    (TimestampMs::from_be_bytes(*expires), key)
}
