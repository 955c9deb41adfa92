//! Distinct names with values: the content of a hash or a set, and the index of a sorted set.
//!
//! A *small* table has plain names. A large one is sorted by a hash, which precedes each name. So
//! the cursor of a scan is a hash: it needs no state, and stays valid whatever changes.
//!
//! A large table becomes small again at half the limits, so that no series of mutations converts
//! it again and again. All replicas have the same encoding, because it is serialized too.
//! Mutations don't carry it: see [`Table::could_be_small`].

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::iter;
use std::ops::Range;

use siphasher::sip::SipHasher13;
use smallvec::SmallVec;

use crate::tree::{APPENDED_RUN, Record, Summary, Tree};

/// The most records of a small table, and their most bytes. Every Redis listpack fits into them.
const SMALL_LEN_MAX: usize = 512;
const SMALL_BYTES_MAX: usize = SMALL_LEN_MAX * 2 * LISTPACK_VALUE_BYTES_MAX;
/// The longest name or value that Redis stores in a listpack, in bytes.
pub(super) const LISTPACK_VALUE_BYTES_MAX: usize = 64;
/// The length of a hash. Every client can hold such a cursor, also as a double.
const HASH_BYTES: usize = 6;

/// While it is small, a table is `SORTED` by name, or else in the order of insertion.
#[derive(Clone, Default)]
pub(super) struct Table<const SORTED: bool> {
    pub(super) records: Tree,
    is_large: bool,
}

impl<const SORTED: bool> Table<SORTED> {
    /// A small table with these records.
    pub(super) fn small(records: Tree) -> Self {
        Self { records, is_large: false }
    }

