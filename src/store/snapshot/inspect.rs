//! Reads snapshots without using them: for `sage check`, `sage dump` and the scrub.

use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use sagedb_base::small;

use crate::store::disk::{Disk, FileStream};
use crate::store::snapshot::format::Header;
use crate::store::snapshot::read::{self, SnapshotElement};
use crate::store::snapshot::{SnapshotError, Snapshots, check_name, open_file, position_in_name};

/// The bytes that a scrub reads at once.
const SCRUB_READ_BYTES: usize = 256 * 1024;

/// A snapshot file and its header, or the reason why a replica can't use it.
pub type Inspected = (PathBuf, Result<Header, SnapshotError>);

/// Reads every snapshot in `dir`, the newest last. Fails only if the directory can't be listed.
pub fn inspect(disk: &dyn Disk, dir: &Path) -> Result<Vec<Inspected>, SnapshotError> {
    let named = |path: PathBuf| Some((position_in_name(&path)?, path));
    let mut found: Vec<_> = disk.list(dir)?.into_iter().filter_map(named).collect();
    small::sort_by(&mut found, Ord::cmp);

    let mut inspected = Vec::with_capacity(found.len());
    for (position, path) in found {
        let header = show(disk, &path, |_| {})
            .and_then(|header| check_name(&path, position, header.last).map(|()| header));
        inspected.push((path, header));
    }
    Ok(inspected)
}

/// Reads the header of a snapshot. The rest of the file remains unchecked.
pub fn header(disk: &dyn Disk, path: &Path) -> Result<Header, SnapshotError> {
    let (file, bytes) = open_file(disk, path)?;
    read::read_header(file, bytes).map_err(|error| SnapshotError::read(path, error))
}

/// Visits the elements of a snapshot, checks every byte, and returns the header. What was visited
/// before an error is valid but incomplete.
pub fn show(
    disk: &dyn Disk,
    path: &Path,
    visitor: impl FnMut(SnapshotElement<'_>),
) -> Result<Header, SnapshotError> {
    let (file, bytes) = open_file(disk, path)?;
    read::visit(file, bytes, visitor).map_err(|error| SnapshotError::read(path, error))
}

impl Snapshots {
    /// Reads the newest snapshot from the disk itself, not from the page cache, and checks every
    /// byte. Calls `pace` with the size of each read before it happens; an error ends the scrub.
    /// Blocks.
    pub fn scrub(&self, pace: impl FnMut(u64) -> io::Result<()>) -> Result<(), SnapshotError> {
        let Some((newest, file)) = self.open_newest() else { return Ok(()) };
        file.forget_cached()?;

        let file = Paced { file: FileStream::new(file), pace };
        let file = BufReader::with_capacity(SCRUB_READ_BYTES, file);
        let checked = read::visit(file, newest.bytes, |_| {});
        checked.map(drop).map_err(|error| SnapshotError::read(&newest.path, error))
    }
}

/// A file that calls `pace` before each read.
struct Paced<F> {
    file: FileStream,
    pace: F,
}

impl<F: FnMut(u64) -> io::Result<()>> Read for Paced<F> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        (self.pace)(bytes.len() as u64)?;
        self.file.read(bytes)
    }
}
