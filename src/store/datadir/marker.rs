//! The file beside the directory of a node's replica, which says that the replica has existed.
//! Without it, a lost directory would look like a first start.

use std::io;
use std::path::{Path, PathBuf};

use crate::store::disk::Real;
use crate::store::small_file;

const CONTENT: &[u8] = b"This shard had data here. Delete this file to let it start without.\n";

/// The marker of a group in the directory of `--data`.
pub(crate) fn path(root: &Path, group: &str) -> PathBuf {
    root.join(format!("{group}.created"))
}

/// Creates a marker durably, unless it exists.
pub(crate) fn create(marker: &Path) -> io::Result<()> {
    if marker.exists() { Ok(()) } else { small_file::write(&Real, marker, CONTENT) }
}

/// Whether a replica has existed, but its directory is missing or has none of its data.
pub(crate) fn is_lost(marker: &Path, data: &Path) -> bool {
    let lacks = |part: &str| data.join(part).try_exists().is_ok_and(|exists| !exists);
    marker.exists() && ["wal", "snapshot", "meta", "new-data"].into_iter().all(lacks)
}
