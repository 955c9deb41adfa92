//! Branches, and how a change splits and merges nodes.
//!
//! All leaves have the same depth, and no node is empty. A full leaf is cut where the new record
//! goes, so that rising or falling names fill the leaves. Small neighbours are merged.

use std::mem;
use std::ops::{Add, Range};
use std::sync::Arc;

use super::heads::{Heads, common_prefix};
use super::leaf::{
    LEAF_BYTES_MAX, Leaf, MOVED_BYTES_MAX, Needle, Record, Summary, allocated, compare,
};
use crate::element::Element;
use crate::free;
use crate::invariants::subtract;

/// The most children of a branch.
const CHILDREN_MAX: usize = if cfg!(test) { 4 } else { 32 };
/// A larger subtree is freed by another thread, in bytes.
const FREED_INLINE_BYTES_MAX: usize = 256 * 1024;

#[derive(Clone)]
pub(super) enum Node {
    Leaf(Leaf),
    Branch(Arc<Branch>),
}

#[derive(Clone)]
pub(super) struct Branch {
    children: Vec<Child>,
    summary: Summary,
    /// Of the separators after the first. It must be rebuilt whenever children come or go.
    heads: Heads<CHILDREN_MAX>,
    /// See [`Node::memory`]. It is rebuilt with `heads`.
    memory: usize,
}

#[derive(Clone)]
pub(super) struct Child {
    /// In a sorted tree, it is above all names of the previous child, and not above any of this
    /// one. That of the first child has no meaning.
    separator: Element,
    /// The number of records below it.
    pub(super) len: usize,
    pub(super) node: Node,
}

/// Gets the value that is replaced or removed.
pub(super) type Replaced<'a> = &'a mut dyn FnMut(&[u8]);

/// Where a record goes.
#[derive(Clone, Copy)]
pub(super) enum PutTarget {
    /// To the rank of its name. It replaces a record with the same name.
    Name,
    /// Before the record with this rank.
    Before(usize),
    /// In place of the record with this rank.
    At(usize),
}

