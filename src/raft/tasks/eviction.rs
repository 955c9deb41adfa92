//! Evicts keys, so that the process stays within `--max-memory`. The leader chooses the victims
//! from a random sample, as Redis does, and logs their deletion. `docs/decisions/storage.md` has
//! the reasons.
//!
//! The limit is for the whole heap, but evicting until the heap shrinks would delete every key:
//! while a snapshot is written, deleted keys stay in memory. So the maps get a budget, the limit
//! minus the least that everything else has lately needed, apart from such retained memory. The
//! replicas of a process share the budget.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use keyspace::redis::names;
use parking_lot::Mutex;
use sagedb_base::limits::CLOCK_OFFSET_MS_MAX;
use sagedb_base::small::SmallMap;
use sagedb_types::clock::TimestampMs;
use sagedb_types::deadline::Deadline;
use sagedb_types::host::{self, ProcessLocal};
use sagedb_types::ids::NodeId;
use sagedb_types::item::Version;
use sagedb_types::key::Key;
use sagedb_types::kv::eviction::MemoryPolicy;
use sagedb_types::timeouts::distance;
use tokio::time::sleep;

use crate::executor::{Job, recency};
use crate::raft::replica::Replica;
use crate::raft::shared::memory_budget::{Eviction, RESTORES};
use crate::store::footprint;
use crate::store::map::{Map, Stored};
use crate::store::state::State;
use crate::store::threads::on_thread;

const CHECK_INTERVAL: Duration = Duration::from_millis(20);
const EVICTION_TIMEOUT: Duration = Duration::from_secs(2);
/// Memory besides the maps counts once it has lasted this long, unlike a burst of requests.
const OVERHEAD_WINDOW: Duration = Duration::from_secs(4);
/// Writes wait while the map is this many bytes too large.
const EXCESS_BYTES_MAX: u64 = 8 * 1024 * 1024;
/// A sample has this many keys for each victim, but at least [`SAMPLES_MIN`].
const SAMPLES_PER_VICTIM: usize = 8;
const SAMPLES_MIN: usize = 256;
/// The most victims of one sample, and of one job.
const VICTIMS_MAX: usize = 8192;
const JOB_VICTIMS_MAX: usize = 512;

/// The maps of all replicas in this process.
static MAPS: ProcessLocal<Mutex<SmallMap<NodeId, Usage>>> = ProcessLocal::new(Mutex::default);

#[derive(Clone, Copy, Debug)]
struct Usage {
    bytes: u64,
    /// Whether the policy allows evicting any of its keys.
    can_shrink: bool,
}

/// A replica's entry in [`MAPS`].
struct Registration(NodeId);

impl Registration {
    /// Records the replica's usage, and returns that of all.
    fn update(&self, usage: Usage) -> Vec<Usage> {
        let maps = MAPS.get();
        let mut maps = maps.lock();
        maps.insert(self.0, usage);
        maps.values().copied().collect()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        MAPS.get().lock().remove(&self.0);
    }
}

/// Evicts keys for as long as the replica runs, if it has a limit and a policy that allows it.
pub(crate) async fn run(replica: Replica) {
    let mut changes = replica.state.settings_changes();
    loop {
        let policy = replica.memory_policy();
        if let Some(max) = replica.options.max_memory
            && policy != MemoryPolicy::Noeviction
        {
            enforce(&replica, policy, max).await;
        } else {
            replica.memory_budget.set_eviction(Eviction::Impossible);
            replica.memory_budget.policy.send_replace(Some(policy));
            changes.changed().await.ok();
        }
    }
}

