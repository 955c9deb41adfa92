//! Managing consumer groups and their pending entries: `XGROUP`, `XACK` and `XPENDING`.

use super::common::{
    self, GroupRef, array, charge_owner, distinct_ids, id_reply, subcommand_syntax, tuple, valued,
};
use crate::Keyspace;
use crate::collections::stream::{ConsumerGroup, EntryId, GroupMutation, Position};
use crate::collections::{Stream, StreamMutation};
use crate::command::Access::{Grow, Read, Write};
use crate::command::Subcommand;
use crate::event::KeyEvent;
use crate::redis::args::Args;
use crate::redis::budget::Budget;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;

pub(super) const SUBCOMMANDS: &[Subcommand] = &[
    ("create", -5, Grow),
    ("setid", -5, Write),
    ("destroy", 4, Write),
    ("createconsumer", 5, Grow),
    ("delconsumer", 5, Write),
    ("help", 2, Read),
];
const HELP: &[&str] = &[
    "CREATE <key> <group> <id|$> [MKSTREAM] [ENTRIESREAD <count>]",
    "SETID <key> <group> <id|$> [ENTRIESREAD <count>]",
    "DESTROY <key> <group>",
    "CREATECONSUMER <key> <group> <consumer>",
    "DELCONSUMER <key> <group> <consumer>",
];

pub(super) fn xgroup(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let subcommand = common::subcommand(args, SUBCOMMANDS)?;
    if subcommand == "help" {
        return Ok(common::help(args, HELP));
    }

    let target = GroupRef::parse(args)?;
    if matches!(subcommand, "create" | "setid") {
        return set_position(db, args, &target, subcommand == "create");
    }

    let group = db.get::<Stream>(&target.key)?.ok_or_else(key_required)?.group(target.name);
    if subcommand == "destroy" {
        let exists = group.is_some();
        if exists {
            let destroy = StreamMutation::DestroyGroup(target.name.into());
            db.mutate(&target.key, destroy, KeyEvent::XgroupDestroy)?;
        }
        return Ok(Reply::count(exists));
    }

    let name = args.bytes()?;
    let consumer = group.ok_or_else(|| target.no_group())?.consumer(name);
    if subcommand == "createconsumer" {
        let is_new = consumer.is_none();
        return target.join(db, name).map(|_| Reply::count(is_new));
    }

    // `DELCONSUMER` also drops the consumer's pending entries.
    let Some(consumer) = consumer else { return Ok(Reply::Integer(0)) };
    let pending = consumer.pending_count();
    (0..pending).try_for_each(|_| db.budget.step(name.len()))?;
    target.mutate(db, GroupMutation::DeleteConsumer(name.into()), KeyEvent::XgroupDelconsumer)?;
    Ok(Reply::count(pending))
}

/// `XGROUP CREATE` and `XGROUP SETID`.
fn set_position(
    db: &mut Keyspace<'_>,
    args: &mut Args<'_>,
    target: &GroupRef<'_>,
    is_create: bool,
) -> Result<Reply> {
    let id = args.bytes()?;
    let option_count = args.rest().len();
    let mut may_create_stream = false;
    let mut entries_read = None;
    while !args.is_empty() {
        db.budget.step(0)?;
        if is_create && args.option("mkstream") {
            may_create_stream = true;
        } else if valued(args, "entriesread") {
            let count = args.integer()?;
            if count < -1 {
                return Err(CommandError::error("value for ENTRIESREAD must be positive or -1"));
            }
            entries_read = u64::try_from(count).ok();
        } else {
            return Err(subcommand_syntax(args));
        }
    }

    let stream = db.get::<Stream>(&target.key)?;
    if stream.is_none() && !may_create_stream {
        return Err(key_required());
    }
    let exists = stream.is_some_and(|stream| stream.group(target.name).is_some());
    if !is_create && !exists {
        return Err(target.no_group());
    }
    // That is more than each option once.
    if option_count > 3 {
        return Err(subcommand_syntax(args));
    }

    let metadata = stream.map(Stream::metadata).unwrap_or_default();
    let last_delivered = match &id[..] {
        b"$" => metadata.last_id,
        id if is_create => common::id(id)?,
        id => common::bound(id, 0)?,
    };
    if is_create && exists {
        return Err(CommandError::Refused("BUSYGROUP Consumer Group name already exists".into()));
    }

    let entries_read = entries_read.map(|read| read.min(metadata.entries_added));
    let event = if is_create { KeyEvent::XgroupCreate } else { KeyEvent::XgroupSetid };
    let position = Position { last_delivered, entries_read };
    target.mutate(db, GroupMutation::SetPosition(position), event)?;
    Ok(Reply::OK)
}

