//! Strings that are changed and hashed in time proportional to the change.
//!
//! ```text
//! blocks        ┌───┐       ┌───┐       ┌───┐      written since, in a persistent tree
//! base      ┌───┴───┴───────┴───┴─┐ 0 0 └───┘      as the client or the snapshot gave it
//!           └─────────────────────┘
//! ```
//!
//! A string that is only replaced as a whole stays one buffer, which the log, the map and replies
//! share. A splice copies the blocks that it touches (copy-on-write). Once those hide much of the
//! base, the rest of it is split into blocks, too, so that few bytes are stored twice.
//!
//! Equality, the encoding and the digest depend only on the bytes, never on this layout.

use std::borrow::Cow;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::{fmt, iter, mem};

use bytes::Bytes;
use serde::{Serialize, Serializer};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::tree::{MOVED_BYTES_MAX, Sweep, Tree, allocated};

/// The longest string that a splice copies as a whole, in bytes.
const SHORT_BYTES_MAX: usize = 4096;
/// A block and its index fill one leaf of a tree. The digest depends on this size.
const BLOCK_BYTES: usize = 976;
/// A character that begins in a block has at most this many bytes in the next one.
const OVERLAP_BYTES: usize = 3;
/// The base is split when more than one in this many of its blocks is hidden.
const HIDDEN_RATIO: usize = 8;

static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// The bytes of a string. A clone takes O(1).
#[derive(Clone)]
pub struct Rope(RopeStorage);

#[derive(Clone)]
enum RopeStorage {
    Short(Bytes),
    Long(Arc<LongString>),
}

#[derive(Clone)]
struct LongString {
    len: usize,
    /// Zeros follow it.
    base: Bytes,
    /// Whole blocks by their index, big-endian. They hide the base.
    blocks: Tree,
    /// Computed on first use, because most processes only forward a string.
    sums: OnceLock<BlockSums>,
}

/// Sums over blocks. A block of zeros adds nothing, so padding takes O(1).
#[derive(Clone, Copy, Default)]
struct BlockSums {
    digest: u64,
    not_utf8: usize,
}

impl BlockSums {
    /// The terms of one block, given its [window](LongString::window).
    fn of(index: usize, window: &[u8]) -> Self {
        let (block, next) = window.split_at(BLOCK_BYTES);
        let digest = if block == ZEROS { 0 } else { xxh3_64_with_seed(block, index as u64) };

        // A character belongs to the block in which it begins.
        let start = if index == 0 { 0 } else { continuation_bytes(block) };
        let characters = &window[start..BLOCK_BYTES + continuation_bytes(next)];
        Self { digest, not_utf8: str::from_utf8(characters).is_err().into() }
    }

    fn replace(&mut self, old: Self, new: Self) {
        self.digest = self.digest.wrapping_sub(old.digest).wrapping_add(new.digest);
        self.not_utf8 = self.not_utf8 - old.not_utf8 + new.not_utf8;
    }
}

impl Rope {
    /// The empty string.
    pub const fn new() -> Self {
        Self(RopeStorage::Short(Bytes::new()))
    }

    /// The length, in bytes.
    #[inline]
    pub fn len(&self) -> usize {
        match &self.0 {
            RopeStorage::Short(bytes) => bytes.len(),
            RopeStorage::Long(long) => long.len,
        }
    }

    /// Whether the length is 0.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The byte at an index; 0 beyond the end.
    pub fn byte(&self, index: usize) -> u8 {
        self.pieces(index..index.saturating_add(1)).next().map_or(0, |piece| piece[0])
    }

    /// The bytes of a range, as far as they exist, in consecutive slices that are not empty.
    pub fn pieces(&self, range: Range<usize>) -> impl Iterator<Item = &[u8]> {
        let mut start = range.start;
        let end = range.end.min(self.len());
        iter::from_fn(move || {
            let piece = match &self.0 {
                _ if start >= end => return None,
                RopeStorage::Short(bytes) => &bytes[start..end],
                RopeStorage::Long(long) => long.first_piece(start..end),
            };
            start += piece.len();
            Some(piece)
        })
    }

