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
//!
//! **Counting is separate from delivery.** A main port keeps a [`summary`] of its subscriptions,
//! and has [`copies`] of those of other nodes. They decide only which number `PUBLISH` returns.

mod copies;
mod inbox;
mod index;
mod own_writes;
mod relay;
mod rights;
mod subscriber;
mod summary;
#[cfg(test)]
mod tests;
mod tracking;

use std::sync::Arc;

use bytes::Bytes;
use keyspace::effect::Message;
use keyspace::redis::error::CommandError;
use keyspace::redis::glob::{Pattern, Steps};
use parking_lot::Mutex;
use sagedb_protocol::peer::clients::{ClientsReply, SubscriptionQuery};
use sagedb_users::channels::EVENTS;
use tokio::task::coop::consume_budget;

use crate::resp::pace::pace;
use crate::resp::pubsub::index::SubscriptionIndex;
use crate::resp::pubsub::relay::Relay;

pub(super) use sagedb_protocol::peer::clients::ChannelKind;

pub(super) use self::copies::{HEARTBEAT_INTERVAL, SummaryCopies};
pub(super) use self::own_writes::OwnWrites;
pub(super) use self::relay::RelaySource;
pub(super) use self::rights::{check_length, is_visible, may_subscribe};
pub(super) use self::subscriber::Subscriber;
pub(super) use self::summary::{SharedSummary, Summary};
use self::tracking::Tracking;
pub(super) use self::tracking::{Invalidations, PendingInvalidations, TrackedWrite, Tracker};

/// The subscriptions of a port of this node, or of another node's main port.
pub(super) trait Subscriptions: Send + Sync {
    /// How many subscriptions a message reaches now. The work is bounded.
    fn receivers(&self, message: &Message) -> usize;

    /// The channels or patterns with subscribers.
    fn names(&self, kind: ChannelKind) -> Vec<Bytes>;

    /// The number of clients that have subscribed to a channel.
    fn subscribers(&self, kind: ChannelKind, channel: &Bytes) -> usize;
}

/// The subscribers of a port.
#[derive(Debug, Default)]
pub(super) struct Broker {
    index: Mutex<SubscriptionIndex>,
    /// Only the main port of a node has one.
    summary: Option<SharedSummary>,
    /// For a cluster port, the URL of its replica. It reports only the events of that group.
    replica: Option<Arc<str>>,
    /// A Sentinel port has no relays: its subscribers get only the node's own messages.
    is_sentinel: bool,
    /// The main port and the cluster ports share this.
    memory: Arc<inbox::InboxMemory>,
    /// One for each [`RelaySource`].
    relays: [Relay; 2],
    /// `notify-keyspace-events`. If it was never set, subscriptions that begin with `__key` get all
    /// events, and others get none.
    events: Mutex<Option<String>>,
    pub(super) tracking: Tracking,
}

impl Broker {
    pub(super) fn for_main_port(summary: Option<SharedSummary>, max_memory: Option<u64>) -> Self {
        let memory = Arc::new(inbox::InboxMemory::within(max_memory));
        Self { summary, memory, tracking: Tracking::within(max_memory), ..Self::default() }
    }

    /// The broker of a cluster port of the same node.
    pub(super) fn for_cluster_port(&self, replica: &Arc<str>) -> Self {
        let memory = Arc::clone(&self.memory);
        let tracking = Tracking::within(self.tracking.max_memory);
        Self { replica: Some(Arc::clone(replica)), memory, tracking, ..Self::default() }
    }

    /// The broker of the Sentinel port of the same node.
    pub(super) fn for_sentinel_port(max_memory: Option<u64>) -> Self {
        // Any user may subscribe here, and must not use up the memory of the other ports.
        let memory = Arc::new(inbox::InboxMemory::within(max_memory));
        Self { is_sentinel: true, memory, ..Self::default() }
    }

    fn change_summary(&self, change: impl FnOnce(&mut Summary)) {
        if let Some(summary) = &self.summary {
            summary.send_modify(change);
        }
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
            inbox.push(&self.memory, sequence, &delivery);
        }
    }
}

impl Subscriptions for Broker {
    fn receivers(&self, message: &Message) -> usize {
        let (count, patterns) = self.index.lock().candidates(message);
        count + count_matching(&patterns, &message.channel)
    }

    fn names(&self, kind: ChannelKind) -> Vec<Bytes> {
        self.index.lock().names(kind)
    }

    fn subscribers(&self, kind: ChannelKind, channel: &Bytes) -> usize {
        self.index.lock().subscribers(kind, channel)
    }
}

/// Answers a query of `PUBSUB` for one port, whatever the user's rights.
pub(super) async fn inspect(
    port: &dyn Subscriptions,
    query: &SubscriptionQuery,
) -> Result<ClientsReply, CommandError> {
    match query {
        SubscriptionQuery::Names(kind, pattern) => {
            let mut steps = Steps::default();
            let pattern = Pattern::new(pattern, &mut steps)?;
            let mut names = Vec::new();
            for name in port.names(*kind) {
                if pattern.matches(&name, &mut steps) {
                    names.push(name);
                }
                pace(&mut steps).await;
            }
            Ok(ClientsReply::Listed(names))
        }
        SubscriptionQuery::Counts(kind, channels) => {
            let mut counts = Vec::new();
            for channel in channels {
                counts.push(port.subscribers(*kind, channel));
                consume_budget().await;
            }
            Ok(ClientsReply::Counts(counts))
        }
    }
}

/// Adds up the subscribers of the patterns that match a channel.
fn count_matching(patterns: &[(Arc<Pattern>, usize)], channel: &[u8]) -> usize {
    let mut steps = Steps::default();
    let matching = patterns.iter().filter(|(pattern, _)| pattern.matches(channel, &mut steps));
    matching.map(|(_, subscribers)| subscribers).sum()
}
