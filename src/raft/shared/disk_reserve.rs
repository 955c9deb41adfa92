//! Space that a replica keeps free on its disk.
//!
//! A log that can't grow stops the replica. A snapshot, which would allow the log to shrink, needs
//! space beside the previous one. So a leader refuses puts while less than a reserve plus the size
//! of another snapshot is free. Reads, deletes, votes and the group's own entries continue and use
//! the reserve. When it is nearly used up, deletes are refused, too. A follower whose disk fills up
//! stops, and `raft::leadership` makes sure that the group does not need it.
//! `raft::tasks::compaction` turns deleted keys into free space.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use sagedb_base::limits::WAL_SEGMENT_BYTES_DEFAULT;
use sagedb_types::host::ProcessLocal;

/// Deletes of single keys are refused while less than this is free: two log segments.
const DELETE_SPACE_MIN: u64 = 2 * WAL_SEGMENT_BYTES_DEFAULT;

/// Counts the replicas of this process whose disks are full: each holds a clone of this `Arc`.
static FULL_REPLICAS: ProcessLocal<Arc<()>> = ProcessLocal::new(Arc::default);

/// The bytes of the reserve that a snapshot must leave free: the space for deletes, plus one log
/// segment that may be written meanwhile.
pub(crate) fn snapshot_margin(reserve: u64) -> u64 {
    reserve.min(DELETE_SPACE_MIN + WAL_SEGMENT_BYTES_DEFAULT)
}

/// Whether the disk has space for puts.
#[derive(Debug)]
pub(crate) struct DiskReserve {
    reserve: u64,
    /// The free space when it was last checked, in bytes. The largest number before the first
    /// check.
    free: AtomicU64,
    full: AtomicBool,
    /// The clone of [`FULL_REPLICAS`], while the disk is full.
    counted: Mutex<Option<Arc<()>>>,
    /// Whether the group depends on the replicas whose disks are full.
    group_full: AtomicBool,
    used_up: AtomicBool,
}

impl DiskReserve {
    /// Keeps `reserve` bytes free.
    pub(crate) fn new(reserve: u64) -> Self {
        Self {
            reserve,
            free: AtomicU64::new(u64::MAX),
            full: AtomicBool::new(false),
            counted: Mutex::new(None),
            group_full: AtomicBool::new(false),
            used_up: AtomicBool::new(false),
        }
    }

    /// Whether any replica of this process has no space for puts. The replicas usually share a
    /// disk, and the one with the largest snapshot runs out of space first.
    pub(crate) fn is_any_full() -> bool {
        Arc::strong_count(&FULL_REPLICAS.get()) > 1
    }

    /// Whether this disk has no space for puts.
    pub(crate) fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }

    /// Whether this disk is full, or will be after as many further bytes as the reserve has. The
    /// newest snapshot has `snapshot` bytes.
    pub(crate) fn is_tight(&self, snapshot: u64) -> bool {
        !self.has_space_for(snapshot.saturating_add(self.reserve))
    }

    /// Whether a leader refuses puts.
    pub(crate) fn refuses_puts(&self) -> bool {
        self.is_full() || self.group_full.load(Ordering::Relaxed)
    }

    /// Records whether the group depends on the replicas whose disks are full.
    pub(crate) fn set_group_full(&self, full: bool) {
        let was_full = self.group_full.swap(full, Ordering::Relaxed);
        if full && !was_full {
            tracing::warn!("most disks are nearly full: refusing puts");
        } else if !full && was_full {
            tracing::warn!("most disks have space again");
        }
    }

    /// Whether deletes are refused, too.
    pub(crate) fn is_used_up(&self) -> bool {
        self.used_up.load(Ordering::Relaxed)
    }

    /// The free space when it was last checked, in bytes.
    pub(crate) fn free(&self) -> u64 {
        self.free.load(Ordering::Relaxed)
    }

    /// The free space beyond the reserve, in bytes.
    pub(crate) fn spare(&self) -> u64 {
        self.free().saturating_sub(self.reserve)
    }

    /// Whether `bytes` more fit on the disk without using the reserve.
    pub(crate) fn has_space_for(&self, bytes: u64) -> bool {
        self.free() >= self.reserve.saturating_add(bytes)
    }

    /// Whether a snapshot of `bytes` fits on the disk. It may use the reserve, but not the space
    /// that the log needs next. A small one needs only twice its size, so that an emptied replica
    /// can always free its disk.
    pub(crate) fn has_space_for_snapshot(&self, bytes: u64) -> bool {
        self.free() >= bytes.saturating_add(snapshot_margin(self.reserve).min(bytes))
    }

    /// Records the free space, the size of the newest snapshot, and how much of the next one is
    /// written, all in bytes.
    pub(crate) fn update(&self, free: u64, snapshot: u64, written: u64) {
        self.free.store(free, Ordering::Relaxed);

        // A snapshot that is being written uses the space that was kept for it.
        let needed = self.reserve.saturating_add(snapshot.saturating_sub(written));
        let full = free < needed;
        *self.counted.lock() = if full { Some(Arc::clone(&FULL_REPLICAS.get())) } else { None };

        // A snapshot may borrow one segment of the space for deletes. It is aborted before it takes
        // the other; see `has_space_for_snapshot`.
        let for_deletes = free.saturating_add(written.min(WAL_SEGMENT_BYTES_DEFAULT));
        self.used_up.store(for_deletes < self.reserve.min(DELETE_SPACE_MIN), Ordering::Relaxed);

        let was_full = self.full.swap(full, Ordering::Relaxed);
        if full && !was_full {
            tracing::warn!(free, needed, "the disk is nearly full: refusing puts");
        } else if !full && was_full {
            tracing::warn!(free, needed, "the disk has space again");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_and_another_snapshot_stay_free() {
        let reserve = DiskReserve::new(100);
        for (free, snapshot, full) in
            [(100, 0, false), (99, 0, true), (100, 1, true), (101, 1, false), (0, u64::MAX, true)]
        {
            reserve.update(free, snapshot, 0);
            assert_eq!(reserve.is_full(), full, "{free} free, {snapshot} for a snapshot");
        }
    }

    #[test]
    fn a_snapshot_that_will_be_aborted_stops_no_deletes() {
        const MIB: u64 = 1024 * 1024;
        let reserve = DiskReserve::new(64 * MIB);
        for (free, written, is_used_up) in
            [(32, 0, false), (31, 0, true), (25, 25, false), (16, 16, false), (15, 100, true)]
        {
            reserve.update(free * MIB, 0, written * MIB);
            assert_eq!(reserve.is_used_up(), is_used_up, "{free} MiB free, {written} MiB written");
        }
    }
}
