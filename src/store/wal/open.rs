//! Reads a log from disk, repairs a torn tail, and starts the writer.
//!
//! A crash can leave the last batch of records half written: a *torn tail*. That batch was never
//! acknowledged, so it can be cut off. An unreadable batch that was synced, as a later batch or the
//! sync marker proves, is *corruption*: acknowledged entries may be lost, so the log is not opened.
//!
//! Opening has two phases:
//!
//! 1. [`ReadLog`] replays the files of the log, its *segments*, and finds where the log ends. This
//!    changes nothing on disk, so `sage check` uses it, too.
//! 2. [`ReadLog::open`] cuts off a torn tail, syncs the end of the log, and starts the writer
//!    there.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sagedb_base::limits::WAL_SEGMENT_BYTES_MAX;
use sagedb_protocol::log::{Entry, StoredMembership};
use sagedb_types::ids::{GroupId, Index, NodeId};
use tracing::{info, warn};

use crate::store::disk::{self, Disk, FileStream, OpenMode};
use crate::store::load_meter::LoadMeter;
use crate::store::wal::batch_index::BatchPosition;
use crate::store::wal::readable::Readable;
use crate::store::wal::recovery::{Recovery, WalEnd, WalError};
use crate::store::wal::segments::names::{self, Extension};
use crate::store::wal::segments::sync_marker::{self, SyncMarker};
use crate::store::wal::segments::{self, START, Segment};
use crate::store::wal::shared_state::{SharedWal, StoredSegment};
use crate::store::wal::view::LogView;
use crate::store::wal::writer::WalWriter;
use crate::store::wal::{WAL_CACHE_BYTES_MAX, Wal, WalOptions};

/// The content of a log on disk, up to the corruption if there is any.
#[derive(Debug)]
pub struct ReadLog {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    recovery: Recovery,
    /// The number of segments.
    pub segments: usize,
    /// The size of all segments, in bytes.
    pub bytes: u64,
    /// Why the log can't be opened.
    pub corruption: Option<WalError>,
    /// The readable entries, also those after the corruption.
    pub readable: Readable,
}

