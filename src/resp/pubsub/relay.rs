//! Relays published messages and key changes from the logs to this node's subscribers.
//!
//! A client may publish at any node, so a port learns of messages by reading the logs of the
//! groups. A *relay* is the task that does this for all clients of a port. There is at most one for
//! each [`RelaySource`]:
//!
//! - `Publishers` reads the messages that clients have published.
//! - `Keys` watches all keys. It turns their changes into keyspace events, and into invalidations
//!   for clients that cache keys.
//!
//! [`Broker::follow`] starts a relay when a client first needs it, and the relay ends when no
//! client does. If a relay fails, it disconnects its subscribers, so that none misses a message
//! unawares.
//!
//! # Barriers
//!
//! A relay lags behind the logs. Suppose that A's `PUBLISH` is acknowledged, and then B
//! unsubscribes. B must get the message, although the relay may not have read it yet. So B first
//! waits for a [barrier](Broker::barrier): the relay finds the current end of the logs, delivers
//! everything up to there, and then wakes B. One such *round* serves all clients that asked before
//! it began.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keyspace::effect::Message;
use keyspace::redis::error::CommandError;
use keyspace::redis::{glob, names};
use sagedb_base::runtime::{self, next_tick};
use sagedb_protocol::settings::KEYSPACE_EVENTS;
use sagedb_protocol::watch::{Change, Event, Filter, Since};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::GroupId;
use sagedb_types::timeouts::distance;
use sagedb_types::timeouts::slow_disks::request_timeout;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::coop::consume_budget;
use tokio::time::timeout;

use crate::backend::Kv;
use crate::coordinator::Coordinator;
use crate::resp::pubsub::inbox::{Inbox, LocalMessage};
use crate::resp::pubsub::index::SubscriptionIndex;
use crate::resp::pubsub::{Broker, ChannelKind, EVENTS};
use crate::watch::{Interest, MessageFeed, Notification, Watch, Watcher};

/// The most clients that share a round of barriers. Others wait for the next one.
const WAITERS_MAX: usize = 4096;

/// After this time without a barrier, the feed of messages ends unless it has subscribers.
const FEED_LINGER: Duration = Duration::from_secs(5);

/// How often a process with trackers checks that it gets all changes, and how long that may take.
const TRACKING_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const TRACKING_TIMEOUT: Duration = Duration::from_millis(1500);

/// Where messages come from.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::resp) enum RelaySource {
    Publishers,
    Keys,
}

impl RelaySource {
    pub(in crate::resp) const ALL: [Self; 2] = [Self::Publishers, Self::Keys];
}

/// What reads a source.
enum RelayReader {
    Messages(MessageFeed),
    Keys(Box<KeyReader>),
}

struct KeyReader {
    watcher: Watcher,
    /// The only group whose changes cause keyspace events. All groups cause invalidations.
    group: Option<GroupId>,
}

/// Watches all keys, from the last acknowledged change on.
async fn watch_keys(kv: &Coordinator, deadline: Deadline) -> Result<Watcher, Error> {
    let filters = vec![Filter::Prefix(String::new())];
    let watch = Watch { filters, interest: Interest::Keys, since: Some(Since::Acknowledged) };
    kv.watch(watch, deadline).await
}

/// A handle to the task that follows a source, while there is one: its queue of requests for
/// barriers. The task starts and ends under this lock.
pub(super) type Relay = Mutex<Option<mpsc::Sender<BarrierWaiter>>>;
/// Notifies a client that its barrier has passed.
type BarrierWaiter = oneshot::Sender<Result<(), Error>>;

/// Why a relay ends.
enum RelayStop {
    /// The relay may have no subscribers left. It checks that again under its lock.
    Unneeded,
    Failed(String),
}

