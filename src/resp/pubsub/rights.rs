//! Access control for subscriptions and messages. [`channels`](crate::users::channels) says which
//! key a message is about.
//!
//! A subscription needs the right on all keys that it could be about. The exception is one to
//! keyspace events that names no keys, such as `__keyevent@0__:expired`: it gets the events of the
//! keys that its user may read.

use crate::resp::pubsub::inbox::LocalMessage;
use crate::resp::pubsub::{ChannelKind, EVENTS, INVALIDATIONS, SWITCH_MASTER};
use crate::types::kv::scan::Span;
use crate::users::channels::{Subject, check_channel, check_message};
use crate::users::{Right, User};
use keyspace::redis::error::CommandError;
use keyspace::redis::{glob, names};

/// Fails if the name is too long, or if the user may not subscribe to it.
pub(in crate::resp) fn check_subscribe(
    user: Option<&User>,
    kind: ChannelKind,
    name: &[u8],
) -> Result<(), CommandError> {
    check_length(kind, name)?;
    let prefix = if kind == ChannelKind::Pattern { &glob::literal_prefix(name) } else { name };
    let names_no_keys = match Subject::of(prefix) {
        Subject::Payload(_) => true,
        Subject::Name(_, []) | Subject::Unknown => {
            kind == ChannelKind::Pattern && prefix.starts_with(EVENTS)
        }
        Subject::Name(..) => false,
    };
    let is_public = kind == ChannelKind::Channel
        && [SWITCH_MASTER, INVALIDATIONS].iter().any(|it| it.as_bytes() == name);
    if names_no_keys || is_public { Ok(()) } else { check_visible(user, kind, name) }
}

/// Fails if the user may not see the subscribers of a channel or pattern.
pub(in crate::resp) fn check_visible(
    user: Option<&User>,
    kind: ChannelKind,
    name: &[u8],
) -> Result<(), CommandError> {
    let Some(user) = user else { return Ok(()) };
    let prefix = if kind == ChannelKind::Pattern { &glob::literal_prefix(name) } else { name };
    let spans = match Subject::of(prefix) {
        Subject::Name(database, name) if kind == ChannelKind::Pattern => {
            names::spans(database, name)
        }
        Subject::Name(database, name) => {
            return Ok(user.check_key(Right::Read, &names::key(database, name)?)?);
        }
        Subject::Payload(_) | Subject::Unknown => vec![Span::default()],
    };
    Ok(spans.iter().try_for_each(|span| user.check_span(Right::Read, span))?)
}

pub(super) fn may_receive(user: Option<&User>, delivery: &LocalMessage) -> bool {
    user.filter(|_| !delivery.is_public).is_none_or(|user| match &delivery.key {
        Some(key) => user.check_key(Right::Read, key).is_ok(),
        None => check_message(user, Right::Read, &delivery.message).is_ok(),
    })
}

fn check_length(kind: ChannelKind, name: &[u8]) -> Result<(), CommandError> {
    if kind == ChannelKind::Pattern { glob::check(name) } else { check_channel(name) }
}
