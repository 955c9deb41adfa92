//! Hashes, lists, sets, sorted sets and streams.
//!
//! All are persistent data structures: a clone takes O(1) and shares its nodes. A collection
//! changes only through its mutations. These are unconditional and deterministic, and applying one
//! never panics, even if it doesn't fit the collection. Their encoding is part of the log's format.

mod element;
mod encoding;
pub mod hash;
pub mod list;
mod score;
pub mod set;
pub mod sorted_set;
pub mod stream;

use std::sync::LazyLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::{mem, thread};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub use self::element::Element;
pub use self::hash::{Hash, HashMutation};
pub use self::list::{List, ListMutation};
pub use self::score::Score;
pub use self::set::{Set, SetMutation};
pub use self::sorted_set::{SortedSet, SortedSetMutation};
pub use self::stream::{Stream, StreamMutation};

/// What an element counts for besides its bytes. Its encoding is not longer.
pub const ELEMENT_OVERHEAD_BYTES: usize = 10;
/// A larger collection is freed by another thread.
const FREED_INLINE_BYTES_MAX: usize = 256 * 1024;
/// The most collections that wait to be freed.
const FREED_LATER_MAX: usize = 4096;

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
}

impl Kind {
    /// The name that `TYPE` returns.
    pub fn name(self) -> &'static str {
        match self {
            Self::Hash => "hash",
            Self::List => "list",
            Self::Set => "set",
            Self::SortedSet => "zset",
            Self::Stream => "stream",
        }
    }
}

/// The size and the digest of a collection, kept up to date with each change. Both depend only on
/// its content, and not on the mutations that led to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    bytes: usize,
    digest: u64,
}

impl Summary {
    /// Counts an element that consists of these two parts.
    fn add(&mut self, name: &[u8], value: &[u8]) {
        self.bytes += name.len() + value.len() + ELEMENT_OVERHEAD_BYTES;
        self.digest = self.digest.wrapping_add(digest(name, value));
    }

    /// Reverts [`Summary::add`].
    fn remove(&mut self, name: &[u8], value: &[u8]) {
        self.bytes -= name.len() + value.len() + ELEMENT_OVERHEAD_BYTES;
        self.digest = self.digest.wrapping_sub(digest(name, value));
    }
}

fn digest(name: &[u8], value: &[u8]) -> u64 {
    xxh3_64_with_seed(value, xxh3_64(name))
}

/// One of the types in [`Collection`].
pub trait CollectionType {
    /// The collection, if it has this type.
    fn of(collection: &Collection) -> Option<&Self>;
}

macro_rules! collections {
    ($($kind:ident $mutation:ident,)*) => {
        /// A collection of any type.
        #[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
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

            /// The number of fields, members, elements or entries.
            #[expect(clippy::len_without_is_empty, reason = "see `is_absent`")]
            pub fn len(&self) -> usize {
                match self { $(Self::$kind(it) => it.len(),)* }
            }

            fn summary(&self) -> Summary {
                match self { $(Self::$kind(it) => it.summary(),)* }
            }

            /// Applies a mutation. One for another type changes nothing.
            pub fn apply(&mut self, mutation: &Mutation) {
                match (self, mutation) {
                    $((Self::$kind(it), Mutation::$kind(mutation)) => it.apply(mutation),)*
                    _ => {}
                }
            }

            /// Appends the JSON that the HTTP API and backups show.
            pub fn render_json(&self, json: &mut Vec<u8>) {
                match self { $(Self::$kind(it) => it.render_json(json),)* }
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
                match self { $(Self::$kind(it) => it.bytes(),)* }
            }
        }

        $(
            impl CollectionType for $kind {
                fn of(collection: &Collection) -> Option<&Self> {
                    if let Collection::$kind(it) = collection { Some(it) } else { None }
                }
            }

            impl From<$kind> for Collection {
                fn from(it: $kind) -> Self {
                    Self::$kind(it)
                }
            }

            impl From<$mutation> for Mutation {
                fn from(it: $mutation) -> Self {
                    Self::$kind(it)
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
}

impl Collection {
    /// Whether a key with this collection doesn't exist. Only a stream can be empty.
    pub fn is_absent(&self) -> bool {
        self.len() == 0 && self.kind() != Kind::Stream
    }

    /// The size of the content, in bytes. Its encoding is not longer, apart from a short header.
    pub fn bytes(&self) -> usize {
        self.summary().bytes
    }

    /// A hash of the content, in O(1). It doesn't depend on the order of a list.
    pub fn digest(&self) -> u64 {
        self.summary().digest.wrapping_add(self.len() as u64)
    }
}

/// Another thread frees a large collection, because the state may be locked while it is dropped.
impl Drop for Collection {
    fn drop(&mut self) {
        static FREED: LazyLock<SyncSender<Box<dyn Send>>> = LazyLock::new(|| {
            let (sender, receiver) = sync_channel(FREED_LATER_MAX);
            let free = || receiver.into_iter().for_each(drop);
            // Without the thread, the sender drops them.
            thread::Builder::new().name("free".into()).spawn(free).ok();
            sender
        });
        if self.bytes() > FREED_INLINE_BYTES_MAX {
            let content: Box<dyn Send> = match self {
                Self::Hash(it) => Box::new(mem::take(it)),
                Self::List(it) => Box::new(mem::take(it)),
                Self::Set(it) => Box::new(mem::take(it)),
                Self::SortedSet(it) => Box::new(mem::take(it)),
                Self::Stream(it) => Box::new(mem::take(it)),
            };
            // If too many wait, this thread frees it.
            FREED.try_send(content).ok();
        }
    }
}