impl ReadLog {
    /// Reads the log in `dir`. Fails only if the disk does. Keeps no entry in memory.
    pub fn new(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self, WalError> {
        Self::read(disk, dir, usize::MAX, &LoadMeter::default())
    }

    /// As [`ReadLog::new`], for a replica that decodes the entries anyway when it applies them. All
    /// checksums are verified, but commands are decoded only at the end of the log, where those of
    /// a newer version would be. That means three segments: the last one may be empty, and the
    /// one before it nearly so.
    pub fn for_replay(
        disk: Arc<dyn Disk>,
        dir: &Path,
        meter: &LoadMeter,
    ) -> Result<Self, WalError> {
        Self::read(disk, dir, 3, meter)
    }

    /// Reads all segments. Decodes every command in the last `decoded_segments`, and skims the
    /// rest.
    fn read(
        disk: Arc<dyn Disk>,
        dir: &Path,
        decoded_segments: usize,
        meter: &LoadMeter,
    ) -> Result<Self, WalError> {
        let mut log = Self {
            disk,
            dir: dir.to_owned(),
            recovery: Recovery::new(dir),
            segments: 0,
            bytes: 0,
            corruption: None,
            readable: Readable::default(),
        };

        let files = names::list(&*log.disk, dir)?;
        let sizes = files.iter().map(|(_, path)| log.disk.open(path, OpenMode::Read)?.size());
        let step = meter.begin("checking the log", sizes.sum::<io::Result<u64>>()?);

        log.recovery.files.clone_from(&files);
        let mut bytes = Vec::new();
        let skimmed = files.len().saturating_sub(decoded_segments);
        for (number, path) in files {
            log.recovery.skims = log.segments < skimmed;
            read_file(&*log.disk, &path, &mut bytes)?;
            log.segments += 1;
            log.bytes += bytes.len() as u64;
            step.set_done(log.bytes);

            // Replay the segments up to the first corruption. From there on, only record what is
            // still readable, for `sage check` and a repair.
            if log.corruption.is_none() {
                let Err(error) = log.recovery.segment(number, &bytes) else { continue };
                log.corruption = Some(error);
                log.readable = Readable::of(&log.recovery);
            }
            log.readable.add_segment(&mut log.recovery, number, &bytes);
        }

        // Finally, check that the log has lost neither its start nor its end.
        let synced = sync_marker::read(&*log.disk, dir)?;
        if log.corruption.is_none() {
            log.corruption = log.recovery.finish(synced).err();
            log.readable = Readable::of(&log.recovery);
            log.readable.has_end = log.segments > 0;
        }
        log.readable.finish(synced);
        Ok(log)
    }

    /// The run of readable entries that continues a state whose next entry is `next`. It may begin
    /// earlier, and ends at `next` if that entry can't be read.
    pub fn run_at(&self, next: Index) -> Range<Index> {
        let mut runs = self.readable.runs.iter();
        runs.find(|run| run.start <= next && next <= run.end).cloned().unwrap_or(next..next)
    }

    /// Reads a part of one [run](Self::run_at) from disk, and returns the entries of one batch at a
    /// time. Blocks.
    pub fn entries(&self, range: Range<Index>) -> impl Iterator<Item = io::Result<Vec<Entry>>> {
        let batches_max = if range.is_empty() { 0 } else { usize::MAX };
        let batches = self.recovery.index.lookup(range.start, range.end, batches_max);
        let mut next = range.start;

        batches.into_iter().map(move |(BatchPosition { segment, offset }, until)| {
            let wanted = std::mem::replace(&mut next, until)..until;
            let segment =
                Segment::of_batch(&*self.disk, self.recovery.path(segment), segment, offset)?;
            segment.read_entries(offset, &wanted)
        })
    }

    /// The node that wrote the log.
    pub fn node(&self) -> Option<NodeId> {
        self.recovery.node
    }

    /// The vote, the commit position and the entries.
    pub fn view(&self) -> &LogView {
        &self.recovery.view
    }

    /// The group that the log founds, and its name.
    pub fn group(&self) -> Option<&(GroupId, Arc<str>)> {
        self.recovery.group.as_ref()
    }

    /// The last membership in the log, even if it comes after the corruption.
    pub fn membership(&self) -> Option<&StoredMembership> {
        self.recovery.membership.as_ref()
    }

    /// Whether the log ends in a batch that was never acknowledged.
    pub fn is_torn(&self) -> bool {
        self.corruption.is_none()
            && self.recovery.segments.iter().any(|segment| segment.has_remains)
    }

    /// Opens the log for `node`. If the log is corrupt, changes nothing.
    pub fn open(self, node: NodeId, segment_bytes: u64) -> Result<Wal, WalError> {
        self.open_with(node, segment_bytes, WAL_CACHE_BYTES_MAX)
    }

    /// As [`ReadLog::open`], with this many bytes of entries in memory.
    pub(super) fn open_with(
        mut self,
        node: NodeId,
        segment_bytes: u64,
        cache_bytes_max: usize,
    ) -> Result<Wal, WalError> {
        assert!(
            (2 * START..=WAL_SEGMENT_BYTES_MAX).contains(&segment_bytes),
            "a segment has between {} and {WAL_SEGMENT_BYTES_MAX} bytes, not {segment_bytes}",
            2 * START
        );

        let disk = Arc::clone(&self.disk);
        let dir = self.dir.clone();
        if let Some(error) = self.corruption.take() {
            // The sync marker may be the only proof of the corruption, so make the marker durable.
            if let WalError::Corrupt { .. } = error {
                sync_marker::sync(&*disk, &dir)?;
            }
            return Err(error);
        }

        if let Some(found) = self.node()
            && found != node
        {
            return Err(WalError::OtherNode { path: dir, found, node });
        }

        let options = WalOptions { disk, dir, node, segment_bytes };
        let shared = start(&options, self.recovery, cache_bytes_max)?;
        Ok(Wal::new(shared))
    }
}

/// Reads a segment into `bytes`, replacing their content. Reserves no more memory than needed.
fn read_file(disk: &dyn Disk, path: &Path, bytes: &mut Vec<u8>) -> io::Result<()> {
    let file = disk.open(path, OpenMode::Read)?;
    let size = file.size()?.min(WAL_SEGMENT_BYTES_MAX);
    bytes.clear();
    bytes.reserve_exact(usize::try_from(size).unwrap_or(usize::MAX));
    FileStream::new(file).take(size).read_to_end(bytes).map(drop)
}

/// Prepares the files and starts the writer.
fn start(
    options: &WalOptions,
    recovery: Recovery,
    cache_bytes_max: usize,
) -> Result<Arc<SharedWal>, WalError> {
    let WalOptions { disk, dir, .. } = options;
    disk::make_dir(&**disk, dir)?;
    segments::remove_unfinished(&**disk, dir)?;
    // The previous process may have been killed before it synced the name of a segment.
    disk.sync_dir(dir)?;

    // Continue at the end of the log, or create the first segment of a new log.
    let (files, end) = if let Some(end) = recovery.end {
        (clean_up(options, &recovery, end)?, end)
    } else {
        let first = Segment::create(options, 1, Extension::Log)?;
        let position = BatchPosition { segment: 1, offset: START };
        let mut files = SegmentFiles::new();
        files.insert(1, StoredSegment::new(first, START)?);
        (files, WalEnd { position, sequence: 1 })
    };
    let Recovery { mut view, index, .. } = recovery;
    view.set_cache_limit(cache_bytes_max);

    let current = Arc::clone(&files[&end.position.segment].segment);
    info!(
        dir = %dir.display(),
        segments = files.len(),
        last = ?view.last(),
        purged = ?view.purged(),
        "log recovered"
    );

    let shared = Arc::new(SharedWal::new(Arc::clone(disk), view, index, files));
    let marker = SyncMarker::open(&**disk, dir)?;
    WalWriter::start(&shared, options.clone(), marker, current, end)?;
    Ok(shared)
}

type SegmentFiles = BTreeMap<u64, StoredSegment>;

/// Truncates a torn batch, removes the segments after the end, and syncs the end of the log.
/// Returns the segments of the log.
fn clean_up(options: &WalOptions, recovery: &Recovery, end: WalEnd) -> io::Result<SegmentFiles> {
    let disk = &options.disk;
    let mut files = SegmentFiles::new();
    let mut unused = Vec::new();
    for found in &recovery.segments {
        let segment =
            Segment::open(&**disk, recovery.path(found.number), found.number, found.identity)?;
        if found.has_remains {
            warn!(
                segment = %segment.path().display(),
                offset = found.end,
                batch = end.sequence,
                "cutting a batch that was never acknowledged; a crash interrupted its write"
            );
            segment.zero(found.end, segment.file.size()?)?;
        }

        if found.number > end.position.segment {
            unused.push(segment);
        } else {
            files.insert(found.number, StoredSegment::new(segment, found.end)?);
        }
    }

    // Remove the newest segment first, so that a crash leaves no gap in the numbers.
    for segment in unused.iter().rev() {
        disk::remove(&**disk, segment.path())?;
    }

    let current = &files[&end.position.segment].segment;
    let bytes = segments::usual_bytes(options, current.number);
    if current.file.size()? < bytes {
        current.file.allocate(bytes)?;
    }

    // After a failed sync, pages look clean although they are not on disk, and a later sync writes
    // nothing (Rebello et al., ATC '20). Only the last batch can be affected, so it is written
    // again.
    if let Some(last) = recovery.last_batch {
        current.file.write_at(&current.read_batch(last)?, last)?;
    }
    current.file.sync()?;
    Ok(files)
}
