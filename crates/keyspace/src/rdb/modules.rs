//! The data of Redis's modules. Each field has a tag, so it can be skipped without the module.

use std::io::Read;

use super::input::RdbInput;
use super::{RdbProblem, RdbResult};

const END: u64 = 0;
const SIGNED: u64 = 1;
const UNSIGNED: u64 = 2;
const FLOAT: u64 = 3;
const DOUBLE: u64 = 4;
const STRING: u64 = 5;

/// Reads the id of a module's type, which has nine characters and a version.
pub(super) fn type_name(input: &mut RdbInput<'_, impl Read>) -> RdbResult<String> {
    const DIGITS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let id = input.number()?;
    Ok((0..9).map(|at| char::from(DIGITS[(id >> (58 - 6 * at) & 63) as usize])).collect())
}

/// Skips the data that a module keeps outside of keys, and returns the name of its type.
pub(super) fn skip_global_data(input: &mut RdbInput<'_, impl Read>) -> RdbResult<String> {
    let name = type_name(input)?;
    loop {
        match input.number()? {
            END => return Ok(name),
            SIGNED | UNSIGNED => _ = input.number()?,
            FLOAT => _ = input.array::<4>()?,
            DOUBLE => _ = input.array::<8>()?,
            STRING => _ = input.string()?,
            _ => return Err(RdbProblem::Corrupt("a field of a module has an unknown tag")),
        }
    }
}
