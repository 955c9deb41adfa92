//! Values that consist of elements: what Redis calls hashes, lists, sets, sorted sets and streams.
//!
//! A [`Part`] names elements to read or to remove, and a [`Step`] changes them. The kinds share
//! both, so a command is a read, an edit, or both at one moment. A step that concerns one field or
//! the end of a list takes about as long with ten elements as with a million, and a clone shares
//! all elements.

mod in_json;
mod part;
mod range;
mod score;
mod short;
mod step;
mod stream;
#[cfg(test)]
mod tests;

use std::sync::LazyLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

use imbl::{OrdMap, OrdSet, Vector};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use twox_hash::XxHash3_64;

use crate::types::bounded::bounded;
use crate::types::limits::ELEMENTS_MAX;

pub use self::part::{Part, PendingFilter};
pub use self::range::{Limit, Range};
pub use self::score::Score;
pub use self::short::Short;
pub use self::step::{Edit, Edited, End, Growth, Scoring, Step};
pub use self::stream::{EntryId, GROUP, PENDING, pack, unpack};
use self::stream::{is_entry, is_note};

/// What an element counts for besides its bytes. Its encoding is not longer.
const ELEMENT_OVERHEAD_BYTES: usize = 10;

/// The most bytes of elements that are freed at once.
const FREED_AT_ONCE_BYTES: usize = 256 * 1024;
/// The most values whose elements wait to be freed.
const FREED_LATER_MAX: usize = 4096;

/// The kind of elements, with the name that Redis gives it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Fields, each with a value.
    Hash,
    /// Elements in an order.
    List,
    /// Different members.
    Set,
    /// Different members, each with a score.
    Zset,
    /// Entries in the order of their ids, each with fields and values.
    Stream,
}

impl Kind {
    /// The event for elements that were all set at once.
    pub fn event(self) -> &'static str {
        match self {
            Self::Hash => "hset",
            Self::List => "rpush",
            Self::Set => "sadd",
            Self::Zset => "zadd",
            Self::Stream => "xadd",
        }
    }

    /// The name, as in `TYPE`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Hash => "hash",
            Self::List => "list",
            Self::Set => "set",
            Self::Zset => "zset",
            Self::Stream => "stream",
        }
    }
}

/// The elements of a key, or a part of them.
#[derive(Clone, PartialEq, Eq, Debug, Hash)]
pub struct Elements {
    content: Content,
    /// The number of elements that this part leaves out.
    left_out: u64,
    /// Whether this part of a stream leaves out notes.
    lacks_notes: bool,
    /// What [`Part::Rank`] or [`Part::Number`] has counted.
    rank: u64,
    /// The size of the content.
    bytes: usize,
    /// The sum of the hashes of all elements. It does not depend on the order of a list.
    hash: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Hash)]
enum Content {
    Hash(OrdMap<Short, Short>),
    List(Vector<Short>),
    Set(OrdSet<Short>),
    /// Both have the same members.
    Zset(OrdMap<Short, Score>, OrdSet<(Score, Short)>),
    /// The entries, see [`EntryId::to_name`] and [`pack`], and the notes: what else the stream
    /// knows. Under the empty name is the id of the last entry that was ever added, so a stream
    /// without entries still has a value. The other notes are about consumer groups.
    Stream(OrdMap<Short, Short>, OrdMap<Short, Short>),
}

impl Content {
    /// The map that a field, an entry or a note with this name belongs to.
    fn map(&self, name: &[u8]) -> Option<&OrdMap<Short, Short>> {
        match self {
            Self::Hash(fields) => Some(fields),
            Self::Stream(entries, notes) => Some(if is_entry(name) { entries } else { notes }),
            Self::List(_) | Self::Set(_) | Self::Zset(..) => None,
        }
    }

