//! The difference between two versions of a tree.
//!
//! Versions share the nodes that have not changed, so only the *gaps* between shared nodes have to
//! be compared. That takes time in proportion to the changes.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::ops::Range;

use super::node::Node;
use super::{Record, Records, Tree};

/// What a record counts for in a step besides its name and value, in bytes.
const CHANGE_OVERHEAD_BYTES: usize = 32;
/// A step ends after this many records that have not changed.
const UNCHANGED_MAX: usize = 64 * 1024;

/// The remaining steps from one version of a tree to another.
#[derive(Clone, Debug, Default)]
pub struct Diff {
    old: Tree,
    new: Tree,
    gaps: VecDeque<Gap>,
}

/// Ranks of the old tree that were replaced by ranks of the new one.
#[derive(Clone, Debug)]
struct Gap {
    old: Range<usize>,
    new: Range<usize>,
}

/// One step between two sorted trees.
#[derive(Debug, Default)]
pub struct Changes<'a> {
    /// The records whose names are only in the old tree.
    pub removed: Vec<Record<'a>>,
    /// The records that are only in the new tree.
    pub written: Vec<Record<'a>>,
}

impl Diff {
    /// Finds the gaps between two trees. Unrelated trees are one gap.
    pub fn new(old: &Tree, new: &Tree) -> Self {
        let mut gaps = VecDeque::new();
        let mut old_end = 0;
        let mut new_end = 0;
        // An empty node at the end closes the last gap.
        let shared = shared_nodes(old, new).into_iter().chain([(old.len(), new.len(), 0)]);
        for (old_start, new_start, len) in shared {
            if new_start >= new_end {
                if old_start != old_end || new_start != new_end {
                    gaps.push_back(Gap { old: old_end..old_start, new: new_end..new_start });
                }
                old_end = old_start + len;
                new_end = new_start + len;
            }
        }
        Self { old: old.clone(), new: new.clone(), gaps }
    }

    /// The next changes of a sorted tree: at most `bytes_max` bytes, or one record. There may be
    /// none although more follow. Returns `None` at the end.
    pub fn next_changes(&mut self, bytes_max: usize) -> Option<Changes<'_>> {
        self.gaps.front()?;

        let mut changes = Changes::default();
        let mut bytes = 0;
        let mut unchanged = 0;
        while let Some(gap) = self.gaps.front_mut() {
            let mut old = self.old.range(gap.old.clone()).peekable();
            let mut new = self.new.range(gap.new.clone()).peekable();
            loop {
                let (order, change) = match (old.peek(), new.peek()) {
                    (None, None) => break,
                    (Some(old), Some(new)) if old == new => (Ordering::Equal, None),
                    (Some(old), Some(new)) if old.name == new.name => (Ordering::Equal, Some(*new)),
                    (Some(old), Some(new)) if old.name < new.name => (Ordering::Less, Some(*old)),
                    (Some(old), None) => (Ordering::Less, Some(*old)),
                    (_, Some(new)) => (Ordering::Greater, Some(*new)),
                };

                let cost = change.map_or(0, |record| record.bytes() + CHANGE_OVERHEAD_BYTES);
                if bytes > 0 && bytes + cost > bytes_max || unchanged == UNCHANGED_MAX {
                    return Some(changes);
                }

                bytes += cost;
                unchanged += usize::from(change.is_none());
                let list = if order.is_lt() { &mut changes.removed } else { &mut changes.written };
                list.extend(change);

                // As in a merge, the side with the smaller name advances, or both for equal names.
                gap.old.start += usize::from(order.is_le() && old.next().is_some());
                gap.new.start += usize::from(order.is_ge() && new.next().is_some());
            }
            self.gaps.pop_front();
        }
        Some(changes)
    }

    /// The next change of a sequence: ranks as they are after the earlier changes, and the records
    /// that replace them. These have at most `bytes_max` bytes, or are one.
    pub fn next_splice(&mut self, bytes_max: usize) -> Option<(Range<usize>, Records<'_>)> {
        let Gap { old, new } = self.gaps.pop_front()?;
        let mut bytes = 0;
        let fitting = self.new.range(new.clone()).take_while(|record| {
            bytes += record.bytes() + CHANGE_OVERHEAD_BYTES;
            bytes <= bytes_max
        });
        let end = new.end.min(new.start + fitting.count().max(1));
        if end < new.end {
            self.gaps.push_front(Gap { old: old.end..old.end, new: end..new.end });
        }
        Some((new.start..new.start + old.len(), self.new.range(new.start..end)))
    }
}

/// The largest nodes that both trees have, in order: their first ranks in each, and their lengths.
fn shared_nodes(old: &Tree, new: &Tree) -> Vec<(usize, usize, usize)> {
    let (Some(old), Some(new)) = (&old.0, &new.0) else { return Vec::new() };

    // The nodes of one height that are not below a shared one, by their addresses.
    let mut levels: [BTreeMap<usize, (usize, &Node)>; 2] = Default::default();
    let mut shared = Vec::new();
    for height in (0..=old.height().max(new.height())).rev() {
        for (level, root) in levels.iter_mut().zip([old, new]) {
            level.extend((root.height() == height).then(|| (root.address(), (0, root))));
        }

        let [old, new] = &mut levels;
        old.retain(|address, (start, node)| {
            let found = new.remove(address).map(|(new_start, _)| (*start, new_start, node.len()));
            shared.extend(found);
            found.is_none()
        });

        // Descend into the nodes that are not shared.
        for level in &mut levels {
            for (mut start, parent) in mem::take(level).into_values() {
                for child in parent.children() {
                    level.insert(child.node.address(), (start, &child.node));
                    start += child.len;
                }
            }
        }
    }

    shared.sort_unstable();
    shared
}
