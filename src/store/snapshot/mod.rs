//! Snapshots on disk: one file `<index>-<term>.snap` for one state.
//!
//! A snapshot replaces the log up to its last entry, which may be purged once the snapshot is
//! durable. So:
//!
//! - A file gets its final name only when it is complete and synced.
//! - Only the newest snapshot is used. If it is corrupt, that is an error. An older one is never a
//!   fallback, because the log between the two may be purged.
//! - Older files are removed when a newer one is durable. A reader that has one open keeps its
//!   bytes.
//! - After [`Snapshots::close`], nothing changes the disk, even if a thread is still writing.
//!
//! `docs/formats.md` draws the bytes. Read on in `format`, `write` and `read`.

mod codec;
mod format;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod inspect;
mod read;
mod receive;
mod salvage;
mod temp_file;
mod write;

use std::io::{self, BufReader, BufWriter};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};

use sagedb_protocol::log::StoredMembership;
use sagedb_types::host;
use sagedb_types::ids::{Index, LogId, Term};

use crate::metrics::{Histogram, durations};
use crate::store::disk::{self, Disk, FileLoss, FileStream, OpenFile, OpenMode};
use crate::store::load_meter::{LoadMeter, MeteredFile};
use crate::store::snapshot::format::ReadError;
use crate::store::snapshot::temp_file::TempFile;
use crate::store::state::State;

pub use crate::store::snapshot::format::Header;
pub use crate::store::snapshot::inspect::{Inspected, header, inspect, show};
pub use crate::store::snapshot::read::SnapshotElement;
pub(crate) use crate::store::snapshot::read::{read_header, read_state, visit};
pub use crate::store::snapshot::receive::{IncomingSnapshot, ReceivedSnapshot};
pub(crate) use crate::store::snapshot::salvage::salvage;
pub(crate) use crate::store::snapshot::write::write_state;

const EXTENSION: &str = "snap";
/// The name of a snapshot before the first entry.
const EMPTY_NAME: &str = "empty.snap";

/// A complete snapshot on disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotFile {
    /// Its file.
    pub path: PathBuf,
    /// The last entry in it.
    pub last: Option<LogId>,
    /// The membership as of that entry.
    pub membership: Arc<StoredMembership>,
    /// The length of the file.
    pub bytes: u64,
}

/// Why a snapshot can't be written, read or received.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The disk failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The bytes are not what was written.
    #[error("{path}: corrupt snapshot: {reason}")]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// What is corrupt.
        reason: String,
    },
    /// The file is intact, but another version of sage wrote it.
    #[error(
        "{path}: this version of sage can't read the snapshot: {reason}; start the version that \
         wrote the data, or use an empty data directory"
    )]
    Unsupported {
        /// The file.
        path: PathBuf,
        /// The unknown version.
        reason: String,
    },
    /// A newer snapshot exists.
    #[error("the snapshot up to {last:?} is older than the one up to {newest:?}")]
    Outdated {
        /// The last entry of the refused snapshot.
        last: Option<LogId>,
        /// The last entry of the newest snapshot.
        newest: Option<LogId>,
    },
}

impl SnapshotError {
    fn read(path: &Path, error: ReadError) -> Self {
        let path = path.to_owned();
        match error {
            ReadError::Io(error) => Self::Io(error),
            ReadError::Corrupt(reason) => Self::Corrupt { path, reason },
            ReadError::Unsupported(reason) => Self::Unsupported { path, reason },
        }
    }
}

/// The snapshots of one replica. Clones share them. All methods but [`Snapshots::newest`] block on
/// the disk.
#[derive(Clone, Debug)]
pub struct Snapshots {
    shared: Arc<SnapshotDir>,
    /// The progress of the snapshot that is being received or read.
    pub(crate) meter: LoadMeter,
}

#[derive(Debug)]
struct SnapshotDir {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// Held while snapshots are renamed or removed.
    changing: Mutex<()>,
    /// The file stays open, so that it can be read even if another process deletes it.
    newest: Mutex<Option<(SnapshotFile, OpenFile)>>,
    /// Every step that changes the disk holds a read lock.
    closed: RwLock<bool>,
    write_seconds: Histogram,
    /// The size of all temporary files.
    temp_bytes: AtomicU64,
}

impl SnapshotDir {
    /// The newest snapshot, if it goes beyond the entry `last`.
    fn newer_than(&self, last: Option<LogId>) -> Option<SnapshotFile> {
        let index = |last: Option<LogId>| last.map(|last| last.index);
        self.newest().filter(|newest| index(newest.last) > index(last))
    }

    fn newest(&self) -> Option<SnapshotFile> {
        lock(&self.newest).as_ref().map(|(newest, _)| newest.clone())
    }

