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
    postcard::serialize_with_flavor(value, BufferFlavor(buffer))
        .expect("our own types have an encoding");
}

/// Like `postcard::to_extend`, but without a call for each byte. Most fields have only one.
struct BufferFlavor<'a>(&'a mut Vec<u8>);

impl postcard::ser_flavors::Flavor for BufferFlavor<'_> {
    type Output = ();

    #[inline]
    fn try_push(&mut self, byte: u8) -> postcard::Result<()> {
        self.0.push(byte);
        Ok(())
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> postcard::Result<()> {
        match bytes {
            [byte] => self.0.push(*byte),
            _ => self.0.extend_from_slice(bytes),
        }
        Ok(())
    }

    fn finalize(self) -> postcard::Result<()> {
        Ok(())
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
