//! Watches: streams of changes, and positions in them.
//!
//! A [`ChangePosition`] is the position of the next change to send. A [`Resume`] has one for each
//! watched group. Clients receive it as text, and send it back to continue a watch.
//!
//! If a key moves to another group, its changes go on in the log of that group. [`KeysMoved`]
//! connects the two logs.

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use keyspace::effect::{Message, Predecessors};
use keyspace::encoding::bounded::bounded;
use keyspace::event::KeyEvent;
use sagedb_base::limits::{GROUPS_MAX, RESUME_BYTES_MAX, WATCH_BATCH_EVENTS_MAX};
use sagedb_types::clock::TimestampMs;
use sagedb_types::codec;
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::item::Version;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::scan::Span;
use sagedb_types::ring::hash::Token;
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::ranges::contains;
use sagedb_types::ring::topology::Epoch;
use sagedb_types::value::Value;
use serde::{Deserialize, Serialize};

use crate::moves::Ranges;
use crate::selection::{NameHash, Selection};

/// The memory that a change counts for besides its key and value, in bytes.
pub const EVENT_OVERHEAD_BYTES: usize = 192;

/// The position of a change in the log of one group.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct ChangePosition {
    /// The index of the entry.
    pub index: Index,
    /// The number of the change within the entry, from 0. A transaction makes several changes.
    pub part: u32,
}

impl ChangePosition {
    /// The position after all entries.
    pub const END: Self = Self { index: Index::MAX, part: u32::MAX };

    /// The position after all changes of entry `index`.
    pub fn behind(index: Index) -> Self {
        Self { index: index.saturating_add(1), part: 0 }
    }

    /// The position after this change.
    #[must_use]
    pub fn next(self) -> Self {
        Self { part: self.part.saturating_add(1), ..self }
    }
}

/// A change of a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Change {
    /// A new value or time to live.
    Put {
        /// The value.
        value: Value,
        /// When the value expires.
        expires: Option<TimestampMs>,
    },
    /// The value was deleted.
    Delete,
    /// The value has expired.
    Expire,
    /// No change: a message to Redis clients.
    Message(Message),
    /// No new version: only a keyspace event for Redis clients.
    Notice,
    /// A collection has changed. The event doesn't contain it.
    Collection {
        /// When the value expires.
        expires: Option<TimestampMs>,
    },
    /// A [`Change::Put`] without its value, which was not selected or not recorded.
    Written {
        /// When the value expires.
        expires: Option<TimestampMs>,
    },
    /// A [`Change::Put`] whose value the replica no longer has.
    DroppedValue {
        /// The first entry from which the replica has all changes with their values.
        oldest: Index,
    },
    /// A [`Change::Message`] whose data the replica no longer has.
    DroppedMessage(Message),
    /// The database whose [lock](keyspace::redis::names::database_lock) is the event's key was
    /// flushed. Since version 7.
    Flush {
        /// Whether each deletion has an event of its own. Watchers don't get this one then.
        is_itemized: bool,
    },
}

impl Change {
    /// The channel, if this is a message.
    pub fn channel(&self) -> Option<&Bytes> {
        match self {
            Self::Message(message) | Self::DroppedMessage(message) => Some(&message.channel),
            _ => None,
        }
    }

    /// The size of the value, or of the data of a message, in bytes.
    pub fn payload_bytes(&self) -> usize {
        match self {
            Self::Put { value, .. } => value.data.len(),
            Self::Message(message) => message.data.len(),
            _ => 0,
        }
    }

    /// The same change without the value, or the data of a message.
    #[must_use]
    pub fn without_payload(&self) -> Self {
        match self {
            Self::Put { expires, .. } => Self::Written { expires: *expires },
            Self::Message(message) => {
                Self::DroppedMessage(Message { data: Bytes::new(), ..message.clone() })
            }
            other => other.clone(),
        }
    }

    /// When the new value expires, if it does.
    pub fn expires_mut(&mut self) -> Option<&mut TimestampMs> {
        match self {
            Self::Put { expires, .. }
            | Self::Collection { expires }
            | Self::Written { expires } => expires.as_mut(),
            _ => None,
        }
    }

    /// The name in the `event:` line of a watch.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Put { .. }
            | Self::Collection { .. }
            | Self::Written { .. }
            | Self::DroppedValue { .. } => "put",
            Self::Delete | Self::Flush { .. } => "delete",
            Self::Expire => "expire",
            Self::Message(_) | Self::DroppedMessage(_) | Self::Notice => "message",
        }
    }
}

/// A change of a key with its metadata.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// The key.
    pub key: Key,
    /// The change.
    pub change: Change,
    /// The leader's wall clock when it accepted the entry.
    pub ts: TimestampMs,
    /// The key's version after the change.
    pub version: Version,
    /// The keyspace event for Redis clients.
    pub notice: Option<KeyEvent>,
    /// For a message: what it must follow in other groups.
    pub after: Option<Arc<Predecessors>>,
}

