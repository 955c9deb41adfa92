//! Checks a data directory without starting a replica: reads every byte of the log and the
//! snapshots, and changes nothing.
//!
//! A problem is a finding that prevents a replica from starting. For a group of one member, the
//! report also says what `sage repair` would lose.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sagedb_types::ids::{GroupId, Index, LogId, NodeId, Vote};
use serde::Serialize;

use crate::store::datadir::meta::{Meta, StoredIdentity};
use crate::store::datadir::parts::{DataDirParts, PartsError};
use crate::store::datadir::{self, DataDirError, marker, new_data};
use crate::store::disk::Real;
use crate::store::snapshot::{self, Inspected, SnapshotError};
use crate::store::wal::{ReadLog, WalError, Why};

/// Why a data directory can't be checked.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckError {
    /// The directory can't be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The directory is not one of a replica.
    #[error(
        "{0} holds no data of a replica: neither wal/ nor snapshot/ nor meta/; a node has a \
         directory for each of its shards, such as {0}/shard-1"
    )]
    Empty(PathBuf),
    /// The disk failed.
    #[error("log: {0}")]
    Wal(#[from] WalError),
    /// The disk failed.
    #[error("snapshot: {0}")]
    Snapshot(#[from] SnapshotError),
}

/// The content of a data directory, and whether a replica can start on it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct CheckReport {
    /// Whether a replica can start.
    pub(crate) ok: bool,
    /// The data directory.
    pub(crate) dir: PathBuf,
    /// The replica's identity.
    pub(crate) node: Option<NodeId>,
    /// The replica's group.
    pub(crate) group: Option<GroupId>,
    /// The name of the group.
    pub(crate) name: Option<String>,
    /// The URLs of the group's members.
    pub(crate) members: Vec<String>,
    pub(crate) log: LogReport,
    /// The snapshots, the newest last.
    pub(crate) snapshots: Vec<SnapshotReport>,
    /// Why a replica can't start.
    pub(crate) problems: Vec<String>,
    /// Harmless findings.
    pub(crate) notes: Vec<String>,
    /// What a repair would lose, if it is possible.
    pub(crate) loss: Option<RepairLoss>,
    /// Whether a copy of a running server's directory can have these problems.
    #[serde(skip)]
    may_be_copy: bool,
    /// The last entry that can be read, even after the corruption.
    #[serde(skip)]
    pub(crate) last_readable: Option<LogId>,
}

/// The content of a log, up to the corruption if there is any.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct LogReport {
    /// The number of segments.
    pub(crate) segments: usize,
    /// The size of the segments, in bytes.
    pub(crate) bytes: u64,
    /// The index of the first entry.
    pub(crate) first: Option<Index>,
    /// The last entry, purged or not.
    pub(crate) last: Option<LogId>,
    /// The last purged entry.
    pub(crate) purged: Option<LogId>,
    /// The last commit position saved.
    pub(crate) committed: Option<LogId>,
    /// The last vote.
    pub(crate) vote: Option<Vote>,
}

/// A snapshot file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct SnapshotReport {
    pub(crate) file: PathBuf,
    /// Whether the file is intact.
    pub(crate) ok: bool,
    /// The last entry in it.
    pub(crate) last: Option<LogId>,
    /// The number of keys.
    pub(crate) keys: u64,
    /// The size of all keys and values, in bytes.
    pub(crate) bytes: u64,
}

/// What a repair would lose.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
pub(crate) struct RepairLoss {
    /// The last entry that can be kept. `None` if nothing can be repaired.
    pub(crate) keep: Option<Index>,
    /// The last entry that is known to have existed.
    pub(crate) known_last: Option<Index>,
    /// Entries that can be read but not used, because earlier ones are lost.
    pub(crate) readable: Vec<Range<Index>>,
    /// Whether a repair provably keeps every entry.
    pub(crate) lossless: bool,
}

