//! The bytes of the log: segment headers, batches and records.
//!
//! Each batch has a checksum, a sequence number and the identity of its segment. So a stored value
//! is never mistaken for a batch. Decoding is bounded and never panics.
//! `docs/formats.md` draws the format byte by byte.

use std::collections::BTreeMap;
use std::iter;

use bytes::Bytes;
use sagedb_base::limits::{COUNTER_MAX, WAL_BATCH_BYTES, WAL_RECORD_BYTES_MAX};
use sagedb_protocol::log::{Entry, Payload};
use sagedb_types::codec;
use sagedb_types::ids::{Index, LogId, NodeId, Vote};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The version of this format.
pub(crate) const FORMAT_VERSION: u32 = 1;
/// The version in the [guard](super::names). No segment has it.
const GUARD_VERSION: u32 = 2;
const MAGIC: [u8; 8] = *b"SAGE-LOG";
/// The fields of a segment's header and their checksum, in bytes.
pub(crate) const HEADER_BYTES: usize = 64;
/// The offset of a segment's first batch. The header has a page of its own, so that none of its
/// sectors is written again while the segment lives.
pub(crate) const SEGMENT_START: usize = 4096;
/// The header of a batch, in bytes.
pub(crate) const BATCH_HEADER_BYTES: usize = 24;
/// The offset of the segment's identity in that header.
const IDENTITY_AT: usize = 16;
/// Batches start at multiples of this, in bytes.
pub(crate) const BATCH_ALIGN: usize = 8;
/// The length and the kind of a record, in bytes.
pub(crate) const RECORD_HEADER_BYTES: usize = 5;
/// The most bytes of records in a batch.
const RECORDS_BYTES_MAX: usize = RECORD_HEADER_BYTES + WAL_RECORD_BYTES_MAX;
/// Longer records are not copied into their batch, but get a write of their own. In bytes.
const COPIED_BYTES_MAX: usize = 64 * 1024;
const _: () = assert!(WAL_BATCH_BYTES <= RECORDS_BYTES_MAX, "one record may fill a batch");

/// The header of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentHeader {
    /// The segments of a log are numbered without a gap.
    pub(crate) number: u64,
    /// The node that writes the log.
    pub(crate) node: NodeId,
    /// Ties batches to the segment. Random, never 0.
    pub(crate) identity: u64,
}

/// Why bytes are not the header of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HeaderError {
    Corrupt,
    /// The segment has another format version.
    Version(u32),
}

impl SegmentHeader {
    /// Encodes the first page of the segment.
    pub(crate) fn encode(&self) -> Vec<u8> {
        self.encode_as(FORMAT_VERSION)
    }

    /// Encodes a header that every release refuses as being of another version.
    pub(crate) fn encode_guard() -> Vec<u8> {
        Self { number: 0, node: NodeId(0), identity: 0 }.encode_as(GUARD_VERSION)
    }

    fn encode_as(&self, version: u32) -> Vec<u8> {
        let mut page = vec![0; SEGMENT_START];
        page[0..8].copy_from_slice(&MAGIC);
        page[8..12].copy_from_slice(&version.to_le_bytes());
        page[16..24].copy_from_slice(&self.number.to_le_bytes());
        page[24..32].copy_from_slice(&self.node.0.to_le_bytes());
        page[32..40].copy_from_slice(&self.identity.to_le_bytes());

        let crc = crc32c::crc32c(&page[..HEADER_BYTES - 4]);
        page[HEADER_BYTES - 4..HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
        page
    }

    /// Decodes the header at the start of `bytes`.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, HeaderError> {
        let header = bytes.get(..HEADER_BYTES).ok_or(HeaderError::Corrupt)?;
        let crc = crc32c::crc32c(&header[..HEADER_BYTES - 4]);
        let is_intact = u32_at(header, HEADER_BYTES - 4)
            .is_some_and(|stored| sagedb_protocol::is_intact(stored, crc));
        if !is_intact || header[..8] != MAGIC {
            return Err(HeaderError::Corrupt);
        }

        let field = |at| u64_at(header, at).ok_or(HeaderError::Corrupt);
        match u32_at(header, 8) {
            Some(FORMAT_VERSION) => {
                let number = field(16)?;
                let node = NodeId(field(24)?);
                let identity = field(32)?;
                let possible = number <= COUNTER_MAX && identity != 0;
                if !possible {
                    return Err(HeaderError::Corrupt);
                }
                Ok(Self { number, node, identity })
            }
            Some(version) => Err(HeaderError::Version(version)),
            None => Err(HeaderError::Corrupt),
        }
    }
}

/// The initial capacity for a record, in bytes. An entry with a single small write fits.
const SMALL_RECORD_BYTES: usize = 256;

