//! The commands of lists.
//!
//! A blocking command makes one attempt here. Its timeout parser checks the other arguments too if
//! Redis checks them first, so that the error is the same whichever function runs first.

use std::time::Duration;

use bytes::Bytes;

use crate::Keyspace;
use crate::collections::list::End;
use crate::collections::{Element, List, ListMutation};
use crate::command::{Command, Flag, Keys};
use crate::commands::common::{
    at_least, bulks, last_timeout, magnitude, optional, pop_count, resolve_range, signed_count,
};
use crate::event::KeyEvent;
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;

pub(super) const COMMANDS: &[Command] = &[
    Command::grow("blmove", 6, Keys::TWO, |db, args| {
        blmove_timeout(&mut args.lookahead()).and_then(|_| lmove(db, args))
    })
    .blocking(blmove_timeout),
    Command::write("blmpop", -5, Keys::COUNTED, |db, args| {
        blmpop_timeout(&mut args.lookahead())?;
        args.take(1).and_then(|_| lmpop(db, args))
    })
    .blocking(blmpop_timeout)
    .flagged(&[Flag::Pops]),
    Command::write("blpop", -3, Keys::ALL_BUT_LAST, |db, args| blocking_pop(db, args, End::Left))
        .blocking(last_timeout)
        .flagged(&[Flag::Pops]),
    Command::write("brpop", -3, Keys::ALL_BUT_LAST, |db, args| blocking_pop(db, args, End::Right))
        .blocking(last_timeout)
        .flagged(&[Flag::Pops]),
    Command::grow("brpoplpush", 4, Keys::TWO, |db, args| {
        last_timeout(&mut args.lookahead()).and_then(|_| rpoplpush(db, args))
    })
    .blocking(last_timeout),
    Command::read("lindex", 3, Keys::FIRST, lindex),
    Command::grow("linsert", 5, Keys::FIRST, linsert),
    Command::read("llen", 2, Keys::FIRST, |db, args| Ok(Reply::count(length(db, &args.key()?)?))),
    Command::grow("lmove", 5, Keys::TWO, lmove),
    Command::grow("lmovem", -5, Keys::TWO, lmovem),
    Command::write("lmpop", -4, Keys::NUMBERED, lmpop).flagged(&[Flag::Pops]),
    Command::write("lpop", -2, Keys::FIRST, |db, args| pop(db, args, End::Left))
        .flagged(&[Flag::Pops]),
    Command::read("lpos", -3, Keys::FIRST, lpos),
    Command::grow("lpush", -3, Keys::FIRST, |db, args| push(db, args, End::Left)),
    Command::grow("lpushx", -3, Keys::FIRST, |db, args| push_if_exists(db, args, End::Left)),
    Command::read("lrange", 4, Keys::FIRST, lrange),
    Command::write("lrem", 4, Keys::FIRST, lrem),
    Command::grow("lset", 4, Keys::FIRST, lset),
    Command::write("ltrim", 4, Keys::FIRST, ltrim),
    Command::write("rpop", -2, Keys::FIRST, |db, args| pop(db, args, End::Right))
        .flagged(&[Flag::Pops]),
    Command::grow("rpoplpush", 3, Keys::TWO, rpoplpush),
    Command::grow("rpush", -3, Keys::FIRST, |db, args| push(db, args, End::Right)),
    Command::grow("rpushx", -3, Keys::FIRST, |db, args| push_if_exists(db, args, End::Right)),
];

/// `LPUSH` and `RPUSH`: `key element [element ...]`
fn push(db: &mut Keyspace<'_>, args: &mut Args<'_>, end: End) -> Result<Reply> {
    let key = args.key()?;
    add(db, &key, end, args.rest().iter().map(Element::from).collect())?;
    Ok(Reply::count(length(db, &key)?))
}

/// `LPUSHX` and `RPUSHX`: `key element [element ...]`
fn push_if_exists(db: &mut Keyspace<'_>, args: &mut Args<'_>, end: End) -> Result<Reply> {
    let key = args.lookahead().key()?;
    if length(db, &key)? == 0 { Ok(Reply::Integer(0)) } else { push(db, args, end) }
}

/// `LPOP` and `RPOP`: `key [count]`
fn pop(db: &mut Keyspace<'_>, args: &mut Args<'_>, end: End) -> Result<Reply> {
    let key = args.key()?;
    if args.rest().len() > 1 {
        return Err(CommandError::arity(&args.name()));
    }

    Ok(match pop_count(args)? {
        None => pop_one(db, &key, end)?.unwrap_or(Reply::Nil),
        Some(count) => pop_many(db, &key, end, count)?.unwrap_or(Reply::NilArray),
    })
}

