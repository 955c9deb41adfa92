//! The id and the fields of a stream's entry.

use std::ops::{Deref, Range, RangeInclusive};
use std::str::FromStr;
use std::{fmt, iter};

use serde::{Deserialize, Serialize};

use crate::collections::Element;
use crate::encoding::varint;
use crate::encoding::varint::Varint;
use crate::tree::Tree;

/// The id of an entry, such as `1700000000000-3`.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct EntryId {
    /// Usually the time when the entry was added, in milliseconds.
    pub ms: u64,
    /// Orders the entries of one millisecond.
    pub sequence: u64,
}

impl EntryId {
    /// 0-0, which no entry has.
    pub const MIN: Self = Self { ms: 0, sequence: 0 };
    /// The greatest id.
    pub const MAX: Self = Self { ms: u64::MAX, sequence: u64::MAX };
    /// All ids.
    pub const ALL: RangeInclusive<Self> = Self::MIN..=Self::MAX;
    /// Redis refuses a longer id, in bytes.
    const TEXT_BYTES_MAX: usize = 127;

    /// Parses `ms-sequence`, or only `ms`, which gets the `default` sequence number. Like Redis, it
    /// accepts white space, a `+` and zeros before a number.
    pub fn parse(text: &[u8], default: u64) -> Option<Self> {
        let text = str::from_utf8((text.len() <= Self::TEXT_BYTES_MAX).then_some(text)?).ok()?;
        let number = |text: &str| text.trim_ascii_start().parse().ok();
        match text.split_once('-') {
            Some((ms, sequence)) => Some(Self { ms: number(ms)?, sequence: number(sequence)? }),
            None => Some(Self { ms: number(text)?, sequence: default }),
        }
    }

    /// The next greater id.
    pub fn next(self) -> Option<Self> {
        let (sequence, carry) = self.sequence.overflowing_add(1);
        Some(Self { ms: self.ms.checked_add(carry.into())?, sequence })
    }

    /// The next smaller id.
    pub fn previous(self) -> Option<Self> {
        let (sequence, borrow) = self.sequence.overflowing_sub(1);
        Some(Self { ms: self.ms.checked_sub(borrow.into())?, sequence })
    }

    /// All greater ids.
    pub fn successors(self) -> RangeInclusive<Self> {
        self.next().map_or(Self::MAX..=Self::MIN, |next| next..=Self::MAX)
    }

    /// The name of the entry's record. Names sort like their ids.
    pub(super) fn to_name(self) -> Vec<u8> {
        [&Varint::new(self.ms)[..], &Varint::new(self.sequence)].concat()
    }

    /// Reverts [`EntryId::to_name`].
    pub(in crate::collections) fn from_name(mut name: &[u8]) -> Self {
        let mut next = || varint::take(&mut name).unwrap_or_default();
        Self { ms: next(), sequence: next() }
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.sequence)
    }
}

impl FromStr for EntryId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text.as_bytes(), 0).ok_or("an id is not like 1-0")
    }
}

/// The fields of an entry, each followed by its value. There is at least one pair. They share one
/// allocation, in which each has its length before it, as a [`Varint`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "Element")]
pub struct Fields(Element);

/// [`Fields`] in a stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FieldsRef<'a>(&'a [u8]);

impl Fields {
    /// Copies alternating fields and values. Returns `None` unless they are one or more pairs.
    pub fn new(items: &[impl AsRef<[u8]>]) -> Option<Self> {
        let items = || items.iter().map(AsRef::as_ref);
        let mut packed = Vec::with_capacity(items().map(|item| 1 + item.len()).sum());
        for item in items() {
            packed.extend_from_slice(&Varint::new(item.len() as u64));
            packed.extend_from_slice(item);
        }
        Element::from(&packed[..]).try_into().ok()
    }

    /// The value of an entry's record.
    pub(in crate::collections) fn stored(value: &[u8]) -> FieldsRef<'_> {
        FieldsRef(value)
    }
}

impl Deref for Fields {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl TryFrom<Element> for Fields {
    type Error = &'static str;

    fn try_from(packed: Element) -> Result<Self, Self::Error> {
        let mut count = 0_usize;
        let mut bytes = 0;
        for item in FieldsRef(&packed).items() {
            count += 1;
            bytes += Varint::new(item.len() as u64).len() + item.len();
        }

        let is_valid = count > 0 && count.is_multiple_of(2) && bytes == packed.len();
        is_valid.then_some(Self(packed)).ok_or("an entry needs pairs of a field and a value")
    }
}

impl<'a> FieldsRef<'a> {
    /// The fields, each followed by its value.
    pub fn items(self) -> impl Iterator<Item = &'a [u8]> {
        let mut rest = self.0;
        iter::from_fn(move || varint::take_bytes(&mut rest))
    }

    /// The size, in bytes.
    pub fn bytes(self) -> usize {
        self.0.len()
    }

    pub(in crate::collections) fn to_owned(self) -> Fields {
        Fields(self.0.into())
    }
}

/// The ranks of the entries with these ids.
fn ranks_of(entries: &Tree, ids: &RangeInclusive<EntryId>) -> Range<usize> {
    let end = entries.search(&ids.end().to_name()).map_or_else(|rank| rank, |rank| rank + 1);
    entries.rank(&ids.start().to_name())..end
}

/// The entries with these ids.
pub(super) fn entries_in<'a>(
    entries: &'a Tree,
    ids: &RangeInclusive<EntryId>,
) -> impl DoubleEndedIterator<Item = (EntryId, FieldsRef<'a>)> + ExactSizeIterator + use<'a> {
    let records = entries.range(ranks_of(entries, ids));
    records.map(|record| (EntryId::from_name(record.name), FieldsRef(record.value)))
}
