//! The types that SageDB lacks, but whose end in a file it can find.
//!
//! ```text
//! module        id of the type │ tagged fields │ 0
//! array         count │ 0, or 1 and the insert position │ (index │ tag │ element) …
//! expiring set  first expiry │ a listpack, or: count │ (delay │ member) …
//! path hash     count │ (path │ count │ (field │ value) …) …
//! rate limit    a time
//! ```

use std::fmt;
use std::io::Read;

use super::input::RdbInput;
use super::values::MODULE;
use super::{RdbProblem, RdbResult, modules, output};
use crate::limits::VALUE_BYTES_MAX;

/// The tags of an array's elements.
const LONG_STRING: u64 = 0;
const INTEGER: u64 = 1;
const DOUBLE: u64 = 2;
const SHORT_STRING: u64 = 3;

/// A Redis type that SageDB can't store. It is displayed as `TYPE` names it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ForeignType {
    /// The arrays of Redis 8.8.
    Array,
    /// The type of a module, such as a Bloom filter, with its id.
    Module(u64),
    /// A bitmap of Redis 8.12 that is longer than any string.
    LongBitmap,
    /// A set of Redis 8.12 whose members expire.
    ExpiringSet {
        /// Whether it is encoded as a listpack.
        is_packed: bool,
    },
    /// The state of Redis's `GCRA`.
    RateLimit,
    /// The path hashes of Valkey 9.2.
    PathHash,
}

/// The types that a placeholder names by their position here, in place of a module's id. No module
/// has such a small id, because its name would be `AAAAAAAAA`.
const BUILT_IN: [ForeignType; 6] = [
    ForeignType::Array,
    ForeignType::LongBitmap,
    ForeignType::ExpiringSet { is_packed: false },
    ForeignType::ExpiringSet { is_packed: true },
    ForeignType::RateLimit,
    ForeignType::PathHash,
];

impl ForeignType {
    /// Skips the rest of a value that was found to have this type. Returns the type that the key
    /// had in its source, which differs for a placeholder.
    pub(super) fn skip(self, input: &mut RdbInput<'_, impl Read>) -> RdbResult<Self> {
        match self {
            Self::Array => skip_array(input)?,
            Self::Module(id) => {
                modules::skip_fields(input)?;
                let original = usize::try_from(id).ok().and_then(|index| BUILT_IN.get(index));
                return Ok(original.copied().unwrap_or(self));
            }
            Self::LongBitmap => _ = input.string()?,
            // Only its whole listpack has shown that a member expires.
            Self::ExpiringSet { is_packed: true } => {}
            Self::ExpiringSet { is_packed: false } => {
                let _first_expiry = input.time()?;
                for _ in 0..input.number()? {
                    let _member = (input.number()?, input.string()?);
                }
            }
            Self::RateLimit => _ = input.number()?,
            Self::PathHash => skip_path_hash(input)?,
        }
        Ok(self)
    }

    /// Appends a key of this type without any content, encoded as the value of a module.
    pub(super) fn write_placeholder(self, name: &[u8], out: &mut Vec<u8>) {
        let id = match self {
            Self::Module(id) => id,
            _ => BUILT_IN.iter().position(|kind| *kind == self).expect("it is listed") as u64,
        };

        out.push(MODULE);
        output::string(name, out);
        output::number(id, out);
        output::number(modules::END, out);
    }
}

impl fmt::Display for ForeignType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Array => f.write_str("array"),
            Self::Module(id) => f.write_str(&modules::type_name(*id)),
            Self::LongBitmap => write!(f, "bitmap above {} MiB", VALUE_BYTES_MAX >> 20),
            Self::ExpiringSet { .. } => f.write_str("set with expiring members"),
            Self::RateLimit => f.write_str("gcra"),
            Self::PathHash => f.write_str("pathhash"),
        }
    }
}

fn skip_path_hash(input: &mut RdbInput<'_, impl Read>) -> RdbResult<()> {
    for _ in 0..input.number()? {
        let _path = input.string()?;
        for _ in 0..input.number()? {
            let _pair = (input.string()?, input.string()?);
        }
    }
    Ok(())
}

fn skip_array(input: &mut RdbInput<'_, impl Read>) -> RdbResult<()> {
    let count = input.number()?;
    let has_insert_position = input.number()? != 0;
    if has_insert_position {
        input.number()?;
    }

    for _ in 0..count {
        let _index = input.number()?;
        match input.number()? {
            LONG_STRING | SHORT_STRING => _ = input.string()?,
            INTEGER | DOUBLE => _ = input.array::<8>()?,
            _ => return Err(RdbProblem::Corrupt("an element of an array has an unknown tag")),
        }
    }
    Ok(())
}
