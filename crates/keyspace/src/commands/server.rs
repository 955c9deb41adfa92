//! Messages, and the commands about the server whose replies are the same for all clients. Many
//! programs send some of those when they start, and abort if one fails.

use std::time::Duration;

use crate::Keyspace;
use crate::command::{Command, Flag, Keys};
use crate::effect::Message;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;

/// What an item takes besides its key and its value, in bytes.
const ITEM_BYTES: usize = 8;
const MICROS_PER_SECOND: u64 = 1_000_000;

pub(super) const COMMANDS: &[Command] = &[
    Command::read("echo", 2, Keys::None, |db, args| db.budget.bulk(args.bytes()?)),
    Command::read("memory", -2, Keys::SECOND, memory).flagged(&[Flag::Describes]),
    Command::write("publish", 3, Keys::None, |db, args| publish(db, args, false)),
    Command::write("spublish", 3, Keys::None, |db, args| publish(db, args, true)),
    Command::read("time", 1, Keys::None, |db, _| {
        let now = db.context.dates.date_us(db.context.now_us);
        let fields = [now / MICROS_PER_SECOND, now % MICROS_PER_SECOND];
        Ok(Reply::Array(fields.map(|field| Reply::bulk(field.to_string())).into()))
    }),
];

/// The last argument of `WAIT` or `WAITAOF`, in milliseconds.
pub fn wait_timeout(args: &mut Args<'_>) -> Result<Option<Duration>> {
    args.take(args.rest().len().saturating_sub(1))?;
    args.timeout_ms().map(Some)
}

/// `MEMORY USAGE key [SAMPLES count]`
fn memory(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    if !args.option("usage") {
        return Err(CommandError::error(
            "only MEMORY USAGE is supported, and outside of transactions STATS and PURGE",
        ));
    }
    if args.is_empty() {
        return Err(CommandError::arity("memory|usage"));
    }

    let key = args.key()?;
    while !args.is_empty() {
        if !args.option("samples") || args.integer()? < 0 {
            return Err(CommandError::syntax());
        }
    }

    let Some(item) = db.item(&key)? else { return Ok(Reply::Nil) };
    let value = item.pack().map_or_else(|| item.value.memory(), |packed| packed.len());
    Ok(Reply::count(ITEM_BYTES + key.as_bytes().len() + value))
}

/// The server replaces the reply with the number of receivers.
fn publish(db: &mut Keyspace<'_>, args: &mut Args<'_>, is_sharded: bool) -> Result<Reply> {
    let channel = args.bytes()?.clone();
    let data = args.bytes()?.clone();
    db.publish(Message { channel, data, is_sharded })?;
    Ok(Reply::Integer(0))
}