/// Checks everything in `dir`. Refuses a directory that a process uses.
pub(crate) fn check(dir: &Path) -> Result<CheckReport, CheckError> {
    let _lock = datadir::lock_if_unused(dir)?;
    let wal = new_data::part(dir, "wal");
    let snapshots = new_data::part(dir, "snapshot");
    let meta = new_data::part(dir, "meta");
    if !wal.is_dir() && !snapshots.is_dir() && !meta.is_dir() {
        return Err(CheckError::Empty(dir.into()));
    }

    // Read the metadata, the snapshots and the log.
    let mut problems = Vec::new();
    let mut notes = Vec::new();
    let identity = Meta::peek(&meta).unwrap_or_else(|error| {
        notes.push(format!("the metadata is corrupt, and a start restores it: {error}"));
        StoredIdentity::default()
    });
    let mut snapshots = snapshot::inspect(&Real, &snapshots)?;
    let reports = snapshots.iter().map(SnapshotReport::of).collect();
    let log = ReadLog::new(Arc::new(Real), &wal)?;

    // A replica would start from the newest snapshot only. A corrupt one may have an intact header.
    let has_snapshot = !snapshots.is_empty();
    let (newest, inspected) = snapshots.pop().unzip();
    let header = newest.as_ref().and_then(|file| snapshot::header(&Real, file).ok());
    let header = header.as_ref();
    let snapshot_error = inspected.and_then(Result::err);
    let parts = DataDirParts {
        identity,
        log: &log,
        has_snapshot,
        applied: header.and_then(|header| header.last).filter(|_| snapshot_error.is_none()),
        group: header.and_then(|header| header.group.as_ref()).map(|(group, _)| *group),
    };

    // Find the problems. A repair helps with corrupt or missing data, but not with data of another
    // version or another replica, or with quarantined data.
    let mut repairable = true;
    let mut may_be_copy = false;
    if let Some(error) = &snapshot_error {
        problems.push(format!("snapshot: {error}"));
        repairable &= matches!(error, SnapshotError::Corrupt { .. });
    }
    if let Some(error) = &log.corruption {
        problems.push(format!("log: {error}"));
        repairable &= matches!(error, WalError::Corrupt { .. });
        may_be_copy = matches!(error, WalError::Corrupt { why, .. } if why.may_be_copy());
    }
    if let Err(error) = parts.check() {
        let is_mixed = matches!(error, PartsError::Mixed { .. });
        repairable &= !is_mixed;
        if problems.is_empty() || is_mixed {
            may_be_copy = matches!(error, PartsError::SnapshotMissing { .. });
            problems.push(error.to_string());
        }
    }
    if let Some(reason) = datadir::quarantined(dir)? {
        problems.push(format!("its shard quarantined the data: {reason}"));
        repairable = false;
    }

    if log.is_torn() {
        let note = "a crash interrupted the write of the last batch; it was never acknowledged, \
                    and a start removes it";
        notes.push(note.into());
    }
    notes.extend(set_aside_names(dir).map(|name| format!("{name} holds corrupt data")));

    // The newest membership may be in the snapshot or in the log.
    let in_snapshot = header.map(|header| &*header.membership);
    let stored = in_snapshot.into_iter().chain(log.membership()).max_by_key(|stored| stored.id);
    let members = stored.map(|stored| stored.membership.urls.values().cloned().collect());
    let name = header.and_then(|header| header.group.as_ref()).or(log.group());

    let loss = if !problems.is_empty() && repairable {
        let named = newest.and_then(|file| snapshot::position_in_name(&file).flatten());
        Some(RepairLoss::of(&log, parts.applied, named.map(|(index, _)| index)))
    } else {
        None
    };
    Ok(CheckReport {
        ok: problems.is_empty(),
        dir: dir.into(),
        node: identity.node.or(log.node()),
        group: parts.group(),
        name: name.map(|(_, name)| name.to_string()),
        members: members.unwrap_or_default(),
        log: LogReport::of(&log),
        snapshots: reports,
        loss,
        problems,
        notes,
        may_be_copy,
        last_readable: log.readable.last,
    })
}

impl LogReport {
    pub(super) fn of(log: &ReadLog) -> Self {
        let view = log.view();
        Self {
            segments: log.segments,
            bytes: log.bytes,
            first: if view.span().is_empty() { None } else { Some(view.span().start) },
            last: view.last(),
            purged: view.purged(),
            committed: view.committed,
            vote: view.vote,
        }
    }
}

impl SnapshotReport {
    fn of((file, header): &Inspected) -> Self {
        let file = file.clone();
        match header {
            Ok(header) => {
                Self { file, ok: true, last: header.last, keys: header.keys, bytes: header.bytes }
            }
            Err(_) => Self { file, ok: false, last: None, keys: 0, bytes: 0 },
        }
    }
}

/// The names of the corrupt files that were set aside in a data directory.
fn set_aside_names(dir: &Path) -> impl Iterator<Item = String> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    let mut names: Vec<String> = names.filter(|name| name.contains(".corrupt-")).collect();
    names.sort();
    names.into_iter()
}

impl CheckReport {
    /// Whether the replica is the only member of its group, so that no other replica has its data.
    pub(crate) fn is_alone(&self) -> bool {
        self.members.len() == 1
    }

    /// Whether the data has problems, but still every entry, in the snapshot or in the log.
    pub(crate) fn is_lossless(&self) -> bool {
        self.loss.as_ref().is_some_and(|loss| loss.lossless)
    }