/// One change of the log. A record that is written borrows its entry: `WalRecord<&Entry>`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum WalRecord<E = Entry> {
    /// An entry. It follows the last one.
    Entry(E),
    /// The vote.
    Vote(Vote),
    /// The commit position.
    Committed(Option<LogId>),
    /// The entries after this one are removed.
    Truncate(Option<LogId>),
    /// The entries up to and including this one are removed.
    Purge(LogId),
}

/// The encoding of the variant [`Payload::Batch`].
const BATCH_VARIANT: u32 = 1;
/// Only a batch of at least this many bytes is skimmed. The batch that founds a group is shorter,
/// so recovery always decodes that one.
const SKIMMED_BYTES_MIN: usize = 512;

const KIND_ENTRY: u8 = 1;
const KIND_VOTE: u8 = 2;
const KIND_COMMITTED: u8 = 3;
const KIND_TRUNCATE: u8 = 4;
const KIND_PURGE: u8 = 5;

impl WalRecord<&Entry> {
    /// Appends the encoded record to `buffer` and returns the length of its body.
    ///
    /// # Panics
    /// If the body has 4 GiB or more. No caller makes such a record.
    pub fn encode(&self, buffer: &mut Vec<u8>) -> usize {
        // The header has four bytes of length and one for the kind. Both are filled in afterwards.
        let start = buffer.len();
        buffer.reserve(SMALL_RECORD_BYTES);
        buffer.extend([0; RECORD_HEADER_BYTES]);
        buffer[start + 4] = match self {
            Self::Entry(entry) => encode_body(KIND_ENTRY, entry, buffer),
            Self::Vote(vote) => encode_body(KIND_VOTE, vote, buffer),
            Self::Committed(committed) => encode_body(KIND_COMMITTED, committed, buffer),
            Self::Truncate(last) => encode_body(KIND_TRUNCATE, last, buffer),
            Self::Purge(upto) => encode_body(KIND_PURGE, upto, buffer),
        };

        let len = buffer.len() - start - RECORD_HEADER_BYTES;
        let field = u32::try_from(len).expect("a record is far shorter than 4 GiB");
        buffer[start..start + 4].copy_from_slice(&field.to_le_bytes());
        len
    }
}

/// Appends the encoded body to `buffer`, and returns `kind` for the record's header.
fn encode_body<T: Serialize>(kind: u8, body: &T, buffer: &mut Vec<u8>) -> u8 {
    codec::encode_into(body, buffer);
    kind
}

/// Decodes the records of a batch. Each comes with the length of its body.
#[derive(Debug)]
pub(crate) struct WalRecords<'a>(pub(crate) &'a [u8]);

impl WalRecords<'_> {
    /// The next record. With `skims`, an entry with a long batch of commands is *skimmed*: only its
    /// id is decoded, and it is returned as a blank entry.
    ///
    /// Returns `None` at the end. Otherwise returns the record with its size in bytes, or why it
    /// can't be decoded.
    pub(crate) fn next_record(
        &mut self,
        skims: bool,
    ) -> Option<Result<(WalRecord, usize), String>> {
        if self.0.is_empty() {
            return None;
        }
        Some(self.take(skims))
    }

    fn take(&mut self, skims: bool) -> Result<(WalRecord, usize), String> {
        fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, String> {
            codec::decode(body, WAL_RECORD_BYTES_MAX)
                .map_err(|error| format!("a record can't be decoded: {error}"))
        }

        // The remaining bytes are put back only on success, so an error ends the iteration.
        let cut_short = || "a record is cut short".to_owned();
        let rest = std::mem::take(&mut self.0);
        let len = as_usize(u32_at(rest, 0).ok_or_else(cut_short)?);
        let kind = *rest.get(4).ok_or_else(cut_short)?;
        let end = RECORD_HEADER_BYTES.saturating_add(len);
        let body = rest.get(RECORD_HEADER_BYTES..end).ok_or_else(cut_short)?;

        let record = match kind {
            KIND_ENTRY => WalRecord::Entry(match codec::decode_first(body) {
                Ok((id, BATCH_VARIANT)) if skims && len >= SKIMMED_BYTES_MIN => {
                    Entry { id, payload: Payload::Blank }
                }
                _ => decode(body)?,
            }),
            KIND_VOTE => WalRecord::Vote(decode(body)?),
            KIND_COMMITTED => WalRecord::Committed(decode(body)?),
            KIND_TRUNCATE => WalRecord::Truncate(decode(body)?),
            KIND_PURGE => WalRecord::Purge(decode(body)?),
            unknown => return Err(format!("a record has the unknown kind {unknown}")),
        };

        self.0 = &rest[end..];
        Ok((record, len))
    }
}

impl Iterator for WalRecords<'_> {
    type Item = Result<(WalRecord, usize), String>;

    fn next(&mut self) -> Option<Self::Item> {
        let skims = false;
        self.next_record(skims)
    }
}

