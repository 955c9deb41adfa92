//! Replaces the log of a replica, and perhaps its snapshots, atomically, even across a crash.
//!
//! The new data is written to `new-data.tmp` and, when complete, renamed to `new-data`. That rename
//! is the commit point: from then on, each start first moves the new data into place. The old data
//! stays in `old-data`.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sagedb_base::limits::WAL_SEGMENT_BYTES_DEFAULT;
use sagedb_types::ids::{LogId, NodeId, Vote};

use crate::store::datadir::DataDirError;
use crate::store::disk::{self, Real, at};
use crate::store::snapshot::{SnapshotError, Snapshots};
use crate::store::wal::{Wal, WalOptions};

const UNFINISHED: &str = "new-data.tmp";
const COMPLETE: &str = "new-data";
const OLD: &str = "old-data";

/// New data that is not in place yet. The caller holds the directory's lock. All methods block.
pub(super) struct NewData {
    data: PathBuf,
    /// The new log, which is empty at first.
    pub(super) wal: Wal,
}

impl NewData {
    /// Begins new data for the replica `node` in the directory `data`.
    pub(super) fn create(data: &Path, node: NodeId) -> io::Result<Self> {
        let new = data.join(UNFINISHED);
        if new.exists() {
            at(&new, fs::remove_dir_all(&new))?;
        }
        disk::make_dir(&Real, &new)?;

        let disk = Arc::new(Real);
        let segment_bytes = WAL_SEGMENT_BYTES_DEFAULT;
        let wal = Wal::open(WalOptions { disk, dir: new.join("wal"), node, segment_bytes });
        Ok(Self { data: data.to_owned(), wal: wal.map_err(io::Error::other)? })
    }

    /// Creates the new snapshots, none at first. Without this call, the old ones stay.
    pub(super) fn replace_snapshots(&self) -> Result<Snapshots, SnapshotError> {
        Snapshots::open(Arc::new(Real), &self.data.join(UNFINISHED).join("snapshot"))
    }

    /// Ends the log at the committed entry `last`, and puts the data in place. Returns where the
    /// old data is now.
    pub(super) async fn commit(self, last: LogId, vote: Option<Vote>) -> io::Result<PathBuf> {
        // The vote may be lost. It must not be older than the entries, or the next leader would
        // begin in an old term and could commit nothing.
        let vote_of_last = Vote { term: last.term, node: last.leader, committed: true };
        let newer = vote.filter(|vote| (vote.term, vote.node) > (last.term, last.leader));
        self.wal.save_committed(Some(last))?;
        self.wal.save_vote(newer.unwrap_or(vote_of_last)).await?;
        self.wal.close().await?;

        // This rename is the commit point.
        let data = &self.data;
        disk::replace(&Real, &data.join(UNFINISHED), &data.join(COMPLETE))?;
        put_in_place(data).map_err(io::Error::other)?;
        Ok(data.join(OLD))
    }
}

/// The path of `meta`, `snapshot` or `wal`, even if [`put_in_place`] was interrupted.
pub(super) fn part(data: &Path, name: &str) -> PathBuf {
    let new = data.join(COMPLETE).join(name);
    if new.exists() { new } else { data.join(name) }
}

/// Puts new data in place if it is complete.
pub(crate) fn put_in_place(data: &Path) -> Result<(), DataDirError> {
    let new = data.join(COMPLETE);
    if !new.exists() {
        return Ok(());
    }

    let old = data.join(OLD);
    disk::make_dir(&Real, &old)?;

    for name in ["meta", "snapshot", "wal"] {
        // This part may stay as it is, or an interrupted call has put it in place already.
        if !new.join(name).exists() {
            continue;
        }

        let current = data.join(name);
        let old = old.join(name);
        if current.exists() {
            if old.exists() {
                at(&old, fs::remove_dir_all(&old))?;
            }
            disk::replace(&Real, &current, &old)?;
        }
        disk::replace(&Real, &new.join(name), &current)?;
    }

    Ok(at(&new, fs::remove_dir_all(&new))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complete_data_is_put_in_place_wherever_a_crash_has_interrupted_that() {
        const PARTS: [&str; 3] = ["meta", "snapshot", "wal"];
        let make = |dir: &Path, content: &str| {
            for part in PARTS {
                fs::create_dir_all(dir.join(part)).unwrap();
                fs::write(dir.join(part).join("file"), content).unwrap();
            }
        };
        let read =
            |dir: &Path| PARTS.map(|part| fs::read_to_string(dir.join(part).join("file")).unwrap());
        // The renames before the crash: two for each part.
        for renames in 0..=2 * PARTS.len() {
            let dir = tempfile::tempdir().unwrap();
            let data = dir.path();
            let [new, old] = [COMPLETE, OLD].map(|name| data.join(name));
            make(data, "current");
            make(&data.join(UNFINISHED), "new");
            put_in_place(data).unwrap();
            assert_eq!(read(data), ["current"; 3], "unfinished data does not count");
            // What an earlier change has left.
            make(&old, "older");
            disk::replace(&Real, &data.join(UNFINISHED), &new).unwrap();
            let moves = PARTS.iter().flat_map(|part| [(data, &*old, part), (&*new, data, part)]);
            for (from, to, part) in moves.take(renames) {
                drop(fs::remove_dir_all(to.join(part)));
                disk::replace(&Real, &from.join(part), &to.join(part)).unwrap();
            }
            for name in PARTS {
                let counts = fs::read_to_string(part(data, name).join("file"));
                assert_eq!(counts.unwrap(), "new", "{name} after {renames} renames");
            }
            put_in_place(data).unwrap();
            assert_eq!(read(data), ["new"; 3]);
            assert_eq!(read(&old), ["current"; 3]);
            assert!(!new.exists());
        }
    }
}
