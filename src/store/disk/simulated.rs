//! A disk in memory that records every step, for tests and simulations.
//!
//! [`Media`] turns the steps into what is durable and what a crash may lose. After a process crash
//! without a power loss, [`Simulated::on`] continues with everything that was written. The disk can
//! also fail or lie: see [`Fault`].

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use crate::store::disk::media::{DiskStep, FileChange, Inode, Media, MediaFile, Names, Rename};
use crate::store::disk::{Disk, DiskFile, FileId, OpenFile, OpenMode, parent};

/// What goes wrong with a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fault {
    /// The step fails.
    Fail(ErrorKind),
    /// A write reports success but does nothing. Other steps are not affected.
    Drop,
    /// A write lands this many bytes past its offset. Other steps are not affected.
    Misdirect(usize),
}

/// A disk in memory. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Simulated(Arc<Mutex<DiskState>>);

#[derive(Debug, Default)]
struct DiskState {
    /// The files as processes see them.
    files: Vec<Vec<u8>>,
    names: Names,
    steps: Vec<DiskStep>,
    /// By the number of the step, counted from 0.
    faults: BTreeMap<usize, Fault>,
    /// The number of steps so far.
    done: usize,
    /// The bytes that all files together may have.
    capacity: Option<usize>,
    /// The number of the step at which the machine loses its power.
    end: Option<usize>,
    off: Arc<AtomicBool>,
}

impl Simulated {
    /// Creates an empty disk.
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates the disk that a process finds when it starts on `media`.
    pub fn on(media: &Media) -> Self {
        let visible = |file: &MediaFile| {
            let mut bytes = file.durable.clone();
            file.phantom.iter().chain(&file.pending).for_each(|change| change.apply(&mut bytes));
            bytes
        };

        let mut names = media.names.clone();
        media.pending.iter().for_each(|rename| rename.apply(&mut names));
        let files = media.files.iter().map(visible).collect();
        Self(Arc::new(Mutex::new(DiskState { files, names, ..DiskState::default() })))
    }

    /// Schedules a fault for the step with this number, counted from 0.
    pub fn plan(&self, step: usize, fault: Fault) {
        self.lock().faults.insert(step, fault);
    }

    /// Limits the size of all files together, in bytes.
    pub fn limit(&self, capacity: Option<usize>) {
        self.lock().capacity = capacity;
    }

    /// The size of all files that have a name, in bytes.
    pub fn used(&self) -> usize {
        self.lock().used()
    }

    /// Turns the machine off after this many further steps. All later steps fail.
    pub fn end_after(&self, steps: usize) {
        let mut state = self.lock();
        state.end = Some(state.done + steps);
    }

    /// Whether the machine is off.
    pub fn power(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.lock().off)
    }

    /// Removes and returns the steps since the last call.
    pub fn take_steps(&self) -> Vec<DiskStep> {
        std::mem::take(&mut self.lock().steps)
    }

    /// The number of steps that [`Simulated::take_steps`] would return.
    pub fn steps(&self) -> usize {
        self.lock().steps.len()
    }

    fn lock(&self) -> MutexGuard<'_, DiskState> {
        self.0.lock().expect("no panic under the lock")
    }
}

impl DiskState {
    /// Begins a step and returns its fault.
    fn begin(&mut self) -> io::Result<Option<Fault>> {
        if self.end.is_some_and(|end| end <= self.done) {
            self.off.store(true, Ordering::SeqCst);
        }
        if self.off.load(Ordering::SeqCst) {
            return Err(io::Error::other("the machine is off"));
        }

        let fault = self.faults.remove(&self.done);
        self.done += 1;
        match fault {
            Some(Fault::Fail(kind)) => Err(io::Error::new(kind, "the simulated disk fails")),
            fault => Ok(fault),
        }
    }

    fn rename(&mut self, from: Option<&Path>, to: Option<(&Path, Inode)>) {
        let to = to.map(|(path, node)| (path.to_owned(), node));
        let rename = Rename { from: from.map(Path::to_owned), to };
        rename.apply(&mut self.names);
        self.steps.push(DiskStep::Renamed(rename));
    }

    fn change(&mut self, file: usize, change: FileChange) {
        change.apply(&mut self.files[file]);
        self.steps.push(DiskStep::Changed(file, change));
    }

    fn used(&self) -> usize {
        let files = self.names.values().filter_map(|node| match node {
            Inode::File(file) => Some(self.files[*file].len()),
            Inode::Directory => None,
        });
        files.sum()
    }

