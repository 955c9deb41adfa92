//! Updates the indexes of one replica in the background, a short step at a time.
//!
//! A step reads some unindexed items from a frozen state, updates the indexer's own copies of the
//! indexes, and publishes them in the map. It keeps no clone of the map while it works.
//!
//! # Rules
//!
//! 1. A new index is published empty, before its scan reads any item. From then on, the map marks
//!    its keys, so the scan can't miss a change.
//! 2. Publishing is a compare-and-set, because the map may have been replaced: by a snapshot, which
//!    has no indexes, or by the clone to which a large entry was applied, which has older ones. A
//!    flush replaces the indexes, too.
//! 3. After such a replacement, the indexer keeps only the indexes that the new map has, too. That
//!    map has marked their keys without a gap, and has only missed the clearing of some marks.
//! 4. Indexes are served round-robin, for dirty keys and for scans. A step that runs out of time
//!    ends the turn, so costly documents of one index don't hold up the others.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keyspace::redis::budget::Budget;
use keyspace::redis::error::CommandError;
use sagedb_search::vectors::GraphPolicy;
use sagedb_search::{Catalog, Index};
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use tokio::time::{sleep, timeout};

use crate::raft::{Replica, SharedState};
use crate::search::catalog::ParsedCatalog;
use crate::search::contain;
use crate::search::memory::{MemoryAccount, must_disable_index, renew_estimate};
use crate::search::versions::{IndexFailure, IndexVersion, Published};
use crate::store::footprint;
use crate::store::map::Map;
use crate::store::map::indexing::{ChangeNumber, Indexing};
use crate::store::state::State;
use crate::store::threads::on_thread;

/// A step reads at most this many dirty keys, and as many for a scan.
const STEP_KEYS_MAX: usize = 4096;
/// How long a step analyzes each of the two. One large document can take longer.
const STEP_TIME_MAX: Duration = Duration::from_millis(40);
/// After its first document, a step changes at most one more term for this many bytes of the memory
/// limit. Until it is published, each can take another KiB.
const LIMIT_BYTES_PER_TERM: u64 = 32 * 1024;
/// The pause of an indexer that has caught up, so that several writes share its next step.
const PAUSE: Duration = Duration::from_millis(5);
/// An idle indexer takes a step at this interval, for rule 2 and for the memory of growing graphs.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// An index that didn't fit is built again when all other data has shrunk to this percentage.
const RETRY_PERCENT: u64 = 75;

/// Indexes the keys of a replica. Ends only with the runtime.
pub(super) async fn run(replica: Replica, graphs: GraphPolicy) {
    let shared = &replica.state;
    let work = &shared.indexer().work;
    while shared.read(|state| state.catalog.is_initial()) {
        work.notified().await;
    }

    let mut indexer = Indexer::new(graphs, replica.memory_budget.hard_limit());
    loop {
        let own = replica.clone();
        let step = move || {
            if must_disable_index(&own) {
                indexer.disable_largest(footprint::total());
            } else {
                indexer.retry_disabled(footprint::total());
            }

            // The new catalog may have dropped the index that takes so long.
            let catalog = || own.state.read(|state| state.catalog.version);
            let before = catalog();
            let is_cancelled = || own.stopping.is_cancelled() || catalog() != before;
            (indexer.step(&own.state, &is_cancelled), indexer)
        };
        let stepped = on_thread(step).await;
        let Ok((has_more, returned)) = stepped else { return };
        indexer = returned;

        if !has_more {
            sleep(PAUSE).await;
            timeout(IDLE_INTERVAL, work.notified()).await.ok();
        }
    }
}

/// The newest versions of a replica's indexes.
pub(super) struct Indexer {
    graphs: GraphPolicy,
    /// The hard memory limit of the process, in bytes.
    hard_limit: u64,
    catalog: ParsedCatalog,
    versions: Vec<IndexVersion>,
    /// The union of their spans.
    spans: Arc<[Span]>,
    /// What the map has, unless it was replaced.
    published: Option<Arc<Published>>,
    /// Whether `versions` was changed between two steps.
    must_publish: bool,
    /// The positions in `versions` whose turns are next, for dirty keys and for a scan.
    dirty_turn: usize,
    scan_turn: usize,
    memory: MemoryAccount,
}