impl Event {
    /// The memory that the event counts for, in bytes.
    pub fn bytes(&self) -> usize {
        let channel = self.change.channel().map_or(0, Bytes::len);
        let after = self.after.as_deref().map_or(0, Predecessors::bytes);
        self.key.as_bytes().len()
            + channel
            + after
            + self.change.payload_bytes()
            + EVENT_OVERHEAD_BYTES
    }
}

/// Keys have moved between two groups. The log of each group says so at the entry that ended the
/// move.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum KeysMoved {
    /// Keys have arrived.
    Arrived {
        /// The group that had them before.
        source: GroupId,
        /// The last entry in the source's log that can change one of these keys.
        last: Index,
    },
    /// Keys have departed.
    Departed {
        /// The group that has them now.
        target: GroupId,
        /// The entry in the target's log that completed the move. Later changes of the keys follow
        /// it.
        completed: Index,
        /// The ranges of their hashes.
        ranges: Ranges,
        /// The partitioner at that time. It may have changed since a watch began.
        partitioner: Partitioner,
    },
}

impl KeysMoved {
    /// Whether the keys of a filter share a token, and have departed.
    /// The keys are hashed again for each move, because the partitioner may have changed.
    pub fn takes_away(&self, filter: &Filter) -> bool {
        let Self::Departed { ranges, partitioner, .. } = self else { return false };
        filter.representative().is_some_and(|key| contains(&ranges.0, partitioner.token(&key)))
    }

    /// The memory that this counts for, in bytes.
    pub fn bytes(&self) -> usize {
        let ranges = if let Self::Departed { ranges, .. } = self { &ranges.0[..] } else { &[] };
        EVENT_OVERHEAD_BYTES + size_of_val(ranges)
    }
}

/// What a group reports to watchers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum HistoryEvent {
    /// A key has changed.
    Change(Event),
    /// Keys have moved.
    Moved(KeysMoved),
}

impl HistoryEvent {
    /// The memory that this counts for, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Change(event) => event.bytes(),
            Self::Moved(moved) => moved.bytes(),
        }
    }
}

/// A process's request to a group for the changes of watched keys.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WatchRequest {
    /// The changes to return.
    pub selection: Selection,
    /// Only for [`ChangePosition::END`]: the keys whose open transactions must finish first.
    pub span: Span,
    /// The position of the first change to return. [`ChangePosition::END`] asks for the end of the
    /// log.
    pub from: ChangePosition,
    /// How long to wait if there is no change, in milliseconds.
    pub wait_ms: u32,
    /// The most bytes of changes in the reply. One larger change may be returned alone.
    pub bytes: u32,
    /// Which replica returns the changes.
    pub served_by: ServedBy,
    /// A random number for a sequence of long polls. A request that doesn't wait ends the wait of
    /// earlier ones with its number, which their sender has abandoned.
    pub poller: Option<u8>,
}

/// Which replica returns the changes for a [`WatchRequest`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ServedBy {
    /// The leader.
    Leader,
    /// Any replica. It does not confirm that there are no other changes.
    Anyone,
    /// The sender's own follower. The leader only confirms that there are no changes. If there are
    /// some, it announces their commit at once, and sets [`WatchBatch::is_withheld`].
    OwnFollower,
}

/// The reply to a [`WatchRequest`]: all selected changes from the requested position up to
/// `next`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct WatchBatch {
    /// The changes, in order.
    #[serde(deserialize_with = "bounded::<_, _, WATCH_BATCH_EVENTS_MAX>")]
    pub events: Vec<(ChangePosition, Event)>,
    /// Keys that have moved right before `next`. There are no changes then.
    pub moved: Option<KeysMoved>,
    /// The position of the next request. If the leader returns nothing, a quorum has confirmed its
    /// leadership since the request, so no other changes had been acknowledged.
    pub next: ChangePosition,
    /// The entry with which the group's ranges last changed.
    pub owner_since: Index,
    /// Whether no move from the group is pending, and all earlier ones have ended before `next`.
    pub is_settled: bool,
    /// Whether the group owns nothing, and has no events after `next`.
    pub is_over: bool,
    /// Whether there are changes that are [`ServedBy::OwnFollower`]. The reply has nothing else.
    pub is_withheld: bool,
    /// The replica's wall clock, which shows the age of an event's [`Event::ts`].
    pub wall_ms: TimestampMs,
}

impl WatchBatch {
    /// Removes everything from the position `end` on.
    pub fn truncate(&mut self, end: ChangePosition) {
        if self.next > end {
            self.events.retain(|(position, _)| *position < end);
            self.moved = None;
            self.next = end;
            self.is_settled = false;
            self.is_over = false;
        }
    }

    /// Whether the reply has no events.
    pub fn is_empty(&self) -> bool {
        self.events.is_empty() && self.moved.is_none()
    }
}

/// A group that can be watched.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchedGroup {
    /// The group's identity.
    pub id: GroupId,
    /// The group's name, as in `X-Sage-Index`.
    pub name: Arc<str>,
    /// The entry with which the group's ranges last changed. Earlier changes of its keys may be in
    /// the logs of other groups.
    pub owner_since: Index,
    /// The last entry that changed the group's ranges or ended a move, in this epoch of the ring.
    /// `None` while a move has not ended.
    pub last_ended_move: Option<Index>,
}

