//! Keeps this process within `--max-memory`: while it uses more, the leader refuses puts before it
//! appends them to the log, unless it [evicts](crate::raft::tasks::eviction) keys instead.
//!
//! All memory on the heap counts: keys and values, the log cache, the change history, requests and
//! connections. Only the leader decides, because every replica applies every committed entry.
//!
//! The exception is *retained* memory: replaced values that a snapshot, a backup or a move still
//! reads. It may use the free memory and a quarter of the [margin](resident_margin). A snapshot
//! [paces](MemoryBudget::must_pace) the writes to stay within that, and a backup is aborted.
//! The [cursors of searches](memory_for_cursors) don't count either.
//!
//! Example: `--max-memory` is 1000 MiB, and a group has the leader A and the followers B and C.
//!
//! - A uses 990 MiB. Clients can put, but keys of other groups can't move here: they may fill only
//!   900 MiB.
//! - A uses 1001 MiB. A refuses puts, and still serves reads and deletes. B and C are not
//!   consulted.
//! - B uses 900 MiB, and begins a snapshot. It may retain 100 MiB plus 62 MiB of the margin: half
//!   of that at once, and the rest in proportion to its progress. If it retains more, B delays the
//!   entries that add data. During a snapshot of its own, A would delay the requests instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sagedb_base::limits::memory_for_moves;
use sagedb_types::error::{Error, Space};
use sagedb_types::host::{self, ProcessLocal};
use sagedb_types::kv::eviction::MemoryPolicy;
use tokio::sync::{Notify, watch};

use crate::executor::headroom::Headroom;
use crate::raft::shared::fragmentation;
use crate::store::footprint::{self, Retention};

/// The percentage of the limit that must be free before the log reports that memory is available
/// again (hysteresis). So a server that stays full is reported once.
const MEMORY_FREE_PERCENT: u64 = 5;
/// The memory that replaced values may take while a move still reads an old state, in bytes.
const OLD_VALUES_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// See [`cache_ceiling`].
const CACHE_MARGIN_BYTES_MIN: u64 = 128 * 1024 * 1024;
/// See [`resident_margin`].
const RESIDENT_MARGIN_BYTES_MIN: u64 = 128 * 1024 * 1024;
/// Retained memory may use this fraction of the margin. The rest is for the binary, for holes in
/// pages, and for the writes in flight.
const RETAINED_MARGIN_DIVISOR: u64 = 4;
/// The unit of a snapshot's progress, and the value without a snapshot.
const PERMILLE: u64 = 1000;
const NO_SNAPSHOT: u64 = u64::MAX;
/// A restore has ended if none of its requests has arrived for this long.
const RESTORE_GAP_MAX: Duration = Duration::from_secs(5);

/// A move that waits for memory tries again every second. After this time, it must have ended.
const MOVE_RETRY_MAX: Duration = Duration::from_secs(5);

/// Each replica of this process that writes a snapshot holds a clone.
static SNAPSHOTS: ProcessLocal<Arc<()>> = ProcessLocal::new(Arc::default);

/// Whether eviction frees enough memory for writes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Eviction {
    /// The policy allows evicting no key of this group.
    Impossible,
    /// A migration replays writes, which would go wrong on an evicted key.
    Suspended,
    Possible,
    /// Writes have outrun eviction, and must wait.
    Behind,
}

/// The memory beyond which a server that evicts keys (one that is used as a cache) refuses puts.
/// This is well above its limit of `max` bytes. A cache is always full, so its snapshots would
/// otherwise have to pace most writes.
pub(crate) fn cache_ceiling(max: u64) -> u64 {
    max.saturating_add((max / 2).max(CACHE_MARGIN_BYTES_MIN))
}

/// By how many bytes the resident memory may exceed a limit of `max` bytes.
pub(crate) fn resident_margin(max: u64) -> u64 {
    (max / 4).max(RESIDENT_MARGIN_BYTES_MIN)
}

/// The bytes that the cursors of searches may hold beyond a limit of `max` bytes.
pub(crate) fn memory_for_cursors(max: Option<u64>) -> usize {
    max.and_then(|max| usize::try_from(resident_margin(max) / 4).ok()).unwrap_or(usize::MAX)
}

/// The restores that write to the replicas of this process.
pub(crate) static RESTORES: ProcessLocal<Restores> = ProcessLocal::new(Restores::default);

/// See [`RESTORES`].
#[derive(Default)]
pub(crate) struct Restores {
    last_request: Mutex<Option<Instant>>,
    /// Signals each request that finds the process above its limit.
    pub(crate) over_limit: Notify,
}

impl Restores {
    /// By how many bytes a server may exceed a limit of `max` bytes before it evicts keys. This is
    /// zero unless a restore runs, whose keys could become the victims. The allowance is less than
    /// what [`MemoryBudget::check_for_restore`] admits.
    pub(crate) fn allowance(&self, max: u64) -> u64 {
        let last = *self.last_request.lock();
        let is_running = last.is_some_and(|last| host::now() - last < RESTORE_GAP_MAX);
        if is_running { resident_margin(max) / 8 * 3 } else { 0 }
    }
}