    /// Whether only the intact blocks of a corrupt snapshot can be saved, with the log after them.
    pub(crate) fn needs_salvage(&self) -> bool {
        self.loss.as_ref().is_some_and(|loss| loss.keep.is_none())
            && self.snapshots.last().is_some_and(|newest| !newest.ok)
    }

    /// The last entry of the newest snapshot, if that is intact.
    pub(crate) fn intact_snapshot(&self) -> Option<LogId> {
        self.snapshots.last()?.last
    }

    /// The name of the group, or else that of its directory.
    pub(crate) fn group_name(&self) -> String {
        let directory = || self.dir.file_name().unwrap_or_default().to_string_lossy().into_owned();
        self.name.clone().unwrap_or_else(directory)
    }

    /// Describes the data loss and the operator's options. A command comes last.
    pub(crate) fn cure(&self) -> String {
        let options = self.options();
        if !self.may_be_copy || self.is_lossless() {
            return options;
        }
        format!(
            "the cause is a failing disk, or a copy that was made while the server ran (back up \
             with sage backup instead); {options}"
        )
    }

    fn options(&self) -> String {
        let dir = self.dir.display();
        let members = self.members.len();
        let Some(loss) = &self.loss else {
            return "this can't be repaired; see the problem above".into();
        };
        let ask_others = format!(
            "{dir} doesn't say who its shard is. If the shard has other members, start the \
             replica, and it gets its data from them. Otherwise"
        );

        match loss.keep {
            _ if members > 1 => format!(
                "its shard has {members} members; start it with --replicas, and it gets its data \
                 from the others"
            ),
            Some(keep) if self.is_alone() && loss.lossless => format!(
                "nothing is lost; a start repairs the data, and so does: sage repair {dir} \
                 --lose-after {keep}"
            ),
            Some(keep) if self.is_alone() => format!(
                "{loss}; restore a backup, or continue without them: sage repair {dir} \
                 --lose-after {keep}"
            ),
            _ if self.needs_salvage() => format!(
                "{} restore a backup, or save the intact keys for sage restore: sage backup \
                 saved.jsonl --data {} --allow-partial",
                if members == 0 { &ask_others } else { "the log can't replace the snapshot;" },
                marker::node_of(&self.dir).unwrap_or(&self.dir).display()
            ),
            Some(_) | None if members == 0 => format!("{ask_others} restore a backup"),
            Some(_) | None => format!(
                "{dir} can't be repaired; restore a backup, look with sage dump at what can be \
                 read, or remove it to start with no data"
            ),
        }
    }
}

impl RepairLoss {
    /// `snapshot` is the last entry of the newest snapshot if that is intact, and `named` the index
    /// in the name of its file.
    fn of(log: &ReadLog, snapshot: Option<LogId>, named: Option<Index>) -> Self {
        // The entries of the log can be kept only if they follow the snapshot without a hole. In
        // place of a corrupt snapshot, they must reach at least as far.
        let end = log.run_at(snapshot.map_or(0, |last| last.index + 1)).end;
        let keep = end.checked_sub(1).filter(|keep| Some(*keep) >= named);

        // Entries after a hole are lost, even if they can be read.
        let readable = log.readable.runs.iter().filter(|run| run.start >= end);
        let readable: Vec<Range<Index>> = readable.cloned().collect();

        // The commit position and the purge position also prove that an entry has existed.
        let committed = log.view().committed.map(|id| id.index);
        let purged = log.view().purged().map(|id| id.index);
        let last_readable = log.readable.runs.last().map(|run| run.end - 1);
        let known_last = named.max(committed).max(purged).max(last_readable);

        // A batch that passes its checksum but can't be decoded needs another version of sage.
        let is_malformed =
            matches!(log.corruption, Some(WalError::Corrupt { why: Why::Malformed(_), .. }));
        let lossless =
            keep.is_some() && keep == known_last && log.readable.has_end && !is_malformed;
        Self { keep, known_last, readable, lossless }
    }
}

impl std::fmt::Display for RepairLoss {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let first = self.keep.map_or(0, |keep| keep + 1);
        match self.known_last {
            Some(last) if last >= first => {
                write!(f, "entries {first} to {last} at least are lost")?;
            }
            Some(_) | None => write!(f, "entries from {first} on are lost, if there were any")?,
        }

        let ranges =
            self.readable.iter().map(|range| format!("{} to {}", range.start, range.end - 1));
        let ranges: Vec<String> = ranges.collect();
        if ranges.is_empty() {
            return Ok(());
        }
        write!(f, " ({} can be read, but not used without the others)", ranges.join(", "))
    }
}
