//! Notices when another process deletes, replaces or truncates the files of a running replica, and
//! writes them again from memory.
//!
//! A cleanup job usually hits all replicas of a group at once, so memory may have the last copy.
//! Therefore the replica neither exits nor rejoins. Until its state is durable again, it hands its
//! leadership to a voter with intact files, or else refuses writes. It still votes and appends the
//! group's own entries, so that reads and backups work. That is as safe as a disk that fails later:
//! a replica that crashes meanwhile finds its data corrupt, and never votes with it.
//!
//! The files of the metadata and of the group's time are not needed: the log has the identity, and
//! the clock can stand in for the time.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use sagedb_base::runtime::next_tick;
use tokio::time::sleep;

use crate::raft::replica::Replica;
use crate::raft::replica::metrics::CorruptFile;
use crate::raft::shared::storage::ReplicaStorage;
use crate::raft::tasks::scrub::Scrub;
use crate::store::datadir::{DataDir, marker};
use crate::store::threads::on_thread;

/// How often the files are checked, and a failed attempt to restore them is repeated.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// From this level on, the names of segments don't end in `.log`.
const RENAMING_LEVEL: u8 = 7;

/// Checks the files for as long as the replica runs.
pub(crate) async fn run(replica: Replica) {
    let mut has_renamed = false;
    loop {
        next_tick(CHECK_INTERVAL).await;
        if !secure(&replica).await {
            continue;
        }

        if !has_renamed && replica.state.read(|state| state.level) >= RENAMING_LEVEL {
            let _working = replica.storage.lost_files.working.lock().await;
            let renamed = replica.storage.wal.files().rename().await;
            has_renamed = renamed.inspect_err(|error| tracing::debug!(%error)).is_ok();
        }
    }
}

/// Waits until the replica's state is on its disk, so that its process may exit. A replica whose
/// log has failed, or whose state is wrong or empty, has nothing that it could save.
pub(crate) async fn until_durable(replica: &Replica) {
    let can_save = || {
        let has_keys = replica.state.read(|state| state.unloaded.is_none());
        let has_state = has_keys && replica.state.applied_index().is_some();
        has_state && replica.storage.wal.is_open() && !replica.is_quarantined()
    };

    let mut has_warned = false;
    while can_save() && !secure(replica).await {
        if !std::mem::replace(&mut has_warned, true) {
            tracing::error!(
                "not stopping, because the data is only in memory: fix the directory, or run `sage \
                 backup`; Ctrl-C or SIGKILL exits anyway"
            );
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Checks the files, and restores lost ones. Returns whether the state is durable.
async fn secure(replica: &Replica) -> bool {
    let lost_files = &replica.storage.lost_files;
    let _working = lost_files.working.lock().await;

    let storage = Arc::clone(&replica.storage);
    let (file, loss) = match on_thread(move || find_loss(&storage)).await.flatten() {
        Ok(Some(loss)) => loss,
        Ok(None) => {
            lost_files.set_report(None);
            return true;
        }
        // The disk itself fails, which ends the log at its next write.
        Err(error) => {
            tracing::debug!(%error, "can't check the files");
            return lost_files.report().is_none();
        }
    };

    if lost_files.report().is_none() {
        lost_files.set_report(Some(loss.clone()));
        replica.counters.corruption_found(file);
        tracing::error!("{loss}; writing the data again from memory");
    }

    if let Err(error) = restore(replica).await {
        let report = format!("{loss}, and writing it again has failed: {error}");
        if lost_files.set_report(Some(report)).is_some_and(|previous| previous == loss) {
            tracing::error!(%error, "the data is only in memory; don't stop this process");
        }
        return false;
    }

    lost_files.set_report(None);
    replica.counters.corruption_repaired(file);
    tracing::warn!("the data is on disk again; find the job that has changed its files");
    true
}

/// The first file that the next start would need, but not find, and what has happened to it.
fn find_loss(storage: &ReplicaStorage) -> io::Result<Option<(CorruptFile, String)>> {
    // A simulation has no directory.
    let locked = storage.directory.lock().as_ref().map(|directory| directory.disk.clone());
    if let Some(Err(error)) = locked.map(|disk| disk.check()) {
        return Ok(Some((CorruptFile::Log, error.to_string())));
    }

    let log = storage.wal.files();
    if let Some((path, loss)) = log.find_loss()? {
        return Ok(Some((CorruptFile::Log, format!("{} {loss}", path.display()))));
    }
    if let Some((path, loss)) = storage.snapshots.find_loss()? {
        return Ok(Some((CorruptFile::Snapshot, format!("{} {loss}", path.display()))));
    }
    Ok(log.awaited_snapshot().map(|_| (CorruptFile::Log, "a part of the log is lost".into())))
}

/// Makes the state durable again. After a failure, the next call goes on from where this one was.
async fn restore(replica: &Replica) -> io::Result<()> {
    let storage = Arc::clone(&replica.storage);
    let is_replaced = replica.standing.is_replaced.load(Relaxed);
    let created = replica.options.marker.clone();
    let (lacks_segment, lacks_snapshot) = on_thread(move || {
        restore_directory(&storage, is_replaced)?;
        if let Some(Err(error)) = created.as_deref().map(marker::create) {
            tracing::warn!(%error, "a loss of the replica's directory would not be noticed");
        }
        let lacks_segment = storage.wal.files().find_loss()?.is_some();
        io::Result::Ok((lacks_segment, storage.snapshots.find_loss()?.is_some()))
    })
    .await??;

    let storage = &replica.storage;
    let log = storage.wal.files();
    if lacks_segment {
        let applied = replica.state.read(|state| state.applied);
        log.restart(applied.ok_or_else(|| io::Error::other("no entry is applied yet"))?).await?;
    }

    let awaited = log.awaited_snapshot();
    let newest = || storage.snapshots.newest().and_then(|newest| newest.last);
    let scrub = Scrub::of(replica);
    if lacks_snapshot || newest() < awaited {
        if !storage.reserve.has_space_for_snapshot(storage.snapshot_bytes()) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        scrub.snapshot_builder().write().await.map_err(io::Error::other)?;
    }

    let Some(base) = awaited else { return Ok(()) };
    if newest() < awaited {
        return Err(io::Error::other("the state is behind the log"));
    }
    log.end_restart(base).await?;

    // Followers and the archive can't read overwritten entries, so they need the snapshot instead.
    let wal = storage.wal.clone();
    if on_thread(move || wal.files().has_overwritten_entries()).await?? {
        replica.spawn(async move { drop(scrub.purge_through(base.index).await) });
    }
    Ok(())
}

/// Creates the data directory again, with its lock and the directory for snapshots. Blocks.
fn restore_directory(storage: &ReplicaStorage, is_replaced: bool) -> io::Result<()> {
    let locked = storage.directory.lock().as_mut().map(DataDir::lock_again);
    locked.transpose().map_err(io::Error::other)?;

    if let Some(data) = storage.path().filter(|_| is_replaced) {
        marker::record_replaced(&data)?;
    }
    storage.snapshots.make_dir()
}