/// The entries of a batch by index, each with the length of its record's body. A later entry
/// replaces an earlier one.
pub(crate) fn entries(records: WalRecords<'_>) -> Result<BTreeMap<Index, (Entry, usize)>, String> {
    let mut entries = BTreeMap::new();
    for record in records {
        if let (WalRecord::Entry(entry), bytes) = record? {
            entries.insert(entry.id.index, (entry, bytes));
        }
    }
    Ok(entries)
}

/// A batch that is being filled.
#[derive(Debug)]
pub struct BatchBuilder {
    /// Space for its header, and copies of the short records.
    copied: Vec<u8>,
    /// The long records, each with the offset in `copied` at which it belongs.
    long: Vec<(usize, Bytes)>,
}

impl Default for BatchBuilder {
    fn default() -> Self {
        Self { copied: vec![0; BATCH_HEADER_BYTES], long: Vec::new() }
    }
}

impl BatchBuilder {
    /// The length of its records, in bytes.
    pub(crate) fn records_len(&self) -> usize {
        let long: usize = self.long.iter().map(|(_, records)| records.len()).sum();
        self.copied.len() - BATCH_HEADER_BYTES + long
    }

    /// Adds encoded records.
    pub fn push(&mut self, records: Bytes) {
        if records.len() <= COPIED_BYTES_MAX {
            self.copied.extend_from_slice(&records);
        } else {
            self.long.push((self.copied.len(), records));
        }
    }

    /// Completes the batch, and returns its bytes in consecutive parts.
    ///
    /// # Panics
    /// If it is longer than a reader accepts.
    pub fn seal(&mut self, sequence: u64, identity: u64) -> Vec<&[u8]> {
        let records = self.records_len();
        assert!(records <= RECORDS_BYTES_MAX, "batch {sequence} has {records} bytes of records");
        let field = u32::try_from(records).expect("checked above");

        let padding = batch_len(records) - BATCH_HEADER_BYTES - records;
        self.copied.extend(iter::repeat_n(0, padding));

        // Fill in the header. Its first four bytes are the checksum of everything after them.
        self.copied[4..8].copy_from_slice(&field.to_le_bytes());
        self.copied[8..16].copy_from_slice(&sequence.to_le_bytes());
        self.copied[IDENTITY_AT..BATCH_HEADER_BYTES].copy_from_slice(&identity.to_le_bytes());
        let crc = self.parts(4).fold(0, crc32c::crc32c_append);
        self.copied[0..4].copy_from_slice(&crc.to_le_bytes());
        self.parts(0).collect()
    }

    /// The bytes of the batch from the offset `from` in its header on. Runs of copied bytes
    /// alternate with long records.
    fn parts(&self, mut from: usize) -> impl Iterator<Item = &[u8]> {
        let long = self.long.iter().map(|(at, records)| (*at, &records[..]));
        // An empty record at the end yields the last run of copied bytes.
        let long = long.chain([(self.copied.len(), &[][..])]);

        let parts = long.flat_map(move |(at, records)| {
            let copied = &self.copied[from..at];
            from = at;
            [copied, records]
        });
        parts.filter(|part| !part.is_empty())
    }

    /// Empties the batch.
    pub fn clear(&mut self) {
        self.copied.truncate(BATCH_HEADER_BYTES);
        self.long.clear();
    }
}

/// The length on disk of a batch with this many bytes of records.
pub(crate) fn batch_len(records: usize) -> usize {
    (BATCH_HEADER_BYTES + records).next_multiple_of(BATCH_ALIGN)
}

/// A batch with a valid checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct BatchRef<'a> {
    pub(crate) sequence: u64,
    pub(crate) records: &'a [u8],
    /// The offset of its end in the bytes that it was found in.
    pub(crate) end: usize,
}

/// Returns the length on disk of the batch that `header` starts, or `None` if it does not belong to
/// this segment.
pub(crate) fn claimed_len(header: &[u8], identity: u64) -> Option<usize> {
    let len = as_usize(u32_at(header, 4)?);
    if u64_at(header, IDENTITY_AT)? != identity || len > RECORDS_BYTES_MAX {
        return None;
    }
    Some(batch_len(len))
}

/// The identity of the segment that the batch at `offset` claims to belong to.
pub(crate) fn claimed_identity(bytes: &[u8], offset: usize) -> Option<u64> {
    u64_at(bytes, offset + IDENTITY_AT)
}

