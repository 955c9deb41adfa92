//! Reads what is intact in a corrupt snapshot file, and records [what is lost](Lost).
//!
//! The checksum runs through the whole file, but each section ends with its current value. So the
//! four bytes before a block are all that its check needs, whatever has happened further ahead.
//!
//! | corrupt | lost |
//! |---|---|
//! | a checksum | nothing: the next section confirms the one that was computed |
//! | a block | the keys that have a chunk in it |
//! | the header | the users, the settings, the search indexes and the ring |

use std::io::{self, BufReader, Read, Seek};
use std::sync::Arc;

use keyspace::chunk::Chunk;
use sagedb_base::limits::{SNAPSHOT_BLOCK_BYTES_MAX, SNAPSHOT_HEADER_BYTES_MAX};
use sagedb_types::ids::GroupId;
use sagedb_types::item::Item;
use sagedb_types::key::Key;

use crate::store::dedup::Remembered;
use crate::store::lost::{Lost, LostRange};
use crate::store::map::MapBuilder;
use crate::store::open_txns::OpenTxn;
use crate::store::snapshot::codec::unpack;
use crate::store::snapshot::format::{
    BLOCK_HEAD_BYTES, CHECKSUM_BYTES, Header, PREFIX_BYTES, ReadError,
};
use crate::store::snapshot::read::take;
use crate::store::state::State;

/// The bytes of a length in the head of a section.
const LENGTH_BYTES: usize = 4;

/// Returns the intact part of the state in a file of `len` bytes, with [`State::lost`]. It has no
/// remembered results, because no client retries a write against it.
///
/// # Errors
/// If the disk fails, or if an intact section is one of another version.
pub(crate) fn salvage(file: impl Read + Seek, len: u64) -> Result<State, ReadError> {
    let mut file = Sections { file: BufReader::new(file), position: 0, len };
    let mut records = Records::default();
    let mut header = None;
    let mut block = Vec::new();
    let mut next = Some(Start { offset: 0, checksum: 0 });

    while let Some(start) = next {
        let Some(section) = file.intact(start)? else {
            next = file.resume_after(start)?;
            // A corrupt header that ends where it claims to has cost no block.
            let header_end = if start.offset == 0 { file.end_of(0)? } else { None };
            if next.is_none_or(|next| Some(next.offset) != header_end) {
                records.skip();
            }
            continue;
        };

        next = Some(section.next);
        let (head, payload) = section.bytes.split_at(head_bytes(start.offset));
        if let Ok(prefix) = head.try_into() {
            header = Some(Header::decode(prefix, payload)?);
        } else if payload.is_empty() {
            break;
        } else {
            let raw = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
            unpack(raw.min(SNAPSHOT_BLOCK_BYTES_MAX), payload, &mut block)
                .map_err(ReadError::Corrupt)?;
            records.add_block(&block)?;
        }
    }

    Ok(records.finish(header.as_ref()))
}

/// The bytes before the payload of the section at `offset`. They end with the payload's length.
fn head_bytes(offset: u64) -> usize {
    if offset == 0 { PREFIX_BYTES } else { BLOCK_HEAD_BYTES }
}

/// The offset of a section, and the running checksum before it.
#[derive(Clone, Copy, Debug)]
struct Start {
    offset: u64,
    checksum: u32,
}

struct Section {
    /// The head and the payload.
    bytes: Vec<u8>,
    /// With the checksum that was computed, not the stored one.
    next: Start,
    is_intact: bool,
}

/// Reads sections at any offset.
struct Sections<R> {
    file: BufReader<R>,
    position: u64,
    len: u64,
}

impl<R: Read + Seek> Sections<R> {
    /// The section at `start`, if its own checksum or that of the next section confirms it.
    fn intact(&mut self, start: Start) -> io::Result<Option<Section>> {
        let Some(section) = self.section(start)? else { return Ok(None) };
        let is_intact =
            section.is_intact || self.section(section.next)?.is_some_and(|next| next.is_intact);
        Ok(is_intact.then_some(section))
    }

    /// Finds the first intact block after a corrupt section.
    fn resume_after(&mut self, corrupt: Start) -> io::Result<Option<Start>> {
        if let Some(end) = self.end_of(corrupt.offset)?
            && let Some(start) = self.block_at(end)?
        {
            return Ok(Some(start));
        }

        // The length may be corrupt, so try each offset. A client may have stored a snapshot as a
        // value, whose blocks would look intact. But their lengths don't lead to this file's end.
        for offset in corrupt.offset + BLOCK_HEAD_BYTES as u64..self.len {
            if self.leads_to_end(offset)?
                && let Some(start) = self.block_at(offset)?
            {
                return Ok(Some(start));
            }
        }
        Ok(None)
    }

