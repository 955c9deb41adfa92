//! Keys, whatever their type.

use crate::Keyspace;
use crate::command::{Command, Flag, Keys};
use crate::commands::common::scan_reply;
use crate::encoding::number;
use crate::event::KeyEvent;
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::cursor::{ScanBudget, ScanPosition};
use crate::redis::error::{CommandError, Result};
use crate::redis::glob::Steps;
use crate::redis::names;
use crate::redis::reply::Reply;
use crate::redis::scan::{KeyPattern, ScanArgs, flushed_database, flushed_spans};
use crate::span::Span;

/// The longest string for which Redis reports the encoding `embstr`, in bytes.
const EMBEDDED_BYTES_MAX: usize = 44;

pub(super) const COMMANDS: &[Command] = &[
    Command::grow("copy", -3, Keys::TWO, copy),
    Command::read("dbsize", 1, Keys::None, dbsize).flagged(&[Flag::AllKeys, Flag::Summary]),
    Command::write("del", -2, Keys::ALL, del),
    Command::read("exists", -2, Keys::ALL, exists),
    Command::write("flushall", -1, Keys::None, flush).flagged(&[Flag::AllKeys]),
    Command::write("flushdb", -1, Keys::None, flush).flagged(&[Flag::AllKeys]),
    Command::read("keys", 2, Keys::None, keys).flagged(&[Flag::AllKeys]),
    Command::write("move", 3, Keys::FIRST, move_key),
    Command::read("object", -2, Keys::SECOND, object),
    Command::read("randomkey", 1, Keys::None, randomkey).flagged(&[Flag::AllKeys, Flag::Summary]),
    Command::write("rename", 3, Keys::TWO, rename),
    Command::write("renamenx", 3, Keys::TWO, renamenx),
    Command::read("scan", -2, Keys::None, scan).flagged(&[Flag::AllKeys]),
    Command::read("touch", -2, Keys::ALL, exists),
    Command::read("type", 2, Keys::FIRST, |db, args| {
        Ok(Reply::Status(type_name(db, &args.key()?)?.into()))
    }),
    Command::write("unlink", -2, Keys::ALL, del),
];

