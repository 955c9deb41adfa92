//! The histories in the data directories of stopped replicas.
//!
//! A whole log counts, because uncommitted entries look like the last acknowledged ones.

use std::cmp::Reverse;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use sagedb_base::small::{self, SmallMap};
use sagedb_types::ids::{GroupId, Index, LogId};

use crate::offline::history::{GroupHistory, LogChunk, Progress};
use crate::offline::salvage;
use crate::store::datadir::check::{CheckReport, check};
use crate::store::datadir::{self, repair};
use crate::store::disk::Real;
use crate::store::snapshot;
use crate::store::state::State;
use crate::store::wal::ReadLog;

/// The usable data of a replica.
pub(crate) struct StoppedReplica {
    report: CheckReport,
    log: ReadLog,
    /// The intact part of a corrupt snapshot.
    salvaged: Option<State>,
    /// The entry after the snapshot; 0 if the log replaces it.
    next: Index,
    /// Keeps a server from starting on it.
    _lock: Option<File>,
}

/// The best replica of each group in these directories of nodes or replicas: the one that would win
/// an election (Raft thesis §3.6.1). A replica that has lost data counts only with
/// `allows_partial`, and only if its group has no other. Skipped ones get a warning.
///
/// # Errors
/// If a directory is in use, or has no replica.
pub(crate) fn open(
    directories: &[PathBuf],
    allows_partial: bool,
) -> anyhow::Result<SmallMap<GroupId, StoppedReplica>> {
    let mut found = Vec::new();
    for directory in directories {
        for path in replicas_in(directory).with_context(|| directory.display().to_string())? {
            found.push((check(&path)?, datadir::lock_if_unused(&path)?));
        }
    }
    small::sort_by_key(&mut found, |(report, _)| {
        Reverse((is_complete(report), last_entry(report)))
    });

    let mut best = SmallMap::new();
    for (report, lock) in found {
        let dir = report.dir.display().to_string();
        let is_needed = |group: &GroupId| !best.contains_key(group);
        let Some(group) = report.group.filter(is_needed) else {
            if !report.ok {
                tracing::warn!("skipping {dir}: {}", report.problems.join("; "));
            }
            continue;
        };

        match StoppedReplica::open(report, lock, allows_partial) {
            Ok(replica) if replica.log.run_at(replica.next).end == 0 => {}
            Ok(replica) => drop(best.insert(group, replica)),
            Err(error) => tracing::warn!("skipping {dir}: {error:#}"),
        }
    }

    ensure!(!best.is_empty(), "no replica has intact data; see sage check");
    Ok(best)
}

fn is_complete(report: &CheckReport) -> bool {
    report.ok || report.is_lossless()
}

fn last_entry(report: &CheckReport) -> Option<LogId> {
    let in_log = if report.is_lossless() { report.last_readable } else { report.log.last };
    in_log.max(report.intact_snapshot())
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
    fn open(report: CheckReport, lock: Option<File>, allows_partial: bool) -> anyhow::Result<Self> {
        if !is_complete(&report) {
            let problems = report.problems.join("; ");
            let keep = report.loss.as_ref().and_then(|loss| loss.keep);
            ensure!(keep.is_some() || report.needs_salvage(), "{problems}");
            ensure!(allows_partial, "{problems}; --allow-partial saves what is intact");
        }

        let log = repair::read_log(&report)?;
        let mut next = report.intact_snapshot().map_or(0, |last| last.index + 1);
        let mut salvaged = None;
        if report.needs_salvage() {
            let state = salvage::snapshot(&report, &log);
            let state = state.context("the corrupt snapshot can't be salvaged")?;
            next = state.next_index();
            salvaged = Some(state);
        }
        Ok(Self { report, log, salvaged, next, _lock: lock })
    }

    /// The first entry that is lost, if the log may have had it.
    pub(crate) fn first_lost(&self) -> Option<Index> {
        let end = self.log.run_at(self.next).end;
        let known_last = self.report.loss.as_ref()?.known_last;
        (known_last >= Some(end) || !self.log.readable.has_end).then_some(end)
    }
}

impl GroupHistory for StoppedReplica {
    const IS_COMMITTED: bool = false;

    fn name(&self) -> String {
        self.report.group_name()
    }

    fn header(&self) -> anyhow::Result<State> {
        match (&self.salvaged, self.report.snapshots.last()) {
            (Some(salvaged), _) => Ok(salvaged.clone()),
            (None, Some(newest)) if newest.ok => {
                Ok(snapshot::header(&Real, &newest.file)?.to_state())
            }
            (None, _) => Ok(State::default()),
        }
    }

    fn snapshot(&self, progress: Progress<'_>) -> anyhow::Result<State> {
        progress(format_args!("{}: reading the snapshot", self.name()));
        let mut state = match &self.salvaged {
            Some(salvaged) => salvaged.clone(),
            None => repair::read_snapshot(&self.report)?,
        };
        if self.first_lost().is_some() {
            repair::keep_newest_users(&mut state, &self.log);
        }
        Ok(state)
    }

    fn log(&self) -> impl Iterator<Item = anyhow::Result<LogChunk>> {
        let name = self.report.dir.display().to_string();
        let run = self.log.run_at(self.next);
        self.log.entries(self.next..run.end).map(move |entries| {
            // A snapshot from a newer leader replaces entries that may not be purged yet.
            let mut entries = entries?;
            entries.retain(|entry| Some(entry.id) > self.report.intact_snapshot());
            Ok(LogChunk { name: name.clone(), entries, ..LogChunk::default() })
        })
    }
}