/// The result of a step, before it is published.
pub(super) struct Update {
    expected: Option<Arc<Published>>,
    next: Option<Arc<Published>>,
    /// The dirty keys that were indexed, as of a change.
    indexed: Vec<Key>,
    as_of: ChangeNumber,
    has_more: bool,
}

/// A key that waits for the indexer, with its item if it has one.
struct Unindexed {
    key: Key,
    item: Option<Item>,
    /// The position of the index in whose turn it was read.
    turn: usize,
}

/// The bounds of the work on a batch.
#[derive(Clone, Copy)]
struct StepLimits<'a> {
    time_max: Duration,
    /// Whether an overdue step must end at once.
    is_cancelled: &'a dyn Fn() -> bool,
    /// The most memory of this replica's indexes.
    bytes_max: u64,
    /// The footprint of the process without them.
    other_bytes: u64,
}

impl Indexer {
    pub(super) fn new(graphs: GraphPolicy, hard_limit: u64) -> Self {
        Self {
            graphs,
            hard_limit,
            catalog: ParsedCatalog::default(),
            versions: Vec::new(),
            spans: Arc::default(),
            published: None,
            must_publish: false,
            dirty_turn: 0,
            scan_turn: 0,
            memory: MemoryAccount::default(),
        }
    }

    /// Disables the largest index. `used_bytes` is the footprint of the process.
    pub(super) fn disable_largest(&mut self, used_bytes: u64) {
        disable_largest(&mut self.versions, used_bytes);
        self.must_publish = true;
    }

    /// Forgets the indexes that may fit now, so that the next step adds them like new ones.
    pub(super) fn retry_disabled(&mut self, used_bytes: u64) {
        let before = self.versions.len();
        self.versions.retain(|version| match version.failure {
            Some(IndexFailure::OutOfMemory { retry_below }) => used_bytes >= retry_below,
            Some(IndexFailure::Panic) | None => true,
        });
        self.must_publish |= self.versions.len() < before;
    }

    /// Takes one step. Returns whether the next one should follow at once.
    pub(super) fn step(&mut self, shared: &SharedState, is_cancelled: &dyn Fn() -> bool) -> bool {
        let mut has_more = false;
        if let Some(update) = self.prepare(shared.shared(), STEP_TIME_MAX, is_cancelled) {
            update.publish(shared);
            has_more = update.has_more;
        }

        self.memory.update(&self.versions, &shared.shared().map);
        has_more
    }

