//! What a user sees of subscriptions and messages. A subscription to keyspace events gets only
//! those of the keys that its user may read: see [`channels`](sagedb_users::channels).

use keyspace::redis::error::CommandError;
use keyspace::redis::glob;
use sagedb_users::channels::{check_channel, check_message};
use sagedb_users::{Right, User};

use crate::resp::pubsub::inbox::LocalMessage;
use crate::resp::pubsub::{ChannelKind, EVENTS};

/// Whether the user may have a subscription.
pub(in crate::resp) fn may_subscribe(user: &User, kind: ChannelKind, name: &[u8]) -> bool {
    if kind == ChannelKind::Pattern { user.has_pattern(name) } else { user.has_channel(name) }
}

/// Whether the user may see the subscribers of a channel or pattern. The channels of keyspace
/// events can contain the names of keys, so they need the right to read all keys.
pub(in crate::resp) fn is_visible(user: Option<&User>, kind: ChannelKind, name: &[u8]) -> bool {
    let Some(user) = user else { return true };
    may_subscribe(user, kind, name) && (!name.starts_with(EVENTS) || user.reads_all_keys())
}

pub(super) fn may_receive(user: Option<&User>, delivery: &LocalMessage) -> bool {
    let Some(user) = user else { return true };
    match &delivery.key {
        Some(key) => user.check_key(&[], Right::Read, key).is_ok(),
        None => check_message(user, Right::Read, &delivery.message).is_ok(),
    }
}

/// Fails if the name of a subscription is too long.
pub(in crate::resp) fn check_length(kind: ChannelKind, name: &[u8]) -> Result<(), CommandError> {
    if kind == ChannelKind::Pattern { glob::check(name) } else { check_channel(name) }
}