    fn map_mut(&mut self, name: &[u8]) -> Option<&mut OrdMap<Short, Short>> {
        match self {
            Self::Hash(fields) => Some(fields),
            Self::Stream(entries, notes) => Some(if is_entry(name) { entries } else { notes }),
            Self::List(_) | Self::Set(_) | Self::Zset(..) => None,
        }
    }
}

impl Elements {
    /// No elements.
    pub fn new(kind: Kind) -> Self {
        let content = match kind {
            Kind::Hash => Content::Hash(OrdMap::new()),
            Kind::List => Content::List(Vector::new()),
            Kind::Set => Content::Set(OrdSet::new()),
            Kind::Zset => Content::Zset(OrdMap::new(), OrdSet::new()),
            Kind::Stream => Content::Stream(OrdMap::new(), OrdMap::new()),
        };
        Self { content, left_out: 0, lacks_notes: false, rank: 0, bytes: 0, hash: 0 }
    }

    /// The kind.
    pub fn kind(&self) -> Kind {
        match self.content {
            Content::Hash(_) => Kind::Hash,
            Content::List(_) => Kind::List,
            Content::Set(_) => Kind::Set,
            Content::Zset(..) => Kind::Zset,
            Content::Stream(..) => Kind::Stream,
        }
    }

    /// The number of elements, including those that a part leaves out.
    pub fn count(&self) -> u64 {
        self.left_out.saturating_add(self.len() as u64)
    }

    /// The number of elements in this part.
    pub fn len(&self) -> usize {
        match &self.content {
            Content::Hash(fields) | Content::Stream(fields, _) => fields.len(),
            Content::List(list) => list.len(),
            Content::Set(members) => members.len(),
            Content::Zset(scores, _) => scores.len(),
        }
    }

    /// Whether a key with these elements has no value.
    pub fn is_nothing(&self) -> bool {
        self.count() == 0 && self.last_id().is_none()
    }

    /// The id of the last entry that was added to a stream.
    pub fn last_id(&self) -> Option<EntryId> {
        let Content::Stream(_, notes) = &self.content else { return None };
        EntryId::of_name(notes.get(&b""[..])?)
    }

    /// Whether this part has no elements.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The place of the member that [`Part::Rank`] names, from 0. In a stream, the number of
    /// entries up to that one. For [`Part::Number`], the number of members in the range.
    pub fn rank(&self) -> u64 {
        self.rank
    }

    /// The size of the elements, in bytes. Their encoding is not longer.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// A hash of the elements, which takes no time.
    pub fn hash(&self) -> u64 {
        self.hash.wrapping_add(self.len() as u64)
    }

    /// The value of a field, an entry or a note; empty for a member of a set.
    pub fn get(&self, name: &[u8]) -> Option<Short> {
        if let Content::Set(members) = &self.content {
            return members.contains(name).then(Short::default);
        }
        self.content.map(name)?.get(name).cloned()
    }

    /// The score of a member.
    pub fn score(&self, member: &[u8]) -> Option<f64> {
        let Content::Zset(scores, _) = &self.content else { return None };
        scores.get(member).map(|score| score.get())
    }

    /// The fields of a hash, or the entries of a stream, with their values, ordered by name.
    pub fn fields(&self) -> impl DoubleEndedIterator<Item = (&Short, &Short)> {
        let fields = match &self.content {
            Content::Hash(fields) | Content::Stream(fields, _) => Some(fields),
            Content::List(_) | Content::Set(_) | Content::Zset(..) => None,
        };
        fields.map(|fields| fields.iter()).into_iter().flatten()
    }

    fn notes_len(&self) -> usize {
        if let Content::Stream(_, notes) = &self.content { notes.len() } else { 0 }
    }

    /// What a stream knows of its consumer groups, ordered by name.
    pub fn notes(&self) -> impl Iterator<Item = (&Short, &Short)> {
        let notes = if let Content::Stream(_, notes) = &self.content { Some(notes) } else { None };
        let notes = notes.map(|notes| notes.iter()).into_iter().flatten();
        notes.filter(|(name, _)| !name.is_empty())
    }

