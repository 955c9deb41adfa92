//! The size and the digest of a stream's records, which consist of bytes and numbers.

use crate::collections::{ELEMENT_OVERHEAD_BYTES, Summary, digest};

/// The longest encoding of a 64-bit number, in bytes.
pub(super) const NUMBER_BYTES: usize = 10;
/// The longest encoding of an id, in bytes.
pub(super) const ID_BYTES: usize = 2 * NUMBER_BYTES;

impl Summary {
    /// The summary of one record.
    pub(super) fn of_record<const N: usize>(data: &[u8], numbers: [u64; N]) -> Self {
        Self {
            bytes: data.len() + N * NUMBER_BYTES + ELEMENT_OVERHEAD_BYTES,
            digest: digest(data, numbers.map(u64::to_le_bytes).as_flattened()),
        }
    }

    /// Counts other records.
    pub(super) fn merge(&mut self, other: Self) {
        self.bytes += other.bytes;
        self.digest = self.digest.wrapping_add(other.digest);
    }

    /// Reverts [`Summary::merge`].
    pub(super) fn unmerge(&mut self, other: Self) {
        self.bytes -= other.bytes;
        self.digest = self.digest.wrapping_sub(other.digest);
    }
}
