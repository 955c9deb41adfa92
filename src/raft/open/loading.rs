//! Reads a data directory, and decides whether a replica can start from it.
//!
//! The identity of a replica belongs to its disk. The metadata and every segment of the log contain
//! it, and one of them is enough. `store::datadir::parts` says when the parts don't fit together.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sagedb_types::host;
use sagedb_types::ids::NodeId;

use crate::raft::open::environment::ReplicaFiles;
use crate::store::datadir::meta::Meta;
use crate::store::datadir::parts::{DataDirParts, PartsError};
use crate::store::datadir::time_file::TimeFile;
use crate::store::datadir::{self, DataDir, DataDirError, new_data};
use crate::store::disk::Disk;
use crate::store::snapshot::{SnapshotError, Snapshots};
use crate::store::state::State;
use crate::store::threads::on_thread;
use crate::store::wal::{ReadLog, Wal, WalError, Why};

/// Why a replica can't be opened.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OpenError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error("metadata: {0}")]
    Meta(io::Error),
    #[error("log: {0}")]
    Wal(#[from] WalError),
    #[error("snapshot: {0}")]
    Snapshot(#[from] SnapshotError),
    /// The files of the directory are inconsistent.
    #[error("{path}: {cause}")]
    Parts { path: PathBuf, cause: PartsError },
    /// A majority has found the replica's state to be wrong: see `raft::tasks::comparison`.
    #[error("{path} was quarantined: {reason}")]
    Quarantined { path: PathBuf, reason: String },
    /// The replica belongs to another URL. Two processes with one identity could elect two leaders
    /// in one term.
    #[error(
        "{path} holds the replica of {old}, not of {new}: if that replica has moved here, start it \
         with --moved; if this is a copy, restore its keys instead (sage backup --data, sage \
         restore); otherwise correct --data, --advertise or --port"
    )]
    Elsewhere {
        path: PathBuf,
        /// The URL that the log has for the replica.
        old: String,
        /// The URL at which it was started.
        new: String,
    },
    /// The replica has not moved: it runs at its old URL.
    #[error(
        "{path} is a copy: its replica {node} still serves at {old}; stop it before it moves, or \
         restore a backup instead (sage backup, sage restore)"
    )]
    Copy { path: PathBuf, node: NodeId, old: String },
    #[error("{0}")]
    Internal(String),
}

impl OpenError {
    /// Whether the replica can rejoin its group without this data: it is lost or corrupt, or the
    /// state has diverged. Other errors need an operator: a disk that can't be read or written, or
    /// files of another version or node.
    pub(crate) fn is_corruption(&self) -> bool {
        match self {
            Self::Quarantined { .. } => true,
            Self::Parts { cause, .. } => !matches!(cause, PartsError::Mixed { .. }),
            Self::Wal(WalError::Corrupt { why, .. }) => !matches!(why, Why::Malformed(_)),
            Self::Snapshot(error) => matches!(error, SnapshotError::Corrupt { .. }),
            Self::Wal(_)
            | Self::DataDir(_)
            | Self::Meta(_)
            | Self::Elsewhere { .. }
            | Self::Copy { .. }
            | Self::Internal(_) => false,
        }
    }

    pub(crate) fn internal(error: impl std::fmt::Display) -> Self {
        Self::Internal(error.to_string())
    }
}

/// The content of a data directory.
pub(crate) struct Recovered {
    pub(crate) directory: Option<DataDir>,
    pub(crate) meta: Meta,
    pub(crate) node: NodeId,
    pub(crate) wal: Wal,
    pub(crate) snapshots: Snapshots,
    pub(crate) state: State,
    pub(crate) time: TimeFile,
}

/// Opens and checks everything in `path`.
pub(crate) async fn recover(path: PathBuf, files: ReplicaFiles) -> Result<Recovered, OpenError> {
    on_thread(move || open(&path, files)).await.map_err(OpenError::internal)?
}

fn open(path: &Path, files: ReplicaFiles) -> Result<Recovered, OpenError> {
    let ReplicaFiles { disk, meta, segment_bytes, meter } = files;

    // Lock the directory and read its metadata, unless a simulation provides the metadata.
    let (directory, disk, meta) = if let Some(meta) = meta {
        (None, disk, meta)
    } else {
        let directory = DataDir::open(path)?;
        new_data::put_in_place(path)?;
        // Check this before any data is read: setting aside a quarantined directory may have been
        // interrupted.
        if let Some(reason) = datadir::quarantined(path)? {
            return Err(OpenError::Quarantined { path: path.into(), reason });
        }
        let disk: Arc<dyn Disk> = Arc::new(directory.disk.clone());
        (Some(directory), disk, Meta::open(&path.join("meta")).map_err(OpenError::Meta)?)
    };
    let time = TimeFile::new(Arc::clone(&disk), path);

    // Reading the log takes memory for a while, which the map can use afterwards. The log is opened
    // for writing last, so that any other problem leaves it unchanged.
    let log = ReadLog::for_replay(Arc::clone(&disk), &path.join("wal"), &meter)?;
    let mut snapshots = Snapshots::open(disk, &path.join("snapshot"))?;
    snapshots.meter = meter;
    let newest = snapshots.newest();
    let state = match &newest {
        Some(newest) => snapshots.read(newest)?,
        None => State::default(),
    };

    // Check that the metadata, the log and the snapshot belong together.
    let parts = DataDirParts {
        identity: meta.identity(),
        log: &log,
        has_snapshot: newest.is_some(),
        applied: state.applied,
        group: state.group.as_ref().map(|(group, _)| *group),
    };
    if log.corruption.is_none() {
        parts.check().map_err(|cause| OpenError::Parts { path: path.into(), cause })?;
    }
    let group = parts.group();

    // The replica gets a new identity only if neither the metadata nor the log has one.
    let saved = parts.identity.node;
    let node = saved.or(log.node()).unwrap_or_else(|| NodeId(host::random().max(1)));
    let wal = log.open(node, segment_bytes)?;
    if saved.is_none() {
        meta.set_node(node).map_err(OpenError::Meta)?;
    }

    // The metadata may have been corrupted. The log and the snapshot contain the group, too.
    if let Some(group) = group
        && meta.identity().group != Some(group)
    {
        meta.set_group(group).map_err(OpenError::Meta)?;
    }

    Ok(Recovered { directory, meta, node, wal, snapshots, state, time })
}

