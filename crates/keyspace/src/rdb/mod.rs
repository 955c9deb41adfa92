//! Redis's RDB format: files, and the payloads of `DUMP` and `FUNCTION DUMP`.
//!
//! ```text
//! file      "REDIS0009" or "VALKEY080" │ record … │ 0xFF │ CRC-64
//! record    an opcode and its data, or: type │ key │ value
//! payload   type │ value │ version: u16 │ CRC-64
//! ```
//!
//! We read the encodings of Redis 2 to 8.12 and Valkey 7 to 9, and write the oldest one that can
//! hold a value. A new version adds types and opcodes, but keeps the old ones. So files of any
//! version are read, up to a type or opcode that is unknown. `docs/decisions/backup.md` says why
//! this is our own code.
//!
//! ```text
//! input     lengths and strings, with the offset and the checksum
//! packed    the containers within strings: listpacks, ziplists, intsets and zipmaps
//! values    the encodings of strings, lists, sets, sorted sets and hashes
//! stream    those of streams
//! bitmap    that of native bitmaps, which become strings
//! templates those of hashes that share their fields
//! modules   that of JSON documents, and the global data of modules
//! cbor      the newer encoding of JSON documents
//! foreign   the types that are skipped
//! envelope  the compression of a whole file
//! file      the records of a file
//! output    lengths and strings, written
//! ```

mod bitmap;
mod cbor;
mod envelope;
mod file;
mod foreign;
mod input;
mod modules;
mod output;
mod packed;
mod stream;
mod templates;
#[cfg(test)]
mod tests;
mod values;

use std::ops::Range;
use std::{fmt, io};

use bytes::Bytes;
use crc::{CRC_64_REDIS, Crc, Table};

pub use self::file::{FileReader, FileWriter, RdbRecord};
pub use self::foreign::ForeignType;
use self::input::RdbInput;
use self::templates::Templates;
use crate::collections::Collection;
use crate::collections::stream::EntryId;
use crate::redis::budget::Budget;
use crate::redis::error::{Abort, CommandError};
use crate::value::Value;

static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);
/// A payload has only a version to tell Valkey's format from Redis's: Valkey counts from 80. A
/// version beyond these belongs to neither.
const VALKEY_VERSIONS: Range<u16> = 80..100;
/// Older servers refuse a payload with this version.
const REDIS_8_8_VERSION: u16 = 14;
/// The opcode of a library of functions, and the version that has introduced it.
const LIBRARY: u8 = 245;
const LIBRARY_VERSION: u16 = 10;

/// Why bytes can't be read.
#[derive(Debug, thiserror::Error)]
pub enum RdbProblem {
    /// Reading has failed.
    #[error("{0}")]
    Io(io::Error),
    /// The bytes end too early.
    #[error("it is truncated")]
    Truncated,
    /// They break this rule of the format.
    #[error("it is corrupt: {0}")]
    Corrupt(&'static str),
    /// Their checksum is wrong.
    #[error("it is corrupt: the checksum is wrong")]
    Checksum,
    /// A payload has a version that is neither Redis's nor Valkey's.
    #[error("version {0} of the RDB format is not supported")]
    Version(u16),
    /// They have a value of this type.
    #[error("the type {0} is not supported")]
    Foreign(ForeignType),
    /// They have something else that `SageDB` can't store.
    #[error("{0} is not supported")]
    Unsupported(String),
    /// The [`Budget`] is used up.
    #[error("{0}")]
    Aborted(Abort),
}

/// An [`RdbProblem`] and its location.
#[derive(Debug, thiserror::Error)]
pub struct RdbError {
    /// The number of bytes that were read.
    pub offset: u64,
    /// The key whose value was being read.
    pub key: Option<Bytes>,
    /// What is wrong.
    pub problem: RdbProblem,
}

impl fmt::Display for RdbError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(key) = &self.key {
            write!(f, "key \"{}\" ", key[..key.len().min(256)].escape_ascii())?;
        }
        write!(f, "at offset {}: {}", self.offset, self.problem)
    }
}

impl From<CommandError> for RdbProblem {
    fn from(error: CommandError) -> Self {
        Self::Aborted(error.into_reply().err().unwrap_or(Abort::Timeout))
    }
}

type RdbResult<T> = Result<T, RdbProblem>;

/// Whether Redis before 8.8 would misread what we write for this value: a stream with a field or
/// value of a length whose encoding has changed, or with state of `XNACK` or `IDMP`.
pub fn needs_redis_8_8(value: &Value) -> bool {
    let Some(Collection::Stream(stream)) = value.as_collection() else { return false };
    stream.is_extended()
        || stream.range(EntryId::ALL).any(|(_, entry)| entry.items().any(packed::was_padded))
}

/// The payload of `DUMP`.
pub fn dump(value: &Value) -> Vec<u8> {
    let (kind, version) = values::kind_of(value);
    let mut payload = vec![kind];
    values::write(value, &mut payload);
    seal(payload, if needs_redis_8_8(value) { REDIS_8_8_VERSION } else { version })
}

/// Decodes the payload of `DUMP`. Each element is reserved in the budget, if there is one.
pub fn restore(payload: &[u8], budget: Option<&Budget>) -> Result<Value, RdbError> {
    let read = |input: &mut RdbInput<'_, &[u8]>| {
        let kind = input.byte()?;
        let value = values::read(input, kind, &Templates::default())?;
        value.ok_or(RdbProblem::Corrupt("a collection is empty"))
    };
    open(payload, budget, read)
}

/// The payload of `FUNCTION DUMP` for libraries with this code.
pub fn dump_libraries<'a>(libraries: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut payload = Vec::new();
    for code in libraries {
        payload.push(LIBRARY);
        output::string(code, &mut payload);
    }
    seal(payload, LIBRARY_VERSION)
}

/// Decodes the payload of `FUNCTION DUMP`.
pub fn restore_libraries(payload: &[u8]) -> Result<Vec<Bytes>, RdbError> {
    open(payload, Some(&Budget::until(None)), |input| {
        let mut libraries = Vec::new();
        while !input.reader.is_empty() {
            if input.byte()? != LIBRARY {
                return Err(RdbProblem::Corrupt("a record is not a library"));
            }
            libraries.push(input.string()?.into());
        }
        Ok(libraries)
    })
}

fn seal(mut payload: Vec<u8>, version: u16) -> Vec<u8> {
    payload.extend(version.to_le_bytes());
    payload.extend(CRC.checksum(&payload).to_le_bytes());
    payload
}

/// Checks the end of a payload, and reads the rest.
fn open<T>(
    payload: &[u8],
    budget: Option<&Budget>,
    read: impl FnOnce(&mut RdbInput<'_, &[u8]>) -> RdbResult<T>,
) -> Result<T, RdbError> {
    let at_start = |problem| RdbError { offset: 0, key: None, problem };
    // As in a file, 0 stands for no checksum. Redis replicates `HIMPORT` with such a payload.
    let sealed = payload
        .split_last_chunk()
        .filter(|(rest, crc)| [0, CRC.checksum(rest)].contains(&u64::from_le_bytes(**crc)));
    let sealed = sealed.and_then(|(rest, _)| rest.split_last_chunk());
    let (body, version) = sealed.ok_or_else(|| at_start(RdbProblem::Checksum))?;

    let mut input = RdbInput::new(body, budget);
    input.version = u16::from_le_bytes(*version);
    input.is_valkey = VALKEY_VERSIONS.contains(&input.version);
    if input.version >= VALKEY_VERSIONS.end {
        return Err(at_start(RdbProblem::Version(input.version)));
    }
    read(&mut input).map_err(|problem| input.error(None, problem))
}
