//! Continues without corrupt data, for a replica that is the only member of its group.
//!
//! The operator must name the last entry to keep, and so accepts the loss that `sage check` has
//! shown. A member of a larger group gets its data from the others instead.
//!
//! The newest snapshot and the readable part of the log become a new snapshot, which replaces the
//! corrupt data atomically.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sagedb_types::ids::{Index, NodeId};

use crate::store::apply::apply;
use crate::store::datadir::check::{CheckError, CheckReport, LogReport, check};
use crate::store::datadir::{DataDir, DataDirError, new_data};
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

/// Repairs the data directory `dir` and loses every entry after `lose_after`. Returns where the
/// corrupt data is now.
pub(crate) async fn repair(dir: &Path, lose_after: Index) -> Result<PathBuf, RepairError> {
    let report = check(dir)?;
    let node = accepted(&report, lose_after)?;

    // An earlier replacement of the data may have been interrupted. Complete that one first.
    let _locked = DataDir::open(dir)?;
    new_data::put_in_place(dir)?;

    // Rebuild the state as of the last entry to keep.
    let mut state = read_snapshot(&report)?;
    for (entry, _) in read_log(&report)?.view().cached(state.next_index()..lose_after + 1) {
        apply(&mut state, entry);
    }

    Ok(new_data::write(dir, node, report.group, report.log.vote, &state).await?)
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

/// Reads the log again, with all its entries in memory. Fails if the log differs from the report.
pub(crate) fn read_log(report: &CheckReport) -> Result<ReadLog, RepairError> {
    let log = ReadLog::with_cache(Arc::new(Real), &new_data::part(&report.dir, "wal"), usize::MAX);
    let log = log.map_err(CheckError::from)?;
    if LogReport::of(&log) != report.log {
        return Err(RepairError::Unstable(report.dir.clone()));
    }
    Ok(log)
}