    /// A table that has the large encoding until [`Table::shrink`] is called. Of several records
    /// with one name, it keeps one.
    pub(super) fn large<'a>(records: impl Iterator<Item = Record<'a>>) -> Self {
        let mut records = in_large_order(records);
        records.dedup_by_key(|(hash, record)| (*hash, record.name));

        let named = records.iter().map(|(hash, record)| (behind(*hash, record.name), record.value));
        Self { records: Tree::of(named), is_large: true }
    }

    /// The table that results from setting records with distinct names.
    pub(super) fn of_distinct<'a>(records: impl Iterator<Item = Record<'a>> + Clone) -> Self {
        if records.clone().nth(SMALL_LEN_MAX).is_some() {
            return Self::large(records);
        }

        let mut table = Self::default();
        records.for_each(|record| table.set(record.name, record.value));
        table
    }

    /// The table that has this encoding and iterates over exactly these records, if there is one.
    pub(super) fn decoded<'a>(
        is_large: bool,
        records: impl Iterator<Item = Record<'a>> + Clone,
    ) -> Result<Self, &'static str> {
        let mut table = if is_large {
            Self::large(records.clone())
        } else {
            Self::of_distinct(records.clone())
        };
        table.shrink();

        let is_in_order = table.iter().zip(records.clone()).all(|(own, given)| own == given);
        let is_valid = table.is_large == is_large && is_in_order && table.len() == records.count();
        is_valid.then_some(table).ok_or("the elements are repeated or out of order")
    }

    pub(super) fn tree(&self) -> &Tree {
        &self.records
    }

    pub(super) fn is_large(&self) -> bool {
        self.is_large
    }

    /// Whether the records fit the small encoding. If so, the encoding depends on the history.
    pub(super) fn could_be_small(&self) -> bool {
        self.is_within(SMALL_LEN_MAX, SMALL_BYTES_MAX)
    }

    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    /// The hashes don't count for the size.
    pub(super) fn summary(&self) -> Summary {
        let summary = self.records.summary();
        Summary { bytes: summary.bytes - summary.len * self.prefix_bytes(), ..summary }
    }

    /// The length of what precedes each name in [`Table::tree`].
    pub(super) fn prefix_bytes(&self) -> usize {
        if self.is_large { HASH_BYTES } else { 0 }
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<&[u8]> {
        match (self.is_large, SORTED) {
            (true, _) => self.records.get(&hashed(name)),
            (false, true) => self.records.get(name),
            (false, false) => self.records.find(0, name).map(|(_, record)| record.value),
        }
    }

    pub(super) fn range(
        &self,
        ranks: Range<usize>,
    ) -> impl DoubleEndedIterator<Item = Record<'_>> + ExactSizeIterator {
        let prefix = self.prefix_bytes();
        self.records
            .range(ranks)
            .map(move |record| Record { name: &record.name[prefix..], ..record })
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = Record<'_>> + ExactSizeIterator {
        self.range(0..usize::MAX)
    }

    pub(super) fn set(&mut self, name: &[u8], value: &[u8]) {
        match (self.is_large, SORTED) {
            (true, _) => self.records.insert(&hashed(name), value),
            (false, true) => self.records.insert(name, value),
            (false, false) => match self.position(name) {
                Some(rank) => self.records.replace_at(rank, Record { name, value }),
                None => self.records.insert_at(usize::MAX, Record { name, value }),
            },
        }

        if !self.is_large && !self.could_be_small() {
            *self = Self::large(self.iter());
        }
    }

    /// As [`Table::set`], and calls `old` with the value that it replaces.
    pub(super) fn replace(&mut self, name: &[u8], value: &[u8], mut old: impl FnMut(&[u8])) {
        if self.is_large {
            return self.records.replace(&hashed(name), value, old);
        }

        if let Some(value) = self.get(name) {
            old(value);
        }
        self.set(name, value);
    }

    /// As [`Table::set`] for each, but faster if they continue the order of a large table, as the
    /// chunks of a snapshot do.
    pub(super) fn set_all<T>(&mut self, all: &[T], record: impl Fn(&T) -> Record<'_>) {
        for run in all.chunks(APPENDED_RUN) {
            let records = run.iter().map(&record);
            if !self.is_large || run.len() == 1 {
                records.for_each(|record| self.set(record.name, record.value));
                continue;
            }

            let names: Vec<_> = records.clone().map(|record| hashed(record.name)).collect();
            let records: Vec<_> =
                records.zip(&names).map(|(record, name)| Record { name, ..record }).collect();
            if names.is_sorted_by(|a, b| a < b) && self.records.rank(&names[0]) == self.len() {
                self.records.append(&records);
            } else {
                for Record { name, value } in records {
                    self.records.insert(name, value);
                }
            }
        }
    }

    pub(super) fn remove(&mut self, name: &[u8]) {
        match (self.is_large, SORTED) {
            (true, _) => self.records.remove(&hashed(name)),
            (false, true) => self.records.remove(name),
            (false, false) => {
                if let Some(rank) = self.position(name) {
                    self.records.remove_range(rank..rank + 1);
                }
            }
        }
    }

    /// See [`Tree::retain`].
    pub(super) fn retain(&mut self, mut keep: impl FnMut(Record<'_>) -> bool) {
        let prefix = self.prefix_bytes();
        self.records.retain(|record| keep(Record { name: &record.name[prefix..], ..record }));
    }

    /// Changes to the small encoding if few records are left. It must end each mutation.
    pub(super) fn shrink(&mut self) {
        if self.is_large && self.is_within(SMALL_LEN_MAX / 2, SMALL_BYTES_MAX / 2) {
            let mut records = Tree::default();
            for record in self.iter() {
                if SORTED {
                    records.insert(record.name, record.value);
                } else {
                    records.insert_at(usize::MAX, record);
                }
            }
            *self = Self::small(records);
        }
    }

    /// Whether Redis would store the records in a listpack with this limit.
    pub(super) fn fits_listpack(&self, len_max: usize) -> bool {
        let is_short = |record: Record<'_>| {
            record.name.len().max(record.value.len()) <= LISTPACK_VALUE_BYTES_MAX
        };
        !self.is_large && self.len() <= len_max && self.iter().all(is_short)
    }

    /// Visits about `count` records from a cursor on, and returns the next cursor. Both are 0 at
    /// the ends. A record that stays during a whole scan is visited exactly once.
    pub(super) fn scan<E>(
        &self,
        cursor: u64,
        count: usize,
        visit: &mut impl FnMut(Record<'_>) -> Result<(), E>,
    ) -> Result<u64, E> {
        if !self.is_large {
            // A heap sorts only the records that this call visits.
            let hashes = self.iter().map(|record| hash_of(record.name)).zip(0..);
            let mut rest: BinaryHeap<_> =
                hashes.filter(|(hash, _)| *hash >= cursor).map(Reverse).collect();
            let records = iter::from_fn(|| {
                let Reverse((hash, rank)) = rest.pop()?;
                Some((hash, self.records.at(rank)?))
            });
            return visit_some(records, count, visit);
        }

        let [0, 0, first @ ..] = cursor.to_be_bytes() else { return Ok(0) };
        let records = self.records.range(self.records.rank(&first)..usize::MAX).map(|record| {
            let (hash, name) = record.name.split_at(HASH_BYTES);
            let hash = hash.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
            (hash, Record { name, ..record })
        });
        visit_some(records, count, visit)
    }

    fn position(&self, name: &[u8]) -> Option<usize> {
        self.records.find(0, name).map(|(rank, _)| rank)
    }

    fn is_within(&self, len: usize, bytes: usize) -> bool {
        self.len() <= len && self.summary().bytes <= bytes
    }
}

