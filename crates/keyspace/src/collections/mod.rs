//! Hashes, lists, sets, sorted sets, streams and JSON documents.
//!
//! All are stored in [trees](crate::tree): a clone takes O(1) and shares its nodes. A collection
//! changes only through its mutations. These are unconditional and deterministic, and applying one
//! never panics, even if it doesn't fit the collection. Their encoding is part of the log's format.
//!
//! A collection has no limit, but a message has. So it travels as the mutations of a [`Patch`], or
//! in [pages](Collection::page).

mod encoding;
pub mod hash;
pub mod json;
pub mod list;
mod patch;
mod score;
pub mod set;
pub mod sorted_set;
pub mod stream;
mod table;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use self::hash::deadlines::Deadlines;
pub use self::hash::{Hash, HashMutation};
pub use self::json::{Json, JsonMutation};
pub use self::list::{List, ListMutation};
pub use self::patch::Patch;
pub use self::score::Score;
pub use self::set::{Set, SetMutation};
pub use self::sorted_set::{SortedSet, SortedSetMutation};
use self::stream::{Consumer, Extension, GroupMutation, IdmpEntry, IdmpMutation};
pub use self::stream::{Stream, StreamMutation};
use self::table::Table;
pub use crate::element::Element;
use crate::limits::{PAGE_BYTES, PAGE_BYTES_MAX};
use crate::tree::{Summary, Sweep, Tree, VISITS_PER_REMOVAL};

/// What an element counts for besides its bytes. Its encoding is not longer.
pub const ELEMENT_OVERHEAD_BYTES: usize = 10;
/// Applying a mutation takes about a microsecond for this many of its bytes.
const BYTES_PER_MICROSECOND: usize = 64;

/// The type of a collection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// Fields, each with a value.
    Hash,
    /// Elements in an order.
    List,
    /// Distinct members.
    Set,
    /// Distinct members, each with a score.
    #[serde(rename = "zset")]
    SortedSet,
    /// Entries in the order of their ids, and consumer groups.
    Stream,
    /// A JSON document.
    #[serde(rename = "document")]
    Json,
}

impl Kind {
    /// The name in the HTTP API and in backups.
    pub fn name(self) -> &'static str {
        match self {
            Self::Hash => "hash",
            Self::List => "list",
            Self::Set => "set",
            Self::SortedSet => "zset",
            Self::Stream => "stream",
            Self::Json => "document",
        }
    }
}

/// The position of a page in its collection, counted in [records](Collection::records).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PageBounds {
    /// The number of records before the page.
    pub from: usize,
    /// The number of records up to its end.
    pub to: usize,
    /// The number of all records.
    pub of: usize,
}

impl PageBounds {
    /// Whether no page follows.
    pub fn is_last(self) -> bool {
        self.to >= self.of
    }
}

/// One of the types in [`Collection`].
pub trait CollectionType {
    /// The collection, if it has this type.
    fn of(collection: &Collection) -> Option<&Self>;
}

