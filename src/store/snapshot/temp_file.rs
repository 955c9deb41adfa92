//! A file that becomes a snapshot, or is removed when it is dropped.
//!
//! The next start removes what a crash leaves of it. Once the snapshots are closed, nothing here
//! changes the disk any more: another replica may use the directory.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use sagedb_types::host;
use sagedb_types::ids::LogId;

use crate::store::disk::{self, FileStream, OpenFile, OpenMode};
use crate::store::snapshot::SnapshotDir;

/// A snapshot file is synced after each this many bytes, so that the log's syncs never wait behind
/// a whole snapshot.
const SNAPSHOT_SYNC_BYTES: u64 = 1024 * 1024;

const EXTENSION: &str = "tmp";

/// A file that is written from its start to its end. It is synced regularly, so that the log's
/// syncs never wait behind a whole snapshot.
#[derive(Debug)]
pub(super) struct TempFile {
    shared: Arc<SnapshotDir>,
    path: PathBuf,
    file: FileStream,
    unsynced: u64,
    /// Declared after `file` so that it is dropped later: the disk frees the space only when the
    /// file is closed.
    written: Written,
    /// Writing fails as on a full disk if the free space is below both this margin and the size of
    /// the file. In bytes.
    pub(super) margin: u64,
    /// Writing fails once a snapshot goes beyond this entry, so that the writer frees its state.
    pub(super) last: Option<LogId>,
}

/// The share of one file in [`SnapshotDir::temp_bytes`].
#[derive(Debug)]
struct Written {
    shared: Arc<SnapshotDir>,
    bytes: u64,
}

impl Drop for Written {
    fn drop(&mut self) {
        self.shared.temp_bytes.fetch_sub(self.bytes, Relaxed);
    }
}

impl TempFile {
    /// Creates an empty file. Its name is random, so that no other writer uses it.
    pub(super) fn create(shared: &Arc<SnapshotDir>) -> io::Result<Self> {
        let path = shared.dir.join(format!("{:016x}.{EXTENSION}", host::random()));
        let file = shared.enter().and_then(|_open| shared.disk.open(&path, OpenMode::New))?;
        let file = FileStream::new(file);
        let written = Written { shared: Arc::clone(shared), bytes: 0 };

        Ok(Self {
            shared: Arc::clone(shared),
            path,
            file,
            unsynced: 0,
            written,
            margin: 0,
            last: None,
        })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn file(&self) -> &OpenFile {
        self.file.file()
    }

    /// Makes the content durable.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        let _open = self.shared.enter()?;
        self.unsynced = 0;
        self.file().sync()
    }

    /// Gives the file its final name, durably. Its content must be synced.
    pub(super) fn persist(self, to: &Path) -> io::Result<()> {
        let _open = self.shared.enter()?;
        disk::replace(&*self.shared.disk, &self.path, to)
    }
}

impl Write for TempFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.last.is_some() && self.shared.newer_than(self.last).is_some() {
            return Err(io::Error::other("a newer snapshot exists"));
        }

        let written = self.shared.enter().and_then(|_open| self.file.write(bytes))?;
        self.unsynced += written as u64;
        self.written.bytes += written as u64;
        self.shared.temp_bytes.fetch_add(written as u64, Relaxed);

        if self.unsynced >= SNAPSHOT_SYNC_BYTES {
            self.sync()?;
            let free = self.shared.disk.free_bytes(&self.shared.dir);
            if free.is_ok_and(|free| free < self.margin.min(self.written.bytes)) {
                return Err(io::ErrorKind::StorageFull.into());
            }
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        let removed = self.shared.enter().and_then(|_open| self.shared.disk.remove(&self.path));
        if let Err(error) = removed
            && !disk::is_lost(&error)
        {
            tracing::warn!(path = %self.path.display(), %error, "a temporary file remains");
        }
    }
}

/// Whether a file with this name may be removed at a start.
pub(super) fn is_temporary(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == EXTENSION)
}
