//! The indexes of one state, and the keys that they lack.
//!
//! A key is *unindexed* if it is dirty, or if the first scan of a new index has not reached it yet.
//! A search evaluates its query on the items of those keys. So any version of an index gives the
//! right result, even an empty one; a complete one only gives it sooner.

use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use keyspace::redis::error::CommandError;
use sagedb_base::planted::{self, Bug};
use sagedb_search::vectors::GraphPolicy;
use sagedb_search::{Catalog, Definition, Index, IndexId, Request};
use sagedb_types::clock::TimestampMs;
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;

use crate::search::catalog::ParsedCatalog;
use crate::store::map::Map;
use crate::store::map::indexing::{BACKLOG_BYTES_MAX, Indexes, weight};
use crate::store::state::State;

/// A search evaluates unindexed keys of this [`weight`] at once, in bytes.
pub(super) const CHEAP_BYTES_MAX: usize = 128 * 1024;
/// The greatest [`weight`] of unindexed keys that a search evaluates. Writes are delayed well below
/// this, so they can't starve searches.
pub(super) const UNINDEXED_BYTES_MAX: usize = 2 * BACKLOG_BYTES_MAX;

/// The indexes that the indexer has published in a map.
pub(super) struct Published {
    pub(super) catalog: ParsedCatalog,
    pub(super) versions: Vec<IndexVersion>,
    /// See [`Indexes::spans`].
    pub(super) spans: Arc<[Span]>,
    /// See [`Indexes::memory`].
    pub(super) memory: u64,
}

/// One version of one index. A clone takes O(1).
#[derive(Clone)]
pub(super) struct IndexVersion {
    pub(super) index: Index,
    /// The keys that the first scan has yet to reach; `None` after its end.
    pub(super) unscanned: Option<Span>,
    /// About the memory that each of those keys will add.
    pub(super) bytes_per_key: usize,
    /// With fewer such keys, that estimate is outdated.
    pub(super) renew_estimate_below: usize,
    /// Where the index's next turn looks for dirty keys first, so that hot keys starve no others.
    pub(super) resume: Span,
    /// With a failure, the index is empty, and searches fail.
    pub(super) failure: Option<IndexFailure>,
}

/// Why the indexer has disabled an index.
#[derive(Clone, Copy)]
pub(super) enum IndexFailure {
    /// A change of the index has panicked. A panic in the analysis only fails its document.
    Panic,
    /// It is built again once the footprint of the process is below this many bytes.
    OutOfMemory { retry_below: u64 },
}

/// A state as one search reads it.
pub(super) struct SearchView<'a> {
    pub(super) state: &'a State,
    pub(super) now: TimestampMs,
    /// The changes above the state that a transaction sees. `None` is a deletion.
    pub(super) uncommitted: BTreeMap<Key, Option<Item>>,
    /// The unindexed and the uncommitted keys.
    pub(super) dirty: Vec<Key>,
    /// See [`IndexVersion::reported_backlog`].
    pub(super) backlog: usize,
    pub(super) is_only_group: bool,
}

/// The catalog of a state. Usually the indexer has parsed it already.
pub(super) fn catalog_of(state: &State) -> Result<Arc<Catalog>, CommandError> {
    match Published::of(&state.map) {
        Some(published) if published.catalog.version == state.catalog.version => {
            Ok(Arc::clone(&published.catalog.catalog))
        }
        _ => Ok(ParsedCatalog::parse(&state.catalog)?.catalog),
    }
}

/// Whether the search crate has refused a search because the unindexed keys have too many terms.
pub(super) fn is_loading(error: &CommandError) -> bool {
    matches!(error, CommandError::Refused(text) if text.starts_with("LOADING"))
}

impl Published {
    pub(super) fn of(map: &Map) -> Option<Arc<Self>> {
        let indexes = Arc::clone(&map.indexing()?.indexes);
        let any: Arc<dyn Any + Send + Sync> = indexes;
        any.downcast().ok()
    }

    pub(super) fn get(&self, id: IndexId) -> Option<&IndexVersion> {
        self.versions.iter().find(|version| version.id() == id)
    }
}

impl Indexes for Published {
    fn spans(&self) -> &[Span] {
        &self.spans
    }

    fn memory(&self) -> u64 {
        self.memory
    }

    fn memory_of(&self, key: &Key) -> usize {
        self.versions.iter().map(|version| version.index.bytes_of(key)).sum()
    }

    fn without(&self, database: u8) -> Option<Arc<dyn Indexes>> {
        let mut versions = self.versions.clone();
        versions.retain(|version| version.index.definition().database() != database);
        if versions.len() == self.versions.len() {
            return None;
        }

        let memory = versions.iter().map(|version| version.memory() as u64).sum();
        let catalog = self.catalog.clone();
        Some(Arc::new(Self { catalog, versions, spans: Arc::clone(&self.spans), memory }))
    }
}

impl IndexVersion {
    /// An index that has scanned no key.
    pub(super) fn new(definition: &Arc<Definition>, graphs: GraphPolicy) -> Self {
        Self {
            index: Index::new(Arc::clone(definition), graphs),
            unscanned: Some(Span::default()),
            bytes_per_key: 0,
            renew_estimate_below: usize::MAX,
            resume: Span::default(),
            failure: None,
        }
    }

