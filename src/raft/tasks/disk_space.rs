//! Checks regularly how much space is free on the replica's disk, and whether its data directory is
//! still there.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::MissedTickBehavior;

use crate::raft::shared::storage::ReplicaStorage;
use crate::store::blocking::blocking;

/// The interval at which a replica checks the free space of its disk.
const DISK_LOOK_INTERVAL: Duration = Duration::from_millis(500);

/// Updates the disk reserve for as long as the replica runs.
pub(crate) async fn run(storage: Arc<ReplicaStorage>) {
    let mut ticks = tokio::time::interval(DISK_LOOK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        // A simulation has no directory.
        let locked = storage.directory.lock().as_ref().map(|directory| directory.disk.clone());
        let snapshots = storage.snapshots.clone();
        let look = move || (locked.map(|disk| disk.check()).transpose(), snapshots.free_bytes());
        // An error means that the runtime is shutting down.
        let Ok((held, free)) = blocking(look).await else { return };
        if let Err(error) = held {
            return storage.wal.fail(&error);
        }
        match free {
            Ok(free) => storage.reserve.update(free, storage.snapshot_bytes()),
            Err(error) => tracing::debug!(%error, "can't determine the free disk space"),
        }
    }
}
