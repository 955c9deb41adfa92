//! Reads a snapshot file in one pass and with one block in memory.
//!
//! There are three layers. [`SectionReader`] verifies checksums and decompresses blocks. [`visit`]
//! decodes the records in the blocks, and checks their order and their number. [`read_state`]
//! builds a state from the records.
//!
//! A corrupt length must not exhaust the memory. So a length is compared with the rest of the file
//! before memory is reserved for it.

use std::io::Read;

use keyspace::chunk::Chunk;
use sagedb_base::limits::{SNAPSHOT_BLOCK_BYTES_MAX, VERSION_MAX};
use sagedb_types::codec::DecodeError;
use sagedb_types::item::ItemHeader;
use sagedb_types::key::Key;
use serde::de::DeserializeOwned;

use crate::store::dedup::Remembered;
use crate::store::map::MapBuilder;
use crate::store::open_txns::OpenTxn;
use crate::store::snapshot::codec::unpack;
use crate::store::snapshot::format::{
    BLOCK_HEAD_BYTES, CHECKSUM_BYTES, Header, PREFIX_BYTES, ReadError, RunningChecksum,
};
use crate::store::state::State;

/// Reads the header of a file of `len` bytes. The rest of the file remains unchecked.
pub(crate) fn read_header(file: impl Read, len: u64) -> Result<Header, ReadError> {
    SectionReader::new(file, len).header()
}

/// Reads the whole state in a file of `len` bytes.
pub(crate) fn read_state(file: impl Read, len: u64) -> Result<State, ReadError> {
    let mut state = State::default();
    let mut map = MapBuilder::default();
    // The visitor can't fail, so an error waits here until the whole file is read.
    let mut refused = Ok(());
    // The collection whose chunks are being read.
    let mut incomplete = None;

    visit(file, len, |element| match element {
        SnapshotElement::Header(header) => state = header.to_state(),
        SnapshotElement::Chunk(key, chunk) => match chunk.apply(incomplete.take()) {
            Ok(Some(item)) if chunk.is_last() => map.push(key, item),
            Ok(item) => incomplete = item,
            Err(_) => refused = Err("the chunks of a collection don't add up"),
        },
        SnapshotElement::Remembered(record) => {
            let restored = state.dedup.restore(record);
            refused = refused.and(restored);
        }
        SnapshotElement::OpenTxn(record) => {
            let restored = state.open_txns.restore(record);
            refused = refused.and(restored);
        }
    })?;

    refused.map_err(|reason| ReadError::Corrupt(reason.into()))?;
    Ok(State { map: map.finish(), ..state })
}

/// An element of a snapshot.
#[derive(Clone, PartialEq, Debug)]
pub enum SnapshotElement<'a> {
    /// Comes first, once.
    Header(&'a Header),
    /// A key with its item, or with a chunk of it. Keys are in ascending order.
    Chunk(Key, Chunk),
    /// A session or the result of a write. Comes after all items.
    Remembered(Remembered),
    /// An open transaction. Comes last.
    OpenTxn(OpenTxn),
}