/// The memory limit of the process.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    /// `u64::MAX` if there is no limit.
    max: u64,
    /// Whether the last warning said that puts are refused.
    is_exceeded: AtomicBool,
    /// When the keys of a move were refused, unless later ones were accepted.
    move_refused_at: Mutex<Option<Instant>>,
    eviction: Mutex<Eviction>,
    eviction_changed: Notify,
    /// How much of this replica's snapshot is written, in [`PERMILLE`], or [`NO_SNAPSHOT`].
    snapshot_progress: AtomicU64,
    /// The policy by which the eviction task has last decided.
    pub(crate) policy: watch::Sender<Option<MemoryPolicy>>,
}

impl MemoryBudget {
    /// A limit of `max` bytes.
    pub(crate) fn new(max: Option<u64>) -> Self {
        let eviction = Mutex::new(Eviction::Impossible);
        Self {
            max: max.unwrap_or(u64::MAX),
            is_exceeded: AtomicBool::new(false),
            move_refused_at: Mutex::new(None),
            eviction,
            eviction_changed: Notify::new(),
            snapshot_progress: AtomicU64::new(NO_SNAPSHOT),
            policy: watch::Sender::new(None),
        }
    }

    pub(crate) fn set_eviction(&self, new: Eviction) {
        let old = std::mem::replace(&mut *self.eviction.lock(), new);
        if old != new {
            self.eviction_changed.notify_waiters();
        }
    }

    /// Whether keys are evicted at the limit, instead of refusing writes.
    pub(crate) fn evicts(&self) -> bool {
        matches!(*self.eviction.lock(), Eviction::Possible | Eviction::Behind)
    }

    /// The memory beyond which puts are refused, in bytes.
    fn ceiling(&self) -> u64 {
        match *self.eviction.lock() {
            Eviction::Impossible => self.max,
            // A migration must stay well below the limit. Eviction resumes when the migration is
            // complete, and would at once delete migrated keys if they filled the memory.
            Eviction::Suspended => memory_for_moves(self.max),
            Eviction::Possible | Eviction::Behind => cache_ceiling(self.max),
        }
    }

    /// The memory beyond which nothing is admitted under any policy, in bytes.
    pub(crate) fn hard_limit(&self) -> u64 {
        cache_ceiling(self.max)
    }

    /// Whether writes must wait for [`MemoryBudget::caught_up`].
    pub(crate) fn is_behind(&self) -> bool {
        *self.eviction.lock() == Eviction::Behind
    }

    /// Waits until eviction has caught up with the writes.
    pub(crate) async fn caught_up(&self) {
        loop {
            let changed = self.eviction_changed.notified();
            if !self.is_behind() {
                return;
            }
            changed.await;
        }
    }

    /// The memory that is left below the limit, in bytes.
    pub(crate) fn free(&self) -> u64 {
        self.max.saturating_sub(footprint::accounted())
    }

    /// The memory that is left before puts are refused.
    pub(crate) fn headroom(&self) -> Headroom {
        Headroom::new(self.max, self.ceiling().saturating_sub(footprint::accounted()))
    }

    /// Checks that there is capacity for a put.
    ///
    /// # Errors
    /// [`Error::NoCapacity`].
    pub(crate) fn check(&self) -> Result<(), Error> {
        let memory = footprint::accounted();
        let max_memory = self.max;
        let is_fragmented = fragmentation::REFUSE.is_raised();

        // No ceiling is below the limit for moves, so the usual case needs no lock for `ceiling`.
        if is_fragmented || (memory > memory_for_moves(max_memory) && memory > self.ceiling()) {
            if !self.is_exceeded.swap(true, Relaxed) {
                tracing::warn!(
                    memory,
                    max_memory,
                    is_fragmented,
                    "out of memory budget: refusing puts"
                );
            }
            return Err(Error::NoCapacity(Space::Memory { max: max_memory }));
        }

        // Report the recovery once, and only when the memory is well below the limit.
        if self.is_exceeded.load(Relaxed)
            && memory <= max_memory / 100 * (100 - MEMORY_FREE_PERCENT)
            && self.is_exceeded.swap(false, Relaxed)
        {
            tracing::warn!(memory, max_memory, "within the memory budget again");
        }
        Ok(())
    }

    /// Checks that there is capacity for a new search index of this many bytes.
    ///
    /// # Errors
    /// [`Error::NoCapacity`].
    pub(crate) fn check_for_index(&self, bytes: u64) -> Result<(), Error> {
        if footprint::accounted().saturating_add(bytes) > self.ceiling() {
            return Err(Error::NoCapacity(Space::Memory { max: self.max }));
        }
        Ok(())
    }

    /// Checks that there is capacity for the keys in one entry of a move.
    ///
    /// # Errors
    /// [`Error::NoCapacity`].
    pub(crate) fn check_for_move(&self) -> Result<(), Error> {
        let memory = footprint::accounted();
        let limit = if self.evicts() { self.max } else { memory_for_moves(self.max) };
        if memory > limit {
            *self.move_refused_at.lock() = Some(host::now());
            return Err(Error::NoCapacity(Space::Memory { max: self.max }));
        }
        *self.move_refused_at.lock() = None;
        Ok(())
    }

