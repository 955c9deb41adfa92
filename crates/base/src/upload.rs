//! A buffer for a value that arrives in pieces.
//!
//! A client can announce 8 MB, send 1 MB, and stop. Allocated memory counts against
//! `--max-memory`, so a buffer that grew ahead of its input would get other clients' writes
//! refused. Growing one allocation in small steps would copy it many times. So the bytes go into
//! *blocks*, which are joined once, at the end.

use std::mem;

/// A small buffer has spare capacity for this many times its length, up to [`SPARE_BYTES`].
const SPARE_FACTOR: usize = 8;
const SPARE_BYTES: usize = 64 * 1024;
/// A large buffer has spare capacity for this fraction of its length.
const SPARE_DIVISOR: usize = 8;

/// The bytes that have arrived so far.
#[derive(Clone, Debug, Default)]
pub struct UploadBuffer {
    full: Vec<Vec<u8>>,
    /// The length of all full blocks, in bytes.
    full_bytes: usize,
    last: Vec<u8>,
}

impl UploadBuffer {
    /// The number of bytes that have arrived.
    pub fn arrived(&self) -> usize {
        self.full_bytes + self.last.len()
    }

    /// The memory of all blocks, in bytes.
    pub fn capacity(&self) -> usize {
        self.full_bytes + self.last.capacity()
    }

    /// Appends bytes, after which at most `missing` more will follow. If some may, the
    /// [last block](Self::last_block) has spare capacity afterwards, unless nothing has arrived.
    pub fn push(&mut self, bytes: &[u8], missing: usize) {
        let spare = self.last.capacity() - self.last.len();
        let (fitting, rest) = bytes.split_at(bytes.len().min(spare));
        self.last.extend_from_slice(fitting);
        if bytes.len() < spare {
            return;
        }

        let arrived = self.arrived() + rest.len();
        let spare = (arrived * SPARE_FACTOR).min(SPARE_BYTES).max(arrived / SPARE_DIVISOR);
        let capacity = rest.len() + spare.min(missing);
        if capacity == 0 {
            return;
        }

        let full = mem::replace(&mut self.last, Vec::with_capacity(capacity));
        if !full.is_empty() {
            self.full_bytes += full.len();
            self.full.push(full);
        }
        self.last.extend_from_slice(rest);
    }

    /// The block that the next bytes go into. The caller may fill its spare capacity.
    pub fn last_block(&mut self) -> &mut Vec<u8> {
        &mut self.last
    }

    /// All bytes, in an allocation of their size.
    pub fn finish(mut self) -> Vec<u8> {
        if self.full.is_empty() {
            self.last.shrink_to_fit();
            return self.last;
        }

        let mut all = Vec::with_capacity(self.arrived());
        for block in self.full.into_iter().chain([self.last]) {
            all.extend_from_slice(&block);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_follows_the_bytes_that_have_arrived() {
        let value: Vec<u8> = (0..=250).cycle().take(3_000_000).collect();
        for piece_bytes in [7, 1000, 65_536, 1_000_001, value.len()] {
            let mut buffer = UploadBuffer::default();
            buffer.push(&[], value.len());
            assert_eq!(buffer.capacity(), 0);

            for piece in value.chunks(piece_bytes) {
                buffer.push(piece, value.len() - buffer.arrived() - piece.len());
                let arrived = buffer.arrived();
                assert!(buffer.capacity() <= arrived + SPARE_BYTES.max(arrived / SPARE_DIVISOR));
            }
            assert_eq!(buffer.capacity(), value.len());
            assert!(buffer.finish() == value, "pieces of {piece_bytes} bytes");
        }
    }
}
