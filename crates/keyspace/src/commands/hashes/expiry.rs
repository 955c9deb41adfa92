//! When the fields of a hash expire: `HEXPIRE` and its family.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::counted_fields;
use crate::collections::{Element, Hash, HashMutation};
use crate::commands::common::optional;
use crate::commands::expiry::TimeUnit;
use crate::encoding::number;
use crate::event::KeyEvent;
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;
use crate::{Keyspace, TimestampMs};

/// The latest expiry that Redis accepts for a field.
const TIME_MAX: TimestampMs = (1 << 46) - 1;
/// The replies for a field that doesn't exist, and for one that doesn't expire.
const NO_FIELD: Reply = Reply::Integer(-2);
const NO_TTL: Reply = Reply::Integer(-1);

/// `HEXPIRE key time [NX | XX | GT | LT] FIELDS count field...`
pub(super) fn expire(db: &mut Keyspace<'_>, args: &mut Args<'_>, unit: TimeUnit) -> Result<Reply> {
    let key = args.key()?;
    let hash = db.get::<Hash>(&key)?;
    let at = time(db, args, unit)?;

    let mut conditions = BTreeSet::new();
    let mut fields = None;
    while !args.is_empty() {
        if let Some(condition) = args.one_of(["nx", "xx", "gt", "lt"]) {
            conditions.insert(condition);
        } else {
            expect_fields(args, fields)?;
            if args.rest().len() < 2 {
                let text = "FIELDS requires at least numfields and one field argument";
                return Err(CommandError::error(text));
            }
            fields = Some(take_fields(args, 1, "Parameter `numFields` should be greater than 0")?);
        }
    }
    let fields = fields.ok_or_else(no_fields)?;
    if conditions.len() > 1 {
        return Err(CommandError::error("Multiple condition flags specified"));
    }

    let mut changed = BTreeSet::new();
    let mut replies = Vec::new();
    let is_past = db.has_passed(at);
    for field in fields {
        db.budget.reserve_empty_reply()?;
        // A field that is named twice sees its own change, which is recorded only below.
        let is_repeated = changed.contains(field);
        let hash = hash.filter(|hash| hash.get(field).is_some() && !(is_repeated && is_past));
        let Some(hash) = hash else {
            replies.push(NO_FIELD);
            continue;
        };

        let old = if is_repeated { Some(at) } else { hash.expiry(field) };
        let is_allowed = match conditions.first().copied() {
            Some("nx") => old.is_none(),
            Some("xx") => old.is_some(),
            Some("gt") => old.is_some_and(|old| at > old),
            Some(_) => old.is_none_or(|old| at < old),
            None => true,
        };
        if is_allowed {
            changed.insert(field);
            replies.push(Reply::Integer(if is_past { 2 } else { 1 }));
        } else {
            replies.push(Reply::Integer(0));
        }
    }

    set_expiry(db, &key, changed, Some(at))?;
    Ok(Reply::Array(replies))
}

/// `HTTL key FIELDS count field...`
pub(super) fn ttl(db: &Keyspace<'_>, args: &mut Args<'_>, unit: TimeUnit) -> Result<Reply> {
    let hash = db.get::<Hash>(&args.key()?)?;
    let replies = counted_fields(args)?.iter().map(|field| {
        db.budget.reserve_empty_reply()?;
        let Some(hash) = hash.filter(|hash| hash.get(field).is_some()) else { return Ok(NO_FIELD) };
        let left = hash.expiry(field).map(|at| unit.show_ms(db, at));
        Ok(left.map_or(NO_TTL, |left| Reply::count(left.div_ceil(unit.millis().into()))))
    });
    replies.collect::<Result<_>>().map(Reply::Array)
}

/// `HPERSIST key FIELDS count field...`
pub(super) fn persist(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let hash = db.get::<Hash>(&key)?;

    let mut changed = BTreeSet::new();
    let mut replies = Vec::new();
    for field in counted_fields(args)? {
        db.budget.reserve_empty_reply()?;
        replies.push(match hash.filter(|hash| hash.get(field).is_some()) {
            None => NO_FIELD,
            Some(hash) if hash.expiry(field).is_none() => NO_TTL,
            Some(_) => {
                let is_first_mention = changed.insert(field);
                if is_first_mention { Reply::Integer(1) } else { NO_TTL }
            }
        });
    }

    set_expiry(db, &key, changed, None)?;
    Ok(Reply::Array(replies))
}

