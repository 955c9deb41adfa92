//! Continues without corrupt data, for a replica that is the only member of its group. A member of
//! a larger group gets its data from the others instead.
//!
//! **If nothing is lost,** as when the snapshot covers the corrupt entries, a start repairs the
//! data by itself. The readable entries are copied to a new log, because the archive may lack them.
//!
//! **Otherwise** the operator must name the last entry to keep, and so accepts the loss that
//! `sage check` has shown. The state as of that entry becomes a new snapshot.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use sagedb_protocol::backup::version_base;
use sagedb_protocol::command::{Action, Batch, BatchId, Commit, RaftCommand};
use sagedb_protocol::log::{Entry, Payload};
use sagedb_types::clock::{Clock, SystemClock};
use sagedb_types::ids::{Index, LogId, NodeId};

use crate::store::apply::apply;
use crate::store::datadir::check::{CheckError, CheckReport, LogReport};
use crate::store::datadir::new_data::{self, NewData};
use crate::store::datadir::{DataDir, DataDirError};
use crate::store::disk::Real;
use crate::store::snapshot::Snapshots;
use crate::store::state::State;
use crate::store::wal::ReadLog;

/// Why a data directory was not repaired.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RepairError {
    /// The directory can't be read.
    #[error(transparent)]
    Check(#[from] CheckError),
    /// There is nothing to repair.
    #[error("{0} is not corrupt; there is nothing to repair")]
    Whole(PathBuf),
    /// The replica is not alone, nothing is left, or the operator has accepted another loss.
    #[error("{problem}; {cure}")]
    Refused {
        /// What is wrong with the data.
        problem: String,
        /// What the operator can do.
        cure: String,
    },
    /// The log has changed since it was checked.
    #[error("two reads of the log in {0} differ; is the disk failing?")]
    Unstable(PathBuf),
    /// The repaired data can't be written.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl RepairError {
    fn refused(report: &CheckReport) -> Self {
        Self::Refused { problem: report.problems.join("; "), cure: report.cure() }
    }
}

impl From<DataDirError> for RepairError {
    fn from(error: DataDirError) -> Self {
        Self::Check(error.into())
    }
}

/// Repairs the data directory of `report`, and loses every entry after `lose_after`. Returns where
/// the corrupt data is now. Blocks.
pub(crate) async fn repair(
    report: &CheckReport,
    lose_after: Index,
) -> Result<PathBuf, RepairError> {
    let node = accepted(report, lose_after)?;

    // An earlier replacement of the data may have been interrupted. Complete that one first.
    let _locked = DataDir::open(&report.dir)?;
    new_data::put_in_place(&report.dir)?;

    let log = read_log(report)?;
    let new = NewData::create(&report.dir, node)?;
    let last = if report.is_lossless() {
        copy_log(report, &log, &new).await?
    } else {
        write_snapshot(report, &log, &new, node).await?
    };

    let last = last.ok_or_else(|| RepairError::Unstable(report.dir.clone()))?;
    Ok(new.commit(last, report.log.vote).await?)
}

/// Copies the run of entries that continues the snapshot. Returns the last entry of both.
async fn copy_log(
    report: &CheckReport,
    log: &ReadLog,
    new: &NewData,
) -> Result<Option<LogId>, RepairError> {
    // Without an intact snapshot, the run begins with the first entry of the group.
    let snapshot = report.intact_snapshot();
    if snapshot.is_none() {
        new.replace_snapshots().map_err(CheckError::from)?;
    }

    let run = log.run_at(snapshot.map_or(0, |last| last.index + 1));
    let mut first = None;
    for entries in log.entries(run.clone()) {
        let entries = entries?;
        first = first.or(entries.first().map(|entry| entry.id));
        new.wal.until_capacity().await;
        // A failed write fails all later calls, too.
        new.wal.append(entries, Box::new(drop))?;
    }

    // A purge needs the id of an entry. If that before the run is lost, the first one goes, too.
    if run.start > 0 {
        let mut known = [snapshot, report.log.purged].into_iter().flatten();
        if let Some(purged) = known.find(|id| id.index + 1 == run.start).or(first) {
            new.wal.purge(purged).await?;
        }
    }
    Ok(new.wal.last())
}

/// Writes the state at the end of the usable entries as a snapshot, and begins the log after it.
/// Returns the last entry.
async fn write_snapshot(
    report: &CheckReport,
    log: &ReadLog,
    new: &NewData,
    node: NodeId,
) -> Result<Option<LogId>, RepairError> {
    let mut state = read_snapshot(report)?;
    let next = state.next_index();
    for entries in log.entries(next..log.run_at(next).end) {
        for entry in entries? {
            apply(&mut state, &entry);
        }
    }
    keep_newest_users(&mut state, log);

    let written = new.replace_snapshots().and_then(|snapshots| snapshots.write(&state));
    written.map_err(CheckError::from)?;
    let Some(last) = state.applied else { return Ok(None) };
    new.wal.purge(last).await?;

    // The lost entries have used the next indexes, so this one needs a term of its own.
    let term = report.log.vote.map_or(0, |vote| vote.term).max(last.term) + 1;
    let id = LogId { term, leader: node, index: last.index + 1 };
    new.wal.append(vec![raise_versions(&state, id)], Box::new(drop))?;
    Ok(Some(id))
}

/// The entry after `state` that gives new writes higher versions than the lost ones had.
fn raise_versions(state: &State, id: LogId) -> Entry {
    let floor = version_base(SystemClock.now_ms(), state.highest_version());
    let action =
        Action::Commit(Arc::new(Commit { version_floor: Some(floor), ..Commit::default() }));
    let commands = vec![RaftCommand { ts: state.clock, offset_ms: 0, action }];
    let batch = Batch { id: BatchId(floor), parent: state.head, index: id.index, commands };
    Entry { id, payload: Payload::Batch(batch) }
}

/// Takes the users from entries that are lost, but can be read. Otherwise, a password that was set
/// there would be gone, and a user who was deleted would be back.
pub(crate) fn keep_newest_users(state: &mut State, log: &ReadLog) {
    if log.readable.users.version > state.users.version {
        state.users.clone_from(&log.readable.users);
    }
}

/// Returns the identity of the replica, if the operator has accepted the loss of every entry after
/// `lose_after`.
fn accepted(report: &CheckReport, lose_after: Index) -> Result<NodeId, RepairError> {
    if report.ok {
        return Err(RepairError::Whole(report.dir.clone()));
    }

    let keep = report.loss.as_ref().and_then(|loss| loss.keep);
    match report.node {
        Some(node) if report.is_alone() && keep == Some(lose_after) => Ok(node),
        _ => Err(RepairError::refused(report)),
    }
}

/// The state in the newest snapshot, if that is intact. Removes unfinished snapshots.
pub(crate) fn read_snapshot(report: &CheckReport) -> Result<State, CheckError> {
    if !report.snapshots.last().is_some_and(|newest| newest.ok) {
        return Ok(State::default());
    }

    let snapshots = Snapshots::open(Arc::new(Real), &new_data::part(&report.dir, "snapshot"))?;
    let Some(newest) = snapshots.newest() else { return Ok(State::default()) };
    Ok(snapshots.read(&newest)?)
}

/// Reads the log again. Fails if the log differs from the report.
pub(crate) fn read_log(report: &CheckReport) -> Result<ReadLog, RepairError> {
    let log = ReadLog::new(Arc::new(Real), &new_data::part(&report.dir, "wal"));
    let log = log.map_err(CheckError::from)?;
    if LogReport::of(&log) != report.log {
        return Err(RepairError::Unstable(report.dir.clone()));
    }
    Ok(log)
}
