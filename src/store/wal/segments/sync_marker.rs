//! The sequence number of a batch that was certainly on disk, in the file `wal/synced`.
//!
//! The segments alone can't tell whether the last batch was torn by a crash or was corrupted after
//! it was acknowledged. The marker can: a batch up to the marker that can't be read is corrupt.
//! Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", FAST '18, use the same
//! idea.
//!
//! The marker is written after each sync and not synced itself. It survives a process crash; after
//! a power loss it may be older, and then claims too little, never too much.

use std::io;
use std::path::{Path, PathBuf};

use crate::store::disk::{Disk, OpenFile, OpenMode};
use crate::store::small_file::{self, seal, unseal};

const MAGIC: [u8; 8] = *b"sagemark";
/// The magic number, the sequence number and the checksum.
const BYTES: u64 = 20;

/// The marker of an open log.
#[derive(Debug)]
pub(crate) struct SyncMarker(OpenFile);

impl SyncMarker {
    /// Opens the marker in `dir`, and creates it if it is missing.
    pub(crate) fn open(disk: &dyn Disk, dir: &Path) -> io::Result<Self> {
        let file = disk.open(&path(dir), OpenMode::Keep)?;
        // Preallocate the marker, so that writing it can't fail the log when the disk is full.
        file.allocate(BYTES)?;
        Ok(Self(file))
    }

    /// Records that every batch up to `sequence` is on disk.
    pub(crate) fn set(&self, sequence: u64) -> io::Result<()> {
        self.0.write_at(&seal(MAGIC, &sequence.to_le_bytes()), 0)
    }
}

/// Reads the marker in `dir`. Returns `None` if it is missing or corrupt.
pub(crate) fn read(disk: &dyn Disk, dir: &Path) -> io::Result<Option<u64>> {
    // Read one byte more than a marker has, so that a longer file counts as corrupt.
    let Some(content) = small_file::read(disk, &path(dir), BYTES + 1)? else { return Ok(None) };
    Ok(unseal(MAGIC, &content).map(u64::from_le_bytes))
}

/// Makes the marker in `dir` durable, if there is one. A corrupt log needs it: the marker may be
/// the only proof of the corruption.
pub(crate) fn sync(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    match disk.open(&path(dir), OpenMode::Read).and_then(|file| file.sync()) {
        Ok(()) => disk.sync_dir(dir),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

pub(crate) fn path(dir: &Path) -> PathBuf {
    dir.join("synced")
}
