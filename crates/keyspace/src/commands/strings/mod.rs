//! Strings and counters.

pub(super) mod bits;
pub(super) mod cardinality;
mod counters;
pub(super) mod lcs;

use std::ops::Range;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use crate::command::{Command, Keys};
use crate::commands::common::{at_least, magnitude};
use crate::commands::expiry::{self, TimeUnit};
use crate::commands::strings::counters::{incrbyfloat, increment};
use crate::commands::strings::lcs::lcs;
use crate::event::KeyEvent;
use crate::item::{Expiry, Item};
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;
use crate::value::{Data, Rope, Value};
use crate::{Keyspace, TimestampMs};

pub(super) const COMMANDS: &[Command] = &[
    Command::grow("append", 3, Keys::FIRST, append),
    Command::grow("decr", 2, Keys::FIRST, |db, args| increment(db, &args.key()?, -1)),
    Command::grow("decrby", 3, Keys::FIRST, |db, args| {
        let key = args.key()?;
        let by = args.integer()?.checked_neg();
        increment(db, &key, by.ok_or_else(|| CommandError::error("decrement would overflow"))?)
    }),
    Command::write("delex", -2, Keys::FIRST, delex),
    Command::write("delifeq", 3, Keys::FIRST, |db, args| {
        let key = args.key()?;
        let condition = ValueCondition::Equal(args.bytes()?);
        Ok(Reply::count(condition.is_met(db, &key)? && db.delete(&key, KeyEvent::Del)?))
    }),
    Command::read("digest", 2, Keys::FIRST, |db, args| {
        Ok(digest(db, &args.key()?)?.map_or(Reply::Nil, Reply::bulk))
    }),
    Command::read("get", 2, Keys::FIRST, |db, args| get(db, &args.key()?)),
    Command::write("getdel", 2, Keys::FIRST, getdel),
    Command::write("getex", -2, Keys::FIRST, getex),
    Command::read("getrange", 4, Keys::FIRST, getrange),
    Command::grow("getset", 3, Keys::FIRST, getset),
    Command::grow("incr", 2, Keys::FIRST, |db, args| increment(db, &args.key()?, 1)),
    Command::grow("incrby", 3, Keys::FIRST, |db, args| {
        increment(db, &args.key()?, args.integer()?)
    }),
    Command::grow("incrbyfloat", 3, Keys::FIRST, incrbyfloat),
    Command::grow("increx", -2, Keys::FIRST, counters::increx),
    Command::read("lcs", -3, Keys::TWO, lcs),
    Command::read("mget", -2, Keys::ALL, mget),
    Command::grow("mset", -3, Keys::PAIRS, mset),
    Command::grow("msetex", -4, Keys::NUMBERED_PAIRS, msetex),
    Command::grow("msetnx", -3, Keys::PAIRS, msetnx),
    Command::grow("psetex", 4, Keys::FIRST, |db, args| setex(db, args, TimeUnit::Px)),
    Command::grow("set", -3, Keys::FIRST, set),
    Command::grow("setex", 4, Keys::FIRST, |db, args| setex(db, args, TimeUnit::Ex)),
    Command::grow("setnx", 3, Keys::FIRST, msetnx),
    Command::grow("setrange", 4, Keys::FIRST, setrange),
    Command::read("strlen", 2, Keys::FIRST, |db, args| {
        Ok(Reply::count(db.string(&args.key()?)?.map_or(0, Rope::len)))
    }),
    Command::read("substr", 4, Keys::FIRST, getrange),
];

