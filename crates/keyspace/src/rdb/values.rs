//! The encodings of values, by the numbers of their types.

use std::io::Read;

use super::input::RdbInput;
use super::packed::{Container, PackedItem};
use super::templates::{self, Templates};
use super::{ForeignType, RdbProblem, RdbResult, bitmap, modules, output, stream};
use crate::TimestampMs;
use crate::collections::list::End;
use crate::collections::{Collection, Hash, Kind, ListMutation, Score, SetMutation, SortedSet};
use crate::encoding::number;
use crate::value::Value;

const STRING: u8 = 0;
const LIST: u8 = 1;
const SET: u8 = 2;
const SORTED_SET_TEXT: u8 = 3;
const HASH: u8 = 4;
const SORTED_SET: u8 = 5;
const UNTAGGED_MODULE: u8 = 6;
pub(super) const MODULE: u8 = 7;
const LIST_OF_ZIPLISTS: u8 = 14;
const LIST_OF_LISTPACKS: u8 = 18;
const VALKEY_EXPIRING_HASH: u8 = 22;
const VALKEY_PATH_HASH: u8 = 23;
const EXPIRING_HASH: u8 = 24;
const EXPIRING_HASH_LISTPACK: u8 = 25;
const ARRAY: u8 = 28;
const BITMAP: u8 = 33;
const EXPIRING_SET_LISTPACK: u8 = 34;
const EXPIRING_SET: u8 = 35;
const RATE_LIMIT: u8 = 36;
/// The types whose value is one container.
const PACKED: [(u8, Kind, Container); 8] = [
    (9, Kind::Hash, Container::Zipmap),
    (10, Kind::List, Container::Ziplist),
    (11, Kind::Set, Container::Intset),
    (12, Kind::SortedSet, Container::Ziplist),
    (13, Kind::Hash, Container::Ziplist),
    (16, Kind::Hash, Container::Listpack),
    (17, Kind::SortedSet, Container::Listpack),
    (20, Kind::Set, Container::Listpack),
];
/// In a list of listpacks, a node that is one large element.
const PLAIN_NODE: u64 = 1;

/// Reads a value of a type. Returns `None` for an empty collection, which old versions could write.
pub(super) fn read(
    input: &mut RdbInput<'_, impl Read>,
    kind: u8,
    templates: &Templates,
) -> RdbResult<Option<Value>> {
    let foreign = |kind| Err(RdbProblem::Foreign(kind));
    let collection = match kind {
        STRING => return input.string().map(|string| Some(Value::string(string))),
        UNTAGGED_MODULE => return Err(modules::unsupported(input.number()?)),
        MODULE => modules::read_document(input)?.into(),
        VALKEY_EXPIRING_HASH if input.is_valkey => read_hash(input, kind)?,
        VALKEY_PATH_HASH if input.is_valkey => return foreign(ForeignType::PathHash),
        VALKEY_EXPIRING_HASH.. if input.is_valkey => return Err(input.unknown("type", kind)),
        ARRAY => return foreign(ForeignType::Array),
        BITMAP..=RATE_LIMIT if !input.has_templates() => return Err(input.unknown("type", kind)),
        BITMAP => return bitmap::read(input).map(|string| Some(Value::string(string))),
        EXPIRING_SET_LISTPACK => read_packed_set(input)?,
        EXPIRING_SET => return foreign(ForeignType::ExpiringSet { is_packed: false }),
        RATE_LIMIT => return foreign(ForeignType::RateLimit),
        _ if templates::TYPES.contains(&kind) && input.has_templates() => {
            let mut hash = Hash::default();
            templates.read_hash(input, kind, |pair| add_field(&mut hash, pair, None))?;
            hash.into()
        }
        HASH | EXPIRING_HASH => read_hash(input, kind)?,
        SORTED_SET | SORTED_SET_TEXT => read_sorted_set(input, kind)?,
        LIST | SET | LIST_OF_ZIPLISTS | LIST_OF_LISTPACKS => read_elements(input, kind)?,
        EXPIRING_HASH_LISTPACK => {
            let _first_expiry = input.time()?;
            let mut hash = Collection::new(Kind::Hash);
            add_packed(input, Container::Listpack, &mut hash, true).map(|()| hash)?
        }
        _ if stream::TYPES.contains(&kind) => stream::read(input, kind)?.into(),
        _ => {
            let packed = PACKED.iter().find(|(number, ..)| *number == kind);
            let (_, kind, container) = packed.ok_or_else(|| input.unknown("type", kind))?;
            let mut collection = Collection::new(*kind);
            add_packed(input, *container, &mut collection, false).map(|()| collection)?
        }
    };

    Ok((!collection.is_absent()).then(|| Value::collection(collection)))
}

