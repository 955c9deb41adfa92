//! The subscriptions of one client. They turn the messages in its inbox into pushes, in the
//! client's own task and a bounded amount of work at a time.
//!
//! A *push* is what the client receives: one for each subscription that matches a message. A client
//! that subscribes to `news.eu` and to `news.*` has a message on `news.eu` in its inbox once, and
//! gets two pushes.
//!
//! Matching many patterns can take long. So the [`Subscriber`] counts its steps, and may stop in
//! the middle of a message. It remembers the last pattern that it has tried, and continues from
//! there.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use keyspace::redis::error::CommandError;
use keyspace::redis::glob::{Pattern, Steps};
use keyspace::redis::reply::Reply;
use parking_lot::Mutex;
use sagedb_users::User;
use tokio::task::yield_now;

use crate::backend::{Permit, Pool};
use crate::resp::pubsub::inbox::{Inbox, LocalMessage, MessageSeq, OVERHEAD_BYTES};
use crate::resp::pubsub::rights::may_receive;
use crate::resp::pubsub::{Broker, ChannelKind, EVENTS, RelaySource};

/// The memory that a pattern with a prefix of its own takes in the index, in bytes.
const PATTERN_INDEX_BYTES: usize = 1856;

/// The subscriptions of a client. They end when this is dropped.
pub(in crate::resp) struct Subscriber {
    broker: Arc<Broker>,
    inbox: Arc<Inbox>,
    state: Mutex<SubscriberState>,
    /// Most clients never subscribe. Their requests take no lock here, and don't poll the inbox.
    has_subscribed: AtomicBool,
}

#[derive(Default)]
struct SubscriberState {
    channels: BTreeSet<Bytes>,
    sharded: BTreeSet<Bytes>,
    patterns: BTreeMap<Bytes, Arc<Pattern>>,
    /// How many patterns have a literal prefix that begins with [`EVENTS`].
    event_patterns: usize,
    /// The last pattern that was tried on the oldest message, if that was interrupted.
    resume_after: Option<Bytes>,
    /// A client with subscriptions counts as one of the watches of the process.
    permit: Option<Permit>,
}

/// A high-water mark: the messages that were in a client's inbox when it was taken.
#[derive(Clone, Copy)]
pub(in crate::resp) struct InboxBacklog(MessageSeq);

impl Subscriber {
    pub(in crate::resp) fn new(broker: &Arc<Broker>) -> Self {
        Self {
            broker: Arc::clone(broker),
            inbox: Arc::default(),
            state: Mutex::default(),
            has_subscribed: false.into(),
        }
    }

    /// The number of subscriptions, as reported to clients. `SSUBSCRIBE` has a number of its own.
    pub(in crate::resp) fn count(&self, kind: ChannelKind) -> usize {
        let state = self.state.lock();
        match kind {
            ChannelKind::Channel | ChannelKind::Pattern => {
                state.channels.len() + state.patterns.len()
            }
            ChannelKind::Sharded => state.sharded.len(),
        }
    }

    /// The numbers of channels, of patterns, and of sharded channels.
    pub(in crate::resp) fn counts(&self) -> [usize; 3] {
        let state = self.state.lock();
        [state.channels.len(), state.patterns.len(), state.sharded.len()]
    }

    /// Whether the inbox can have messages.
    pub(in crate::resp) fn has_subscribed(&self) -> bool {
        self.has_subscribed.load(Relaxed)
    }

    pub(in crate::resp) fn is_empty(&self) -> bool {
        !self.has_subscribed() || self.state.lock().is_empty()
    }

    pub(in crate::resp) fn names(&self, kind: ChannelKind) -> Vec<Bytes> {
        let mut state = self.state.lock();
        match state.channels(kind) {
            Some(channels) => channels.iter().cloned().collect(),
            None => state.patterns.keys().cloned().collect(),
        }
    }

