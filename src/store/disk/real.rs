//! The files of the operating system.

use std::fs::{self, DirBuilder, File, Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sagedb_platform as platform;

use crate::store::disk::{Disk, DiskFile, FileId, OpenFile, OpenMode, at};

/// The disk of this machine.
#[derive(Clone, Copy, Debug)]
pub struct Real;

/// An open file, with its path for error messages.
#[derive(Debug)]
struct RealFile {
    path: PathBuf,
    file: File,
}

impl From<Metadata> for FileId {
    fn from(metadata: Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino() }
    }
}

impl Disk for Real {
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<OpenFile> {
        let mut options = OpenOptions::new();
        options.read(true).write(how != OpenMode::Read);
        match how {
            OpenMode::Read | OpenMode::Edit => &mut options,
            OpenMode::Keep => options.create(true).truncate(false),
            OpenMode::Truncate => options.create(true).truncate(true),
            OpenMode::New => options.create_new(true),
        };

        let file = at(path, options.open(path))?;
        Ok(Arc::new(RealFile { path: path.to_owned(), file }))
    }

    fn id_at(&self, path: &Path) -> io::Result<FileId> {
        at(path, fs::metadata(path)).map(FileId::from)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let listed = match fs::read_dir(dir) {
            Ok(entries) => entries.map(|entry| entry.map(|entry| entry.path())).collect(),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(error),
        };
        at(dir, listed)
    }

    fn make_dir(&self, dir: &Path) -> io::Result<()> {
        // Logs and snapshots contain all values, so no other user may read them.
        at(dir, DirBuilder::new().recursive(true).mode(0o700).create(dir))
    }

    #[expect(clippy::disallowed_methods, reason = "all others call this method")]
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        at(to, fs::rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        at(path, fs::remove_file(path))
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let stats = at(dir, rustix::fs::statvfs(dir).map_err(io::Error::from))?;
        Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        at(dir, File::open(dir).and_then(|dir| dir.sync_all()))
    }
}

impl DiskFile for RealFile {
    fn id(&self) -> io::Result<FileId> {
        at(&self.path, self.file.metadata()).map(FileId::from)
    }

    fn size(&self) -> io::Result<u64> {
        Ok(at(&self.path, self.file.metadata())?.len())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut read = 0;
        while read < bytes.len() {
            match self.file.read_at(&mut bytes[read..], offset + read as u64) {
                Ok(0) => break,
                Ok(more) => read += more,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return at(&self.path, Err(error)),
            }
        }
        Ok(read)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        at(&self.path, self.file.write_all_at(bytes, offset))
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let allocated = match platform::preallocate(&self.file, bytes) {
            // This file system can't preallocate. Only extend the file.
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                if self.size()? < bytes {
                    self.file.set_len(bytes)
                } else {
                    Ok(())
                }
            }
            result => result,
        };
        at(&self.path, allocated)
    }

    fn sync(&self) -> io::Result<()> {
        at(&self.path, self.file.sync_data())
    }

    fn forget_cached(&self) -> io::Result<()> {
        at(&self.path, platform::forget_cached(&self.file))
    }
}
