//! An index of a branch's separators that fits into three cache lines.
//!
//! It has their common prefix, and the next four bytes of each ("poor man's normalized keys",
//! Graefe and Larson, "B-tree indexes and CPU caches", 2001). A binary search through the
//! separators themselves would wait for one cache miss after the other.

use std::cmp::Ordering;
use std::iter;
use std::ops::Range;

use super::leaf::compare;
use crate::element::Element;

/// The index of at most `N` ascending separators.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Heads<const N: usize> {
    prefix: Element,
    words: [u32; N],
    len: usize,
}

impl<const N: usize> Heads<N> {
    pub(super) fn new<'a>(separators: impl DoubleEndedIterator<Item = &'a [u8]> + Clone) -> Self {
        let first = separators.clone().next().unwrap_or_default();
        let last = separators.clone().next_back().unwrap_or_default();
        let common = common_prefix(first, last);

        let mut words = [u32::MAX; N];
        let mut len = 0;
        for (slot, separator) in words.iter_mut().zip(separators) {
            // Those of a sequence have no order, and are never searched.
            *slot = head(separator.get(common..).unwrap_or_default());
            len += 1;
        }
        Self { prefix: first[..common].into(), words, len }
    }

    /// Reads a word of each cache line.
    #[inline]
    pub(super) fn touch(&self) -> usize {
        (self.words[0] ^ self.words[N / 2] ^ self.words[N - 1]) as usize ^ self.len
    }

    /// The separators that must be compared with a name. Those before them are below the name, and
    /// those after them above it.
    #[inline]
    pub(super) fn candidates(&self, name: &[u8]) -> Range<usize> {
        let (start, rest) = name.split_at(self.prefix.len().min(name.len()));
        match compare(start, &self.prefix) {
            Ordering::Less => 0..0,
            Ordering::Greater => self.len..self.len,
            Ordering::Equal => {
                let own = head(rest);
                let below = self.words.partition_point(|other| *other < own);
                if self.words.get(below) != Some(&own) {
                    return below..below;
                }
                below..self.len.min(self.words.partition_point(|other| *other <= own))
            }
        }
    }
}

/// The number of bytes that two names begin with.
pub(super) fn common_prefix(one: &[u8], other: &[u8]) -> usize {
    // Long names are compared a block at a time.
    const BLOCK: usize = 16;
    let blocks = iter::zip(one.as_chunks::<BLOCK>().0, other.as_chunks::<BLOCK>().0);
    let equal = BLOCK * blocks.take_while(|(one, other)| one == other).count();

    let rest = iter::zip(&one[equal..], &other[equal..]);
    equal + rest.take_while(|(one, other)| one == other).count()
}

/// The first four bytes, padded with zeros.
#[inline]
fn head(bytes: &[u8]) -> u32 {
    u32::from_be_bytes(match *bytes {
        [a, b, c, d, ..] => [a, b, c, d],
        [a, b, c] => [a, b, c, 0],
        [a, b] => [a, b, 0, 0],
        [a] => [a, 0, 0, 0],
        [] => [0; 4],
    })
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    fn name() -> impl Strategy<Value = Vec<u8>> {
        vec(prop::sample::select(&[0, 1, 255][..]), 0..8)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4096))]

        #[test]
        fn no_other_separator_needs_a_comparison(all in btree_set(name(), 0..5), name in name()) {
            let Range { start, end } = Heads::<4>::new(all.iter().map(Vec::as_slice)).candidates(&name);
            prop_assert!(start <= end && end <= all.len());
            prop_assert!(all.iter().take(start).all(|below| *below < name));
            prop_assert!(all.iter().skip(end).all(|above| *above > name));
        }
    }

    proptest! {
        #[test]
        fn the_common_prefix_ends_at_the_first_difference(
            common in vec(any::<u8>(), 0..70),
            rest in vec(any::<u8>(), 0..40),
        ) {
            let [one, other] = [0, 1].map(|byte| [&common[..], &[byte], &rest].concat());
            prop_assert_eq!(common_prefix(&one, &other), common.len());
            prop_assert_eq!(common_prefix(&one, &common), common.len());
        }
    }
}
