//! The commands of hashes.

mod expiry;

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::Keyspace;
use crate::collections::{Element, Hash, HashMutation};
use crate::command::{Command, Keys};
use crate::commands::common::{at_least, bulks, distinct, optional, sample, scan, signed_count};
use crate::commands::expiry::TimeUnit::{Ex, Exat, Px, Pxat};
use crate::encoding::number;
use crate::event::KeyEvent;
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;

pub(super) const COMMANDS: &[Command] = &[
    Command::write("hdel", -3, Keys::FIRST, hdel),
    Command::read("hexists", 3, Keys::FIRST, |db, args| {
        Ok(Reply::count(value(db, &args.key()?, args.bytes()?)?.is_some()))
    }),
    Command::read("hget", 3, Keys::FIRST, |db, args| {
        optional(db, value(db, &args.key()?, args.bytes()?)?)
    }),
    Command::read("hgetall", 2, Keys::FIRST, |db, args| {
        pairs(db, fields(db, &args.key()?)?).map(Reply::Map)
    }),
    Command::write("hgetdel", -5, Keys::FIRST, hgetdel),
    Command::grow("hincrby", 4, Keys::FIRST, hincrby),
    Command::grow("hincrbyfloat", 4, Keys::FIRST, hincrbyfloat),
    Command::read("hkeys", 2, Keys::FIRST, |db, args| {
        bulks(db, fields(db, &args.key()?)?.map(|(field, _)| field)).map(Reply::Array)
    }),
    Command::read("hlen", 2, Keys::FIRST, |db, args| Ok(Reply::count(length(db, &args.key()?)?))),
    Command::read("hmget", -3, Keys::FIRST, hmget),
    Command::grow("hmset", -4, Keys::FIRST, |db, args| hset(db, args).map(|_| Reply::OK)),
    Command::read("hrandfield", -2, Keys::FIRST, hrandfield),
    Command::read("hscan", -3, Keys::FIRST, hscan),
    Command::grow("hset", -4, Keys::FIRST, hset),
    Command::grow("hsetnx", 4, Keys::FIRST, hsetnx),
    Command::read("hstrlen", 3, Keys::FIRST, |db, args| {
        Ok(Reply::count(value(db, &args.key()?, args.bytes()?)?.map_or(0, <[u8]>::len)))
    }),
    Command::read("hvals", 2, Keys::FIRST, |db, args| {
        bulks(db, fields(db, &args.key()?)?.map(|(_, value)| value)).map(Reply::Array)
    }),
    Command::write("hexpire", -6, Keys::FIRST, |db, args| expiry::expire(db, args, Ex)),
    Command::write("hexpireat", -6, Keys::FIRST, |db, args| expiry::expire(db, args, Exat)),
    Command::write("hpexpire", -6, Keys::FIRST, |db, args| expiry::expire(db, args, Px)),
    Command::write("hpexpireat", -6, Keys::FIRST, |db, args| expiry::expire(db, args, Pxat)),
    Command::read("httl", -5, Keys::FIRST, |db, args| expiry::ttl(db, args, Ex)),
    Command::read("hexpiretime", -5, Keys::FIRST, |db, args| expiry::ttl(db, args, Exat)),
    Command::read("hpttl", -5, Keys::FIRST, |db, args| expiry::ttl(db, args, Px)),
    Command::read("hpexpiretime", -5, Keys::FIRST, |db, args| expiry::ttl(db, args, Pxat)),
    Command::write("hpersist", -5, Keys::FIRST, expiry::persist),
    Command::write("hgetex", -5, Keys::FIRST, expiry::getex),
    Command::grow("hsetex", -6, Keys::FIRST, expiry::setex),
];

/// `HSET key field value [field value ...]`
fn hset(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let (pairs, []) = args.rest().as_chunks() else {
        return Err(CommandError::arity(&args.name()));
    };

    let before = length(db, &key)?;
    let pairs = pairs.iter().map(|[field, value]| (field.into(), value.into())).collect();
    db.mutate(&key, HashMutation::Set(pairs), KeyEvent::Hset)?;
    Ok(Reply::count(length(db, &key)? - before))
}

/// `HSETNX key field value`
fn hsetnx(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let field = args.bytes()?;
    let new = args.bytes()?;

    let is_new = value(db, &key, field)?.is_none();
    if is_new {
        db.mutate(&key, set(field, new), KeyEvent::Hset)?;
    }
    Ok(Reply::count(is_new))
}

/// `HMGET key field [field ...]`
fn hmget(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let hash = db.get::<Hash>(&args.key()?)?;
    let values =
        args.rest().iter().map(|field| optional(db, hash.and_then(|hash| hash.get(field))));
    values.collect::<Result<_>>().map(Reply::Array)
}

/// `HDEL key field [field ...]`
fn hdel(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let Some(hash) = db.get::<Hash>(&key)? else { return Ok(Reply::Integer(0)) };
    let fields = distinct(db, args.rest(), |field| hash.get(field).is_some())?;

    let count = fields.len();
    if count > 0 {
        db.mutate(&key, HashMutation::Remove(fields), KeyEvent::Hdel)?;
    }
    Ok(Reply::count(count))
}

