//! The search indexes of a map, and the keys that have changed since they were indexed.
//!
//! Every change of an item passes through the map, which marks the key as *dirty* if an index
//! covers it. The indexer later replaces the indexes and clears the marks, in one step. So this
//! holds in the map and in each of its clones:
//!
//! > The indexes are correct for every key that they have scanned and that is not dirty.
//!
//! ```text
//! change 7: HSET a     dirty: a@7
//! change 8: HSET b     dirty: a@7 b@8     the indexer reads a and b, as of change 8
//! change 9: HSET a     dirty: a@9 b@8
//!                      dirty: a@9         the indexer publishes; a has changed again
//! ```
//!
//! None of this is replicated: it is in no snapshot, hash or comparison of maps.

use std::any::Any;
use std::fmt;
use std::sync::Arc;

use keyspace::tree::Tree;
use sagedb_base::knobs;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::value::{Value, ValueKind};

use super::{Map, key_of};

/// With a greater backlog, the leader delays writes. In bytes, as [`weight`] counts them.
pub(crate) const BACKLOG_BYTES_MAX: usize = knobs::INDEX_BACKLOG_BYTES.real;
/// What a key weighs besides its value, in bytes.
const KEY_WEIGHT_BYTES: usize = 512;
/// The most that a value weighs, in bytes, so that one large value alone delays no write.
const VALUE_WEIGHT_BYTES_MAX: usize = BACKLOG_BYTES_MAX / 16;

/// One immutable version of all indexes of a map. A higher layer builds and reads them.
pub(crate) trait Indexes: Any + Send + Sync {
    /// The keys that any of them covers: sorted and disjoint.
    fn spans(&self) -> &[Span];

    /// About the memory that they need for the indexed keys, in bytes.
    fn memory(&self) -> u64;

    /// The share of one key in that memory.
    fn memory_of(&self, key: &Key) -> usize;

    /// The same without the indexes of a database; `None` if it has none. They count as new ones,
    /// which have scanned no key.
    fn without(&self, database: u8) -> Option<Arc<dyn Indexes>>;
}

/// The number of a change of a covered key. Later changes have higher numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct ChangeNumber(u64);

/// The indexes of a map, and what they lack.
#[derive(Clone)]
pub(crate) struct Indexing {
    pub(crate) indexes: Arc<dyn Indexes>,
    pub(crate) last_change: ChangeNumber,
    /// The [`weight`] of all dirty keys.
    pub(crate) backlog_bytes: usize,
    /// The dirty keys, each with its [`Mark`].
    dirty: Tree,
}

/// The last change of a dirty key.
struct Mark {
    change: ChangeNumber,
    weight: usize,
}

/// The work of indexing a key with this value, in bytes. No index reads a list, for example.
pub(crate) fn weight(value: Option<&Value>) -> usize {
    match value {
        Some(value) if may_be_document(value) => {
            KEY_WEIGHT_BYTES + value.data.len().min(VALUE_WEIGHT_BYTES_MAX)
        }
        _ => KEY_WEIGHT_BYTES,
    }
}

fn may_be_document(value: &Value) -> bool {
    value.kind == ValueKind::Json || value.as_hash().is_some() || value.as_document().is_some()
}

impl Map {
    /// The indexes and the dirty keys; `None` without an index.
    pub(crate) fn indexing(&self) -> Option<&Indexing> {
        self.indexing.as_deref()
    }

    /// As [`Map::memory`], with the indexes.
    pub(crate) fn memory_with_indexes(&self) -> u64 {
        self.memory() + self.indexing().map_or(0, |indexing| indexing.indexes.memory())
    }

    /// Replaces the indexes. They must have the items that `keys` had after the change
    /// `as_of`.
    pub(crate) fn set_indexes(
        &mut self,
        indexes: Arc<dyn Indexes>,
        keys: &[Key],
        as_of: ChangeNumber,
    ) {
        let Some(indexing) = &mut self.indexing else {
            self.indexing = Some(Arc::new(Indexing {
                indexes,
                last_change: ChangeNumber::default(),
                backlog_bytes: 0,
                dirty: Tree::default(),
            }));
            return;
        };

        let indexing = Arc::make_mut(indexing);
        indexing.indexes = indexes;
        for key in keys {
            if let Some(mark) = indexing.dirty.get(key.as_bytes()).map(Mark::decode)
                && mark.change <= as_of
            {
                indexing.dirty.remove(key.as_bytes());
                indexing.backlog_bytes -= mark.weight;
            }
        }
    }

    /// Empties the indexes of a database, whose keys then need no marks.
    pub(super) fn reset_indexes(&mut self, database: u8) {
        if let Some(indexing) = &mut self.indexing
            && let Some(rest) = indexing.indexes.without(database)
        {
            Arc::make_mut(indexing).indexes = rest;
        }
    }

    /// Removes the indexes, and stops marking keys.
    pub(crate) fn remove_indexes(&mut self) {
        self.indexing = None;
    }
}

/// Records that a key has a new value, or none.
#[inline]
pub(super) fn mark_dirty(indexing: &mut Option<Arc<Indexing>>, key: &Key, value: Option<&Value>) {
    if let Some(indexing) = indexing
        && indexing.covers(key)
    {
        Arc::make_mut(indexing).mark(key, weight(value));
    }
}

impl Indexing {
    /// Whether any index covers a key.
    pub(crate) fn covers(&self, key: &Key) -> bool {
        let spans = self.indexes.spans();
        let begun = spans.partition_point(|span| *span.from <= *key.as_bytes());
        spans[..begun].last().is_some_and(|span| span.holds(key))
    }

    /// The dirty keys of a span, in order.
    pub(crate) fn dirty(&self, span: &Span) -> impl ExactSizeIterator<Item = Key> + use<'_> {
        let start = self.dirty.rank(&span.from);
        let end = span.to.as_ref().map_or(usize::MAX, |to| self.dirty.rank(to));
        self.dirty.range(start..end).map(|record| key_of(record.name))
    }

    pub(crate) fn is_dirty(&self, key: &Key) -> bool {
        self.dirty.get(key.as_bytes()).is_some()
    }

    fn mark(&mut self, key: &Key, weight: usize) {
        self.last_change.0 += 1;
        let mark = Mark { change: self.last_change, weight };

        let mut replaced = 0;
        self.dirty.replace(key.as_bytes(), &mark.encode(), |old| {
            replaced = Mark::decode(old).weight;
        });
        self.backlog_bytes = self.backlog_bytes + weight - replaced;
    }
}

impl fmt::Debug for Indexing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Indexing").field("dirty", &self.dirty.len()).finish_non_exhaustive()
    }
}

impl Mark {
    const BYTES: usize = size_of::<u64>() + size_of::<usize>();

    fn encode(&self) -> [u8; Self::BYTES] {
        let mut bytes = [0; Self::BYTES];
        let (change, weight) = bytes.split_at_mut(size_of::<u64>());
        change.copy_from_slice(&self.change.0.to_ne_bytes());
        weight.copy_from_slice(&self.weight.to_ne_bytes());
        bytes
    }

    fn decode(bytes: &[u8]) -> Self {
        let change = bytes.first_chunk().expect("a mark begins with its change");
        let weight = bytes.last_chunk().expect("a mark ends with its weight");
        Self {
            change: ChangeNumber(u64::from_ne_bytes(*change)),
            weight: usize::from_ne_bytes(*weight),
        }
    }
}
