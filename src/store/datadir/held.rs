//! The disk of an open data directory. It refuses I/O once the directory has been replaced.
//!
//! Each new file is found by its path, but the lock is in the directory that had this path at
//! startup. If an operator relinks, renames or deletes directories while the server runs, old and
//! new files would end up in different directories, leaving both corrupt. `PostgreSQL` also shuts
//! down in this case.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use crate::store::datadir::LOCK_FILE;
use crate::store::disk::{Disk, OpenFile, OpenMode, Real};

/// The disk, usable as long as the lock file is still at its path.
#[derive(Clone, Debug)]
pub(crate) struct LockedDisk {
    data: PathBuf,
    /// The device and the inode of the lock.
    lock: (u64, u64),
}

impl LockedDisk {
    pub(super) fn new(data: &Path, lock: &File) -> io::Result<Self> {
        let lock = lock.metadata()?;
        Ok(Self { data: data.to_owned(), lock: (lock.dev(), lock.ino()) })
    }

    /// Returns the disk if the directory still has the lock.
    pub(crate) fn check(&self) -> io::Result<Real> {
        let found = fs::metadata(self.data.join(LOCK_FILE));
        if found.is_ok_and(|found| (found.dev(), found.ino()) == self.lock) {
            return Ok(Real);
        }

        Err(io::Error::other(format!(
            "{} is no longer the directory that this process has locked: it was moved, replaced or \
             deleted; stop a server before you do that, and start it again with the data that it had",
            self.data.display()
        )))
    }
}

impl Disk for LockedDisk {
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<OpenFile> {
        self.check()?.open(path, how)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.check()?.list(dir)
    }

    fn make_dir(&self, dir: &Path) -> io::Result<()> {
        self.check()?.make_dir(dir)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.check()?.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.check()?.remove(path)
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.check()?.free_bytes(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.check()?.sync_dir(dir)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use crate::store::datadir::DataDir;

    use super::*;

    #[test]
    fn nothing_is_written_to_a_directory_that_takes_the_place_of_the_data() {
        type DirChange = fn(&Path);
        let link_anew: DirChange = |root| {
            fs::remove_file(root.join("data")).unwrap();
            symlink("other", root.join("data")).unwrap();
        };
        let replace: DirChange = |root| {
            Real.rename(&root.join("disk"), &root.join("old")).unwrap();
            Real.rename(&root.join("other"), &root.join("disk")).unwrap();
        };
        let delete: DirChange = |root| fs::remove_dir_all(root.join("disk")).unwrap();
        for change in [link_anew, replace, delete] {
            let root = tempfile::tempdir().unwrap();
            let path = root.path().join("data/file");
            let root = root.path();
            for name in ["disk", "other"] {
                fs::create_dir(root.join(name)).unwrap();
                fs::write(root.join(name).join(LOCK_FILE), "").unwrap();
            }
            symlink("disk", root.join("data")).unwrap();
            let data = DataDir::open(&root.join("data")).unwrap();
            data.disk.open(&path, OpenMode::New).unwrap();

            change(root);
            let refused = data.disk.open(&path, OpenMode::Keep).unwrap_err();
            assert!(refused.to_string().contains("no longer the directory"), "{refused}");
            assert!(data.disk.remove(&path).is_err());
            assert!(!path.exists());
        }
    }
}
