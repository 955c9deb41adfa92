//! Shows the content of one segment file, even if it is corrupt.

use sagedb_types::ids::NodeId;
use serde::Serialize;

use crate::store::wal::segments::format::{
    HeaderError, SEGMENT_START, SegmentHeader, WalRecord, WalRecords, batch_at, claimed_identity,
    find_batches,
};

/// A part of a segment file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
#[serde(tag = "piece", rename_all = "lowercase")]
pub enum SegmentPiece {
    /// The header.
    Header {
        /// The segment's number.
        number: u64,
        /// The node that wrote it.
        node: NodeId,
        /// The identity that its batches repeat, in hex.
        identity: String,
    },
    /// A batch with a valid checksum.
    Batch {
        /// Its offset, in bytes.
        offset: u64,
        /// Its length, in bytes.
        bytes: u64,
        /// Its sequence number.
        sequence: u64,
        /// Its records.
        records: Vec<WalRecord>,
    },
    /// Bytes that can't be read.
    Unreadable {
        /// Their offset, in bytes.
        offset: u64,
        /// Their end: the next readable batch, or the end of the file.
        end: u64,
        /// The reason.
        why: String,
    },
}

/// Iterates over the pieces of a segment file. Skips zeros.
#[derive(Debug)]
pub struct SegmentPieces<'a> {
    bytes: &'a [u8],
    /// The identity that batches repeat; `None` before the header was read.
    identity: Option<u64>,
    /// The offset of the next piece, or `None` at the end.
    offset: Option<usize>,
    /// The sequence number of the last batch that was returned.
    sequence: u64,
}

impl<'a> SegmentPieces<'a> {
    /// Reads a whole file.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, identity: None, offset: Some(0), sequence: 0 }
    }

    fn header(&mut self) -> SegmentPiece {
        let (identity, why) = match SegmentHeader::decode(self.bytes) {
            Ok(SegmentHeader { number, node, identity }) => {
                self.identity = Some(identity);
                self.offset = Some(SEGMENT_START);
                return SegmentPiece::Header { number, node, identity: format!("{identity:016x}") };
            }
            Err(HeaderError::Corrupt) => {
                // The first batch repeats the identity, at an offset that no stored value can have.
                let claimed = claimed_identity(self.bytes, SEGMENT_START);
                let is_right = |id: &u64| batch_at(self.bytes, SEGMENT_START, *id).is_some();
                (claimed.filter(is_right), "the segment header can't be read".to_owned())
            }
            Err(HeaderError::Version(version)) => {
                (None, format!("this version of sage can't read format version {version}"))
            }
        };

        // Batches are recognized by the identity, so the iteration ends without it.
        self.identity = identity;
        self.offset = identity.and(Some(SEGMENT_START));
        SegmentPiece::Unreadable {
            offset: 0,
            end: self.offset.unwrap_or(self.bytes.len()) as u64,
            why,
        }
    }

    /// Returns the batch at `offset`, or the unreadable bytes from there to the next valid batch.
    fn batch(&mut self, offset: usize, identity: u64) -> Option<SegmentPiece> {
        let later_batch_at =
            |at| batch_at(self.bytes, at, identity).filter(|batch| batch.sequence > self.sequence);

        if let Some(batch) = later_batch_at(offset) {
            let bytes = (batch.end - offset) as u64;
            let sequence = batch.sequence;
            self.offset = Some(batch.end);
            self.sequence = sequence;

            let records = WalRecords(batch.records).map(|record| record.map(|(record, _)| record));
            let offset = offset as u64;
            let end = batch.end as u64;
            return Some(match records.collect() {
                Ok(records) => SegmentPiece::Batch { offset, bytes, sequence, records },
                Err(why) => SegmentPiece::Unreadable { offset, end, why },
            });
        }

        // There is no valid batch here. The segment ends cleanly unless a batch header follows.
        let found = find_batches(self.bytes, offset, identity);
        let next = found.iter().copied().find(|at| later_batch_at(*at).is_some());
        self.offset = next;
        if found.is_empty() {
            return None;
        }

        let why = match next {
            Some(_) => "a batch is corrupt or missing, but later ones can be read",
            None => "remains of a batch, torn by a crash or corrupt",
        };
        let end = next.unwrap_or(self.bytes.len()) as u64;
        Some(SegmentPiece::Unreadable { offset: offset as u64, end, why: why.into() })
    }
}

impl Iterator for SegmentPieces<'_> {
    type Item = SegmentPiece;

    fn next(&mut self) -> Option<SegmentPiece> {
        let offset = self.offset?;
        match self.identity {
            None => Some(self.header()),
            Some(identity) => self.batch(offset, identity),
        }
    }
}