    /// Begins a step that changes the disk, unless the snapshots are closed. [`Snapshots::close`]
    /// waits until the guard is dropped.
    fn enter(&self) -> io::Result<RwLockReadGuard<'_, bool>> {
        let closed = self.closed.read().unwrap_or_else(PoisonError::into_inner);
        if *closed { Err(io::Error::other("the replica is closed")) } else { Ok(closed) }
    }
}

impl Snapshots {
    /// Opens the directory, creates it if it is missing, and removes unfinished files.
    ///
    /// Checks the header of the newest snapshot; [`Snapshots::read`] checks the rest.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, SnapshotError> {
        disk::make_dir(&*disk, dir)?;
        let (unfinished, files): (Vec<_>, Vec<_>) =
            disk.list(dir)?.into_iter().partition(|path| temp_file::is_temporary(path));
        for path in unfinished {
            disk.remove(&path)?;
        }

        // The previous process may have been killed before it synced the newest name, and the log
        // may be purged because of that snapshot.
        disk.sync_dir(dir)?;

        let named = files.into_iter().filter_map(|path| Some((position_in_name(&path)?, path)));
        let newest = named.max().map(|(position, path)| describe_file(&*disk, path, position));
        let shared = SnapshotDir {
            disk,
            dir: dir.to_path_buf(),
            changing: Mutex::new(()),
            newest: Mutex::new(newest.transpose()?),
            closed: RwLock::new(false),
            write_seconds: durations(),
            temp_bytes: AtomicU64::new(0),
        };
        Ok(Self { shared: Arc::new(shared), meter: LoadMeter::default() })
    }

    /// The directory.
    pub fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// The free space of the disk, in bytes.
    pub(crate) fn free_bytes(&self) -> io::Result<u64> {
        self.shared.disk.free_bytes(self.dir())
    }

    /// How much of the next snapshot is written already, in bytes.
    pub(crate) fn temp_bytes(&self) -> u64 {
        self.shared.temp_bytes.load(Relaxed)
    }

    /// The newest snapshot, if there is one. Does not touch the disk.
    pub fn newest(&self) -> Option<SnapshotFile> {
        self.shared.newest()
    }

    /// How long it took to write each snapshot, in seconds.
    pub fn write_seconds(&self) -> &Histogram {
        &self.shared.write_seconds
    }

    /// Opens the newest snapshot. The file can be read to its end even if a newer one replaces it.
    pub fn open_newest(&self) -> Option<(SnapshotFile, OpenFile)> {
        lock(&self.shared.newest).clone()
    }

    /// The newest snapshot and what has happened to it, if it is no longer the file on disk.
    pub fn find_loss(&self) -> io::Result<Option<(PathBuf, FileLoss)>> {
        let _unchanged = lock(&self.shared.changing);
        let Some((newest, file)) = self.open_newest() else { return Ok(None) };
        let loss = disk::find_loss(&*self.shared.disk, &newest.path, &*file, newest.bytes)?;
        Ok(loss.map(|loss| (newest.path, loss)))
    }

    /// Creates the directory again if it is missing.
    pub fn make_dir(&self) -> io::Result<()> {
        let _open = self.shared.enter()?;
        disk::make_dir(&*self.shared.disk, self.dir())
    }

    /// Writes `state` to a new file, which is durable and the newest snapshot when this returns.
    ///
    /// If a newer snapshot was installed meanwhile, stops early and returns that one.
    pub fn write(&self, state: &State) -> Result<SnapshotFile, SnapshotError> {
        self.write_leaving(state.clone(), 0, &|_| {})
    }

    /// As [`Snapshots::write`], but fails as on a full disk once less than `margin` bytes are free.
    /// A smaller file only has to leave its own size free: with a margin of 64 MiB, a file of 2 MiB
    /// must leave 2 MiB.
    ///
    /// Releases each item once it is written, and calls `report` with the size of the keys and
    /// values so far, in bytes.
    pub fn write_leaving(
        &self,
        state: State,
        margin: u64,
        report: &dyn Fn(u64),
    ) -> Result<SnapshotFile, SnapshotError> {
        let last = state.applied;
        let written = self.write_file(state, margin, report);
        written.or_else(|error| self.shared.newer_than(last).ok_or(error))
    }

    fn write_file(
        &self,
        state: State,
        margin: u64,
        report: &dyn Fn(u64),
    ) -> Result<SnapshotFile, SnapshotError> {
        state.check_loaded().map_err(io::Error::other)?;

        let begun = host::now();
        let header = Header::of(&state);
        let mut file = TempFile::create(&self.shared)?;
        file.margin = margin;
        file.last = state.applied;
        write::write_releasing(state, BufWriter::new(&mut file), report)?;
        file.sync()?;
        self.shared.write_seconds.observe((host::now() - begun).as_secs_f64());

        self.publish(file, &header)
    }

    /// Reads a snapshot and checks every byte.
    pub fn read(&self, snapshot: &SnapshotFile) -> Result<State, SnapshotError> {
        let path = &snapshot.path;
        let (file, bytes) = open_file(&*self.shared.disk, path)?;
        let file = MeteredFile { file, step: self.meter.begin("loading a snapshot", bytes) };
        let state = read_state(file, bytes).map_err(|error| SnapshotError::read(path, error))?;
        check_name(path, position(snapshot.last), state.applied)?;
        Ok(state)
    }

    /// Starts to receive a snapshot file of `bytes` from another replica.
    pub fn receive(&self, bytes: u64) -> Result<IncomingSnapshot, SnapshotError> {
        Ok(IncomingSnapshot::new(TempFile::create(&self.shared)?, bytes, self.meter.clone()))
    }

    /// Stops all disk writes: when this returns, every later step fails. Waits only for the steps
    /// in progress.
    pub fn close(&self) {
        *self.shared.closed.write().unwrap_or_else(PoisonError::into_inner) = true;
    }

    /// Makes a complete, synced file the newest snapshot, and removes the others.
    fn publish(&self, file: TempFile, header: &Header) -> Result<SnapshotFile, SnapshotError> {
        let _changing = lock(&self.shared.changing);
        let last = header.last;
        if let Some(newest) = self.shared.newer_than(last) {
            return Err(SnapshotError::Outdated { last, newest: newest.last });
        }

        let path = self.shared.dir.join(file_name(last));
        let bytes = file.file().size()?;
        file.persist(&path)?;
        let file = self.shared.disk.open(&path, OpenMode::Read)?;

        // The file is durable under its final name, so the older snapshots may go.
        let snapshot =
            SnapshotFile { path, last, membership: Arc::clone(&header.membership), bytes };
        *lock(&self.shared.newest) = Some((snapshot.clone(), file));
        self.remove_all_but(&snapshot.path);
        Ok(snapshot)
    }

    /// Removes older snapshots. If that fails, the next snapshot tries again.
    fn remove_all_but(&self, newest: &Path) {
        let Ok(_open) = self.shared.enter() else { return };
        let SnapshotDir { disk, dir, .. } = &*self.shared;

        let files = disk.list(dir).unwrap_or_default().into_iter();
        for path in files.filter(|path| position_in_name(path).is_some() && path != newest) {
            if let Err(error) = disk.remove(&path) {
                tracing::warn!(path = %path.display(), %error, "an old snapshot remains");
            }
        }
    }
}

