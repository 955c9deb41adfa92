//! The memory that this process would need to load its states.
//!
//! The heap doesn't show it: `COPY` shares a value, but a snapshot has each copy in full. So
//! `--max-memory` limits both (`docs/decisions/state.md`).

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::store::map::Map;

/// The sum of all footprints, in bytes.
static TOTAL: AtomicU64 = AtomicU64::new(0);

/// The memory of one replica's map. It counts in [`total`] until it is dropped.
#[derive(Debug, Default)]
pub(crate) struct Footprint(AtomicU64);

impl Footprint {
    /// Records the memory of the map after a change.
    pub(crate) fn update(&self, map: &Map) {
        let bytes = map.memory();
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
