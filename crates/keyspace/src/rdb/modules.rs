//! The data of Redis's modules. Each field has a tag, so it can be skipped without the module.

use std::io::Read;

use super::input::RdbInput;
use super::{ForeignType, RdbProblem, RdbResult, cbor, output};
use crate::collections::json::{Json, REDIS_TYPE};
use crate::redis::budget::Budget;
use crate::redis::error::CommandError;

pub(super) const END: u64 = 0;
const SIGNED: u64 = 1;
const UNSIGNED: u64 = 2;
const FLOAT: u64 = 3;
const DOUBLE: u64 = 4;
const STRING: u64 = 5;

/// The id of [`REDIS_TYPE`] in version 3, whose value is one string with the JSON text.
const JSON_ID: u64 = 0x45e2_5238_df91_2c03;
/// In version 4, that string is CBOR.
const CBOR_ID: u64 = JSON_ID + 1;
/// The bits of an id that have the version.
const VERSION_MASK: u64 = 0x3ff;

/// Reads the value of a module's type, which must be a JSON document.
pub(super) fn read_document(input: &mut RdbInput<'_, impl Read>) -> RdbResult<Json> {
    let id = input.number()?;
    if id & !VERSION_MASK != JSON_ID & !VERSION_MASK {
        return Err(RdbProblem::Foreign(ForeignType::Module(id)));
    }
    if id != JSON_ID && id != CBOR_ID {
        return Err(unsupported(id));
    }

    let corrupt = RdbProblem::Corrupt("a JSON document is not one string");
    if input.number()? != STRING {
        return Err(corrupt);
    }
    let stored = input.string()?;
    if input.number()? != END {
        return Err(corrupt);
    }

    let unlimited = Budget::until(None);
    let budget = input.budget.unwrap_or(&unlimited);
    let text = if id == CBOR_ID { cbor::to_text(&stored, budget)? } else { stored };
    Json::parse(&text, budget).map_err(|error| match error {
        CommandError::Refused(text) => {
            let reason = text.trim_start_matches("ERR ");
            RdbProblem::Unsupported(format!("this JSON document ({reason})"))
        }
        error => error.into(),
    })
}

pub(super) fn write_document(document: &Json, out: &mut Vec<u8>) {
    output::number(JSON_ID, out);
    output::number(STRING, out);
    output::string(&document.text(), out);
    output::number(END, out);
}

/// The problem with a value of the type with this id.
pub(super) fn unsupported(id: u64) -> RdbProblem {
    let name = type_name(id);
    RdbProblem::Unsupported(if name == REDIS_TYPE {
        format!("version {} of the module type {name}", id & VERSION_MASK)
    } else {
        format!("a value of the module type {name}")
    })
}

/// The id of a module's type has nine characters and a version.
pub(super) fn type_name(id: u64) -> String {
    const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    (0..9).map(|at| char::from(DIGITS[(id >> (58 - 6 * at) & 63) as usize])).collect()
}

/// Skips the data that a module keeps outside of keys, and returns the name of its type.
pub(super) fn skip_global_data(input: &mut RdbInput<'_, impl Read>) -> RdbResult<String> {
    let name = type_name(input.number()?);
    skip_fields(input)?;
    Ok(name)
}

/// Skips tagged fields, and their end.
pub(super) fn skip_fields(input: &mut RdbInput<'_, impl Read>) -> RdbResult<()> {
    loop {
        match input.number()? {
            END => return Ok(()),
            SIGNED | UNSIGNED => _ = input.number()?,
            FLOAT => _ = input.array::<4>()?,
            DOUBLE => _ = input.array::<8>()?,
            STRING => _ = input.string()?,
            _ => return Err(RdbProblem::Corrupt("a field of a module has an unknown tag")),
        }
    }
}