/// The position of a snapshot in the log. `None` is before the first entry.
type SnapshotPosition = Option<(Index, Term)>;

fn position(last: Option<LogId>) -> SnapshotPosition {
    last.map(|last| (last.index, last.term))
}

fn file_name(last: Option<LogId>) -> String {
    match last {
        Some(LogId { index, term, .. }) => format!("{index:020}-{term}.{EXTENSION}"),
        None => EMPTY_NAME.into(),
    }
}

/// The position encoded in a file name, or `None` if the file is not a snapshot.
pub(crate) fn position_in_name(path: &Path) -> Option<SnapshotPosition> {
    let name = path.file_name()?.to_str()?;
    if name == EMPTY_NAME {
        return Some(None);
    }

    let (index, term) = name.strip_suffix(EXTENSION)?.strip_suffix('.')?.split_once('-')?;
    let position = (index.parse().ok()?, term.parse().ok()?);
    if index.len() == 20 { Some(Some(position)) } else { None }
}

fn describe_file(
    disk: &dyn Disk,
    path: PathBuf,
    position: SnapshotPosition,
) -> Result<(SnapshotFile, OpenFile), SnapshotError> {
    let (file, bytes) = open_file(disk, &path)?;
    let open = Arc::clone(file.get_ref().file());
    let header = read_header(file, bytes).map_err(|error| SnapshotError::read(&path, error))?;
    check_name(&path, position, header.last)?;
    Ok((SnapshotFile { path, last: header.last, membership: header.membership, bytes }, open))
}

/// Checks that the position in a file's name is that of the last entry in the file.
fn check_name(
    path: &Path,
    named: SnapshotPosition,
    last: Option<LogId>,
) -> Result<(), SnapshotError> {
    if named == position(last) {
        return Ok(());
    }
    let reason = format!("its name says {named:?}, but it holds {last:?}");
    Err(SnapshotError::Corrupt { path: path.to_owned(), reason })
}

fn open_file(disk: &dyn Disk, path: &Path) -> io::Result<(BufReader<FileStream>, u64)> {
    let file = disk.open(path, OpenMode::Read)?;
    let bytes = file.size()?;
    Ok((BufReader::new(FileStream::new(file)), bytes))
}

/// Ignores poisoning: no thread leaves the value half changed.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
pub(crate) mod tests;
