//! This node's copies of the [summaries](super::summary) of other nodes.
//!
//! A copy has a lease, which each update renews. Without it, the copy counts as empty, because its
//! node may be down. The entries stay for a while, so that a short outage costs no transfer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keyspace::effect::Message;
use keyspace::redis::glob::{Pattern, Steps};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use sagedb_base::limits::{GROUPS_MAX, MEMBERS_MAX, memory_share};
use sagedb_protocol::peer::clients::{SummaryBucket, SummaryEntry, SummaryUpdate};
use sagedb_types::deadline::Deadline;
use sagedb_types::host;
use sagedb_users::channels::CHANNEL_BYTES_MAX;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use crate::resp::pubsub::index::{indexed_prefix, with_prefix_of};
use crate::resp::pubsub::{ChannelKind, Subscriptions, count_matching};

/// A node with subscribers sends an update at least this often.
pub(in crate::resp) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);
/// After this time without an update, a heartbeat is missing.
const OVERDUE_AFTER: Duration = Duration::from_millis(250);
/// After this time without an update, a copy counts as empty.
const LEASE: Duration = Duration::from_secs(1);
/// After this time without an update, a copy is dropped.
const LINGER: Duration = Duration::from_secs(60);

/// The most memory of all copies, in bytes. Further entries are left out.
const BYTES_MAX: usize = 256 * 1024 * 1024;
/// The memory charged for an entry besides its name, and for indexing a pattern, in bytes.
const ENTRY_BYTES: usize = 160;
const PATTERN_BYTES: usize = 768;

/// The copies by the URLs of their nodes.
type CopiesByNode = BTreeMap<String, Arc<SummaryCopy>>;

pub(in crate::resp) struct SummaryCopies {
    /// Copy-on-write, so that no lock is held while patterns are matched.
    copies: Mutex<Arc<CopiesByNode>>,
    used_bytes: Arc<AtomicUsize>,
    max_bytes: usize,
}

/// The subscriptions at the main port of another node.
pub(in crate::resp) struct SummaryCopy(Mutex<CopyState>);

struct CopyState {
    seed: u64,
    version: u64,
    updated: Instant,
    lease: Deadline,
    /// Whether entries were left out for lack of memory.
    is_truncated: bool,
    /// The buckets that have entries, by number.
    buckets: FxHashMap<usize, Vec<CopiedEntry>>,
    /// The subscribers of each entry, by its [fingerprint](CopyState::fingerprint). A search in a
    /// bucket would miss the processor's cache for each name.
    counts: FxHashMap<u128, usize>,
    /// The patterns by literal prefix and by name, each with its number of subscribers.
    prefixes: BTreeMap<Bytes, BTreeMap<Bytes, (Arc<Pattern>, usize)>>,
    /// The memory of all copies.
    used_bytes: Arc<AtomicUsize>,
}

struct CopiedEntry {
    entry: SummaryEntry,
    pattern: Option<Arc<Pattern>>,
}

impl SummaryCopies {
    /// Copies that take at most an eighth of `--max-memory`.
    pub(in crate::resp) fn within(max_memory: Option<u64>) -> Self {
        let max_bytes = memory_share(max_memory, 8, BYTES_MAX);
        Self { copies: Mutex::default(), used_bytes: Arc::default(), max_bytes }
    }

    pub(in crate::resp) fn all(&self) -> Arc<CopiesByNode> {
        Arc::clone(&self.copies.lock())
    }

    /// How many subscriptions at other nodes a message reaches.
    pub(in crate::resp) fn receivers(&self, message: &Message) -> usize {
        self.all().values().map(|copy| copy.receivers(message)).sum()
    }

    /// Applies an update if it continues the node's copy. Returns the version of the copy, after
    /// which the next update must begin. So updates may be lost, repeated or reordered.
    pub(in crate::resp) fn apply(&self, node: &str, update: SummaryUpdate) -> u64 {
        let SummaryUpdate { seed, after, upto, buckets } = update;
        let compile = |bucket: SummaryBucket| {
            (bucket.number, bucket.entries.into_iter().filter_map(CopiedEntry::new).collect())
        };
        let buckets: Vec<(usize, Vec<CopiedEntry>)> = buckets.into_iter().map(compile).collect();

        let copy = self.copy_of(node, seed);
        let mut state = copy.0.lock();
        state.updated = host::now();
        state.lease = Deadline::sliding(LEASE);
        if state.version == after {
            state.version = upto;
            for (number, entries) in buckets {
                state.clear(number);
                state.fill(number, entries, self.max_bytes);
            }
            let capacity = 2 * state.counts.len();
            state.counts.shrink_to(capacity);
        }

        // Once memory is free again, ask for all buckets.
        if state.is_truncated && self.used_bytes.load(Relaxed) < self.max_bytes / 2 {
            state.is_truncated = false;
            state.version = 0;
        }
        state.version
    }

    /// The copy of a node's summary. After a restart of the node, that is a new one.
    fn copy_of(&self, node: &str, seed: u64) -> Arc<SummaryCopy> {
        let known = self.all();
        if let Some(copy) = known.get(node).filter(|copy| copy.0.lock().seed == seed) {
            return Arc::clone(copy);
        }

        let copy = Arc::new(SummaryCopy(Mutex::new(CopyState {
            seed,
            version: 0,
            updated: host::now(),
            lease: Deadline::sliding(LEASE),
            is_truncated: false,
            buckets: FxHashMap::default(),
            counts: FxHashMap::default(),
            prefixes: BTreeMap::new(),
            used_bytes: Arc::clone(&self.used_bytes),
        })));
        if known.len() < GROUPS_MAX * MEMBERS_MAX {
            Arc::make_mut(&mut self.copies.lock()).insert(node.to_owned(), Arc::clone(&copy));
        }
        copy
    }

