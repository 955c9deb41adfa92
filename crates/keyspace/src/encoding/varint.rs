//! Numbers of variable length whose encodings sort like the numbers, as in `SQLite4`.
//!
//! A number below 248 is one byte. Otherwise the byte 247 + n is followed by the n significant
//! bytes of the number, big-endian.

use std::ops::Deref;

/// The greatest number that takes one byte.
const SHORT_MAX: u8 = 247;

/// An encoded number.
#[derive(Clone, Copy)]
pub(crate) struct Varint {
    bytes: [u8; 9],
    start: usize,
}

impl Varint {
    #[inline]
    pub(crate) fn new(number: u64) -> Self {
        let mut bytes = [0; 9];
        bytes[1..].copy_from_slice(&number.to_be_bytes());
        if number <= SHORT_MAX.into() {
            return Self { bytes, start: 8 };
        }
        let zeros = u8::try_from(number.leading_zeros() / 8).unwrap_or(0);
        bytes[usize::from(zeros)] = u8::MAX - zeros;
        Self { bytes, start: zeros.into() }
    }
}

impl Deref for Varint {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.bytes[self.start..]
    }
}

/// Removes a number from the front of `bytes`. Returns `None` if they end too early.
#[inline]
pub(crate) fn take(bytes: &mut &[u8]) -> Option<u64> {
    let first = *bytes.split_off_first()?;
    if first <= SHORT_MAX {
        return Some(first.into());
    }
    let digits = bytes.split_off(..usize::from(first - SHORT_MAX))?;
    Some(digits.iter().fold(0, |number, digit| number << 8 | u64::from(*digit)))
}

/// Removes a length and that many bytes from the front of `bytes`, and returns the latter.
#[inline]
pub(crate) fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(take(bytes)?).ok()?;
    bytes.split_off(..length)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn encodings_sort_like_their_numbers(numbers: [u64; 2], shifts in [0..64_u32, 0..64]) {
            let [one, other] = [0, 1].map(|at| numbers[at] >> shifts[at]);
            prop_assert_eq!(Varint::new(one)[..].cmp(&Varint::new(other)), one.cmp(&other));
            let mut encoded = &Varint::new(one)[..];
            prop_assert_eq!((take(&mut encoded), encoded.len()), (Some(one), 0));
        }
    }
}
