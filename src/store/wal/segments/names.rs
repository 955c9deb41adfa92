//! The names of segments: `<number>.seg`, or `<number>.log` below level 7.
//!
//! Jobs that clean up log files match `*.log`. But 0.7.0 finds only segments with that extension,
//! so they keep it until a rollback is ruled out. If 0.7.0 were started anyway, it would take a log
//! without such segments for lost, and set the data aside. So a *guard* with another format version
//! remains as `0.log`, and makes that program refuse the log. Deleting the guard loses no data.

use std::io;
use std::path::{Path, PathBuf};

use crate::store::disk::{self, Disk};
use crate::store::small_file;
use crate::store::wal::segments::format::SegmentHeader;

const GUARD: &str = "0.log";

/// The extension of a segment's file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Extension {
    Log,
    Seg,
}

impl Extension {
    pub(crate) fn of(path: &Path) -> Option<Self> {
        match path.extension()?.to_str()? {
            "log" => Some(Self::Log),
            "seg" => Some(Self::Seg),
            _ => None,
        }
    }

    /// The path of a segment with this extension.
    pub(crate) fn path(self, dir: &Path, number: u64) -> PathBuf {
        match self {
            Self::Log => dir.join(format!("{number:020}.log")),
            Self::Seg => dir.join(format!("{number:020}.seg")),
        }
    }
}

/// The segments in `dir`, by number. There are none if the directory does not exist.
pub(crate) fn list(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut segments = Vec::new();
    for path in disk.list(dir)? {
        if Extension::of(&path).is_some()
            && !path.ends_with(GUARD)
            && let Some(digits) = path.file_stem().and_then(|stem| stem.to_str())
            && let Ok(number) = digits.parse()
        {
            segments.push((number, path));
        }
    }

    segments.sort_unstable();
    Ok(segments)
}

/// Writes the guard, durably.
pub(crate) fn write_guard(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    small_file::write(disk, &dir.join(GUARD), &SegmentHeader::encode_guard())
}

/// Removes the segments before number `kept`, oldest first and each durably before the next, so
/// that a crash never leaves a gap.
pub(crate) fn remove_before(disk: &dyn Disk, dir: &Path, kept: u64) -> io::Result<()> {
    for (_, path) in list(disk, dir)?.iter().take_while(|(number, _)| *number < kept) {
        match disk::remove(disk, path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
    }
    Ok(())
}
