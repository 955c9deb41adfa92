//! Adding, listing and removing the entries of a stream.

use super::common::{self, distinct_ids, entries_reply, id, id_reply, interval, syntax};
use super::deleting::{Policy, delete};
use super::idempotency::{IdmpOption, count_duplicate};
use super::trimming::Trim;
use crate::collections::stream::{EntryId, Fields};
use crate::collections::{Stream, StreamMutation};
use crate::event::KeyEvent;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;
use crate::{Keyspace, TimestampMs};

/// `XADD key [NOMKSTREAM] [IDMP producer iid | IDMPAUTO producer] id field value...`. The options
/// of `XTRIM` may also precede the id.
pub(super) fn xadd(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let mut trim = Trim::default();
    let mut may_create = true;
    let mut idmp = None;
    let requested = loop {
        db.budget.step(0)?;
        if args.option("nomkstream") {
            may_create = false;
        } else if let Some(option) = IdmpOption::parse(args, idmp)? {
            idmp = Some(option);
        } else if !trim.parse_option(args)? {
            break args.bytes().map_or(Ok(NewId::Auto), |arg| NewId::parse(arg))?;
        }
    };
    if idmp.is_some() && requested != NewId::Auto && !db.context.is_importing {
        return Err(syntax("IDMP/IDMPAUTO can be used only with auto-generated IDs"));
    }
    trim.check(db)?;

    args.rest().iter().try_for_each(|item| db.budget.step(item.len()))?;
    let fields = Fields::new(args.rest()).ok_or_else(|| CommandError::arity("xadd"))?;
    if requested == NewId::Exact(EntryId::MIN) {
        return Err(CommandError::error("The ID specified in XADD must be greater than 0-0"));
    }

    let last_id = db.get::<Stream>(&key)?.map(Stream::last_id);
    if last_id.is_none() && !may_create {
        return Ok(Reply::Nil);
    }

    let message = idmp.map(|option| option.message(args.rest()));
    // Redis replicates a new message with its id, and a duplicate with `*`. An import follows
    // that decision, because the IDMP entry may expire at another time here.
    if let (Some(message), NewId::Auto) = (&message, requested) {
        let original = message.entry(db, &key)?;
        if original.is_some() || db.context.is_importing {
            count_duplicate(db, &key)?;
            return original.map_or(Ok(Reply::Nil), |id| id_reply(&db.budget, id));
        }
    }

    let id = requested.after(last_id.unwrap_or_default(), db.now())?;
    db.mutate(&key, StreamMutation::Add(id, fields), KeyEvent::Xadd)?;
    if let Some(message) = message {
        message.record(db, &key, id)?;
    }
    trim.run(db, &key)?;
    id_reply(&db.budget, id)
}

pub(super) fn xlen(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    Ok(Reply::count(db.get(&args.key()?)?.map_or(0, Stream::len)))
}

/// `XRANGE key start end [COUNT count]` and `XREVRANGE key end start [COUNT count]`
pub(super) fn xrange<const REVERSE: bool>(
    db: &mut Keyspace<'_>,
    args: &mut Args<'_>,
) -> Result<Reply> {
    let key = args.key()?;
    let first = args.bytes()?;
    let second = args.bytes()?;
    let ids = if REVERSE { interval(second, first) } else { interval(first, second) }?;
    let mut count = usize::MAX;
    while args.option("count") {
        db.budget.step(0)?;
        count = common::count(args)?;
    }
    args.end()?;

    match db.get::<Stream>(&key)? {
        None => Ok(Reply::Array(Vec::new())),
        Some(_) if count == 0 => Ok(Reply::NilArray),
        Some(stream) if REVERSE => entries_reply(&db.budget, stream.range(ids).rev().take(count)),
        Some(stream) => entries_reply(&db.budget, stream.range(ids).take(count)),
    }
}

/// `XDEL key id [id ...]`
pub(super) fn xdel(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    // Without a stream, an invalid id is no error.
    if db.get::<Stream>(&key)?.is_none() {
        return Ok(Reply::Integer(0));
    }

    let ids = distinct_ids(&db.budget, args.rest())?;
    delete(db, &key, Policy::KeepRef, &ids).map(Reply::count)
}

/// `XSETID key id [ENTRIESADDED count] [MAXDELETEDID id]`
pub(super) fn xsetid(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let too_small = |what: &str, than: &str| {
        Err(CommandError::error(format!("The {what} specified in XSETID is smaller than {than}")))
    };

    let key = args.key()?;
    let last_id = id(args.bytes()?)?;
    let mut entries_added = None;
    let mut max_deleted_id = EntryId::MIN;
    while !args.is_empty() {
        db.budget.step(0)?;
        if args.option("entriesadded") {
            let negative = |_| CommandError::error("entries_added must be positive");
            entries_added = Some(u64::try_from(args.integer()?).map_err(negative)?);
        } else if args.option("maxdeletedid") {
            max_deleted_id = id(args.bytes()?)?;
            if last_id < max_deleted_id {
                return too_small("ID", "the provided max_deleted_entry_id");
            }
        } else {
            return Err(CommandError::syntax());
        }
    }

    let stream = db.get::<Stream>(&key)?.ok_or_else(CommandError::no_such_key)?;
    let mut metadata = stream.metadata();
    if last_id < metadata.max_deleted_id {
        return too_small("ID", "current max_deleted_entry_id");
    }
    if last_id < stream.top_id() {
        return too_small("ID", "the target stream top item");
    }
    if entries_added.is_some_and(|added| added < stream.len() as u64) {
        return too_small("entries_added", "the target stream length");
    }

    metadata.last_id = last_id;
    metadata.entries_added = entries_added.unwrap_or(metadata.entries_added);
    if max_deleted_id != EntryId::MIN {
        metadata.max_deleted_id = max_deleted_id;
    }
    db.mutate(&key, StreamMutation::SetMetadata(metadata), KeyEvent::Xsetid)?;
    Ok(Reply::OK)
}

/// The id that `XADD` requests.
#[derive(Clone, Copy, PartialEq)]
enum NewId {
    /// `*`
    Auto,
    /// `ms-*`
    AutoSequence(u64),
    Exact(EntryId),
}

impl NewId {
    fn parse(arg: &[u8]) -> Result<Self> {
        match arg.strip_suffix(b"-*") {
            Some(ms) if !ms.contains(&b'-') => Ok(Self::AutoSequence(id(ms)?.ms)),
            _ if arg == b"*" => Ok(Self::Auto),
            _ => id(arg).map(Self::Exact),
        }
    }

    /// The id of the entry that follows `last`.
    fn after(self, last: EntryId, now: TimestampMs) -> Result<EntryId> {
        let exhausted = "The stream has exhausted the last possible ID, unable to add more items";
        let next = last.next().ok_or_else(|| CommandError::error(exhausted))?;

        let id = match self {
            Self::Auto => next.max(EntryId { ms: now, sequence: 0 }),
            Self::AutoSequence(ms) if ms == next.ms => next,
            Self::AutoSequence(ms) => EntryId { ms, sequence: 0 },
            Self::Exact(id) => id,
        };

        let small = "The ID specified in XADD is equal or smaller than the target stream top item";
        if id > last { Ok(id) } else { Err(CommandError::error(small)) }
    }
}
