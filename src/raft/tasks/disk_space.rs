//! Checks regularly how much space is free on the replica's disk, and whether a slow disk has
//! recovered.

use std::sync::Arc;
use std::time::Duration;

use sagedb_base::runtime::next_tick;
use tokio::time::sleep;

use crate::raft::shared::storage::ReplicaStorage;
use crate::store::threads::on_thread;

/// The interval at which a replica checks the free space of its disk.
const DISK_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The interval while puts are accepted, and less than [`SCARCE_BYTES`] are left for them. Between
/// two checks, they must not use up the reserve: then not even deletes would be accepted.
const SCARCE_CHECK_INTERVAL: Duration = Duration::from_millis(50);
const SCARCE_BYTES: u64 = 1024 * 1024 * 1024;
/// The pause between two probes of a slow disk. It doubles, because each takes space in the log.
const PROBE_PAUSE_MIN: Duration = Duration::from_secs(1);
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(30);

/// Keeps the sync time of an idle log current, for as long as the replica runs.
pub(crate) async fn probe_syncs(storage: Arc<ReplicaStorage>) {
    let mut pause = PROBE_PAUSE_MIN;
    loop {
        sleep(pause).await;
        let has_probed = !storage.reserve.is_used_up() && storage.wal.probe().await;
        pause = if has_probed { PROBE_PAUSE_MAX.min(2 * pause) } else { PROBE_PAUSE_MIN };
    }
}

/// Updates the disk reserve for as long as the replica runs.
pub(crate) async fn run(storage: Arc<ReplicaStorage>) {
    loop {
        let snapshots = storage.snapshots.clone();
        let measure = move || {
            // The snapshot in progress may grow or be removed meanwhile.
            let written = snapshots.temp_bytes();
            let free = snapshots.free_bytes();
            let written = written.max(snapshots.temp_bytes());
            (free, written)
        };

        // An error means that the runtime is shutting down.
        let Ok((free, written)) = on_thread(measure).await else { return };
        match free {
            Ok(free) => storage.reserve.update(free, storage.snapshot_bytes(), written),
            Err(error) => tracing::debug!(%error, "can't determine the free disk space"),
        }

        let is_scarce = !storage.reserve.is_full() && !storage.reserve.has_space_for(SCARCE_BYTES);
        next_tick(if is_scarce { SCARCE_CHECK_INTERVAL } else { DISK_CHECK_INTERVAL }).await;
    }
}
