//! Counts the keys that read commands look up in this process, for `INFO`.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use keyspace::Lookups;
use sagedb_types::kv::statistics::ProcessLookups;

static HITS: AtomicU64 = AtomicU64::new(0);
static MISSES: AtomicU64 = AtomicU64::new(0);

pub(super) fn add(Lookups { hits, misses }: Lookups) {
    for (total, count) in [(&HITS, hits), (&MISSES, misses)] {
        if count > 0 {
            total.fetch_add(count, Relaxed);
        }
    }
}

pub(crate) fn total() -> ProcessLookups {
    // This id doesn't come from `host`, whose random numbers must not depend on earlier simulations
    // in the same process.
    static PROCESS: LazyLock<u64> = LazyLock::new(rand::random);
    ProcessLookups { process: *PROCESS, hits: HITS.load(Relaxed), misses: MISSES.load(Relaxed) }
}