    /// Whether a move is waiting for memory. The current usage can't tell, because the refused keys
    /// count while they are in flight.
    pub(crate) fn refuses_move(&self) -> bool {
        self.move_refused_at.lock().is_some_and(|at| host::now() < at + MOVE_RETRY_MAX)
    }

    /// Checks that there is capacity for restored keys. They may use half of the
    /// [`resident_margin`]: a state that has filled one server must fit into another of the same
    /// size, beside the requests that carry it.
    ///
    /// # Errors
    /// [`Error::NoCapacity`].
    pub(crate) fn check_for_restore(&self) -> Result<(), Error> {
        let restores = RESTORES.get();
        *restores.last_request.lock() = Some(host::now());

        // Above the limit, the replicas shrink their caches; see `raft::tasks::shedding`.
        let memory = footprint::accounted();
        if memory > self.max {
            restores.over_limit.notify_waiters();
        }

        let ceiling = self.max.saturating_add(resident_margin(self.max) / 2);
        if fragmentation::REFUSE.is_raised() || memory > ceiling {
            return Err(Error::NoCapacity(Space::Memory { max: self.max }));
        }
        Ok(())
    }

    /// Whether a state that was frozen when the process used `before` bytes may hold much that was
    /// replaced since.
    pub(crate) fn has_grown(before: u64) -> bool {
        footprint::used() > before + OLD_VALUES_BYTES_MAX
    }

    /// The most memory that frozen states may retain, in bytes.
    fn retained_max(&self) -> u64 {
        let free = self.ceiling().saturating_sub(footprint::accounted());
        free.saturating_add(resident_margin(self.max) / RETAINED_MARGIN_DIVISOR)
    }

    /// Whether more than [`Self::retained_max`] is retained. During a long move, all growth besides
    /// the maps looks retained, and nothing else bounds it.
    fn retains_too_much(&self) -> bool {
        let retained = footprint::retained();
        retained > 0 && retained > self.retained_max()
    }

    /// Whether backups must be aborted, because they retain too much. Writes never wait for a
    /// backup, whose reader may be arbitrarily slow. A full server without writes can still be
    /// backed up.
    pub(crate) fn must_end_backup(&self) -> bool {
        // Defragmentation can't run during a backup. So the backup must end when defragmentation
        // becomes urgent.
        if fragmentation::DELAY.is_raised() {
            return true;
        }

        // A snapshot would pace the writes for what the backup retains, too.
        let max = self.retained_max();
        let has_snapshot = Arc::strong_count(&SNAPSHOTS.get()) > 1;
        footprint::retained() > if has_snapshot { retention_allowance(max, 0) } else { max }
    }

    /// Whether the snapshot of a map with this much memory may have to pace the writes.
    pub(crate) fn may_pace(&self, map_bytes: u64) -> bool {
        map_bytes > retention_allowance(self.retained_max(), 0)
    }

    /// Paces this replica's writes for a snapshot, until the result is dropped.
    pub(crate) fn begin_snapshot(&self) -> SnapshotPacer<'_> {
        let retention = Retention::begin();
        self.snapshot_progress.store(0, Relaxed);
        SnapshotPacer {
            budget: self,
            _retention: retention,
            _running: Arc::clone(&SNAPSHOTS.get()),
        }
    }

    /// Whether this replica's writes that add data must wait, because they have outrun its snapshot
    /// or the defragmentation.
    pub(crate) fn must_pace(&self) -> bool {
        if fragmentation::STALL.is_raised() {
            return true;
        }

        // Defragmentation waits for the snapshot, so only one of them needs the time.
        match self.snapshot_progress.load(Relaxed) {
            NO_SNAPSHOT => fragmentation::is_throttling() || self.retains_too_much(),
            progress => footprint::retained() > retention_allowance(self.retained_max(), progress),
        }
    }
}

/// How much of `max` bytes a snapshot may retain at this progress, in [`PERMILLE`].
///
/// The allowance grows with the progress, so that writes slow down evenly. With a fixed one, writes
/// to the last keys would use it up at once, and then wait for the whole snapshot.
fn retention_allowance(max: u64, progress: u64) -> u64 {
    max / 2 + max / 2 / PERMILLE * progress
}

/// See [`MemoryBudget::begin_snapshot`].
pub(crate) struct SnapshotPacer<'a> {
    budget: &'a MemoryBudget,
    _retention: Retention,
    _running: Arc<()>,
}

impl SnapshotPacer<'_> {
    /// Records that `written` of `total` bytes are in the snapshot.
    pub(crate) fn record(&self, written: u64, total: u64) {
        let progress = written.saturating_mul(PERMILLE) / total.max(1);
        self.budget.snapshot_progress.store(progress.min(PERMILLE), Relaxed);
    }
}

impl Drop for SnapshotPacer<'_> {
    fn drop(&mut self) {
        self.budget.snapshot_progress.store(NO_SNAPSHOT, Relaxed);
    }
}
