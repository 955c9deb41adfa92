//! The arguments, replies and errors that the stream commands share.

use std::ops::RangeInclusive;

use bytes::Bytes;

use crate::Keyspace;
use crate::collections::stream::{Activity, ConsumerGroup, EntryId, FieldsRef, GroupMutation};
use crate::collections::{Stream, StreamMutation};
use crate::command::Subcommand;
use crate::event::KeyEvent;
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::budget::Budget;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;

/// Names a consumer group in a command.
pub(super) struct GroupRef<'a> {
    pub(super) key: Key,
    pub(super) name: &'a [u8],
    /// The key as the client wrote it.
    key_name: &'a [u8],
}

impl<'a> GroupRef<'a> {
    pub(super) fn new(args: &Args<'_>, key_name: &'a [u8], name: &'a [u8]) -> Result<Self> {
        Ok(Self { key: args.key_of(key_name)?, name, key_name })
    }

    /// Consumes a key and the name of a group.
    pub(super) fn parse(args: &mut Args<'a>) -> Result<Self> {
        let key_name = args.bytes()?;
        let name = args.bytes()?;
        Self::new(args, key_name, name)
    }

    /// The stream and the group, if both exist.
    pub(super) fn find<'d>(
        &self,
        db: &'d Keyspace<'_>,
    ) -> Result<Option<(&'d Stream, &'d ConsumerGroup)>> {
        db.budget.step(self.name.len())?;
        Ok(db.get::<Stream>(&self.key)?.and_then(|stream| Some((stream, stream.group(self.name)?))))
    }

    /// The stream and the group, or a `NOGROUP` error.
    pub(super) fn get<'d>(&self, db: &'d Keyspace<'_>) -> Result<(&'d Stream, &'d ConsumerGroup)> {
        self.find(db)?.ok_or_else(|| self.no_key_or_group(""))
    }

    pub(super) fn no_key_or_group(&self, suffix: &str) -> CommandError {
        let [key, name] = [self.key_name, self.name].map(shown);
        CommandError::Refused(format!(
            "NOGROUP No such key '{key}' or consumer group '{name}'{suffix}"
        ))
    }

    pub(super) fn no_group(&self) -> CommandError {
        let [key, name] = [self.key_name, self.name].map(shown);
        CommandError::Refused(format!(
            "NOGROUP No such consumer group '{name}' for key name '{key}'"
        ))
    }

    pub(super) fn mutate(
        &self,
        db: &mut Keyspace<'_>,
        mutation: GroupMutation,
        event: impl Into<Option<KeyEvent>>,
    ) -> Result<()> {
        db.mutate(&self.key, StreamMutation::Group(self.name.into(), mutation), event).map(drop)
    }

    /// Creates a consumer unless it exists. Returns its times.
    pub(super) fn join(&self, db: &mut Keyspace<'_>, consumer: &[u8]) -> Result<Activity> {
        db.budget.step(consumer.len())?;
        if let Some(consumer) = self.get(db)?.1.consumer(consumer) {
            return Ok(consumer.activity);
        }

        let activity = Activity { seen_time: db.now(), active_time: None };
        let create =
            GroupMutation::SetConsumer { consumer: consumer.into(), activity, claimed: Vec::new() };
        self.mutate(db, create, KeyEvent::XgroupCreateconsumer).map(|()| activity)
    }
}

/// Charges moving a pending entry away from its owner, whose name is hashed and compared.
pub(super) fn charge_owner(budget: &Budget, group: &ConsumerGroup, id: EntryId) -> Result<()> {
    budget.step(group.pending_entry(id).map_or(0, |entry| entry.owner_name().len()))
}

/// An argument in an error. Redis ends it at a zero byte. Here its length is limited, too.
pub(super) fn shown(arg: &[u8]) -> String {
    const SHOWN_BYTES_MAX: usize = 4096;
    let arg = &arg[..arg.len().min(SHOWN_BYTES_MAX)];
    String::from_utf8_lossy(&arg[..memchr::memchr(0, arg).unwrap_or(arg.len())]).into()
}

/// Consumes the next argument if it is this option, and a value follows it.
pub(super) fn valued(args: &mut Args<'_>, name: &str) -> bool {
    args.rest().len() > 1 && args.option(name)
}

/// The next argument as an integer. A negative one becomes 0.
pub(super) fn unsigned(args: &mut Args<'_>) -> Result<u64> {
    Ok(args.integer()?.try_into().unwrap_or(0))
}

/// The next argument as a number of entries. A negative one becomes 0.
pub(super) fn count(args: &mut Args<'_>) -> Result<usize> {
    Ok(unsigned(args)?.try_into().unwrap_or(usize::MAX))
}

