//! The binary encoding of messages and files: postcard, with limits.
//!
//! Decoding never panics. It refuses input that is too long or too short, that has bytes left over,
//! or that contains a list with too many elements (`bounded`). So the length of the input limits
//! the memory that decoding takes: see [`DECODED_BYTES_PER_BYTE`].
//!
//! [`DECODED_BYTES_PER_BYTE`]: crate::limits::DECODED_BYTES_PER_BYTE

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The bytes are not exactly one value of the expected type.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input is longer than the caller allows.
    #[error("{len} bytes, at most {max} are accepted")]
    TooLong {
        /// The length of the input, in bytes.
        len: usize,
        /// The greatest length allowed, in bytes.
        max: usize,
    },
    /// The input does not encode a value of this type.
    #[error("malformed: {0}")]
    Malformed(postcard::Error),
    /// One of our own types has refused a part of the input. Postcard does not keep the reason.
    #[error("malformed: a part is of an unknown kind, or a list has too many elements")]
    Refused,
    /// Bytes follow the value.
    #[error("{0} bytes left over")]
    LeftOver(usize),
}

/// The initial capacity for an encoded value, in bytes. Most values fit.
const ENCODED_BYTES: usize = 256;
/// Copying a string of this many bytes takes longer than encoding what surrounds it.
const LONG_BYTES_MIN: usize = 2 * 1024;

/// Encodes a value.
///
/// # Panics
/// If the type has no encoding, such as a map of unknown length. That is a bug.
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(ENCODED_BYTES);
    encode_into(value, &mut encoded);
    encoded
}

/// Appends the encoding of a value to `buffer`.
///
/// # Panics
/// As [`encode`].
pub fn encode_into<T: Serialize + ?Sized>(value: &T, buffer: &mut Vec<u8>) {
    let start = buffer.len();
    // Growing the buffer would copy long strings again. So if one doesn't fit, this pass only
    // measures, and the next one has the space.
    loop {
        let skipped = postcard::serialize_with_flavor(value, BufferFlavor { buffer, skipped: 0 });
        let skipped: usize = skipped.expect("our own types have an encoding");
        if skipped == 0 {
            return;
        }

        let bytes = buffer.len() - start + skipped;
        buffer.truncate(start);
        buffer.reserve(bytes);
    }
}

/// Like `postcard::to_extend`, but without a call for each byte. Most fields have only one.
struct BufferFlavor<'a> {
    buffer: &'a mut Vec<u8>,
    /// The length of the long strings that were left out.
    skipped: usize,
}

impl postcard::ser_flavors::Flavor for BufferFlavor<'_> {
    type Output = usize;

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.buffer.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        match bytes {
            [byte] => self.buffer.push(*byte),
            _ if bytes.len() >= LONG_BYTES_MIN
                && (self.skipped > 0 || bytes.len() > self.buffer.spare_capacity_mut().len()) =>
            {
                self.skipped += bytes.len();
            }
            _ => self.buffer.extend_from_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> postcard::Result<usize> {
        Ok(self.skipped)
    }
}

/// Decodes exactly one value from at most `max` bytes.
pub fn decode<T: DeserializeOwned>(bytes: &[u8], max: usize) -> Result<T, DecodeError> {
    if bytes.len() > max {
        return Err(DecodeError::TooLong { len: bytes.len(), max });
    }
    let (value, rest) = postcard::take_from_bytes(bytes)?;
    if rest.is_empty() { Ok(value) } else { Err(DecodeError::LeftOver(rest.len())) }
}

/// Decodes the first value in `bytes` and ignores the rest. This reads the version of a message
/// whose other fields may be unknown.
pub fn decode_first<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    Ok(postcard::take_from_bytes(bytes).map(|(value, _)| value)?)
}

impl From<postcard::Error> for DecodeError {
    fn from(error: postcard::Error) -> Self {
        match error {
            postcard::Error::SerdeDeCustom => Self::Refused,
            other => Self::Malformed(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn long_strings_get_a_buffer_of_the_right_size() {
        let strings = [3, 100_000, 5, LONG_BYTES_MIN, 1].map(|len| Bytes::from(vec![7; len]));
        let mut buffer = vec![9];
        encode_into(&strings, &mut buffer);
        assert_eq!(buffer, postcard::to_extend(&strings, vec![9]).expect("encoded"));
        assert_eq!(buffer.capacity(), buffer.len());
    }
}
