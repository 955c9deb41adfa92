//! Marker files, which record that data has existed. Without them, the loss of that data would look
//! like a first start.
//!
//! `<group>.created` is beside the directory of a node's replica. `ARCHIVED` is in it, and names
//! the archive in which the replica has last found a restore point. `<group>.learned` is beside it,
//! if the node has learned from its peers that it needs this replica. `REPLACED` is in it, if its
//! group was lost and has been replaced. `RESERVED` is in it, if it has the URL of a lost group.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::store::disk::{self, Real};
use crate::store::small_file;

const ARCHIVE_FILE: &str = "ARCHIVED";
const CONTENT: &[u8] = b"This shard had data here. Delete this file to let it start without.\n";
const REPLACED_FILE: &str = "REPLACED";
const REPLACED_CONTENT: &[u8] = b"Another shard has replaced this one, so it serves nothing.\n";
const RESERVED_FILE: &str = "RESERVED";
const RESERVED_CONTENT: &[u8] =
    b"This shard has the address of a lost one. Delete this file to let it serve without a ring.\n";
const LEARNED_SUFFIX: &str = ".learned";
const LEARNED_CONTENT: &[u8] = b"The other nodes have this shard, so this one starts it, too.\n";

/// The marker of a group in the directory of `--data`.
pub(crate) fn path(root: &Path, group: &str) -> PathBuf {
    root.join(format!("{group}.created"))
}

/// The directory of `--data` that has the replica in `data`, if that is a replica of a node.
pub(crate) fn node_of(data: &Path) -> Option<&Path> {
    let root = disk::parent(data);
    path(root, data.file_name()?.to_str()?).exists().then_some(root)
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

/// The groups that the node with the directory `root` has learned from its peers.
pub(crate) fn learned(root: &Path) -> Vec<String> {
    let files = fs::read_dir(root).into_iter().flatten().flatten();
    let names = files.filter_map(|file| file.file_name().into_string().ok());
    names.filter_map(|name| Some(name.strip_suffix(LEARNED_SUFFIX)?.to_owned())).collect()
}

/// Adds a group to the [learned] ones, durably.
pub(crate) fn record_learned(root: &Path, group: &str) -> io::Result<()> {
    small_file::write(&Real, &root.join(format!("{group}{LEARNED_SUFFIX}")), LEARNED_CONTENT)
}

/// Removes all [learned] groups.
pub(crate) fn forget_learned(root: &Path) -> io::Result<()> {
    let remove = |group: &String| fs::remove_file(root.join(format!("{group}{LEARNED_SUFFIX}")));
    learned(root).iter().try_for_each(remove)
}

/// Records durably that the replica in `data` has found a restore point in the archive `id`.
pub(crate) fn record_archive(data: &Path, id: u64) -> io::Result<()> {
    if has_archive(data, id) {
        return Ok(());
    }
    small_file::write(&Real, &data.join(ARCHIVE_FILE), &id.to_be_bytes())
}

/// Whether `id` is the last archive that was recorded. A file that can't be read counts as missing.
pub(crate) fn has_archive(data: &Path, id: u64) -> bool {
    let recorded = small_file::read(&Real, &data.join(ARCHIVE_FILE), size_of::<u64>() as u64);
    matches!(recorded, Ok(Some(bytes)) if bytes == id.to_be_bytes())
}

/// Records durably that the group of the replica in `data` has been replaced.
pub(crate) fn record_replaced(data: &Path) -> io::Result<()> {
    small_file::write(&Real, &data.join(REPLACED_FILE), REPLACED_CONTENT)
}

/// Whether [`record_replaced`] was called for the replica in `data`.
pub(crate) fn is_replaced(data: &Path) -> bool {
    data.join(REPLACED_FILE).exists()
}

/// Records durably that the replica in `data` has the URL of a lost group.
pub(crate) fn record_reserved(data: &Path) -> io::Result<()> {
    small_file::write(&Real, &data.join(RESERVED_FILE), RESERVED_CONTENT)
}

/// Whether [`record_reserved`] was called for the replica in `data`.
pub(crate) fn is_reserved(data: &Path) -> bool {
    data.join(RESERVED_FILE).exists()
}