/// `HGETDEL key FIELDS count field [field ...]`
fn hgetdel(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let hash = db.get::<Hash>(&key)?;

    let mut values = Vec::new();
    let mut removed = BTreeSet::new();
    for field in counted_fields(args)? {
        // A field that is named twice is gone the second time.
        let value = hash.and_then(|hash| hash.get(field));
        let is_removed_now = value.is_some() && removed.insert(field);
        values.push(optional(db, if is_removed_now { value } else { None })?);
    }

    if !removed.is_empty() {
        let fields = removed.into_iter().map(Element::from).collect();
        db.mutate(&key, HashMutation::Remove(fields), KeyEvent::Hdel)?;
    }
    Ok(Reply::Array(values))
}

/// `HINCRBY key field increment`
fn hincrby(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let field = args.bytes()?;
    let increment = args.integer()?;

    let old = value(db, &key, field)?.map_or(Some(0), number::integer);
    let old = old.ok_or_else(|| CommandError::error("hash value is not an integer"))?;
    let overflow = || CommandError::error("increment or decrement would overflow");
    let sum = old.checked_add(increment).ok_or_else(overflow)?;

    db.mutate(&key, set(field, sum.to_string().as_bytes()), KeyEvent::Hincrby)?;
    Ok(Reply::Integer(sum))
}

/// `HINCRBYFLOAT key field increment`
fn hincrbyfloat(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let field = args.bytes()?;
    let increment = args.bytes()?;
    if number::float(increment).ok_or_else(CommandError::not_a_float)?.is_infinite() {
        return Err(CommandError::error("value is NaN or Infinity"));
    }

    let old = value(db, &key, field)?.unwrap_or(b"0");
    db.budget.step(old.len())?;
    number::float(old).ok_or_else(|| CommandError::error("hash value is not a float"))?;
    let overflow = || CommandError::error("increment would produce NaN or Infinity");
    let sum = number::add_floats(old, increment).ok_or_else(overflow)?;

    db.mutate(&key, set(field, sum.as_bytes()), KeyEvent::Hincrbyfloat)?;
    Ok(Reply::bulk(sum))
}

/// `HRANDFIELD key [count [WITHVALUES]]`
fn hrandfield(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let count = (!args.is_empty()).then(|| signed_count(args)).transpose()?;
    let with_values = args.option("withvalues");
    args.end()?;
    if with_values && count.is_some_and(|count| count.abs() > i64::MAX / 2) {
        return Err(CommandError::error("value is out of range"));
    }

    let hash = db.get::<Hash>(&key)?;
    let at = |rank| hash?.range(rank..rank + 1).next();
    let chosen = sample(db, hash.map_or(0, Hash::len), count.unwrap_or(1), at)?;

    match count {
        None => optional(db, chosen.first().map(|(field, _)| *field)),
        Some(_) if with_values => pairs(db, chosen).map(Reply::Pairs),
        Some(_) => bulks(db, chosen.into_iter().map(|(field, _)| field)).map(Reply::Array),
    }
}

/// `HSCAN key cursor [MATCH pattern] [COUNT count] [NOVALUES]`
fn hscan(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    scan(db, args, |hash: &Hash, cursor, count, visit| {
        hash.scan(cursor, count, |field, value| visit(field, Some(value)))
    })
}

/// Parses `FIELDS count field...`.
fn counted_fields<'a>(args: &mut Args<'a>) -> Result<&'a [Bytes]> {
    if !args.option("fields") {
        let text = "Mandatory argument FIELDS is missing or not at the right position";
        return Err(CommandError::error(text));
    }
    if at_least(args, 1, "Number of fields must be a positive integer")? != args.rest().len() {
        let text = "The `numfields` parameter must match the number of arguments";
        return Err(CommandError::error(text));
    }
    Ok(args.rest())
}

fn length(db: &Keyspace<'_>, key: &Key) -> Result<usize> {
    Ok(db.get(key)?.map_or(0, Hash::len))
}

fn value<'a>(db: &'a Keyspace<'_>, key: &Key, field: &[u8]) -> Result<Option<&'a [u8]>> {
    Ok(db.get::<Hash>(key)?.and_then(|hash| hash.get(field)))
}

fn fields<'a>(
    db: &'a Keyspace<'_>,
    key: &Key,
) -> Result<impl Iterator<Item = (&'a [u8], &'a [u8])>> {
    Ok(db.get(key)?.into_iter().flat_map(Hash::iter))
}

fn pairs<'a>(
    db: &Keyspace<'_>,
    pairs: impl IntoIterator<Item = (&'a [u8], &'a [u8])>,
) -> Result<Vec<(Reply, Reply)>> {
    let bulk = |element| db.budget.bulk(element);
    pairs.into_iter().map(|(field, value)| Ok((bulk(field)?, bulk(value)?))).collect()
}

/// Sets a field, which keeps its deadline.
fn set(field: &[u8], value: &[u8]) -> HashMutation {
    HashMutation::Update(vec![(field.into(), value.into())])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestDb;

    #[test]
    fn a_repeated_field_counts_once() {
        let mut db = TestDb::new();
        assert_eq!(db.run("hset h a 1 b 2 a 3"), Reply::Integer(2));
        assert_eq!(db.run("hdel h b b c"), Reply::Integer(1));
        let values = vec![Reply::bulk("3"), Reply::Nil];
        assert_eq!(db.run("hgetdel h fields 2 a a"), Reply::Array(values));
        assert_eq!(db.events(), ["hdel", "del"]);
    }

    #[test]
    fn a_command_that_changes_nothing_has_no_effects() {
        let mut db = TestDb::new();
        db.run("hset h a x");
        for command in ["hsetnx h a 1", "hdel h b", "hgetdel h fields 1 b", "hincrby h a 1"] {
            db.run(command);
            assert_eq!(db.effects, [], "{command}");
        }
    }
}
