//! Writes a state as a snapshot file, in one pass and with one block in memory.

use std::io::{self, Write};

use keyspace::chunk::Chunks;
use sagedb_base::limits::{SNAPSHOT_BLOCK_BYTES, SNAPSHOT_BLOCK_BYTES_MAX};
use sagedb_types::codec;
use serde::Serialize;

use crate::store::snapshot::codec::pack;
use crate::store::snapshot::format::{BLOCK_HEAD_BYTES, Header, RunningChecksum};
use crate::store::state::State;

/// Writes all of `state` to `out`. The caller syncs.
pub(crate) fn write_state(state: &State, out: impl Write) -> io::Result<()> {
    write_releasing(state.clone(), out, &|_| {})
}

/// As [`write_state`], but releases each item once it is written. `report` is called with the
/// approximate size of the keys and values so far, which ends near that of the map.
pub(super) fn write_releasing(
    state: State,
    out: impl Write,
    report: &dyn Fn(u64),
) -> io::Result<()> {
    let mut file = SectionWriter::new(out);
    file.section(&[&Header::of(&state).encode()])?;

    // Records have no type tag, so the reader relies on this order.
    let mut written = 0;
    for (key, item) in state.map.into_items() {
        written += key.as_bytes().len() as u64;
        for chunk in Chunks::new(None, Some(item)) {
            written += chunk.bytes() as u64;
            file.record(&(&key, chunk))?;
            report(written);
        }
    }
    for record in state.dedup.remembered() {
        file.record(&record)?;
    }
    for record in state.open_txns.records() {
        file.record(&record)?;
    }

    file.finish()
}

/// Writes section by section.
pub(super) struct SectionWriter<W> {
    out: W,
    checksum: RunningChecksum,
    block: Vec<u8>,
    packed: Vec<u8>,
}

impl<W: Write> SectionWriter<W> {
    pub(super) fn new(out: W) -> Self {
        let block = Vec::with_capacity(SNAPSHOT_BLOCK_BYTES);
        Self { out, checksum: RunningChecksum::default(), block, packed: Vec::new() }
    }

    /// Writes a section and its checksum.
    pub(super) fn section(&mut self, parts: &[&[u8]]) -> io::Result<()> {
        for part in parts {
            self.checksum.add(part);
            self.out.write_all(part)?;
        }
        self.out.write_all(&self.checksum.to_bytes())
    }

    /// Adds a record to the current block, or to a new one if it does not fit. A record that is too
    /// long for any block gets one of its own.
    pub(super) fn record(&mut self, record: &impl Serialize) -> io::Result<()> {
        let start = self.block.len();
        codec::encode_into(record, &mut self.block);
        if start > 0 && self.block.len() > SNAPSHOT_BLOCK_BYTES {
            self.end_block(start)?;
        }

        // Write a long record at once, so that two long records are never in memory together.
        if self.block.len() > SNAPSHOT_BLOCK_BYTES {
            self.end_block(self.block.len())?;
        }
        Ok(())
    }

    /// Writes the first `raw` bytes as a block.
    fn end_block(&mut self, raw: usize) -> io::Result<()> {
        assert!(raw <= SNAPSHOT_BLOCK_BYTES_MAX, "block of {raw} bytes");
        let mut packed = std::mem::take(&mut self.packed);
        pack(&self.block[..raw], &mut packed);
        let len = |len| u32::try_from(len).expect("the bound is far below").to_le_bytes();
        self.section(&[&len(raw), &len(packed.len()), &packed])?;

        self.packed = packed;
        self.block.drain(..raw);
        Ok(())
    }

    /// Writes the last block and the end mark.
    pub(super) fn finish(mut self) -> io::Result<()> {
        if !self.block.is_empty() {
            self.end_block(self.block.len())?;
        }
        self.section(&[&[0; BLOCK_HEAD_BYTES]])?;
        self.out.flush()
    }
}
