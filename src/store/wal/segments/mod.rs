//! Segment files: how one is created, written and read.
//!
//! A file gets its [name](names) only after it is preallocated and its header is on disk. So
//! a segment without a valid header is corrupt, never merely unfinished. Unfinished files end in
//! `.tmp`; recovery ignores them. Every directory change is synced. No sync is retried.

pub(in crate::store::wal) mod format;
pub(in crate::store::wal) mod names;
pub(in crate::store::wal) mod next;
pub(in crate::store::wal) mod sync_marker;

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};

use sagedb_protocol::log::Entry;
use sagedb_types::host;
use sagedb_types::ids::Index;

use crate::store::disk::{self, Disk, FileLoss, OpenFile, OpenMode};
use crate::store::wal::WalOptions;
use crate::store::wal::segments::format::{
    BATCH_HEADER_BYTES, HEADER_BYTES, SEGMENT_START, SegmentHeader, WalRecords,
};
use crate::store::wal::segments::names::Extension;

/// The next segment is filled with zeros in steps of at least this many bytes, each followed by a
/// sync, so that the writer's own syncs wait behind little.
const WAL_FILL_STEP_BYTES: usize = 256 * 1024;

/// The size of the first segment of a log, in bytes. It is small, because a new replica waits until
/// it is filled with zeros, and a node may start with a hundred replicas.
const FIRST_SEGMENT_BYTES: u64 = 1024 * 1024;

/// The offset of the first batch.
pub(crate) const START: u64 = SEGMENT_START as u64;

/// An open segment.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) number: u64,
    pub(crate) identity: u64,
    path: PathBuf,
    pub(crate) file: OpenFile,
}

/// The size of a segment in bytes, unless one batch needs more.
pub(crate) fn usual_bytes(options: &WalOptions, number: u64) -> u64 {
    if number == 1 { options.segment_bytes.min(FIRST_SEGMENT_BYTES) } else { options.segment_bytes }
}

/// Removes the unfinished files that a crash has left.
pub(crate) fn remove_unfinished(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    for path in disk.list(dir)? {
        if path.extension().is_some_and(|extension| extension == "tmp") {
            disk.remove(&path)?;
        }
    }
    Ok(())
}

impl Segment {
    /// Creates a segment and reserves its space, durably.
    pub(crate) fn create(
        options: &WalOptions,
        number: u64,
        extension: Extension,
    ) -> io::Result<Self> {
        let disk = &*options.disk;
        let path = extension.path(&options.dir, number);
        let temp = path.with_extension("tmp");
        let opened = disk.open(&temp, OpenMode::Truncate)?;
        let identity = host::random().max(1);
        let segment = Self { number, identity, path: temp.clone(), file: opened };

        let prepared = segment.prepare(options);
        if let Err(error) = prepared.and_then(|()| disk::replace(disk, &temp, &path)) {
            // Remove the unfinished file, because it takes space on a disk that may be full.
            drop(disk.remove(&temp));
            return Err(error);
        }

        // Open the file again, so that later errors name its final path instead of the temporary
        // one.
        Self::open(disk, path, number, identity)
    }

    /// Preallocates the file and writes the header, durably.
    fn prepare(&self, options: &WalOptions) -> io::Result<()> {
        let Self { number, identity, .. } = *self;
        let bytes = usual_bytes(options, number);
        self.file.allocate(bytes)?;

        let header = SegmentHeader { number, node: options.node, identity };
        self.file.write_at(&header.encode(), 0)?;

        // Later segments are filled with zeros in the background; see `next`.
        if number == 1 { self.zero(START, bytes) } else { self.file.sync() }
    }

    /// Opens an existing segment.
    pub(crate) fn open(
        disk: &dyn Disk,
        path: PathBuf,
        number: u64,
        identity: u64,
    ) -> io::Result<Self> {
        let file = disk.open(&path, OpenMode::Edit)?;
        Ok(Self { number, identity, path, file })
    }

