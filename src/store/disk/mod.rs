//! All file access of the store, so that tests can replace the disk.
//!
//! [`Real`] uses the files of the operating system. For every disk:
//!
//! - Content is durable only after [`DiskFile::sync`], and directory entries only after
//!   [`Disk::sync_dir`] of their directory. Before that, a crash may lose any part of a change.
//! - A failed sync says nothing about what is durable, and is never retried (Rebello et al., "Can
//!   Applications Recover from fsync Failures?", ATC '20).
//! - An error names the file. Use [`at`] where `std::fs` is called directly.
//!
//! Two things do not use this interface: the lock on the data directory, and `sled` in `meta/`.

#[cfg(test)]
pub mod media;
mod real;
#[cfg(test)]
pub mod simulated;

use std::fmt;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use crate::store::disk::real::Real;

/// An open file.
pub type OpenFile = Arc<dyn DiskFile>;

/// How a file is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenMode {
    /// Read an existing file.
    Read,
    /// Read and write an existing file.
    Edit,
    /// Create the file if it is missing, and keep its content.
    Keep,
    /// Create the file if it is missing, and remove its content.
    Truncate,
    /// Create the file. Fails if it exists.
    New,
}

/// Identifies a file, whatever its name is. No other file gets this id while the file is open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileId {
    /// The file system.
    pub device: u64,
    /// The number of the file in it.
    pub inode: u64,
}

/// How an open file has stopped being the one at its path.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FileLoss {
    /// No file has its name.
    #[error("was deleted or moved")]
    Deleted,
    /// Another file has its name.
    #[error("was replaced")]
    Replaced,
    /// Another process has changed it, so its content can't be read any more.
    #[error("was truncated or overwritten")]
    Overwritten,
}

/// A file system.
pub trait Disk: fmt::Debug + Send + Sync {
    /// Opens a file.
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<OpenFile>;

    /// The id of the file at `path`.
    fn id_at(&self, path: &Path) -> io::Result<FileId>;

    /// Lists a directory, in any order. A missing directory is empty.
    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>>;

    /// Creates a directory and its parents if they are missing. Use [`make_dir`], which is durable.
    fn make_dir(&self, dir: &Path) -> io::Result<()>;

    /// Renames a file within its directory, and replaces a file with that name. Use [`replace`],
    /// which is durable.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file. Use [`remove`], which is durable.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes the entries of a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// The bytes that this user can still write to the file system of a directory.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;
}

/// An open file. It can be read even after it is unlinked.
pub trait DiskFile: fmt::Debug + Send + Sync {
    /// Its id.
    fn id(&self) -> io::Result<FileId>;

    /// The length, in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Reads at `offset`. Fills `bytes`, except at the end of the file.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all of `bytes` at `offset`.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Preallocates the file to at least `bytes`, so that a write within that length can't run out
    /// of disk space.
    fn allocate(&self, bytes: u64) -> io::Result<()>;

    /// Makes the content and the length durable.
    fn sync(&self) -> io::Result<()>;

    /// Drops synced content from the page cache, so that the next read comes from the disk.
    fn forget_cached(&self) -> io::Result<()>;

    /// Fills `bytes`, or fails at the end of the file.
    fn read_exact_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        if self.read_at(bytes, offset)? == bytes.len() {
            return Ok(());
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

/// Adds the file to an error.
pub fn at<T>(path: &Path, result: io::Result<T>) -> io::Result<T> {
    result.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

/// Whether a file could not be written because there is no space for it.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether an operation has failed because another process has removed or replaced a file or its
/// directory. The data in memory is intact then, so that must not end a replica.
pub fn is_lost(error: &io::Error) -> bool {
    use io::ErrorKind::{NotADirectory, NotFound, StaleNetworkFileHandle};
    matches!(error.kind(), NotFound | NotADirectory | StaleNetworkFileHandle)
}

/// Checks that `file` is still the one at `path`, and has at least `bytes`.
pub fn find_loss(
    disk: &dyn Disk,
    path: &Path,
    file: &dyn DiskFile,
    bytes: u64,
) -> io::Result<Option<FileLoss>> {
    if file.size()? < bytes {
        return Ok(Some(FileLoss::Overwritten));
    }
    match disk.id_at(path) {
        Ok(found) if found == file.id()? => Ok(None),
        Ok(_) => Ok(Some(FileLoss::Replaced)),
        Err(error) if is_lost(&error) => Ok(Some(FileLoss::Deleted)),
        Err(error) => Err(error),
    }
}

/// Renames `from` to `to`, durably, and replaces a file with that name.
pub fn replace(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    disk.rename(from, to)?;
    disk.sync_dir(parent(to))
}

/// Removes a file, durably.
pub fn remove(disk: &dyn Disk, path: &Path) -> io::Result<()> {
    disk.remove(path)?;
    disk.sync_dir(parent(path))
}

/// Creates a directory if it is missing, durably.
pub fn make_dir(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    disk.make_dir(dir)?;
    disk.sync_dir(parent(dir))
}

/// The directory of `path`.
pub fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// A file that is read or written sequentially.
#[derive(Debug)]
pub struct FileStream {
    file: OpenFile,
    offset: u64,
}

impl FileStream {
    /// Starts at the beginning of `file`.
    pub fn new(file: OpenFile) -> Self {
        Self { file, offset: 0 }
    }

    /// The file.
    pub fn file(&self) -> &OpenFile {
        &self.file
    }
}

impl Read for FileStream {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read_at(bytes, self.offset)?;
        self.offset += read as u64;
        Ok(read)
    }
}

impl Write for FileStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_at(bytes, self.offset)?;
        self.offset += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests;