/// Finds the offsets from `start` on where a batch of this segment starts, intact or corrupt.
pub(crate) fn find_batches(bytes: &[u8], start: usize, identity: u64) -> Vec<usize> {
    const ZEROS: [u8; 4096] = [0; 4096];

    let mut found = Vec::new();
    for (number, page) in bytes.chunks(ZEROS.len()).enumerate().skip(start / ZEROS.len()) {
        // Most pages after the last batch are zeros.
        if *page == ZEROS[..page.len()] {
            continue;
        }

        // Each batch header has the segment's identity at an aligned offset.
        for at in (0..page.len()).step_by(BATCH_ALIGN) {
            if u64_at(page, at) == Some(identity)
                && let Some(offset) = (number * ZEROS.len() + at).checked_sub(IDENTITY_AT)
            {
                found.push(offset);
            }
        }
    }

    found.retain(|at| *at >= start);
    found
}

/// Returns the batch at `offset`, if it is whole, intact and belongs to this segment.
pub(crate) fn batch_at(bytes: &[u8], offset: usize, identity: u64) -> Option<BatchRef<'_>> {
    let rest = bytes.get(offset..)?;
    let batch = rest.get(..claimed_len(rest, identity)?)?;
    if !sagedb_protocol::is_intact(u32_at(batch, 0)?, crc32c::crc32c(&batch[4..])) {
        return None;
    }

    let len = as_usize(u32_at(batch, 4)?);
    Some(BatchRef {
        sequence: u64_at(batch, 8)?,
        records: batch.get(BATCH_HEADER_BYTES..BATCH_HEADER_BYTES + len)?,
        end: offset + batch.len(),
    })
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    let field = bytes.get(at..at + 4)?;
    Some(u32::from_le_bytes(field.try_into().expect("four bytes")))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    let field = bytes.get(at..at + 8)?;
    Some(u64::from_le_bytes(field.try_into().expect("eight bytes")))
}

fn as_usize(len: u32) -> usize {
    usize::try_from(len).expect("a machine with at least 32 bits")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::wal::tests::{entry, id};

    fn sealed(records: &[WalRecord<&Entry>], sequence: u64, identity: u64) -> Vec<u8> {
        let mut encoded = Vec::new();
        let mut batch = BatchBuilder::default();
        for record in records {
            record.encode(&mut encoded);
        }
        batch.push(encoded.into());
        batch.seal(sequence, identity).concat()
    }

    #[test]
    fn the_format_has_not_changed() {
        let header = SegmentHeader { number: 7, node: NodeId(0xab), identity: 0x1122 };
        let page = header.encode();
        let mut expected =
            b"SAGE-LOG\x01\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\xab\0\0\0\0\0\0\0".to_vec();
        expected.extend(b"\x22\x11\0\0\0\0\0\0");
        expected.resize(60, 0);
        assert_eq!((&page[..60], page.len()), (&expected[..], SEGMENT_START));
        assert_eq!(SegmentHeader::decode(&page), Ok(header));

        let vote = Vote { term: 3, node: NodeId(1), committed: true };
        let bytes = sealed(&[WalRecord::Vote(vote), WalRecord::Purge(id(2, 9))], 5, 0x0102);
        let expected: &[u8] = &[
            16, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 2, 1, 0, 0, 0, 0, 0, 0, // length to identity
            3, 0, 0, 0, 2, 3, 1, 1, // vote: term, node, committed
            3, 0, 0, 0, 5, 2, 1, 9, // purge: term, leader, index
        ];
        assert_eq!(bytes[4..], *expected);
        assert_eq!(bytes[..4], crc32c::crc32c(expected).to_le_bytes());
        let found = batch_at(&bytes, 0, 0x0102).expect("a batch");
        assert_eq!((found.sequence, found.end, found.records), (5, 40, &expected[20..]));
        assert_eq!(batch_at(&bytes, 0, 0x0103), None, "of another segment");
    }

    #[test]
    fn every_flipped_bit_is_found() {
        let bytes = sealed(&[WalRecord::Entry(&entry(1, 1, 11))], 1, 9);
        let page = SegmentHeader { number: 1, node: NodeId(2), identity: 9 }.encode();
        for bit in 0..bytes.len() * 8 {
            let mut corrupt = bytes.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(batch_at(&corrupt, 0, 9), None, "bit {bit}");
        }
        for bit in 0..HEADER_BYTES * 8 {
            let mut corrupt = page.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::decode(&corrupt), Err(HeaderError::Corrupt), "bit {bit}");
        }
    }

    #[test]
    fn remains_of_a_batch_are_found_at_any_offset() {
        let remains = sealed(&[WalRecord::Entry(&entry(1, 1, 100))], 5, 0x0102)[..24].to_vec();
        for at in [0, 8, 4072, 4080, 4088, 4096, 12264] {
            let mut bytes = vec![0; 3 * 4096];
            bytes[at..at + 24].copy_from_slice(&remains);
            for (start, identity, found) in
                [(0, 0x0102, &[at][..]), (at, 0x0102, &[at]), (at + 8, 0x0102, &[]), (0, 3, &[])]
            {
                assert_eq!(find_batches(&bytes, start, identity), found, "{at} from {start}");
            }
        }
    }
}