impl Node {
    pub(super) fn summary(&self) -> Summary {
        match self {
            Self::Leaf(leaf) => leaf.summary(),
            Self::Branch(branch) => branch.summary,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.summary().len
    }

    /// The memory of this node and of all below it, in bytes.
    pub(super) fn memory(&self) -> usize {
        match self {
            Self::Leaf(leaf) => allocated(leaf.as_bytes().len() + 2 * size_of::<usize>()),
            Self::Branch(branch) => branch.memory,
        }
    }

    /// None for a leaf.
    pub(super) fn children(&self) -> &[Child] {
        if let Self::Branch(branch) = self { &branch.children } else { &[] }
    }

    /// 0 for a leaf.
    pub(super) fn height(&self) -> usize {
        self.children().first().map_or(0, |first| first.node.height() + 1)
    }

    /// The same for all trees that share this node.
    pub(super) fn address(&self) -> usize {
        match self {
            Self::Leaf(leaf) => leaf.as_bytes().as_ptr().addr(),
            Self::Branch(branch) => Arc::as_ptr(branch).addr(),
        }
    }

    /// The leaf that a name belongs to. `skip` gets the lengths of all subtrees before it.
    pub(super) fn leaf_of(&self, name: &[u8], mut skip: impl FnMut(usize)) -> &Leaf {
        match self {
            Self::Leaf(leaf) => leaf,
            Self::Branch(branch) => {
                let index = branch.child_of(name);
                for child in &branch.children[..index] {
                    skip(child.len);
                }
                branch.children[index].node.leaf_of(name, skip)
            }
        }
    }

    /// The child that a name belongs to. For a leaf, the leaf itself.
    pub(super) fn child_of(&self, name: &[u8]) -> &Self {
        let Self::Branch(branch) = self else { return self };
        &branch.children[branch.child_of(name)].node
    }

    /// Reads a word of each cache line that a search begins with. The result has no meaning.
    #[inline]
    pub(super) fn touch(&self) -> usize {
        match self {
            Self::Leaf(leaf) => leaf.touch().into(),
            Self::Branch(branch) => {
                branch.children.len() ^ branch.summary.len ^ branch.memory ^ branch.heads.touch()
            }
        }
    }

    /// The same for all leaves with these ranks.
    pub(super) fn touch_leaves(&self, ranks: Range<usize>) -> usize {
        let Self::Branch(branch) = self else { return self.touch() };
        let (first, mut start) = branch.child_at(ranks.start);
        let mut sum = 0;
        for child in &branch.children[first..] {
            if start >= ranks.end {
                break;
            }
            sum ^= child.node.touch_leaves(ranks.start.saturating_sub(start)..ranks.end - start);
            start += child.len;
        }
        sum
    }

    /// The leaf with an existing rank, and the rank of its first record.
    pub(super) fn leaf_at(&self, rank: usize) -> (usize, &Leaf) {
        match self {
            Self::Leaf(leaf) => (0, leaf),
            Self::Branch(branch) => {
                let (index, start) = branch.child_at(rank);
                let (inner, leaf) = branch.children[index].node.leaf_at(rank - start);
                (start + inner, leaf)
            }
        }
    }

    /// See [`Tree::find`](super::Tree::find).
    pub(super) fn find(&self, needle: &Needle<'_>) -> Option<(usize, Record<'_>)> {
        if let Self::Leaf(leaf) = self {
            return leaf.position(needle).map(|index| (index, leaf.record(index)));
        }

        let mut start = 0;
        for child in self.children() {
            if let Some((rank, record)) = child.node.find(needle) {
                return Some((start + rank, record));
            }
            start += child.len;
        }
        None
    }

    /// Stores a record. Returns the nodes that must follow this one, if it was split.
    pub(super) fn put(
        &mut self,
        target: PutTarget,
        record: Record<'_>,
        old: Replaced<'_>,
    ) -> Vec<Child> {
        match self {
            Self::Leaf(leaf) => put_into_leaf(leaf, target, record, old),
            Self::Branch(branch) => Arc::make_mut(branch).put(target, record, old),
        }
    }

    /// Adds a leaf after the last one. Returns the nodes that must follow this one.
    pub(super) fn push(&mut self, leaf: &Leaf) -> Vec<Child> {
        match self {
            Self::Leaf(last) => vec![Child::after(last, leaf)],
            Self::Branch(branch) => {
                let branch = Arc::make_mut(branch);
                let last = branch.children.len() - 1;
                let siblings = branch.edit(last, |child| child.push(leaf));
                branch.adopt(last, siblings)
            }
        }
    }

    /// Removes some of the records, but not all.
    pub(super) fn remove(&mut self, ranks: Range<usize>) {
        match self {
            Self::Leaf(leaf) => *leaf = leaf.splice(ranks, None),
            Self::Branch(branch) => Arc::make_mut(branch).remove(&ranks),
        }
    }

    /// Removes the record with this name. If that is the only record, it stays, and the result is
    /// true: the caller must remove the node.
    pub(super) fn take(&mut self, name: &[u8], old: Replaced<'_>) -> bool {
        match self {
            Self::Branch(branch) if branch.summary.len == 1 => {
                return Arc::make_mut(branch).children[0].node.take(name, old);
            }
            Self::Branch(branch) => Arc::make_mut(branch).take(name, old),
            Self::Leaf(leaf) => {
                let Ok(index) = leaf.search(name) else { return false };
                old(leaf.record(index).value);
                if leaf.len() == 1 {
                    return true;
                }
                *leaf = leaf.splice(index..index + 1, None);
            }
        }
        false
    }

    /// Copies the leaf with an existing rank, and the branches that begin with that rank. Returns
    /// the rank after the leaf, and its copied bytes.
    pub(super) fn reallocate(&mut self, rank: usize) -> (usize, usize) {
        match self {
            Self::Leaf(leaf) if leaf.as_bytes().len() > MOVED_BYTES_MAX => (leaf.len(), 0),
            Self::Leaf(leaf) => {
                *leaf = Leaf::from_bytes(leaf.as_bytes());
                (leaf.len(), leaf.as_bytes().len())
            }
            Self::Branch(branch) => {
                if rank == 0 {
                    *branch = Arc::new(Branch::clone(branch));
                }

                let (index, start) = branch.child_at(rank);
                let child = &mut Arc::make_mut(branch).children[index];
                child.separator = Element::from(&*child.separator);
                let (next, bytes) = child.node.reallocate(rank - start);
                (start + next, bytes)
            }
        }
    }

    /// A node of the same height with the records that `keep` accepts; `None` if that is none.
    pub(super) fn filter(&self, keep: &mut impl FnMut(Record<'_>) -> bool) -> Option<Self> {
        if let Self::Leaf(leaf) = self {
            return leaf.filter(keep).map(Self::Leaf);
        }

        let filter =
            |child: &Child| Some(Child::new(child.separator.clone(), child.node.filter(keep)?));
        let children: Vec<Child> = self.children().iter().filter_map(filter).collect();
        if children.is_empty() {
            return None;
        }

        let mut branch = Branch::new(children);
        branch.merge(0..branch.children.len());
        branch.children.shrink_to_fit();
        branch.reindex();
        Some(Self::Branch(Arc::new(branch)))
    }

    /// All records in one leaf. They must fit.
    pub(super) fn flatten(&self) -> Leaf {
        match self {
            Self::Leaf(leaf) => leaf.clone(),
            Self::Branch(branch) => {
                let leaves = branch.children.iter().map(|child| child.node.flatten());
                leaves.reduce(|all, next| all.join(&next)).expect("a branch has children")
            }
        }
    }

    /// Puts a new root above this one and the nodes that were split off.
    pub(super) fn grow(&mut self, mut siblings: Vec<Child>) {
        if !siblings.is_empty() {
            siblings.insert(0, Child::new(Element::default(), self.clone()));
            let mut root = Branch::new(siblings);
            root.merge(0..root.children.len());
            root.reindex();
            *self = Self::Branch(Arc::new(root));
            self.collapse();
        }
    }

    /// Replaces a root by its only child.
    pub(super) fn collapse(&mut self) {
        while let [only] = self.children() {
            *self = only.node.clone();
        }
    }

    fn is_shared(&self) -> bool {
        match self {
            Self::Leaf(leaf) => leaf.is_shared(),
            Self::Branch(branch) => Arc::strong_count(branch) > 1,
        }
    }
}

fn put_into_leaf(
    leaf: &mut Leaf,
    target: PutTarget,
    record: Record<'_>,
    old: Replaced<'_>,
) -> Vec<Child> {
    let found = match target {
        PutTarget::Name => leaf.search(record.name),
        PutTarget::Before(index) => Err(index),
        PutTarget::At(index) => Ok(index),
    };

    if let Ok(index) = found {
        old(leaf.record(index).value);
        if leaf.overwrite(index, record) {
            return Vec::new();
        }
    }

    let replaced = found.map_or_else(|index| index..index, |index| index..index + 1);
    if leaf.fits(replaced.clone(), record) {
        *leaf = leaf.splice(replaced, Some(record));
        return Vec::new();
    }

    // The record gets a leaf of its own, which the parent merges with small neighbours.
    let before = leaf.part(0..replaced.start);
    let after = leaf.part(replaced.end..leaf.len());
    let parts: Vec<Leaf> = [before, Some(Leaf::new(record)), after].into_iter().flatten().collect();
    *leaf = parts[0].clone();
    parts.windows(2).map(|pair| Child::after(&pair[0], &pair[1])).collect()
}

impl Child {
    fn new(separator: Element, node: Node) -> Self {
        Self { separator, len: node.len(), node }
    }

    fn after(previous: &Leaf, leaf: &Leaf) -> Self {
        // The separator is the shortest prefix that sorts after the previous leaf.
        let first = leaf.record(0).name;
        let common = common_prefix(previous.record(previous.len() - 1).name, first);
        Self::new(first[..first.len().min(common + 1)].into(), Node::Leaf(leaf.clone()))
    }

    /// Appends the records of the next child, if the two fill at most three quarters of a node.
    fn absorb(&mut self, next: &Self) -> bool {
        match (&mut self.node, &next.node) {
            (Node::Leaf(own), Node::Leaf(other))
                if own.as_bytes().len() + other.as_bytes().len() <= LEAF_BYTES_MAX / 4 * 3 =>
            {
                *own = own.join(other);
            }
            (Node::Branch(own), Node::Branch(other))
                if own.children.len() + other.children.len() <= CHILDREN_MAX / 4 * 3 =>
            {
                let own = Arc::make_mut(own);
                let seam = own.children.len();
                own.children.extend_from_slice(&other.children);
                own.children[seam].separator = next.separator.clone();
                own.summary += other.summary;
                own.merge(seam..seam);
                own.reindex();
            }
            _ => return false,
        }

        self.len += next.len;
        true
    }
}

impl Branch {
    fn new(children: Vec<Child>) -> Self {
        let summaries = children.iter().map(|child| child.node.summary());
        let summary = summaries.fold(Summary::default(), Add::add);
        Self { summary, heads: heads_of(&children), memory: memory_of(&children), children }
    }

    fn reindex(&mut self) {
        self.heads = heads_of(&self.children);
        self.memory = memory_of(&self.children);
    }

    /// The index of the child that a name belongs to.
    fn child_of(&self, name: &[u8]) -> usize {
        let candidates = self.heads.candidates(name);
        let mut low = candidates.start + 1;
        let mut high = candidates.end + 1;
        while low < high {
            let middle = low.midpoint(high);
            if compare(&self.children[middle].separator, name).is_le() {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low - 1
    }

    /// The index of the child with this rank, or else of the last, and its first rank.
    fn child_at(&self, rank: usize) -> (usize, usize) {
        let mut index = 0;
        let mut start = 0;
        while index + 1 < self.children.len() && start + self.children[index].len <= rank {
            start += self.children[index].len;
            index += 1;
        }
        (index, start)
    }

    fn put(&mut self, target: PutTarget, record: Record<'_>, old: Replaced<'_>) -> Vec<Child> {
        let (index, target) = match target {
            PutTarget::Name => (self.child_of(record.name), target),
            PutTarget::Before(rank) => {
                let (index, start) = self.child_at(rank);
                (index, PutTarget::Before(rank - start))
            }
            PutTarget::At(rank) => {
                let (index, start) = self.child_at(rank);
                (index, PutTarget::At(rank - start))
            }
        };
        let siblings = self.edit(index, |child| child.put(target, record, old));
        self.adopt(index, siblings)
    }

    /// Inserts children after the one at `index`. Returns the upper half if this branch is split.
    #[inline]
    fn adopt(&mut self, index: usize, siblings: Vec<Child>) -> Vec<Child> {
        if siblings.is_empty() {
            return siblings;
        }

        let changed = index..index + 1 + siblings.len();
        self.children.reserve_exact(siblings.len());
        for (at, sibling) in (index + 1..).zip(siblings) {
            self.summary += sibling.node.summary();
            self.children.insert(at, sibling);
        }
        self.merge(changed);
        if self.children.len() <= CHILDREN_MAX {
            self.reindex();
            return Vec::new();
        }

        let upper = Self::new(self.children.split_off(self.children.len() / 2));
        self.children.shrink_to_fit();
        self.summary -= upper.summary;
        self.reindex();
        vec![Child::new(upper.children[0].separator.clone(), Node::Branch(Arc::new(upper)))]
    }

    fn remove(&mut self, ranks: &Range<usize>) {
        let (first, mut start) = self.child_at(ranks.start);
        let mut index = first;
        let children = self.children.len();
        while start < ranks.end {
            let len = self.children[index].len;
            let own = ranks.start.saturating_sub(start)..len.min(ranks.end - start);
            if own.len() == len {
                self.summary -= self.children.remove(index).node.summary();
            } else {
                self.edit(index, |child| child.remove(own));
                index += 1;
            }
            start += len;
        }

        self.merge(first..index);
        if self.children.len() != children {
            self.reindex();
        }
    }

    fn take(&mut self, name: &[u8], old: Replaced<'_>) {
        let index = self.child_of(name);
        let children = self.children.len();
        if self.edit(index, |child| child.take(name, old)) {
            self.summary -= self.children.remove(index).node.summary();
        }

        self.merge(index..index + 1);
        if self.children.len() != children {
            self.reindex();
        }
    }

    /// Changes a child, and updates the counts.
    fn edit<T>(&mut self, index: usize, edit: impl FnOnce(&mut Node) -> T) -> T {
        let child = &mut self.children[index];
        let others = self.summary - child.node.summary();
        self.memory = subtract(self.memory, child.node.memory());

        let result = edit(&mut child.node);

        self.memory += child.node.memory();
        let own = child.node.summary();
        child.len = own.len;
        self.summary = others + own;
        result
    }

    /// Merges these children with their neighbours, where both are small.
    fn merge(&mut self, changed: Range<usize>) {
        let mut next = changed.start.max(1);
        let mut last = changed.end;
        while next <= last && next < self.children.len() {
            let (before, after) = self.children.split_at_mut(next);
            if before[next - 1].absorb(&after[0]) {
                self.children.remove(next);
                last -= 1;
            } else {
                next += 1;
            }
        }
    }
}

fn heads_of(children: &[Child]) -> Heads<CHILDREN_MAX> {
    Heads::new(children[1..].iter().map(|child| &*child.separator))
}

fn memory_of(children: &[Child]) -> usize {
    let below: usize =
        children.iter().map(|child| child.separator.memory() + child.node.memory()).sum();
    // The prefix in `heads` is no longer than a separator.
    let prefix = children.last().map_or(0, |last| last.separator.memory());
    size_of::<Branch>() + allocated(size_of_val(children)) + below + prefix
}

impl Drop for Branch {
    /// The old version of a changed path shares all but a few children, and is freed here.
    fn drop(&mut self) {
        let mut owned = self.children.iter().filter(|child| !child.node.is_shared());
        if self.summary.bytes + self.summary.len > FREED_INLINE_BYTES_MAX && owned.nth(2).is_some()
        {
            free::later(mem::take(&mut self.children));
        }
    }
}

#[cfg(test)]
mod invariants;
