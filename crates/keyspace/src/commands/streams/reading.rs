//! `XREAD` and `XREADGROUP`. Each makes one attempt; the connection repeats a blocked command.

use std::time::Duration;

use bytes::Bytes;

use super::common::{
    self, GroupRef, charge_owner, entries_reply, entry_reply, id, id_reply, tuple,
};
use crate::Keyspace;
use crate::collections::Stream;
use crate::collections::stream::{Activity, Delivery, EntryId, GroupMutation};
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;

/// Without `COUNT`, a group delivers at most this many entries of a stream. A whole backlog might
/// not fit into a reply, so its consumers could never go on.
const DELIVERED_DEFAULT_MAX: usize = 10_000;
/// If `CLAIM` has to skip this many pending entries that the stream no longer has, it acknowledges
/// them, as `XAUTOCLAIM` would. Otherwise each call would visit all of them again.
const SKIPPED_MAX: usize = 1000;

#[derive(Default)]
struct XreadOptions<'a> {
    timeout: Option<Duration>,
    count: Option<usize>,
    /// The names of the group and of the consumer.
    group: Option<(&'a Bytes, &'a Bytes)>,
    is_no_ack: bool,
    /// `CLAIM`: pending entries that have been idle for this long are delivered first.
    min_idle_ms: Option<u64>,
    keys: &'a [Bytes],
    ids: &'a [Bytes],
}

impl<'a> XreadOptions<'a> {
    fn parse(args: &mut Args<'a>, is_group_read: bool) -> Result<Self> {
        let only_in_group = |option: &str| {
            let text = "option is only supported by XREADGROUP. You called XREAD instead.";
            if is_group_read {
                Ok(())
            } else {
                Err(CommandError::error(format!("The {option} {text}")))
            }
        };

        let mut options = Self::default();
        while !common::valued(args, "streams") {
            if common::valued(args, "block") {
                options.timeout = Some(args.timeout_ms()?);
            } else if args.option("count") {
                options.count = Some(common::count(args)?).filter(|count| *count > 0);
            } else if args.option("group") {
                options.group = Some((args.bytes()?, args.bytes()?));
                only_in_group("GROUP")?;
            } else if common::valued(args, "claim") {
                only_in_group("CLAIM")?;
                options.min_idle_ms = Some(min_idle_ms(args)?);
            } else if args.option("noack") {
                options.is_no_ack = true;
                only_in_group("NOACK")?;
            } else {
                return Err(CommandError::syntax());
            }
        }

        (options.keys, options.ids) = args.rest().split_at(args.rest().len() / 2);
        if options.keys.len() != options.ids.len() {
            let expected = if is_group_read { "ID or '>'" } else { "ID, '+', or '$'" };
            return Err(CommandError::error(format!(
                "Unbalanced '{}' list of streams: for each stream key an {expected} must be \
                 specified.",
                args.name()
            )));
        }
        Ok(options)
    }
}

fn min_idle_ms(args: &mut Args<'_>) -> Result<u64> {
    let invalid = |_| CommandError::error("min-idle-time is not an integer or out of range");
    let negative = |_| CommandError::error("min-idle-time must be a positive integer");
    args.integer().map_err(invalid)?.try_into().map_err(negative)
}

/// The `CLAIM` option of an `XREADGROUP`, in milliseconds. With it, a blocked command can succeed
/// although its keys have not changed.
pub fn claimed_after_ms(args: &[Bytes]) -> Option<u64> {
    XreadOptions::parse(&mut Args::new(args, 0), true).ok()?.min_idle_ms
}

pub(super) fn xread_timeout(args: &mut Args<'_>) -> Result<Option<Duration>> {
    Ok(XreadOptions::parse(args, false)?.timeout)
}

/// Reading a consumer's history never blocks.
pub(super) fn xreadgroup_timeout(args: &mut Args<'_>) -> Result<Option<Duration>> {
    let options = XreadOptions::parse(args, true)?;
    Ok(options.timeout.filter(|_| options.ids.iter().all(|id| id == ">")))
}