fn read_elements(input: &mut RdbInput<'_, impl Read>, kind: u8) -> RdbResult<Collection> {
    let mut collection = Collection::new(if kind == SET { Kind::Set } else { Kind::List });
    for _ in 0..input.number()? {
        match kind {
            LIST_OF_ZIPLISTS => add_packed(input, Container::Ziplist, &mut collection, false)?,
            LIST_OF_LISTPACKS if input.number()? != PLAIN_NODE => {
                add_packed(input, Container::Listpack, &mut collection, false)?;
            }
            _ => add_element(&mut collection, &input.string()?)?,
        }
    }
    Ok(collection)
}

/// Reads a set whose members can expire. It keeps this encoding after its last deadline is gone.
fn read_packed_set(input: &mut RdbInput<'_, impl Read>) -> RdbResult<Collection> {
    let _first_expiry = input.time()?;
    let bytes = input.string()?;
    let mut items = Container::Listpack.items(&bytes);

    let mut set = Collection::new(Kind::Set);
    while let Some(member) = items.next().transpose()? {
        input.charge(0)?;
        // 0 means never.
        if items.next().transpose()?.as_deref() != Some(b"0") {
            return Err(RdbProblem::Foreign(ForeignType::ExpiringSet { is_packed: true }));
        }
        add_element(&mut set, &member)?;
    }
    Ok(set)
}

fn read_hash(input: &mut RdbInput<'_, impl Read>, kind: u8) -> RdbResult<Collection> {
    let first = if kind == EXPIRING_HASH { input.time()? } else { None };
    let mut hash = Hash::default();
    for _ in 0..input.number()? {
        // 0 means never, and 1 the first time.
        let delay = if kind == EXPIRING_HASH { input.number()?.checked_sub(1) } else { None };
        let field = input.string()?;
        let value = input.string()?;
        let at = first.zip(delay).map(|(first, delay)| first.saturating_add(delay));
        let at = if kind == VALKEY_EXPIRING_HASH { input.time()? } else { at };
        add_field(&mut hash, [&field, &value], at)?;
    }
    Ok(hash.into())
}

fn read_sorted_set(input: &mut RdbInput<'_, impl Read>, kind: u8) -> RdbResult<Collection> {
    let mut set = SortedSet::default();
    for _ in 0..input.number()? {
        let member = input.string()?;
        let score = match (kind == SORTED_SET_TEXT).then(|| input.byte()).transpose()? {
            None => Some(f64::from_le_bytes(input.array()?)),
            Some(253) => None,
            Some(254) => Some(f64::INFINITY),
            Some(255) => Some(f64::NEG_INFINITY),
            Some(length) => number::float(&input.bytes(length.into())?),
        };
        add_member(&mut set, &member, score)?;
    }
    Ok(set.into())
}