    /// The start of the block at `offset`, if the block matches the stored checksums around it.
    fn block_at(&mut self, offset: u64) -> io::Result<Option<Start>> {
        let start = Start { offset, checksum: self.number_at(offset - CHECKSUM_BYTES as u64)? };
        Ok(self.section(start)?.is_some_and(|section| section.is_intact).then_some(start))
    }

    /// Whether the lengths of the blocks from `offset` on add up to the rest of the file.
    fn leads_to_end(&mut self, mut offset: u64) -> io::Result<bool> {
        let least = (BLOCK_HEAD_BYTES + CHECKSUM_BYTES) as u64;
        while let Some(end) = self.end_of(offset)? {
            // Only the end mark is empty.
            if end - offset == least {
                return Ok(end == self.len);
            }
            offset = end;
        }
        Ok(false)
    }

    fn section(&mut self, start: Start) -> io::Result<Option<Section>> {
        let Some(end) = self.end_of(start.offset)? else { return Ok(None) };
        let checksum_at = end - CHECKSUM_BYTES as u64;
        let len = usize::try_from(checksum_at - start.offset).map_err(io::Error::other)?;
        let mut bytes = vec![0; len];
        self.read_at(start.offset, &mut bytes)?;

        let checksum = crc32c::crc32c_append(start.checksum, &bytes);
        let is_intact = self.number_at(checksum_at)? == checksum;
        Ok(Some(Section { bytes, next: Start { offset: end, checksum }, is_intact }))
    }

    /// Where the section at `offset` claims to end, if a section can end there.
    fn end_of(&mut self, offset: u64) -> io::Result<Option<u64>> {
        let payload_at = offset + head_bytes(offset) as u64;
        if payload_at > self.len {
            return Ok(None);
        }

        // No block is longer than the longest header, even if it can't be compressed.
        let payload = self.number_at(payload_at - LENGTH_BYTES as u64)?;
        let end = payload_at + u64::from(payload) + CHECKSUM_BYTES as u64;
        Ok((payload as usize <= SNAPSHOT_HEADER_BYTES_MAX && end <= self.len).then_some(end))
    }

    fn number_at(&mut self, offset: u64) -> io::Result<u32> {
        let mut bytes = [0; 4];
        self.read_at(offset, &mut bytes)?;
        Ok(u32::from_le_bytes(bytes))
    }

    /// A relative seek keeps the buffer, which the search for a block needs.
    fn read_at(&mut self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.file.seek_relative(offset.wrapping_sub(self.position).cast_signed())?;
        self.position = offset + bytes.len() as u64;
        self.file.read_exact(bytes)
    }
}

/// The records of the intact blocks so far.
#[derive(Default)]
struct Records {
    map: MapBuilder,
    /// The last key that is complete.
    last: Option<Key>,
    /// The collection whose chunks are being read.
    incomplete: Option<(Key, Item)>,
    /// Whether a block was skipped since the last complete key.
    has_skipped: bool,
    /// The encoded records after the keys: remembered results, and then open transactions.
    after_keys: Vec<u8>,
    /// The records among these that look like open transactions.
    likely_txns: Vec<OpenTxn>,
    lost: Lost,
}

impl Records {
    /// Records that one or more blocks are corrupt.
    fn skip(&mut self) {
        self.has_skipped = true;
        self.lost.named.extend(self.incomplete.take().map(|(key, _)| key));
    }

    /// Records have no type tag, and after a corrupt block the counts in the header no longer say
    /// where the keys end. So the keys end where the rest of the block decodes as other records.
    fn add_block(&mut self, block: &[u8]) -> Result<(), ReadError> {
        let mut chunks: Vec<(&[u8], (Key, Chunk))> = Vec::new();
        let mut rest = block;
        let mut after = block;
        while self.after_keys.is_empty()
            && let Ok(chunk) = take(&mut after)
        {
            chunks.push((rest, chunk));
            rest = after;
        }

        let txns = loop {
            match likely_txns_in(rest) {
                Ok(txns) => break txns,
                Err(error) => (rest, _) = chunks.pop().ok_or(error)?,
            }
        };
        self.after_keys.extend_from_slice(rest);
        self.likely_txns.extend(txns);
        chunks.into_iter().try_for_each(|(_, (key, chunk))| self.add_chunk(key, &chunk))
    }

