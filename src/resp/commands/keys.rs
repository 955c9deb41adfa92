//! Keys, whatever their values.

use std::sync::Arc;

use crate::resp::command::{Call, Command, Keys};
use crate::resp::draft::{Draft, KeyPattern};
use crate::resp::fault::Fault;
use crate::resp::names;
use crate::resp::reply::Reply;
use crate::resp::step::{Results, Step};
use crate::types::elements::{Kind, Part};
use crate::types::item::Item;
use crate::types::key::Key;
use crate::types::txn::Op;
use crate::types::write::{Lifetime, Write};

pub(super) const COMMANDS: &[Command] = &[
    Command::write("copy", -3, Keys::TWO, copy),
    Command::write("del", -2, Keys::ALL, delete),
    Command::read("exists", -2, Keys::ALL, exists),
    Command::read("keys", 2, Keys::NONE, |call| {
        let pattern = KeyPattern::new(call.database, call.word(1)?)?;
        // There may be millions.
        Ok(Step::Script(Arc::new(move |draft, _| Ok(Reply::Array(draft.names(&pattern)?)))))
    }),
    Command::write("move", 3, Keys::FIRST, move_key),
    Command::read("object", -2, Keys(2, 2, 1), object),
    Command::write("rename", 3, Keys::TWO, |call| rename(call, false)),
    Command::write("renamenx", 3, Keys::TWO, |call| rename(call, true)),
    Command::read("touch", -2, Keys::ALL, exists),
    Command::read("type", 2, Keys::FIRST, |call| {
        Ok(Step::ops(vec![Op::GetPart { key: call.key(1)?, part: Part::COUNT }], |results| {
            Ok(Reply::Status(results.item()?.map_or("none", |item| type_of(&item)).into()))
        }))
    }),
    Command::write("unlink", -2, Keys::ALL, delete),
];

/// The name that `TYPE` shows.
pub(in crate::resp) fn type_of(item: &Item) -> &'static str {
    item.value.as_elements().map_or("string", |elements| elements.kind().name())
}

/// The keys are deleted one by one, and several groups do it at the same time.
fn delete(call: &Call<'_>) -> Result<Step, Fault> {
    let delete = |key| Op::write(key, Write::Delete);
    Ok(Step::ops(call.keys(1)?.into_iter().map(delete).collect(), Results::existed))
}

fn exists(call: &Call<'_>) -> Result<Step, Fault> {
    let get = |key| Op::GetPart { key, part: Part::COUNT };
    Ok(Step::ops(call.keys(1)?.into_iter().map(get).collect(), Results::existed))
}

/// Gives a key the value and the expiry of another one. Returns `None` if that has no value, and
/// `false` if the key has one that must stay.
fn duplicate(
    draft: &mut Draft,
    (from, to): (&Key, &Key),
    replace: bool,
) -> Result<Option<bool>, Fault> {
    draft.need([from, to])?;
    let Some(item) = draft.get(from)?.cloned() else { return Ok(None) };
    if !replace && draft.get(to)?.is_some() {
        return Ok(Some(false));
    }
    let lifetime = item.expires.at().map_or(Lifetime::Forever, Lifetime::Until);
    draft.write(to, Write::Put { value: item.value, lifetime })?;
    Ok(Some(true))
}

fn rename(call: &Call<'_>, only_new: bool) -> Result<Step, Fault> {
    let (from, to) = (call.key(1)?, call.key(2)?);
    Ok(Step::draft(move |draft| {
        let is_same = from == to && draft.get(&from)?.is_some();
        let renamed = if is_same {
            !only_new
        } else {
            let renamed = duplicate(draft, (&from, &to), !only_new)?;
            renamed.ok_or_else(|| Fault::error("no such key"))?
        };
        if renamed && !is_same {
            draft.delete(&from)?;
        }
        Ok(if only_new { Reply::Integer(renamed.into()) } else { Reply::OK })
    }))
}

/// `COPY from to [DB number] [REPLACE]`
fn copy(call: &Call<'_>) -> Result<Step, Fault> {
    let (from, mut database, mut replace, mut at) = (call.key(1)?, call.database, false, 3);
    while at < call.words.len() {
        if call.is(at, "replace") {
            replace = true;
        } else if call.is(at, "db") {
            at += 1;
            database = names::database(call.word(at)?)?;
        } else {
            return Err(Fault::syntax());
        }
        at += 1;
    }
    let to = names::key(database, call.word(2)?)?;
    if from == to {
        return Err(Fault::error("source and destination objects are the same"));
    }
    Ok(Step::draft(move |draft| {
        let copied = duplicate(draft, (&from, &to), replace)?;
        Ok(Reply::Integer(copied.unwrap_or(false).into()))
    }))
}

/// `MOVE key database`
fn move_key(call: &Call<'_>) -> Result<Step, Fault> {
    let from = call.key(1)?;
    let to = names::key(names::database(call.word(2)?)?, call.word(1)?)?;
    if from == to {
        return Err(Fault::error("source and destination objects are the same"));
    }
    Ok(Step::draft(move |draft| {
        let moved = duplicate(draft, (&from, &to), false)?.unwrap_or(false);
        if moved {
            draft.delete(&from)?;
        }
        Ok(Reply::Integer(moved.into()))
    }))
}

/// `OBJECT ENCODING | FREQ | IDLETIME | REFCOUNT key`
fn object(call: &Call<'_>) -> Result<Step, Fault> {
    let key = call.key(2)?;
    let (is_encoding, is_refcount) = (call.is(1, "encoding"), call.is(1, "refcount"));
    if !is_encoding && !is_refcount {
        return Err(Fault::error("only OBJECT ENCODING and OBJECT REFCOUNT are supported"));
    }
    Ok(Step::read(key, move |item, _| {
        let Some(item) = item else { return Ok(Reply::Nil) };
        if is_refcount {
            return Ok(Reply::Integer(1));
        }
        if let Some(elements) = item.value.as_elements() {
            return Ok(Reply::bulk(match elements.kind() {
                Kind::Hash | Kind::Set => "hashtable",
                Kind::List => "quicklist",
                Kind::Zset => "skiplist",
                Kind::Stream => "stream",
            }));
        }
        let is_short = item.value.data.len() <= 44;
        let encoding = match item.value.as_integer() {
            Some(_) => "int",
            None if is_short => "embstr",
            None => "raw",
        };
        Ok(Reply::bulk(encoding))
    }))
}