macro_rules! collections {
    ($($kind:ident $mutation:ident,)*) => {
        /// A collection of any type.
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub enum Collection { $(#[doc = concat!("A `", stringify!($kind), "`.")] $kind($kind),)* }

        /// A mutation of any type of collection.
        #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
        pub enum Mutation { $(#[doc = concat!("Of a `", stringify!($kind), "`.")] $kind($mutation),)* }

        impl Collection {
            /// An empty collection.
            pub fn new(kind: Kind) -> Self {
                match kind { $(Kind::$kind => Self::$kind($kind::default()),)* }
            }

            /// Its type.
            pub fn kind(&self) -> Kind {
                match self { $(Self::$kind(_) => Kind::$kind,)* }
            }

            /// The number of fields, members, elements, entries or blocks.
            #[expect(clippy::len_without_is_empty, reason = "see `is_absent`")]
            pub fn len(&self) -> usize {
                match self { $(Self::$kind(inner) => inner.len(),)* }
            }

            /// About the memory that the collection takes, in bytes.
            pub fn memory(&self) -> usize {
                size_of::<Self>() + match self { $(Self::$kind(inner) => inner.memory(),)* }
            }

            /// The records from `from` on that fit into [`PAGE_BYTES`], but at least one, and their
            /// number.
            fn slice(&self, from: usize) -> (Self, usize) {
                let mut space = PageSpace::default();
                let slice =
                    match self { $(Self::$kind(inner) => inner.slice(from, &mut space).into(),)* };
                (slice, space.records)
            }

            fn summary(&self) -> Summary {
                match self { $(Self::$kind(inner) => inner.summary(),)* }
            }

            /// Applies a mutation. One for another type changes nothing.
            pub fn apply(&mut self, mutation: &Mutation) {
                match (self, mutation) {
                    $((Self::$kind(inner), Mutation::$kind(mutation)) => inner.apply(mutation),)*
                    _ => {}
                }
            }

            /// Appends the JSON that the HTTP API and backups show.
            pub fn render_json(&self, json: &mut Vec<u8>) {
                match self { $(Self::$kind(inner) => inner.render_json(json),)* }
            }

            /// Parses what [`Collection::render_json`] has written.
            pub fn parse_json(kind: Kind, json: &str) -> serde_json::Result<Self> {
                match kind { $(Kind::$kind => $kind::parse_json(json).map(Self::$kind),)* }
            }
        }

        impl Mutation {
            /// The type of collection that it changes.
            pub fn kind(&self) -> Kind {
                match self { $(Self::$kind(_) => Kind::$kind,)* }
            }

            /// The size of the elements in the mutation, in bytes. Their encoding is not longer.
            pub fn bytes(&self) -> usize {
                match self { $(Self::$kind(inner) => inner.bytes(),)* }
            }
        }

        $(
            impl CollectionType for $kind {
                fn of(collection: &Collection) -> Option<&Self> {
                    if let Collection::$kind(inner) = collection { Some(inner) } else { None }
                }
            }

            impl From<$kind> for Collection {
                fn from(inner: $kind) -> Self {
                    Self::$kind(inner)
                }
            }

            impl From<$mutation> for Mutation {
                fn from(inner: $mutation) -> Self {
                    Self::$kind(inner)
                }
            }
        )*
    };
}

collections! {
    Hash HashMutation,
    List ListMutation,
    Set SetMutation,
    SortedSet SortedSetMutation,
    Stream StreamMutation,
    Json JsonMutation,
}

/// The binary encoding of a [`Collection`], which borrows or owns the content.
#[derive(Serialize, Deserialize)]
#[serde(rename = "Collection")]
enum EncodedCollection<H, L, S, Z, X, J> {
    Hash(H),
    List(L),
    Set(S),
    SortedSet(Z),
    Stream(X),
    ExtendedStream(X, Extension),
    Json(J),
}

impl Serialize for Collection {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let encoded = match self {
            Self::Stream(stream) if stream.is_extended() => {
                EncodedCollection::ExtendedStream(stream, Extension::of(stream))
            }
            Self::Hash(hash) => EncodedCollection::Hash(hash),
            Self::List(list) => EncodedCollection::List(list),
            Self::Set(set) => EncodedCollection::Set(set),
            Self::SortedSet(set) => EncodedCollection::SortedSet(set),
            Self::Stream(stream) => EncodedCollection::Stream(stream),
            Self::Json(document) => EncodedCollection::Json(document),
        };
        encoded.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Collection {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(match EncodedCollection::deserialize(deserializer)? {
            EncodedCollection::Hash(hash) => Self::Hash(hash),
            EncodedCollection::List(list) => Self::List(list),
            EncodedCollection::Set(set) => Self::Set(set),
            EncodedCollection::SortedSet(set) => Self::SortedSet(set),
            EncodedCollection::Stream(stream) => Self::Stream(stream),
            EncodedCollection::Json(document) => Self::Json(document),
            EncodedCollection::ExtendedStream(stream, extension) => {
                Self::Stream(extension.add_to(stream).map_err(de::Error::custom)?)
            }
        })
    }
}

impl Collection {
    /// Whether a key with this collection doesn't exist. Only a stream can be empty.
    pub fn is_absent(&self) -> bool {
        self.len() == 0 && self.kind() != Kind::Stream
    }

    /// The size of the content, in bytes. Its encoding is not longer, apart from a short header.
    pub fn bytes(&self) -> usize {
        content_bytes(self.summary())
    }

    /// A hash of the content, in O(1). It doesn't depend on the order of a list.
    pub fn digest(&self) -> u64 {
        self.summary().digest.wrapping_add(self.len() as u64)
    }

    /// The number of elements. A stream also has a record for each consumer group, consumer,
    /// pending entry and IDMP entry.
    pub fn records(&self) -> usize {
        if let Self::Stream(stream) = self { stream.records() } else { self.len() }
    }

    /// Whether any mutations that result in this content also result in this encoding, and so in
    /// the same order and digest. That holds for all but collections of a bounded size.
    pub(crate) fn has_canonical_encoding(&self) -> bool {
        match self {
            Self::Hash(hash) => !hash.fields.could_be_small(),
            Self::Set(set) => !set.0.could_be_small(),
            Self::List(_) | Self::SortedSet(_) | Self::Stream(_) | Self::Json(_) => true,
        }
    }

    /// Whether the collection is more than one page.
    pub fn has_pages(&self) -> bool {
        self.bytes() > PAGE_BYTES && self.kind() != Kind::Json
    }

    /// Whether the collection is within [`PAGE_BYTES_MAX`], as each page of any collection is.
    pub fn fits_page(&self) -> bool {
        let bytes = match self {
            // Its encoding need not repeat the field for its deadline.
            Self::Hash(hash) if hash.len() == 1 => content_bytes(hash.fields.summary()),
            _ => self.bytes(),
        };
        bytes <= PAGE_BYTES_MAX
    }

    /// The page that starts after `from` records.
    pub fn page(&self, from: usize) -> (Self, PageBounds) {
        let of = self.records();
        let from = from.min(of);
        let (slice, count) = self.slice(from);
        (slice, PageBounds { from, to: from + count, of })
    }

    /// Adds the next [page](Collection::page) of a collection.
    pub fn append(&mut self, page: &Self) {
        Patch::of(page).flatten().for_each(|mutation| self.apply(&mutation));
    }

    /// The name that `OBJECT ENCODING` returns: what Redis would use for this content.
    pub fn encoding(&self) -> &'static str {
        match self {
            Self::Set(set) if set.is_intset() => "intset",
            Self::Hash(hash) if hash.is_listpack() && hash.has_deadlines() => "listpackex",
            Self::Hash(hash) if hash.is_listpack() => "listpack",
            Self::List(list) if list.is_listpack() => "listpack",
            Self::Set(set) if set.is_listpack() => "listpack",
            Self::SortedSet(set) if set.is_listpack() => "listpack",
            Self::Hash(_) | Self::Set(_) => "hashtable",
            Self::List(_) => "quicklist",
            Self::SortedSet(_) => "skiplist",
            Self::Stream(_) => "stream",
            Self::Json(_) => "raw",
        }
    }

    /// The tree that has the whole content, unless this is a stream, or has a large encoding or
    /// deadlines.
    pub(crate) fn only_tree(&self) -> Option<&Tree> {
        match self {
            Self::Hash(hash) => {
                (!hash.fields.is_large() && !hash.has_deadlines()).then(|| hash.fields.tree())
            }
            Self::List(list) | Self::Json(Json { blocks: list, .. }) => Some(&list.0),
            Self::Set(set) => (!set.0.is_large()).then(|| set.0.tree()),
            Self::SortedSet(set) => set.only_tree(),
            Self::Stream(_) => None,
        }
    }

    /// [Moves](Sweep::reallocate) all trees.
    pub(crate) fn reallocate(&mut self, sweep: &mut Sweep) -> bool {
        match self {
            Self::Hash(Hash { fields, deadlines: Deadlines { by_field, by_time } }) => {
                sweep.reallocate([&mut fields.records, by_field, by_time])
            }
            Self::List(List(elements)) | Self::Json(Json { blocks: List(elements), .. }) => {
                sweep.reallocate([elements])
            }
            Self::Set(Set(members)) => sweep.reallocate([&mut members.records]),
            Self::SortedSet(SortedSet { order, scores }) => {
                sweep.reallocate(scores.iter_mut().map(|index| &mut index.records).chain([order]))
            }
            Self::Stream(stream) => sweep.reallocate([&mut stream.entries]),
        }
    }

    /// Reverts [`Collection::only_tree`].
    pub(crate) fn of_tree(kind: Kind, tree: Tree) -> Self {
        match kind {
            Kind::Hash => Hash::of_fields(Table::small(tree)).into(),
            Kind::List => List(tree).into(),
            Kind::Set => Set(Table::small(tree)).into(),
            Kind::SortedSet => SortedSet::of_tree(tree).into(),
            Kind::Stream => Self::new(kind),
            Kind::Json => Json::from(List(tree)).into(),
        }
    }
}

impl Mutation {
    /// About the memory of the records that this adds without containing them, in bytes.
    pub(crate) fn implied_bytes(&self) -> usize {
        let Self::Stream(mutation) = self else { return 0 };
        mutation.deliveries().saturating_mul(stream::GROUP_RECORD_BYTES)
    }

    /// About the time that applying this to a collection takes, in microseconds. Without the
    /// collection, it is an estimate from the mutation alone.
    pub fn work<'a>(&self, find: impl FnOnce() -> Option<&'a Collection>) -> usize {
        // Few estimates need the collection, so most save its lookup.
        let held = match self {
            Self::SortedSet(mutation) if mutation.removed_range() > 0 => find(),
            Self::Stream(StreamMutation::Group(..) | StreamMutation::Idmp(_)) => find(),
            _ => None,
        };

        let removed = match (self, held) {
            (Self::Hash(HashMutation::Expire { count, .. }), _) => *count,
            (Self::SortedSet(mutation), _) => {
                let len = held.map_or(usize::MAX, Collection::len);
                let removed = mutation.removed_range().min(len);
                // `SortedSet::remove_range` visits the removed members, the remaining ones, or all.
                removed.min(len - removed).min(len / VISITS_PER_REMOVAL).saturating_mul(2)
            }
            (
                Self::Hash(HashMutation::Remove(names)) | Self::Set(SetMutation::Remove(names)),
                _,
            ) => names.len(),
            (Self::Stream(mutation), _) if mutation.deliveries() > 0 => mutation.deliveries(),
            (
                Self::Stream(StreamMutation::Group(group, GroupMutation::DeleteConsumer(name))),
                Some(Collection::Stream(stream)),
            ) => stream
                .group(group)
                .and_then(|group| group.consumer(name))
                .map_or(0, Consumer::pending_count),
            (Self::Stream(StreamMutation::Group(_, GroupMutation::Release(ids))), _) => ids.len(),
            (
                Self::Stream(StreamMutation::Idmp(IdmpMutation::Expire(count))),
                Some(Collection::Stream(stream)),
            ) if *count < stream.idmp().count() => {
                let expired = stream.idmp().iter().take(*count);
                expired.map(IdmpEntry::bytes).sum::<usize>() / BYTES_PER_MICROSECOND
            }
            _ => 0,
        };

        (self.bytes() / BYTES_PER_MICROSECOND).saturating_add(removed.min(u32::MAX as usize))
    }
}

/// [`Collection::bytes`] of these records.
pub(crate) fn content_bytes(summary: Summary) -> usize {
    summary.bytes + summary.len * ELEMENT_OVERHEAD_BYTES
}

/// Counts the records that a page takes.
#[derive(Default)]
struct PageSpace {
    records: usize,
    bytes: usize,
}

impl PageSpace {
    /// Whether the page takes another record of this size. After one is refused, all are.
    fn takes(&mut self, bytes: usize) -> bool {
        self.bytes += bytes + ELEMENT_OVERHEAD_BYTES;
        let fits = self.records == 0 || self.bytes <= PAGE_BYTES;
        self.records += usize::from(fits);
        fits
    }
}
