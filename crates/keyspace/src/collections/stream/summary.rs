//! The size and the digest of a stream's records, which consist of bytes and numbers.

use crate::tree::{Record, Summary};

/// The longest encoding of a 64-bit number, in bytes.
pub(super) const NUMBER_BYTES: usize = 10;
/// The longest encoding of an id, in bytes.
pub(super) const ID_BYTES: usize = 2 * NUMBER_BYTES;

/// The summary of one record.
pub(super) fn summary_of<const N: usize>(name: &[u8], numbers: [u64; N]) -> Summary {
    let value = numbers.map(u64::to_le_bytes);
    let summary = Record { name, value: value.as_flattened() }.summary();
    Summary { bytes: name.len() + N * NUMBER_BYTES, ..summary }
}