/// Some keys of a watch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Filter {
    /// One key.
    Key(Key),
    /// All keys with this prefix.
    Prefix(String),
}

impl Filter {
    /// The keys as a span.
    pub fn span(&self) -> Span {
        match self {
            Self::Key(key) => Span::of_key(key),
            Self::Prefix(prefix) => Span::of_prefix(prefix.as_bytes()),
        }
    }

    /// The keys as a member of a [`Selection`].
    pub fn name(&self) -> NameHash {
        match self {
            Self::Key(key) => NameHash::exact(key.as_bytes()),
            Self::Prefix(prefix) => NameHash::prefix(prefix.as_bytes()),
        }
    }

    /// A key that has the token of all these keys, if they share one.
    pub fn representative(&self) -> Option<Key> {
        match self {
            Self::Key(key) => Some(key.clone()),
            Self::Prefix(_) => self.span().tag(),
        }
    }

    /// Whether `key` is one of them.
    pub fn matches(&self, key: &Key) -> bool {
        match self {
            Self::Key(one) => one == key,
            Self::Prefix(prefix) => key.as_bytes().starts_with(prefix.as_bytes()),
        }
    }
}

/// The beginning of a client's watch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Since {
    /// The position of an earlier watch.
    Resume(Resume),
    /// After these positions of the groups, as in `X-Sage-Index`.
    Indexes(Vec<GroupIndex>),
    /// After every change that has been acknowledged. Unlike the default, this waits for
    /// cross-shard transactions that were acknowledged before all their groups had applied them.
    Acknowledged,
}

/// The version of the encoding of a [`Resume`].
const RESUME_VERSION: u8 = 1;

/// What a watch follows.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Scope {
    /// One group.
    Group,
    /// All groups of the ring.
    Ring,
    /// Keys whose hashed part has this SHA-256, whatever group has them.
    Token(Token),
}

/// The position of a watch in each of its groups.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Resume {
    version: u8,
    /// What the watch follows.
    pub scope: Scope,
    /// The epoch of the ring that has these groups.
    pub epoch: Epoch,
    /// The position in each group.
    #[serde(deserialize_with = "bounded::<_, _, GROUPS_MAX>")]
    pub places: Vec<(GroupId, ChangePosition)>,
}

impl Resume {
    /// These positions in the groups of a scope.
    pub fn new(scope: Scope, epoch: Epoch, places: Vec<(GroupId, ChangePosition)>) -> Self {
        Self { version: RESUME_VERSION, scope, epoch, places }
    }

    /// Parses the text form.
    pub fn parse(text: &[u8]) -> Option<Self> {
        if text.len() > RESUME_BYTES_MAX {
            return None;
        }
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
        let resume: Self = codec::decode(&bytes, RESUME_BYTES_MAX).ok()?;
        (resume.version == RESUME_VERSION).then_some(resume)
    }

    /// The positions as URL-safe text.
    pub fn text(&self) -> String {
        BASE64_URL_SAFE_NO_PAD.encode(codec::encode(self))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn arbitrary_bytes_are_a_valid_position_or_refused(
            text in vec(any::<u8>(), 0..100), raw in vec(any::<u8>(), 0..60),
        ) {
            for text in [text, BASE64_URL_SAFE_NO_PAD.encode(&raw).into_bytes()] {
                if let Some(resume) = Resume::parse(&text) {
                    prop_assert_eq!(Resume::parse(resume.text().as_bytes()), Some(resume));
                }
            }
        }

        #[test]
        fn positions_are_ordered_by_entry_and_then_by_change(index in 0..9_u64, part in 0..9_u32) {
            let place = ChangePosition { index, part };
            prop_assert!(place < place.next() && place.next() < ChangePosition::behind(index));
            prop_assert!(ChangePosition::behind(index) < ChangePosition::END);
        }
    }

    #[test]
    fn the_text_of_a_position_has_a_limit() {
        let places = vec![(GroupId(u64::MAX), ChangePosition::END); GROUPS_MAX];
        let longest = Resume::new(Scope::Token(Token(u64::MAX)), u64::MAX, places);
        let text = longest.text();
        assert!(text.len() <= RESUME_BYTES_MAX, "{} bytes", text.len());
        assert_eq!(Resume::parse(text.as_bytes()), Some(longest));
        let place = (GroupId(1 << 63), ChangePosition { index: 1_000_000, part: 0 });
        let three = Resume::new(Scope::Ring, 7, vec![place; 3]);
        assert!(three.text().len() < 64, "{}", three.text());
    }

    #[test]
    fn a_filter_matches_the_keys_of_its_span() {
        let key = |text: &str| Key::new(text).expect("a key");
        for filter in
            [Filter::Key(key("ab")), Filter::Prefix("ab".into()), Filter::Prefix(String::new())]
        {
            let span = filter.span();
            for text in ["a", "ab", "ab\0", "abc", "ac", "b"] {
                assert_eq!(span.holds(&key(text)), filter.matches(&key(text)), "{filter:?} {text}");
            }
        }
    }
}
