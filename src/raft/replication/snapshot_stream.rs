//! Streams a snapshot file from the leader to a follower, in chunks.
//!
//! The leader sends the file as it is on disk, checksums included. The follower writes it beside
//! its own snapshot and verifies every byte before it passes the file to Raft. Neither side holds
//! more than a few chunks in memory.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::storage::Snapshot as RaftSnapshot;
use parking_lot::Mutex;
use sagedb_base::limits::{APPEND_ENTRIES_MAX, SNAPSHOT_CHUNK_BYTES, STALL_TIMEOUT};
use sagedb_base::runtime;
use sagedb_base::small::SmallMap;
use sagedb_protocol::log::StoredMembership;
use sagedb_protocol::peer::{SnapshotHeader, SnapshotReply};
use sagedb_rpc::{FrameReceiver, FrameSender, from_frame, to_frame};
use sagedb_types::ids::{Index, NodeId, Vote};
use tokio::sync::mpsc;

use crate::metrics::Counter;
use crate::raft::adapter::convert;
use crate::raft::adapter::state_machine::{Raft, SnapshotData, on_disk};
use crate::raft::replication::rollbacks::RollbackGuard;
use crate::store::disk::OpenFile;
use crate::store::snapshot::{ReceivedSnapshot, SnapshotFile, Snapshots};
use crate::store::threads::on_thread;

/// The slowest speed at which a follower reads and applies a received snapshot, in bytes per
/// second.
const INSTALL_BYTES_PER_SECOND_MIN: u64 = 4 * 1024 * 1024;

/// The most chunks that wait for the disk.
const CHUNKS_QUEUED_MAX: usize = 8;
/// How long the follower may take to install a snapshot, beside the time for its size.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The followers that the leader has sent a snapshot. Until such a follower has caught up, it needs
/// the log after the snapshot. Without that log it would need another snapshot, again and again if
/// the group writes a lot. Clones share the record.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotSends {
    /// The followers that still need the log after their snapshot, and its last entry.
    needs_log: Arc<Mutex<SmallMap<NodeId, Index>>>,
    /// A follower has caught up when it lacks no more entries than this.
    lag_max: u64,
    /// The number of snapshots that the leader began to send.
    pub(crate) sent: Counter,
}

impl SnapshotSends {
    /// For a leader that keeps this many entries behind each snapshot.
    pub(crate) fn new(keep_log_entries: u64) -> Self {
        let lag_max = (keep_log_entries / 2).max(APPEND_ENTRIES_MAX as u64);
        Self { needs_log: Arc::default(), lag_max, sent: Counter::default() }
    }

    /// Whether any follower has not installed its snapshot yet, or is far behind the leader's entry
    /// `applied`. `matched` returns the last entry that a follower has.
    pub(crate) fn need_log(&self, applied: Index, matched: impl Fn(NodeId) -> Index) -> bool {
        let mut needs_log = self.needs_log.lock();
        let recent = applied.saturating_sub(self.lag_max);
        needs_log.retain(|follower, snapshot| matched(*follower) < recent.max(*snapshot));
        !needs_log.is_empty()
    }

    /// Records that the leader sends `follower` a snapshot that ends with entry `last`.
    pub(crate) fn begin(&self, follower: NodeId, last: Index) {
        self.sent.inc();
        self.needs_log.lock().insert(follower, last);
    }

    /// Records that the leader has completed a snapshot that ends with entry `last`. The log before
    /// it may be purged, so a follower that receives an older snapshot may need this one, too.
    pub(crate) fn supersede(&self, last: Index) {
        for snapshot in self.needs_log.lock().values_mut() {
            *snapshot = last.max(*snapshot);
        }
    }

    /// Stops retaining the log for any follower, because it has become too long.
    pub(crate) fn stop_retaining(&self) {
        self.needs_log.lock().clear();
    }
}

/// Sends `snapshot` and waits until it is installed. Returns the follower's vote.
pub(crate) async fn send(
    vote: Vote,
    snapshot: &SnapshotFile,
    file: OpenFile,
    sender: FrameSender,
    mut receiver: FrameReceiver,
    stall: Duration,
) -> io::Result<Vote> {
    // This future sends the file, and can end only with an error. Success is the follower's reply.
    let send_then_time_out = async {
        send_file(vote, snapshot, file, sender).await?;
        let install = Duration::from_secs(snapshot.bytes / INSTALL_BYTES_PER_SECOND_MIN);
        tokio::time::sleep(INSTALL_TIMEOUT + install).await;
        Err(io::ErrorKind::TimedOut.into())
    };

    let mut watchdog = receiver.watchdog(stall.max(STALL_TIMEOUT));
    let reply = tokio::select! {
        biased;
        reply = receiver.next() => reply?.ok_or(io::ErrorKind::UnexpectedEof)?,
        failed = send_then_time_out => return failed,
        error = watchdog.expired() => return Err(error),
    };
    from_frame::<SnapshotReply>(&reply)?.map_err(io::Error::other)
}

async fn send_file(
    vote: Vote,
    snapshot: &SnapshotFile,
    file: OpenFile,
    mut sender: FrameSender,
) -> io::Result<()> {
    let header = SnapshotHeader {
        vote,
        last: snapshot.last,
        membership: StoredMembership::clone(&snapshot.membership),
        bytes: snapshot.bytes,
    };
    sender.send(to_frame(&header)).await?;

    let mut offset = 0;
    while offset < snapshot.bytes {
        let size = (snapshot.bytes - offset).min(SNAPSHOT_CHUNK_BYTES as u64);
        let mut chunk = vec![0; usize::try_from(size).unwrap_or(SNAPSHOT_CHUNK_BYTES)];
        let file = Arc::clone(&file);
        let read = move || file.read_exact_at(&mut chunk, offset).map(|()| chunk);
        let chunk = on_thread(read).await??;
        sender.send(Bytes::from(chunk)).await?;
        offset += size;
    }
    sender.finish().await
}