fn type_name(db: &Keyspace<'_>, key: &Key) -> Result<&'static str> {
    Ok(db.fetch(key)?.map_or("none", |item| item.value.type_name()))
}

/// `DEL key [key ...]`
fn del(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let mut deleted = 0;
    while !args.is_empty() {
        db.budget.step(0)?;
        deleted += i64::from(db.delete(&args.key()?, KeyEvent::Del)?);
    }
    Ok(Reply::Integer(deleted))
}

/// `EXISTS key [key ...]`
fn exists(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let mut found = 0;
    while !args.is_empty() {
        found += i64::from(db.fetch(&args.key()?)?.is_some());
    }
    Ok(Reply::Integer(found))
}

/// Moves an item. The copy must precede the deletion, but Redis sends the source's event first.
fn transfer(
    db: &mut Keyspace<'_>,
    source: &Key,
    target: &Key,
    [from, to]: [KeyEvent; 2],
) -> Result<()> {
    db.copy(source, target, None)?;
    db.delete(source, from)?;
    db.notify(target, to)
}

/// `RENAME source target`
fn rename(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let source = args.key()?;
    let target = args.key()?;
    db.item(&source)?.ok_or_else(CommandError::no_such_key)?;

    if source != target {
        transfer(db, &source, &target, [KeyEvent::RenameFrom, KeyEvent::RenameTo])?;
    }
    Ok(Reply::OK)
}

/// `RENAMENX source target`
fn renamenx(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let source = args.key()?;
    let target = args.key()?;
    db.item(&source)?.ok_or_else(CommandError::no_such_key)?;

    let is_free = db.item(&target)?.is_none();
    if is_free {
        transfer(db, &source, &target, [KeyEvent::RenameFrom, KeyEvent::RenameTo])?;
    }
    Ok(Reply::count(is_free))
}

/// The key that `COPY` or `MOVE` writes.
fn target_of(source: &Key, database: u8, name: &[u8]) -> Result<Key> {
    let target = Some(names::key(database, name)?).filter(|target| target != source);
    target.ok_or_else(|| CommandError::error("source and destination objects are the same"))
}

/// `MOVE key database`
fn move_key(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let name = args.bytes()?;
    let source = args.key_of(name)?;
    let target = target_of(&source, names::database(args.bytes()?)?, name)?;

    let moves = db.item(&source)?.is_some() && db.item(&target)?.is_none();
    if moves {
        transfer(db, &source, &target, [KeyEvent::MoveFrom, KeyEvent::MoveTo])?;
    }
    Ok(Reply::count(moves))
}

/// `COPY source target [DB database] [REPLACE]`
fn copy(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let source = args.key()?;
    let name = args.bytes()?;
    let mut database = args.database;
    let mut replaces = false;
    while !args.is_empty() {
        if args.option("replace") {
            replaces = true;
        } else if args.option("db") {
            database = names::database(args.bytes()?)?;
        } else {
            return Err(CommandError::syntax());
        }
    }
    let target = target_of(&source, database, name)?;

    let copies = db.item(&source)?.is_some() && (replaces || db.item(&target)?.is_none());
    if copies {
        db.copy(&source, &target, KeyEvent::CopyTo)?;
    }
    Ok(Reply::count(copies))
}

/// `OBJECT ENCODING | REFCOUNT key`
fn object(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let Some(subcommand) = args.one_of(["encoding", "refcount"]) else {
        return Err(CommandError::error(
            "only OBJECT ENCODING and REFCOUNT are supported: reads are not replicated, so no node \
             knows when or how often a key was used",
        ));
    };
    if args.rest().len() != 1 {
        return Err(CommandError::arity(&format!("object|{subcommand}")));
    }

    let Some(item) = db.item(&args.key()?)? else { return Ok(Reply::Nil) };
    if subcommand == "refcount" {
        return Ok(Reply::Integer(1));
    }
    Ok(Reply::bulk(match item.value.as_collection() {
        Some(collection) => collection.encoding(),
        None if item.value.data.len() > EMBEDDED_BYTES_MAX => "raw",
        None if number::integer(&item.value.data.bytes()).is_some() => "int",
        None => "embstr",
    }))
}

/// The keys of several spans.
fn keys_in(db: &Keyspace<'_>, spans: Vec<Span>) -> Result<impl Iterator<Item = Result<Key>>> {
    let listings: Result<Vec<_>> = spans.into_iter().map(|span| db.keys(span)).collect();
    Ok(listings?.into_iter().flatten())
}

/// The name of a key as a reply, if it matches.
fn matching(db: &Keyspace<'_>, pattern: &KeyPattern, key: &Key) -> Result<Option<Reply>> {
    db.budget.step(pattern.steps_max(key))?;
    let name = pattern.name_of(key, &mut Steps::default());
    name.map(|name| db.budget.reserve(name.len()).map(|()| Reply::Bulk(name))).transpose()
}

/// `KEYS pattern`
fn keys(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let pattern = KeyPattern::new(args.database, args.bytes()?)?;
    let mut found = Vec::new();
    for key in keys_in(db, pattern.spans())? {
        found.extend(matching(db, &pattern, &key?)?);
    }
    Ok(Reply::Array(found))
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
fn scan(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let ScanArgs { cursor, pattern, mut count, kind } = ScanArgs::parse(args)?;
    let mut spans = pattern.spans();
    let mut budget = None;
    if let Some(position) = ScanPosition::of(cursor) {
        let left = if let Some(left) = position.budget {
            left
        } else {
            let keys: Result<usize> = spans.iter().map(|span| db.estimate(span)).sum();
            ScanBudget::for_keys(keys?)
        };
        count = budget.insert(left).take_page(count);

        let rest = spans.into_iter().map(|span| span.behind(&position.last, false));
        spans = rest.filter(|span| !span.is_empty()).collect();
    }

    let mut keys = keys_in(db, spans)?;
    let mut found = Vec::new();
    let mut last = None;
    for key in keys.by_ref().take(count) {
        let key = &*last.insert(key?);
        let has_type = match &kind {
            Some(kind) => kind.eq_ignore_ascii_case(type_name(db, key)?.as_bytes()),
            None => true,
        };
        if has_type {
            found.extend(matching(db, &pattern, key)?);
        }
    }

    // The scan needs a cursor only if another key follows.
    let last = keys.next().transpose()?.and(last);
    let cursor = last.map_or(0, |last| ScanPosition { last, budget }.save());
    Ok(scan_reply(cursor, found))
}

fn dbsize(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let counts = names::spans(args.database, b"").into_iter().map(|span| db.count(span));
    counts.sum::<Result<usize>>().map(Reply::count)
}

fn randomkey(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let spans = names::spans(args.database, b"");
    let counts: Vec<_> = spans.iter().map(|span| db.count(span.clone())).collect::<Result<_>>()?;

    let mut rank = db.random(counts.iter().sum());
    for (span, count) in spans.into_iter().zip(counts) {
        if rank < count {
            let key = db.key_near(span, rank)?;
            return key.map_or(Ok(Reply::Nil), |key| db.budget.bulk(&names::name(&key).1));
        }
        rank -= count;
    }
    Ok(Reply::Nil)
}

/// `FLUSHDB` and `FLUSHALL`: `[ASYNC | SYNC]`
fn flush(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    flushed_spans(flushed_database(args)?).into_iter().try_for_each(|span| db.flush(span))?;
    Ok(Reply::OK)
}

#[cfg(test)]
mod tests {
    use crate::redis::reply::Reply;
    use crate::testing::TestDb;

    #[test]
    fn renaming_keeps_the_expiry_and_does_not_log_the_value() {
        let mut db = TestDb::new();
        db.run(&format!("SET a {} EX 5", "x".repeat(1000)));
        assert_eq!(db.run("RENAME a b"), Reply::OK);
        assert_eq!(db.events(), ["rename_from", "rename_to"]);
        assert!(db.effects.iter().all(|effect| effect.bytes() < 100));
        assert_eq!([db.run("TTL a"), db.run("TTL b")], [-2, 5].map(Reply::Integer));
    }

    #[test]
    fn a_scan_returns_each_matching_key_of_its_database_once() {
        let mut db = TestDb::new();
        for command in ["MSET a1 x b1 x b2 x c1 x d1 x", "ZADD e1 1 x", "MOVE c1 1"] {
            db.run(command);
        }
        let mut cursor = "0".to_owned();
        let mut found = Vec::new();
        for _ in 0..3 {
            let reply = db.run(&format!("SCAN {cursor} COUNT 2 MATCH *1 TYPE String"));
            let Reply::Array(reply) = reply else { panic!("{reply:?}") };
            let [Reply::Bulk(next), Reply::Array(names)] = &reply[..] else { panic!("{reply:?}") };
            cursor = String::from_utf8_lossy(next).into();
            found.extend_from_slice(names);
        }
        assert_eq!((&*cursor, found), ("0", ["a1", "b1", "d1"].map(Reply::bulk).into()));
        db.run("FLUSHDB");
        assert_eq!((db.run("DBSIZE"), db.items.len()), (Reply::Integer(0), 1));
    }
}
