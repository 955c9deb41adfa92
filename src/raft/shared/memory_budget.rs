//! Keeps this process within `--max-memory`: while it uses more, the leader refuses puts before it
//! appends them to the log, unless it [evicts](crate::raft::tasks::eviction) keys instead.
//!
//! All memory on the heap counts: keys and values, old values that a backup still reads, the log
//! cache, the change history, requests and connections. Only the leader decides, because every
//! replica applies every committed entry.
//!
//! Example: `--max-memory` is 1000 MiB, and a group has the leader A and the followers B and C.
//!
//! - A uses 990 MiB. Clients can put, but keys of other groups can't move here: they may fill only
//!   900 MiB.
//! - A uses 1001 MiB. A refuses puts, and still serves reads and deletes. B and C are not
//!   consulted.
//! - A backup began when A used 940 MiB, and A uses 980 MiB now. A aborts the backup, because it
//!   may hold 40 MiB of values that were replaced since, and puts would soon fail.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sagedb_base::limits::memory_for_moves;
use sagedb_types::error::{Error, Space};
use sagedb_types::host::{self, ProcessLocal};
use sagedb_types::kv::eviction::MemoryPolicy;
use tokio::sync::{Notify, watch};

use crate::executor::headroom::Headroom;
use crate::raft::shared::fragmentation;
use crate::store::footprint;

/// The percentage of the limit that must be free before the log reports that memory is available
/// again (hysteresis). So a server that stays full is reported once.
const MEMORY_FREE_PERCENT: u64 = 5;
/// The memory that replaced values may take while a backup or a move still reads an old state, in
/// bytes.
const OLD_VALUES_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// See [`cache_ceiling`].
const CACHE_MARGIN_BYTES_MIN: u64 = 128 * 1024 * 1024;
/// See [`resident_margin`].
const RESIDENT_MARGIN_BYTES_MIN: u64 = 128 * 1024 * 1024;
/// A restore has ended if none of its requests has arrived for this long.
const RESTORE_GAP_MAX: Duration = Duration::from_secs(5);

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
/// This is well above its limit of `max` bytes, because evicting frees nothing that a snapshot, a
/// backup or a move still reads.
pub(crate) fn cache_ceiling(max: u64) -> u64 {
    max.saturating_add((max / 2).max(CACHE_MARGIN_BYTES_MIN))
}

/// By how many bytes the resident memory may exceed a limit of `max` bytes.
pub(crate) fn resident_margin(max: u64) -> u64 {
    (max / 4).max(RESIDENT_MARGIN_BYTES_MIN)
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
    eviction: Mutex<Eviction>,
    eviction_changed: Notify,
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
            eviction,
            eviction_changed: Notify::new(),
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

    /// The memory that the process uses, in bytes.
    pub(crate) fn used() -> u64 {
        if let Some(simulated) = host::memory_in_use() {
            return simulated;
        }
        heap::bytes_in_use()
    }

    /// What counts against the limit, in bytes: the memory in use and what the search indexes are
    /// about to take, or the [`footprint`] of the data if that is more.
    pub(crate) fn accounted() -> u64 {
        if let Some(simulated) = host::memory_in_use() {
            return simulated;
        }
        (Self::used() + footprint::pending()).max(footprint::total())
    }

    /// The memory that is left below the limit, in bytes.
    pub(crate) fn free(&self) -> u64 {
        self.max.saturating_sub(Self::accounted())
    }

    /// The memory that is left before puts are refused.
    pub(crate) fn headroom(&self) -> Headroom {
        Headroom::new(self.max, self.ceiling().saturating_sub(Self::accounted()))
    }

    /// Checks that there is capacity for a put.
    ///
    /// # Errors
    /// [`Error::NoCapacity`].
    pub(crate) fn check(&self) -> Result<(), Error> {
        let memory = Self::accounted();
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
        if Self::accounted().saturating_add(bytes) > self.ceiling() {
            return Err(Error::NoCapacity(Space::Memory { max: self.max }));
        }
        Ok(())
    }

    /// Checks that there is capacity for the keys in one entry of a move.
    ///
    /// # Errors
    /// [`Error::NoCapacity`].
    pub(crate) fn check_for_move(&self) -> Result<(), Error> {
        let memory = Self::accounted();
        let limit = if self.evicts() { self.max } else { memory_for_moves(self.max) };
        if memory > limit {
            return Err(Error::NoCapacity(Space::Memory { max: self.max }));
        }
        Ok(())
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
        let memory = Self::accounted();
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
        Self::used() > before + OLD_VALUES_BYTES_MAX
    }

    /// Whether a backup that began when the process used `before` bytes must be aborted: puts would
    /// soon fail because of the old values that it holds. A full server without writes can still be
    /// backed up.
    pub(crate) fn must_end_backup(&self, before: u64) -> bool {
        // Defragmentation can't run during a backup. So the backup must end when defragmentation
        // becomes urgent.
        if fragmentation::DELAY.is_raised() {
            return true;
        }

        let is_nearly_full = Self::used() > self.ceiling().saturating_sub(OLD_VALUES_BYTES_MAX);
        is_nearly_full && Self::has_grown(before)
    }
}
