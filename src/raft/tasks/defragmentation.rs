//! Active defragmentation: releases memory that the allocator can't free by itself, because single
//! nodes of the map are left on pages whose other nodes are gone. It happens when many keys were
//! deleted at scattered positions, or were replaced during a backup.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::metrics;
use crate::raft::shared::memory_budget::MemoryBudget;
use crate::raft::shared::pause::pause_after;
use crate::raft::shared::shared_state::SharedState;

/// How often a replica compares the resident memory with what is in use.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// The resident memory that a process needs beside what is in use and 1/16 of that.
const PROGRAM_BYTES: u64 = 32 * 1024 * 1024;
/// The keys whose nodes are moved together. No write is applied meanwhile.
const MOVED_KEYS: usize = 1024;
/// The pause after a pass, while the allocator frees memory. It doubles after a pass that has not
/// helped.
const PAUSE_MIN: Duration = Duration::from_secs(10);
const PAUSE_MAX: Duration = Duration::from_secs(60 * 60);

/// Compacts the nodes of the map whenever that can free memory, for as long as the replica runs.
pub(crate) async fn run(state: SharedState) {
    let mut pause = PAUSE_MIN;
    loop {
        sleep(LOOK_INTERVAL).await;
        let before = wasted();
        if before == 0 {
            continue;
        }
        let (used, mut from) = (MemoryBudget::used(), Some(0));
        // While a task reads a frozen state, the old nodes stay, and each node that moves takes
        // more memory.
        while let Some(next) = from.take()
            && !MemoryBudget::has_grown(used)
        {
            let started = Instant::now();
            from = state.change(|state| state.map.reallocate(next, MOVED_KEYS));
            sleep(pause_after(started)).await;
        }
        sleep(pause).await;
        let has_helped = wasted() < before / 8 * 7;
        pause = if has_helped { PAUSE_MIN } else { (2 * pause).min(PAUSE_MAX) };
    }
}

/// The resident memory that is not in use, in bytes; 0 if it is little.
fn wasted() -> u64 {
    let used = MemoryBudget::used();
    let resident = if used > 0 { metrics::resident_memory() } else { None };
    resident.unwrap_or(0).saturating_sub(used + used / 16 + PROGRAM_BYTES)
}