    /// Whether a node's subscribers still count although it has missed a heartbeat.
    pub(in crate::resp) fn is_overdue(&self, node: &str) -> bool {
        self.all().get(node).is_some_and(|copy| copy.0.lock().is_overdue())
    }

    /// Ends the lease of an unreachable node early, unless its heartbeats still arrive.
    pub(in crate::resp) fn expire_if_overdue(&self, node: &str) {
        if let Some(copy) = self.all().get(node) {
            let mut state = copy.0.lock();
            if state.is_overdue() {
                state.lease = Deadline::at(state.updated);
            }
        }
    }

    /// Drops the copies that have had no update for [`LINGER`].
    pub(in crate::resp) fn drop_unused(&self) {
        for (node, copy) in &*self.all() {
            let updated = copy.0.lock().updated;
            if host::now() - updated > LINGER {
                Arc::make_mut(&mut self.copies.lock()).remove(node);
            }
        }
    }
}

impl Subscriptions for SummaryCopy {
    fn receivers(&self, message: &Message) -> usize {
        let state = self.0.lock();
        let count = state.subscribers(ChannelKind::of(message), &message.channel);

        // No pattern matches a sharded channel.
        if message.is_sharded || state.prefixes.is_empty() || state.lease.has_passed() {
            return count;
        }
        let candidates = with_prefix_of(&state.prefixes, &message.channel);
        let patterns: Vec<_> = candidates.flat_map(|(_, all)| all.values().cloned()).collect();
        drop(state);
        count + count_matching(&patterns, &message.channel)
    }

    fn names(&self, kind: ChannelKind) -> Vec<Bytes> {
        let state = self.0.lock();
        if state.lease.has_passed() {
            return Vec::new();
        }
        let entries = state.buckets.values().flatten().map(|copied| &copied.entry);
        entries.filter(|entry| entry.kind == kind).map(|entry| entry.name.clone()).collect()
    }

    fn subscribers(&self, kind: ChannelKind, channel: &Bytes) -> usize {
        self.0.lock().subscribers(kind, channel)
    }
}

impl CopyState {
    fn is_overdue(&self) -> bool {
        let counts = !self.buckets.is_empty() && !self.lease.has_passed();
        counts && host::now() - self.updated > OVERDUE_AFTER
    }

    fn subscribers(&self, kind: ChannelKind, channel: &Bytes) -> usize {
        match self.counts.get(&self.fingerprint(kind, channel)) {
            Some(count) if !self.lease.has_passed() => *count,
            _ => 0,
        }
    }

    /// A hash that is long enough to identify a name. Clients don't know its seed.
    fn fingerprint(&self, kind: ChannelKind, name: &[u8]) -> u128 {
        xxh3_128_with_seed(name, self.seed) ^ kind as u128
    }

    /// Empties a bucket.
    fn clear(&mut self, number: usize) {
        for copied in self.buckets.remove(&number).unwrap_or_default() {
            self.used_bytes.fetch_sub(copied.bytes(), Relaxed);
            self.counts.remove(&self.fingerprint(copied.entry.kind, &copied.entry.name));

            let Some(pattern) = copied.pattern else { continue };
            let prefix = indexed_prefix(&pattern);
            if let Some(patterns) = self.prefixes.get_mut(&prefix) {
                patterns.remove(pattern.source());
                if patterns.is_empty() {
                    self.prefixes.remove(&prefix);
                }
            }
        }
    }

    /// Fills an empty bucket, if the entries fit into memory.
    fn fill(&mut self, number: usize, mut entries: Vec<CopiedEntry>, max_bytes: usize) {
        if entries.is_empty() {
            return;
        }

        let bytes: usize = entries.iter().map(CopiedEntry::bytes).sum();
        if self.used_bytes.load(Relaxed) + bytes > max_bytes {
            if !self.is_truncated {
                tracing::warn!("other nodes have too many subscriptions; PUBLISH counts only some");
            }
            self.is_truncated = true;
            return;
        }
        self.used_bytes.fetch_add(bytes, Relaxed);

        for CopiedEntry { entry, pattern } in &entries {
            self.counts
                .insert(self.fingerprint(entry.kind, &entry.name), entry.subscribers as usize);

            let Some(pattern) = pattern else { continue };
            let counted = (Arc::clone(pattern), entry.subscribers as usize);
            let patterns = self.prefixes.entry(indexed_prefix(pattern)).or_default();
            patterns.insert(pattern.source().clone(), counted);
        }
        entries.shrink_to_fit();
        self.buckets.insert(number, entries);
    }
}

impl Drop for CopyState {
    fn drop(&mut self) {
        let bytes = self.buckets.values().flatten().map(CopiedEntry::bytes).sum();
        self.used_bytes.fetch_sub(bytes, Relaxed);
    }
}

impl CopiedEntry {
    /// `None` for an invalid pattern.
    fn new(entry: SummaryEntry) -> Option<Self> {
        if entry.kind != ChannelKind::Pattern {
            return Some(Self { entry, pattern: None });
        }
        let pattern = Pattern::new(&entry.name, &mut Steps::default()).ok()?;
        Some(Self { entry, pattern: Some(Arc::new(pattern)) })
    }

    /// The memory charged. Each step that a pattern can take counts as a byte, so that the same
    /// limit bounds the work of a `PUBLISH`.
    fn bytes(&self) -> usize {
        let compiled = self.pattern.as_ref().map_or(0, |pattern| {
            PATTERN_BYTES + pattern.held_bytes() + pattern.steps_max(CHANNEL_BYTES_MAX)
        });
        ENTRY_BYTES + self.entry.name.len() + compiled
    }
}
