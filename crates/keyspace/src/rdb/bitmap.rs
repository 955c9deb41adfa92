//! The native bitmaps of Redis 8.12. Here they are strings, which answer the same commands.
//!
//! ```text
//! bitmap   length in bytes │ a string with the set bits, as a portable 64-bit Roaring bitmap
//! ```

use std::io::Read;

use roaring::RoaringTreemap;

use super::input::RdbInput;
use super::{ForeignType, RdbProblem, RdbResult};
use crate::limits::VALUE_BYTES_MAX;

const BITS_PER_MICROSECOND: u64 = 100;

/// Reads a bitmap as a string. If it is too long for one, only its length has been read.
pub(super) fn read(input: &mut RdbInput<'_, impl Read>) -> RdbResult<Vec<u8>> {
    let length = usize::try_from(input.number()?).ok().filter(|length| *length <= VALUE_BYTES_MAX);
    let length = length.ok_or(RdbProblem::Foreign(ForeignType::LongBitmap))?;
    input.charge(length)?;

    let invalid = || RdbProblem::Corrupt("a bitmap is invalid");
    let bits = RoaringTreemap::deserialize_from(&input.string()?[..]).map_err(|_| invalid())?;
    if let Some(budget) = input.budget {
        budget.afford(usize::try_from(bits.len() / BITS_PER_MICROSECOND).unwrap_or(usize::MAX))?;
    }

    let mut string = vec![0; length];
    for bit in &bits {
        let byte = usize::try_from(bit / 8).ok().and_then(|index| string.get_mut(index));
        *byte.ok_or_else(invalid)? |= 0x80 >> (bit % 8);
    }
    Ok(string)
}