impl Broker {
    /// Follows a source if a subscription needs it. Every message that is published after this
    /// returns reaches its subscribers.
    ///
    /// # Errors
    /// If a group does not answer by the deadline.
    pub(in crate::resp) async fn follow(
        self: &Arc<Self>,
        kv: &Arc<Coordinator>,
        source: RelaySource,
        deadline: Deadline,
    ) -> Result<(), CommandError> {
        let follow = async {
            let mut relay = self.relays[source as usize].lock().await;
            if relay.is_none() && !self.is_sentinel && self.needs(source) {
                let reader = match source {
                    RelaySource::Publishers => {
                        let broker = Arc::clone(self);
                        let sink = Box::new(move |change| broker.deliver_published(change));
                        let channels = self.index.lock().selected();
                        RelayReader::Messages(kv.messages(channels, sink, deadline).await?)
                    }
                    RelaySource::Keys => {
                        let watcher = watch_keys(kv, deadline).await?;
                        let group = self.own_group(kv)?;
                        RelayReader::Keys(Box::new(KeyReader { watcher, group }))
                    }
                };

                // A node that has just started may not have applied the setting yet.
                if let Some(classes) = kv.settings().given(KEYSPACE_EVENTS) {
                    self.events.lock().get_or_insert(classes);
                }

                let (barriers, queue) = mpsc::channel(WAITERS_MAX);
                *relay = Some(barriers);
                runtime::spawn(Arc::clone(self).relay(Arc::clone(kv), source, reader, queue));
            }
            Ok(())
        };

        Ok(within(kv, deadline, follow).await?)
    }

    /// The group of a cluster port.
    fn own_group(&self, kv: &Coordinator) -> Result<Option<GroupId>, Error> {
        let Some(replica) = &self.replica else { return Ok(None) };
        let not_ready = || Error::unavailable("the replica of this port has not joined its shard");
        Ok(Some(kv.local_shard(replica).ok_or_else(not_ready)?.group))
    }

    /// Waits until every message of a source that was acknowledged before this call is in the
    /// inboxes. It costs a linearizable read in each group of the source, shared by all callers.
    ///
    /// # Errors
    /// If a group does not answer by the deadline.
    pub(in crate::resp) async fn barrier(
        &self,
        kv: &Coordinator,
        source: RelaySource,
        deadline: Deadline,
    ) -> Result<(), CommandError> {
        let barrier = async {
            let (waiter, passed) = oneshot::channel();
            let relay = self.relays[source as usize].lock().await.clone();
            if let Some(barriers) = relay {
                barriers.send(waiter).await.ok();
                // If the relay ends without an answer, the barrier counts as passed, because
                // nothing is left to deliver: the relay had no subscribers, or has disconnected
                // them. The next relay starts at the end of the log.
                return passed.await.unwrap_or(Ok(()));
            }
            Ok(())
        };

        Ok(within(kv, deadline, barrier).await?)
    }

    /// Whether a subscription to any of these names gets messages from a source.
    pub(in crate::resp) fn serves(
        &self,
        source: RelaySource,
        kind: ChannelKind,
        names: &[Bytes],
    ) -> bool {
        match (source, kind) {
            (RelaySource::Publishers, _) => true,
            (RelaySource::Keys, ChannelKind::Sharded) => false,
            (RelaySource::Keys, ChannelKind::Channel) => {
                names.iter().any(|name| name.starts_with(EVENTS))
            }
            (RelaySource::Keys, ChannelKind::Pattern) => {
                let is_of_events = |name: &Bytes| {
                    // Each byte may be escaped.
                    let start = &name[..name.len().min(2 * EVENTS.len())];
                    let prefix = glob::literal_prefix(start);
                    prefix.starts_with(EVENTS)
                        || (EVENTS.starts_with(&prefix) && self.all_patterns_get_events())
                };
                names.iter().any(is_of_events)
            }
        }
    }

    pub(super) fn all_patterns_get_events(&self) -> bool {
        self.events.lock().as_ref().is_some_and(|classes| !classes.is_empty())
    }