/// `BLPOP` and `BRPOP`: `key [key ...] timeout`
fn blocking_pop(db: &mut Keyspace<'_>, args: &mut Args<'_>, end: End) -> Result<Reply> {
    last_timeout(&mut args.lookahead())?;
    let names = args.take(args.rest().len() - 1)?;
    pop_first(db, args, names, |db, key| pop_one(db, key, end))
}

/// `LMPOP numkeys key [key ...] LEFT|RIGHT [COUNT count]`
fn lmpop(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let (names, end, count) = parse_lmpop(args)?;
    pop_first(db, args, names, |db, key| pop_many(db, key, end, count))
}

fn parse_lmpop<'a>(args: &mut Args<'a>) -> Result<(&'a [Bytes], End, usize)> {
    let keys = at_least(args, 1, "numkeys should be greater than 0")?;
    let names = args.take(keys)?;
    let end = parse_end(args)?;
    let has_count = args.option("count");
    let count = if has_count { at_least(args, 1, "count should be greater than 0")? } else { 1 };
    args.end()?;
    Ok((names, end, count))
}

/// `LMOVE source destination LEFT|RIGHT LEFT|RIGHT`
fn lmove(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let source = args.key()?;
    let target = args.key()?;
    transfer(db, &source, parse_end(args)?, &target, parse_end(args)?)
}

/// `LMOVEM source destination LEFT|RIGHT LEFT|RIGHT [COUNT|EXACTLY count OBO|BULK]`
fn lmovem(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let source = args.key()?;
    let target = args.key()?;
    let from = parse_end(args)?;
    let to = parse_end(args)?;

    let mut count = 1;
    let mut is_exact = false;
    let mut keeps_order = true;
    if args.rest().len() == 3 {
        let mode = args.choice([("count", false), ("exactly", true)]);
        is_exact = mode.ok_or_else(CommandError::syntax)?;
        count = at_least(args, 1, "count should be greater than 0")?;
        keeps_order =
            args.choice([("obo", false), ("bulk", true)]).ok_or_else(CommandError::syntax)?;
    }
    args.end()?;

    let list = db.get::<List>(&source)?.filter(|list| !is_exact || list.len() >= count);
    let Some(list) = list else { return Ok(Reply::NilArray) };

    // Put the elements into the order that they will have in the target.
    let mut moved = Vec::new();
    for element in from.walk(list.iter()).take(count) {
        db.budget.step(element.len())?;
        moved.push((db.budget.bulk(element)?, Element::from(element)));
    }
    if (keeps_order && from == End::Right) || (!keeps_order && to == End::Left) {
        moved.reverse();
    }
    let (replies, mut elements): (Vec<_>, Vec<_>) = moved.into_iter().unzip();

    // As in `transfer`, the push comes first. At the same end, the pop would undo it.
    let mut popped = elements.len();
    if source == target && from == to {
        let index = if to == End::Left { 0 } else { list.len() - popped };
        let removed = std::mem::take(&mut popped);
        db.mutate(&target, ListMutation::Splice { index, removed, elements }, push_event(to))?;
    } else {
        if to == End::Left {
            elements.reverse();
        }
        add(db, &target, to, elements)?;
    }
    remove(db, &source, from, popped)?;
    Ok(Reply::Array(replies))
}

/// `RPOPLPUSH source destination`
fn rpoplpush(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    transfer(db, &args.key()?, End::Right, &args.key()?, End::Left)
}

/// `LINDEX key index`
fn lindex(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let Some(list) = db.get::<List>(&args.key()?)? else { return Ok(Reply::Nil) };
    optional(db, resolve_index(args.integer()?, list.len()).and_then(|index| list.get(index)))
}

/// `LSET key index element`
fn lset(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let list = db.get::<List>(&key)?.ok_or_else(CommandError::no_such_key)?;
    let index = resolve_index(args.integer()?, list.len());
    let index = index.ok_or_else(|| CommandError::error("index out of range"))?;

    let elements = vec![args.bytes()?.into()];
    db.mutate(&key, ListMutation::Splice { index, removed: 1, elements }, KeyEvent::Lset)?;
    Ok(Reply::OK)
}

/// `LRANGE key start stop`
fn lrange(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let start = args.integer()?;
    let stop = args.integer()?;

    let Some(list) = db.get::<List>(&key)? else { return Ok(Reply::Array(Vec::new())) };
    bulks(db, list.range(resolve_range(start, stop, list.len()))).map(Reply::Array)
}

/// `LTRIM key start stop`. As in Redis, it counts as a change even if it removes nothing.
fn ltrim(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let start = args.integer()?;
    let stop = args.integer()?;

    let Some(list) = db.get::<List>(&key)? else { return Ok(Reply::OK) };
    let kept = resolve_range(start, stop, list.len());
    let trim = ListMutation::Trim { left: kept.start, right: list.len() - kept.end };
    db.mutate(&key, trim, KeyEvent::Ltrim)?;
    Ok(Reply::OK)
}