/// `XREAD [COUNT count] [BLOCK ms] STREAMS key... id...`
pub(super) fn xread(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let options = XreadOptions::parse(args, false)?;

    let mut found = Vec::new();
    for (name, arg) in options.keys.iter().zip(options.ids) {
        let stream = db.get::<Stream>(&args.key_of(name)?)?;
        let after = match &arg[..] {
            b"$" => continue,
            b"+" => stream.and_then(|stream| stream.top_id().previous()).unwrap_or_default(),
            b">" => {
                return Err(CommandError::error(
                    "The > ID can be specified only when calling XREADGROUP using the GROUP \
                     <group> <consumer> option.",
                ));
            }
            arg => id(arg)?,
        };

        if let Some(stream) = stream.filter(|stream| stream.top_id() > after) {
            let entries = stream.after(after).take(options.count.unwrap_or(usize::MAX));
            found.push((db.budget.bulk(name)?, entries_reply(&db.budget, entries)?));
        }
    }

    Ok(if found.is_empty() { Reply::NilArray } else { Reply::Named(found) })
}

/// `XREADGROUP GROUP group consumer [COUNT count] [BLOCK ms] [CLAIM ms] [NOACK] STREAMS key...
/// id...`
pub(super) fn xreadgroup(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let options = XreadOptions::parse(args, true)?;
    let missing = || CommandError::error("Missing GROUP option for XREADGROUP");
    let (group, consumer) = options.group.ok_or_else(missing)?;

    // All streams and ids are checked before the first stream is read.
    let mut reads = Vec::new();
    for (name, arg) in options.keys.iter().zip(options.ids) {
        let target = GroupRef::new(args, name, group)?;
        if target.find(db)?.is_none() {
            return Err(target.no_key_or_group(" in XREADGROUP with GROUP option"));
        }
        let after = match &arg[..] {
            // As in Redis, the greatest id and `>` are the same.
            b">" => EntryId::MAX,
            [symbol @ (b'$' | b'+')] => return Err(meaningless(char::from(*symbol))),
            arg => id(arg)?,
        };
        db.budget.reserve(name.len())?;
        reads.push((name, target, after));
    }

    let mut found = Vec::new();
    for (name, target, after) in reads {
        let activity = target.join(db, consumer)?;
        let mut read = GroupRead { target, consumer, activity, options: &options };
        let entries = if after == EntryId::MAX {
            read.claim_and_deliver(db)
        } else {
            read.history(db, after)
        }?;
        // The reply to a read of the history names the stream even if there are no entries.
        if after != EntryId::MAX || !entries.is_empty() {
            found.push((db.budget.bulk(name)?, Reply::Array(entries)));
        }
    }

    Ok(if found.is_empty() { Reply::NilArray } else { Reply::Named(found) })
}

fn meaningless(symbol: char) -> CommandError {
    CommandError::error(format!(
        "The {symbol} ID is meaningless in the context of XREADGROUP: you want to read the history \
         of this consumer by specifying a proper ID, or use the > ID to get new messages. The \
         {symbol} ID would just return an empty result set."
    ))
}

/// An existing consumer reads one stream.
struct GroupRead<'a> {
    target: GroupRef<'a>,
    consumer: &'a [u8],
    /// The consumer's times before the read.
    activity: Activity,
    options: &'a XreadOptions<'a>,
}