/// Keeps the process within `max` bytes, until the policy changes.
async fn enforce(replica: &Replica, policy: MemoryPolicy, max: u64) {
    let registration = Registration(replica.group.me.node);
    let mut overhead = Minimum { window: OVERHEAD_WINDOW, candidates: VecDeque::new() };
    let mut tenure: Option<Tenure> = None;
    // A new leader may not have applied the last change of the policy yet.
    let is_current = || replica.knows_all_writes() && replica.memory_policy() == policy;

    while replica.memory_policy() == policy {
        let now = BothClocks { instant: host::now(), wall_ms: replica.time.now().wall_ms };
        tenure = replica.group.leads().then(|| tenure.unwrap_or(Tenure::begin(now)).advanced(now));

        let is_migrating = replica.state.read(State::retains_expired);
        let own = replica.state.read(|state| {
            state.check_loaded().map(|()| Usage {
                bytes: state.map.memory_with_indexes(),
                can_shrink: policy == MemoryPolicy::AllkeysLru
                    || state.map.next_expiry(0).is_some(),
            })
        });
        let Ok(own) = own else {
            // A replica that loads a snapshot keeps its share of the memory.
            sleep(CHECK_INTERVAL).await;
            continue;
        };
        let all = registration.update(own);

        let used = footprint::live();
        if used < max / 2 {
            // The caches for watchers and followers may not have filled yet.
            overhead.candidates.clear();
        } else if policy != MemoryPolicy::VolatileTtl {
            recency::enable(max / 32);
        }

        // The maps share what the rest of the process leaves of the limit.
        let maps_bytes: u64 = all.iter().map(|map| map.bytes).sum();
        let overhead = overhead.observe(used.saturating_sub(maps_bytes));
        // A little stays free, so that a group with nothing to evict can still write.
        let budget = max - max / 64 - overhead.min(max / 2);
        let budget = budget.saturating_add(RESTORES.get().allowance(max));
        let excess = own.bytes.saturating_sub(fair_share(&all, budget));

        let has_evicted = if is_migrating {
            replica.memory_budget.set_eviction(Eviction::Suspended);
            false
        } else if let Some(tenure) = tenure.filter(|_| own.can_shrink && excess > 0 && is_current())
        {
            replica.evict(policy, excess, tenure).await
        } else {
            let eviction = if own.can_shrink { Eviction::Possible } else { Eviction::Impossible };
            replica.memory_budget.set_eviction(eviction);
            false
        };
        replica.memory_budget.policy.send_replace(Some(policy));

        // While much is left to evict, the next round follows without a pause.
        if !has_evicted || excess < EXCESS_BYTES_MAX / 8 {
            sleep(CHECK_INTERVAL).await;
        }
    }
}

impl Replica {
    /// Evicts keys of up to `excess` bytes. Returns whether the jobs were applied.
    async fn evict(&self, policy: MemoryPolicy, excess: u64, tenure: Tenure) -> bool {
        let state = self.state.frozen();
        let victims =
            on_thread(move || victims(&state, policy, excess, tenure)).await.unwrap_or_default();

        self.memory_budget.set_eviction(if victims.is_empty() {
            Eviction::Impossible
        } else if excess > EXCESS_BYTES_MAX {
            Eviction::Behind
        } else {
            Eviction::Possible
        });

        let deadline = Deadline::after(distance::timeout(EVICTION_TIMEOUT));
        let submit = |victims: &[_]| self.submit(Job::Evict(victims.to_vec()), deadline);
        let is_applied = try_join_all(victims.chunks(JOB_VICTIMS_MAX).map(submit)).await.is_ok();

        // The search indexes shrink a moment later. The next round must not evict for them again.
        let has_shrunk = |state: &State| match state.map.indexing() {
            Some(indexing) => !victims.iter().any(|(key, _)| indexing.is_dirty(key)),
            None => true,
        };
        self.state.wait_for_indexer(&has_shrunk, EVICTION_TIMEOUT).await;
        is_applied && !victims.is_empty()
    }
}

