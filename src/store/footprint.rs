//! The memory that this process would need to load its states.
//!
//! The heap doesn't show it: `COPY` shares a value, but a snapshot has each copy in full. So
//! `--max-memory` limits both (`docs/decisions/state.md`).
//!
//! The heap also shows too much: the replaced values that a snapshot, a backup or a move still
//! reads. This [`retained`] memory doesn't count against the limit, and neither do cursors.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;

use crate::store::map::Map;

/// The sum of all footprints, in bytes.
static TOTAL: AtomicU64 = AtomicU64::new(0);
/// The sum of all [`Pending`] memory, in bytes.
static PENDING: AtomicU64 = AtomicU64::new(0);
/// See [`set_cursors`].
static CURSORS: AtomicU64 = AtomicU64::new(0);
static RETENTIONS: Mutex<Retentions> = Mutex::new(Retentions { count: 0, overhead: 0 });
/// Whether memory may be retained. It changes only while [`RETENTIONS`] is locked.
static IS_RETAINING: AtomicBool = AtomicBool::new(false);

/// The memory of one replica's map. It counts in [`total`] until it is dropped.
#[derive(Debug, Default)]
pub(crate) struct Footprint(AtomicU64);

impl Footprint {
    /// Records the memory of the map after a change.
    pub(crate) fn update(&self, map: &Map) {
        let bytes = map.memory_with_indexes();
        let before = self.0.swap(bytes, Relaxed);
        // If the map has shrunk, the difference wraps around, and adding it lowers the total.
        TOTAL.fetch_add(bytes.wrapping_sub(before), Relaxed);
    }
}

impl Drop for Footprint {
    fn drop(&mut self) {
        TOTAL.fetch_sub(*self.0.get_mut(), Relaxed);
    }
}

/// The memory of all maps, as if they shared nothing, in bytes. It is 0 in unit tests and
/// simulations, where unrelated servers share a process.
pub(crate) fn total() -> u64 {
    if cfg!(test) { 0 } else { TOTAL.load(Relaxed) }
}

/// Memory that acknowledged writes will take later, when they are indexed. It counts in [`pending`]
/// until it is dropped.
#[derive(Debug, Default)]
pub(crate) struct Pending(u64);

impl Pending {
    pub(crate) fn set(&mut self, bytes: u64) {
        PENDING.fetch_add(bytes.wrapping_sub(self.0), Relaxed);
        self.0 = bytes;
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// The pending memory of all replicas, in bytes. Like [`total`], it is 0 in unit tests.
pub(crate) fn pending() -> u64 {
    if cfg!(test) { 0 } else { PENDING.load(Relaxed) }
}

/// Records the memory of the cursors of searches, in bytes. They have a limit of their own, so that
/// a reader can cause neither refused writes nor evictions.
pub(crate) fn set_cursors(bytes: u64) {
    CURSORS.store(bytes, Relaxed);
}

fn counted_heap() -> u64 {
    heap::bytes_in_use().saturating_sub(CURSORS.load(Relaxed))
}

/// Guard for a frozen state that is read for long. Create it before the state is frozen, and drop
/// it after the state.
#[derive(Debug)]
pub(crate) struct Retention(());

struct Retentions {
    /// The number of guards.
    count: usize,
    /// The memory in use besides the maps before the first of them, in bytes.
    overhead: u64,
}

impl Retention {
    pub(crate) fn begin() -> Self {
        // If earlier retentions are over, this ends them, so that the overhead is measured again.
        overhead_before();

        let mut all = RETENTIONS.lock();
        all.count += 1;
        if !IS_RETAINING.swap(true, Relaxed) {
            all.overhead = counted_heap().saturating_sub(total());
        }
        Self(())
    }
}

impl Drop for Retention {
    fn drop(&mut self) {
        RETENTIONS.lock().count -= 1;
    }
}

/// An estimate of the memory that only frozen states use, in bytes: by how much the memory besides
/// the maps has grown since the first [`Retention`]. Like [`total`], it is 0 in unit tests.
pub(crate) fn retained() -> u64 {
    let Some(overhead) = overhead_before() else { return 0 };
    counted_heap().saturating_sub(total() + overhead)
}

/// The memory in use that is not [`retained`], in bytes.
pub(crate) fn live() -> u64 {
    match overhead_before() {
        Some(overhead) => counted_heap().min(total() + overhead),
        None => counted_heap(),
    }
}

/// [`Retentions::overhead`], if memory may be retained.
fn overhead_before() -> Option<u64> {
    if cfg!(test) || !IS_RETAINING.load(Relaxed) {
        return None;
    }

    // A dropped state takes memory until another thread has freed its large values.
    let all = RETENTIONS.lock();
    if all.count == 0 && matches!(keyspace::lazy_frees(), [0, _]) {
        IS_RETAINING.store(false, Relaxed);
        return None;
    }
    Some(all.overhead)
}