    /// Opens a segment for reading, with the identity in the batch at `offset`. So its header may
    /// be corrupt.
    pub(crate) fn of_batch(
        disk: &dyn Disk,
        path: PathBuf,
        number: u64,
        offset: u64,
    ) -> io::Result<Self> {
        let file = disk.open(&path, OpenMode::Read)?;
        let mut header = [0; BATCH_HEADER_BYTES];
        file.read_exact_at(&mut header, offset)?;
        let identity = format::claimed_identity(&header, 0).unwrap_or_default();
        Ok(Self { number, identity, path, file })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn extension(&self) -> Extension {
        Extension::of(&self.path).unwrap_or(Extension::Log)
    }

    /// Renames the file to `<number>.seg`. The caller syncs the directory.
    pub(crate) fn rename(&self, options: &WalOptions) -> io::Result<Self> {
        let path = Extension::Seg.path(&options.dir, self.number);
        options.disk.rename(&self.path, &path)?;
        Self::open(&*options.disk, path, self.number, self.identity)
    }

    /// Checks that this is still the file at its path, with its header and at least `bytes`.
    pub(crate) fn find_loss(&self, disk: &dyn Disk, bytes: u64) -> io::Result<Option<FileLoss>> {
        // After a truncation, the next batch extends the file again, but leaves zeros before it.
        let mut header = [0; HEADER_BYTES];
        self.file.read_at(&mut header, 0)?;
        if !SegmentHeader::decode(&header).is_ok_and(|header| header.identity == self.identity) {
            return Ok(Some(FileLoss::Overwritten));
        }
        disk::find_loss(disk, &self.path, &*self.file, bytes)
    }

    /// Checks that batches follow each other from `start` to `end`. Returns the start of the last
    /// one.
    pub(crate) fn follow_batches(&self, start: u64, end: u64) -> io::Result<Option<u64>> {
        let mut last = start;
        let mut next = start;
        while next < end {
            let mut header = [0; BATCH_HEADER_BYTES];
            self.file.read_at(&mut header, next)?;
            let Some(len) = format::claimed_len(&header, self.identity) else { return Ok(None) };
            last = next;
            next += len as u64;
        }
        Ok(Some(last))
    }

    /// Overwrites everything between two offsets with zeros, durably, in one sync. A crash may
    /// keep any of the old bytes.
    pub(crate) fn zero(&self, from: u64, until: u64) -> io::Result<()> {
        let zeros = vec![0; WAL_FILL_STEP_BYTES];
        let mut offset = from;
        while offset < until {
            let step = zeros.len().min(usize::try_from(until - offset).unwrap_or(usize::MAX));
            self.file.write_at(&zeros[..step], offset)?;
            offset += step as u64;
        }
        self.file.sync()
    }

    /// Reads and checks the batch at `offset`. Returns all of its bytes.
    pub(crate) fn read_batch(&self, offset: u64) -> io::Result<Vec<u8>> {
        // The header says how long the batch is.
        let mut bytes = vec![0; BATCH_HEADER_BYTES];
        self.file.read_exact_at(&mut bytes, offset)?;
        let len = format::claimed_len(&bytes, self.identity).ok_or_else(|| self.corrupt(offset))?;

        bytes.resize(len, 0);
        self.file.read_exact_at(&mut bytes, offset)?;
        format::batch_at(&bytes, 0, self.identity).ok_or_else(|| self.corrupt(offset))?;
        Ok(bytes)
    }

    /// Reads the batch at `offset`, which must have all `wanted` entries, and returns those.
    pub(crate) fn read_entries(
        &self,
        offset: u64,
        wanted: &Range<Index>,
    ) -> io::Result<Vec<Entry>> {
        let bytes = self.read_batch(offset)?;
        let batch = format::batch_at(&bytes, 0, self.identity);
        let all = batch.and_then(|batch| format::entries(WalRecords(batch.records)).ok());
        let mut all = all.unwrap_or_default();

        let entries = wanted.clone().map(|index| all.remove(&index).map(|(entry, _)| entry));
        entries.collect::<Option<_>>().ok_or_else(|| self.corrupt(offset))
    }

    /// Reads everything up to `end` from the disk itself, not from the page cache.
    pub(crate) fn read_uncached(&self, end: u64) -> io::Result<Vec<u8>> {
        self.file.forget_cached()?;
        let mut bytes = vec![0; usize::try_from(end).map_err(io::Error::other)?];
        self.file.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    }

    /// The error for a batch that was once valid.
    pub(crate) fn corrupt(&self, offset: u64) -> io::Error {
        let path = self.path.display();
        let what = format!("{path}: the batch at byte {offset} is corrupt; check the disk");
        io::Error::new(ErrorKind::InvalidData, what)
    }
}
