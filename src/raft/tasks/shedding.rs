//! Shrinks the caches of a replica while a restore needs their memory.
//!
//! The change history and the cache of the log count against `--max-memory`. A restore fills them
//! in each replica of a process, although they may have been nearly empty at its source.

use crate::raft::replica::Replica;
use crate::raft::shared::memory_budget::RESTORES;

/// A cache keeps this fraction of its limit.
const KEPT_DIVISOR: usize = 8;

/// Runs for as long as the replica does.
pub(crate) async fn run(replica: Replica) {
    let restores = RESTORES.get();
    loop {
        restores.over_limit.notified().await;
        replica.changes.shrink(KEPT_DIVISOR);
        replica.storage.wal.shrink_cache(KEPT_DIVISOR);
    }
}