    /// The bytes of a range, as far as they exist. They are copied unless they are contiguous.
    pub fn slice(&self, range: Range<usize>) -> Cow<'_, [u8]> {
        let end = range.end.min(self.len());
        let range = range.start.min(end)..end;
        match &self.0 {
            RopeStorage::Short(bytes) => Cow::Borrowed(&bytes[range]),
            RopeStorage::Long(long) => long.read(range),
        }
    }

    /// All bytes. Those of a long string that was spliced are copied.
    pub fn contiguous(&self) -> Cow<'_, [u8]> {
        self.slice(0..usize::MAX)
    }

    /// The same in a shared buffer.
    pub fn to_bytes(&self) -> Bytes {
        match &self.0 {
            RopeStorage::Short(bytes) => bytes.clone(),
            RopeStorage::Long(long) if long.blocks.is_empty() && long.base.len() == long.len => {
                long.base.clone()
            }
            RopeStorage::Long(_) => self.contiguous().into_owned().into(),
        }
    }

    /// As [`Rope::to_bytes`]. A buffer that was never shared needs no reference count.
    pub fn into_bytes(self) -> Bytes {
        match self.0 {
            RopeStorage::Short(bytes) => bytes,
            RopeStorage::Long(_) => self.to_bytes(),
        }
    }

    /// A hash of the bytes. A long string is read only once, for all its clones and versions.
    pub fn digest(&self) -> u64 {
        match &self.0 {
            RopeStorage::Short(bytes) => xxh3_64(bytes),
            RopeStorage::Long(long) => long.sums().digest.wrapping_add(long.len as u64),
        }
    }

    /// Whether the bytes are UTF-8. It takes as long as [`Rope::digest`].
    pub(crate) fn is_utf8(&self) -> bool {
        match &self.0 {
            RopeStorage::Short(bytes) => str::from_utf8(bytes).is_ok(),
            RopeStorage::Long(long) => long.sums().not_utf8 == 0,
        }
    }

    /// About the memory of the string, now or once a snapshot has filled in its zeros, in bytes.
    pub(crate) fn memory(&self) -> usize {
        let loaded = allocated(self.len());
        match &self.0 {
            RopeStorage::Short(_) => loaded,
            RopeStorage::Long(long) => {
                size_of::<LongString>() + loaded.max(long.base.len() + long.blocks.memory())
            }
        }
    }

    /// Continues to move the bytes to new allocations, in the same layout. Returns whether that is
    /// complete.
    pub(crate) fn reallocate(&mut self, sweep: &mut Sweep) -> bool {
        let buffer = match &mut self.0 {
            RopeStorage::Short(bytes) => bytes,
            RopeStorage::Long(long) => {
                *long = Arc::new(LongString::clone(long));
                let long = Arc::make_mut(long);
                if !sweep.reallocate([&mut long.blocks]) {
                    return false;
                }
                &mut long.base
            }
        };

        if buffer.len() <= MOVED_BYTES_MAX {
            *buffer = Bytes::copy_from_slice(buffer);
        }
        sweep.charge(buffer.len());
        true
    }

    /// About the most bytes that a splice of `len` bytes copies.
    pub fn splice_work(&self, len: usize) -> usize {
        match &self.0 {
            RopeStorage::Long(long) if long.must_split(len / BLOCK_BYTES + 2) => {
                SHORT_BYTES_MAX + len + long.base.len()
            }
            RopeStorage::Short(_) | RopeStorage::Long(_) => SHORT_BYTES_MAX + len,
        }
    }

    /// Overwrites the string from `offset` on, after padding it with zeros as needed.
    pub(crate) fn splice(&mut self, offset: usize, data: &[u8]) {
        let end = offset + data.len();
        match &mut self.0 {
            RopeStorage::Short(old) if end <= SHORT_BYTES_MAX => {
                let mut new = vec![0; old.len().max(end)];
                new[..old.len()].copy_from_slice(old);
                new[offset..end].copy_from_slice(data);
                *old = new.into();
            }
            RopeStorage::Short(old) => {
                let mut long = LongString::new(mem::take(old));
                long.splice(offset, data);
                self.0 = RopeStorage::Long(Arc::new(long));
            }
            RopeStorage::Long(long) => {
                // Before the clone, so that the other owners keep the result.
                long.sums();
                Arc::make_mut(long).splice(offset, data);
            }
        }
    }
}

