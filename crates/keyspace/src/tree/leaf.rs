//! Leaves: records in one allocation of exactly their size. Most changes build a new leaf.
//!
//! ```text
//! leaf    digest: u64 │ bytes: u32 │ count: u16 │ record … │ start: u16 …
//! record  length of the name: varint │ name │ value
//! ```
//!
//! Numbers are little-endian, and a start counts from the first record. This layout exists only in
//! memory.

use std::cmp::Ordering;
use std::ops::{Add, AddAssign, Range, Sub, SubAssign};
use std::sync::Arc;
use std::{fmt, iter};

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::encoding::varint;
use crate::encoding::varint::Varint;
use crate::invariants::subtract;

/// The largest leaf with several records, in bytes.
pub(super) const LEAF_BYTES_MAX: usize = 1024 - 2 * size_of::<usize>();
/// A larger allocation has pages of its own, so moving it frees nothing. In bytes.
pub(crate) const MOVED_BYTES_MAX: usize = 512 * 1024;
const HEADER_BYTES: usize = 14;
const CACHE_LINE_BYTES: usize = 64;

type Start = [u8; 2];

/// A name and a value. Either may be empty.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Record<'a> {
    /// Decides the order in a sorted tree.
    pub name: &'a [u8],
    /// The rest.
    pub value: &'a [u8],
}

/// The number, size and digest of some records. None depends on their order.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Summary {
    /// The number of records.
    pub len: usize,
    /// The length of their names and values.
    pub bytes: usize,
    /// The sum of their hashes, modulo 2^64.
    pub digest: u64,
}

impl Record<'_> {
    /// The length of the name and the value.
    pub fn bytes(self) -> usize {
        self.name.len() + self.value.len()
    }

    /// The summary of this record alone.
    pub fn summary(self) -> Summary {
        let digest = xxh3_64_with_seed(self.value, xxh3_64(self.name));
        Summary { len: 1, bytes: self.bytes(), digest }
    }
}

impl fmt::Debug for Record<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\": \"{}\"", self.name.escape_ascii(), self.value.escape_ascii())
    }
}

impl Summary {
    /// Reads the header of a leaf. Without bytes, there are no records.
    pub(super) fn of_leaf(leaf: &[u8]) -> Self {
        let Some(&[digest @ .., b0, b1, b2, b3, low, high]) = leaf.first_chunk::<HEADER_BYTES>()
        else {
            return Self::default();
        };
        let bytes = u32::from_le_bytes([b0, b1, b2, b3]);
        let len = u16::from_le_bytes([low, high]);
        Self { len: len.into(), bytes: bytes as usize, digest: u64::from_le_bytes(digest) }
    }
}

impl Add for Summary {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        let digest = self.digest.wrapping_add(other.digest);
        Self { len: self.len + other.len, bytes: self.bytes + other.bytes, digest }
    }
}

impl Sub for Summary {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        let digest = self.digest.wrapping_sub(other.digest);
        Self {
            len: subtract(self.len, other.len),
            bytes: subtract(self.bytes, other.bytes),
            digest,
        }
    }
}

impl AddAssign for Summary {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl SubAssign for Summary {
    fn sub_assign(&mut self, other: Self) {
        *self = *self - other;
    }
}

#[derive(Clone)]
pub(super) struct Leaf(Arc<[u8]>);

/// Consecutive records of a leaf.
#[derive(Clone, Copy, Default)]
struct RecordRun<'a> {
    records: &'a [u8],
    starts: &'a [Start],
}

/// A name for a linear search. Names such as `item:17` mostly differ at their ends, so one word
/// rules out most records, without decoding them.
pub(super) struct Needle<'a> {
    /// The number of bytes that precede `name` in the name of a record.
    skipped: usize,
    name: &'a [u8],
    /// Where a leaf has the word that ends with the name, if its first record matches.
    word_offset: usize,
    /// The bits of that word that belong to the name, and their values.
    mask: u64,
    word: u64,
}