    /// Checks that a file can grow to `end`.
    fn reserve(&self, file: usize, end: usize) -> io::Result<()> {
        let more = end.saturating_sub(self.files[file].len());
        let full = |capacity| more > 0 && self.used() + more > capacity;
        if self.capacity.is_some_and(full) { Err(ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn file(&self, path: &Path) -> io::Result<usize> {
        match self.names.get(path) {
            Some(Inode::File(file)) => Ok(*file),
            Some(Inode::Directory) => Err(ErrorKind::IsADirectory.into()),
            None => Err(ErrorKind::NotFound.into()),
        }
    }
}

impl Disk for Simulated {
    fn open(&self, path: &Path, how: OpenMode) -> io::Result<OpenFile> {
        let mut state = self.lock();
        let file = match (state.file(path), how) {
            (Ok(_), OpenMode::New) => return Err(ErrorKind::AlreadyExists.into()),
            (Ok(file), OpenMode::Truncate) => {
                state.begin()?;
                state.change(file, FileChange::Truncate);
                file
            }
            (Ok(file), OpenMode::Read | OpenMode::Edit | OpenMode::Keep) => file,
            (Err(error), OpenMode::Read | OpenMode::Edit) => return Err(error),
            (Err(_), OpenMode::Keep | OpenMode::Truncate | OpenMode::New) => {
                let dir = parent(path);
                if dir != Path::new("/") && state.names.get(dir) != Some(&Inode::Directory) {
                    return Err(ErrorKind::NotFound.into());
                }

                state.begin()?;
                let file = state.files.len();
                state.files.push(Vec::new());
                state.rename(None, Some((path, Inode::File(file))));
                file
            }
        };

        Ok(Arc::new(SimulatedFile { disk: self.clone(), file, writable: how != OpenMode::Read }))
    }

    fn id_at(&self, path: &Path) -> io::Result<FileId> {
        Ok(FileId { device: 0, inode: self.lock().file(path)? as u64 })
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        let state = self.lock();
        let here = state.names.keys().filter(|path| parent(path) == dir);
        Ok(here.cloned().collect())
    }

    fn make_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.lock();
        if !state.names.contains_key(dir) {
            state.begin()?;
            state.rename(None, Some((dir, Inode::Directory)));
        }
        Ok(())
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.lock();
        let file = state.file(from)?;
        state.begin()?;
        state.rename(Some(from), Some((to, Inode::File(file))));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.lock();
        state.file(path)?;
        state.begin()?;
        state.rename(Some(path), None);
        Ok(())
    }

    fn free_bytes(&self, _dir: &Path) -> io::Result<u64> {
        let state = self.lock();
        Ok(state.capacity.unwrap_or(usize::MAX).saturating_sub(state.used()) as u64)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.lock();
        state.begin()?;
        state.steps.push(DiskStep::SyncedDir(dir.into()));
        Ok(())
    }
}

#[derive(Debug)]
struct SimulatedFile {
    disk: Simulated,
    file: usize,
    writable: bool,
}

impl DiskFile for SimulatedFile {
    fn id(&self) -> io::Result<FileId> {
        Ok(FileId { device: 0, inode: self.file as u64 })
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.disk.lock().files[self.file].len() as u64)
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let state = self.disk.lock();
        let content = &state.files[self.file];
        let from = usize::try_from(offset).map_or(content.len(), |from| from.min(content.len()));
        let read = bytes.len().min(content.len() - from);
        bytes[..read].copy_from_slice(&content[from..from + read]);
        Ok(read)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        if !self.writable {
            return Err(ErrorKind::PermissionDenied.into());
        }

        let mut state = self.disk.lock();
        let mut offset = usize::try_from(offset).map_err(io::Error::other)?;
        match state.begin()? {
            Some(Fault::Drop) => return Ok(()),
            Some(Fault::Misdirect(by)) => offset += by,
            Some(Fault::Fail(_)) | None => {}
        }

        state.reserve(self.file, offset + bytes.len())?;
        state.change(self.file, FileChange::Write(offset, bytes.into()));
        Ok(())
    }

    fn allocate(&self, bytes: u64) -> io::Result<()> {
        let mut state = self.disk.lock();
        let bytes = usize::try_from(bytes).map_err(io::Error::other)?;
        state.begin()?;
        state.reserve(self.file, bytes)?;
        state.change(self.file, FileChange::Grow(bytes));
        Ok(())
    }

    fn forget_cached(&self) -> io::Result<()> {
        Ok(()) // There is no page cache.
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.lock();
        let begun = state.begin();
        if begun.is_ok() {
            state.steps.push(DiskStep::Synced(self.file));
        } else if !state.off.load(Ordering::SeqCst) {
            state.steps.push(DiskStep::FailedSync(self.file));
        }
        begun.map(drop)
    }
}