/// Visits all elements of a file of `len` bytes, and returns its header. They are valid only if
/// this succeeds, because only the end of the file shows whether something is missing.
pub(crate) fn visit(
    file: impl Read,
    len: u64,
    mut visitor: impl FnMut(SnapshotElement<'_>),
) -> Result<Header, ReadError> {
    let mut file = SectionReader::new(file, len);
    let header = file.header()?;
    visitor(SnapshotElement::Header(&header));

    let mut keys = 0;
    let mut bytes = 0;
    let mut remembered = 0;
    let mut open_txns = 0;
    // The last key, and whether more of its chunks follow.
    let mut last: Option<Key> = None;
    let mut is_open = false;

    while file.block()? {
        let mut block = &file.block[..];
        while !block.is_empty() {
            // Records have no type tag. The counts in the header say where the keys end, and where
            // the remembered results do.
            if keys == header.keys && remembered == header.remembered {
                visitor(SnapshotElement::OpenTxn(take(&mut block)?));
                open_txns += 1;
                continue;
            }
            if keys == header.keys {
                visitor(SnapshotElement::Remembered(take(&mut block)?));
                remembered += 1;
                continue;
            }

            // Keys must ascend, and the chunks of a collection must be adjacent.
            let (key, chunk): (Key, Chunk) = take(&mut block)?;
            let is_in_order = match chunk {
                Chunk::Put(_) | Chunk::Begin(_) => !is_open && last.as_ref() < Some(&key),
                Chunk::Mutate(_) | Chunk::End { .. } => is_open && last.as_ref() == Some(&key),
                Chunk::Delete => false,
            };
            if !is_in_order {
                return Err(ReadError::Corrupt(format!("key {key:?} is out of order")));
            }

            // Only the last chunk of an item has its header, so each key counts once.
            if let Some(ItemHeader { version, bytes: value, .. }) = chunk.header() {
                if version > VERSION_MAX {
                    return Err(ReadError::Corrupt(format!(
                        "the version of key {key:?} is too high"
                    )));
                }
                keys += 1;
                bytes = (value as u64)
                    .saturating_add(bytes)
                    .saturating_add(key.as_bytes().len() as u64);
            }

            last = Some(key.clone());
            is_open = !chunk.is_last();
            visitor(SnapshotElement::Chunk(key, chunk));
        }
    }

    // The totals show whether a record is missing.
    let found = [keys, bytes, remembered, open_txns];
    let expected = [header.keys, header.bytes, header.remembered, header.open_txns];
    if found == expected {
        return Ok(header);
    }
    let what = "keys, bytes, remembered results and open transactions";
    Err(ReadError::Corrupt(format!("it has {found:?} {what}, its header says {expected:?}")))
}

/// Decodes one record from a block whose checksum was verified.
pub(super) fn take<T: DeserializeOwned>(block: &mut &[u8]) -> Result<T, ReadError> {
    let (record, rest) = postcard::take_from_bytes(block).map_err(|error| {
        ReadError::Unsupported(format!("a record is {}", DecodeError::from(error)))
    })?;
    *block = rest;
    Ok(record)
}

/// Reads section by section.
struct SectionReader<R> {
    file: R,
    /// The bytes that are left in the file.
    left: u64,
    checksum: RunningChecksum,
    packed: Vec<u8>,
    block: Vec<u8>,
}

impl<R: Read> SectionReader<R> {
    fn new(file: R, len: u64) -> Self {
        let packed = Vec::new();
        let block = Vec::new();
        Self { file, left: len, checksum: RunningChecksum::default(), packed, block }
    }

    fn header(&mut self) -> Result<Header, ReadError> {
        let prefix = self.array::<PREFIX_BYTES>()?;
        self.fill_packed(Header::encoded_len(&prefix)?)?;
        self.check("the header")?;
        Header::decode(&prefix, &self.packed)
    }

    /// Reads and decompresses the next block. Returns `false` at the end of the file.
    fn block(&mut self) -> Result<bool, ReadError> {
        // A block begins with two lengths: before and after compression.
        let [a, b, c, d, packed @ ..] = self.array::<BLOCK_HEAD_BYTES>()?;
        let raw = u32::from_le_bytes([a, b, c, d]);
        let packed = u32::from_le_bytes(packed);
        self.fill_packed(packed)?;
        self.check("a block")?;

        // Two lengths of 0 are the end mark.
        if raw == 0 {
            if self.left != 0 || packed != 0 {
                return Err(ReadError::Corrupt("the file goes on after its end mark".into()));
            }
            return Ok(false);
        }

        if raw as usize > SNAPSHOT_BLOCK_BYTES_MAX {
            return Err(ReadError::Corrupt(format!("a block of {raw} bytes is too long")));
        }
        unpack(raw as usize, &self.packed, &mut self.block).map_err(ReadError::Corrupt)?;
        Ok(true)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], ReadError> {
        self.reserve(N as u64)?;
        let mut bytes = [0; N];
        self.file.read_exact(&mut bytes)?;
        self.checksum.add(&bytes);
        Ok(bytes)
    }

    fn fill_packed(&mut self, len: u32) -> Result<(), ReadError> {
        self.reserve(u64::from(len))?;
        self.packed.resize(len as usize, 0);
        self.file.read_exact(&mut self.packed)?;
        self.checksum.add(&self.packed);
        Ok(())
    }

    /// Compares the running checksum with the next one in the file.
    fn check(&mut self, section: &str) -> Result<(), ReadError> {
        self.reserve(CHECKSUM_BYTES as u64)?;
        let mut written = [0; CHECKSUM_BYTES];
        self.file.read_exact(&mut written)?;
        if self.checksum.matches(written) {
            return Ok(());
        }
        Err(ReadError::Corrupt(format!("{section} does not match its checksum")))
    }

    /// Counts `len` bytes as read. Fails if the file has fewer left.
    fn reserve(&mut self, len: u64) -> Result<(), ReadError> {
        let missing = || ReadError::Corrupt(format!("{len} bytes are due, {} are left", self.left));
        self.left = self.left.checked_sub(len).ok_or_else(missing)?;
        Ok(())
    }
}
