//! Corrupts files of a data directory.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The files with this extension in a subdirectory of a data directory, sorted by name.
pub(crate) fn files(data: &Path, part: &str, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(data.join(part)).expect("the directory exists");
    let paths = entries.map(|entry| entry.expect("the entry is readable").path());
    let mut paths: Vec<PathBuf> =
        paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect();
    paths.sort();
    paths
}

/// The segments of a replica's log, in order. Those of a new replica still end in `.log` for a
/// moment.
pub(crate) fn segments(data: &Path) -> Vec<PathBuf> {
    let mut paths = [files(data, "wal", "log"), files(data, "wal", "seg")].concat();
    paths.retain(|path| !path.ends_with("0.log"));
    paths.sort();
    paths
}

/// Flips one bit of the byte at `offset`.
pub(crate) fn flip(path: &Path, offset: u64) {
    let file = fs::OpenOptions::new().read(true).write(true).open(path).expect("the file exists");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("the file is long enough");
    byte[0] ^= 1;
    file.write_all_at(&byte, offset).expect("the file can be written");
}
