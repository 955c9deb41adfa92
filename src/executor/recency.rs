//! When keys were last read in this process, for LRU eviction.
//!
//! A read must not change the replicated state, so the times are in a table of a fixed size, which
//! forgets the oldest ones. A key that it doesn't have was last used when it was written. Threads
//! may overwrite each other's entries, which only makes the estimate worse.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use sagedb_types::clock::TimestampMs;
use sagedb_types::host::ProcessLocal;
use sagedb_types::key::Key;
use xxhash_rust::xxh3::xxh3_64;

/// The bits of an entry that hold the time. The others are a tag from the key's hash.
const TIME_MASK: u64 = (1 << 44) - 1;

/// The entries that a key may have: a set of a set-associative cache.
type CacheSet = [AtomicU64; 4];

type RecencyTable = OnceLock<Box<[CacheSet]>>;

static TABLE: ProcessLocal<RecencyTable> = ProcessLocal::new(OnceLock::new);

/// Starts to record reads, in this many bytes. Only the first call has an effect.
pub(crate) fn enable(bytes: u64) {
    let sets = usize::try_from(bytes).unwrap_or(0) / size_of::<CacheSet>();
    TABLE.get().get_or_init(|| (0..=sets).map(|_| CacheSet::default()).collect());
}

/// Records a read.
#[inline]
pub(crate) fn touch(key: &Key, now: TimestampMs) {
    let table = TABLE.get();
    let Some((set, tag)) = set_of(&table, key) else { return };

    // Update the key's entry, or else replace the oldest entry of the set.
    let oldest = || set.iter().min_by_key(|entry| entry.load(Relaxed) & TIME_MASK);
    if let Some(entry) = find(set, tag).or_else(oldest) {
        entry.store(tag | (now & TIME_MASK), Relaxed);
    }
}

/// The time of the last read, if it is known.
pub(crate) fn last_read(key: &Key) -> Option<TimestampMs> {
    let table = TABLE.get();
    let (set, tag) = set_of(&table, key)?;
    Some(find(set, tag)?.load(Relaxed) & TIME_MASK)
}

/// Frees the entry of a key.
pub(super) fn forget(key: &Key) {
    if let Some(entry) = set_of(&TABLE.get(), key).and_then(|(set, tag)| find(set, tag)) {
        entry.store(0, Relaxed);
    }
}

/// The set and the tag of a key. `None` until [`enable`] is called.
#[inline]
fn set_of<'a>(table: &'a RecencyTable, key: &Key) -> Option<(&'a CacheSet, u64)> {
    let table = table.get()?;
    let hash = xxh3_64(key.as_bytes());
    let index = usize::try_from((hash & TIME_MASK) % table.len() as u64).ok()?;
    Some((&table[index], hash & !TIME_MASK))
}

fn find(set: &CacheSet, tag: u64) -> Option<&AtomicU64> {
    set.iter().find(|entry| entry.load(Relaxed) & !TIME_MASK == tag)
}
