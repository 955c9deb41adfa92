//! The invariants of a tree, for tests.

use super::*;

impl Node {
    /// Checks the counts, the depth and the size of all nodes.
    pub(in crate::tree) fn assert_valid(&self) {
        let sum = match self {
            Self::Leaf(leaf) => {
                assert!(leaf.len() == 1 || leaf.as_bytes().len() <= LEAF_BYTES_MAX);
                let records = (0..leaf.len()).map(|index| leaf.record(index).summary());
                records.fold(Summary::default(), Add::add)
            }
            Self::Branch(branch) => {
                assert_eq!(branch.heads, heads_of(&branch.children));
                assert_eq!(branch.memory, memory_of(&branch.children));
                Branch::new(branch.children.clone()).summary
            }
        };

        assert!(sum == self.summary() && sum.len > 0 && self.children().len() <= CHILDREN_MAX);
        for Child { len, node, .. } in self.children() {
            assert_eq!((*len, node.height() + 1), (node.len(), self.height()));
            node.assert_valid();
        }
    }
}
