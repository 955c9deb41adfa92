//! `XCLAIM` and `XAUTOCLAIM`: a consumer takes over pending entries that have been idle.
//! `XNACK` releases entries, so that they can be claimed at once.

use std::collections::{BTreeMap, BTreeSet};

use super::common::{
    GroupRef, array, charge_owner, entry_reply, id, id_reply, interval_start, shown, unsigned,
    valued,
};
use crate::collections::Stream;
use crate::collections::stream::{
    Activity, ConsumerGroup, Delivery, EntryId, GroupMutation, Position, ReleasedEntry,
};
use crate::commands::common::at_least;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;
use crate::{Keyspace, TimestampMs};

/// The default `COUNT` of `XAUTOCLAIM`.
const COUNT_DEFAULT: usize = 100;
/// The greatest `COUNT` that Redis accepts.
const COUNT_MAX: usize = isize::MAX as usize / 16;
/// `XAUTOCLAIM` examines at most this many pending entries for each that it may claim.
const ATTEMPTS_PER_CLAIM: usize = 10;

/// `XCLAIM key group consumer min-idle-ms id... [IDLE ms] [TIME ms] [RETRYCOUNT count] [FORCE]
/// [JUSTID] [LASTID id]`
pub(super) fn xclaim(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = GroupRef::parse(args)?;
    let (stream, group) = target.get(db)?;
    let mut claim = ClaimOptions::parse(args, db.now(), "XCLAIM")?;

    // The options begin at the first argument that is not an id.
    let mut ids = Vec::new();
    while let Some(id) = args.rest().first().and_then(|arg| EntryId::parse(arg, 0)) {
        db.budget.step(args.bytes()?.len())?;
        ids.push(id);
    }

    let mut is_forced = false;
    let mut last_delivered = EntryId::MIN;
    while !args.is_empty() {
        db.budget.step(0)?;
        let integer = |args: &mut Args<'_>, option: &str| {
            let invalid =
                |_| CommandError::error(format!("Invalid {option} option argument for XCLAIM"));
            args.integer().map(|number| u64::try_from(number).ok()).map_err(invalid)
        };

        // A time before the epoch or in the future means now.
        let now = db.now();
        if args.option("force") {
            is_forced = true;
        } else if args.option("justid") {
            claim.is_just_id = true;
        } else if valued(args, "idle") {
            claim.time =
                integer(args, "IDLE")?.and_then(|idle| now.checked_sub(idle)).unwrap_or(now);
        } else if valued(args, "time") {
            claim.time = integer(args, "TIME")?.map_or(now, |time| time.min(now));
        } else if valued(args, "retrycount") {
            claim.delivery_count = integer(args, "RETRYCOUNT")?;
        } else if valued(args, "lastid") {
            last_delivered = id(args.bytes()?)?;
        } else {
            let option = shown(args.bytes()?);
            return Err(CommandError::error(format!("Unrecognized XCLAIM option '{option}'")));
        }
    }

    for id in ids {
        claim.attempt(db, stream, group, id, is_forced)?;
    }

    let position = group.position();
    if last_delivered > position.last_delivered {
        let position = Position { last_delivered, ..position };
        target.mutate(db, GroupMutation::SetPosition(position), None)?;
    }
    claim.commit(db, &target)
}

/// `XAUTOCLAIM key group consumer min-idle-ms start [COUNT count] [JUSTID]`
pub(super) fn xautoclaim(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = GroupRef::parse(args)?;
    let mut claim = ClaimOptions::parse(args, db.now(), "XAUTOCLAIM")?;
    let start = interval_start(args.bytes()?)?;

    let mut count = COUNT_DEFAULT;
    while !args.is_empty() {
        db.budget.step(0)?;
        if valued(args, "count") {
            let given = args.integer().ok().and_then(|count| count.try_into().ok());
            let given = given.filter(|count| (1..=COUNT_MAX).contains(count));
            count = given.ok_or_else(|| CommandError::error("COUNT must be > 0"))?;
        } else if args.option("justid") {
            claim.is_just_id = true;
        } else {
            return Err(CommandError::syntax());
        }
    }

    let (stream, group) = target.get(db)?;
    let mut cursor = EntryId::MIN;
    for (attempts, (id, _)) in group.pending(start..=EntryId::MAX).enumerate() {
        if attempts == count * ATTEMPTS_PER_CLAIM
            || claim.claimed.len() + claim.deleted.len() == count
        {
            cursor = id;
            break;
        }
        claim.attempt(db, stream, group, id, false)?;
    }

    let deleted = array(claim.deleted.iter().map(|id| id_reply(&db.budget, *id)))?;
    Ok(Reply::Array(vec![id_reply(&db.budget, cursor)?, claim.commit(db, &target)?, deleted]))
}