impl<'a> Needle<'a> {
    pub(super) fn new(skipped: usize, name: &'a [u8]) -> Self {
        let len = skipped + name.len();
        let word_offset = HEADER_BYTES + Varint::new(len as u64).len() + len - size_of::<u64>();
        let mut needle = Self { skipped, name, word_offset, mask: 0, word: 0 };
        for byte in &name[name.len().saturating_sub(size_of::<u64>())..] {
            needle.mask = needle.mask >> 8 | 0xff << 56;
            needle.word = needle.word >> 8 | u64::from(*byte) << 56;
        }
        needle
    }
}

impl Leaf {
    pub(super) fn new(record: Record<'_>) -> Self {
        Self::build(RecordRun::default(), Some(record), RecordRun::default(), record.summary())
    }

    /// A leaf with these records. They must [fit](Leaf::fitting).
    pub(super) fn of(all: &[Record<'_>]) -> Self {
        let mut records = Vec::with_capacity(LEAF_BYTES_MAX);
        let mut starts = Vec::with_capacity(all.len());
        let mut summary = Summary::default();
        for record in all {
            starts.push(start(records.len()));
            for part in [&Varint::new(record.name.len() as u64), record.name, record.value] {
                records.extend_from_slice(part);
            }
            summary += record.summary();
        }

        let run = RecordRun { records: &records, starts: &starts };
        Self::build(run, None, RecordRun::default(), summary)
    }

    /// How many of the first records fit into one leaf.
    pub(super) fn fitting(records: &[Record<'_>]) -> usize {
        let mut bytes = HEADER_BYTES;
        let fits = |record: &&Record<'_>| {
            bytes +=
                Varint::new(record.name.len() as u64).len() + record.bytes() + size_of::<Start>();
            bytes <= LEAF_BYTES_MAX
        };
        records.iter().take_while(fits).count()
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> Self {
        Self(bytes.into())
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    pub(super) fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    pub(super) fn summary(&self) -> Summary {
        Summary::of_leaf(&self.0)
    }

    pub(super) fn len(&self) -> usize {
        self.summary().len
    }

    #[inline]
    pub(super) fn record(&self, index: usize) -> Record<'_> {
        let mut value = self.run(index..index + 1).records;
        let name = varint::take_bytes(&mut value).unwrap_or_default();
        Record { name, value }
    }

    /// The index of the record with this name, or else the index that it would get.
    pub(super) fn search(&self, name: &[u8]) -> Result<usize, usize> {
        // The misses of a binary search would not overlap.
        std::hint::black_box(self.touch());

        let RecordRun { records, starts } = self.run(0..self.len());
        let mut low = 0;
        let mut high = starts.len();
        while low < high {
            let middle = low.midpoint(high);
            let found = varint::take_bytes(&mut &records[offset(starts[middle])..]);
            match compare(found.unwrap_or_default(), name) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// The index of the first record that matches.
    #[inline]
    pub(super) fn position(&self, needle: &Needle<'_>) -> Option<usize> {
        let (starts, _) = self.0[self.0.len() - self.len() * size_of::<Start>()..].as_chunks();
        let words = self.0.get(needle.word_offset..)?;
        for (index, start) in starts.iter().enumerate() {
            let word = words.get(offset(*start)..offset(*start) + size_of::<u64>())?;
            if u64::from_le_bytes(*word.first_chunk()?) & needle.mask == needle.word
                && self.record(index).name.get(needle.skipped..) == Some(needle.name)
            {
                return Some(index);
            }
        }
        None
    }

    /// Reads a byte of each cache line, so that their misses overlap. The result has no meaning.
    #[inline]
    pub(super) fn touch(&self) -> u8 {
        let bytes = &self.0[..self.0.len().min(LEAF_BYTES_MAX)];
        let mut at = 0;
        let mut sum = 0;
        while at < bytes.len() {
            sum ^= bytes[at];
            at += CACHE_LINE_BYTES;
        }
        sum
    }

    /// Whether the leaf stays within its limit if `record` replaces these records.
    pub(super) fn fits(&self, replaced: Range<usize>, record: Record<'_>) -> bool {
        let freed = self.run(replaced.clone()).records.len() + replaced.len() * size_of::<Start>();
        let added = Varint::new(record.name.len() as u64).len() + record.bytes();
        self.0.len() - freed + added + size_of::<Start>() <= LEAF_BYTES_MAX
    }

    /// Overwrites the value of a record, if the leaf is not shared and nothing has to move.
    pub(super) fn overwrite(&mut self, index: usize, record: Record<'_>) -> bool {
        let old = self.record(index);
        if self.is_shared() || old.value.len() != record.value.len() || old.name != record.name {
            return false;
        }

        let digest = (self.summary() - old.summary() + record.summary()).digest.to_le_bytes();
        let end = HEADER_BYTES + self.run(0..index + 1).records.len();
        let Some(bytes) = Arc::get_mut(&mut self.0) else { return false };
        bytes[..digest.len()].copy_from_slice(&digest);
        bytes[end - record.value.len()..end].copy_from_slice(record.value);
        true
    }

    /// A copy in which `record`, or nothing, replaces these records.
    pub(super) fn splice(&self, replaced: Range<usize>, record: Option<Record<'_>>) -> Self {
        let before = self.run(0..replaced.start);
        let after = self.run(replaced.end..self.len());
        let kept = self.summary() - self.summary_of(replaced);
        Self::build(before, record, after, kept + record.map(Record::summary).unwrap_or_default())
    }

    /// A leaf with only these records; `None` if that is none.
    pub(super) fn part(&self, kept: Range<usize>) -> Option<Self> {
        match kept.len() {
            0 => None,
            len if len == self.len() => Some(self.clone()),
            _ => {
                let summary = self.summary_of(kept.clone());
                Some(Self::build(self.run(kept), None, RecordRun::default(), summary))
            }
        }
    }

    /// A leaf with the records that `keep` accepts; `None` if that is none.
    pub(super) fn filter(&self, keep: &mut impl FnMut(Record<'_>) -> bool) -> Option<Self> {
        let mut kept = Vec::with_capacity(self.len());
        kept.extend((0..self.len()).filter(|index| keep(self.record(*index))));
        if kept.is_empty() || kept.len() == self.len() {
            return self.part(0..kept.len());
        }

        let mut records = Vec::with_capacity(self.0.len());
        let mut starts = Vec::with_capacity(kept.len());
        let mut summary = Summary::default();
        for index in kept {
            starts.push(start(records.len()));
            records.extend_from_slice(self.run(index..index + 1).records);
            summary += self.record(index).summary();
        }
        let run = RecordRun { records: &records, starts: &starts };
        Some(Self::build(run, None, RecordRun::default(), summary))
    }

    /// A leaf with the records of both.
    pub(super) fn join(&self, next: &Self) -> Self {
        let summary = self.summary() + next.summary();
        Self::build(self.run(0..self.len()), None, next.run(0..next.len()), summary)
    }

    /// Hashes these records, or the others if those are fewer.
    fn summary_of(&self, indexes: Range<usize>) -> Summary {
        let sum = |indexes: Range<usize>| {
            indexes.map(|index| self.record(index).summary()).fold(Summary::default(), Add::add)
        };
        if indexes.len() <= self.len() / 2 {
            return sum(indexes);
        }
        self.summary() - sum(0..indexes.start) - sum(indexes.end..self.len())
    }

    #[inline]
    fn run(&self, indexes: Range<usize>) -> RecordRun<'_> {
        let body = &self.0[HEADER_BYTES..];
        let (records, starts) = body.split_at(body.len() - self.len() * size_of::<Start>());
        let (starts, _) = starts.as_chunks();
        let start = |index: usize| starts.get(index).map_or(records.len(), |start| offset(*start));
        RecordRun {
            records: &records[start(indexes.start)..start(indexes.end)],
            starts: &starts[indexes],
        }
    }

    fn build(
        before: RecordRun<'_>,
        record: Option<Record<'_>>,
        after: RecordRun<'_>,
        summary: Summary,
    ) -> Self {
        let length = record.map(|record| Varint::new(record.name.len() as u64));
        let new = record.zip(length.as_ref()).map(|(new, length)| [length, new.name, new.value]);
        let [length, name, value] = new.unwrap_or_default();
        let content_bytes = u32::try_from(summary.bytes).expect("a record fits into a request");
        let records_bytes =
            before.records.len() + length.len() + name.len() + value.len() + after.records.len();
        let bytes = HEADER_BYTES + records_bytes + summary.len * size_of::<Start>();
        let mut leaf: Arc<[u8]> = iter::repeat_n(0, bytes).collect();

        let mut rest = Arc::get_mut(&mut leaf).expect("a new leaf is not shared");
        let mut write = |part: &[u8]| {
            rest.split_off_mut(..part.len()).expect("it was counted").copy_from_slice(part);
        };
        write(&summary.digest.to_le_bytes());
        write(&content_bytes.to_le_bytes());
        write(&start(summary.len));
        write(before.records);
        write(length);
        write(name);
        write(value);
        write(after.records);

        let (first, rest) = rest.as_chunks_mut().0.split_at_mut(before.starts.len());
        let (middle, last) = rest.split_at_mut(usize::from(record.is_some()));
        before.copy_starts(first, 0);
        middle.fill_with(|| start(before.records.len()));
        after.copy_starts(last, records_bytes - after.records.len());
        Self(leaf)
    }
}

impl RecordRun<'_> {
    /// Writes the starts that the records have if the first one is at `first`.
    fn copy_starts(self, target: &mut [Start], first: usize) {
        let Some(old) = self.starts.first() else { return };
        let shift = u16::from_le_bytes(start(first)).wrapping_sub(u16::from_le_bytes(*old));
        for (new, old) in target.iter_mut().zip(self.starts) {
            *new = u16::from_le_bytes(*old).wrapping_add(shift).to_le_bytes();
        }
    }
}

/// The memory that an allocation of this many bytes takes. As in `crates/heap`, there are four size
/// classes between two powers of two.
pub(crate) fn allocated(bytes: usize) -> usize {
    let mask = ((usize::MAX / 8) >> (bytes.saturating_sub(1) | 0x7F).leading_zeros()) & 0xFFFF;
    (bytes + mask) & !mask
}

/// The order of two names. They are short, so a call of `memcmp` would take longer.
#[inline(always)]
#[expect(clippy::inline_always, reason = "measured")]
pub(crate) fn compare(one: &[u8], other: &[u8]) -> Ordering {
    let len = one.len().min(other.len());
    let a = &one[..len];
    let b = &other[..len];
    for (a, b) in iter::zip(a.as_chunks().0, b.as_chunks().0) {
        if a != b {
            return u64::from_be_bytes(*a).cmp(&u64::from_be_bytes(*b));
        }
    }
    (tail(a), one.len()).cmp(&(tail(b), other.len()))
}

/// The last eight bytes, or else all of them with some repeated, as a number with their order.
#[inline]
fn tail(bytes: &[u8]) -> u64 {
    match (bytes.last_chunk(), bytes.first_chunk().zip(bytes.last_chunk()), bytes) {
        (Some(last), ..) => u64::from_be_bytes(*last),
        (_, Some((first, last)), _) => {
            u64::from(u32::from_be_bytes(*first)) << 32 | u64::from(u32::from_be_bytes(*last))
        }
        (.., [first, .., last] | [first @ last]) => {
            u32::from_be_bytes([0, *first, bytes[bytes.len() / 2], *last]).into()
        }
        (.., []) => 0,
    }
}

#[inline]
fn offset(start: Start) -> usize {
    u16::from_le_bytes(start).into()
}

fn start(offset: usize) -> Start {
    u16::try_from(offset).expect("only the first record of a leaf can be large").to_le_bytes()
}
