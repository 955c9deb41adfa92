//! Commands that move data between servers: `DUMP`, `RESTORE`, and the checkpoint of an import.

use bytes::Bytes;

use crate::Keyspace;
use crate::collections::stream::{ConsumerGroup, GroupMutation};
use crate::collections::{Collection, Kind, Mutation, Patch, Stream, StreamMutation};
use crate::command::{Command, Keys};
use crate::event::KeyEvent;
use crate::item::Expiry;
use crate::key::Key;
use crate::rdb::{self, RdbProblem};
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::names;
use crate::redis::reply::Reply;
use crate::value::Value;

pub(super) const COMMANDS: &[Command] = &[
    Command::read("dump", 2, Keys::FIRST, dump),
    Command::grow("restore", -4, Keys::FIRST, restore),
    Command::grow("restore-asking", -4, Keys::FIRST, restore),
    Command::grow("sage.checkpoint", 4, Keys::None, checkpoint),
];

/// `DUMP key`
fn dump(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let Some(item) = db.item(&args.key()?)? else { return Ok(Reply::Nil) };
    db.budget.reserve(item.value.data.len())?;
    db.budget.afford(item.value.data.len() / 256)?;
    let value = db.context.dates.export_fields(item.value.clone());
    Ok(Reply::Bulk(rdb::dump(&value).into()))
}

/// `RESTORE key ttl payload [REPLACE | APPEND] [ABSTTL] [IDLETIME seconds | FREQ count]`
///
/// `APPEND` is our own option. It adds the next [page](crate::collections::Collection::page) of a
/// collection, so that a large one can arrive in several requests.
fn restore(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    // The TTL is checked after the options and the key.
    let mut ttl = args.lookahead();
    let payload = &args.take(2)?[1];

    let mut replaces = false;
    let mut appends = false;
    let mut is_absolute = false;
    let mut hint = None;
    while !args.is_empty() {
        match args.one_of(["replace", "append", "absttl"]) {
            Some("replace") => replaces = true,
            Some("append") => appends = true,
            Some("absttl") => is_absolute = true,
            _ => hint = Some(parse_hint(args, hint)?),
        }
    }

    if !replaces && !appends && db.item(&key)?.is_some() {
        return Err(CommandError::Refused("BUSYKEY Target key name already exists.".into()));
    }
    let ttl = u64::try_from(ttl.integer()?);
    let ttl = ttl.map_err(|_| CommandError::error("Invalid TTL value, must be >= 0"))?;

    let value = rdb::restore(payload, Some(&db.budget)).map_err(|error| match error.problem {
        RdbProblem::Aborted(abort) => abort.into(),
        RdbProblem::Checksum | RdbProblem::Version(_) => {
            CommandError::error("DUMP payload version or checksum are wrong")
        }
        problem @ (RdbProblem::Foreign(_) | RdbProblem::Unsupported(_)) => {
            CommandError::error(problem)
        }
        RdbProblem::Io(_) | RdbProblem::Truncated | RdbProblem::Corrupt(_) => bad_format(),
    })?;
    let value = db.context.dates.import_fields(value);

    if appends {
        // A document has no pages.
        let page = value.as_collection().filter(|page| page.kind() != Kind::Json);
        append(db, &key, page.ok_or_else(bad_format)?)?;
        return Ok(Reply::OK);
    }

    let expires = if is_absolute {
        Some(db.context.dates.deadline(ttl)).into()
    } else {
        Expiry::after(db.now(), ttl)
    };
    match expires.at().filter(|_| ttl > 0) {
        Some(at) if db.has_passed(at) => _ = db.delete(&key, KeyEvent::Del)?,
        at => _ = db.put(&key, value, at.into(), KeyEvent::Restore)?,
    }
    Ok(Reply::OK)
}

fn append(db: &mut Keyspace<'_>, key: &Key, page: &Collection) -> Result<()> {
    let mut mutations: Vec<_> = Patch::of(page).flatten().collect();
    for mutation in &mut mutations {
        // The dump of each page numbers its released entries from 0.
        if let Mutation::Stream(StreamMutation::Group(name, GroupMutation::Release(entries))) =
            mutation
        {
            let group = db.get::<Stream>(key)?.and_then(|stream| stream.group(name));
            let first = group.map_or(0, ConsumerGroup::next_release_order);
            for entry in entries {
                entry.order = entry.order.saturating_add(first);
            }
        }
    }

    mutations.into_iter().try_for_each(|mutation| db.mutate(key, mutation, None).map(drop))
}

/// Parses a hint for eviction, which we don't use. Returns its name.
fn parse_hint(args: &mut Args<'_>, earlier: Option<&str>) -> Result<&'static str> {
    let name = args.one_of(["idletime", "freq"]).ok_or_else(CommandError::syntax)?;
    if earlier.is_some_and(|earlier| earlier != name) {
        return Err(CommandError::syntax());
    }

    let (max, error) = match name {
        "freq" => (255, "Invalid FREQ value, must be >= 0 and <= 255"),
        _ => (i64::MAX, "Invalid IDLETIME value, must be >= 0"),
    };
    if (0..=max).contains(&args.integer()?) { Ok(name) } else { Err(CommandError::error(error)) }
}

fn bad_format() -> CommandError {
    CommandError::error("Bad data format")
}

/// `SAGE.CHECKPOINT name expected new`: compares and sets how far an import is. An absent
/// checkpoint is empty.
fn checkpoint(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = names::checkpoint(args.bytes()?);
    let expected = args.bytes()?;
    let new = args.bytes()?;

    if db.string(&key)?.map_or(!expected.is_empty(), |held| held != expected) {
        return Err(CommandError::Refused("CHECKPOINT the checkpoint has another value".into()));
    }
    db.put(&key, Value::string(Bytes::copy_from_slice(new)), Expiry::NEVER, None)?;
    Ok(Reply::OK)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TestDb;

    #[test]
    fn an_import_sees_expired_keys_and_aborts_at_any_error() {
        let mut db = TestDb::new();
        db.context.is_importing = true;
        for command in ["set a 1 pxat 5", "incr a", "persist a", "sage.checkpoint n  1"] {
            assert!(!matches!(db.run(command), Reply::Error(_)), "{command}");
        }
        assert!(db.try_call(&["sage.checkpoint", "n", "", "1"].map(Bytes::from)).is_err());
        db.context.is_importing = false;
        assert_eq!(db.run("get a"), Reply::bulk("2"));
    }
}