    /// Whether any subscription of the client gets messages from a source.
    pub(in crate::resp) fn needs(&self, source: RelaySource) -> bool {
        let state = self.state.lock();
        match source {
            RelaySource::Publishers => !state.is_empty(),
            RelaySource::Keys => {
                let channel = state.channels.range(Bytes::from(EVENTS)..).next();
                channel.is_some_and(|channel| channel.starts_with(EVENTS))
                    || state.event_patterns > 0
                    || (self.broker.all_patterns_get_events()
                        && state
                            .patterns
                            .values()
                            .any(|pattern| EVENTS.starts_with(pattern.prefix())))
            }
        }
    }

    /// Adds a subscription. Returns whether the client did not have it.
    ///
    /// # Errors
    /// If `watches` has no permit for a first one, or the client or the process has too many.
    pub(in crate::resp) fn add(
        &self,
        (kind, name): (ChannelKind, &Bytes),
        (user, watches): (Option<&User>, &Pool),
        steps: &mut Steps,
    ) -> Result<bool, CommandError> {
        self.has_subscribed.store(true, Relaxed);
        let mut state = self.state.lock();
        let memory = &self.broker.memory;
        let permit = if state.is_empty() { Some(watches.take_for(user, 1)?) } else { None };
        let reserve = |bytes| {
            let is_reserved = self.inbox.reserve(memory, bytes + OVERHEAD_BYTES);
            if is_reserved { Ok(()) } else { Err(CommandError::error("too many subscriptions")) }
        };

        steps.add(name.len() + OVERHEAD_BYTES);
        if let Some(channels) = state.channels(kind) {
            if channels.contains(name) {
                return Ok(false);
            }
            reserve(name.len())?;
            self.broker.index.lock().add_channel(kind, name, &self.inbox);
            channels.insert(name.clone());
        } else {
            if state.patterns.contains_key(name) {
                return Ok(false);
            }

            let pattern = Pattern::new(name, steps)?;
            let bytes = pattern.held_bytes() + PATTERN_INDEX_BYTES;
            reserve(bytes)?;
            let added = self.broker.index.lock().add_pattern(pattern, user, &self.inbox);
            let pattern =
                added.inspect_err(|_| self.inbox.release(memory, bytes + OVERHEAD_BYTES))?;
            state.event_patterns += usize::from(pattern.prefix().starts_with(EVENTS));
            state.patterns.insert(pattern.source().clone(), pattern);
        }

        self.broker.change_summary(|summary| summary.add(kind, name));
        if state.permit.is_none() {
            state.permit = permit;
        }
        Ok(true)
    }

    pub(in crate::resp) fn remove(&self, kind: ChannelKind, name: &Bytes) {
        let mut state = self.state.lock();
        let bytes = if let Some(channels) = state.channels(kind) {
            if !channels.remove(name) {
                return;
            }
            self.broker.index.lock().remove_channel(kind, name, &self.inbox);
            name.len()
        } else {
            let Some(pattern) = state.patterns.remove(name) else { return };
            self.broker.index.lock().remove_pattern(&pattern, &self.inbox);
            state.event_patterns -= usize::from(pattern.prefix().starts_with(EVENTS));
            pattern.held_bytes() + PATTERN_INDEX_BYTES
        };

        self.broker.change_summary(|summary| summary.remove(kind, name));
        self.inbox.release(&self.broker.memory, bytes + OVERHEAD_BYTES);
        if state.is_empty() {
            state.permit = None;
        }
    }

    /// The messages that are pending now.
    pub(in crate::resp) fn backlog(&self) -> InboxBacklog {
        InboxBacklog(self.inbox.newest())
    }