/// When `SET` or `DELEX` changes its key.
#[derive(Clone, Copy)]
enum ValueCondition<'a> {
    Absent,
    Present,
    Equal(&'a Bytes),
    Different(&'a Bytes),
    DigestEqual(&'a Bytes),
    DigestDifferent(&'a Bytes),
}

impl<'a> ValueCondition<'a> {
    /// Consumes the next option if it is a condition.
    fn parse(args: &mut Args<'a>) -> Result<Option<Self>> {
        Ok(Some(match args.one_of(["nx", "xx", "ifeq", "ifne", "ifdeq", "ifdne"]) {
            Some("nx") => Self::Absent,
            Some("xx") => Self::Present,
            Some("ifeq") => Self::Equal(args.bytes()?),
            Some("ifne") => Self::Different(args.bytes()?),
            Some("ifdeq") => Self::DigestEqual(args.bytes()?),
            Some("ifdne") => Self::DigestDifferent(args.bytes()?),
            _ => return Ok(None),
        }))
    }

    fn is_met(self, db: &Keyspace<'_>, key: &Key) -> Result<bool> {
        Ok(match self {
            Self::Absent => db.item(key)?.is_none(),
            Self::Present => db.item(key)?.is_some(),
            Self::Equal(value) => db.string(key)?.is_some_and(|old| old == value),
            Self::Different(value) => db.string(key)?.is_none_or(|old| old != value),
            Self::DigestEqual(given) => has_digest(db, key, given)?,
            Self::DigestDifferent(given) => !has_digest(db, key, given)?,
        })
    }
}

/// The XXH3 hash of a string, in hexadecimal.
fn digest(db: &Keyspace<'_>, key: &Key) -> Result<Option<String>> {
    let Some(value) = db.string(key)? else { return Ok(None) };
    db.budget.step(value.len())?;
    Ok(Some(format!("{:016x}", xxh3_64(&value.contiguous()))))
}

fn has_digest(db: &Keyspace<'_>, key: &Key, given: &[u8]) -> Result<bool> {
    let Some(digest) = digest(db, key)? else { return Ok(false) };
    if given.len() != digest.len() {
        return Err(CommandError::error("must be exactly 16 hexadecimal characters"));
    }
    Ok(given.eq_ignore_ascii_case(digest.as_bytes()))
}

/// The option of `SET` or `GETEX` that concerns the expiry.
#[derive(Clone, Copy)]
enum ExpiryOption<'a> {
    /// `KEEPTTL` or `PERSIST`.
    Flag,
    /// The time is parsed after all options.
    Time(TimeUnit, &'a Bytes),
}

impl<'a> ExpiryOption<'a> {
    /// The timestamp, if the option has a time.
    fn time(ttl: Option<Self>, db: &Keyspace<'_>, args: &Args<'_>) -> Result<Option<TimestampMs>> {
        let Some(Self::Time(unit, time)) = ttl else { return Ok(None) };
        unit.positive(db, args, time).map(Some)
    }

    /// Parses the next option. It may repeat an `earlier` one, but not contradict it.
    fn parse(args: &mut Args<'a>, flag: &str, earlier: Option<Self>) -> Result<Self> {
        let ttl = match TimeUnit::parse(args) {
            Some(unit) => Self::Time(unit, args.bytes()?),
            None if args.option(flag) => Self::Flag,
            None => return Err(CommandError::syntax()),
        };

        match (earlier, ttl) {
            (None, _) | (Some(Self::Flag), Self::Flag) => Ok(ttl),
            (Some(Self::Time(old, _)), Self::Time(new, _)) if old == new => Ok(ttl),
            _ => Err(CommandError::syntax()),
        }
    }
}

fn bulk(db: &Keyspace<'_>, value: Option<&Rope>) -> Result<Reply> {
    db.budget.reserve(value.map_or(0, Rope::len))?;
    Ok(value.map(Rope::to_bytes).map_or(Reply::Nil, Reply::Bulk))
}

fn get(db: &Keyspace<'_>, key: &Key) -> Result<Reply> {
    match db.fetch(key)?.map(|item| item.value.data) {
        None => Ok(Reply::Nil),
        Some(Data::String(string)) => {
            db.budget.reserve(string.len())?;
            Ok(Reply::Bulk(string.into_bytes()))
        }
        Some(Data::Collection(_)) => Err(CommandError::wrong_type()),
    }
}

/// As [`get`], but the item stays loaded for the write.
fn get_before_write(db: &Keyspace<'_>, key: &Key) -> Result<Reply> {
    bulk(db, db.string(key)?)
}

fn put(db: &mut Keyspace<'_>, key: &Key, value: &Bytes, expires: Expiry) -> Result<()> {
    db.check_length(value.len())?;
    db.put(key, Value::string(value.clone()), expires, KeyEvent::Set).map(drop)
}

/// A time in the past deletes the key.
fn put_until(db: &mut Keyspace<'_>, key: &Key, value: &Bytes, at: TimestampMs) -> Result<()> {
    if db.has_passed(at) {
        return db.delete(key, KeyEvent::Del).map(drop);
    }
    put(db, key, value, Some(at).into())?;
    db.notify(key, KeyEvent::Expire)
}

/// `SET key value [NX | XX | IFEQ value | IFNE value | IFDEQ digest | IFDNE digest] [GET] [EX s |
/// PX ms | EXAT s | PXAT ms | KEEPTTL]`
fn set(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let value = args.bytes()?;

    let mut condition: Option<ValueCondition<'_>> = None;
    let mut ttl = None;
    let mut returns_old = false;
    while !args.is_empty() {
        if let Some(new) = ValueCondition::parse(args)? {
            // A condition may be repeated, but not combined with another one.
            let kind = std::mem::discriminant;
            if condition.is_some_and(|old| kind(&old) != kind(&new)) {
                return Err(CommandError::syntax());
            }
            condition = Some(new);
        } else if args.option("get") {
            returns_old = true;
        } else {
            ttl = Some(ExpiryOption::parse(args, "keepttl", ttl)?);
        }
    }
    let at = ExpiryOption::time(ttl, db, args)?;

    let old = returns_old.then(|| get_before_write(db, &key)).transpose()?;
    if let Some(condition) = condition
        && !condition.is_met(db, &key)?
    {
        return Ok(old.unwrap_or(Reply::Nil));
    }

    put_with(db, &key, value, at, ttl)?;
    Ok(old.unwrap_or(Reply::OK))
}

/// `MSETEX count key value... [NX | XX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`
fn msetex(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let invalid = "invalid numkeys value";
    let count =
        i32::try_from(at_least(args, 1, invalid)?).map_err(|_| CommandError::error(invalid))?;
    let too_few = |_| CommandError::error("wrong number of key-value pairs");
    let pairs = args.take(2 * count.unsigned_abs() as usize).map_err(too_few)?.as_chunks().0;

    let mut must_exist = None;
    let mut ttl = None;
    while !args.is_empty() {
        match args.choice([("nx", false), ("xx", true)]) {
            Some(new) if must_exist == Some(!new) => return Err(CommandError::syntax()),
            Some(new) => must_exist = Some(new),
            None => ttl = Some(ExpiryOption::parse(args, "keepttl", ttl)?),
        }
    }
    let at = ExpiryOption::time(ttl, db, args)?;

    if let Some(must_exist) = must_exist {
        for [name, _] in pairs {
            if db.fetch(&args.key_of(name)?)?.is_some() != must_exist {
                return Ok(Reply::Integer(0));
            }
        }
    }

    for [name, value] in pairs {
        put_with(db, &args.key_of(name)?, value, at, ttl)?;
    }
    Ok(Reply::Integer(1))
}

/// Puts a value that expires at a time, keeps the key's expiry, or doesn't expire.
fn put_with(
    db: &mut Keyspace<'_>,
    key: &Key,
    value: &Bytes,
    at: Option<TimestampMs>,
    ttl: Option<ExpiryOption<'_>>,
) -> Result<()> {
    match (at, ttl) {
        (Some(at), _) => put_until(db, key, value, at),
        (None, Some(_)) => put(db, key, value, expiry_of(db.item(key)?)),
        (None, None) => put(db, key, value, Expiry::NEVER),
    }
}

fn expiry_of(item: Option<&Item>) -> Expiry {
    item.map_or(Expiry::NEVER, |item| item.expires)
}

/// `SETEX` and `PSETEX`: `key time value`
fn setex(db: &mut Keyspace<'_>, args: &mut Args<'_>, unit: TimeUnit) -> Result<Reply> {
    let key = args.key()?;
    let time = args.bytes()?;
    let value = args.bytes()?;
    put_until(db, &key, value, unit.positive(db, args, time)?)?;
    Ok(Reply::OK)
}

/// `GETSET key value`
fn getset(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let old = get_before_write(db, &key)?;
    put(db, &key, args.bytes()?, Expiry::NEVER)?;
    Ok(old)
}

/// `GETDEL key`
fn getdel(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let old = get_before_write(db, &key)?;
    db.delete(&key, KeyEvent::Del)?;
    Ok(old)
}

/// `GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]`
fn getex(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let mut ttl = None;
    while !args.is_empty() {
        ttl = Some(ExpiryOption::parse(args, "persist", ttl)?);
    }

    let value = get_before_write(db, &key)?;
    match ttl.filter(|_| value != Reply::Nil) {
        Some(ExpiryOption::Time(unit, time)) => {
            expiry::expire_at(db, &key, unit.positive(db, args, time)?)?;
        }
        Some(ExpiryOption::Flag) => _ = expiry::persist(db, &key)?,
        None => {}
    }
    Ok(value)
}

/// `DELEX key [IFEQ value | IFNE value | IFDEQ digest | IFDNE digest]`
fn delex(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    if !matches!(args.rest().len(), 0 | 2) {
        return Err(CommandError::arity("delex"));
    }

    let Some(item) = db.item(&key)? else { return Ok(Reply::Integer(0)) };
    if !args.is_empty() {
        if item.value.as_collection().is_some() {
            return Err(CommandError::error(
                "Key should be of string type if conditions are specified",
            ));
        }
        let invalid = || CommandError::error("Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");
        let condition = ValueCondition::parse(args)?
            .filter(|given| !matches!(given, ValueCondition::Absent | ValueCondition::Present))
            .ok_or_else(invalid)?;
        if !condition.is_met(db, &key)? {
            return Ok(Reply::Integer(0));
        }
    }

    db.delete(&key, KeyEvent::Del).map(Reply::count)
}

/// `MGET key [key ...]`. The reply for a key of another type is nil.
fn mget(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let values = args.rest().iter().map(|name| {
        let item = db.fetch(&args.key_of(name)?)?;
        bulk(db, item.as_ref().and_then(|item| item.value.as_string()))
    });
    values.collect::<Result<_>>().map(Reply::Array)
}

fn pairs<'a>(args: &Args<'a>) -> Result<&'a [[Bytes; 2]]> {
    match args.rest().as_chunks() {
        (pairs, []) => Ok(pairs),
        _ => Err(CommandError::arity(&args.name())),
    }
}

/// `MSET key value [key value ...]`
fn mset(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    for [name, value] in pairs(args)? {
        put(db, &args.key_of(name)?, value, Expiry::NEVER)?;
    }
    Ok(Reply::OK)
}

/// `MSETNX key value [key value ...]`
fn msetnx(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    for [name, _] in pairs(args)? {
        if db.fetch(&args.key_of(name)?)?.is_some() {
            return Ok(Reply::Integer(0));
        }
    }
    mset(db, args).map(|_| Reply::Integer(1))
}

/// `APPEND key value`
fn append(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let data = args.bytes()?;

    let length = db.string(&key)?.map_or(0, Rope::len);
    db.splice(&key, length, data, KeyEvent::Append)?;
    Ok(Reply::count(length + data.len()))
}

/// `SETRANGE key offset value`
fn setrange(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let offset = args.integer()?;
    let data = args.bytes()?;
    let offset =
        usize::try_from(offset).map_err(|_| CommandError::error("offset is out of range"))?;

    if !data.is_empty() {
        db.splice(&key, offset, data, KeyEvent::Setrange)?;
    }
    Ok(Reply::count(db.string(&key)?.map_or(0, Rope::len)))
}

/// `GETRANGE key start end`
fn getrange(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let start = args.integer()?;
    let end = args.integer()?;

    let is_reversed = start < 0 && start > end;
    let Some(value) = db.string(&key)?.filter(|_| !is_reversed) else { return db.budget.bulk(&[]) };
    let range = clamp(start, end, value.len());
    db.budget.reserve(range.len())?;
    Ok(Reply::Bulk(value.slice(range).into_owned().into()))
}

/// The indexes from `start` to `end`, both inclusive. Negative ones count from the end, and stop at
/// the first index.
pub(super) fn clamp(start: i64, end: i64, length: usize) -> Range<usize> {
    let index = |at: i64| if at < 0 { length.saturating_sub(magnitude(at)) } else { magnitude(at) };
    let end = index(end).saturating_add(1).min(length);
    index(start).min(end)..end
}

#[cfg(test)]
mod tests {
    use crate::key::Key;
    use crate::redis::budget::Budget;
    use crate::redis::reply::Reply;
    use crate::testing::TestDb;
    use crate::{Keyspace, WriteSet};

    #[test]
    fn a_change_of_a_long_string_logs_only_the_changed_bytes() {
        let mut db = TestDb::new();
        for (command, event) in [
            ("SETRANGE k 100000 x", "setrange"),
            ("APPEND k y", "append"),
            ("SETBIT k 9 1", "setbit"),
            ("BITFIELD k SET u8 0 1 INCRBY i64 700001 -5", "setbit"),
        ] {
            db.run(command);
            assert_eq!(db.events(), [event]);
            assert!(db.effects.iter().all(|effect| effect.bytes() < 100), "{command}");
        }
        assert_eq!(db.run("STRLEN k"), Reply::Integer(100_002));
        assert_eq!((db.run("SETBIT k 9 1"), db.effects.len()), (Reply::Integer(1), 0));
    }

    #[test]
    fn the_padding_of_strings_counts_in_the_write_limit() {
        let base = TestDb::new();
        let mut db = Keyspace::new(&base, WriteSet::default(), base.context, Budget::until(None));
        let mut write =
            |name: u8| db.splice(&Key::new([name]).expect("a key"), 8_000_000, b"x", None).is_ok();
        assert!(b"abcdefghaaaa".map(&mut write) == [true; 12] && !write(b'i'));
    }

    #[test]
    fn a_counter_keeps_its_expiry() {
        let mut db = TestDb::new();
        db.run("SET k 1 EX 10");
        assert_eq!(db.events(), ["set", "expire"]);
        db.run("APPEND k 0");
        assert_eq!(db.run("INCR k"), Reply::Integer(11));
        assert_eq!(db.run("INCRBYFLOAT k 0.1"), Reply::bulk("11.1"));
        assert_eq!(db.run("TTL k"), Reply::Integer(10));
        db.context.now_us += 10_000_000;
        assert_eq!(db.run("INCR k"), Reply::Integer(1));
        assert_eq!(db.events(), ["expired", "incrby"]);
    }
}
