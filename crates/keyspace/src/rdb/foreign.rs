//! The types that SageDB lacks, but whose end in a file it can find.
//!
//! ```text
//! module   id of the type │ tagged fields │ 0
//! array    count │ 0, or 1 and the insert position │ (index │ tag │ element) …
//! ```

use std::fmt;
use std::io::Read;

use super::input::RdbInput;
use super::values::{ARRAY, MODULE};
use super::{RdbProblem, RdbResult, modules, output};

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
}

impl ForeignType {
    /// Skips the rest of a value, whose type has been read.
    pub(super) fn skip(self, input: &mut RdbInput<'_, impl Read>) -> RdbResult<()> {
        match self {
            Self::Array => skip_array(input),
            Self::Module(_) => modules::skip_fields(input),
        }
    }

    /// Appends a key of this type without any content.
    pub(super) fn write_placeholder(self, name: &[u8], out: &mut Vec<u8>) {
        let (kind, numbers) = match self {
            Self::Array => (ARRAY, [0, 0]),
            Self::Module(id) => (MODULE, [id, modules::END]),
        };

        out.push(kind);
        output::string(name, out);
        for number in numbers {
            output::number(number, out);
        }
    }
}

impl fmt::Display for ForeignType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Array => f.write_str("array"),
            Self::Module(id) => f.write_str(&modules::type_name(*id)),
        }
    }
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
