//! The cursors of `SCAN`. Clients accept only a number, so processes remember what it stands for.
//!
//! A scan goes by key. Suppose that a writer adds 40 jobs with ascending names after each page of
//! 10 keys, and deletes the oldest 40. With pages of a fixed size, the scan would never pass the
//! jobs. So each scan has a [`ScanBudget`], beyond which its pages grow.

use std::num::NonZeroUsize;
use std::sync::LazyLock;

use lru::LruCache;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::key::Key;
use crate::span::Span;

/// The most cursors in each cache.
const CURSORS_MAX: NonZeroUsize = NonZeroUsize::new(8 * 1024).expect("not zero");
/// Every client can hold such a number, also as a double.
const CURSOR_MASK: u64 = (1 << 53) - 1;
/// A scan may ask for this many times the keys at its start. A page may have only half of the keys
/// that it has asked for, so a scan of keys that don't change needs up to twice their number.
const BUDGET_FACTOR: i64 = 3;
/// A page grows by this fraction of the keys by which its scan has exceeded the budget.
const GROWTH_DIVISOR: u64 = 8;

/// The positions of unfinished scans. A cursor that was used is kept apart, for retries, so that a
/// fast scan doesn't displace a slow one.
static UNUSED: Cursors = cursors();
static USED: Cursors = cursors();
/// The cursors that a leader keeps for other nodes. Most are never asked for.
static SHARED: Cursors = cursors();

type Cursors = LazyLock<Mutex<LruCache<u64, ScanPosition>>>;

const fn cursors() -> Cursors {
    LazyLock::new(|| Mutex::new(LruCache::new(CURSORS_MAX)))
}

/// What a cursor stands for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScanPosition {
    /// The scan continues after this key.
    pub last: Key,
    /// `None` after the first page, so that a scan of one page needs no count of the keys.
    pub budget: Option<ScanBudget>,
}

/// How many more keys a scan may ask for before its pages grow. It is negative after that.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ScanBudget(i64);

impl ScanBudget {
    /// The budget for a scan of about this many keys.
    pub fn for_keys(keys: usize) -> Self {
        Self(i64::try_from(keys).unwrap_or(i64::MAX).saturating_mul(BUDGET_FACTOR))
    }

    /// Takes a page for which the client has asked with `COUNT count`. Returns its number of keys.
    pub fn take_page(&mut self, count: usize) -> usize {
        let excess = self.0.min(0).unsigned_abs();
        let growth = usize::try_from(excess / GROWTH_DIVISOR).unwrap_or(usize::MAX);
        let keys = count.saturating_add(growth);
        self.0 = self.0.saturating_sub(i64::try_from(keys).unwrap_or(i64::MAX));
        keys
    }
}

impl ScanPosition {
    /// The number for clients. It is the same in every process.
    pub fn cursor(&self) -> u64 {
        cursor_after(self.last.as_bytes(), self.budget)
    }

    /// Remembers the position in this process, and returns its cursor.
    pub fn save(self) -> u64 {
        let cursor = self.cursor();
        UNUSED.lock().put(cursor, self);
        cursor
    }

    /// Remembers the position for the scan of another node, which has used the cursor `previous`.
    pub fn share(self, previous: u64) {
        let mut shared = SHARED.lock();
        if let Some(used) = shared.pop(&previous) {
            USED.lock().put(previous, used);
        }
        shared.put(self.cursor(), self);
    }

    /// The position of a cursor, if this process remembers it.
    pub fn of(cursor: u64) -> Option<Self> {
        let unused = UNUSED.lock().pop(&cursor);
        let unused = SHARED.lock().pop(&cursor).or(unused);
        let mut used = USED.lock();
        let position = unused.or_else(|| used.pop(&cursor))?;
        used.put(cursor, position.clone());
        Some(position)
    }
}

/// The cursor of a scan without a budget that continues with this span; 0 if the span is its first.
pub fn cursor_before(span: &Span) -> u64 {
    // The span of a further step begins right after the key of its cursor.
    span.from.strip_suffix(&[0]).map_or(0, |last| cursor_after(last, None))
}

fn cursor_after(last: &[u8], budget: Option<ScanBudget>) -> u64 {
    let seed = budget.map_or(0, |budget| budget.0.cast_unsigned());
    (xxh3_64_with_seed(last, seed) & CURSOR_MASK).max(1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn pages_keep_their_size_for_twice_the_keys_and_then_outgrow_any_writer(
            keys in 1..10_000_usize, count in 1..100_usize, added in 1..1_000_000_usize,
        ) {
            let mut budget = ScanBudget::for_keys(keys);
            let pages: Vec<usize> =
                (0..3 * keys / count + 200).map(|_| budget.take_page(count)).collect();
            prop_assert!(pages[..(2 * keys).div_ceil(count)].iter().all(|page| *page == count));
            prop_assert!(pages.last() > Some(&added));
        }
    }
}