/// `HGETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST] FIELDS count field...`
pub(super) fn getex(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let hash = db.get::<Hash>(&key)?;
    let FieldExpiryArgs { fields, at, flags } = FieldExpiryArgs::parse(db, args, 1, "PERSIST")?;

    let mut changed = BTreeSet::new();
    let mut values = Vec::new();
    for field in fields {
        let is_deleted = at.is_some_and(|at| db.has_passed(at)) && changed.contains(field);
        let value = hash.and_then(|hash| hash.get(field)).filter(|_| !is_deleted);
        let persists = !flags.is_empty() && hash.is_some_and(|hash| hash.expiry(field).is_some());
        if value.is_some() && (at.is_some() || persists) {
            changed.insert(field);
        }
        values.push(optional(db, value)?);
    }

    set_expiry(db, &key, changed, at)?;
    Ok(Reply::Array(values))
}

/// `HSETEX key [NX | XX] [FNX | FXX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL] FIELDS count field
/// value...`
pub(super) fn setex(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let FieldExpiryArgs { fields, at, flags } = FieldExpiryArgs::parse(db, args, 2, "KEEPTTL")?;

    let hash = db.get::<Hash>(&key)?;
    if flags.contains(if hash.is_some() { "nx" } else { "xx" }) {
        return Ok(Reply::Integer(0));
    }

    let pairs = fields.as_chunks().0;
    for [field, _] in pairs {
        db.budget.step(field.len())?;
        let exists = hash.is_some_and(|hash| hash.get(field).is_some());
        if flags.contains(if exists { "fnx" } else { "fxx" }) {
            return Ok(Reply::Integer(0));
        }
    }

    let owned = pairs.iter().map(|[field, value]| (field.into(), value.into())).collect();
    let set = if flags.contains("keepttl") { HashMutation::Update } else { HashMutation::Set };
    db.mutate(&key, set(owned), KeyEvent::Hset)?;
    if at.is_some() {
        set_expiry(db, &key, pairs.iter().map(|[field, _]| field).collect(), at)?;
    }
    Ok(Reply::Integer(1))
}

/// The options of `HGETEX` and `HSETEX`.
struct FieldExpiryArgs<'a> {
    fields: &'a [Bytes],
    at: Option<TimestampMs>,
    flags: BTreeSet<&'static str>,
}

impl<'a> FieldExpiryArgs<'a> {
    /// Each field has `width` arguments. `own` is the command's alternative to a time.
    fn parse(db: &Keyspace<'_>, args: &mut Args<'a>, width: usize, own: &str) -> Result<Self> {
        let only_one = |names: &str| {
            CommandError::error(format!("Only one of {names} arguments can be specified"))
        };
        let conflict = || only_one(&format!("EX, PX, EXAT, PXAT or {own}"));

        let mut fields = None;
        let mut at = None;
        let mut flags = BTreeSet::<&str>::new();
        while !args.is_empty() {
            if let Some(unit) = TimeUnit::parse(args) {
                if at.is_some() || flags.contains("persist") || flags.contains("keepttl") {
                    return Err(conflict());
                }
                if args.is_empty() {
                    return Err(CommandError::error("missing expire time"));
                }
                at = Some(time(db, args, unit)?);
            } else if let Some(flag) = args.one_of(["persist", "keepttl", "fnx", "fxx", "nx", "xx"])
            {
                let has = |name: &str| flags.contains(name);
                match flag {
                    "fnx" | "fxx" if has("fnx") || has("fxx") => {
                        return Err(only_one("FXX or FNX"));
                    }
                    "nx" | "xx" if has("nx") || has("xx") => return Err(only_one("XX or NX")),
                    "persist" | "keepttl" if has(flag) || at.is_some() => return Err(conflict()),
                    _ => {}
                }
                flags.insert(flag);
            } else {
                expect_fields(args, fields)?;
                if args.is_empty() {
                    return Err(CommandError::arity(&args.name()));
                }
                fields = Some(take_fields(args, width, "invalid number of fields")?);
            }
        }

        let fields = fields.ok_or_else(no_fields)?;
        // `PERSIST` is the only flag of `HGETEX`. All others belong to `HSETEX`.
        if flags.iter().any(|flag| (*flag == "persist") != (own == "PERSIST")) {
            return Err(CommandError::error("unknown argument"));
        }
        Ok(Self { fields, at, flags })
    }
}

