//! Who may publish, subscribe and receive. Each message is about one key, and needs a right on it:
//!
//! | channel | key |
//! |---|---|
//! | `__keyspace@0__:shop:1` | `shop:1` in database 0 |
//! | `__keyevent@0__:set` | the key in the message |
//! | any other that begins with `__key` | all keys, because a pattern could take it for an event |
//! | `news` | `news` in database 0 |
//!
//! So a user can forge only the events of keys that they may write anyway. A subscription needs the
//! right on all keys that it could be about. The exception is one to keyspace events that names no
//! keys, such as `__keyevent@0__:expired`: it gets the events of the keys that its user may read.

use crate::resp::fault::Fault;
use crate::resp::pubsub::inbox::Delivery;
use crate::resp::pubsub::{EVENTS, Kind};
use crate::resp::{glob, names};
use crate::types::limits::KEY_BYTES_MAX;
use crate::types::scan::Span;
use crate::types::write::Message;
use crate::users::{Right, User};

/// The longest channel, in bytes: that of the events of the longest key.
pub(super) const CHANNEL_BYTES_MAX: usize = "__keyspace@15__:".len() + KEY_BYTES_MAX;

/// What a channel, or the literal prefix of a pattern, says about keys.
enum Subject<'a> {
    /// A database, and the name of a key or its beginning.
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
        if !channel.starts_with(EVENTS) {
            Self::Name(0, channel)
        } else if let Some((database, name)) = event(b"__keyspace@") {
            Self::Name(database, name)
        } else if let Some((database, _)) = event(b"__keyevent@") {
            Self::Payload(database)
        } else {
            Self::Unknown
        }
    }
}

/// Fails if the channel is too long, or if the user may not publish the message.
pub(in crate::resp) fn check_publish(user: Option<&User>, message: &Message) -> Result<(), Fault> {
    check_length(Kind::Channel, &message.channel)?;
    user.map_or(Ok(()), |user| check_message(user, Right::Write, message))
}

/// Fails if the name is too long, or if the user may not subscribe to it.
pub(in crate::resp) fn check_subscribe(
    user: Option<&User>,
    kind: Kind,
    name: &[u8],
) -> Result<(), Fault> {
    check_length(kind, name)?;
    let prefix = if kind == Kind::Pattern { &glob::literal_prefix(name) } else { name };
    let names_no_keys = match Subject::of(prefix) {
        Subject::Payload(_) => true,
        Subject::Name(_, []) | Subject::Unknown => {
            kind == Kind::Pattern && prefix.starts_with(EVENTS)
        }
        Subject::Name(..) => false,
    };
    if names_no_keys { Ok(()) } else { check_visible(user, kind, name) }
}

/// Fails if the user may not know who has subscribed to a name.
pub(in crate::resp) fn check_visible(
    user: Option<&User>,
    kind: Kind,
    name: &[u8],
) -> Result<(), Fault> {
    let Some(user) = user else { return Ok(()) };
    let prefix = if kind == Kind::Pattern { &glob::literal_prefix(name) } else { name };
    let spans = match Subject::of(prefix) {
        Subject::Name(database, name) if kind == Kind::Pattern => names::spans(database, name),
        Subject::Name(database, name) => {
            return Ok(user.check_key(Right::Read, &names::key(database, name)?)?);
        }
        Subject::Payload(_) | Subject::Unknown => vec![Span::default()],
    };
    Ok(spans.iter().try_for_each(|span| user.check_span(Right::Read, span))?)
}

pub(super) fn may_receive(user: Option<&User>, delivery: &Delivery) -> bool {
    user.is_none_or(|user| match &delivery.key {
        Some(key) => user.check_key(Right::Read, key).is_ok(),
        None => check_message(user, Right::Read, &delivery.message).is_ok(),
    })
}

fn check_message(user: &User, right: Right, message: &Message) -> Result<(), Fault> {
    let key = match Subject::of(&message.channel) {
        Subject::Name(database, name) => names::key(database, name).ok(),
        Subject::Payload(database) if message.data.len() <= KEY_BYTES_MAX => {
            names::key(database, &message.data).ok()
        }
        Subject::Payload(_) | Subject::Unknown => None,
    };
    Ok(match key {
        Some(key) => user.check_key(right, &key),
        None => user.check_span(right, &Span::default()),
    }?)
}

fn check_length(kind: Kind, name: &[u8]) -> Result<(), Fault> {
    if kind == Kind::Pattern {
        return glob::check(name);
    }
    let most = if name.starts_with(EVENTS) { CHANNEL_BYTES_MAX } else { KEY_BYTES_MAX };
    if name.len() > most {
        return Err(Fault::error(format!("a channel can have at most {most} bytes")));
    }
    Ok(())
}