pub(super) fn syntax(reason: &str) -> CommandError {
    CommandError::error(format!("syntax error, {reason}"))
}

pub(super) fn invalid_id() -> CommandError {
    CommandError::error("Invalid stream ID specified as stream command argument")
}

/// An id, whose sequence number is 0 if it is omitted.
pub(super) fn id(arg: &[u8]) -> Result<EntryId> {
    EntryId::parse(arg, 0).ok_or_else(invalid_id)
}

/// Several ids, sorted and without duplicates.
pub(super) fn distinct_ids(budget: &Budget, args: &[Bytes]) -> Result<Vec<EntryId>> {
    let ids = args.iter().map(|arg| budget.step(arg.len()).and_then(|()| id(arg)));
    let mut ids = ids.collect::<Result<Vec<_>>>()?;
    ids.sort_unstable();
    ids.dedup();
    Ok(ids)
}

/// An id, `-` or `+`.
pub(super) fn bound(arg: &[u8], default_sequence: u64) -> Result<EntryId> {
    match arg {
        b"-" => Ok(EntryId::MIN),
        b"+" => Ok(EntryId::MAX),
        _ => EntryId::parse(arg, default_sequence).ok_or_else(invalid_id),
    }
}

/// The first id of an interval. `(` excludes the id that follows it.
pub(super) fn interval_start(arg: &[u8]) -> Result<EntryId> {
    let Some(excluded) = arg.strip_prefix(b"(") else { return bound(arg, 0) };
    id(excluded)?.next().ok_or_else(|| CommandError::error("invalid start ID for the interval"))
}

/// The ids between two bounds.
pub(super) fn interval(start: &[u8], end: &[u8]) -> Result<RangeInclusive<EntryId>> {
    let start = interval_start(start)?;
    let Some(excluded) = end.strip_prefix(b"(") else { return Ok(start..=bound(end, u64::MAX)?) };
    let end = EntryId::parse(excluded, u64::MAX).ok_or_else(invalid_id)?.previous();
    Ok(start..=end.ok_or_else(|| CommandError::error("invalid end ID for the interval"))?)
}

pub(super) fn id_reply(budget: &Budget, id: EntryId) -> Result<Reply> {
    let text = id.to_string();
    budget.reserve(text.len()).map(|()| Reply::bulk(text))
}

/// An array of fixed length. Its strings have been reserved already.
pub(super) fn tuple<const N: usize>(budget: &Budget, items: [Reply; N]) -> Result<Reply> {
    let unreserved = items.iter().filter(|item| matches!(item, Reply::Integer(_))).count();
    budget.reserve(unreserved * size_of::<Reply>()).map(|()| Reply::Array(items.into()))
}

pub(super) fn array(items: impl Iterator<Item = Result<Reply>>) -> Result<Reply> {
    items.collect::<Result<_>>().map(Reply::Array)
}

pub(super) fn entry_reply(budget: &Budget, id: EntryId, fields: FieldsRef<'_>) -> Result<Reply> {
    budget.reserve_empty_reply()?;
    tuple(budget, [id_reply(budget, id)?, array(fields.items().map(|item| budget.bulk(item)))?])
}

pub(super) fn entries_reply<'a>(
    budget: &Budget,
    entries: impl Iterator<Item = (EntryId, FieldsRef<'a>)>,
) -> Result<Reply> {
    array(entries.map(|(id, fields)| entry_reply(budget, id, fields)))
}

/// Consumes a subcommand, and returns its name in lower case.
pub(super) fn subcommand(args: &mut Args<'_>, all: &[Subcommand]) -> Result<&'static str> {
    let found = all.iter().find(|(name, ..)| args.option(name));
    found.map(|(name, ..)| *name).ok_or_else(|| args.unknown_subcommand())
}

/// The error for invalid options of a subcommand.
pub(super) fn subcommand_syntax(args: &Args<'_>) -> CommandError {
    let subcommand = shown(&args.all[1]);
    let command = args.name().to_uppercase();
    CommandError::error(format!(
        "unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} HELP."
    ))
}

/// The reply to the subcommand `HELP`.
pub(super) fn help(args: &Args<'_>, subcommands: &[&'static str]) -> Reply {
    let command = args.name().to_uppercase();
    let title = format!("{command} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:");
    let lines = subcommands.iter().chain(&["HELP"]).map(|line| Reply::Status((*line).into()));
    Reply::Array([Reply::Status(title.into())].into_iter().chain(lines).collect())
}
