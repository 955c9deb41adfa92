//! The results of divergence checks between this replica and the others.

use std::sync::OnceLock;

use parking_lot::Mutex;
use sagedb_base::small::SmallMap;
use sagedb_protocol::peer::Checkpoints;
use sagedb_types::ids::{Index, NodeId};
use sagedb_types::ring::topology::Member;
use tokio_util::sync::CancellationToken;

use crate::raft::shared::checkpoints::{Compared, Difference, RecentCheckpoints, compare};

/// The results of comparisons so far.
#[derive(Debug, Default)]
pub(crate) struct DivergenceCheck {
    /// This replica's checkpoints.
    pub(crate) checkpoints: RecentCheckpoints,
    results: Mutex<CheckResults>,
    /// Why this replica is quarantined; never reset.
    pub(crate) quarantined_for: OnceLock<String>,
    /// Cancelled once the quarantine is recorded in the data directory.
    pub(crate) quarantined: CancellationToken,
}

#[derive(Debug, Default)]
struct CheckResults {
    /// The newest index at which a majority agreed with this replica.
    agreed: Option<Index>,
    /// The members whose state differs from this replica's, and where.
    differing: SmallMap<NodeId, Difference>,
}

impl DivergenceCheck {
    /// A check of this replica's `checkpoints`, without results yet.
    pub(crate) fn new(checkpoints: RecentCheckpoints) -> Self {
        Self { checkpoints, ..Self::default() }
    }

    /// The newest index at which a majority agreed with this replica.
    pub(crate) fn agreed(&self) -> Option<Index> {
        self.results.lock().agreed
    }

    /// The newest index at which another member's state differs.
    pub(crate) fn differs(&self) -> Option<Index> {
        self.results.lock().differing.values().map(|found| found.mine.id.index).max()
    }

    /// Whether this replica's state may be the wrong one. If a majority agreed with this replica at
    /// a later index than the difference, the other replica is wrong.
    pub(crate) fn is_in_doubt(&self) -> bool {
        let results = self.results.lock();
        let differs = results.differing.values().map(|found| found.mine.id.index).max();
        self.quarantined_for.get().is_some() || differs > results.agreed
    }

    /// Records that a majority agreed with this replica at `index`.
    pub(crate) fn agree(&self, index: Option<Index>) {
        let mut results = self.results.lock();
        results.agreed = results.agreed.max(index);
    }

    /// Compares this replica's checkpoints with those of `node`, and logs changes.
    pub(crate) fn compare(&self, node: NodeId, mine: &Checkpoints, theirs: &Checkpoints) {
        match compare(mine, theirs) {
            Compared::Nothing => {}
            Compared::Same => {
                if self.results.lock().differing.remove(&node).is_some() {
                    tracing::warn!(%node, "the state of a replica equals this one's again");
                }
            }
            Compared::Differ(found) => {
                if self.results.lock().differing.insert(node, found).is_none() {
                    tracing::error!(
                        %node,
                        index = found.mine.id.index,
                        mine = %found.mine.hash,
                        theirs = %found.theirs.hash,
                        "TWO REPLICAS DIFFER: their states after the same entry are not the same",
                    );
                }
            }
        }
    }

    /// Forgets nodes that are no longer members.
    pub(crate) fn retain_members(&self, members: &[Member]) {
        let is_member = |node: &NodeId| members.iter().any(|member| member.node == *node);
        self.results.lock().differing.retain(|node, _| is_member(node));
    }
}

#[cfg(test)]
mod tests {
    use sagedb_protocol::peer::Checkpoint;
    use sagedb_types::ids::{LogId, StateHash};

    use super::*;

    #[test]
    fn a_difference_is_reported_until_it_is_gone_or_the_node_is() {
        let comparison = DivergenceCheck::default();
        let at_512 = |hash| {
            let id = LogId { term: 1, leader: NodeId(1), index: 512 };
            Checkpoints { digest: 1, taken: vec![Checkpoint { id, hash: StateHash(hash) }] }
        };
        comparison.compare(NodeId(2), &at_512(1), &at_512(2));
        comparison.compare(NodeId(3), &at_512(1), &at_512(1));
        assert_eq!((comparison.differs(), comparison.is_in_doubt()), (Some(512), true));
        comparison.compare(NodeId(2), &at_512(1), &Checkpoints { digest: 1, taken: Vec::new() });
        assert_eq!(comparison.differs(), Some(512), "nothing new is known");
        comparison.agree(Some(512));
        assert!(!comparison.is_in_doubt(), "the other replica is wrong");
        comparison.compare(NodeId(2), &at_512(1), &at_512(1));
        assert_eq!(comparison.differs(), None);
        comparison.compare(NodeId(2), &at_512(1), &at_512(2));
        let member = |node| Member { node: NodeId(node), url: String::new() };
        comparison.retain_members(&[member(1), member(2)]);
        assert_eq!(comparison.differs(), Some(512));
        comparison.retain_members(&[member(1), member(3)]);
        assert_eq!(comparison.differs(), None);
    }
}
