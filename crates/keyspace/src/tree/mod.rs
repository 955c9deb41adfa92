//! A persistent B+ tree of packed records. It holds the keys of a group, and the elements of each
//! collection.
//!
//! ```text
//!               Branch  [ "" 130 | "user:4" 62 | "user:7" 95 ]     separators, and counts
//!                          │           │             │
//! Leaf  ┌──────────────────▼─┐   ┌─────▼─────┐   ┌───▼───────┐     one allocation each,
//!       │ name value name …  │   │ …         │   │ …         │     of at most 1 KiB
//!       └────────────────────┘   └───────────┘   └───────────┘
//! ```
//!
//! - **Persistent.** A clone takes O(1), and a change copies only the path to one leaf.
//! - **Packed.** A record costs 3 bytes besides its name and value. A leaf has exactly the size
//!   of its records, so a half-empty one wastes nothing. A large record has a leaf of its own, and
//!   is never copied.
//! - **Counted.** Access by rank, and the removal of any range, take O(log n).
//!
//! A tree is either *sorted* by name, if it is filled by [`Tree::insert`], or a *sequence*, if it
//! is filled by [`Tree::insert_at`]. Methods that take a name need a sorted tree, except for
//! [`Tree::find`].

mod diff;
mod heads;
mod leaf;
mod node;
mod sweep;
#[cfg(test)]
mod tests;

use std::borrow::Borrow;
use std::fmt;
use std::hint::black_box;
use std::ops::Range;

pub use self::diff::{Changes, Diff};
use self::leaf::{Leaf, Needle};
pub(crate) use self::leaf::{MOVED_BYTES_MAX, allocated, compare};
pub use self::leaf::{Record, Summary};
use self::node::{Node, PutTarget};
pub use self::sweep::Sweep;

/// [`Tree::retain`] visits about this many records in the time of one [`Tree::remove`].
pub(crate) const VISITS_PER_REMOVAL: usize = 32;

/// [`Tree::prefetch`] looks up at most this many names.
pub const PREFETCHED_MAX: usize = 16;
/// Much of a smaller tree is in the caches of a core, in bytes. The processor's last cache doesn't
/// count: on a server it is slow, and shared with other machines.
const PREFETCHED_BYTES_MIN: usize = 8 * 1024 * 1024;

/// [`Tree::scan`] loads the leaves of this many records together.
const SCANNED_RUN: usize = 128;

/// Callers of [`Tree::append`] buffer at most this many records.
pub const APPENDED_RUN: usize = 1024;

/// Records in an order.
#[derive(Clone, Default)]
pub struct Tree(Option<Node>);

