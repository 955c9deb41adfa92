//! What indexes count against `--max-memory`, besides what the allocator sees.
//!
//! - *Native* memory belongs to the graphs, whose library has its own allocator.
//! - *Pending* memory is an estimate for the keys and vectors that are not indexed yet. Their
//!   writes are acknowledged, so a node whose memory is full refuses further writes, but doesn't
//!   stop the indexer.
//!
//! Skewed data can make the estimates far too low. So above a hard limit, the process disables its
//! largest index. Otherwise every replica would run out of memory, and again after each restart.

use std::ops::Range;

use keyspace::redis::budget::Budget;
use sagedb_search::{Catalog, Definition};

use crate::raft::Replica;
use crate::search::contain;
use crate::search::versions::{IndexVersion, Published};
use crate::store::footprint::{self, Pending};
use crate::store::map::Map;

/// An estimate looks at this many keys.
const SAMPLES_MAX: usize = 64;
/// A sampled key that takes more steps of a budget is assumed to be a document.
const SAMPLE_STEPS_MAX: usize = 4096;
/// Disabling a smaller index would not help, in bytes.
const VICTIM_BYTES_MIN: usize = 1024 * 1024;

/// The native and the pending memory of one replica's indexes. It counts until it is dropped.
#[derive(Default)]
pub(super) struct MemoryAccount {
    native_bytes: i64,
    pending: Pending,
}

impl MemoryAccount {
    pub(super) fn update(&mut self, versions: &[IndexVersion], map: &Map) {
        let mut native: usize = 0;
        let mut pending = map.indexing().map_or(0, |indexing| indexing.backlog_bytes);
        for version in versions {
            let stats = version.index.stats();
            native += stats.native_bytes;
            pending += stats.pending_bytes + version.unscanned_keys(map) * version.bytes_per_key;
        }

        let native_bytes = i64::try_from(native).unwrap_or(0);
        heap::count_external(native_bytes - self.native_bytes);
        self.native_bytes = native_bytes;
        self.pending.set(pending as u64);
    }
}

impl Drop for MemoryAccount {
    fn drop(&mut self) {
        heap::count_external(-self.native_bytes);
    }
}

/// Whether the process is above its hard limit, and this replica has its largest index. Only keys
/// and indexes count, so a backup or a burst of requests costs no index.
pub(super) fn must_disable_index(replica: &Replica) -> bool {
    let is_exceeded = || footprint::total() > replica.memory_budget.hard_limit();
    if !is_exceeded() {
        return false;
    }

    let own = largest_index_bytes(replica);
    let siblings = replica.siblings.running();
    if let Some(other) = siblings.iter().find(|sibling| largest_index_bytes(sibling) > own) {
        other.state.indexer().work.notify_one();
        return false;
    }

    // Another replica may just have disabled a larger one.
    own >= VICTIM_BYTES_MIN && is_exceeded()
}

fn largest_index_bytes(replica: &Replica) -> usize {
    let Some(published) = replica.state.read(|state| Published::of(&state.map)) else { return 0 };
    published.versions.iter().map(IndexVersion::memory).max().unwrap_or(0)
}

/// About the memory that a replica with this map would need in addition for the catalog `next`.
pub(super) fn growth(map: &Map, next: &Catalog) -> usize {
    let published = Published::of(map);
    let existing = published.as_deref().map_or(&[][..], |published| &published.versions[..]);

    let mut added: usize = 0;
    for definition in next.definitions() {
        if existing.iter().all(|version| version.id() != definition.id()) {
            let keys: usize = definition.spans().iter().map(|span| map.ranks(span).len()).sum();
            added += keys * bytes_per_key(definition, map);
        }
    }

    // `FT.ALTER` drops the old index before it builds the new one.
    let dropped = existing.iter().filter(|version| next.get(version.id()).is_none());
    added.saturating_sub(dropped.map(IndexVersion::memory).sum())
}

/// About the memory of an index for each key in its spans. It takes a sample, because many of those
/// keys may not be documents.
pub(super) fn bytes_per_key(definition: &Definition, map: &Map) -> usize {
    let ranks: Vec<Range<usize>> = definition.spans().iter().map(|span| map.ranks(span)).collect();
    let keys: usize = ranks.iter().map(ExactSizeIterator::len).sum();
    let stride = keys.div_ceil(SAMPLES_MAX).max(1);

    let mut documents = 0;
    let mut value_bytes = 0;
    let mut measured_bytes = 0;
    for rank in ranks.into_iter().flatten().step_by(stride) {
        let Some(stored) = map.range(rank..usize::MAX).next() else { continue };
        let budget = Budget::of_steps(SAMPLE_STEPS_MAX);
        let measured = contain(|| definition.measure_bytes(&stored.key, &stored.item(), &budget));
        if let Some(bytes) = measured.unwrap_or(Some(0)) {
            measured_bytes += bytes;
            documents += 1;
            value_bytes += stored.header.bytes;
        }
    }

    let samples = keys.div_ceil(stride);
    definition.estimate_bytes(documents, value_bytes).max(measured_bytes) / samples.max(1)
}
