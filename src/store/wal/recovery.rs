//! Decides from the bytes of a log whether it ends cleanly, in a torn batch, or is corrupt.
//!
//! [`Recovery`] reads the segments from the oldest to the newest. The writer starts a batch only
//! after the previous one is on disk, so a crash leaves at most the newest batch incomplete. Such a
//! torn batch was never acknowledged and is truncated. If a later batch can still be read, the log
//! is corrupt: that is an error, and nothing is truncated.
//!
//! Corruption of the last batch looks like a torn write. The sync marker distinguishes the two,
//! except after a power loss, when the marker may be stale.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sagedb_base::limits::COUNTER_MAX;
use sagedb_protocol::command::{Action, RaftCommand};
use sagedb_protocol::log::{Entry, Payload, StoredMembership};
use sagedb_types::ids::{GroupId, LogId, NodeId};

use crate::store::wal::batch_index::{BatchIndex, BatchPosition};
use crate::store::wal::segments::format::{
    BatchRef, FORMAT_VERSION, HeaderError, SEGMENT_START, SegmentHeader, WalRecord, WalRecords,
    batch_at, find_batches,
};
use crate::store::wal::segments::names::Extension;
use crate::store::wal::view::{LogView, index_after};

/// Why a log can't be opened.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// The disk failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// Acknowledged data can't be read. Nothing on disk was changed.
    #[error(
        "{segment} is corrupt at byte {offset}, batch {sequence}: {why}; the log is good up to {}",
        last_good.map_or("its start".to_owned(), |id| format!("entry {id}"))
    )]
    Corrupt {
        /// The segment.
        segment: PathBuf,
        /// The offset of the corruption, in bytes.
        offset: u64,
        /// The sequence number of the batch that should be there.
        sequence: u64,
        /// The last entry before the corruption.
        last_good: Option<LogId>,
        /// The kind of corruption.
        why: Why,
    },
    /// The log belongs to another node.
    #[error("{path} was written by {found}, not by {node}; check the data directory")]
    OtherNode {
        /// The segment or the log.
        path: PathBuf,
        /// The node that wrote it.
        found: NodeId,
        /// The expected node.
        node: NodeId,
    },
    /// The log has another format.
    #[error(
        "{segment} has format version {found}, but this version of sage reads only version \
         {FORMAT_VERSION}; start the version that wrote the data, or use an empty data directory"
    )]
    Version {
        /// The segment.
        segment: PathBuf,
        /// Its format version.
        found: u32,
    },
}

/// The kinds of log corruption.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Why {
    /// The header is invalid. A crash can't cause that: a segment gets its name only after its
    /// header is on disk.
    #[error("the segment's header can't be read")]
    Header,
    /// The number in the header differs from the one in the name.
    #[error("the segment says it is number {0}")]
    Renumbered(u64),
    /// A segment is missing, although a later one exists.
    #[error("segment {0} is missing")]
    SegmentMissing(u64),
    /// A later batch can be read.
    #[error("it can't be read, but batch {by} can")]
    Followed {
        /// The sequence number of the later batch.
        by: u64,
    },
    /// The checksum of the batch is valid, but its records are not. So the disk is good, and the
    /// data may be, too.
    #[error("{0}, although its checksum is right; start the version of sage that wrote the data")]
    Malformed(String),
    /// The first entry does not follow the last purged one.
    #[error("the log does not begin where it was purged to")]
    StartMissing,
    /// The sync marker says that the log had more batches.
    #[error("it can't be read, but batches up to {synced} were on disk")]
    EndMissing {
        /// The last batch that was certainly on disk.
        synced: u64,
    },
}

impl Why {
    /// Whether a copy of a log can have this defect if the log was written meanwhile. For example,
    /// `tar --sort=name` copies the sync marker after the segments, so the marker is ahead of them.
    pub(crate) fn may_be_copy(&self) -> bool {
        !matches!(self, Self::Header | Self::Renumbered(_) | Self::Malformed(_))
    }
}

/// The end of a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WalEnd {
    /// The position of the next batch, if it fits there.
    pub(super) position: BatchPosition,
    /// The sequence number of the next batch.
    pub(super) sequence: u64,
}

/// A segment that recovery has read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RecoveredSegment {
    pub(super) number: u64,
    pub(super) identity: u64,
    /// The offset of the end of its last batch.
    pub(super) end: u64,
    /// Whether remains of a torn batch follow there.
    pub(super) has_remains: bool,
}

