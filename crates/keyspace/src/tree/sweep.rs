//! Moves the nodes of trees to new allocations, in steps. The allocator puts them into the holes of
//! its pages, so that other pages become empty.

use super::Tree;

/// An allocation takes about as long as copying this many bytes.
const ALLOCATION_BYTES: usize = 512;

/// A position in a list of trees, and the work that is left in the current step.
///
/// The trees may change between steps. Some nodes are then moved twice, or not at all.
#[derive(Debug, Default)]
pub struct Sweep {
    tree: usize,
    rank: usize,
    bytes_left: usize,
}

impl Sweep {
    /// Begins a step that moves about this many bytes.
    pub fn allow(&mut self, bytes: usize) {
        self.bytes_left = bytes;
    }

    /// Counts an allocation of this many bytes.
    pub fn charge(&mut self, bytes: usize) {
        self.bytes_left = self.bytes_left.saturating_sub(bytes + ALLOCATION_BYTES);
    }

    /// Whether the step is over.
    pub fn is_spent(&self) -> bool {
        self.bytes_left == 0
    }

    /// Continues in these trees. Returns whether it has reached their end. If so, the next call
    /// starts at the beginning of its trees.
    pub fn reallocate<'a>(&mut self, trees: impl IntoIterator<Item = &'a mut Tree>) -> bool {
        for tree in trees.into_iter().skip(self.tree) {
            while let Some(root) = tree.0.as_mut().filter(|root| self.rank < root.len()) {
                if self.is_spent() {
                    return false;
                }
                let (next, bytes) = root.reallocate(self.rank);
                self.rank = next;
                self.charge(bytes);
            }
            self.tree += 1;
            self.rank = 0;
        }

        self.tree = 0;
        self.rank = 0;
        true
    }
}