/// `LINSERT key BEFORE|AFTER pivot element`
fn linsert(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let is_after = args.option("after");
    if !is_after && !args.option("before") {
        return Err(CommandError::syntax());
    }
    let pivot = args.bytes()?;
    let element = args.bytes()?;

    let Some(list) = db.get::<List>(&key)? else { return Ok(Reply::Integer(0)) };
    let found = find(db, list, pivot, End::Left, usize::MAX).next().transpose()?;
    let Some(index) = found else { return Ok(Reply::Integer(-1)) };

    let len = list.len();
    let index = index + usize::from(is_after);
    let elements = vec![element.into()];
    db.mutate(&key, ListMutation::Splice { index, removed: 0, elements }, KeyEvent::Linsert)?;
    Ok(Reply::count(len + 1))
}

/// `LREM key count element`
fn lrem(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let count = signed_count(args)?;
    let element = args.bytes()?;

    let Some(list) = db.get::<List>(&key)? else { return Ok(Reply::Integer(0)) };
    let found = find(db, list, element, direction(count), usize::MAX);
    let mut indexes: Vec<_> = found.take(limit(magnitude(count))).collect::<Result<_>>()?;
    // The mutation takes the indexes in ascending order.
    if count < 0 {
        indexes.reverse();
    }

    let removed = indexes.len();
    if removed > 0 {
        db.mutate(&key, ListMutation::Remove(indexes), KeyEvent::Lrem)?;
    }
    Ok(Reply::count(removed))
}

/// `LPOS key element [RANK rank] [COUNT count] [MAXLEN length]`
fn lpos(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let element = args.bytes()?;

    let mut rank = 1;
    let mut count = None;
    let mut depth = 0;
    while !args.is_empty() {
        if args.option("rank") {
            rank = signed_count(args)?;
            if rank == 0 {
                return Err(CommandError::error(
                    "RANK can't be zero: use 1 to start from the first match, 2 from the second \
                     ... or use negative to start from the end of the list",
                ));
            }
        } else if args.option("count") {
            count = Some(at_least(args, 0, "COUNT can't be negative")?);
        } else if args.option("maxlen") {
            depth = at_least(args, 0, "MAXLEN can't be negative")?;
        } else {
            return Err(CommandError::syntax());
        }
    }

    let mut indexes = Vec::new();
    if let Some(list) = db.get(&key)? {
        let skipped = magnitude(rank) - 1;
        let found = find(db, list, element, direction(rank), limit(depth));
        // `skip` would also drop an error of the budget.
        for (at, index) in found.take(count.map_or(1, limit).saturating_add(skipped)).enumerate() {
            let index = index?;
            if at >= skipped {
                db.budget.reserve_empty_reply()?;
                indexes.push(Reply::count(index));
            }
        }
    }

    Ok(if count.is_some() { Reply::Array(indexes) } else { indexes.pop().unwrap_or(Reply::Nil) })
}

fn blmove_timeout(args: &mut Args<'_>) -> Result<Option<Duration>> {
    args.take(2)?;
    parse_end(args)?;
    parse_end(args)?;
    args.timeout().map(Some)
}

fn blmpop_timeout(args: &mut Args<'_>) -> Result<Option<Duration>> {
    let timeout = args.timeout();
    parse_lmpop(args)?;
    timeout.map(Some)
}

fn parse_end(args: &mut Args<'_>) -> Result<End> {
    args.choice([("left", End::Left), ("right", End::Right)]).ok_or_else(CommandError::syntax)
}

/// Moves one element. It pushes before it pops, so that a list that rotates never becomes empty,
/// and the events are in Redis's order.
fn transfer(
    db: &mut Keyspace<'_>,
    source: &Key,
    from: End,
    target: &Key,
    to: End,
) -> Result<Reply> {
    let Some(element) = peek(db, source, from)?.map(Element::from) else { return Ok(Reply::Nil) };
    let reply = db.budget.bulk(&element)?;

    add(db, target, to, vec![element])?;
    remove(db, source, from, 1)?;
    Ok(reply)
}

