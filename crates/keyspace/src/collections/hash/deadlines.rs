//! When the fields of a hash expire.

use crate::TimestampMs;
use crate::collections::{ELEMENT_OVERHEAD_BYTES, Element};
use crate::tree::{Record, Summary, Tree};

/// What a deadline counts for besides its field, in bytes. Its encoding is not longer.
pub(super) const DEADLINE_BYTES: usize = size_of::<TimestampMs>() + ELEMENT_OVERHEAD_BYTES;

/// The fields that expire. Most hashes have none, and then this allocates nothing.
#[derive(Clone, PartialEq, Eq, Default)]
pub(in crate::collections) struct Deadlines {
    /// From a field to its time, big-endian.
    pub(in crate::collections) by_field: Tree,
    /// Named by the time and the field.
    pub(in crate::collections) by_time: Tree,
}

impl Deadlines {
    pub(super) fn is_empty(&self) -> bool {
        self.by_field.is_empty()
    }

    pub(super) fn get(&self, field: &[u8]) -> Option<TimestampMs> {
        self.by_field.get(field).map(time)
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (&[u8], TimestampMs)> {
        self.by_field.iter().map(|record| (record.name, time(record.value)))
    }

    pub(super) fn set(&mut self, field: &[u8], at: Option<TimestampMs>) {
        let by_time = &mut self.by_time;
        self.by_field.take(field, |old| by_time.remove(&[old, field].concat()));
        if let Some(at) = at.map(TimestampMs::to_be_bytes) {
            self.by_field.insert(field, &at);
            self.by_time.insert(&[&at, field].concat(), &[]);
        }
    }

    /// The first time after `now`, or the first of all.
    pub(super) fn next(&self, now: Option<TimestampMs>) -> Option<TimestampMs> {
        self.by_time.at(now.map_or(0, |now| self.count_due(now))).map(|record| time(record.name))
    }

    /// The number of fields that have expired by `now`.
    pub(super) fn count_due(&self, now: TimestampMs) -> usize {
        now.checked_add(1).map_or(self.by_time.len(), |end| self.by_time.rank(&end.to_be_bytes()))
    }

    /// The field that expires first, if it has expired by `now`.
    pub(super) fn first_due(&self, now: TimestampMs) -> Option<Element> {
        let Record { name, .. } = self.by_time.at(0).filter(|first| time(first.name) <= now)?;
        Some(name[size_of::<TimestampMs>()..].into())
    }

    /// Deadlines add to the size and the digest of a hash, but not to its length.
    pub(super) fn summary(&self) -> Summary {
        let Summary { len, bytes, digest } = self.by_time.summary();
        Summary { len: 0, bytes: bytes + len * ELEMENT_OVERHEAD_BYTES, digest }
    }

    pub(super) fn memory(&self) -> usize {
        self.by_field.memory() + self.by_time.memory()
    }
}

/// The time with which a value of `by_field` or a name of `by_time` begins.
pub(in crate::collections) fn time(bytes: &[u8]) -> TimestampMs {
    TimestampMs::from_be_bytes(*bytes.first_chunk().expect("a stored time has eight bytes"))
}