    /// The elements of a list, or the members of a set or a sorted set, in their order.
    pub fn members(&self) -> Box<dyn DoubleEndedIterator<Item = &Short> + Send + '_> {
        match &self.content {
            Content::Hash(fields) | Content::Stream(fields, _) => Box::new(fields.keys()),
            Content::List(list) => Box::new(list.iter()),
            Content::Set(members) => Box::new(members.iter()),
            Content::Zset(_, order) => Box::new(order.iter().map(|(_, member)| member)),
        }
    }

    /// The members of a sorted set with their scores, lowest first.
    pub fn scored(&self) -> impl DoubleEndedIterator<Item = (&Short, f64)> {
        let order = if let Content::Zset(_, order) = &self.content { Some(order) } else { None };
        let order = order.map(|order| order.iter()).into_iter().flatten();
        order.map(|(score, member)| (member, score.get()))
    }

    /// Forgets that these elements were a part of others.
    pub fn forget_others(&mut self) {
        (self.left_out, self.lacks_notes, self.rank) = (0, false, 0);
    }

    /// Whether these elements are a part of others.
    pub fn is_part(&self) -> bool {
        self.left_out > 0 || self.lacks_notes || self.rank > 0
    }

    /// The element at an end of a list.
    pub fn end(&self, at: End) -> Option<&Short> {
        let Content::List(list) = &self.content else { return None };
        if at == End::Left { list.front() } else { list.back() }
    }

    /// Takes a new element into account.
    fn added(&mut self, name: &[u8], value: &[u8]) {
        self.bytes += size_of(name, value);
        self.hash = self.hash.wrapping_add(hash_of(name, value));
    }

    fn removed(&mut self, name: &[u8], value: &[u8]) {
        self.bytes -= size_of(name, value);
        self.hash = self.hash.wrapping_sub(hash_of(name, value));
    }

    /// Sets a field, or adds a member. Returns whether it is new.
    fn set(&mut self, name: &Short, value: &Short) -> bool {
        let none = Short::default();
        let value = if self.kind() == Kind::Set { &none } else { value };
        let old = if let Content::Set(members) = &mut self.content {
            members.insert(name.clone()).map(|_| Short::default())
        } else {
            let Some(map) = self.content.map_mut(name) else { return false };
            map.insert(name.clone(), value.clone())
        };
        self.added(name, value);
        if let Some(old) = &old {
            self.removed(name, old);
        }
        old.is_none()
    }

    /// Sets the score of a member. Returns the old one.
    fn set_score(&mut self, member: &Short, score: Score) -> Option<Score> {
        let Content::Zset(scores, order) = &mut self.content else { return None };
        let old = scores.insert(member.clone(), score);
        if let Some(old) = old {
            order.remove(&(old, member.clone()));
        }
        order.insert((score, member.clone()));
        self.added(member, &score.to_bytes());
        if let Some(old) = old {
            self.removed(member, &old.to_bytes());
        }
        old
    }

    /// Removes a field or a member. Returns whether it was there.
    fn remove(&mut self, name: &[u8]) -> bool {
        let old = match &mut self.content {
            Content::Hash(_) | Content::Stream(..) => {
                self.content.map_mut(name).and_then(|map| map.remove(name))
            }
            Content::Set(members) => members.remove(name).map(|_| Short::default()),
            Content::Zset(scores, order) => scores.remove(name).map(|score| {
                order.remove(&(score, Short::from(name)));
                Short::from(&score.to_bytes()[..])
            }),
            Content::List(_) => None,
        };
        if let Some(old) = &old {
            self.removed(name, old);
        }
        old.is_some()
    }

    /// Adds an element at an end of a list.
    fn push(&mut self, at: End, value: &Short) {
        let Content::List(list) = &mut self.content else { return };
        match at {
            End::Left => list.push_front(value.clone()),
            End::Right => list.push_back(value.clone()),
        }
        self.added(b"", value);
    }

    fn pop(&mut self, at: End) -> Option<Short> {
        let Content::List(list) = &mut self.content else { return None };
        let value = match at {
            End::Left => list.pop_front(),
            End::Right => list.pop_back(),
        }?;
        self.removed(b"", &value);
        Some(value)
    }
}

