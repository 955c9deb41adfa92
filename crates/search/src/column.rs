//! A persistent array with a value for each document number.
//!
//! ```text
//! root ──▶ branch ──▶ leaf        number = (root · 64 + branch) · LEAF + leaf
//! ```
//!
//! A lookup follows three pointers and compares nothing. A clone takes O(1), and a change after it
//! copies one path.

use std::sync::Arc;

/// The children of a branch. For a million documents in leaves of 64, the root has 245.
const FANOUT: usize = 64;
/// The reference counts in front of the content of an [`Arc`].
pub(crate) const ARC_BYTES: usize = 2 * size_of::<usize>();

type Leaf<T, const LEAF: usize> = [Option<T>; LEAF];
type Branch<T, const LEAF: usize> = [Option<Arc<Leaf<T, LEAF>>>; FANOUT];

/// A leaf has `LEAF` values. Larger leaves are faster to scan, and slower to change.
#[derive(Clone)]
pub(crate) struct Column<T, const LEAF: usize = 64> {
    root: Arc<Vec<Arc<Branch<T, LEAF>>>>,
    leaves: usize,
}

impl<T, const LEAF: usize> Default for Column<T, LEAF> {
    fn default() -> Self {
        Self { root: Arc::default(), leaves: 0 }
    }
}

impl<T: Clone, const LEAF: usize> Column<T, LEAF> {
    #[inline]
    pub(crate) fn get(&self, number: u32) -> Option<&T> {
        self.leaf(number)?[number as usize % LEAF].as_ref()
    }

    /// The values of all numbers with the same quotient by `LEAF`, if there are any.
    #[inline]
    pub(crate) fn leaf(&self, number: u32) -> Option<&Leaf<T, LEAF>> {
        let [in_root, in_branch, _] = path(number, LEAF);
        self.root.get(in_root)?[in_branch].as_deref()
    }

    /// Sets a value, and returns the one that it replaces.
    pub(crate) fn insert(&mut self, number: u32, value: T) -> Option<T> {
        let [in_root, in_branch, in_leaf] = path(number, LEAF);
        let root = Arc::make_mut(&mut self.root);
        if root.len() <= in_root {
            root.resize(in_root + 1, Arc::new([const { None }; FANOUT]));
        }

        let leaf = Arc::make_mut(&mut root[in_root])[in_branch].get_or_insert_with(|| {
            self.leaves += 1;
            Arc::new([const { None }; LEAF])
        });
        Arc::make_mut(leaf)[in_leaf].replace(value)
    }

    pub(crate) fn remove(&mut self, number: u32) -> Option<T> {
        self.get(number)?;

        let [in_root, in_branch, in_leaf] = path(number, LEAF);
        let root = Arc::make_mut(&mut self.root);
        let branch = Arc::make_mut(&mut root[in_root]);
        let leaf = Arc::make_mut(branch[in_branch].as_mut()?);
        let removed = leaf[in_leaf].take();

        if leaf.iter().all(Option::is_none) {
            branch[in_branch] = None;
            self.leaves -= 1;
            while root.pop_if(|last| last.iter().all(Option::is_none)).is_some() {}
        }
        removed
    }

    /// All values, in the order of their numbers.
    pub(crate) fn values(&self) -> impl Iterator<Item = &T> {
        let leaves = self.root.iter().flat_map(|branch| branch.iter().flatten());
        leaves.flat_map(|leaf| leaf.iter().flatten())
    }

    /// About the memory of the nodes, without what the values point to.
    pub(crate) fn memory(&self) -> usize {
        self.root.len() * (ARC_BYTES + size_of::<Branch<T, LEAF>>())
            + self.leaves * (ARC_BYTES + size_of::<Leaf<T, LEAF>>())
    }
}

/// A number's indexes in the root, in its branch, and in its leaf.
fn path(number: u32, leaf: usize) -> [usize; 3] {
    let number = number as usize;
    [number / leaf / FANOUT, number / leaf % FANOUT, number % leaf]
}
