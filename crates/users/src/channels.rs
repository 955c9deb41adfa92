//! The channels on which the server publishes. The Sentinel and invalidation channels are
//! [reserved](is_reserved) for it. As in Redis, clients may publish keyspace events. But each is
//! about one key, and needs a right on it besides that on its channel:
//!
//! | channel | key |
//! |---|---|
//! | `__keyspace@0__:shop:1` | `shop:1` in database 0 |
//! | `__keyevent@0__:set` | the key in the message |
//! | any other that begins with `__key` | all keys, because a pattern could take it for an event |
//!
//! So a user can forge only the events of keys that they may write anyway.

use keyspace::effect::Message;
use keyspace::redis::error::CommandError;
use keyspace::redis::names;
use sagedb_base::limits::KEY_BYTES_MAX;
use sagedb_types::kv::scan::Span;

use crate::commands::Right;
use crate::user::User;

/// The channels of keyspace events begin with this.
pub const EVENTS: &[u8] = b"__key";
/// The longest channel, in bytes: that of the events of the longest key.
pub const CHANNEL_BYTES_MAX: usize = "__keyspace@15__:".len() + KEY_BYTES_MAX;

/// The channel of invalidations in RESP2.
pub const INVALIDATIONS: &str = "__redis__:invalidate";
/// The channel on which Sentinels find each other.
pub const SENTINEL_HELLO: &str = "__sentinel__:hello";

/// The Sentinel events, without their sign. Clients also act on those that we never publish.
const SENTINEL_EVENTS: &str = "config-update-from convert-to-slave dup-sentinel elected-leader \
    fix-slave-config monitor new-epoch odown promoted-slave reboot replica-reconf-done \
    reset-master role-change script-child script-error script-timeout sdown selected-slave \
    sentinel sentinel-address-switch sentinel-address-update sentinel-invalid-addr set slave \
    slave-reconf-done slave-reconf-inprog slave-reconf-sent slave-reconf-sent-be \
    slave-reconf-sent-timeout switch-master tilt try-failover vote-for-leader";

/// What a channel of events says about keys.
enum Subject<'a> {
    /// A database, and the name of a key.
    Name(u8, &'a [u8]),
    /// Each message names a key of this database.
    Payload(u8),
    /// Any key.
    Unknown,
}

impl<'a> Subject<'a> {
    fn of(channel: &'a [u8]) -> Self {
        let event = |start: &[u8]| {
            let rest = channel.strip_prefix(start)?;
            let (number, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'_')?);
            Some((names::database(number).ok()?, rest.strip_prefix(b"__:")?))
        };

        if let Some((database, name)) = event(b"__keyspace@") {
            Self::Name(database, name)
        } else if let Some((database, _)) = event(b"__keyevent@") {
            Self::Payload(database)
        } else {
            Self::Unknown
        }
    }
}

/// Whether only the server may publish on a channel.
pub fn is_reserved(channel: &[u8]) -> bool {
    match channel {
        // The sign alone says nothing: applications name channels after phone numbers.
        [b'+' | b'-', event @ ..] if event.first().is_some_and(u8::is_ascii_lowercase) => {
            event.starts_with(b"failover-")
                || SENTINEL_EVENTS.split(' ').any(|known| known.as_bytes() == event)
        }
        // Lettuce expects these without a sign.
        b"failover-end" | b"failover-end-for-timeout" | b"fix-slave-config" => true,
        _ => channel == INVALIDATIONS.as_bytes() || channel == SENTINEL_HELLO.as_bytes(),
    }
}

/// The error for a client's message on a reserved channel.
pub fn reserved_error() -> CommandError {
    CommandError::Refused("NOPERM only the server may publish on this channel".into())
}

/// Fails if the channel is too long or reserved, or if the user would forge an event.
pub fn check_publish(user: Option<&User>, message: &Message) -> Result<(), CommandError> {
    check_channel(&message.channel)?;
    if is_reserved(&message.channel) {
        return Err(reserved_error());
    }
    user.map_or(Ok(()), |user| check_message(user, Right::Write, message))
}

/// Fails if the user lacks a right on the key that a message is about.
pub fn check_message(user: &User, right: Right, message: &Message) -> Result<(), CommandError> {
    if !message.channel.starts_with(EVENTS) {
        return Ok(());
    }

    let key = match Subject::of(&message.channel) {
        Subject::Name(database, name) => names::key(database, name).ok(),
        Subject::Payload(database) if message.data.len() <= KEY_BYTES_MAX => {
            names::key(database, &message.data).ok()
        }
        Subject::Payload(_) | Subject::Unknown => None,
    };
    Ok(match key {
        Some(key) => user.check_key(&[], right, &key),
        None => user.check_span(&[], right, &Span::default()),
    }?)
}

/// Fails if the name of a channel is too long.
pub fn check_channel(name: &[u8]) -> Result<(), CommandError> {
    let most = if name.starts_with(EVENTS) { CHANNEL_BYTES_MAX } else { KEY_BYTES_MAX };
    if name.len() > most {
        return Err(CommandError::error(format!("a channel can have at most {most} bytes")));
    }
    Ok(())
}
