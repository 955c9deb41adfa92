//! Which changes a process asks a group for.
//!
//! A process may have 100,000 subscriptions, and names them in every request, so that replicas keep
//! no state for it. Bloom filters bound the size of that request. A false positive costs only
//! traffic, because the process checks each change against its watchers.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Longer prefixes are truncated to this many bytes, which bounds the lookups for one name.
const PREFIX_BYTES_MAX: usize = 63;
/// The range of a filter's size, and the least for each name within that range.
const FILTER_BYTES_MIN: usize = 128;
const FILTER_BYTES_MAX: usize = 16 * 1024;
const BYTES_PER_NAME: usize = 2;
/// The number of bits that a name sets.
const PROBES: u32 = 4;

/// The changes that a process wants. By default none; moves of keys are always reported.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Selection {
    /// Keys whose changes it wants without values.
    pub keys: NameFilter,
    /// Keys whose changes it wants with values.
    pub values: NameFilter,
    /// Channels whose messages it wants.
    pub channels: NameFilter,
}

/// The hash of a key or a channel, or of a prefix that stands for all that begin with it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct NameHash {
    hash: u64,
    /// The bit for [`NameFilter::prefix_lengths`]; 0 for a whole name.
    prefix_length: u64,
}

impl NameHash {
    /// Exactly this name.
    pub fn exact(name: &[u8]) -> Self {
        Self { hash: xxh3_64_with_seed(name, 0), prefix_length: 0 }
    }

    /// All names with this prefix.
    pub fn prefix(prefix: &[u8]) -> Self {
        let length = prefix.len().min(PREFIX_BYTES_MAX);
        Self { hash: xxh3_64_with_seed(&prefix[..length], 1), prefix_length: 1 << length }
    }

    /// The index and the mask of each of its bits in a filter of `bytes` bytes, at least one.
    fn bits(self, bytes: usize) -> impl Iterator<Item = (usize, u8)> {
        (0..PROBES).map(move |probe| {
            let hash = self.hash.rotate_right(probe * u64::BITS / PROBES);
            (((hash >> 3) & 0xffff_ffff) as usize % bytes, 1 << (hash & 7))
        })
    }
}

/// A Bloom filter of names and prefixes. Any bytes are a valid one. Clones share its bits.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NameFilter {
    bits: Bytes,
    /// Bit `n` is set if the filter has a prefix of `n` bytes.
    prefix_lengths: u64,
}

impl NameFilter {
    /// A filter of these names.
    pub fn of(names: impl ExactSizeIterator<Item = NameHash>) -> Self {
        let mut filter = Self { bits: vec![0; size_for(names.len())].into(), prefix_lengths: 0 };
        filter.extend(names);
        filter
    }

    /// Whether the filter is as large as a new one of `count` names would be.
    pub fn has_capacity_for(&self, count: usize) -> bool {
        self.bits.len() >= size_for(count)
    }

    /// Adds names, for which the filter must have [capacity](Self::has_capacity_for).
    pub fn extend(&mut self, names: impl IntoIterator<Item = NameHash>) {
        let mut bits = Vec::from(std::mem::take(&mut self.bits));
        for name in names {
            self.prefix_lengths |= name.prefix_length;
            name.bits(bits.len()).for_each(|(index, mask)| bits[index] |= mask);
        }
        self.bits = bits.into();
    }

    /// Whether the filter has no names.
    pub fn is_empty(&self) -> bool {
        self.bits.is_empty()
    }

    /// True if the filter has the name or one of its prefixes, and rarely otherwise.
    pub fn may_match(&self, name: &[u8]) -> bool {
        if self.is_empty() {
            return false;
        }

        let has = |name: NameHash| {
            name.bits(self.bits.len()).all(|(index, mask)| self.bits[index] & mask != 0)
        };

        // Each set bit is the length of some prefix. Try them from the shortest.
        let mut lengths = self.prefix_lengths;
        while lengths != 0
            && let Some(prefix) = name.get(..lengths.trailing_zeros() as usize)
        {
            if has(NameHash::prefix(prefix)) {
                return true;
            }
            lengths &= lengths - 1;
        }
        has(NameHash::exact(name))
    }
}

/// The size of a filter of `count` names, in bytes.
fn size_for(count: usize) -> usize {
    let bytes = (count * BYTES_PER_NAME).next_power_of_two();
    if count == 0 { 0 } else { bytes.clamp(FILTER_BYTES_MIN, FILTER_BYTES_MAX) }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_filter_matches_all_of_its_names(names in vec((vec(any::<u8>(), 0..90), 0..120_usize), 0..80)) {
            let filter = NameFilter::of(names.iter().map(|(name, length)| {
                name.get(..*length).map_or(NameHash::exact(name), NameHash::prefix)
            }));
            prop_assert!(names.iter().all(|(name, _)| filter.may_match(name)));
        }
    }

    #[test]
    fn a_filter_matches_few_other_names() {
        let filter = NameFilter::of((0..8192_u32).map(|it| NameHash::exact(&it.to_le_bytes())));
        let others = (10_000..20_000_u32).filter(|it| filter.may_match(&it.to_le_bytes()));
        assert!(others.count() < 100);
    }
}
