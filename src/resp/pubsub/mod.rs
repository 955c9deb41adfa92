//! Publish/subscribe: messages from any node to the subscribers of this one.
//!
//! ```text
//! PUBLISH ──▶ log of any group ──▶ relay: a feed ───▶ Index ──▶ Inbox ──▶ Subscriber ──▶ client
//!                                  for each port                          patterns, rights
//! ```
//!
//! A message is an effect that changes no key. The group that executes a command logs its messages,
//! so none is lost when a leader fails. Each port with subscribers reads all logs once, for
//! their channels ([`MessageFeed`](crate::watch::MessageFeed)). A watch of all keys without their
//! values gives the keyspace events and the invalidations for [`tracking`], while a client needs
//! them.
//!
//! **Subscriptions change at a position in the log.** The relay lags behind the log. So before a
//! client's subscriptions change, it waits for a [barrier](Broker::barrier): the relay delivers
//! every message that has been acknowledged. Then the client empties its inbox. A new subscription
//! therefore gets no message from before the command, and an old one misses none.
//!
//! **The relay matches no patterns.** It queues a message for each client that has its channel, or
//! a pattern whose literal prefix fits. The client's own task matches the patterns and checks the
//! [`rights`]. So expensive patterns delay only the client that has them.

mod inbox;
mod index;
mod own_writes;
mod relay;
mod rights;
mod subscriber;
#[cfg(test)]
mod tests;
mod tracking;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use bytes::Bytes;
use keyspace::effect::Message;
use keyspace::redis::glob::Steps;
use parking_lot::Mutex;
use sagedb_users::channels::EVENTS;

use crate::resp::pubsub::index::SubscriptionIndex;
use crate::resp::pubsub::relay::Relay;

pub(super) use self::own_writes::OwnWrites;
pub(super) use self::relay::RelaySource;
pub(super) use self::rights::{check_length, is_visible, may_subscribe};
pub(super) use self::subscriber::Subscriber;
use self::tracking::Tracking;
pub(super) use self::tracking::{Invalidations, PendingInvalidations, TrackedWrite, Tracker};

/// The kind of a subscription's name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum ChannelKind {
    Channel,
    Pattern,
    /// A channel of `SSUBSCRIBE`. These have a separate namespace.
    Sharded,
}

impl ChannelKind {
    /// The kind of a message's channel.
    fn of(message: &Message) -> Self {
        if message.is_sharded { Self::Sharded } else { Self::Channel }
    }
}

/// The subscribers of a port.
#[derive(Debug, Default)]
pub(super) struct Broker {
    index: Mutex<SubscriptionIndex>,
    /// For a cluster port, the URL of its replica. It reports only the events of that group.
    replica: Option<Arc<str>>,
    /// A Sentinel port has no relays: its subscribers get only the node's own messages.
    is_sentinel: bool,
    /// The memory of all subscriptions and waiting messages of the node.
    used_bytes: Arc<AtomicUsize>,
    /// One for each [`RelaySource`].
    relays: [Relay; 2],
    /// `notify-keyspace-events`. If it was never set, subscriptions that begin with `__key` get all
    /// events, and others get none.
    events: Mutex<Option<String>>,
    pub(super) tracking: Tracking,
}

impl Broker {
    /// The broker of a cluster port of the same node.
    pub(super) fn for_cluster_port(&self, replica: &Arc<str>) -> Self {
        let used_bytes = Arc::clone(&self.used_bytes);
        Self { replica: Some(Arc::clone(replica)), used_bytes, ..Self::default() }
    }

    /// The broker of the Sentinel port of the same node.
    pub(super) fn for_sentinel_port() -> Self {
        // Any user may subscribe here, and must not use up the memory of the other ports.
        Self { is_sentinel: true, ..Self::default() }
    }

    /// How many subscriptions of this port a message reaches now. The index bounds the work.
    pub(super) fn receivers(&self, message: &Message) -> usize {
        let (count, mut patterns) = self.index.lock().candidates(message);
        patterns.retain(|(pattern, _)| pattern.matches(&message.channel, &mut Steps::default()));
        count + patterns.iter().map(|(_, subscribers)| subscribers).sum::<usize>()
    }

    /// The channels or patterns with subscribers.
    pub(super) fn names(&self, kind: ChannelKind) -> Vec<Bytes> {
        self.index.lock().names(kind)
    }

    /// The number of clients that have subscribed to a channel.
    pub(super) fn subscribers(&self, kind: ChannelKind, channel: &Bytes) -> usize {
        self.index.lock().subscribers(kind, channel)
    }

    /// The numbers of channels and of patterns with subscribers.
    pub(super) fn counts(&self) -> [usize; 2] {
        self.index.lock().counts()
    }

    /// Sends a message to all subscribers of this port, whatever their rights.
    pub(super) fn publish_locally(&self, channel: &'static str, data: Bytes) {
        let message = Message { channel: channel.into(), data, is_sharded: false };
        self.deliver(inbox::LocalMessage::published(message));
    }

    /// Queues a message for the clients that may want it.
    fn deliver(&self, delivery: inbox::LocalMessage) {
        let delivery = Arc::new(delivery);
        let mut index = self.index.lock();
        let sequence = index.next_sequence();
        for inbox in index.inboxes(&delivery) {
            inbox.push(&self.used_bytes, sequence, &delivery);
        }
    }
}
