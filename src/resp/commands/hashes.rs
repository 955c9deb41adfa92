//! Hashes.

use std::collections::BTreeMap;

use crate::resp::command::{Call, Command, Keys};
use crate::resp::commands::elements::{
    candidates, choose, name, names, optional, scan, show_chosen,
};
use crate::resp::commands::strings::add_floats;
use crate::resp::fault::Fault;
use crate::resp::reply::Reply;
use crate::resp::step::Step;
use crate::resp::values::elements;
use crate::types::elements::{Edit, Elements, Kind, Part, Short, Step as Change};
use crate::types::txn::Op;
use crate::types::write::Write;

pub(super) const COMMANDS: &[Command] = &[
    Command::write("hdel", -3, Keys::FIRST, |call| {
        edit(call, Change::Remove(Part::Names(names(call, 2))), Reply::Integer)
    }),
    Command::read("hexists", 3, Keys::FIRST, |call| {
        read(call, Part::Names(names(call, 2)), |hash| Reply::count(hash.len()))
    }),
    Command::read("hget", 3, Keys::FIRST, |call| {
        let field = name(call, 2)?;
        read(call, Part::Names(names(call, 2)), move |hash| optional(hash.get(&field)))
    }),
    Command::write("hgetdel", -5, Keys::FIRST, hgetdel),
    Command::read("hgetall", 2, Keys::FIRST, |call| {
        read(call, Part::All, |hash| {
            let pair = |(name, value): (&Short, &Short)| (bulk(name), bulk(value));
            Reply::Map(hash.fields().map(pair).collect())
        })
    }),
    Command::write("hincrby", 4, Keys::FIRST, |call| {
        let by = call.integer(3)?;
        edit(call, Change::Add { field: name(call, 2)?, by }, Reply::Integer)
    }),
    Command::write("hincrbyfloat", 4, Keys::FIRST, hincrbyfloat),
    Command::read("hkeys", 2, Keys::FIRST, |call| {
        read(call, Part::All, |hash| Reply::Array(hash.members().map(bulk).collect()))
    }),
    Command::read("hlen", 2, Keys::FIRST, |call| {
        read(call, Part::COUNT, |hash| Reply::count(hash.count()))
    }),
    Command::read("hmget", -3, Keys::FIRST, |call| {
        let fields = names(call, 2);
        read(call, Part::Names(fields.clone()), move |hash| {
            // A field that is named often has one copy of its value.
            let values: BTreeMap<&Short, Reply> =
                hash.fields().map(|(name, value)| (name, bulk(value))).collect();
            let value = |field| values.get(field).cloned().unwrap_or(Reply::Nil);
            Reply::Array(fields.iter().map(value).collect())
        })
    }),
    Command::write("hmset", -4, Keys::FIRST, |call| {
        edit(call, set(call, "hmset", false)?, |_| Reply::OK)
    }),
    Command::read("hrandfield", -2, Keys::FIRST, |call| {
        let (count, with_values) = choose(call, "withvalues")?;
        read(call, candidates(count), move |hash| {
            let fields: Vec<_> = hash.fields().map(|(name, it)| (bulk(name), bulk(it))).collect();
            show_chosen((fields, hash.count()), count, with_values)
        })
    }),
    Command::read("hscan", -3, Keys::FIRST, |call| {
        scan(call, Kind::Hash, |hash| {
            hash.fields().map(|(name, value)| (name, Some(bulk(value)))).collect()
        })
    }),
    Command::write("hset", -4, Keys::FIRST, |call| {
        edit(call, set(call, "hset", false)?, Reply::Integer)
    }),
    Command::write("hsetnx", 4, Keys::FIRST, |call| {
        edit(call, set(call, "hsetnx", true)?, Reply::Integer)
    }),
    Command::read("hstrlen", 3, Keys::FIRST, |call| {
        let field = name(call, 2)?;
        read(call, Part::Names(names(call, 2)), move |hash| {
            Reply::count(hash.get(&field).map_or(0, |value| value.len()))
        })
    }),
    Command::read("hvals", 2, Keys::FIRST, |call| {
        read(call, Part::All, |hash| Reply::Array(hash.fields().map(|it| bulk(it.1)).collect()))
    }),
];

fn bulk(bytes: &Short) -> Reply {
    Reply::Bulk(bytes.to_bytes())
}

fn read(
    call: &Call<'_>,
    part: Part,
    show: impl Fn(Elements) -> Reply + Send + Sync + 'static,
) -> Result<Step, Fault> {
    Ok(Step::part(call.key(1)?, Kind::Hash, part, move |hash| Ok(show(hash))))
}

fn edit(call: &Call<'_>, step: Change, show: fn(i64) -> Reply) -> Result<Step, Fault> {
    Ok(Step::edit((call.key(1)?, None), Edit { kind: Kind::Hash, step }, show))
}

fn set(call: &Call<'_>, command: &str, only_new: bool) -> Result<Change, Fault> {
    if !call.words.len().is_multiple_of(2) {
        return Err(Fault::arity(command));
    }
    let pairs =
        call.words[2..].chunks(2).map(|pair| (Short::from(&pair[0]), Short::from(&pair[1])));
    Ok(Change::Set { pairs: pairs.collect(), only_new })
}

fn hincrbyfloat(call: &Call<'_>) -> Result<Step, Fault> {
    let (key, field, by) = (call.key(1)?, name(call, 2)?, call.word(3)?.clone());
    if call.float(3)?.is_infinite() {
        return Err(Fault::error("value is NaN or Infinity"));
    }
    Ok(Step::draft(move |draft| {
        let held = draft.part(&key, Kind::Hash, Part::Names(vec![field.clone()]))?.get(&field);
        let held = held.unwrap_or_else(|| Short::from(&b"0"[..]));
        let sum = add_floats(&held, &by, "hash value is not a float")?;
        let pairs = vec![(field.clone(), Short::from(&sum))];
        draft.edit(&key, Kind::Hash, Change::Set { pairs, only_new: false })?;
        Ok(Reply::Bulk(sum))
    }))
}

/// `HGETDEL key FIELDS count field [field ...]`
fn hgetdel(call: &Call<'_>) -> Result<Step, Fault> {
    if !call.is(2, "fields") {
        return Err(Fault::error(
            "Mandatory argument FIELDS is missing or not at the right position",
        ));
    }
    let count = call.integer(3).ok().and_then(|count| usize::try_from(count).ok());
    let count = count.filter(|count| *count > 0);
    let count = count.ok_or_else(|| Fault::error("Number of fields must be a positive integer"))?;
    let (key, fields) = (call.key(1)?, names(call, 4));
    if count != fields.len() {
        let text = "The `numfields` parameter must match the number of arguments";
        return Err(Fault::error(text));
    }
    let part = Part::Names(fields.clone());
    let remove = Edit { kind: Kind::Hash, step: Change::Remove(part.clone()) };
    let ops =
        vec![Op::GetPart { key: key.clone(), part }, Op::write(key, Write::Edit(Box::new(remove)))];
    Ok(Step::txn(ops, move |results| {
        let hash = elements(results.item()?, Kind::Hash)?;
        Ok(Reply::Array(fields.iter().map(|field| optional(hash.get(field))).collect()))
    }))
}
