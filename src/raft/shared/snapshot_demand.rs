//! The entries after which a snapshot is due, however short the log is.
//!
//! The state machine reports each entry, so nothing depends on when the
//! [compaction task](crate::raft::tasks::compaction) looks: a replica that catches up may apply
//! 100 MiB and their `FLUSHALL` between two of its checks. A demand is the index of an entry, so it
//! lasts until a snapshot covers that entry.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use sagedb_base::limits::WAL_SEGMENT_BYTES_DEFAULT;
use sagedb_protocol::log::{Entry, Payload};
use sagedb_types::ids::Index;

/// A state that has lost most of its data gets a snapshot only if it has lost this many bytes.
const DELETED_BYTES_MIN: u64 = 2 * WAL_SEGMENT_BYTES_DEFAULT;

/// What the state machine tells the task that decides on snapshots.
///
/// Sizes are those of [`crate::store::state::State::snapshot_bytes_max`].
#[derive(Debug, Default)]
pub(crate) struct SnapshotDemand {
    /// The greatest size of the state since it was loaded, or since it last lost most of its data.
    peak_bytes: AtomicU64,
    /// The index after [`Self::requested_at`], or 0.
    requested_until: AtomicU64,
    /// The index after [`Self::shrunk_at`], or 0.
    shrunk_until: AtomicU64,
}

impl SnapshotDemand {
    /// Records the size of a state that was loaded from a snapshot.
    pub(crate) fn observe_loaded(&self, state_bytes: u64) {
        self.peak_bytes.store(state_bytes, Relaxed);
    }

    /// Records an applied entry, and the size of the state after it.
    pub(crate) fn observe(&self, entry: &Entry, state_bytes: u64) {
        let next = entry.id.index + 1;
        if let Payload::Batch(batch) = &entry.payload
            && batch.requests_snapshot()
        {
            self.requested_until.store(next, Relaxed);
        }

        // Once more than half of the data is gone, a snapshot writes less than was deleted.
        let peak_bytes = self.peak_bytes.load(Relaxed).max(state_bytes);
        if peak_bytes - state_bytes > state_bytes.max(DELETED_BYTES_MIN) {
            self.shrunk_until.store(next, Relaxed);
            self.peak_bytes.store(state_bytes, Relaxed);
        } else {
            self.peak_bytes.store(peak_bytes, Relaxed);
        }
    }

    /// The last entry that has requested a snapshot, as `BGREWRITEAOF` does.
    pub(crate) fn requested_at(&self) -> Option<Index> {
        self.requested_until.load(Relaxed).checked_sub(1)
    }

    /// The last entry after which most of the data was gone.
    pub(crate) fn shrunk_at(&self) -> Option<Index> {
        self.shrunk_until.load(Relaxed).checked_sub(1)
    }
}

#[cfg(test)]
mod tests {
    use sagedb_protocol::command::Action;
    use sagedb_types::ids::{LogId, NodeId};

    use super::*;
    use crate::store::testing;

    #[test]
    fn a_snapshot_is_due_from_the_entry_after_which_most_of_much_data_is_gone() {
        const MIB: u64 = 1024 * 1024;
        // The size of the loaded state, and that after each of the entries 1, 2, ...
        for (loaded, sizes, shrunk_at) in [
            (600, &[0, 0, 600][..], Some(1)),
            (0, &[600, 400, 299, 200], Some(3)),
            (0, &[600, 299, 149], Some(3)),
            (0, &[600, 300], None),
            (20, &[0], None),
        ] {
            let demand = SnapshotDemand::default();
            demand.observe_loaded(loaded * MIB);
            for (index, size) in (1..).zip(sizes) {
                let id = LogId { term: 1, leader: NodeId(1), index };
                demand.observe(&testing::entry(id, 1, Action::Expire), size * MIB);
            }
            assert_eq!(demand.shrunk_at(), shrunk_at, "{loaded} {sizes:?}");
        }
    }
}