impl Tree {
    /// A tree with records in this order, which is built a whole leaf at a time.
    pub(crate) fn of<'a, N: AsRef<[u8]>>(records: impl Iterator<Item = (N, &'a [u8])>) -> Self {
        let mut tree = Self::default();
        let mut records = records.peekable();
        while records.peek().is_some() {
            let run: Vec<_> = records.by_ref().take(APPENDED_RUN).collect();
            let run = run.iter().map(|(name, value)| Record { name: name.as_ref(), value });
            tree.append(&run.collect::<Vec<_>>());
        }
        tree
    }

    /// The number of records.
    pub fn len(&self) -> usize {
        self.0.as_ref().map_or(0, Node::len)
    }

    /// Whether there are no records.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The number, size and digest of the records, in O(1).
    pub fn summary(&self) -> Summary {
        self.0.as_ref().map(Node::summary).unwrap_or_default()
    }

    /// About the memory that the tree takes, in bytes, including the nodes that it shares.
    #[inline]
    pub fn memory(&self) -> usize {
        self.0.as_ref().map_or(0, Node::memory)
    }

    /// The value of the record with this name.
    pub fn get(&self, name: &[u8]) -> Option<&[u8]> {
        let leaf = self.0.as_ref()?.leaf_of(name, |_| {});
        leaf.search(name).ok().map(|index| leaf.record(index).value)
    }

    /// Loads the paths to the first [`PREFETCHED_MAX`] names into the processor's cache.
    ///
    /// A lookup waits for one cache miss after the other. These go down together, a level at a
    /// time, so that their misses overlap (Chen et al., "Improving hash join performance through
    /// prefetching", ICDE 2004).
    pub fn prefetch<N: Borrow<[u8]>>(&self, names: impl Iterator<Item = N>) {
        let Some(root) = self.0.as_ref().filter(|_| self.memory() >= PREFETCHED_BYTES_MIN) else {
            return;
        };

        let mut paths: Vec<_> = names.take(PREFETCHED_MAX).map(|name| (name, root)).collect();
        while let [(_, Node::Branch(_)), _, ..] = paths[..] {
            for (name, node) in &mut paths {
                *node = node.child_of((*name).borrow());
            }
            black_box(paths.iter().fold(0, |sum, (_, node)| sum ^ node.touch()));
        }
    }

    /// The rank of the record with this name, or else the rank that it would get.
    pub fn search(&self, name: &[u8]) -> Result<usize, usize> {
        let mut start = 0;
        let leaf = self.0.as_ref().ok_or(0_usize)?.leaf_of(name, |skipped| start += skipped);
        leaf.search(name).map(|index| start + index).map_err(|index| start + index)
    }

    /// The first record whose name is `name` after `skipped` bytes, with its rank. This takes
    /// linear time, but much less than an iterator.
    pub(crate) fn find(&self, skipped: usize, name: &[u8]) -> Option<(usize, Record<'_>)> {
        self.0.as_ref()?.find(&Needle::new(skipped, name))
    }

    /// The number of records with a smaller name.
    pub fn rank(&self, name: &[u8]) -> usize {
        self.search(name).unwrap_or_else(|rank| rank)
    }

    /// The record with this rank.
    #[inline]
    pub fn at(&self, rank: usize) -> Option<Record<'_>> {
        self.range(rank..usize::MAX).next()
    }

    /// All records.
    pub fn iter(&self) -> Records<'_> {
        self.range(0..usize::MAX)
    }

    /// The records with these ranks, as far as they exist.
    pub fn range(&self, ranks: Range<usize>) -> Records<'_> {
        Records { root: self.0.as_ref(), ranks: self.clamp(ranks), leaves: [None; 2] }
    }

    /// The records from this rank on, for a long scan. It loads several leaves into the processor's
    /// cache at a time, so that their misses overlap.
    pub fn scan(&self, start: usize) -> impl Iterator<Item = Record<'_>> {
        (start..self.len()).step_by(SCANNED_RUN).flat_map(|first| {
            let ranks = first..first + SCANNED_RUN;
            black_box(self.0.as_ref().map(|root| root.touch_leaves(ranks.clone())));
            self.range(ranks)
        })
    }

    /// Adds a record to a sorted tree, or replaces the one with its name.
    pub fn insert(&mut self, name: &[u8], value: &[u8]) {
        self.replace(name, value, |_| {});
    }

    /// The same, and calls `old` with the value that it replaces.
    pub fn replace(&mut self, name: &[u8], value: &[u8], mut old: impl FnMut(&[u8])) {
        self.put(PutTarget::Name, Record { name, value }, &mut old);
    }

    /// Adds a record to a sequence, at this rank or else at the end.
    pub fn insert_at(&mut self, rank: usize, record: Record<'_>) {
        self.put(PutTarget::Before(rank.min(self.len())), record, &mut |_| {});
    }

    /// Adds records at the end, a whole leaf at a time. In a sorted tree, their names must ascend
    /// from its last one.
    pub fn append(&mut self, mut records: &[Record<'_>]) {
        while let count = Leaf::fitting(records)
            && count < records.len()
        {
            match &mut self.0 {
                Some(root) if count > 1 => {
                    let siblings = root.push(&Leaf::of(&records[..count]));
                    root.grow(siblings);
                    records = &records[count..];
                }
                _ => {
                    self.insert_at(usize::MAX, records[0]);
                    records = &records[1..];
                }
            }
        }

        // The remaining records fill at most one leaf.
        for record in records {
            self.insert_at(usize::MAX, *record);
        }
    }

    /// Replaces the record of a sequence with this rank, if it exists.
    pub fn replace_at(&mut self, rank: usize, record: Record<'_>) {
        if rank < self.len() {
            self.put(PutTarget::At(rank), record, &mut |_| {});
        }
    }

    /// Removes the record with this name, if it exists.
    pub fn remove(&mut self, name: &[u8]) {
        self.take(name, |_| {});
    }

    /// The same, and calls `old` with its value.
    pub fn take(&mut self, name: &[u8], mut old: impl FnMut(&[u8])) {
        let Some(root) = &mut self.0 else { return };
        if root.take(name, &mut old) {
            self.0 = None;
        } else {
            root.collapse();
        }
    }

    /// Removes the records with these ranks, as far as they exist.
    pub fn remove_range(&mut self, ranks: Range<usize>) {
        let ranks = self.clamp(ranks);
        match &mut self.0 {
            Some(root) if ranks.len() == root.len() => self.0 = None,
            Some(root) if !ranks.is_empty() => {
                root.remove(ranks);
                root.collapse();
            }
            _ => {}
        }
    }

    /// Visits all records in order, and removes those that `keep` rejects. Unchanged leaves stay
    /// shared.
    pub fn retain(&mut self, mut keep: impl FnMut(Record<'_>) -> bool) {
        self.0 = self.0.as_ref().and_then(|root| root.filter(&mut keep));
        self.0.iter_mut().for_each(Node::collapse);
    }

    /// Whether [`Tree::retain`] is faster than removing this many records one by one.
    pub(crate) fn prefers_retain(&self, removed: usize) -> bool {
        removed > VISITS_PER_REMOVAL.max(self.len() / VISITS_PER_REMOVAL)
    }

    /// Appends all records as one leaf. They must fit into one.
    pub(crate) fn pack(&self, packed: &mut Vec<u8>) {
        if let Some(root) = &self.0 {
            packed.extend_from_slice(root.flatten().as_bytes());
        }
    }

    /// Reverts [`Tree::pack`]. The bytes are not checked, so they must not have left the process.
    pub(crate) fn unpack(packed: &[u8]) -> Self {
        Self((!packed.is_empty()).then(|| Node::Leaf(Leaf::from_bytes(packed))))
    }

    /// The summary of the tree that [`Tree::unpack`] would return.
    pub(crate) fn packed_summary(packed: &[u8]) -> Summary {
        Summary::of_leaf(packed)
    }

    fn put(&mut self, target: PutTarget, record: Record<'_>, old: node::Replaced<'_>) {
        let Some(root) = &mut self.0 else {
            self.0 = Some(Node::Leaf(Leaf::new(record)));
            return;
        };
        let siblings = root.put(target, record, old);
        root.grow(siblings);
    }

    fn clamp(&self, ranks: Range<usize>) -> Range<usize> {
        let end = ranks.end.min(self.len());
        ranks.start.min(end)..end
    }
}

impl<'a> IntoIterator for &'a Tree {
    type Item = Record<'a>;
    type IntoIter = Records<'a>;

    fn into_iter(self) -> Records<'a> {
        self.iter()
    }
}