/// The content of a log, as far as it was read.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    dir: PathBuf,
    /// The files of the segments, by number.
    pub(super) files: Vec<(u64, PathBuf)>,
    /// Whether to [skim](WalRecords::next_record) the next segments.
    pub(super) skims: bool,
    /// The node that wrote the log.
    pub(super) node: Option<NodeId>,
    pub(super) view: LogView,
    pub(super) index: BatchIndex,
    /// The segments, oldest first.
    pub(super) segments: Vec<RecoveredSegment>,
    /// `None` if there is no batch.
    pub(super) end: Option<WalEnd>,
    /// The offset of the last batch, in the segment where the log ends.
    pub(super) last_batch: Option<u64>,
    /// The group that the log founds, and its name.
    pub(super) group: Option<(GroupId, Arc<str>)>,
    /// The last membership in the log, even if it comes after the corruption.
    pub(super) membership: Option<StoredMembership>,
}

impl Recovery {
    /// Starts to read the log in `dir`.
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), ..Self::default() }
    }

    /// The file of a segment. A missing one is named like the newest.
    pub(super) fn path(&self, number: u64) -> PathBuf {
        if let Ok(at) = self.files.binary_search_by_key(&number, |(number, _)| *number) {
            return self.files[at].1.clone();
        }
        let newest = self.files.last().and_then(|(_, path)| Extension::of(path));
        newest.unwrap_or(Extension::Log).path(&self.dir, number)
    }

    /// Reads the next segment: the whole file with this number in its name.
    pub(super) fn segment(&mut self, number: u64, bytes: &[u8]) -> Result<(), WalError> {
        // Can't overflow: a segment with a higher number than `COUNTER_MAX` is corrupt.
        let next = self.segments.last().map_or(number, |before| before.number + 1);
        if next != number {
            return Err(self.corruption(next, 0, Why::SegmentMissing(next)));
        }

        // The header must match the name of the file, and the node of the earlier segments.
        let path = || self.path(number);
        let header = match SegmentHeader::decode(bytes) {
            Ok(header) if header.number == number => header,
            Ok(header) => return Err(self.corruption(number, 0, Why::Renumbered(header.number))),
            Err(HeaderError::Corrupt) => return Err(self.corruption(number, 0, Why::Header)),
            Err(HeaderError::Version(found)) => {
                return Err(WalError::Version { segment: path(), found });
            }
        };
        if let Some(node) = self.node
            && node != header.node
        {
            return Err(WalError::OtherNode { path: path(), found: header.node, node });
        }
        self.node = Some(header.node);

        // Replay batches as long as they are intact and consecutive.
        let mut offset = SEGMENT_START;
        while let Some(batch) = self.next_batch(bytes, offset, &header) {
            self.replay(&batch, BatchPosition { segment: number, offset: offset as u64 })?;
            offset = batch.end;
        }

        // Only a torn batch may follow. An intact later batch proves corruption, because the writer
        // starts a batch only after the previous one is on disk.
        let remains = find_batches(bytes, offset, header.identity);
        for found in &remains {
            if let Some(batch) = batch_at(bytes, *found, header.identity)
                && batch.sequence >= self.next_sequence(number).unwrap_or(0)
            {
                return Err(self.followed(number, offset, *found, batch.sequence));
            }
        }

        let identity = header.identity;
        let end = offset as u64;
        let has_remains = !remains.is_empty();
        self.segments.push(RecoveredSegment { number, identity, end, has_remains });
        Ok(())
    }

    /// Ends the recovery. `synced` is the sync marker: a log that ends before it has lost its end.
    pub(super) fn finish(&mut self, synced: Option<u64>) -> Result<(), WalError> {
        let first = self.segments.first().copied();
        let first_number = first.map_or(1, |first| first.number);

        // Every batch up to the sync marker was on disk, so none of them can be torn.
        let next = self.end.map_or(1, |end| end.sequence);
        if let Some(synced) = synced
            && synced >= next
        {
            let (segment, offset) = match self.end {
                Some(end) => (end.position.segment, end.position.offset),
                None => (first_number, 0),
            };
            return Err(self.corruption(segment, offset, Why::EndMissing { synced }));
        }

        // Only a purge removes old segments, and it keeps all entries after the purged one.
        let span = self.view.span();
        let has_start = match self.view.purged() {
            Some(purged) => span.is_empty() || span.start == purged.index + 1,
            None => first_number == 1,
        };
        if !has_start {
            return Err(self.corruption(first_number, 0, Why::StartMissing));
        }

        // A log without batches continues in its first segment.
        if self.end.is_none()
            && let Some(first) = first
        {
            let position = BatchPosition { segment: first.number, offset: first.end };
            self.end = Some(WalEnd { position, sequence: 1 });
        }
        Ok(())
    }

    /// The sequence number of the next batch. It is unknown at the start of a log that was purged.
    fn next_sequence(&self, segment: u64) -> Option<u64> {
        let oldest = self.segments.first().map_or(segment, |oldest| oldest.number);
        match self.end {
            Some(end) => Some(end.sequence),
            None if oldest == 1 => Some(1),
            None => None,
        }
    }

    /// Returns the batch at `offset`, if it is the next one.
    fn next_batch<'a>(
        &self,
        bytes: &'a [u8],
        offset: usize,
        header: &SegmentHeader,
    ) -> Option<BatchRef<'a>> {
        let next = self.next_sequence(header.number);
        let batch = batch_at(bytes, offset, header.identity)?;
        match next {
            Some(next) if batch.sequence != next => None,
            Some(_) | None => Some(batch),
        }
    }

    /// The error for a batch that can't be read at `offset` of segment `number`, although the later
    /// batch with the sequence number `by` is intact at the offset `found`.
    fn followed(&self, number: u64, offset: usize, found: usize, by: u64) -> WalError {
        // At the start of a segment, the missing batch may be the last one of the segment before.
        let before = self.segments.last().filter(|before| before.has_remains || found == offset);
        let (segment, at) = match before {
            Some(before) if offset == SEGMENT_START => (before.number, before.end),
            Some(_) | None => (number, offset as u64),
        };

        let sequence = self.next_sequence(number).unwrap_or(by.saturating_sub(1));
        self.corrupt_batch(sequence, segment, at, Why::Followed { by })
    }

    fn corruption(&self, segment: u64, offset: u64, why: Why) -> WalError {
        self.corrupt_batch(self.end.map_or(1, |end| end.sequence), segment, offset, why)
    }

    fn corrupt_batch(&self, sequence: u64, segment: u64, offset: u64, why: Why) -> WalError {
        let segment = self.path(segment);
        let last_good = self.view.last();
        WalError::Corrupt { segment, offset, sequence, last_good, why }
    }

    /// Applies the records of a batch, and moves the end of the log past the batch.
    fn replay(&mut self, batch: &BatchRef<'_>, position: BatchPosition) -> Result<(), WalError> {
        self.apply_all(batch, position).map_err(|why| {
            let BatchPosition { segment, offset } = position;
            self.corrupt_batch(batch.sequence, segment, offset, Why::Malformed(why))
        })?;

        self.last_batch = Some(position.offset);
        let position = BatchPosition { offset: batch.end as u64, ..position };
        self.end = Some(WalEnd { position, sequence: batch.sequence + 1 });
        Ok(())
    }

    fn apply_all(&mut self, batch: &BatchRef<'_>, position: BatchPosition) -> Result<(), String> {
        if batch.sequence > COUNTER_MAX {
            return Err(format!("batch {} can't exist", batch.sequence));
        }

        let mut records = WalRecords(batch.records);
        while let Some(record) = records.next_record(self.skims) {
            let (record, bytes) = record?;
            match record {
                WalRecord::Entry(entry) => self.append(entry, bytes, position)?,
                WalRecord::Vote(vote) => self.view.vote = Some(vote),
                WalRecord::Committed(committed) => self.view.committed = committed,
                WalRecord::Truncate(last) => {
                    self.index.truncate(index_after(last));
                    self.view.truncate_after(last);
                }
                WalRecord::Purge(upto) => {
                    self.index.purge(upto.index + 1);
                    self.view.purge(upto);
                }
            }
        }
        Ok(())
    }

    pub(super) fn note_membership(&mut self, entry: &Entry) {
        if let Payload::Membership(membership) = &entry.payload {
            let id = Some(entry.id);
            let membership = membership.clone();
            self.membership = Some(StoredMembership { id, membership });
        }
    }

    fn append(
        &mut self,
        entry: Entry,
        bytes: usize,
        position: BatchPosition,
    ) -> Result<(), String> {
        let index = entry.id.index;
        let span = self.view.span();
        if !span.is_empty() && index != span.end {
            return Err(format!("entry {} follows {:?}", entry.id, self.view.last()));
        }

        // `sage check` reports the group and its members without applying the log.
        self.note_membership(&entry);
        if let Payload::Batch(batch) = &entry.payload
            && let [RaftCommand { action: Action::CreateGroup { group, name }, .. }] =
                &batch.commands[..]
        {
            self.group.get_or_insert_with(|| (*group, name.as_str().into()));
        }

        self.index.append(index, index + 1, position);
        self.view.append(entry, bytes, 0);
        Ok(())
    }
}
