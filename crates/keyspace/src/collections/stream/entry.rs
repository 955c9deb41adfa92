//! The id and the fields of a stream's entry.

use std::ops::RangeInclusive;
use std::str::FromStr;
use std::{fmt, iter};

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::collections::{Element, Summary};

/// The id of an entry, such as `1700000000000-3`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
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
/// allocation, in which each has its length before it: four bytes, little-endian.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "Element")]
pub struct Fields(Element);

impl Fields {
    /// Copies alternating fields and values. Returns `None` unless they are one or more pairs.
    pub fn new(items: &[impl AsRef<[u8]>]) -> Option<Self> {
        let items = || items.iter().map(AsRef::as_ref);
        let mut packed =
            Vec::with_capacity(items().map(|item| size_of::<u32>() + item.len()).sum());
        for item in items() {
            packed.extend_from_slice(&u32::try_from(item.len()).ok()?.to_le_bytes());
            packed.extend_from_slice(item);
        }
        Element::from(&packed[..]).try_into().ok()
    }

    /// The fields, each followed by its value.
    pub fn items(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.0[..];
        iter::from_fn(move || {
            let (length, tail) = rest.split_first_chunk()?;
            let (item, tail) = tail.split_at_checked(u32::from_le_bytes(*length) as usize)?;
            rest = tail;
            Some(item)
        })
    }

    /// The size, in bytes.
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    pub(super) fn summary(&self, id: EntryId) -> Summary {
        Summary::of_record(&self.0, [id.ms, id.sequence])
    }
}

impl TryFrom<Element> for Fields {
    type Error = &'static str;

    fn try_from(packed: Element) -> Result<Self, Self::Error> {
        let fields = Self(packed);
        let (count, bytes) = fields.items().fold((0_usize, 0), |(count, bytes), item| {
            (count + 1, bytes + size_of::<u32>() + item.len())
        });
        let is_valid = count > 0 && count.is_multiple_of(2) && bytes == fields.bytes();
        is_valid.then_some(fields).ok_or("an entry needs pairs of a field and a value")
    }
}

/// The part of a map with these ids. The range may be empty.
pub(super) fn range<V>(
    map: &OrdMap<EntryId, V>,
    ids: RangeInclusive<EntryId>,
) -> impl DoubleEndedIterator<Item = (EntryId, &V)> {
    (!ids.is_empty()).then(|| map.range(ids)).into_iter().flatten().map(|(id, value)| (*id, value))
}