impl PartialEq for Tree {
    fn eq(&self, other: &Self) -> bool {
        self.summary() == other.summary() && self.iter().eq(other)
    }
}

impl Eq for Tree {}

impl fmt::Debug for Tree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self).finish()
    }
}

/// An iterator over a range of records. Skipping records takes O(1).
#[derive(Clone)]
pub struct Records<'a> {
    root: Option<&'a Node>,
    ranks: Range<usize>,
    /// The last leaf that each end has visited, and the rank of its first record.
    leaves: [Option<(usize, &'a Leaf)>; 2],
}

impl<'a> Records<'a> {
    fn visit(&mut self, end: usize, rank: usize) -> Option<Record<'a>> {
        let (start, leaf) = match self.leaves[end] {
            Some((start, leaf)) if (start..start + leaf.len()).contains(&rank) => (start, leaf),
            _ => *self.leaves[end].insert(self.root?.leaf_at(rank)),
        };
        Some(leaf.record(rank - start))
    }
}

impl<'a> Iterator for Records<'a> {
    type Item = Record<'a>;

    fn next(&mut self) -> Option<Record<'a>> {
        self.nth(0)
    }

    fn nth(&mut self, skipped: usize) -> Option<Record<'a>> {
        let rank = self.ranks.nth(skipped)?;
        self.visit(0, rank)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.ranks.size_hint()
    }
}

impl DoubleEndedIterator for Records<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let rank = self.ranks.next_back()?;
        self.visit(1, rank)
    }
}

impl ExactSizeIterator for Records<'_> {}