/// Pops from the first list that exists, and replies with its name and the result.
fn pop_first(
    db: &mut Keyspace<'_>,
    args: &Args<'_>,
    names: &[Bytes],
    pop: impl Fn(&mut Keyspace<'_>, &Key) -> Result<Option<Reply>>,
) -> Result<Reply> {
    for name in names {
        if let Some(popped) = pop(db, &args.key_of(name)?)? {
            return Ok(Reply::Array(vec![db.budget.bulk(name)?, popped]));
        }
    }
    Ok(Reply::NilArray)
}

fn pop_one(db: &mut Keyspace<'_>, key: &Key, end: End) -> Result<Option<Reply>> {
    let Some(element) = peek(db, key, end)? else { return Ok(None) };
    let reply = db.budget.bulk(element)?;
    remove(db, key, end, 1)?;
    Ok(Some(reply))
}

fn pop_many(db: &mut Keyspace<'_>, key: &Key, end: End, count: usize) -> Result<Option<Reply>> {
    let Some(list) = db.get::<List>(key)? else { return Ok(None) };
    let elements = bulks(db, end.walk(list.iter()).take(count))?;
    if count > 0 {
        remove(db, key, end, elements.len())?;
    }
    Ok(Some(Reply::Array(elements)))
}

fn peek<'a>(db: &'a Keyspace<'_>, key: &Key, end: End) -> Result<Option<&'a [u8]>> {
    Ok(db.get::<List>(key)?.and_then(|list| end.walk(list.iter()).next()))
}

fn add(db: &mut Keyspace<'_>, key: &Key, end: End, elements: Vec<Element>) -> Result<()> {
    db.mutate(key, ListMutation::Push(end, elements), push_event(end)).map(drop)
}

fn push_event(end: End) -> KeyEvent {
    if end == End::Left { KeyEvent::Lpush } else { KeyEvent::Rpush }
}

fn remove(db: &mut Keyspace<'_>, key: &Key, end: End, count: usize) -> Result<()> {
    let event = if end == End::Left { KeyEvent::Lpop } else { KeyEvent::Rpop };
    db.mutate(key, ListMutation::pop(end, count), event).map(drop)
}

fn length(db: &Keyspace<'_>, key: &Key) -> Result<usize> {
    Ok(db.get(key)?.map_or(0, List::len))
}

/// The indexes of `wanted` among the first `depth` elements from one end.
fn find(
    db: &Keyspace<'_>,
    list: &List,
    wanted: &[u8],
    from: End,
    depth: usize,
) -> impl Iterator<Item = Result<usize>> {
    from.walk(list.iter().enumerate()).take(depth).filter_map(move |(index, element)| {
        db.budget.step(wanted.len()).map(|()| (element == wanted).then_some(index)).transpose()
    })
}

/// Where a search starts: a negative count or rank means the tail.
fn direction(count: i64) -> End {
    if count < 0 { End::Right } else { End::Left }
}

/// A count for which 0 means no limit.
fn limit(count: usize) -> usize {
    if count == 0 { usize::MAX } else { count }
}

/// An index from the head, if it exists. A negative one counts from the tail.
fn resolve_index(index: i64, len: usize) -> Option<usize> {
    let offset = magnitude(index);
    if index < 0 { len.checked_sub(offset) } else { (offset < len).then_some(offset) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::effect::EffectOp;
    use crate::item::Expiry;
    use crate::testing::TestDb;

    #[test]
    fn a_list_that_rotates_keeps_its_expiry() {
        let mut db = TestDb::new();
        db.run("rpush l a");
        let expires = Expiry::after(db.context.now_us, 1);
        db.items.values_mut().for_each(|item| item.expires = expires);
        assert_eq!(db.run("lmove l l left right"), Reply::bulk("a"));
        assert_eq!(db.events(), ["rpush", "lpop"]);
        assert!(db.items.values().map(|item| item.expires).eq([expires]));
        db.run("brpoplpush l m 0");
        assert_eq!(db.events(), ["lpush", "rpop", "del"]);
    }

    #[test]
    fn removals_are_logged_as_indexes() {
        let mut db = TestDb::new();
        db.run("rpush l a b a c a d e f");
        for (command, mutation) in [
            ("lrem l -2 a", ListMutation::Remove(vec![2, 4])),
            ("ltrim l 1 -2", ListMutation::Trim { left: 1, right: 1 }),
            ("rpop l 100", ListMutation::pop(End::Right, 4)),
        ] {
            db.run(command);
            assert_eq!(db.effects[0].op, EffectOp::Mutate(mutation.into()), "{command}");
        }
    }

    #[test]
    fn a_blocking_command_without_data_returns_nil() {
        let mut db = TestDb::new();
        assert_eq!(db.run("blpop a b 0"), Reply::NilArray);
        assert_eq!(db.run("blmpop 0 2 a b left count 2"), Reply::NilArray);
        assert_eq!(db.run("blmove a b left left 0"), Reply::Nil);
        assert_eq!(db.run("blmove a b up left -1"), CommandError::syntax().into());
        assert_eq!(db.run("brpop a -1"), CommandError::error("timeout is negative").into());
    }
}
