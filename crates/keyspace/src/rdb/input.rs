//! Reads lengths and strings. Memory is allocated only for bytes that have arrived.

use std::io::{ErrorKind, Read};

use bytes::Bytes;
use crc::{Digest, Table};

use super::{CRC, RdbError, RdbProblem, RdbResult};
use crate::redis::budget::Budget;

/// The longest string that Redis stores, in bytes.
const STRING_BYTES_MAX: u64 = 512 * 1024 * 1024;
/// A string is read in steps of this many bytes.
const STEP_BYTES: usize = 64 * 1024;
/// The first version with templates. Builds before it may use their numbers for other types.
const TEMPLATES_VERSION: u16 = 15;

pub(super) struct RdbInput<'a, R> {
    pub(super) reader: R,
    pub(super) version: u16,
    /// Whether numbers from 22 on have the meaning that Valkey gives them.
    pub(super) is_valkey: bool,
    pub(super) budget: Option<&'a Budget>,
    offset: u64,
    digest: Digest<'static, u64, Table<16>>,
}

/// What the first bytes of a string say.
enum Prefix {
    Length(u64),
    Encoding(u8),
}

impl<'a, R: Read> RdbInput<'a, R> {
    pub(super) fn new(reader: R, budget: Option<&'a Budget>) -> Self {
        Self { reader, version: 0, is_valkey: false, budget, offset: 0, digest: CRC.digest() }
    }

    /// Whether the format has templates of hashes.
    pub(super) fn has_templates(&self) -> bool {
        !self.is_valkey && self.version >= TEMPLATES_VERSION
    }

    /// The problem with an unknown type or opcode. It has no length, so it can't be skipped.
    pub(super) fn unknown(&self, what: &str, number: u8) -> RdbProblem {
        let server = if self.is_valkey { "Valkey" } else { "Redis" };
        let version = self.version;
        RdbProblem::Unsupported(format!("{what} {number} of {server}'s RDB format {version}"))
    }

    pub(super) fn error(&self, key: Option<Bytes>, problem: RdbProblem) -> RdbError {
        RdbError { offset: self.offset, key, problem }
    }

    /// The checksum of all bytes so far.
    pub(super) fn checksum(&self) -> u64 {
        self.digest.clone().finalize()
    }

    /// Reserves an element in the budget.
    pub(super) fn charge(&self, bytes: usize) -> RdbResult<()> {
        Ok(self.budget.map_or(Ok(()), |budget| budget.reserve(bytes))?)
    }

    fn fill(&mut self, mut buffer: &mut [u8]) -> RdbResult<()> {
        while !buffer.is_empty() {
            match self.reader.read(buffer) {
                Ok(0) => return Err(RdbProblem::Truncated),
                Ok(count) => {
                    self.digest.update(&buffer[..count]);
                    self.offset += count as u64;
                    buffer = &mut buffer[count..];
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                    return Err(RdbProblem::Truncated);
                }
                Err(error) => return Err(RdbProblem::Io(error)),
            }
        }
        Ok(())
    }

    pub(super) fn array<const N: usize>(&mut self) -> RdbResult<[u8; N]> {
        let mut array = [0; N];
        self.fill(&mut array).map(|()| array)
    }

    pub(super) fn byte(&mut self) -> RdbResult<u8> {
        self.array().map(|[byte]| byte)
    }

    pub(super) fn bytes(&mut self, length: u64) -> RdbResult<Vec<u8>> {
        let length = self.string_length(length)?;
        let mut bytes = Vec::new();
        while bytes.len() < length {
            let filled = bytes.len();
            bytes.resize(length.min(filled + STEP_BYTES), 0);
            self.fill(&mut bytes[filled..])?;
        }
        Ok(bytes)
    }

    /// A time in milliseconds; `None` if it is negative.
    pub(super) fn time(&mut self) -> RdbResult<Option<u64>> {
        Ok(i64::from_le_bytes(self.array()?).try_into().ok())
    }

    /// A length, or any other unsigned number.
    pub(super) fn number(&mut self) -> RdbResult<u64> {
        match self.prefix()? {
            Prefix::Length(length) => Ok(length),
            Prefix::Encoding(_) => Err(RdbProblem::Corrupt("a length is invalid")),
        }
    }

    pub(super) fn string(&mut self) -> RdbResult<Vec<u8>> {
        let number = match self.prefix()? {
            Prefix::Length(length) => return self.bytes(length),
            Prefix::Encoding(0) => i8::from_le_bytes(self.array()?).into(),
            Prefix::Encoding(1) => i16::from_le_bytes(self.array()?).into(),
            Prefix::Encoding(2) => i32::from_le_bytes(self.array()?),
            Prefix::Encoding(3) => {
                let compressed = self.number()?;
                let length = self.number()?;
                let compressed = self.bytes(compressed)?;
                let length = self.string_length(length)?;
                let string = decompress(&compressed, length).filter(|plain| plain.len() == length);
                return string.ok_or(RdbProblem::Corrupt("a compressed string is invalid"));
            }
            Prefix::Encoding(_) => {
                return Err(RdbProblem::Corrupt("a string has an unknown encoding"));
            }
        };

        self.charge(0)?;
        Ok(number.to_string().into_bytes())
    }

    fn string_length(&self, length: u64) -> RdbResult<usize> {
        let length = usize::try_from(length).ok().filter(|_| length <= STRING_BYTES_MAX);
        let length = length.ok_or(RdbProblem::Corrupt("a string is longer than 512 MiB"))?;
        self.charge(length).map(|()| length)
    }

    fn prefix(&mut self) -> RdbResult<Prefix> {
        Ok(Prefix::Length(match self.byte()? {
            short @ ..0x40 => short.into(),
            high @ 0x40..0x80 => u16::from_be_bytes([high & 0x3f, self.byte()?]).into(),
            0x80 => u32::from_be_bytes(self.array()?).into(),
            0x81 => u64::from_be_bytes(self.array()?),
            encoding @ 0xc0.. => return Ok(Prefix::Encoding(encoding & 0x3f)),
            _ => return Err(RdbProblem::Corrupt("a length is invalid")),
        }))
    }
}

/// Decodes LZF: runs of literal bytes, and references to earlier ones. It stops soon after `limit`.
fn decompress(mut input: &[u8], limit: usize) -> Option<Vec<u8>> {
    let mut output = Vec::new();
    while let Some(&control) = input.split_off_first().filter(|_| output.len() <= limit) {
        let length = match usize::from(control >> 5) {
            0 => {
                output.extend_from_slice(input.split_off(..=usize::from(control))?);
                continue;
            }
            7 => 9 + usize::from(*input.split_off_first()?),
            short => 2 + short,
        };

        let distance = u16::from_be_bytes([control & 31, *input.split_off_first()?]) + 1;
        let start = output.len().checked_sub(distance.into())?;
        // The reference may overlap what it produces.
        for at in start..start + length {
            output.push(output[at]);
        }
    }
    Some(output)
}
