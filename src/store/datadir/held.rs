//! The disk of an open data directory. It refuses I/O once the directory has been replaced.
//!
//! Each new file is found by its path, but the lock is in the directory that had this path at
//! startup. If an operator relinks, renames or deletes directories while the server runs, new files
//! would end up among those of another directory, and corrupt its data.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::store::datadir::LOCK_FILE;
use crate::store::disk::{Disk, FileId, OpenFile, OpenMode, Real};

/// The disk, usable as long as the lock file is still at its path. Clones share the lock.
#[derive(Clone, Debug)]
pub(crate) struct LockedDisk {
    data: PathBuf,
    lock: Arc<Mutex<FileId>>,
}

impl LockedDisk {
    pub(super) fn new(data: &Path, lock: FileId) -> Self {
        Self { data: data.to_owned(), lock: Arc::new(Mutex::new(lock)) }
    }

    /// Continues with a new lock file.
    pub(super) fn set_lock(&self, lock: FileId) {
        *self.lock.lock() = lock;
    }

    /// Returns the disk if the directory still has the lock.
    pub(crate) fn check(&self) -> io::Result<Real> {
        let found = Real.id_at(&self.data.join(LOCK_FILE));
        if found.is_ok_and(|found| found == *self.lock.lock()) {
            return Ok(Real);
        }

        let what = format!(
            "{} is no longer the directory that this process has locked: it was moved, replaced or \
             deleted",
            self.data.display()
        );
        Err(io::Error::new(ErrorKind::StaleNetworkFileHandle, what))
    }
}

impl Disk for LockedDisk {
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<OpenFile> {
        self.check()?.open(path, how)
    }

    fn id_at(&self, path: &Path) -> io::Result<FileId> {
        self.check()?.id_at(path)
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
    use std::fs;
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
            let mut data = DataDir::open(&root.join("data")).unwrap();
            data.disk.open(&path, OpenMode::New).unwrap();

            change(root);
            data.lock_again().unwrap_err();
            let refused = data.disk.open(&path, OpenMode::Keep).unwrap_err();
            assert!(refused.to_string().contains("no longer the directory"), "{refused}");
            assert!(data.disk.remove(&path).is_err());
            assert!(!path.exists());
        }
    }

    #[test]
    fn a_directory_is_locked_again_if_its_path_has_no_other_data() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("node/data");
        let mut data = DataDir::open(&path).unwrap();
        let disk = data.disk.clone();

        fs::write(path.join("own"), "").unwrap();
        fs::remove_file(path.join(LOCK_FILE)).unwrap();
        data.lock_again().unwrap();
        disk.check().unwrap();

        fs::remove_dir_all(root.path().join("node")).unwrap();
        data.lock_again().unwrap();
        disk.check().unwrap();
        assert!(DataDir::open(&path).is_err());
    }
}