/// The most bytes that a map may take so that all fit into `budget` (max-min fairness). For
/// example, maps of 10, 60 and 80 MB with a budget of 100 MB may take 45 MB each.
fn fair_share(maps: &[Usage], budget: u64) -> u64 {
    let fixed: u64 = maps.iter().filter(|map| !map.can_shrink).map(|map| map.bytes).sum();
    let mut sizes: Vec<u64> =
        maps.iter().filter(|map| map.can_shrink).map(|map| map.bytes).collect();
    sizes.sort_unstable();

    // A map that needs less than an equal share leaves the rest to the larger maps.
    let mut left = budget.saturating_sub(fixed);
    for (smaller, size) in sizes.iter().enumerate() {
        let share = left / (sizes.len() - smaller) as u64;
        if *size > share {
            return share;
        }
        left -= size;
    }
    u64::MAX
}

/// Keys of about `excess` bytes, or fewer, in the policy's eviction order.
fn victims(
    state: &State,
    policy: MemoryPolicy,
    excess: u64,
    tenure: Tenure,
) -> Vec<(Key, Version)> {
    let map = &state.map;
    let average = map.memory_with_indexes() / map.len().max(1) as u64;
    let wanted = usize::try_from(excess / average.max(1) + 1).unwrap_or(0).min(VICTIMS_MAX);
    let samples = (wanted * SAMPLES_PER_VICTIM).max(SAMPLES_MIN);

    let expiring = |(_, key): (_, Key)| map.find(&key);
    let is_evictable = |Stored { key, header, .. }: &Stored<'_>| {
        state.check_owned(key).is_ok()
            && !names::is_internal(key)
            && !state.open_txns.locks(key)
            && !header.expires.has_passed(state.clock)
    };

    let mut candidates: Vec<Stored<'_>> = match policy {
        // No key may be evicted during a migration, and one may have begun since the caller looked.
        _ if state.retains_expired() => Vec::new(),
        MemoryPolicy::Noeviction => Vec::new(),
        MemoryPolicy::AllkeysLru => sample(map.len(), samples)
            .filter_map(|rank| map.range(rank..rank + 1).next().filter(is_evictable))
            .collect(),
        MemoryPolicy::VolatileLru => sample(map.expiring_keys(), samples)
            .filter_map(|rank| map.find(&map.expiring_key(rank)?).filter(is_evictable))
            .collect(),
        MemoryPolicy::VolatileTtl => {
            map.expiries().filter_map(expiring).filter(is_evictable).take(wanted).collect()
        }
    };

    // The least recently used keys go first. `VolatileTtl` is already ordered by expiry.
    if policy != MemoryPolicy::VolatileTtl {
        candidates.sort_by_cached_key(|Stored { key, header, .. }| {
            // Reads at earlier leaders are unknown. By its last write, a key that has long been
            // hot would go first. So such keys go in random order.
            let used = tenure.last_use(recency::last_read(key), header.ts);
            (used, if used.is_none() { host::random() } else { 0 })
        });
    }

    let mut chosen = Vec::new();
    let mut freed = 0;
    for victim in candidates.into_iter().take(wanted) {
        if freed >= excess {
            break;
        }
        let indexed = map.indexing().map_or(0, |indexing| indexing.indexes.memory_of(&victim.key));
        freed += (Map::memory_of(&victim) + indexed) as u64;
        chosen.push((victim.key, victim.header.version));
    }
    chosen
}

/// A simultaneous reading of the monotonic clock and the wall clock.
#[derive(Clone, Copy)]
struct BothClocks {
    instant: Instant,
    wall_ms: TimestampMs,
}

impl BothClocks {
    /// When the wall clock shows `wall_ms`, if it is never stepped.
    fn instant_of(self, wall_ms: TimestampMs) -> Option<Instant> {
        let distance = Duration::from_millis(wall_ms.abs_diff(self.wall_ms));
        if wall_ms < self.wall_ms {
            self.instant.checked_sub(distance)
        } else {
            self.instant.checked_add(distance)
        }
    }
}

/// The time for which this replica has led, and so has seen how keys were used.
#[derive(Clone, Copy)]
struct Tenure {
    since: Instant,
    now: BothClocks,
    /// The moment at which the wall clock was furthest ahead of the monotonic clock.
    most_ahead: BothClocks,
}

