//! The data directory of a replica: its lock, and how corrupt data is set aside.
//!
//! At most one process has a directory open. Quarantined data is never served; all of it must be
//! set aside first.

pub(crate) mod check;
pub(crate) mod held;
pub(crate) mod marker;
pub(crate) mod meta;
pub(crate) mod new_data;
pub(crate) mod parts;
pub(crate) mod rejoins;
pub(crate) mod repair;
pub(crate) mod time_file;

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use sagedb_base::limits::{DATA_CORRUPT_MAX, META_CORRUPT_MAX};
use sagedb_types::clock::TimestampMs;

use crate::store::datadir::held::LockedDisk;
use crate::store::disk::{self, Disk as _, FileId, Real, at};
use crate::store::small_file;

/// The longest reason for a quarantine that is read from disk, in bytes.
const QUARANTINED_NOTE_BYTES_MAX: u64 = 4 * 1024;

const LOCK_FILE: &str = "LOCK";
/// Its existence quarantines the data. Its content is the reason, for operators.
const QUARANTINED_FILE: &str = "QUARANTINED";

/// Why a data directory can't be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DataDirError {
    /// Another process uses it.
    #[error(
        "data directory {0} is in use by another process; stop that process or choose another directory"
    )]
    InUse(PathBuf),
    /// Its path leads to other data, or to another file system, while it is open.
    #[error(
        "{0} now leads to other files or to another disk, which this process leaves alone; put \
         the directory back, or make that path an empty directory on the same disk"
    )]
    Displaced(PathBuf),
    /// It can't be created or written.
    #[error("{0}; this user must be able to write the data directory and the files in it")]
    Io(#[from] io::Error),
    /// It can't be read.
    #[error("{0}")]
    Unreadable(io::Error),
}

/// An open, locked data directory.
#[derive(Debug)]
pub(crate) struct DataDir {
    pub(crate) path: PathBuf,
    /// The disk for the files in it.
    pub(crate) disk: LockedDisk,
    lock: File,
    /// Kept open, so that no other directory gets its id.
    dir: File,
}

impl DataDir {
    /// Creates the directory if it is missing, and locks it until this is dropped.
    ///
    /// The lock (`flock`) ends with the process. The file that remains has no meaning.
    pub(crate) fn open(path: &Path) -> Result<Self, DataDirError> {
        if let Some(link) = path.ancestors().find(|dir| dir.is_symlink() && !dir.exists()) {
            let to = at(link, fs::read_link(link))?;
            let link = link.display();
            let what = format!(
                "{link} is a symbolic link to {}, which does not exist; is its disk mounted?",
                to.display()
            );
            return Err(DataDirError::Unreadable(io::Error::new(io::ErrorKind::NotFound, what)));
        }

        // Sync only the parents of new directories. A directory that exists is already durable, and
        // its parent may belong to another user.
        let is_new = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
        let new: Vec<&Path> = path.ancestors().take_while(is_new).collect();
        Real.make_dir(path)?;
        for dir in new {
            Real.sync_dir(disk::parent(dir))?;
        }

        let file = path.join(LOCK_FILE);
        let opened = OpenOptions::new().create(true).truncate(false).write(true).open(&file);
        let mut lock = at(&file, opened)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Err(DataDirError::InUse(path.to_path_buf())),
            Err(TryLockError::Error(error)) => at(&file, Err(error))?,
        }

        // The process id is for operators. Writing it also checks that the disk is writable.
        at(&file, lock.set_len(0))?;
        at(&file, writeln!(lock, "{}", std::process::id()))?;
        Real.sync_dir(path)?;

        let disk = LockedDisk::new(path, at(&file, lock.metadata())?.into());
        let dir = at(path, File::open(path))?;
        Ok(Self { path: path.to_path_buf(), disk, lock, dir })
    }

    /// Makes [`DataDir::disk`] usable again after the lock file or the whole directory was deleted.
    ///
    /// The path must lead to the same directory, or else to no data on the same file system. For
    /// example, files that were written below the mount point of a missing disk would be hidden
    /// when the disk returns.
    pub(crate) fn lock_again(&mut self) -> Result<(), DataDirError> {
        if self.disk.check().is_ok() {
            return Ok(());
        }

        let own = FileId::from(at(&self.path, self.dir.metadata())?);
        let mut ancestors = self.path.ancestors().chain([Path::new(".")]);
        let nearest = ancestors.find_map(|dir| Real.id_at(dir).ok());
        let is_same = Real.id_at(&self.path).is_ok_and(|found| found == own);
        let is_vacant = Real.list(&self.path)?.is_empty()
            && nearest.is_some_and(|nearest| nearest.device == own.device);
        if !is_same && !is_vacant {
            return Err(DataDirError::Displaced(self.path.clone()));
        }

        let Self { lock, dir, .. } = Self::open(&self.path)?;
        self.lock = lock;
        self.dir = dir;
        self.disk.set_lock(at(&self.path, self.lock.metadata())?.into());
        Ok(())
    }
}

/// Checks that no process uses a data directory, and returns a shared lock that keeps servers out
/// until it is dropped. Changes nothing on disk. A directory that was never used has no lock.
pub(crate) fn lock_if_unused(path: &Path) -> Result<Option<File>, DataDirError> {
    let file = path.join(LOCK_FILE);
    at(path, fs::read_dir(path)).map_err(DataDirError::Unreadable)?;
    let lock = match at(&file, File::open(&file)) {
        Ok(lock) => lock,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(DataDirError::Unreadable(error)),
    };

    match lock.try_lock_shared() {
        Ok(()) => Ok(Some(lock)),
        Err(TryLockError::WouldBlock) => Err(DataDirError::InUse(path.to_path_buf())),
        Err(TryLockError::Error(error)) => at(&file, Err(error)).map_err(DataDirError::Unreadable),
    }
}

