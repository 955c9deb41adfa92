//! Scrubbing: periodically reads the replica's files in the background, at a limited rate, and
//! repairs corruption.
//!
//! Most of a log is never read again. Corruption would show only after a restart, perhaps when it
//! hits the last copy. But the state in memory is still intact. So a corrupt snapshot is written
//! again, and a corrupt segment of the log is replaced by a snapshot, after which the log is
//! purged. Entries that are not applied yet can't be replaced like that; the repair waits until
//! they are applied.
//!
//! The scrub skips the segment that is being written. It can't see data that the disk has only in
//! its cache.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use sagedb_types::ids::Index;
use tokio::runtime::Handle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::raft::adapter::state_machine::{Raft, SnapshotBuilder};
use crate::raft::replica::Replica;
use crate::raft::replica::metrics::{CorruptFile, ReplicaCounters};
use crate::raft::shared::memory_budget::MemoryBudget;
use crate::raft::shared::shared_state::SharedState;
use crate::raft::shared::storage::ReplicaStorage;
use crate::raft::tasks::compaction;
use crate::store::snapshot::{SnapshotError, SnapshotFile};
use crate::store::wal::Scrubbed;

/// The speed at which a replica reads its own files to find corruption, in bytes per second.
const SCRUB_BYTES_PER_SECOND: u64 = 8 * 1024 * 1024;

/// How often a repair checks whether it can continue.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How long a repair may take in one pass.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Why a pass has ended early.
pub(super) enum ScrubAbort {
    /// Raft or the process is stopping.
    Stopping,
    /// The next pass will try again.
    Failed(String),
}

/// The files to check, and what repairs them.
pub(crate) struct Scrub {
    storage: Arc<ReplicaStorage>,
    state: SharedState,
    memory_budget: Arc<MemoryBudget>,
    raft: Raft,
    counters: Arc<ReplicaCounters>,
    stopping: CancellationToken,
}

impl Scrub {
    pub(crate) fn of(replica: &Replica) -> Self {
        Self {
            storage: Arc::clone(&replica.storage),
            state: replica.state.clone(),
            memory_budget: Arc::clone(&replica.memory_budget),
            raft: replica.group.raft.clone(),
            counters: Arc::clone(&replica.counters),
            stopping: replica.stopping.clone(),
        }
    }

    /// Writes snapshots without openraft, and may use all free space for them.
    pub(super) fn snapshot_builder(&self) -> SnapshotBuilder {
        SnapshotBuilder {
            state: self.state.clone(),
            snapshots: self.storage.snapshots.clone(),
            memory_budget: Arc::clone(&self.memory_budget),
            margin: 0,
        }
    }