#[cfg(test)]
mod tests {
    use sagedb_protocol::log::{Entry, Payload};
    use sagedb_types::ids::{GroupId, LogId, Vote};

    use super::*;
    use crate::store::datadir::check::check;

    #[tokio::test]
    async fn a_corrupt_snapshot_is_reported_first_and_leaves_the_log_unchanged() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let data = dir.path().join("data");
        let open = async || recover(data.clone(), ReplicaFiles::real()).await;
        let recovered = open().await.expect("a new directory");
        recovered.meta.set_group(GroupId(7)).expect("the metadata takes a shard");
        let applied = Some(LogId { term: 1, leader: recovered.node, index: 3 });
        let state = State { applied, ..State::default() };
        let snapshot = recovered.snapshots.write(&state).expect("a snapshot is written").path;
        for term in 1..4 {
            let vote = Vote { term, node: recovered.node, committed: true };
            recovered.wal.save_vote(vote).await.expect("the log takes it");
        }
        recovered.wal.close().await.expect("the log closes");
        drop(recovered);
        let flip = |path: &Path, at: usize| {
            let mut bytes = std::fs::read(path).expect("it is there");
            bytes[at] ^= 4;
            std::fs::write(path, bytes).expect("it can be written");
        };
        // Corruption beyond the headers, which are read first.
        let batch = 4096 + 20;
        let footer = std::fs::read(&snapshot).expect("it is there").len() - 1;
        // A file that a successful start removes.
        let leftover = data.join("wal").join("7.tmp");
        std::fs::write(&leftover, "unfinished").expect("it can be written");
        flip(&snapshot, footer);
        let refused = open().await.err();
        assert!(matches!(refused, Some(OpenError::Snapshot(_))), "{refused:?}");
        assert!(leftover.exists(), "a failed start changes nothing");

        let log = data.join("wal").join(format!("{:020}.log", 1));
        flip(&log, batch);
        let refused = open().await.err();
        assert!(matches!(refused, Some(OpenError::Snapshot(_))), "{refused:?}");
        flip(&snapshot, footer);
        let refused = open().await.err();
        assert!(matches!(refused, Some(OpenError::Wal(_))), "{refused:?}");
        flip(&log, batch);
        open().await.expect("all is well").wal.close().await.expect("the log closes");
        assert!(!leftover.exists());
    }

    /// For any flipped bit, `sage check` reports a problem if and only if a replica refuses to
    /// start.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    #[ignore = "slow"]
    async fn a_check_finds_the_corruption_that_prevents_a_start() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let data = dir.path().join("data");
        let open = |data: PathBuf| recover(data, ReplicaFiles::real());
        let recovered = open(data.clone()).await.expect("a new directory");
        recovered.meta.set_group(GroupId(7)).expect("the metadata takes a shard");
        let id = |index| LogId { term: 1, leader: recovered.node, index };
        for index in 0..6 {
            let entry = Entry { id: id(index), payload: Payload::Blank };
            recovered.wal.append(vec![entry], Box::new(drop)).expect("the log takes it");
            // One batch each.
            recovered.wal.save_committed(Some(id(index))).expect("the log takes it");
            let vote = Vote { term: 1, node: recovered.node, committed: true };
            recovered.wal.save_vote(vote).await.expect("the log takes it");
        }
        let state = State { applied: Some(id(3)), ..State::default() };
        recovered.snapshots.write(&state).expect("a snapshot is written");
        recovered.wal.close().await.expect("the log closes");
        drop(recovered);

        let wal = data.join("wal").join(format!("{:020}.log", 1));
        let snapshot = data.join("snapshot").join(format!("{:020}-1.snap", 3));
        let [log_bytes, snapshot_bytes] =
            [&wal, &snapshot].map(|path| std::fs::read(path).expect("it is there"));
        let places = (0..64).step_by(5).chain((4096..4096 + 900).step_by(23));
        let places = places.map(|at| (&wal, &log_bytes, at));
        let all = places.chain(
            (0..snapshot_bytes.len()).step_by(11).map(|at| (&snapshot, &snapshot_bytes, at)),
        );
        let mut corrupt = 0;
        let mut whole = 0;
        for (path, bytes, at) in all {
            let mut flipped = bytes.clone();
            flipped[at] ^= 4;
            std::fs::write(path, &flipped).expect("it can be written");
            let report = check(&data).expect("it can be checked");
            let opened = open(data.clone()).await;
            let why = opened.as_ref().err().map(ToString::to_string);
            assert_eq!(report.ok, opened.is_ok(), "byte {at} of {path:?}: {why:?}, {report:?}");
            match opened {
                Ok(recovered) => {
                    whole += 1;
                    recovered.wal.close().await.expect("the log closes");
                }
                Err(error) => {
                    corrupt += 1;
                    assert_eq!(error.is_corruption(), report.loss.is_some(), "{error}: {report:?}");
                }
            }
            std::fs::write(path, bytes).expect("it can be written");
        }
        assert!(corrupt > 20 && whole > 5, "{corrupt} corrupt, {whole} whole");
    }
}
