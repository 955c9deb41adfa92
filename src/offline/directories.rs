//! The histories in the data directories of stopped replicas.
//!
//! A whole log counts, because uncommitted entries look like the last acknowledged ones.

use std::fs::{self, File};
use std::iter;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use sagedb_base::small::SmallMap;
use sagedb_types::ids::{GroupId, LogId};

use crate::offline::history::{GroupHistory, LogChunk, Progress};
use crate::store::datadir::check::{CheckReport, check};
use crate::store::datadir::{self, repair};
use crate::store::snapshot::read_header;
use crate::store::state::State;

/// The intact data of a replica.
pub(crate) struct StoppedReplica {
    report: CheckReport,
    /// Keeps a server from starting on it.
    _lock: Option<File>,
}

/// The best replica of each group in these directories of nodes or replicas: the one that would win
/// an election (Raft thesis §3.6.1). Corrupt ones are skipped with a warning.
///
/// # Errors
/// If a directory is in use, or has no replica.
pub(crate) fn open(directories: &[PathBuf]) -> anyhow::Result<SmallMap<GroupId, StoppedReplica>> {
    let mut best: SmallMap<GroupId, StoppedReplica> = SmallMap::new();
    for directory in directories {
        for path in replicas_in(directory).with_context(|| directory.display().to_string())? {
            let replica =
                StoppedReplica { report: check(&path)?, _lock: datadir::lock_if_unused(&path)? };
            if !replica.report.ok {
                tracing::warn!(
                    "skipping {}: {}",
                    path.display(),
                    replica.report.problems.join("; ")
                );
            } else if let Some(group) = replica.report.group
                && replica.last() > best.get(&group).and_then(StoppedReplica::last)
            {
                best.insert(group, replica);
            }
        }
    }

    ensure!(!best.is_empty(), "no replica has intact data; see sage check");
    Ok(best)
}

fn replicas_in(directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let is_replica = |path: &Path| path.join("wal").is_dir() || path.join("snapshot").is_dir();
    if is_replica(directory) {
        return Ok(vec![directory.to_owned()]);
    }

    let children = fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path()));
    let mut replicas = children.collect::<Result<Vec<_>, _>>()?;
    replicas.retain(|path| is_replica(path));
    ensure!(!replicas.is_empty(), "it is neither the data directory of a node nor of a replica");
    Ok(replicas)
}

impl StoppedReplica {
    fn last(&self) -> Option<LogId> {
        self.report.log.last.max(self.snapshot_id())
    }

    fn snapshot_id(&self) -> Option<LogId> {
        self.report.snapshots.last()?.last
    }
}

impl GroupHistory for StoppedReplica {
    const IS_COMMITTED: bool = false;

    fn name(&self) -> String {
        self.report.name.clone().unwrap_or_default()
    }

    fn header(&self) -> anyhow::Result<State> {
        let Some(newest) = self.report.snapshots.last() else { return Ok(State::default()) };
        let file = File::open(&newest.file)?;
        Ok(read_header(&file, file.metadata()?.len())?.to_state())
    }

    fn snapshot(&self, progress: Progress<'_>) -> anyhow::Result<State> {
        progress(format_args!("{}: reading the snapshot", self.name()));
        Ok(repair::read_snapshot(&self.report)?)
    }

    fn log(&self) -> impl Iterator<Item = anyhow::Result<LogChunk>> {
        iter::once_with(|| {
            let log = repair::read_log(&self.report)?;
            let entries = log.view().cached(log.view().span()).map(|(entry, _)| entry);
            // A snapshot from a newer leader replaces entries that may not be purged yet.
            let entries =
                entries.filter(|entry| Some(entry.id) > self.snapshot_id()).cloned().collect();
            Ok(LogChunk {
                name: self.report.dir.display().to_string(),
                entries,
                ..LogChunk::default()
            })
        })
    }
}