fn key_required() -> CommandError {
    CommandError::error(
        "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use \
         the MKSTREAM option to create an empty stream automatically.",
    )
}

/// `XACK key group id [id ...]`
pub(super) fn xack(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = GroupRef::parse(args)?;
    let Some((_, group)) = target.find(db)? else { return Ok(Reply::Integer(0)) };

    let mut ids = Vec::new();
    for id in distinct_ids(&db.budget, args.rest())? {
        charge_owner(&db.budget, group, id)?;
        ids.extend(group.pending_entry(id).map(|_| id));
    }

    let count = ids.len();
    if count > 0 {
        target.mutate(db, GroupMutation::Acknowledge(ids), None)?;
    }
    Ok(Reply::count(count))
}

/// `XPENDING key group [[IDLE ms] start end count [consumer]]`
pub(super) fn xpending(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = GroupRef::parse(args)?;
    let budget = &db.budget;
    match args.rest().len() {
        0 => return pending_summary(budget, target.get(db)?.1),
        3..=6 => {}
        _ => return Err(CommandError::syntax()),
    }

    let min_idle_ms = if args.option("idle") { common::unsigned(args)? } else { 0 };
    let start = args.bytes()?;
    let end = args.bytes()?;
    let count = common::count(args)?;
    let ids = common::interval(start, end)?;

    let (_, group) = target.get(db)?;
    // Redis ignores arguments after the consumer.
    let pending: &mut dyn Iterator<Item = _> = match args.rest().first() {
        Some(consumer) => &mut group.pending_of(consumer, ids),
        None => &mut group.pending(ids),
    };

    let mut rows = Vec::new();
    while rows.len() < count
        && let Some((id, entry)) = pending.next()
    {
        budget.step(0)?;
        let idle = entry.consumer().map(|_| entry.delivery.idle(db.now()));
        if idle.is_none_or(|idle| idle >= min_idle_ms) {
            let id = id_reply(budget, id)?;
            let owner = budget.bulk(entry.owner_name())?;
            let idle = idle.map_or(Reply::Integer(-1), Reply::count);
            let deliveries = Reply::count(entry.delivery.count);
            rows.push(tuple(budget, [id, owner, idle, deliveries])?);
        }
    }
    Ok(Reply::Array(rows))
}

/// The number of pending entries, their least and greatest id, and their number per consumer.
fn pending_summary(budget: &Budget, group: &ConsumerGroup) -> Result<Reply> {
    let ends = group.pending(EntryId::ALL).next().zip(group.pending(EntryId::ALL).next_back());
    let Some(((first, _), (last, _))) = ends else {
        return Ok(Reply::Array(vec![Reply::Integer(0), Reply::Nil, Reply::Nil, Reply::NilArray]));
    };

    group.consumers().try_for_each(|_| budget.step(0))?;
    let owners = group.consumers().filter(|(_, consumer)| consumer.pending_count() > 0);
    let owners = array(owners.map(|(name, consumer)| {
        let count = budget.bulk(consumer.pending_count().to_string().as_bytes())?;
        tuple(budget, [budget.bulk(name)?, count])
    }))?;

    let count = Reply::count(group.pending_count());
    tuple(budget, [count, id_reply(budget, first)?, id_reply(budget, last)?, owners])
}