    /// The version for a search in this map. It is empty until the indexer has seen the definition.
    pub(super) fn of(map: &Map, definition: &Arc<Definition>) -> Result<Self, CommandError> {
        let published = Published::of(map);
        let found = published.as_deref().and_then(|published| published.get(definition.id()));
        let Some(version) = found else { return Ok(Self::new(definition, GraphPolicy::Disabled)) };

        match version.failure {
            None => Ok(version.clone()),
            Some(IndexFailure::Panic) => Err(CommandError::error(
                "internal error while a document was indexed; see the server's log",
            )),
            Some(IndexFailure::OutOfMemory { .. }) => Err(CommandError::Refused(
                "OOM the index doesn't fit into --max-memory; delete keys, raise the limit, or \
                 use FT.DROPINDEX without DD"
                    .into(),
            )),
        }
    }

    /// Empties the index, and makes its searches fail.
    pub(super) fn disable(&mut self, failure: IndexFailure) {
        let empty = Self::new(self.index.definition(), GraphPolicy::Disabled);
        *self = Self { unscanned: None, failure: Some(failure), ..empty };
    }

    pub(super) fn id(&self) -> IndexId {
        self.index.definition().id()
    }

    /// About the memory of the index once its graphs are complete and have no dead nodes.
    pub(super) fn memory(&self) -> usize {
        let stats = self.index.stats();
        let bytes = stats.heap_bytes + stats.native_bytes + stats.pending_bytes;
        bytes.saturating_sub(stats.reclaimable_bytes)
    }

    /// The ranks of the keys that the first scan has yet to reach, in ascending order.
    pub(super) fn unscanned_ranks(&self, map: &Map) -> Vec<Range<usize>> {
        let Some(unscanned) = &self.unscanned else { return Vec::new() };
        let spans = self.index.definition().spans().iter();
        spans.map(|span| map.ranks(&span.clone().within(unscanned.clone()))).collect()
    }

    /// The number of those keys.
    pub(super) fn unscanned_keys(&self, map: &Map) -> usize {
        self.unscanned_ranks(map).iter().map(ExactSizeIterator::len).sum()
    }

    /// About the number of unindexed keys.
    pub(super) fn backlog(&self, map: &Map) -> usize {
        let mut keys = self.unscanned_keys(map);
        if let Some(indexing) = map.indexing() {
            for span in self.index.definition().spans() {
                keys += indexing.dirty(span).len();
            }
        }
        keys
    }

    /// The backlog that `FT.INFO` shows. A few keys delay no search and don't count, or an index
    /// with steady writes would never look complete.
    pub(super) fn reported_backlog(&self, map: &Map, request: &Request) -> usize {
        let is_shown =
            request.tolerates_backlog() && self.unindexed(map, CHEAP_BYTES_MAX).is_none();
        if is_shown { self.backlog(map) } else { 0 }
    }

    /// The unindexed keys, possibly with duplicates; `None` if they [weigh](weight) more than
    /// `bytes_max`.
    pub(super) fn unindexed(&self, map: &Map, bytes_max: usize) -> Option<Vec<Key>> {
        if self.backlog(map) > bytes_max / weight(None) {
            return None;
        }

        let mut keys = Vec::new();
        for ranks in self.unscanned_ranks(map) {
            keys.extend(map.range(ranks).map(|stored| stored.key));
        }
        if let Some(indexing) = map.indexing()
            && !planted::bug(Bug::StaleIndex)
        {
            for span in self.index.definition().spans() {
                keys.extend(indexing.dirty(span));
            }
        }

        let values = keys.iter().map(|key| map.get(key).map(|item| item.value));
        let bytes: usize = values.map(|value| weight(value.as_ref())).sum();
        if bytes <= bytes_max { Some(keys) } else { None }
    }
}

impl<'a> SearchView<'a> {
    /// A view of an applied state, at the time of its log.
    pub(super) fn new(state: &'a State, dirty: Vec<Key>) -> Self {
        Self {
            state,
            now: state.clock,
            uncommitted: BTreeMap::new(),
            dirty,
            backlog: 0,
            is_only_group: true,
        }
    }
}

impl sagedb_search::State for SearchView<'_> {
    fn now(&self) -> TimestampMs {
        self.now
    }

    /// Unlike a command's read, this doesn't count as a use of the key for eviction.
    fn item(&self, key: &Key) -> Option<Item> {
        match self.uncommitted.get(key) {
            Some(item) => item.clone(),
            None => self.state.map.get(key),
        }
    }

    fn prefetch(&self, keys: &[&[u8]]) {
        self.state.map.prefetch(keys.iter().copied());
    }

    fn dirty(&self) -> &[Key] {
        &self.dirty
    }

    fn serves(&self, key: &Key) -> bool {
        self.state.serves(key)
    }

    fn serves_all(&self) -> bool {
        !self.state.is_hiding() && !self.state.owns_nothing()
    }

    fn backlog(&self) -> usize {
        self.backlog
    }

    fn is_only_shard(&self) -> bool {
        self.is_only_group
    }
}
