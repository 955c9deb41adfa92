//! When keys expire.

use crate::command::{Command, Keys};
use crate::encoding::number;
use crate::event::KeyEvent;
use crate::item::Expiry;
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;
use crate::{Keyspace, TimestampMs};

pub(super) const COMMANDS: &[Command] = &[
    Command::write("expire", -3, Keys::FIRST, |db, args| expire(db, args, TimeUnit::Ex)),
    Command::write("expireat", -3, Keys::FIRST, |db, args| expire(db, args, TimeUnit::Exat)),
    Command::read("expiretime", 2, Keys::FIRST, |db, args| ttl(db, args, TimeUnit::Exat)),
    Command::write("persist", 2, Keys::FIRST, |db, args| {
        persist(db, &args.key()?).map(Reply::count)
    }),
    Command::write("pexpire", -3, Keys::FIRST, |db, args| expire(db, args, TimeUnit::Px)),
    Command::write("pexpireat", -3, Keys::FIRST, |db, args| expire(db, args, TimeUnit::Pxat)),
    Command::read("pexpiretime", 2, Keys::FIRST, |db, args| ttl(db, args, TimeUnit::Pxat)),
    Command::read("pttl", 2, Keys::FIRST, |db, args| ttl(db, args, TimeUnit::Px)),
    Command::read("ttl", 2, Keys::FIRST, |db, args| ttl(db, args, TimeUnit::Ex)),
];

/// Seconds or milliseconds, from now or from the Unix epoch. The names are the options of `SET`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TimeUnit {
    Ex,
    Px,
    Exat,
    Pxat,
}

impl TimeUnit {
    /// Consumes the next argument if it names a unit.
    pub(super) fn parse(args: &mut Args<'_>) -> Option<Self> {
        let units =
            [("ex", Self::Ex), ("px", Self::Px), ("exat", Self::Exat), ("pxat", Self::Pxat)];
        args.choice(units)
    }

    /// The timestamp for an argument that must be positive.
    pub(super) fn positive(
        self,
        db: &Keyspace<'_>,
        args: &Args<'_>,
        time: &[u8],
    ) -> Result<TimestampMs> {
        let time = number::integer(time).ok_or_else(CommandError::not_an_integer)?;
        self.timestamp(db, time).filter(|_| time > 0).ok_or_else(|| Self::invalid(args))
    }

    /// `None` if the timestamp needs more than 63 bits. A time before the epoch becomes 0.
    pub(super) fn timestamp(self, db: &Keyspace<'_>, time: i64) -> Option<TimestampMs> {
        let time_ms = time.checked_mul(self.millis().into())?;
        Some(match self {
            Self::Ex | Self::Px => time_ms.checked_add_unsigned(db.now())?.try_into().unwrap_or(0),
            Self::Exat | Self::Pxat => db.context.dates.deadline(time_ms.try_into().unwrap_or(0)),
        })
    }

    /// The time until a deadline, or its date, in milliseconds.
    pub(super) fn show_ms(self, db: &Keyspace<'_>, at: TimestampMs) -> u64 {
        match self {
            Self::Ex | Self::Px => at.saturating_sub(db.now()),
            Self::Exat | Self::Pxat => db.context.dates.date(at),
        }
    }

    pub(super) fn millis(self) -> u32 {
        if matches!(self, Self::Ex | Self::Exat) { 1000 } else { 1 }
    }

    /// The error for a time that is out of range.
    pub(super) fn invalid(args: &Args<'_>) -> CommandError {
        CommandError::error(format!("invalid expire time in '{}' command", args.name()))
    }
}

/// Sets when an existing key expires. A time in the past deletes it.
pub(super) fn expire_at(db: &mut Keyspace<'_>, key: &Key, at: TimestampMs) -> Result<()> {
    if db.has_passed(at) {
        return db.delete(key, KeyEvent::Del).map(drop);
    }
    db.set_expiry(key, Some(at).into(), KeyEvent::Expire).map(drop)
}

/// Removes the expiry of a key. Returns whether it had one.
pub(super) fn persist(db: &mut Keyspace<'_>, key: &Key) -> Result<bool> {
    let expires = db.item(key)?.is_some_and(|item| item.expires != Expiry::NEVER);
    if expires {
        db.set_expiry(key, Expiry::NEVER, KeyEvent::Persist)?;
    }
    Ok(expires)
}

/// `EXPIRE key time [NX | XX] [GT | LT]`
fn expire(db: &mut Keyspace<'_>, args: &mut Args<'_>, unit: TimeUnit) -> Result<Reply> {
    let key = args.key()?;
    let time = args.bytes()?;
    let [nx, xx, gt, lt] = args.flags(["nx", "xx", "gt", "lt"]);
    if let Some(option) = args.rest().first() {
        let shown = String::from_utf8_lossy(&option[..option.len().min(128)]);
        return Err(CommandError::error(format!("Unsupported option {shown}")));
    }
    if nx && (xx || gt || lt) || gt && lt {
        let options = if nx { "NX and XX, GT or LT" } else { "GT and LT" };
        return Err(CommandError::error(format!(
            "{options} options at the same time are not compatible"
        )));
    }

    let time = number::integer(time).ok_or_else(CommandError::not_an_integer)?;
    let at = unit.timestamp(db, time).ok_or_else(|| TimeUnit::invalid(args))?;

    let is_allowed = db.item(&key)?.is_some_and(|item| match item.expires.at() {
        Some(old) => !(nx || gt && at <= old || lt && at >= old),
        // For `GT` and `LT`, a key without an expiry has an infinite one.
        None => !(xx || gt),
    });
    if is_allowed {
        expire_at(db, &key, at)?;
    }
    Ok(Reply::count(is_allowed))
}

/// `TTL`, `PTTL`, `EXPIRETIME` and `PEXPIRETIME`: `key`
fn ttl(db: &Keyspace<'_>, args: &mut Args<'_>, unit: TimeUnit) -> Result<Reply> {
    let Some(item) = db.item(&args.key()?)? else { return Ok(Reply::Integer(-2)) };
    let Some(at) = item.expires.at() else { return Ok(Reply::Integer(-1)) };

    // Rounds to the nearest unit.
    let millis = u64::from(unit.millis());
    Ok(Reply::count(unit.show_ms(db, at).saturating_add(millis / 2) / millis))
}
