//! The subscriptions of all clients of a port, by channel and by the literal prefix of patterns.
//!
//! The index finds the inboxes that may want a message, without matching any pattern. A channel is
//! looked up by its name. A pattern is filed under its *literal prefix*, the text before its first
//! wildcard: `news.*.eu` is under `news.`. So a message on `news.sport.us` reaches that client's
//! inbox, and the client's own task then finds that the pattern doesn't match.
//!
//! Clients with the same pattern share one copy of it. Each distinct pattern reserves its
//! worst-case cost of matching from [`PATTERN_STEPS_MAX`].

use std::collections::BTreeMap;
use std::iter::from_fn;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use keyspace::effect::Message;
use keyspace::redis::error::CommandError;
use keyspace::redis::glob::Pattern;
use sagedb_protocol::selection::NameHash;
use sagedb_users::User;
use sagedb_users::channels::CHANNEL_BYTES_MAX;

use crate::backend::{Permit, Pool};
use crate::resp::pubsub::inbox::{Inbox, LocalMessage, MessageSeq};
use crate::resp::pubsub::{ChannelKind, EVENTS};
use crate::watch::Channels;

/// The most steps that all distinct patterns of a port take together on the longest channel.
/// `PUBLISH` matches them to count the receivers. One user gets half.
const PATTERN_STEPS_MAX: usize = 32 * 1024 * 1024;
/// The indexed bytes of a literal prefix. This bounds the lookups for one message.
const PREFIX_BYTES_MAX: usize = 128;

#[derive(Debug)]
pub(super) struct SubscriptionIndex {
    channels: BTreeMap<(ChannelKind, Bytes), Inboxes>,
    prefixes: BTreeMap<Bytes, Bucket>,
    /// The channels and prefixes of all subscriptions, for the relay.
    selected: Arc<Channels>,
    /// A permit for each of [`PATTERN_STEPS_MAX`].
    pattern_steps: Pool,
    last: MessageSeq,
}

/// The patterns with the same literal prefix.
#[derive(Debug, Default)]
struct Bucket {
    patterns: BTreeMap<Bytes, SharedPattern>,
    inboxes: Inboxes,
}

#[derive(Debug)]
struct SharedPattern {
    pattern: Arc<Pattern>,
    subscribers: usize,
    _steps: Permit,
}

/// A multiset of inboxes, by address.
#[derive(Debug, Default)]
struct Inboxes(BTreeMap<usize, (Arc<Inbox>, usize)>);

impl Default for SubscriptionIndex {
    fn default() -> Self {
        Self {
            channels: BTreeMap::new(),
            prefixes: BTreeMap::new(),
            selected: Arc::default(),
            pattern_steps: Pool::new("the capacity for patterns", PATTERN_STEPS_MAX),
            last: MessageSeq::default(),
        }
    }
}

impl SubscriptionIndex {
    pub(super) fn selected(&self) -> Arc<Channels> {
        Arc::clone(&self.selected)
    }

    pub(super) fn add_channel(&mut self, kind: ChannelKind, channel: &Bytes, inbox: &Arc<Inbox>) {
        self.selected.add(NameHash::exact(channel));
        self.channels.entry((kind, channel.clone())).or_default().insert(inbox);
    }

    pub(super) fn remove_channel(
        &mut self,
        kind: ChannelKind,
        channel: &Bytes,
        inbox: &Arc<Inbox>,
    ) {
        self.selected.remove(NameHash::exact(channel));
        let name = (kind, channel.clone());
        let Some(inboxes) = self.channels.get_mut(&name) else { return };
        let is_unused = inboxes.remove(inbox);
        if is_unused {
            self.channels.remove(&name);
        }
    }

    /// Adds a subscription. Returns the copy of the pattern that its subscribers share.
    ///
    /// # Errors
    /// If the patterns of the process or of the user would take too long to match.
    pub(super) fn add_pattern(
        &mut self,
        pattern: Pattern,
        user: Option<&User>,
        inbox: &Arc<Inbox>,
    ) -> Result<Arc<Pattern>, CommandError> {
        let bucket = self.prefixes.get_mut(&indexed_prefix(&pattern));
        let existing = bucket.and_then(|bucket| bucket.patterns.get_mut(pattern.source()));
        let pattern = if let Some(shared) = existing {
            shared.subscribers += 1;
            Arc::clone(&shared.pattern)
        } else {
            // Only the first subscriber pays for the steps of a pattern.
            let steps = self.pattern_steps.take_for(user, pattern.steps_max(CHANNEL_BYTES_MAX));
            let steps = steps.map_err(|_| {
                CommandError::error(
                    "too many patterns at this node; use fewer, or only one * in each",
                )
            })?;
            let pattern = Arc::new(pattern);
            let shared =
                SharedPattern { pattern: Arc::clone(&pattern), subscribers: 1, _steps: steps };
            self.bucket(&pattern).patterns.insert(pattern.source().clone(), shared);
            pattern
        };

        self.bucket(&pattern).inboxes.insert(inbox);
        self.selected.add(NameHash::prefix(pattern.prefix()));
        Ok(pattern)
    }

    pub(super) fn remove_pattern(&mut self, pattern: &Pattern, inbox: &Arc<Inbox>) {
        self.selected.remove(NameHash::prefix(pattern.prefix()));

        let bucket = self.bucket(pattern);
        if let Some(shared) = bucket.patterns.get_mut(pattern.source()) {
            shared.subscribers -= 1;
            if shared.subscribers == 0 {
                bucket.patterns.remove(pattern.source());
            }
        }

        let is_unused = bucket.inboxes.remove(inbox);
        if is_unused {
            self.prefixes.remove(&indexed_prefix(pattern));
        }
    }