/// Many elements are freed by another thread, because a million of them take 50 ms, and whoever
/// drops them may hold a lock.
impl Drop for Elements {
    fn drop(&mut self) {
        static FREED: LazyLock<SyncSender<Content>> = LazyLock::new(|| {
            let (sender, receiver) = sync_channel(FREED_LATER_MAX);
            let free = || receiver.into_iter().for_each(drop);
            // Without the thread, the sender drops them.
            thread::Builder::new().name("free".into()).spawn(free).ok();
            sender
        });
        if self.bytes > FREED_AT_ONCE_BYTES {
            let none = Content::Set(OrdSet::new());
            // If there are too many, this thread frees them.
            FREED.try_send(std::mem::replace(&mut self.content, none)).ok();
        }
    }
}

fn size_of(name: &[u8], value: &[u8]) -> usize {
    name.len() + value.len() + ELEMENT_OVERHEAD_BYTES
}

fn hash_of(name: &[u8], value: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(XxHash3_64::oneshot(name), value)
}

/// The encoding of [`Elements`].
#[derive(Serialize, Deserialize)]
struct Encoded<L> {
    kind: Kind,
    left_out: u64,
    lacks_notes: bool,
    rank: u64,
    #[serde(bound(
        deserialize = "L: FromIterator<(Short, Short)> + IntoIterator<Item = (Short, Short)>"
    ))]
    #[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")]
    list: L,
}

impl Serialize for Elements {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let cloned = |(name, value): (&Short, &Short)| (name.clone(), value.clone());
        let list: Vec<(Short, Short)> = match &self.content {
            Content::Hash(fields) => fields.iter().map(cloned).collect(),
            Content::Stream(entries, notes) => {
                let mut list: Vec<_> = entries.iter().chain(notes.iter()).map(cloned).collect();
                list.sort();
                list
            }
            Content::List(list) => list.iter().map(|it| (Short::default(), it.clone())).collect(),
            Content::Set(members) => {
                members.iter().map(|it| (it.clone(), Short::default())).collect()
            }
            Content::Zset(scores, _) => {
                let score = |score: &Score| Short::from(&score.to_bytes()[..]);
                scores.iter().map(|(member, it)| (member.clone(), score(it))).collect()
            }
        };
        let Self { left_out, lacks_notes, rank, .. } = *self;
        Encoded { kind: self.kind(), left_out, lacks_notes, rank, list }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Elements {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let invalid = || de::Error::custom("invalid elements");
        let Encoded::<Vec<(Short, Short)>> { kind, left_out, lacks_notes, rank, list } =
            Encoded::deserialize(deserializer)?;
        let mut elements = Self::new(kind);
        (elements.left_out, elements.lacks_notes, elements.rank) = (left_out, lacks_notes, rank);
        let is_rising = list.windows(2).all(|pair| pair[0].0 < pair[1].0);
        if kind != Kind::List && !is_rising {
            return Err(invalid());
        }
        for (name, value) in list {
            match kind {
                Kind::Hash | Kind::Stream => _ = elements.set(&name, &value),
                Kind::Set if value.is_empty() => _ = elements.set(&name, &value),
                Kind::List if name.is_empty() => elements.push(End::Right, &value),
                Kind::Zset => {
                    let score = Score::from_bytes(&value).ok_or_else(invalid)?;
                    elements.set_score(&name, score);
                }
                Kind::Set | Kind::List => return Err(invalid()),
            }
        }
        Ok(elements)
    }
}
