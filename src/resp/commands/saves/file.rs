//! The files of a save.
//!
//! ```text
//! dump.rdb         the last save
//! dump.rdb.new     the next one, while it is written
//! dump.rdb.saved   the size and checksum of the last save, and for a moment those of the next
//! dump.rdb.kept-1  a file that had the name, but is not a current save of this node
//! ```
//!
//! The content of a file can't show whether it is the last save, because an operator may put an
//! older save back in order to restore it. So `.saved` identifies it. That list is replaced before
//! the file is, and so names the right one wherever a crash happens.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use super::export::CHUNK_BYTES;
use crate::store::disk::{self, Disk, Real, at};

/// Only the owner may read a save, like the rest of the data.
const MODE: u32 = 0o600;
/// The file is synced after so many bytes, so that one long sync doesn't stall those of the log.
const SYNC_BYTES: usize = 4 * 1024 * 1024;
/// A longer list of saves is not ours.
const LIST_BYTES_MAX: u64 = 256;

/// The path of a node's save. All methods block.
#[derive(Clone)]
pub(super) struct SaveFile(PathBuf);

impl SaveFile {
    pub(super) fn new(path: PathBuf) -> Self {
        Self(path)
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// When this node wrote the file, in seconds since the epoch; `None` if it didn't.
    pub(super) fn saved_at(&self) -> Option<u64> {
        let modified = fs::metadata(&self.0).and_then(|file| file.modified()).ok()?;
        let seconds = modified.duration_since(UNIX_EPOCH).ok()?.as_secs();
        self.own_fingerprint().ok()?.map(|_| seconds)
    }

    /// Starts the next save. Its writes fail if they would leave less than `kept_bytes` free.
    pub(super) fn begin<F>(&self, kept_bytes: F) -> io::Result<SpaceLimitedFile<F>> {
        let path = self.sibling("new");
        Ok(SpaceLimitedFile { file: create(&path)?, path, kept_bytes, unsynced: 0 })
    }

    /// Makes the next save the last one, durably. Returns `now`, which becomes its time.
    pub(super) fn commit(&self, now: u64) -> io::Result<u64> {
        let next = self.sibling("new");
        let file = at(&next, File::open(&next))?;
        at(&next, file.set_modified(UNIX_EPOCH + Duration::from_secs(now)))?;
        at(&next, file.sync_all())?;

        self.rename_foreign()?;
        let old = self.own_fingerprint()?.unwrap_or_default();
        let new = fingerprint(&next)?;
        self.write_list(&format!("{old}\n{new}"))?;
        disk::replace(&Real, &next, &self.0)?;

        // From now on, the old save must be kept if an operator puts it back.
        self.write_list(&new)?;
        Ok(now)
    }

    fn write_list(&self, list: &str) -> io::Result<()> {
        let next = self.sibling("saved.new");
        let mut file = create(&next)?;
        at(&next, file.write_all(list.as_bytes()).and_then(|()| file.sync_all()))?;
        disk::replace(&Real, &next, &self.sibling("saved"))
    }

    /// Removes an incomplete save, if there is one.
    pub(super) fn abandon(&self) {
        fs::remove_file(self.sibling("new")).ok();
    }

    /// Gives the file another name if this node has not written it.
    pub(super) fn rename_foreign(&self) -> io::Result<()> {
        if !self.0.is_file() || self.own_fingerprint()?.is_some() {
            return Ok(());
        }
        self.rename("is not a save of this node, and is not loaded")
    }

    /// Gives the file another name, if it exists. The warning says that it has this `problem`.
    pub(super) fn rename(&self, problem: &str) -> io::Result<()> {
        if !self.0.is_file() {
            return Ok(());
        }

        let mut names = (1..u32::MAX).map(|number| self.sibling(&format!("kept-{number}")));
        let kept = names.find(|name| !name.exists());
        let kept = kept.ok_or(io::ErrorKind::AlreadyExists)?;
        disk::replace(&Real, &self.0, &kept)?;

        let [path, kept] = [&self.0, &kept].map(|path| path.display());
        tracing::warn!(
            "{path} {problem}; it is now {kept}, so that no backup job copies it; to \
             restore its keys, run `sage restore {kept}`"
        );
        Ok(())
    }

    /// The fingerprint of the file, if it exists and this node has written it.
    fn own_fingerprint(&self) -> io::Result<Option<String>> {
        let path = self.sibling("saved");
        let mut list = Vec::new();
        match File::open(&path) {
            Ok(file) => _ = at(&path, file.take(LIST_BYTES_MAX).read_to_end(&mut list))?,
            Err(error) if is_not_ours(&error) => return Ok(None),
            Err(error) => return at(&path, Err(error)),
        }

        // The node can read each file that it has written.
        let is_listed =
            |own: &String| String::from_utf8_lossy(&list).lines().any(|line| line == own);
        match fingerprint(&self.0) {
            Ok(own) => Ok(Some(own).filter(is_listed)),
            Err(error) if is_not_ours(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn sibling(&self, suffix: &str) -> PathBuf {
        let mut path = self.0.clone().into_os_string();
        path.push(format!(".{suffix}"));
        path.into()
    }
}

fn is_not_ours(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidInput, NotFound, PermissionDenied};
    matches!(error.kind(), NotFound | PermissionDenied | InvalidInput)
}

/// The size of an RDB file, and the checksum at its end. A shorter file is invalid input.
fn fingerprint(path: &Path) -> io::Result<String> {
    let mut file = at(path, File::open(path))?;
    let mut checksum = [0; 8];
    let size = at(path, file.seek(SeekFrom::End(-8)))? + 8;
    at(path, file.read_exact(&mut checksum))?;
    Ok(format!("{size} {:016x}", u64::from_le_bytes(checksum)))
}

/// Creates a new file. It never follows a link that was left under this name.
fn create(path: &Path) -> io::Result<File> {
    fs::remove_file(path).ok();
    at(path, OpenOptions::new().write(true).create_new(true).mode(MODE).open(path))
}

/// A file that doesn't take the space that the replicas need in order to accept writes.
pub(super) struct SpaceLimitedFile<F> {
    file: File,
    path: PathBuf,
    kept_bytes: F,
    unsynced: usize,
}

impl<F: Fn() -> u64> Write for SpaceLimitedFile<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
        let free = Real.free_bytes(disk::parent(&self.path))?;
        let kept = (self.kept_bytes)();
        if free < kept.saturating_add(chunk.len() as u64) {
            let text = format!(
                "the disk has no space for the file: {} MiB must stay free for writes, including \
                 --min-free-disk",
                kept >> 20
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }

        let written = at(&self.path, self.file.write(chunk))?;
        self.unsynced += written;
        if self.unsynced >= SYNC_BYTES {
            at(&self.path, self.file.sync_data())?;
            self.unsynced = 0;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
