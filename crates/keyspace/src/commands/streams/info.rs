//! `XINFO`: describes a stream, its consumer groups and their consumers.

use bytes::Bytes;

use super::common::{
    self, GroupRef, array, entries_reply, entry_reply, id_reply, subcommand_syntax, tuple,
};
use super::idempotency;
use crate::Keyspace;
use crate::collections::stream::{Activity, ConsumerGroup, Delivery, EntryId};
use crate::collections::{Element, Stream};
use crate::command::Access::Read;
use crate::command::Subcommand;
use crate::redis::args::Args;
use crate::redis::budget::Budget;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;

pub(super) const SUBCOMMANDS: &[Subcommand] =
    &[("stream", -3, Read), ("groups", 3, Read), ("consumers", 4, Read), ("help", 2, Read)];
const HELP: &[&str] =
    &["STREAM <key> [FULL [COUNT <count>]]", "GROUPS <key>", "CONSUMERS <key> <group>"];
/// By default, `FULL` shows this many entries of each list.
const FULL_COUNT_DEFAULT: usize = 10;
/// The entries in a node of Redis's radix tree. Clients expect its size, so it is estimated.
const ENTRIES_PER_NODE: usize = 100;

type StreamInfoField = (&'static str, Reply);

pub(super) fn xinfo(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let subcommand = common::subcommand(args, SUBCOMMANDS)?;
    if subcommand == "help" {
        return Ok(common::help(args, HELP));
    }

    let key = args.bytes()?;
    let budget = &db.budget;
    let stream = db.get::<Stream>(&args.key_of(key)?)?.ok_or_else(CommandError::no_such_key)?;

    match subcommand {
        "stream" => stream_info(db, stream, full_count(args)?),
        "groups" => array(stream.groups().map(|(name, group)| {
            let counts = [
                ("name", budget.bulk(name)?),
                ("consumers", Reply::count(group.consumers().len())),
                ("pending", Reply::count(group.pending_count())),
            ];
            map(budget, counts.into_iter().chain(position(budget, stream, group)?))
        })),
        _ => {
            let name = args.bytes()?;
            let target = GroupRef::new(args, key, name)?;
            let group = stream.group(name).ok_or_else(|| target.no_group())?;
            let since = |time| Reply::count(db.now().saturating_sub(time));
            array(group.consumers().map(|(name, consumer)| {
                let fields = [
                    ("name", budget.bulk(name)?),
                    ("pending", Reply::count(consumer.pending_count())),
                    ("idle", since(consumer.activity.seen_time)),
                    ("inactive", consumer.activity.active_time.map_or(Reply::Integer(-1), since)),
                ];
                map(budget, fields)
            }))
        }
    }
}

/// Parses `[FULL [COUNT count]]`.
fn full_count(args: &mut Args<'_>) -> Result<Option<usize>> {
    let is_full = args.option("full");
    if args.is_empty() {
        return Ok(is_full.then_some(FULL_COUNT_DEFAULT));
    }

    if !(is_full && args.option("count") && args.rest().len() == 1) {
        return Err(subcommand_syntax(args));
    }
    let count = usize::try_from(args.integer()?).unwrap_or(FULL_COUNT_DEFAULT);
    Ok(Some(if count == 0 { usize::MAX } else { count }))
}

fn stream_info(db: &Keyspace<'_>, stream: &Stream, full_count: Option<usize>) -> Result<Reply> {
    let budget = &db.budget;
    let metadata = stream.metadata();
    let nodes = stream.len().div_ceil(ENTRIES_PER_NODE);
    let mut fields = vec![
        ("length", Reply::count(stream.len())),
        ("radix-tree-keys", Reply::count(nodes)),
        ("radix-tree-nodes", Reply::count(nodes + 1)),
        ("last-generated-id", id_reply(budget, metadata.last_id)?),
        ("max-deleted-entry-id", id_reply(budget, metadata.max_deleted_id)?),
        ("entries-added", Reply::count(metadata.entries_added)),
        ("recorded-first-entry-id", id_reply(budget, stream.first_id())?),
    ];
    fields.extend(idempotency::info(db, stream.idmp())?);

    if let Some(count) = full_count {
        let groups =
            stream.groups().map(|(name, group)| full_group(budget, stream, name, group, count));
        fields.push(("entries", entries_reply(budget, stream.range(EntryId::ALL).take(count))?));
        fields.push(("groups", array(groups)?));
    } else {
        let entry =
            |id| stream.get(id).map_or(Ok(Reply::Nil), |items| entry_reply(budget, id, items));
        fields.push(("groups", Reply::count(stream.groups().len())));
        fields.push(("first-entry", entry(stream.first_id())?));
        fields.push(("last-entry", entry(stream.top_id())?));
    }
    map(budget, fields)
}

/// A group with its consumers, and at most `count` pending entries in each list.
fn full_group(
    budget: &Budget,
    stream: &Stream,
    name: &Element,
    group: &ConsumerGroup,
    count: usize,
) -> Result<Reply> {
    let numbers = |delivery: Delivery| [delivery.time, delivery.count].map(Reply::count);
    let pending = group.pending(EntryId::ALL).take(count).map(|(id, entry)| {
        let [time, count] = numbers(entry.delivery);
        tuple(budget, [id_reply(budget, id)?, budget.bulk(entry.owner_name())?, time, count])
    });

    let consumers = group.consumers().map(|(name, consumer)| {
        let pending = group.pending_of(name, EntryId::ALL).take(count).map(|(id, entry)| {
            let [time, count] = numbers(entry.delivery);
            tuple(budget, [id_reply(budget, id)?, time, count])
        });
        let Activity { seen_time, active_time } = consumer.activity;
        let fields = [
            ("name", budget.bulk(name)?),
            ("seen-time", Reply::count(seen_time)),
            ("active-time", active_time.map_or(Reply::Integer(-1), Reply::count)),
            ("pel-count", Reply::count(consumer.pending_count())),
            ("pending", array(pending)?),
        ];
        map(budget, fields)
    });

    let mut fields = vec![("name", budget.bulk(name)?)];
    fields.extend(position(budget, stream, group)?);
    fields.push(("pel-count", Reply::count(group.pending_count())));
    fields.push(("nacked-count", Reply::count(group.released_count())));
    fields.push(("pending", array(pending)?));
    fields.push(("consumers", array(consumers)?));
    map(budget, fields)
}

fn position(
    budget: &Budget,
    stream: &Stream,
    group: &ConsumerGroup,
) -> Result<[StreamInfoField; 3]> {
    let position = group.position();
    Ok([
        ("last-delivered-id", id_reply(budget, position.last_delivered)?),
        ("entries-read", position.entries_read.map_or(Reply::Nil, Reply::count)),
        ("lag", stream.lag(position).map_or(Reply::Nil, Reply::Integer)),
    ])
}

fn map(budget: &Budget, fields: impl IntoIterator<Item = StreamInfoField>) -> Result<Reply> {
    let pairs = fields.into_iter().map(|(name, value)| {
        budget.reserve(name.len() + size_of::<Reply>())?;
        Ok((Reply::Bulk(Bytes::from_static(name.as_bytes())), value))
    });
    pairs.collect::<Result<_>>().map(Reply::Map)
}