/// Reads a container, and adds its elements. Each field of a hash may be followed by its deadline.
fn add_packed(
    input: &mut RdbInput<'_, impl Read>,
    container: Container,
    collection: &mut Collection,
    has_deadlines: bool,
) -> RdbResult<()> {
    let bytes = input.string()?;
    let mut items = container.items(&bytes);
    while let Some(first) = items.next().transpose()? {
        input.charge(0)?;
        let mut next = || -> RdbResult<PackedItem<'_>> {
            items.next().unwrap_or(Err(RdbProblem::Corrupt("a packed container lacks an element")))
        };

        match collection {
            Collection::Hash(hash) => {
                let value = next()?;
                // 0 means never.
                let at = if has_deadlines { number::integer(&next()?) } else { Some(0) };
                let at = at.and_then(|at| u64::try_from(at).ok());
                let at = at.ok_or(RdbProblem::Corrupt("a time is invalid"))?;
                add_field(hash, [&first, &value], (at > 0).then_some(at))?;
            }
            Collection::SortedSet(set) => add_member(set, &first, number::float(&next()?))?,
            _ => add_element(collection, &first)?,
        }
    }
    Ok(())
}

fn add_element(collection: &mut Collection, element: &[u8]) -> RdbResult<()> {
    let before = collection.len();
    let elements = vec![element.into()];
    collection.apply(&match collection.kind() {
        Kind::Set => SetMutation::Add(elements).into(),
        _ => ListMutation::Push(End::Right, elements).into(),
    });
    has_grown(before, collection.len())
}

fn add_field(
    hash: &mut Hash,
    [field, value]: [&[u8]; 2],
    at: Option<TimestampMs>,
) -> RdbResult<()> {
    let before = hash.len();
    hash.insert(field, value, at);
    has_grown(before, hash.len())
}

fn add_member(set: &mut SortedSet, member: &[u8], score: Option<f64>) -> RdbResult<()> {
    let score = score.and_then(Score::new).ok_or(RdbProblem::Corrupt("a score is not a number"))?;
    let before = set.len();
    set.insert(member, score);
    has_grown(before, set.len())
}

fn has_grown(before: usize, after: usize) -> RdbResult<()> {
    (after > before).then_some(()).ok_or(RdbProblem::Corrupt("a member or field is repeated"))
}

/// The type that [`write`] uses for a value, and the version of the format that has it.
pub(super) fn kind_of(value: &Value) -> (u8, u16) {
    match value.as_collection() {
        None => (STRING, 9),
        Some(Collection::List(_)) => (LIST, 9),
        Some(Collection::Set(_)) => (SET, 9),
        Some(Collection::SortedSet(_)) => (SORTED_SET, 9),
        Some(Collection::Hash(hash)) if hash.next_expiry(None).is_none() => (HASH, 9),
        Some(Collection::Hash(_)) => (EXPIRING_HASH, 12),
        Some(Collection::Stream(stream)) => (stream::written_type(stream), 11),
        Some(Collection::Json(_)) => (MODULE, 9),
    }
}

pub(super) fn write(value: &Value, out: &mut Vec<u8>) {
    let Some(collection) = value.as_collection() else {
        return output::string(&value.data.bytes(), out);
    };

    let first = value.as_hash().and_then(|hash| hash.next_expiry(None));
    if first.is_some() {
        output::time(first, out);
    }
    if !matches!(collection.kind(), Kind::Stream | Kind::Json) {
        output::number(collection.len(), out);
    }

    match collection {
        Collection::List(list) => list.iter().for_each(|element| output::string(element, out)),
        Collection::Set(set) => set.iter().for_each(|member| output::string(member, out)),
        Collection::SortedSet(set) => {
            for (member, score) in set.iter() {
                output::string(member, out);
                out.extend(score.get().to_le_bytes());
            }
        }
        Collection::Hash(hash) => {
            for (field, value) in hash.iter() {
                if let Some(first) = first {
                    let delay = hash.expiry(field).map_or(0, |at| (at - first).saturating_add(1));
                    output::number(delay, out);
                }
                output::string(field, out);
                output::string(value, out);
            }
        }
        Collection::Stream(stream) => stream::write(stream, out),
        Collection::Json(document) => modules::write_document(document, out),
    }
}