/// Consumes `FIELDS`, and fails on any other argument.
fn expect_fields(args: &mut Args<'_>, earlier: Option<&[Bytes]>) -> Result<()> {
    if !args.option("fields") {
        let unknown = args.bytes()?;
        let shown = String::from_utf8_lossy(&unknown[..unknown.len().min(128)]);
        return Err(CommandError::error(format!("unknown argument: {shown}")));
    }
    if earlier.is_some() {
        return Err(CommandError::error("FIELDS keyword specified multiple times"));
    }
    Ok(())
}

/// Consumes a count, and `width` arguments for each field.
fn take_fields<'a>(args: &mut Args<'a>, width: usize, invalid: &str) -> Result<&'a [Bytes]> {
    let count = number::integer(args.bytes()?).filter(|count| i32::try_from(*count).is_ok());
    let count = count.and_then(|count| usize::try_from(count).ok()).filter(|count| *count > 0);
    let count = count.ok_or_else(|| CommandError::error(invalid))?;
    args.take(count * width).map_err(|_| CommandError::error("wrong number of arguments"))
}

fn no_fields() -> CommandError {
    CommandError::error("missing FIELDS argument")
}

fn time(db: &Keyspace<'_>, args: &mut Args<'_>, unit: TimeUnit) -> Result<TimestampMs> {
    let time = args.integer()?;
    if time < 0 {
        return Err(CommandError::error("invalid expire time, must be >= 0"));
    }
    unit.timestamp(db, time).filter(|at| *at <= TIME_MAX).ok_or_else(|| TimeUnit::invalid(args))
}

/// Sets when existing fields expire, if there are any. A time in the past deletes them.
fn set_expiry(
    db: &mut Keyspace<'_>,
    key: &Key,
    fields: BTreeSet<&Bytes>,
    at: Option<TimestampMs>,
) -> Result<()> {
    if fields.is_empty() {
        return Ok(());
    }

    let fields = fields.into_iter().map(Element::from);
    if at.is_some_and(|at| db.has_passed(at)) {
        return db.mutate(key, HashMutation::Remove(fields.collect()), KeyEvent::Hdel).map(drop);
    }

    let event = if at.is_some() { KeyEvent::Hexpire } else { KeyEvent::Hpersist };
    let deadlines = fields.map(|field| (field, at)).collect();
    db.mutate(key, HashMutation::SetExpiry(deadlines), event).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestDb;

    #[test]
    fn an_expired_field_is_absent_at_once_and_removed_by_the_next_write() {
        let mut db = TestDb::new();
        db.run("hset h a 1 b 2 c 3");
        db.run("hpexpire h 10 fields 2 a b");
        db.run("hincrby h a 1");
        db.run("hset h b 5");
        db.context.now_us += 10_000;
        assert_eq!([db.run("hget h a"), db.run("hlen h")], [Reply::Nil, Reply::Integer(2)]);
        assert_eq!(db.run("hincrby h a 1"), Reply::Integer(1));
        assert_eq!(db.events(), ["hexpired", "hincrby"]);
        assert_eq!(db.run("httl h fields 1 a"), Reply::Array(vec![NO_TTL]));
    }

    #[test]
    fn nx_and_xx_concern_the_key_and_not_its_fields() {
        let mut db = TestDb::new();
        for (options, field, sets) in
            [("xx", 'a', 0), ("nx", 'a', 1), ("nx", 'b', 0), ("xx fnx", 'c', 1)]
        {
            assert_eq!(
                db.run(&format!("hsetex h {options} fields 1 {field} 1")),
                Reply::Integer(sets)
            );
        }
        assert_eq!(db.run("hlen h"), Reply::Integer(2));
    }

    #[test]
    fn a_hash_ends_with_its_last_field() {
        let mut db = TestDb::new();
        db.run("hsetex h px 10 fields 1 a 1");
        db.context.now_us += 10_000;
        assert_eq!(db.run("exists h"), Reply::Integer(0));
        assert_eq!(db.run("rpush h a"), Reply::Integer(1));
        assert_eq!(db.events(), ["hexpired", "del", "rpush"]);
    }
}