impl LongString {
    fn new(base: Bytes) -> Self {
        Self { len: base.len(), base, blocks: Tree::default(), sums: OnceLock::new() }
    }

    /// The contiguous bytes at the start of a range. Zeros follow the end of the string.
    fn first_piece(&self, range: Range<usize>) -> &[u8] {
        let index = range.start / BLOCK_BYTES;
        let within = range.start % BLOCK_BYTES;
        let base = self.base.get(range.start..).unwrap_or_default();
        let piece = match self.blocks.get(&index.to_be_bytes()) {
            Some(block) => &block[within..],
            None if base.is_empty() => &ZEROS[within..],
            None if within + range.len() <= BLOCK_BYTES => base,
            None => &base[..base.len().min(self.next_written(index) - range.start)],
        };
        &piece[..piece.len().min(range.len())]
    }

    /// The offset of the first written block from this index on, or else `usize::MAX`.
    fn next_written(&self, index: usize) -> usize {
        let next = self.blocks.at(self.blocks.rank(&index.to_be_bytes()));
        let name = next.and_then(|block| block.name.first_chunk());
        name.map_or(usize::MAX, |name| usize::from_be_bytes(*name) * BLOCK_BYTES)
    }

    fn read(&self, range: Range<usize>) -> Cow<'_, [u8]> {
        let first = self.first_piece(range.clone());
        if first.len() == range.len() {
            return Cow::Borrowed(first);
        }

        let mut bytes = Vec::with_capacity(range.len());
        bytes.extend_from_slice(first);
        while bytes.len() < range.len() {
            bytes.extend_from_slice(self.first_piece(range.start + bytes.len()..range.end));
        }
        Cow::Owned(bytes)
    }

    fn sums(&self) -> BlockSums {
        *self.sums.get_or_init(|| {
            let mut sums = BlockSums::default();
            for index in blocks_of(0..self.len) {
                sums.replace(BlockSums::default(), BlockSums::of(index, &self.window(index)));
            }
            sums
        })
    }

    /// A block, and the first bytes of the next one.
    fn window(&self, index: usize) -> Cow<'_, [u8]> {
        self.read(index * BLOCK_BYTES..(index + 1) * BLOCK_BYTES + OVERLAP_BYTES)
    }

    fn splice(&mut self, offset: usize, data: &[u8]) {
        let end = offset + data.len();
        let mut sums = self.sums();

        // The blocks ascend, so each window is read before any of its bytes change.
        for index in blocks_of(offset.saturating_sub(OVERLAP_BYTES)..end) {
            let mut window = self.window(index).into_owned();
            let old = BlockSums::of(index, &window);

            let start = index * BLOCK_BYTES;
            let from = offset.max(start);
            let to = end.min(start + window.len());
            window[from - start..to - start].copy_from_slice(&data[from - offset..to - offset]);
            sums.replace(old, BlockSums::of(index, &window));
            if from < start + BLOCK_BYTES {
                self.blocks.insert(&index.to_be_bytes(), &window[..BLOCK_BYTES]);
            }
        }
        self.len = self.len.max(end);
        self.sums = OnceLock::from(sums);

        if self.must_split(0) {
            for index in blocks_of(0..self.base.len()) {
                let block = self.read(index * BLOCK_BYTES..(index + 1) * BLOCK_BYTES).into_owned();
                self.blocks.insert(&index.to_be_bytes(), &block);
            }
            self.base = Bytes::new();
        }
    }

    /// Whether the base must be split once `more` of its blocks are hidden.
    fn must_split(&self, more: usize) -> bool {
        let count = self.base.len().div_ceil(BLOCK_BYTES);
        count > 0 && self.blocks.rank(&count.to_be_bytes()) + more > count / HIDDEN_RATIO
    }
}

