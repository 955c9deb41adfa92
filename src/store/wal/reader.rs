//! Reads entries from memory, or from disk with their checksums verified.
//!
//! A read may take several steps. If the log is truncated or purged in between, it starts again, so
//! that its result is a consistent view of the log.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use sagedb_protocol::log::Entry;
use sagedb_types::ids::Index;

use crate::store::threads::on_thread;
use crate::store::wal::batch_index::BatchPosition;
use crate::store::wal::segments::format::{SegmentHeader, WalRecords, batch_at, entries};
use crate::store::wal::segments::{START, Segment};
use crate::store::wal::shared_state::{SharedWal, StoredSegment};

/// The most batches that one lookup in the log's index returns.
const WAL_LOOKUP_BATCHES_MAX: usize = 1024;

/// A read in progress.
#[derive(Debug)]
struct PartialRead {
    entries: Vec<Entry>,
    /// The index of the next entry.
    next: Index,
    end: Index,
    /// The size of the entries found, in bytes.
    bytes: usize,
    bytes_max: usize,
    /// Whether the next entry would exceed `bytes_max`.
    full: bool,
    /// The number of truncations and purges when the read began.
    cuts: u64,
}

impl PartialRead {
    fn new(shared: &SharedWal, range: &Range<Index>, bytes_max: usize) -> Self {
        let state = shared.lock();
        let span = state.view.span();
        let next = range.start.max(span.start);
        let end = range.end.min(span.end);
        let cuts = state.cuts;
        Self { entries: Vec::new(), next, end, bytes: 0, bytes_max, full: false, cuts }
    }

    /// Adds the next entry, unless the entry would exceed `bytes_max`. The first entry always fits.
    fn push(&mut self, entry: Entry, bytes: usize) {
        self.full = !self.entries.is_empty() && self.bytes + bytes > self.bytes_max;
        if !self.full {
            self.next = entry.id.index + 1;
            self.bytes += bytes;
            self.entries.push(entry);
        }
    }
}

/// A batch on disk, and the index after the last entry to take from it.
type BatchToRead = (Arc<Segment>, BatchPosition, Index);

enum ReadStep {
    /// The log was truncated or purged: start again.
    Changed,
    /// The read is complete.
    Done,
    /// The next entries are in these batches on disk.
    Read(Vec<BatchToRead>),
}

/// Returns the entries of `range` that exist, as `Wal::entries` describes.
pub(super) async fn read(
    shared: &SharedWal,
    range: Range<Index>,
    bytes_max: usize,
) -> io::Result<Vec<Entry>> {
    shared.check()?;

    let mut found = PartialRead::new(shared, &range, bytes_max);
    loop {
        match step(shared, &mut found) {
            ReadStep::Changed => found = PartialRead::new(shared, &range, bytes_max),
            ReadStep::Done => return Ok(found.entries),
            ReadStep::Read(batches) => {
                found = on_thread(move || read_batches(found, &batches)).await??;
            }
        }
    }
}

/// Returns all entries of `range`, also of a log that has failed. For simulations.
#[cfg(test)]
pub(super) fn read_at_once(shared: &SharedWal, range: &Range<Index>) -> io::Result<Vec<Entry>> {
    let mut found = PartialRead::new(shared, range, usize::MAX);
    while let ReadStep::Read(batches) = step(shared, &mut found) {
        found = read_batches(found, &batches)?;
    }
    Ok(found.entries)
}

/// Takes the next entries from the cache, or looks up their batches. The caller reads the batches,
/// so that the log is not locked during I/O.
fn step(shared: &SharedWal, found: &mut PartialRead) -> ReadStep {
    let state = shared.lock();
    if state.cuts != found.cuts {
        return ReadStep::Changed;
    }
    if found.full || found.next >= found.end {
        return ReadStep::Done;
    }

    // The cache has the newest entries. If it has the next one, it has all that follow.
    let cached_from = state.view.cached_from();
    if found.next >= cached_from {
        for (entry, bytes) in state.view.cached(found.next..found.end) {
            found.push(entry.clone(), bytes);
            if found.full {
                break;
            }
        }
        return ReadStep::Done;
    }

    // Older entries are only on disk.
    let until = found.end.min(cached_from);
    let batches = state.index.lookup(found.next, until, WAL_LOOKUP_BATCHES_MAX);
    assert!(!batches.is_empty(), "entry {} is neither in memory nor on disk", found.next);
    let batches = batches.into_iter().map(|(position, until)| {
        (Arc::clone(&state.segments[&position.segment].segment), position, until)
    });
    ReadStep::Read(batches.collect())
}

/// Reads the batches from disk, and adds their entries to `found`. Blocks.
fn read_batches(mut found: PartialRead, batches: &[BatchToRead]) -> io::Result<PartialRead> {
    for (segment, position, until) in batches {
        let corrupt = || segment.corrupt(position.offset);
        let bytes = segment.read_batch(position.offset)?;
        let batch = batch_at(&bytes, 0, segment.identity).ok_or_else(corrupt)?;
        let entries = entries(WalRecords(batch.records)).map_err(|_| corrupt())?;

        // A batch may also contain entries before the range, and entries that were truncated later.
        for (entry, bytes) in entries.into_values() {
            if entry.id.index == found.next && found.next < *until {
                found.push(entry, bytes);
            }
            if found.full {
                return Ok(found);
            }
        }

        // According to the index, this batch has all entries before `until`.
        if found.next != *until {
            return Err(corrupt());
        }
    }
    Ok(found)
}

/// A segment that was read again.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scrubbed {
    /// Its number.
    pub number: u64,
    /// The bytes read.
    pub bytes: u64,
    /// What is corrupt, if anything is.
    pub corrupt: Option<String>,
    /// The log no longer needs the segment once it is purged up to this entry.
    pub last: Index,
}

/// Checks the next complete segment, as `Wal::scrub` describes.
pub(super) fn scrub(shared: &SharedWal, after: u64) -> io::Result<Option<Scrubbed>> {
    shared.check()?;

    let (StoredSegment { segment, end, .. }, last) = {
        let state = shared.lock();
        let mut segments = state.segments.range(after + 1..);

        // The writer still changes the last segment.
        let (Some((number, stored)), Some(_)) = (segments.next(), segments.next()) else {
            return Ok(None);
        };

        let last = state.index.first_beyond(*number).saturating_sub(1);
        // A segment without entries holds the vote, which the next purge repeats.
        let purged = state.view.purged().map_or(0, |purged| purged.index + 1);
        (stored.clone(), last.max(purged))
    };

    let corrupt = match segment.read_uncached(end) {
        Ok(bytes) => first_corruption(&segment, &bytes)
            .map(|offset| format!("the batch at byte {offset} can't be read")),
        Err(error) => Some(error.to_string()),
    };
    Ok(Some(Scrubbed { number: segment.number, bytes: end, corrupt, last }))
}

/// The offset of the first header or batch that can't be read.
fn first_corruption(segment: &Segment, bytes: &[u8]) -> Option<usize> {
    let Ok(header) = SegmentHeader::decode(bytes) else { return Some(0) };
    if header.number != segment.number || header.identity != segment.identity {
        return Some(0);
    }

    let mut offset = usize::try_from(START).ok()?;
    while offset < bytes.len() {
        let Some(batch) = batch_at(bytes, offset, segment.identity) else { return Some(offset) };
        offset = batch.end;
    }
    None
}