impl Tenure {
    fn begin(now: BothClocks) -> Self {
        Self { since: now.instant, now, most_ahead: now }
    }

    fn advanced(self, now: BothClocks) -> Self {
        let is_further_ahead = self.most_ahead.instant_of(now.wall_ms) >= Some(now.instant);
        Self { now, most_ahead: if is_further_ahead { now } else { self.most_ahead }, ..self }
    }

    /// When a key was last read or written, unless that was before the tenure.
    ///
    /// The time of a write is a wall clock's. If it is in the future, the write came before the
    /// clock was set back.
    fn last_use(self, read: Option<Instant>, written_ms: TimestampMs) -> Option<Instant> {
        // A cross-shard transaction has the time of another machine, which may be a little ahead.
        let latest = self.now.instant + Duration::from_millis(CLOCK_OFFSET_MS_MAX);
        let written = [self.now, self.most_ahead]
            .into_iter()
            .find_map(|clocks| clocks.instant_of(written_ms).filter(|at| *at <= latest));

        read.max(written).filter(|used| *used >= self.since)
    }
}

/// Up to `count` different random numbers below `len`, in ascending order.
fn sample(len: usize, count: usize) -> impl Iterator<Item = usize> {
    let count = count.min(len);

    // Draw one number from each of `count` ranges of about equal size.
    (0..count).map(move |part| {
        let from = part * len / count;
        let to = (part + 1) * len / count;
        from + usize::try_from(host::random()).unwrap_or(0) % (to - from)
    })
}

/// The minimum within a sliding window.
struct Minimum {
    window: Duration,
    /// Both the times and the values ascend.
    candidates: VecDeque<(Instant, u64)>,
}

impl Minimum {
    /// Records a value, and returns the minimum of the window.
    fn observe(&mut self, value: u64) -> u64 {
        let now = host::now();
        self.candidates.retain(|(at, other)| *other < value && now - *at < self.window);
        self.candidates.push_back((now, value));
        self.candidates[0].1
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_write_keeps_its_age_when_the_wall_clock_is_set_back() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let clocks = |seconds, wall_ms| BothClocks { instant: at(seconds), wall_ms };

        // The clock is set back by 30 s after the second reading.
        let tenure = Tenure::begin(clocks(0, 100_000))
            .advanced(clocks(60, 160_000))
            .advanced(clocks(62, 132_000));

        assert_eq!(tenure.last_use(None, 159_000), Some(at(59)));
        assert_eq!(tenure.last_use(None, 131_000), Some(at(61)));
        assert_eq!(tenure.last_use(Some(at(62)), 159_000), Some(at(62)));
        assert_eq!(tenure.last_use(None, 50_000), None, "before the tenure");
        assert_eq!(tenure.last_use(None, 900_000), None, "by another machine's wrong clock");
    }

    proptest! {
        #[test]
        fn maps_shrink_to_the_budget_and_no_further(
            maps in vec((0..1000_u64, any::<bool>()), 1..6), budget in 0..4000_u64,
        ) {
            let maps = maps.into_iter().map(|(bytes, can_shrink)| Usage { bytes, can_shrink });
            let maps: Vec<Usage> = maps.collect();
            let total = |share: u64| -> u64 {
                maps.iter().map(|map| if map.can_shrink { map.bytes.min(share) } else { map.bytes }).sum()
            };
            let share = fair_share(&maps, budget);
            prop_assert!(total(share) <= budget.max(total(0)));
            prop_assert!(share == u64::MAX || total(share + 1) > budget);
        }

        #[test]
        fn a_sample_has_different_ranks(len in 0..300_usize, count in 0..300_usize) {
            let ranks: Vec<usize> = sample(len, count).collect();
            prop_assert_eq!(ranks.len(), len.min(count));
            prop_assert!(ranks.is_sorted_by(|a, b| a < b) && ranks.iter().all(|rank| *rank < len));
        }
    }
}