/// Quarantines the data in a directory, durably.
pub(crate) fn quarantine(data: &Path, reason: &str) -> Result<(), DataDirError> {
    Ok(small_file::write(&Real, &data.join(QUARANTINED_FILE), reason.as_bytes())?)
}

/// Returns why the data in a directory was quarantined, if it was.
pub(crate) fn quarantined(data: &Path) -> Result<Option<String>, DataDirError> {
    let reason = small_file::read(&Real, &data.join(QUARANTINED_FILE), QUARANTINED_NOTE_BYTES_MAX)?;
    Ok(reason.map(|reason| String::from_utf8_lossy(&reason).into_owned()))
}

/// Moves all data of a replica to `<name>.corrupt-<n>` beside it, and records the rejoin. Returns
/// the new paths. Afterwards the directory is like a new one.
///
/// The data is quarantined first, so a start after a crash continues here.
pub(crate) fn set_aside(data: &Path, now: TimestampMs) -> Result<Vec<PathBuf>, DataDirError> {
    let _locked = DataDir::open(data)?;
    if quarantined(data)?.is_none() {
        quarantine(data, "its data was being set aside")?;
    }

    let mut aside = Vec::new();
    let mut set_aside = |name: &str, max| -> io::Result<()> {
        let path = data.join(name);
        if path.exists() {
            aside.push(move_aside(&path, max)?);
        }
        Ok(())
    };

    set_aside("meta", META_CORRUPT_MAX)?;
    set_aside("snapshot", DATA_CORRUPT_MAX)?;
    set_aside("wal", DATA_CORRUPT_MAX)?;

    // The quarantine ends last, when no old data is left and the rejoin is recorded.
    rejoins::record(data, now)?;
    set_aside(QUARANTINED_FILE, DATA_CORRUPT_MAX)?;
    Ok(aside)
}

/// Renames `path` to the first free `<name>.corrupt-<n>` beside it, or else replaces number `max`.
/// For example, with a `max` of 3, the two oldest copies and the newest one are kept.
fn move_aside(path: &Path, max: u32) -> io::Result<PathBuf> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let aside = |n: u32| path.with_file_name(format!("{name}.corrupt-{n}"));
    let free = (1..=max).map(aside).find(|aside| !aside.exists());
    let to = free.unwrap_or_else(|| aside(max));

    if to.is_dir() {
        at(&to, fs::remove_dir_all(&to))?; // A rename replaces a file, but not a directory.
    }
    disk::replace(&Real, path, &to)?;
    Ok(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_in_use_is_refused_until_it_is_free() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("deep/data");
        let first = DataDir::open(&path).unwrap();
        assert!(matches!(DataDir::open(&path), Err(DataDirError::InUse(at)) if at == path));
        drop(first);
        DataDir::open(&path).unwrap();
        assert!(disk::Disk::free_bytes(&Real, &path).unwrap() > 0);
    }

    #[test]
    fn a_path_that_can_not_be_a_directory_is_named_in_the_error() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "text").unwrap();
        for path in [file.clone(), file.join("below")] {
            let refused = DataDir::open(&path).unwrap_err();
            assert!(refused.to_string().contains(path.to_str().unwrap()), "{refused}");
        }
        let link = dir.path().join("link");
        std::os::unix::fs::symlink("/mnt/missing", &link).unwrap();
        let refused = DataDir::open(&link.join("shard-1")).unwrap_err().to_string();
        assert!(refused.contains("symbolic link to /mnt/missing, which does not"), "{refused}");
    }

    #[test]
    fn data_stays_quarantined_until_all_of_it_is_set_aside() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path();
        assert_eq!(quarantined(data).unwrap(), None);
        quarantine(data, "it differed").unwrap();
        assert_eq!(quarantined(data).unwrap().as_deref(), Some("it differed"));
        for name in ["meta", "wal"] {
            fs::create_dir(data.join(name)).unwrap();
            fs::write(data.join(name).join("file"), name).unwrap();
        }
        // A crash interrupts the first attempt.
        move_aside(&data.join("meta"), DATA_CORRUPT_MAX).unwrap();
        assert!(quarantined(data).unwrap().is_some());
        set_aside(data, 7).unwrap();
        assert_eq!(quarantined(data).unwrap(), None);
        for name in ["meta", "wal"] {
            let kept = fs::read_to_string(data.join(format!("{name}.corrupt-1/file")));
            assert_eq!(kept.unwrap(), name);
        }
        // An unreadable file does not lift the quarantine.
        fs::create_dir(data.join(QUARANTINED_FILE)).unwrap();
        assert!(matches!(quarantined(data), Err(DataDirError::Io(_))));
    }

    #[test]
    fn the_first_and_the_newest_corrupt_data_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        for content in ["first", "second", "third", "fourth"] {
            fs::create_dir(dir.path().join("wal")).unwrap();
            fs::write(dir.path().join("wal/file"), content).unwrap();
            quarantine(dir.path(), content).unwrap();
            let aside = set_aside(dir.path(), 7).unwrap();
            assert_eq!(fs::read_to_string(aside[0].join("file")).unwrap(), content);
        }
        for (number, content) in [(1, "first"), (2, "fourth")] {
            let kept = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
            assert_eq!(kept(&format!("wal.corrupt-{number}/file")), content);
            assert_eq!(kept(&format!("QUARANTINED.corrupt-{number}")), content);
        }
        assert!(!dir.path().join("wal.corrupt-3").exists());
        assert!(rejoins::too_often(dir.path(), 8).unwrap(), "each rejoin is recorded");
    }
}