    /// The inboxes of the clients that get messages from a source.
    fn inboxes_of<'a>(
        &self,
        index: &'a SubscriptionIndex,
        source: RelaySource,
    ) -> Box<dyn Iterator<Item = &'a Arc<Inbox>> + 'a> {
        match source {
            RelaySource::Publishers => Box::new(index.all()),
            RelaySource::Keys => Box::new(index.of_events(self.all_patterns_get_events())),
        }
    }

    /// Whether any client of this port gets messages or invalidations from a source.
    fn needs(&self, source: RelaySource) -> bool {
        let is_subscribed = self.inboxes_of(&self.index.lock(), source).next().is_some();
        is_subscribed || (source == RelaySource::Keys && self.tracking.is_used())
    }

    /// Waits until all acknowledged changes have invalidated their keys. If that fails, all caches
    /// are flushed.
    pub(in crate::resp) async fn sync_tracking(&self, kv: &Coordinator, deadline: Deadline) {
        if self.barrier(kv, RelaySource::Keys, deadline).await.is_err() {
            self.tracking.flush();
        }
    }

    /// Bounds the time for which a client's cache can be stale if this process is cut off from a
    /// group. Never returns.
    pub(in crate::resp) async fn monitor_tracking(&self, kv: &Coordinator) {
        loop {
            next_tick(TRACKING_CHECK_INTERVAL).await;
            if self.tracking.is_used() {
                self.tracking.release_overdue();
                let deadline = Deadline::after(distance::timeout(TRACKING_TIMEOUT));
                self.sync_tracking(kv, deadline).await;
            }
        }
    }

    /// Delivers messages while a subscription needs them.
    async fn relay(
        self: Arc<Self>,
        kv: Arc<Coordinator>,
        source: RelaySource,
        mut reader: RelayReader,
        mut queue: mpsc::Receiver<BarrierWaiter>,
    ) {
        let mut waiters = Vec::new();
        loop {
            let round = match &mut reader {
                RelayReader::Messages(feed) => {
                    self.message_round(feed, &mut queue, &mut waiters).await
                }
                RelayReader::Keys(keys) => {
                    self.key_round(&kv, keys, &mut queue, &mut waiters).await
                }
            };
            let Err(stop) = round else { continue };

            // A client that subscribes now waits for this lock, and then starts another relay.
            let mut relay = self.relays[source as usize].lock().await;
            match stop {
                RelayStop::Unneeded if self.needs(source) => continue,
                RelayStop::Unneeded => {}
                RelayStop::Failed(reason) => {
                    tracing::warn!(reason, "disconnecting subscribers, who could miss messages");
                    for inbox in self.inboxes_of(&self.index.lock(), source) {
                        inbox.end(&self.memory, "it could miss messages");
                    }
                    if source == RelaySource::Keys {
                        self.tracking.flush_and_disconnect();
                    }
                }
            }

            drop(reader);
            *relay = None;
            return;
        }
    }

    /// Waits until clients request a barrier, and passes one for all of them.
    async fn message_round(
        &self,
        feed: &MessageFeed,
        queue: &mut mpsc::Receiver<BarrierWaiter>,
        waiters: &mut Vec<BarrierWaiter>,
    ) -> Result<(), RelayStop> {
        let barrier = async {
            timeout(FEED_LINGER, queue.recv_many(waiters, WAITERS_MAX)).await.ok()?;
            Some(feed.barrier(Deadline::sliding(request_timeout()).soft()).await)
        };
        let result = tokio::select! {
            biased;
            reason = feed.failed() => return Err(RelayStop::Failed(reason)),
            result = barrier => result.ok_or(RelayStop::Unneeded)?,
        };

        for waiter in waiters.drain(..) {
            waiter.send(result.clone()).ok();
        }
        Ok(())
    }

    /// Delivers the message of a client.
    pub(super) fn deliver_published(&self, change: Change) {
        let is_lost = matches!(change, Change::DroppedMessage(_));
        if let Change::Message(message) | Change::DroppedMessage(message) = change {
            self.deliver(LocalMessage { is_lost, ..LocalMessage::published(message) });
        }
    }

    /// Delivers key events until a client requests a barrier, and then up to the end of the log.
    /// One round serves all requests made before it began, like a round of `ReadIndex`.
    async fn key_round(
        &self,
        kv: &Coordinator,
        reader: &mut KeyReader,
        queue: &mut mpsc::Receiver<BarrierWaiter>,
        waiters: &mut Vec<BarrierWaiter>,
    ) -> Result<(), RelayStop> {
        if waiters.is_empty() {
            self.deliver_during(reader, queue.recv_many(waiters, WAITERS_MAX)).await?;
        }

        // A new watcher starts at the end of the logs, so its position is the target of the
        // barrier.
        let deadline = Deadline::sliding(request_timeout()).soft();
        let end = self.deliver_during(reader, watch_keys(kv, deadline)).await?;
        let mut result = end.map(|end| reader.watcher.set_target(&end));

        let deadline = deadline.restarted();
        while result.is_ok() && !reader.watcher.has_reached_target() {
            self.deliver_next(reader).await?;
            if deadline.has_passed() {
                result = Err(timed_out());
            }
        }

        for waiter in waiters.drain(..) {
            waiter.send(result.clone()).ok();
        }
        Ok(())
    }

    /// Delivers key events until `event` is ready.
    async fn deliver_during<T>(
        &self,
        reader: &mut KeyReader,
        event: impl Future<Output = T>,
    ) -> Result<T, RelayStop> {
        let mut event = pin!(event);
        loop {
            tokio::select! {
                biased;
                event = &mut event => return Ok(event),
                delivered = self.deliver_next(reader) => delivered?,
            }
        }
    }

    /// Waits for a notification, and delivers its messages. Cancel-safe.
    async fn deliver_next(&self, reader: &mut KeyReader) -> Result<(), RelayStop> {
        consume_budget().await;
        let notification = reader.watcher.next().await.map_err(RelayStop::Failed)?;
        if let Notification::Change { event, group, .. } = notification {
            if let Change::Flush { .. } = event.change {
                self.tracking.flush();
            } else if !names::is_internal(&event.key) && event.change.channel().is_none() {
                self.tracking.invalidate(&event);
                if reader.group.is_none_or(|own| own == group) {
                    self.report(&event);
                }
            }
        }

        if self.needs(RelaySource::Keys) { Ok(()) } else { Err(RelayStop::Unneeded) }
    }

    /// Sends the keyspace events of a change.
    fn report(&self, event: &Event) {
        let Some(notice) = event.notice else { return };
        let class = notice.class();
        let change = notice.name();
        let (database, key) = names::name(&event.key);
        let by_key = [format!("__keyspace@{database}__:").as_bytes(), &key].concat();
        let by_event = format!("__keyevent@{database}__:{change}");

        let events = self.events.lock().clone();
        for (kind, channel, data) in [
            ('K', by_key.into(), Bytes::copy_from_slice(change.as_bytes())),
            ('E', by_event.into(), key),
        ] {
            let selects = |classes: &str| classes.contains(kind) && classes.contains([class, 'A']);
            if !events.as_deref().is_none_or(selects) {
                continue;
            }

            self.deliver(LocalMessage {
                message: Message { channel, data, is_sharded: false },
                key: Some(event.key.clone()),
                is_for_all_patterns: events.is_some(),
                is_lost: false,
                holders: 0.into(),
            });
        }
    }

    /// Applies the newest `notify-keyspace-events` that this node knows.
    ///
    /// # Errors
    /// If subscribers now need events, and a group does not answer by the deadline.
    pub(in crate::resp) async fn update_events(
        self: &Arc<Self>,
        kv: &Arc<Coordinator>,
        deadline: Deadline,
    ) -> Result<(), CommandError> {
        let classes = kv.settings().given(KEYSPACE_EVENTS);
        if classes != *self.events.lock() {
            // Earlier changes get the earlier setting, unless their group is down.
            self.barrier(kv, RelaySource::Keys, deadline).await.ok();
            *self.events.lock() = kv.settings().given(KEYSPACE_EVENTS);
        }
        self.follow(kv, RelaySource::Keys, deadline).await
    }
}

async fn within(
    kv: &Coordinator,
    deadline: Deadline,
    request: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    tokio::select! {
        biased;
        result = request => result,
        () = kv.until_timeout(deadline) => Err(timed_out()),
    }
}

fn timed_out() -> Error {
    Error::unavailable("a shard has not answered in time")
}
