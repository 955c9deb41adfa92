//! What a replica has on its disk: the data directory, the log, the snapshots.

use std::path::PathBuf;

use parking_lot::Mutex;
use sagedb_types::ids::Index;

use crate::raft::shared::disk_reserve::DiskReserve;
use crate::raft::shared::lost_files::LostFiles;
use crate::store::datadir::DataDir;
use crate::store::snapshot::Snapshots;
use crate::store::threads::on_thread;
use crate::store::wal::Wal;

/// The files of one replica.
pub(crate) struct ReplicaStorage {
    /// The locked data directory; `None` in a simulation and after a shutdown.
    pub(crate) directory: Mutex<Option<DataDir>>,
    pub(crate) wal: Wal,
    pub(crate) snapshots: Snapshots,
    /// The last entry in the log when the replica was opened.
    pub(crate) recovered: Option<Index>,
    pub(crate) reserve: DiskReserve,
    pub(crate) lost_files: LostFiles,
}

impl ReplicaStorage {
    /// Keeps `min_free` bytes free on the disk.
    pub(crate) fn new(
        directory: Option<DataDir>,
        wal: Wal,
        snapshots: Snapshots,
        min_free: u64,
    ) -> Self {
        let recovered = wal.last().map(|id| id.index);
        let directory = Mutex::new(directory);
        let reserve = DiskReserve::new(min_free);
        Self { directory, wal, snapshots, recovered, reserve, lost_files: LostFiles::default() }
    }

    /// The path of the data directory, unless this is a simulation.
    pub(crate) fn path(&self) -> Option<PathBuf> {
        self.directory.lock().as_ref().map(|directory| directory.path.clone())
    }

    /// The size of the newest snapshot, in bytes.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshots.newest().map_or(0, |newest| newest.bytes)
    }

    /// Closes the log, and unlocks the data directory.
    pub(crate) async fn close(&self) {
        if let Err(error) = self.wal.close().await {
            tracing::warn!(%error, "the log did not close cleanly");
        }

        // A background thread may still write a snapshot. It stops at the next block.
        let snapshots = self.snapshots.clone();
        drop(on_thread(move || snapshots.close()).await);

        // Connections that have not ended may still hold this replica, but no longer the directory.
        drop(self.directory.lock().take());
    }
}
