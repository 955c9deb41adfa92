//! What indexes count against `--max-memory`, besides what the allocator sees.
//!
//! - *Native* memory belongs to the graphs, whose library has its own allocator.
//! - *Pending* memory is an estimate for the keys and vectors that are not indexed yet. Their
//!   writes are acknowledged, so a node whose memory is full refuses further writes, but doesn't
//!   stop the indexer.
//!
//! Skewed data can make the estimates far too low. So above a hard limit, the process disables its
//! largest index. Otherwise every replica would run out of memory, and again after each restart.

use sagedb_search::Catalog;
use sagedb_search::vectors::GraphPolicy;

use crate::raft::Replica;
use crate::search::contain;
use crate::search::versions::{IndexVersion, Published};
use crate::store::footprint::{self, Pending};
use crate::store::map::Map;

/// An estimate looks at this many keys.
const SAMPLES_MAX: usize = 64;
/// It is renewed when the keys to scan have shrunk to this percentage.
const RENEWAL_PERCENT: usize = 85;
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

        // Without this, defragmentation would mistake the memory of the graphs for waste.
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
            let mut new = IndexVersion::new(definition, GraphPolicy::default());
            renew_estimate(&mut new, map);
            added += new.unscanned_keys(map) * new.bytes_per_key;
        }
    }

    // `FT.ALTER` drops the old index before it builds the new one.
    let dropped = existing.iter().filter(|version| next.get(version.id()).is_none());
    added.saturating_sub(dropped.map(IndexVersion::memory).sum())
}

/// Updates [`IndexVersion::bytes_per_key`] if the scan has come far enough. It takes a sample of
/// the remaining keys, because many of them may not be documents.
pub(super) fn renew_estimate(version: &mut IndexVersion, map: &Map) {
    let keys = version.unscanned_keys(map);
    if keys >= version.renew_estimate_below {
        return;
    }

    let stride = keys.div_ceil(SAMPLES_MAX).max(1);
    let mut sample = Vec::new();
    for rank in version.unscanned_ranks(map).into_iter().flatten().step_by(stride) {
        sample.extend(map.range(rank..rank + 1).map(|stored| (stored.key.clone(), stored.item())));
    }

    let estimate = contain(|| Ok(version.index.estimate_bytes_per_key(&sample, keys)));
    version.bytes_per_key = estimate.unwrap_or(version.bytes_per_key);
    version.renew_estimate_below =
        if keys > SAMPLES_MAX { keys * RENEWAL_PERCENT / 100 } else { 0 };
}