/// The encoding and the order of the records don't count.
impl<const SORTED: bool> PartialEq for Table<SORTED> {
    fn eq(&self, other: &Self) -> bool {
        (self.len(), self.summary().bytes) == (other.len(), other.summary().bytes)
            && self.iter().all(|record| other.get(record.name) == Some(record.value))
    }
}

impl<const SORTED: bool> Eq for Table<SORTED> {}

/// Visits about `count` of these records, and returns the hash of the next one, or else 0.
fn visit_some<'a, E>(
    records: impl Iterator<Item = (u64, Record<'a>)>,
    count: usize,
    visit: &mut impl FnMut(Record<'_>) -> Result<(), E>,
) -> Result<u64, E> {
    let mut previous = None;
    for (visited, (hash, record)) in records.enumerate() {
        // A cursor can't point between two records with the same hash.
        if visited >= count && previous.is_some_and(|previous| previous != hash) {
            return Ok(hash);
        }

        previous = Some(hash);
        visit(record)?;
    }
    Ok(0)
}

/// Records with their hashes, in the order of a large table.
fn in_large_order<'a>(records: impl Iterator<Item = Record<'a>>) -> Vec<(u64, Record<'a>)> {
    // Not generic, so that the program has one copy of it.
    fn sort(records: &mut [(u64, Record<'_>)]) {
        records.sort_unstable_by_key(|(hash, record)| (*hash, record.name));
    }

    let mut records: Vec<_> = records.map(|record| (hash_of(record.name), record)).collect();
    sort(&mut records);
    records
}

/// With `SipHash`, a client can't construct many names with one hash, which one call of a scan
/// would have to return together.
fn hash_of(name: &[u8]) -> u64 {
    SipHasher13::new().hash(name) >> (8 * (size_of::<u64>() - HASH_BYTES))
}

/// A name behind its hash.
fn hashed(name: &[u8]) -> RecordName {
    behind(hash_of(name), name)
}

fn behind(hash: u64, name: &[u8]) -> RecordName {
    prefixed(&hash.to_be_bytes()[size_of::<u64>() - HASH_BYTES..], name)
}

/// The name of a record, for one lookup. A short one is on the stack.
pub(super) type RecordName = SmallVec<[u8; 64]>;

#[inline]
pub(super) fn prefixed(prefix: &[u8], name: &[u8]) -> RecordName {
    let mut whole = RecordName::from_slice(prefix);
    whole.extend_from_slice(name);
    whole
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_table_that_is_built_at_once_equals_one_that_has_grown() {
        for (len, width) in [(0, 1), (100, 1000), (512, 1), (513, 1), (3000, 70)] {
            let names: Vec<_> = (0..len).map(|number| format!("{number:width$}")).collect();
            let records = names.iter().map(|name| Record { name: name.as_bytes(), value: b"v" });
            let mut grown = Table::<true>::default();
            records.clone().for_each(|record| grown.set(record.name, record.value));

            let built = Table::<true>::of_distinct(records.clone());
            assert!(grown == built && grown.records == built.records, "{len} records");
            assert_eq!(Table::<true>::large(records.clone().chain(records)).len(), len);
        }
    }

    #[test]
    fn a_scan_visits_each_lasting_record_once_while_the_table_grows_and_shrinks() {
        let mut table = Table::<false>::default();
        (0..250).for_each(|number| table.set(format!("lasting{number}").as_bytes(), b""));
        let mut cursor = 0;
        let mut visits = BTreeMap::<Vec<u8>, usize>::new();
        for call in 0.. {
            let mut visit = |record: Record<'_>| {
                *visits.entry(record.name.to_vec()).or_default() += 1;
                Ok::<_, ()>(())
            };
            cursor = table.scan(cursor, 10, &mut visit).unwrap();
            if cursor == 0 {
                assert!(call > 25, "{call} calls");
                break;
            }
            for name in (0..400).map(|number| format!("passing{number}").into_bytes()) {
                if table.get(&name).is_some() { table.remove(&name) } else { table.set(&name, b"") }
            }
            table.shrink();
            assert_eq!(table.is_large(), call % 2 == 0);
        }
        visits.retain(|name, _| name.starts_with(b"lasting"));
        assert_eq!(visits.into_values().collect::<Vec<_>>(), [1; 250]);
    }
}