/// The indexes of the blocks with these bytes.
fn blocks_of(bytes: Range<usize>) -> Range<usize> {
    bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES)
}

/// How many of the first bytes can continue a character of UTF-8.
fn continuation_bytes(bytes: &[u8]) -> usize {
    bytes.iter().take(OVERLAP_BYTES).take_while(|byte| *byte >> 6 == 0b10).count()
}

impl Default for Rope {
    fn default() -> Self {
        Self::new()
    }
}

impl From<Bytes> for Rope {
    #[inline]
    fn from(bytes: Bytes) -> Self {
        if bytes.len() <= SHORT_BYTES_MAX {
            return Self(RopeStorage::Short(bytes));
        }
        Self(RopeStorage::Long(Arc::new(LongString::new(bytes))))
    }
}

impl PartialEq for Rope {
    fn eq(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (RopeStorage::Long(own), RopeStorage::Long(other)) if Arc::ptr_eq(own, other) => true,
            _ => self.len() == other.len() && self.contiguous() == other.contiguous(),
        }
    }
}

impl Eq for Rope {}

impl PartialEq<Bytes> for Rope {
    fn eq(&self, other: &Bytes) -> bool {
        self.len() == other.len() && *self.contiguous() == **other
    }
}

impl Serialize for Rope {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.contiguous())
    }
}

impl fmt::Debug for Rope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_bytes().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Mostly around the ends of a few blocks, so that splices meet.
    fn offset() -> impl Strategy<Value = usize> {
        let near = (prop::sample::select(&[0, 1, 5, 30][..]), 0..9_usize);
        let near = near.prop_map(|(block, by)| (block * BLOCK_BYTES + by).saturating_sub(4));
        prop_oneof![4 => near, 1 => 0..40_000_usize]
    }

    fn data() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            4 => "[\0aé€😀]{0,3}".prop_map(String::into_bytes),
            1 => (0..900_usize).prop_map(|count| "€".repeat(count).into_bytes()),
            1 => vec(prop::sample::select(&[0x80, 0xc3, 0xf1][..]), 1..6),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        #[test]
        fn a_rope_depends_only_on_its_bytes(
            len in offset(),
            splices in vec((offset(), data()), 0..8),
            (from, to) in (offset(), offset()),
        ) {
            let mut model = vec![b'x'; len];
            let mut rope = Rope::from(Bytes::from(model.clone()));
            for (offset, data) in splices {
                let old = rope.clone();
                let old_bytes = Bytes::from(model.clone());
                rope.splice(offset, &data);
                model.resize(model.len().max(offset + data.len()), 0);
                model[offset..][..data.len()].copy_from_slice(&data);
                prop_assert!(old == old_bytes && rope.to_bytes() == model);
                prop_assert_eq!(rope.digest(), Rope::from(rope.to_bytes()).digest());
                prop_assert_eq!(rope.digest() == old.digest(), old_bytes == model);
                prop_assert_eq!(rope.is_utf8(), str::from_utf8(&model).is_ok());
            }
            let part = model.get(from..to.min(model.len())).unwrap_or_default();
            prop_assert!(rope.slice(from..to) == part && rope.pieces(from..to).flatten().eq(part));
            prop_assert_eq!(rope.byte(from), model.get(from).copied().unwrap_or(0));
        }
    }

    #[test]
    fn an_overwritten_string_is_not_stored_twice() {
        let mut rope = Rope::from(Bytes::from(vec![1; 1 << 20]));
        for offset in (0..rope.len()).step_by(500) {
            rope.splice(offset, b"x");
            assert!(rope.memory() < rope.len() / 2 * 3, "at {offset}");
        }
    }
}