    /// The numbers of channels and of patterns.
    pub(super) fn counts(&self) -> [usize; 2] {
        [self.channels.len(), self.prefixes.values().map(|bucket| bucket.patterns.len()).sum()]
    }

    fn bucket(&mut self, pattern: &Pattern) -> &mut Bucket {
        self.prefixes.entry(indexed_prefix(pattern)).or_default()
    }

    /// The channels or patterns with subscribers.
    pub(super) fn names(&self, kind: ChannelKind) -> Vec<Bytes> {
        if kind == ChannelKind::Pattern {
            let patterns = self.prefixes.values().flat_map(|bucket| bucket.patterns.keys());
            return patterns.cloned().collect();
        }

        let channels = self.channels.keys().filter(|(other, _)| *other == kind);
        channels.map(|(_, channel)| channel.clone()).collect()
    }

    /// The number of clients that have subscribed to a channel.
    pub(super) fn subscribers(&self, kind: ChannelKind, channel: &Bytes) -> usize {
        self.channels.get(&(kind, channel.clone())).map_or(0, |inboxes| inboxes.0.len())
    }

    /// The number of subscribers of a message's channel, and the patterns that may match it, each
    /// with its number of subscribers.
    pub(super) fn candidates(&self, message: &Message) -> (usize, Vec<(Arc<Pattern>, usize)>) {
        // No pattern matches a sharded channel.
        let buckets = with_prefix_of(&self.prefixes, &message.channel);
        let buckets = buckets.filter(|_| !message.is_sharded);
        let patterns = buckets.flat_map(|(_, bucket)| bucket.patterns.values());
        let patterns = patterns.map(|shared| (Arc::clone(&shared.pattern), shared.subscribers));
        (self.subscribers(ChannelKind::of(message), &message.channel), patterns.collect())
    }

    pub(super) fn next_sequence(&mut self) -> MessageSeq {
        self.last.0 += 1;
        self.last
    }

    /// The inboxes of the clients that may want a message, with repetitions.
    pub(super) fn inboxes(&self, delivery: &LocalMessage) -> impl Iterator<Item = &Arc<Inbox>> {
        let message = &delivery.message;
        let channel = self.channels.get(&(ChannelKind::of(message), message.channel.clone()));
        let buckets = with_prefix_of(&self.prefixes, &message.channel);
        let buckets = buckets.filter(|(prefix, _)| delivery.is_for(prefix));
        channel
            .into_iter()
            .chain(buckets.map(|(_, bucket)| &bucket.inboxes))
            .flat_map(Inboxes::iter)
    }

    /// The inboxes of all clients, with repetitions.
    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<Inbox>> {
        let patterns = self.prefixes.values().map(|bucket| &bucket.inboxes);
        self.channels.values().chain(patterns).flat_map(Inboxes::iter)
    }

    /// The inboxes of the clients that get keyspace events, with repetitions.
    pub(super) fn of_events(&self, all_patterns: bool) -> impl Iterator<Item = &Arc<Inbox>> {
        let channels = self.channels.range((ChannelKind::Channel, Bytes::from(EVENTS))..);
        let channels = channels.take_while(|((kind, name), _)| {
            *kind == ChannelKind::Channel && name.starts_with(EVENTS)
        });

        let buckets = self.prefixes.range(Bytes::from(EVENTS)..);
        let buckets = buckets.take_while(|(prefix, _)| prefix.starts_with(EVENTS));
        let shorter = with_prefix_of(&self.prefixes, EVENTS)
            .filter(move |(prefix, _)| all_patterns && **prefix != EVENTS);
        let buckets = buckets.chain(shorter);

        let channels = channels.map(|(_, inboxes)| inboxes);
        channels.chain(buckets.map(|(_, bucket)| &bucket.inboxes)).flat_map(Inboxes::iter)
    }
}

/// The buckets whose prefix a channel begins with, the longest first. For `news.art`, these may
/// be the buckets of `news.a*`, `news.*` and `*`.
pub(super) fn with_prefix_of<'a, T>(
    prefixes: &'a BTreeMap<Bytes, T>,
    channel: &[u8],
) -> impl Iterator<Item = (&'a Bytes, &'a T)> {
    let mut bound = Bound::Included(channel);
    from_fn(move || {
        loop {
            let mut before = prefixes.range::<[u8], _>((Bound::Unbounded, bound));
            let (prefix, bucket) = before.next_back()?;
            let common = prefix.iter().zip(channel).take_while(|(one, other)| one == other);
            let common = &channel[..common.count()];
            if common.len() == prefix.len() {
                bound = Bound::Excluded(common);
                return Some((prefix, bucket));
            }

            // Any longer prefix of the channel would sort after this one.
            bound = Bound::Included(common);
        }
    })
}

pub(super) fn indexed_prefix(pattern: &Pattern) -> Bytes {
    pattern.prefix().slice(..pattern.prefix().len().min(PREFIX_BYTES_MAX))
}

impl Inboxes {
    fn insert(&mut self, inbox: &Arc<Inbox>) {
        let address = Arc::as_ptr(inbox).addr();
        let (_, count) = self.0.entry(address).or_insert_with(|| (Arc::clone(inbox), 0));
        *count += 1;
    }

    /// Removes an inbox once. Returns whether the set is empty now.
    fn remove(&mut self, inbox: &Arc<Inbox>) -> bool {
        let address = Arc::as_ptr(inbox).addr();
        if let Some((_, count)) = self.0.get_mut(&address) {
            *count -= 1;
            if *count == 0 {
                self.0.remove(&address);
            }
        }
        self.0.is_empty()
    }

    fn iter(&self) -> impl Iterator<Item = &Arc<Inbox>> {
        self.0.values().map(|(inbox, _)| inbox)
    }
}