    fn add_chunk(&mut self, key: Key, chunk: &Chunk) -> Result<(), ReadError> {
        if self.last.as_ref() >= Some(&key) {
            return Err(ReadError::Corrupt(format!("key {key:?} is out of order")));
        }

        let before = self.incomplete.take().filter(|(open, _)| *open == key);
        match chunk.apply(before.map(|(_, item)| item)) {
            Ok(Some(item)) if chunk.is_last() => {
                self.end_range(Some(&key));
                self.last = Some(key.clone());
                self.map.push(key, item);
            }
            Ok(Some(item)) => self.incomplete = Some((key, item)),
            // An earlier chunk of this collection was in a corrupt block.
            Ok(None) | Err(_) => drop(self.lost.named.insert(key)),
        }
        Ok(())
    }

    /// Records the range of the blocks that were skipped before the key `before`, if there are any.
    fn end_range(&mut self, before: Option<&Key>) {
        if std::mem::take(&mut self.has_skipped) {
            self.lost.ranges.push(LostRange { after: self.last.clone(), before: before.cloned() });
        }
    }

    fn finish(mut self, header: Option<&Header>) -> State {
        let may_lack_txns = self.has_skipped;
        self.end_range(None);
        let Self { map, after_keys, likely_txns, mut lost, .. } = self;

        let mut state = header.map(Header::to_state).unwrap_or_default();
        state.map = map.finish();

        let counted_txns = header.and_then(|header| counted_txns_in(&after_keys, header));
        for txn in counted_txns.unwrap_or(likely_txns) {
            // A record that is refused counts as lost.
            state.open_txns.restore(txn).ok();
        }

        lost.txns = u64::from(may_lack_txns);
        if let Some(header) = header {
            lost.txns = header.open_txns.saturating_sub(state.open_txns.count());
            lost.count = Some(header.keys.saturating_sub(state.keys()));
        }

        // If each lost key has a name, the ranges have no others.
        if lost.count == Some(lost.named.len() as u64) {
            lost.ranges.clear();
        }
        State { lost: Some(Arc::new(lost)), ..state }
    }
}

/// The open transactions in the records after the keys, if the header's counts fit those records.
fn counted_txns_in(mut records: &[u8], header: &Header) -> Option<Vec<OpenTxn>> {
    for _ in 0..header.remembered {
        take::<Remembered>(&mut records).ok()?;
    }
    decode_txns(records).filter(|txns| txns.len() as u64 == header.open_txns)
}

/// Without counts: skips remembered results until the other records look like open transactions.
fn likely_txns_in(mut records: &[u8]) -> Result<Vec<OpenTxn>, ReadError> {
    loop {
        if let Some(txns) = decode_txns(records).filter(|txns| are_plausible(txns)) {
            return Ok(txns);
        }
        take::<Remembered>(&mut records)?;
    }
}

/// Decodes all of `records` as open transactions.
fn decode_txns(mut records: &[u8]) -> Option<Vec<OpenTxn>> {
    let mut txns = Vec::new();
    while !records.is_empty() {
        txns.push(take(&mut records).ok()?);
    }
    Some(txns)
}

/// Whether a group could have written these records. That they decode is not enough.
fn are_plausible(txns: &[OpenTxn]) -> bool {
    let are_in_order = txns.is_sorted_by(|first, second| match (first, second) {
        (OpenTxn::Prepared(first, _), OpenTxn::Prepared(second, _)) => first < second,
        (OpenTxn::Decided(first, _), OpenTxn::Decided(second, _)) => first < second,
        (OpenTxn::Prepared(..), OpenTxn::Decided(..)) => true,
        (OpenTxn::Decided(..), OpenTxn::Prepared(..)) => false,
    });
    are_in_order && !txns.iter().any(is_remembered_result)
}

/// Whether this is a remembered result that has decoded as a decision.
///
/// After the write's id, both continue with three numbers:
///
/// | record | first | second | third |
/// |---|---|---|---|
/// | a result | its log index | its time | 0 for success, 1 for failure |
/// | a decision | the number of participants | a participant | another one, or the timeout |
///
/// Group ids are random and a timeout is a time since the epoch, so the third number tells.
fn is_remembered_result(txn: &OpenTxn) -> bool {
    let OpenTxn::Decided(_, decided) = txn else { return false };
    match decided.groups[..] {
        [] => true,
        [_] => decided.timeout_at <= 1,
        [_, GroupId(third), ..] => third <= 1,
    }
}
