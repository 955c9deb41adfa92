//! When keys were last read in this process, for LRU eviction.
//!
//! A read must not change the replicated state, so the times are in a table of a fixed size, which
//! forgets the oldest ones. A key that it doesn't have was last used when it was written. Threads
//! may overwrite each other's entries, which only makes the estimate worse.
//!
//! All groups of the process share the table, and their times may differ. So it uses the process's
//! monotonic clock.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use sagedb_types::host::{self, ProcessLocal};
use sagedb_types::key::Key;
use xxhash_rust::xxh3::xxh3_64;

/// The bits of an entry that hold the time, in milliseconds since [`Table::origin`]. The others are
/// a tag from the key's hash.
const TIME_MASK: u64 = (1 << 44) - 1;

/// The entries that a key may have: a set of a set-associative cache.
type CacheSet = [AtomicU64; 4];

struct Table {
    origin: Instant,
    sets: Box<[CacheSet]>,
}

static TABLE: ProcessLocal<OnceLock<Table>> = ProcessLocal::new(OnceLock::new);

/// Starts to record reads, in this many bytes. Only the first call has an effect.
pub(crate) fn enable(bytes: u64) {
    let sets = usize::try_from(bytes).unwrap_or(0) / size_of::<CacheSet>();
    TABLE.get().get_or_init(|| Table {
        origin: host::now(),
        sets: (0..=sets).map(|_| CacheSet::default()).collect(),
    });
}

/// Records a read.
#[inline]
pub(crate) fn touch(key: &Key) {
    if let Some(table) = TABLE.get().get() {
        table.touch(key);
    }
}

/// The time of the last read, if it is known.
pub(crate) fn last_read(key: &Key) -> Option<Instant> {
    let table = TABLE.get();
    let table = table.get()?;
    let (set, tag) = table.set_of(key);
    Some(table.origin + Duration::from_millis(find(set, tag)?.load(Relaxed) & TIME_MASK))
}

/// Frees the entry of a key.
pub(super) fn forget(key: &Key) {
    if let Some(table) = TABLE.get().get()
        && let (set, tag) = table.set_of(key)
        && let Some(entry) = find(set, tag)
    {
        entry.store(0, Relaxed);
    }
}

impl Table {
    /// Updates the key's entry, or else replaces the oldest entry of its set.
    fn touch(&self, key: &Key) {
        let (set, tag) = self.set_of(key);
        let now_ms = u64::try_from((host::now() - self.origin).as_millis()).unwrap_or(u64::MAX);

        let oldest = || set.iter().min_by_key(|entry| entry.load(Relaxed) & TIME_MASK);
        if let Some(entry) = find(set, tag).or_else(oldest) {
            entry.store(tag | (now_ms & TIME_MASK), Relaxed);
        }
    }

    /// The set and the tag of a key.
    fn set_of(&self, key: &Key) -> (&CacheSet, u64) {
        let hash = xxh3_64(key.as_bytes());
        let index = usize::try_from((hash & TIME_MASK) % self.sets.len() as u64).unwrap_or(0);
        (&self.sets[index], hash & !TIME_MASK)
    }
}

fn find(set: &CacheSet, tag: u64) -> Option<&AtomicU64> {
    set.iter().find(|entry| entry.load(Relaxed) & !TIME_MASK == tag)
}