    /// Does the work of a step; `None` if there is none.
    pub(super) fn prepare(
        &mut self,
        state: Arc<State>,
        time_max: Duration,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Option<Update> {
        // The snapshot that is being loaded needs the memory.
        if state.unloaded.is_some() {
            *self = Self::new(self.graphs, self.hard_limit);
            return None;
        }

        let expected = Published::of(&state.map);
        let was_replaced = !are_same(expected.as_ref(), self.published.as_ref());
        if was_replaced || self.must_publish || state.catalog.version != self.catalog.version {
            self.must_publish = false;
            self.follow_catalog(&state, expected.as_deref());
            let as_of = ChangeNumber::default();
            let next = self.freeze();
            return Some(Update { expected, next, indexed: Vec::new(), as_of, has_more: true });
        }

        // Read the items.
        let indexing = state.map.indexing()?;
        let as_of = indexing.last_change;
        let all_dirty = indexing.dirty(&Span::default()).len();
        let mut dirty = self.next_dirty(indexing, &state.map);
        let scan = self.next_scan(&state.map);
        drop(state);
        if all_dirty == 0 && scan.is_none() {
            return None;
        }

        let own_bytes = expected.as_ref().map_or(0, |published| published.memory);
        let other_bytes = footprint::total().saturating_sub(own_bytes);
        let limits = StepLimits { time_max, is_cancelled, bytes_max: self.hard_limit, other_bytes };

        dirty.truncate(add_batch(&dirty, &mut self.versions, limits));
        if let Some(last) = dirty.last() {
            self.versions[last.turn].resume = behind(&last.key);
            self.dirty_turn = last.turn + 1;
        }

        if let Some((position, batch)) = scan {
            let count = add_batch(&batch, &mut self.versions[position..=position], limits);
            let version = &mut self.versions[position];
            if version.failure.is_some() || (count == batch.len() && count < STEP_KEYS_MAX) {
                version.unscanned = None;
            } else if let Some(last) = batch[..count].last() {
                version.unscanned = Some(behind(&last.key));
            }
            self.scan_turn = position + 1;
        }

        let is_scanning = self.versions.iter().any(|version| version.unscanned.is_some());
        let has_more = is_scanning || dirty.len() < all_dirty;
        let indexed = dirty.into_iter().map(|indexed| indexed.key).collect();
        Some(Update { expected, next: self.freeze(), indexed, as_of, has_more })
    }

    /// Drops and adds indexes, so that they are those of the state's catalog. `in_map` is what the
    /// state has published (rule 3).
    fn follow_catalog(&mut self, state: &State, in_map: Option<&Published>) {
        let version = state.catalog.version;
        if version != self.catalog.version {
            self.catalog = ParsedCatalog::parse(&state.catalog).unwrap_or_else(|error| {
                tracing::error!(version, ?error, "the catalog is invalid");
                ParsedCatalog { version, ..ParsedCatalog::default() }
            });
        }

        let catalog = &self.catalog.catalog;
        self.versions.retain(|old| {
            let is_marked = in_map.is_some_and(|published| published.get(old.id()).is_some());
            is_marked && catalog.get(old.id()).is_some()
        });
        for definition in catalog.definitions() {
            if self.versions.iter().all(|old| old.id() != definition.id()) {
                let mut new = IndexVersion::new(definition, self.graphs);
                renew_estimate(&mut new, &state.map);
                self.versions.push(new);
            }
        }
        self.spans = union_of_spans(catalog).into();
    }

    /// The positions of all indexes, round-robin from `first`.
    fn turns(&self, first: usize) -> impl Iterator<Item = usize> + use<> {
        let count = self.versions.len();
        (first..first + count).map(move |position| position % count)
    }

    /// The next dirty keys, by the turns of their indexes.
    fn next_dirty(&self, indexing: &Indexing, map: &Map) -> Vec<Unindexed> {
        let mut spans = Vec::new();
        for turn in self.turns(self.dirty_turn) {
            let IndexVersion { index, resume, .. } = &self.versions[turn];
            let own = index.definition().spans().iter();
            spans.extend(own.clone().map(|span| (turn, span.clone().within(resume.clone()))));
            spans.extend(own.map(|span| (turn, span.clone())));
        }
        // The keys of a dropped index only need to be cleared.
        spans.push((0, Span::default()));

        let wanted = indexing.dirty(&Span::default()).len().min(STEP_KEYS_MAX);
        let mut seen = BTreeSet::new();
        let mut batch = Vec::new();
        for (turn, span) in spans {
            for key in indexing.dirty(&span) {
                if batch.len() == wanted {
                    return batch;
                }
                if seen.insert(key.clone()) {
                    batch.push(Unindexed { item: map.get(&key), key, turn });
                }
            }
        }
        batch
    }

    /// The position of the index whose scan is next, and its next keys in ascending order.
    fn next_scan(&mut self, map: &Map) -> Option<(usize, Vec<Unindexed>)> {
        let is_scanning = |turn: &usize| self.versions[*turn].unscanned.is_some();
        let turn = self.turns(self.scan_turn).find(is_scanning)?;
        let version = &mut self.versions[turn];
        renew_estimate(version, map);

        let unscanned = version.unscanned_ranks(map).into_iter().flat_map(|ranks| map.range(ranks));
        let mut batch = Vec::new();
        for stored in unscanned.take(STEP_KEYS_MAX) {
            batch.push(Unindexed { item: Some(stored.item()), key: stored.key, turn });
        }
        Some((turn, batch))
    }

    /// An immutable copy of the indexes, if there are any.
    fn freeze(&mut self) -> Option<Arc<Published>> {
        let published = Published {
            catalog: self.catalog.clone(),
            versions: self.versions.clone(),
            spans: Arc::clone(&self.spans),
            memory: self.versions.iter().map(|version| version.memory() as u64).sum(),
        };
        self.published = if self.versions.is_empty() { None } else { Some(Arc::new(published)) };
        self.published.clone()
    }
}

impl Update {
    /// Puts the indexes into the map, unless that was replaced (rule 2). `self` keeps the old
    /// indexes, so they are not freed under the state's lock.
    pub(super) fn publish(&self, shared: &SharedState) {
        shared.change(|state| {
            if !are_same(Published::of(&state.map).as_ref(), self.expected.as_ref()) {
                return;
            }
            match self.next.clone() {
                Some(next) => state.map.set_indexes(next, &self.indexed, self.as_of),
                None => state.map.remove_indexes(),
            }
        });
        shared.indexer().progress.notify_waiters();
    }
}

/// Updates indexes with the first keys of a batch, and returns their number. That is at least one,
/// unless the step is cancelled.
fn add_batch(batch: &[Unindexed], versions: &mut [IndexVersion], limits: StepLimits<'_>) -> usize {
    let count = add_unflushed(batch, versions, limits);
    versions.iter_mut().for_each(flush);
    count
}

fn add_unflushed(
    batch: &[Unindexed],
    versions: &mut [IndexVersion],
    limits: StepLimits<'_>,
) -> usize {
    let started = Instant::now();
    let is_overdue = || started.elapsed() >= limits.time_max;
    let mut terms_max = limits.bytes_max / LIMIT_BYTES_PER_TERM;
    for (done, Unindexed { key, item, .. }) in batch.iter().enumerate() {
        let terms: usize = versions.iter().map(|version| version.index.unflushed_terms()).sum();
        if done == 1 {
            terms_max += terms as u64;
        }
        if done > 0 && (is_overdue() || terms as u64 > terms_max) {
            return done;
        }

        for position in 0..versions.len() {
            // One document in many indexes can take long, and exhaust the memory meanwhile.
            if position > 0 && is_overdue() {
                if (limits.is_cancelled)() {
                    return done;
                }

                flush(&mut versions[position - 1]);
                let bytes: u64 = versions.iter().map(|version| version.memory() as u64).sum();
                if bytes > limits.bytes_max {
                    disable_largest(versions, limits.other_bytes + bytes);
                }
            }

            change(&mut versions[position], |index| {
                index.update(key, item.as_ref());
                Ok(())
            });
        }
    }
    batch.len()
}

fn behind(key: &Key) -> Span {
    let reverse = false;
    Span::default().behind(key, reverse)
}

fn flush(version: &mut IndexVersion) {
    change(version, |index| index.flush(&Budget::until(None)));
}

/// Changes an index unless it is disabled, and disables it if that panics.
fn change(version: &mut IndexVersion, work: impl FnOnce(&mut Index) -> Result<(), CommandError>) {
    if version.failure.is_none() && contain(|| work(&mut version.index)).is_err() {
        let definition = Arc::clone(version.index.definition());
        tracing::error!(index = definition.name(), "an index is broken; please report this bug");
        version.disable(IndexFailure::Panic);
    }
}

fn disable_largest(versions: &mut [IndexVersion], used_bytes: u64) {
    let working = versions.iter_mut().filter(|version| version.failure.is_none());
    let Some(largest) = working.max_by_key(|version| version.memory()) else { return };
    let bytes = largest.memory() as u64;
    let index = largest.index.definition().name();
    tracing::error!(index, bytes, "disabling an index that doesn't fit into --max-memory");

    let retry_below = used_bytes.saturating_sub(bytes) / 100 * RETRY_PERCENT;
    largest.disable(IndexFailure::OutOfMemory { retry_below });
}

fn are_same(one: Option<&Arc<Published>>, other: Option<&Arc<Published>>) -> bool {
    one.map(Arc::as_ptr) == other.map(Arc::as_ptr)
}

/// The keys that any index covers, as sorted and disjoint spans.
fn union_of_spans(catalog: &Catalog) -> Vec<Span> {
    let definitions = catalog.definitions().iter();
    let mut spans: Vec<&Span> = definitions.flat_map(|definition| definition.spans()).collect();
    spans.sort_unstable_by(|one, other| one.from.cmp(&other.from));

    let mut merged: Vec<Span> = Vec::new();
    for span in spans {
        match merged.last_mut() {
            Some(last) if last.to.as_ref().is_none_or(|end| span.from <= *end) => {
                *last = last.clone().around(span.clone());
            }
            _ => merged.push(span.clone()),
        }
    }
    merged
}
