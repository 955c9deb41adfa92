//! The memory that this process would need to load its states.
//!
//! The heap doesn't show it: `COPY` shares a value, but a snapshot has each copy in full. So
//! `--max-memory` limits both (`docs/decisions/storage.md`).
//!
//! The heap also shows too much: the replaced values that a snapshot, a backup or a move still
//! reads. This [`retained`] memory doesn't count against the limit, and neither do cursors.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use sagedb_types::host::{self, ProcessLocal};

use crate::store::map::Map;

static ACCOUNTS: ProcessLocal<Arc<Accounts>> = ProcessLocal::new(Arc::default);

/// The memory accounting of one process, in bytes. Each guard refers to the accounts in which it
/// counts, because a simulation may drop the guard while another process runs.
#[derive(Debug, Default)]
struct Accounts {
    /// The sum of all [`Footprint`]s.
    total: AtomicU64,
    /// The sum of all [`Pending`] memory.
    pending: AtomicU64,
    /// See [`set_cursors`].
    cursors: AtomicU64,
    retentions: Mutex<Retentions>,
    /// Whether memory may be retained. It changes only while `retentions` is locked.
    is_retaining: AtomicBool,
}

#[derive(Debug, Default)]
struct Retentions {
    /// The number of guards.
    count: usize,
    /// The memory in use besides the maps before the first of them, in bytes.
    overhead: u64,
}

impl Accounts {
    fn counted_heap(&self) -> u64 {
        used().saturating_sub(self.cursors.load(Relaxed))
    }

    fn live(&self) -> u64 {
        match self.overhead_before() {
            Some(overhead) => self.counted_heap().min(self.total.load(Relaxed) + overhead),
            None => self.counted_heap(),
        }
    }

    /// [`Retentions::overhead`], if memory may be retained.
    fn overhead_before(&self) -> Option<u64> {
        if !self.is_retaining.load(Relaxed) {
            return None;
        }

        // A dropped state takes memory until another thread has freed its large values. A simulated
        // heap shrinks at once.
        let all = self.retentions.lock();
        if all.count == 0 && (host::is_simulated() || matches!(keyspace::lazy_frees(), [0, _])) {
            self.is_retaining.store(false, Relaxed);
            return None;
        }
        Some(all.overhead)
    }
}

/// The memory of one replica's map. It counts in [`total`] until it is dropped.
#[derive(Debug)]
pub(crate) struct Footprint {
    bytes: AtomicU64,
    accounts: Arc<Accounts>,
}

impl Default for Footprint {
    fn default() -> Self {
        Self { bytes: AtomicU64::new(0), accounts: Arc::clone(&ACCOUNTS.get()) }
    }
}

impl Footprint {
    /// Records the memory of the map after a change.
    pub(crate) fn update(&self, map: &Map) {
        let bytes = map.memory_with_indexes();
        let before = self.bytes.swap(bytes, Relaxed);
        // If the map has shrunk, the difference wraps around, and adding it lowers the total.
        self.accounts.total.fetch_add(bytes.wrapping_sub(before), Relaxed);
    }
}

impl Drop for Footprint {
    fn drop(&mut self) {
        self.accounts.total.fetch_sub(*self.bytes.get_mut(), Relaxed);
    }
}

/// Memory that acknowledged writes will take later, when they are indexed. It is [`accounted`]
/// until it is dropped.
#[derive(Debug)]
pub(crate) struct Pending {
    bytes: u64,
    accounts: Arc<Accounts>,
}

impl Default for Pending {
    fn default() -> Self {
        Self { bytes: 0, accounts: Arc::clone(&ACCOUNTS.get()) }
    }
}

impl Pending {
    pub(crate) fn set(&mut self, bytes: u64) {
        self.accounts.pending.fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
        self.bytes = bytes;
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Guard for a frozen state that is read for long. Create it before the state is frozen, and drop
/// it after the state.
#[derive(Debug)]
pub(crate) struct Retention(Arc<Accounts>);

impl Retention {
    pub(crate) fn begin() -> Self {
        // If earlier retentions are over, this ends them, so that the overhead is measured again.
        let accounts = ACCOUNTS.get();
        accounts.overhead_before();

        let mut all = accounts.retentions.lock();
        all.count += 1;
        if !accounts.is_retaining.swap(true, Relaxed) {
            all.overhead = accounts.counted_heap().saturating_sub(total());
        }
        Self(Arc::clone(&accounts))
    }
}

impl Drop for Retention {
    fn drop(&mut self) {
        self.0.retentions.lock().count -= 1;
    }
}

/// Records the memory of the cursors of searches, in bytes. They have a limit of their own, so that
/// a reader can cause neither refused writes nor evictions.
pub(crate) fn set_cursors(bytes: u64) {
    ACCOUNTS.get().cursors.store(bytes, Relaxed);
}

/// The memory that the process uses, in bytes.
pub(crate) fn used() -> u64 {
    host::memory_in_use().unwrap_or_else(heap::bytes_in_use)
}

/// The memory of all maps, as if they shared nothing, in bytes.
pub(crate) fn total() -> u64 {
    ACCOUNTS.get().total.load(Relaxed)
}

/// An estimate of the memory that only frozen states use, in bytes: by how much the memory besides
/// the maps has grown since the first [`Retention`].
pub(crate) fn retained() -> u64 {
    let accounts = ACCOUNTS.get();
    let Some(overhead) = accounts.overhead_before() else { return 0 };
    accounts.counted_heap().saturating_sub(total() + overhead)
}

/// The memory in use that is not [`retained`], in bytes.
pub(crate) fn live() -> u64 {
    ACCOUNTS.get().live()
}

/// What counts against the limit, in bytes: the [`live`] memory and what the search indexes are
/// about to take, or the [`total`] if that is more.
pub(crate) fn accounted() -> u64 {
    let accounts = ACCOUNTS.get();
    let expected = accounts.live() + accounts.pending.load(Relaxed);

    // A simulated heap shares no values, so it includes all of the total that should count.
    if host::is_simulated() { expected } else { expected.max(accounts.total.load(Relaxed)) }
}