impl GroupRead<'_> {
    /// Delivers idle pending entries if `CLAIM` asks for them, and then new entries.
    fn claim_and_deliver(&mut self, db: &mut Keyspace<'_>) -> Result<Vec<Reply>> {
        let count = self.options.count.unwrap_or(DELIVERED_DEFAULT_MAX);
        let Some(min_idle_ms) = self.options.min_idle_ms else { return self.deliver(db, count) };

        let (stream, group) = self.target.get(db)?;
        let mut entries = Vec::new();
        let mut claimed = Vec::new();
        let mut skipped = Vec::new();
        for (id, entry) in group.claimable() {
            let idle = entry.delivery.idle(db.now());
            if idle < min_idle_ms || entries.len() == count || skipped.len() == SKIPPED_MAX {
                break;
            }
            db.budget.step(self.consumer.len() + entry.owner_name().len())?;
            if let Some(fields) = stream.get(id) {
                let reply = entry_reply(&db.budget, id, fields)?;
                entries.push(self.with_delivery(db, reply, idle, entry.delivery.count)?);
                claimed.push((id, entry.delivery.repeated(db.now())));
            } else {
                skipped.push(id);
            }
        }

        if skipped.len() == SKIPPED_MAX {
            self.target.mutate(db, GroupMutation::Acknowledge(skipped), None)?;
        }
        if !claimed.is_empty() {
            self.activity = Activity { seen_time: db.now(), active_time: Some(db.now()) };
            self.redeliver(db, claimed)?;
        }

        entries.extend(self.deliver(db, count - entries.len())?);
        Ok(entries)
    }

    /// With `CLAIM`, each entry also has its idle time and the number of its earlier deliveries.
    fn with_delivery(
        &self,
        db: &Keyspace<'_>,
        mut entry: Reply,
        idle_ms: u64,
        count: u64,
    ) -> Result<Reply> {
        if let (Some(_), Reply::Array(items)) = (self.options.min_idle_ms, &mut entry) {
            db.budget.reserve(size_of::<Reply>())?;
            items.extend([idle_ms, count].map(Reply::count));
        }
        Ok(entry)
    }

    /// Delivers at most `count` entries that the group has not read.
    fn deliver(&self, db: &mut Keyspace<'_>, count: usize) -> Result<Vec<Reply>> {
        let (stream, group) = self.target.get(db)?;
        let mut position = group.position();
        let mut entries = Vec::new();
        for (id, fields) in stream.after(position.last_delivered).take(count) {
            db.budget.step(self.consumer.len())?;
            charge_owner(&db.budget, group, id)?;
            entries.push(self.with_delivery(db, entry_reply(&db.budget, id, fields)?, 0, 0)?);
            position = stream.advance(position, id);
        }
        if entries.is_empty() {
            return self.redeliver(db, Vec::new()).map(|()| entries);
        }

        let is_no_ack = self.options.is_no_ack;
        let pending = if is_no_ack { 0 } else { entries.len() };
        let active_time = if is_no_ack { self.activity.active_time } else { Some(db.now()) };
        let consumer = self.consumer.into();
        let activity = Activity { seen_time: db.now(), active_time };
        let mutation = GroupMutation::Deliver { consumer, activity, pending, position };
        self.target.mutate(db, mutation, None)?;
        Ok(entries)
    }

    /// Delivers the consumer's pending entries again. A deleted entry has no fields.
    fn history(&self, db: &mut Keyspace<'_>, after: EntryId) -> Result<Vec<Reply>> {
        let (stream, group) = self.target.get(db)?;
        let budget = &db.budget;

        let mut entries = Vec::new();
        let mut claimed = Vec::new();
        let count = self.options.count.unwrap_or(usize::MAX);
        for (id, entry) in group.pending_of(self.consumer, after.successors()).take(count) {
            budget.step(self.consumer.len())?;
            entries.push(if let Some(fields) = stream.get(id) {
                claimed.push((id, entry.delivery.repeated(db.now())));
                entry_reply(budget, id, fields)?
            } else {
                tuple(budget, [id_reply(budget, id)?, Reply::NilArray])?
            });
        }

        self.redeliver(db, claimed).map(|()| entries)
    }

    /// Records repeated deliveries, and that the consumer was seen.
    fn redeliver(&self, db: &mut Keyspace<'_>, claimed: Vec<(EntryId, Delivery)>) -> Result<()> {
        if claimed.is_empty() && !self.activity.is_outdated(db.now()) {
            return Ok(());
        }

        let activity = Activity { seen_time: db.now(), ..self.activity };
        let consumer = self.consumer.into();
        self.target.mutate(db, GroupMutation::SetConsumer { consumer, activity, claimed }, None)
    }
}
