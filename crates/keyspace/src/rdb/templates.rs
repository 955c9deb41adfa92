//! Hashes that share the names of their fields: the *templates* of Redis 8.10 (redis/redis#15364).
//!
//! ```text
//! opcode 242   id │ count │ field …                 a file has them before its keys
//! type 30      listpack of the id and the values
//! type 32      id │ value …
//! type 29      fields │ listpack of an unused id and the values     a payload has no opcodes
//! type 31      fields │ value …
//! fields       0 │ listpack, or: 1 │ count │ field …
//! ```

use std::collections::BTreeMap;
use std::io::Read;

use super::input::RdbInput;
use super::packed::Container;
use super::{RdbProblem, RdbResult};
use crate::encoding::number;

pub(super) const OPCODE: u8 = 242;
const PACKED: u8 = 29;
const PACKED_BY_ID: u8 = 30;
const PLAIN: u8 = 31;
const PLAIN_BY_ID: u8 = 32;
pub(super) const TYPES: [u8; 4] = [PACKED, PACKED_BY_ID, PLAIN, PLAIN_BY_ID];

type Strings = Vec<Vec<u8>>;

/// The fields of each template of a file, by its id.
#[derive(Default)]
pub(super) struct Templates(BTreeMap<u64, Strings>);

impl Templates {
    /// Reads the record that follows [`OPCODE`].
    pub(super) fn define(&mut self, input: &mut RdbInput<'_, impl Read>) -> RdbResult<()> {
        let id = input.number()?;
        let count = input.number()?;
        match self.0.insert(id, plain(input, count)?) {
            None => Ok(()),
            Some(_) => Err(RdbProblem::Corrupt("a template of hashes is repeated")),
        }
    }

    /// Reads a hash of one of the [`TYPES`], and passes each field with its value to `add`.
    pub(super) fn read_hash(
        &self,
        input: &mut RdbInput<'_, impl Read>,
        kind: u8,
        mut add: impl FnMut([&[u8]; 2]) -> RdbResult<()>,
    ) -> RdbResult<()> {
        let own = matches!(kind, PACKED | PLAIN).then(|| read_fields(input)).transpose()?;
        let (id, values) = match kind {
            PLAIN => (None, None),
            PLAIN_BY_ID => (Some(input.number()?), None),
            _ => {
                let mut values = packed(input)?.into_iter();
                let id = values.next().and_then(|id| number::integer(&id)?.try_into().ok());
                (id, Some(values.collect()))
            }
        };

        let fields = own.as_ref().or_else(|| self.0.get(&id?));
        let fields = fields.ok_or(RdbProblem::Corrupt("the template of a hash is missing"))?;

        let values = values.map_or_else(|| plain(input, fields.len() as u64), Ok)?;
        if fields.is_empty() || fields.len() != values.len() {
            return Err(RdbProblem::Corrupt("a hash doesn't fit its template"));
        }
        fields.iter().zip(&values).try_for_each(|(field, value)| add([field, value]))
    }
}

fn read_fields(input: &mut RdbInput<'_, impl Read>) -> RdbResult<Strings> {
    match input.number()? {
        0 => packed(input),
        1 => input.number().and_then(|count| plain(input, count)),
        _ => Err(RdbProblem::Corrupt("a template of hashes has an unknown encoding")),
    }
}

fn plain(input: &mut RdbInput<'_, impl Read>, count: u64) -> RdbResult<Strings> {
    (0..count).map(|_| input.string()).collect()
}

fn packed(input: &mut RdbInput<'_, impl Read>) -> RdbResult<Strings> {
    let bytes = input.string()?;
    let items = Container::Listpack.items(&bytes);
    items.map(|item| input.charge(0).and_then(|()| Ok(item?.into_owned()))).collect()
}