/// `XNACK key group SILENT | FAIL | FATAL IDS count id... [RETRYCOUNT count] [FORCE]`
pub(super) fn xnack(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = GroupRef::parse(args)?;
    let (stream, group) = target.get(db)?;
    let recount: fn(u64) -> u64 = match args.one_of(["silent", "fail", "fatal"]) {
        Some("silent") => |count| count.saturating_sub(1),
        Some("fail") => |count| count,
        Some("fatal") => |_| Delivery::COUNT_MAX,
        _ => return Err(CommandError::error("mode must be SILENT, FAIL, or FATAL")),
    };

    let mut ids = None;
    let mut retry_count = None;
    let mut is_forced = false;
    while !args.is_empty() {
        db.budget.step(0)?;
        if valued(args, "ids") {
            let invalid = "numids must be a positive integer";
            let count = at_least(args, 1, invalid)?;
            i32::try_from(count).map_err(|_| CommandError::error(invalid))?;
            let too_few = |_| CommandError::error("number of IDs doesn't match numids");
            ids = Some(args.take(count).map_err(too_few)?);
        } else if valued(args, "retrycount") {
            let negative = |_| CommandError::error("Invalid RETRYCOUNT value, must be >= 0");
            retry_count = Some(u64::try_from(args.integer()?).map_err(negative)?);
        } else if args.option("force") {
            is_forced = true;
        } else {
            let option = shown(args.bytes()?);
            return Err(CommandError::error(format!("Unrecognized XNACK option '{option}'")));
        }
    }
    let ids = ids.ok_or_else(|| CommandError::error("syntax error, expected IDS keyword"))?;

    let first_order = group.next_release_order();
    let mut released = BTreeMap::<EntryId, ReleasedEntry>::new();
    let mut total = 0;
    for arg in ids {
        let id = id(arg)?;
        charge_owner(&db.budget, group, id)?;
        // An id can be repeated.
        let repeated = released.get(&id).map(|entry| entry.count);
        let count = match repeated.or(group.pending_entry(id).map(|entry| entry.delivery.count)) {
            Some(count) => count,
            None if is_forced && stream.get(id).is_some() => 0,
            None => continue,
        };
        let count = retry_count.unwrap_or(recount(count));
        released.insert(id, ReleasedEntry { id, order: first_order.saturating_add(total), count });
        total += 1;
    }

    if total > 0 {
        target.mutate(db, GroupMutation::Release(released.into_values().collect()), None)?;
    }
    Ok(Reply::count(total))
}

/// The options of a claim, and what it has found so far.
#[derive(Default)]
struct ClaimOptions<'a> {
    consumer: &'a [u8],
    min_idle_ms: u64,
    /// The new delivery time.
    time: TimestampMs,
    /// The new delivery count, if it is given.
    delivery_count: Option<u64>,
    is_just_id: bool,
    claimed: BTreeMap<EntryId, Delivery>,
    /// Pending entries that the stream no longer has.
    deleted: BTreeSet<EntryId>,
    replies: Vec<Reply>,
}

impl<'a> ClaimOptions<'a> {
    /// Consumes the consumer and the least idle time.
    fn parse(args: &mut Args<'a>, time: TimestampMs, command: &str) -> Result<Self> {
        let invalid =
            |_| CommandError::error(format!("Invalid min-idle-time argument for {command}"));
        let consumer = args.bytes()?;
        let min_idle_ms = unsigned(args).map_err(invalid)?;
        Ok(Self { consumer, min_idle_ms, time, ..Self::default() })
    }

    /// Claims an entry if it has been idle for long enough. If `is_forced`, it need not be pending.
    fn attempt(
        &mut self,
        db: &Keyspace<'_>,
        stream: &Stream,
        group: &ConsumerGroup,
        id: EntryId,
        is_forced: bool,
    ) -> Result<()> {
        db.budget.step(self.consumer.len())?;
        charge_owner(&db.budget, group, id)?;
        let pending = group.pending_entry(id).map(|entry| entry.delivery);
        let Some(fields) = stream.get(id) else {
            self.deleted.extend(pending.map(|_| id));
            return Ok(());
        };

        // An id can be repeated.
        let is_released = !self.claimed.contains_key(&id)
            && group.pending_entry(id).is_some_and(|entry| entry.consumer().is_none());
        let count = match self.claimed.get(&id).copied().or(pending) {
            Some(last) if is_released || last.idle(db.now()) >= self.min_idle_ms => last.count,
            None if is_forced => 1,
            _ => return Ok(()),
        };

        // `JUSTID` doesn't count as a delivery.
        let count = count.saturating_add((!self.is_just_id).into()).min(Delivery::COUNT_MAX);
        let count = self.delivery_count.unwrap_or(count);
        self.claimed.insert(id, Delivery { time: self.time, count });

        let budget = &db.budget;
        let reply =
            if self.is_just_id { id_reply(budget, id) } else { entry_reply(budget, id, fields) };
        self.replies.push(reply?);
        Ok(())
    }

    /// Records the effects. Returns the claimed entries.
    fn commit(self, db: &mut Keyspace<'_>, target: &GroupRef<'_>) -> Result<Reply> {
        if !self.deleted.is_empty() {
            let deleted = self.deleted.into_iter().collect();
            target.mutate(db, GroupMutation::Acknowledge(deleted), None)?;
        }

        let before = target.join(db, self.consumer)?;
        let claimed: Vec<_> = self.claimed.into_iter().collect();
        let active_time = if claimed.is_empty() { before.active_time } else { Some(db.now()) };
        let activity = Activity { seen_time: db.now(), active_time };
        if !claimed.is_empty() || before.is_outdated(db.now()) {
            let consumer = self.consumer.into();
            target.mutate(db, GroupMutation::SetConsumer { consumer, activity, claimed }, None)?;
        }
        Ok(Reply::Array(self.replies))
    }
}