    /// Purges the log up to and including the entry `last`.
    pub(super) async fn purge_through(&self, last: Index) -> Result<(), ScrubAbort> {
        // openraft purges only what its own snapshot covers. So ask for a snapshot, and then purge.
        let started = Instant::now();
        let mut asked: Option<Index> = None;
        while started.elapsed() < TIMEOUT {
            let applied = self.state.applied_index();
            let snapshot = self.raft.data_metrics().borrow_watched().snapshot;
            if self.storage.wal.purged().map(|id| id.index) >= Some(last) {
                return Ok(());
            }

            if snapshot.is_some_and(|snapshot| snapshot.index >= last) {
                // Keep the later entries, which the archive or a follower may still lack.
                let purged = compaction::purge(&self.raft, 0, Some(last + 1)).await;
                purged.map_err(|()| ScrubAbort::Stopping)?;
            } else if applied >= Some(last) && asked != applied {
                asked = applied;
                self.raft.trigger().snapshot().await.map_err(|_| ScrubAbort::Stopping)?;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }

        Err(ScrubAbort::Failed(format!("nothing after entry {last} was applied yet")))
    }
}

/// Reads all files once in `interval`, for as long as the replica runs. Zero means never.
pub(crate) async fn run(scrub: Scrub, interval: Duration) {
    while !interval.is_zero() {
        tokio::time::sleep(interval).await;
        match pass(&scrub).await {
            Ok(()) => tracing::debug!("checked log and snapshot"),
            Err(ScrubAbort::Failed(why)) => tracing::warn!(%why, "could not check the files"),
            Err(ScrubAbort::Stopping) => return,
        }
    }
}

/// Checks each segment of the log, and then the snapshot. Repairs what is corrupt.
async fn pass(scrub: &Scrub) -> Result<(), ScrubAbort> {
    let mut after = 0;
    loop {
        let wal = scrub.storage.wal.clone();
        let read = move || wal.scrub(after).map_err(|error| ScrubAbort::Failed(error.to_string()));
        let Some(segment) = blocking(read).await? else { break };
        if let Some(why) = &segment.corrupt {
            replace_segment(scrub, &segment, why).await?;
        }
        after = segment.number;
        tokio::time::sleep(time_for(segment.bytes)).await;
    }

    let snapshots = scrub.storage.snapshots.clone();
    let stopping = scrub.stopping.clone();
    let read = move || match snapshots.scrub(|bytes| throttle(bytes, &stopping)) {
        Ok(()) => Ok(None),
        Err(_) if stopping.is_cancelled() => Err(ScrubAbort::Stopping),
        Err(error @ (SnapshotError::Corrupt { .. } | SnapshotError::Io(_))) => Ok(Some(error)),
        Err(error) => Err(ScrubAbort::Failed(error.to_string())),
    };
    match blocking(read).await? {
        Some(error) => replace_snapshot(scrub, &error).await,
        None => Ok(()),
    }
}

/// The time that reading this many bytes takes at the scrub rate.
fn time_for(bytes: u64) -> Duration {
    Duration::from_millis(bytes.saturating_mul(1000) / SCRUB_BYTES_PER_SECOND)
}

/// Limits the rate of a thread that reads, and ends the reading when the replica stops.
fn throttle(bytes: u64, stopping: &CancellationToken) -> io::Result<()> {
    Handle::current().block_on(async {
        tokio::select! {
            biased;
            // Not `Interrupted`: readers retry after that error.
            () = stopping.cancelled() => Err(io::Error::other("the replica is stopping")),
            () = tokio::time::sleep(time_for(bytes)) => Ok(()),
        }
    })
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ScrubAbort> + Send + 'static,
) -> Result<T, ScrubAbort> {
    tokio::task::spawn_blocking(work).await.unwrap_or(Err(ScrubAbort::Stopping))
}

/// Takes a snapshot and purges the log, so that the corrupt segment is no longer needed.
async fn replace_segment(scrub: &Scrub, segment: &Scrubbed, why: &str) -> Result<(), ScrubAbort> {
    let Scrubbed { number, last, .. } = *segment;
    scrub.counters.corruption_found(CorruptFile::Log);
    tracing::error!(segment = number, %why, "the log is corrupt on disk; taking a snapshot to replace the corrupt segment");

    // Write the snapshot here first: openraft ends the replica if it can't write one, and the state
    // in memory may be the last copy.
    write_state(scrub).await?;

    scrub.purge_through(last).await?;
    tracing::warn!(segment = number, "the corrupt segment is replaced");
    scrub.counters.corruption_repaired(CorruptFile::Log);
    Ok(())
}

/// Writes the state as the newest snapshot.
async fn write_state(scrub: &Scrub) -> Result<SnapshotFile, ScrubAbort> {
    let written = scrub.snapshot_builder().write().await;
    written.map_err(|error| ScrubAbort::Failed(error.to_string()))
}

/// Replaces a corrupt snapshot.
async fn replace_snapshot(scrub: &Scrub, error: &SnapshotError) -> Result<(), ScrubAbort> {
    scrub.counters.corruption_found(CorruptFile::Snapshot);
    tracing::error!(%error, "the snapshot is corrupt on disk; writing it again from memory");
    let written = write_state(scrub).await?;
    tracing::warn!(snapshot = %written.path.display(), "the corrupt snapshot is replaced");
    scrub.counters.corruption_repaired(CorruptFile::Snapshot);
    Ok(())
}