    /// The next pushes for a backlog that `user` may read; none at its end. Can be cancelled and
    /// called again at any time.
    ///
    /// # Errors
    /// If the client must be disconnected.
    pub(in crate::resp) async fn take(
        &self,
        InboxBacklog(last): InboxBacklog,
        user: Option<&User>,
    ) -> io::Result<Vec<Reply>> {
        let mut pushes = Vec::new();
        let mut steps = Steps::default();
        while let Some(delivery) = self.inbox.front(last)? {
            // The client gets the earlier messages before a lost one disconnects it.
            if delivery.is_lost && !pushes.is_empty() {
                break;
            }

            steps.add(OVERHEAD_BYTES);
            let is_finished = !may_receive(user, &delivery)
                || self.state.lock().expand(&delivery, &mut pushes, &mut steps);
            if is_finished {
                self.state.lock().resume_after = None;
                self.inbox.pop(&self.broker.memory);
            }

            // A push for a lost message shows that the client would have got that message.
            if delivery.is_lost && !pushes.is_empty() {
                let reason = "it has missed a message";
                self.inbox.end(&self.broker.memory, reason);
                return Err(io::Error::other(reason));
            }

            // Never await with pushes in hand: a cancellation would lose them.
            if steps.should_yield() {
                if !pushes.is_empty() {
                    break;
                }
                steps = Steps::default();
                yield_now().await;
            }
        }
        Ok(pushes)
    }

    /// Waits for pushes that `user` may read. Cancel-safe.
    ///
    /// # Errors
    /// If the client must be disconnected.
    pub(in crate::resp) async fn next(&self, user: Option<&User>) -> io::Result<Vec<Reply>> {
        loop {
            let pushes = self.take(self.backlog(), user).await?;
            if !pushes.is_empty() {
                return Ok(pushes);
            }
            self.inbox.wait_for_change().await;
        }
    }
}

impl SubscriberState {
    fn is_empty(&self) -> bool {
        self.channels.is_empty() && self.sharded.is_empty() && self.patterns.is_empty()
    }

    /// The client's channels of a kind; `None` for patterns.
    fn channels(&mut self, kind: ChannelKind) -> Option<&mut BTreeSet<Bytes>> {
        match kind {
            ChannelKind::Channel => Some(&mut self.channels),
            ChannelKind::Sharded => Some(&mut self.sharded),
            ChannelKind::Pattern => None,
        }
    }

    /// Adds a push for each subscription that gets a message. Returns whether that is complete;
    /// otherwise the next call continues. Each byte of a push counts as a step, which bounds the
    /// memory of `pushes`.
    fn expand(
        &mut self,
        delivery: &LocalMessage,
        pushes: &mut Vec<Reply>,
        steps: &mut Steps,
    ) -> bool {
        let message = &delivery.message;
        let mut push = |mut head: Vec<Reply>, steps: &mut Steps| {
            head.extend([&message.channel, &message.data].map(|text| Reply::Bulk(text.clone())));
            pushes.push(Reply::Push(head));
            steps.add(delivery.bytes());
        };

        // The push for the channel comes first, so a call that resumes has added it already.
        let (name, channels) = if message.is_sharded {
            ("smessage", &self.sharded)
        } else {
            ("message", &self.channels)
        };
        if self.resume_after.is_none() && channels.contains(&message.channel) {
            push(vec![Reply::bulk(name)], steps);
        }

        let start = match self.resume_after.take() {
            Some(last_tried) => Bound::Excluded(last_tried),
            None => Bound::Unbounded,
        };
        for (name, pattern) in self.patterns.range((start, Bound::Unbounded)) {
            steps.add(1);
            if delivery.is_for(pattern.prefix()) && pattern.matches(&message.channel, steps) {
                push(vec![Reply::bulk("pmessage"), Reply::Bulk(name.clone())], steps);
            }
            if steps.should_yield() {
                self.resume_after = Some(name.clone());
                return false;
            }
        }
        true
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        for kind in [ChannelKind::Channel, ChannelKind::Pattern, ChannelKind::Sharded] {
            for name in &self.names(kind) {
                self.remove(kind, name);
            }
        }
        self.inbox.end(&self.broker.memory, "it has left");
    }
}