/// Receives snapshots for one replica, one at a time.
#[derive(Debug)]
pub(crate) struct SnapshotReceiver {
    snapshots: Snapshots,
    rollbacks: Arc<RollbackGuard>,
    /// Held while a snapshot is received.
    receiving: tokio::sync::Mutex<()>,
    /// How long the leader may send nothing.
    timeout: Duration,
    /// The number of snapshots that were installed.
    pub(crate) installed: Counter,
}

impl SnapshotReceiver {
    pub(crate) fn new(
        snapshots: Snapshots,
        rollbacks: Arc<RollbackGuard>,
        stall: Duration,
    ) -> Self {
        let timeout = stall.max(STALL_TIMEOUT);
        let receiving = tokio::sync::Mutex::default();
        let installed = Counter::default();
        Self { snapshots, rollbacks, receiving, timeout, installed }
    }

    /// Whether a snapshot is being received or installed.
    pub(crate) fn is_busy(&self) -> bool {
        self.receiving.try_lock().is_err()
    }

    /// Serves one stream: receives a file, has Raft install it, and replies.
    pub(crate) async fn receive(
        &self,
        raft: &Raft,
        mut sender: FrameSender,
        mut receiver: FrameReceiver,
    ) -> io::Result<()> {
        let _working = receiver.working();
        let reply: SnapshotReply = match self.receiving.try_lock() {
            Ok(_receiving) => {
                self.install(raft, &mut receiver).await.map_err(|error| error.to_string())
            }
            Err(_) => Err("another snapshot is being received".into()),
        };

        if let Err(reason) = &reply {
            tracing::warn!(%reason, "a snapshot from the leader was not installed");
        }
        sender.send(to_frame(&reply)).await?;
        sender.finish().await
    }

    async fn install(&self, raft: &Raft, receiver: &mut FrameReceiver) -> io::Result<Vote> {
        let first = self.next(receiver).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
        let header = from_frame::<SnapshotHeader>(&first)?;
        let checked = self.rollbacks.check_leader(header.vote, header.last.into_iter());
        checked.map_err(io::Error::other)?;

        tracing::info!(last = ?header.last, bytes = header.bytes, "receiving a snapshot");
        let file = self.receive_file(&header, receiver).await?;

        let meta = convert::snapshot_meta(header.last.as_ref(), &header.membership)?;
        let snapshot = SnapshotData::Received(Box::new(file));
        let vote = convert::raft_vote(&header.vote);
        let installed = raft.install_full_snapshot(vote, RaftSnapshot { meta, snapshot }).await;
        let installed = installed.map_err(io::Error::other)?;

        tracing::info!(last = ?header.last, "installed a snapshot");
        self.installed.inc();
        Ok(convert::vote(&installed.vote))
    }

    /// Receives the file and checks it.
    async fn receive_file(
        &self,
        header: &SnapshotHeader,
        receiver: &mut FrameReceiver,
    ) -> io::Result<ReceivedSnapshot> {
        // Another task writes the chunks, so that the network and the disk work at the same time.
        let (chunks, queue) = mpsc::channel(CHUNKS_QUEUED_MAX);
        let writing = runtime::spawn(write(self.snapshots.clone(), header.bytes, queue));
        while let Some(chunk) = self.next(receiver).await? {
            if chunks.send(chunk).await.is_err() {
                break; // Writing has failed; the task returns the reason.
            }
        }

        // Closing the queue tells that task that the file has ended.
        drop(chunks);
        let file = writing.await.map_err(io::Error::other)??;
        if file.header.last != header.last || *file.header.membership != header.membership {
            return Err(io::Error::other("the snapshot is not the one that was announced"));
        }
        Ok(file)
    }

    async fn next(&self, receiver: &mut FrameReceiver) -> io::Result<Option<Bytes>> {
        receiver.next_within(self.timeout).await
    }
}

async fn write(
    snapshots: Snapshots,
    bytes: u64,
    mut chunks: mpsc::Receiver<Bytes>,
) -> io::Result<ReceivedSnapshot> {
    let mut incoming = on_disk(move || snapshots.receive(bytes)).await?;
    while let Some(chunk) = chunks.recv().await {
        incoming = on_disk(move || incoming.write(&chunk).map(|()| incoming)).await?;
    }
    on_disk(move || incoming.finish()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_needs_the_log_after_its_snapshot_until_it_has_caught_up() {
        let sends = SnapshotSends::new(0);
        let far = 100 + APPEND_ENTRIES_MAX as u64;
        assert!(!sends.need_log(far, |_| 0), "no snapshot was sent");
        sends.begin(NodeId(2), 100);
        assert!(sends.need_log(101, |_| 99), "it lacks few entries, but they are purged");
        assert!(sends.need_log(far + 1, |_| 100));
        assert!(!sends.need_log(far, |_| 100));
        assert!(!sends.need_log(2 * far, |_| 100), "it has caught up once");
        sends.begin(NodeId(3), 100);
        sends.stop_retaining();
        assert!(!sends.need_log(far, |_| 0));
    }

    #[test]
    fn a_follower_has_not_caught_up_with_a_superseded_snapshot() {
        let sends = SnapshotSends::new(0);
        sends.begin(NodeId(2), 37);
        sends.supersede(41);
        assert!(sends.need_log(252, |_| 37), "it lacks few entries, but some are purged");
        assert!(!sends.need_log(252, |_| 41));
    }
}
