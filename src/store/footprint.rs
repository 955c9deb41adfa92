//! The memory that this process would need to load its states.
//!
//! The heap doesn't show it: `COPY` shares a value, but a snapshot has each copy in full. So
//! `--max-memory` limits both (`docs/decisions/state.md`).

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::store::map::Map;

/// The sum of all footprints, in bytes.
static TOTAL: AtomicU64 = AtomicU64::new(0);
/// The sum of all [`Pending`] memory, in bytes.
static PENDING: AtomicU64 = AtomicU64::new(0);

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
