//! The limits of a run, drawn from its seed.
//!
//! Each limit is missing in many runs, and so small in the others that ordinary requests reach it
//! (swarm testing, Groce et al., ISSTA '12). With all limits in every run, the first refusal would
//! hide the code behind the others.

use std::collections::BTreeMap;
use std::fmt;

use keyspace::redis::error::Abort;
use keyspace::redis::reply::Reply;
use rand::RngExt;
use rand::rngs::StdRng;
use sagedb_base::knobs;
use sagedb_types::key::Key;
use sagedb_types::kv::eviction::MemoryPolicy;

use crate::sim::net::{HostAddr, ZONES};

const KIB: usize = 1024;
const MEMORY_POLICIES: [MemoryPolicy; 6] = [
    MemoryPolicy::Noeviction,
    MemoryPolicy::Noeviction,
    MemoryPolicy::Noeviction,
    MemoryPolicy::AllkeysLru,
    MemoryPolicy::VolatileLru,
    MemoryPolicy::VolatileTtl,
];
/// Disk reserves, in bytes. The log outruns the small one. Within the large one, deletes work.
const DISK_RESERVES: [usize; 2] = [32 * KIB, 128 * KIB * KIB];

/// The greatest round-trip times between zones, in milliseconds. Near zones are frequent, because
/// a run with them has more requests.
const DISTANCES_MS_MAX: [u64; 6] = [0, 0, 0, 20, 150, 300];

const PLANNED_RUNS_ONE_IN: u32 = 4;

/// The limits of every machine in a run; `None` for no limit.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::sim) struct SimConfig {
    /// In bytes.
    pub(in crate::sim) max_memory: Option<u64>,
    pub(in crate::sim) memory_policy: MemoryPolicy,
    pub(in crate::sim) disk_bytes: Option<usize>,
    /// The disk reserve, in bytes.
    pub(in crate::sim) min_free_disk: usize,
    /// The largest step budget of a request.
    pub(in crate::sim) steps_max: Option<usize>,
    /// The memory of a coordinator, in bytes. Unread replies may take a share of it.
    pub(in crate::sim) coordinator_memory: Option<u64>,
    /// The round-trip times between the zones, in milliseconds.
    pub(in crate::sim) distances: [u64; ZONES],
    pub(in crate::sim) knobs: TinyKnobs,
    pub(in crate::sim) leases: Leases,
    /// Whether the run has only planned events: handovers, graceful restarts and moves. Nothing
    /// then excuses a lost reply or element.
    pub(in crate::sim) is_planned: bool,
}

/// The replicas that have `--lease-reads`.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::sim) enum Leases {
    #[default]
    Nowhere,
    EveryOther,
    Everywhere,
}

impl Leases {
    pub(in crate::sim) fn are_used_at(self, addr: HostAddr) -> bool {
        match self {
            Self::Nowhere => false,
            Self::EveryOther => addr.is_multiple_of(2),
            Self::Everywhere => true,
        }
    }
}

/// For each of [`knobs::ALL`], its value if the run has made it tiny.
#[derive(Clone, Copy, Default)]
pub(in crate::sim) struct TinyKnobs([Option<u32>; knobs::ALL.len()]);

impl TinyKnobs {
    fn draw(rng: &mut StdRng) -> Self {
        Self(std::array::from_fn(|at| {
            let value = rng.random_bool(0.5).then(|| log_uniform(rng, knobs::ALL[at].tiny, 3))?;

            // A cancelled pop relies on its nil being remembered, which any real limit ensures.
            let limits_replies = knobs::ALL[at].name == knobs::SESSION_ANSWER_BYTES_MAX.name;
            let least = if limits_replies { Reply::NilArray.held_bytes() } else { 0 };
            value.max(least).try_into().ok()
        }))
    }

    pub(in crate::sim) fn value(&self, name: &str) -> Option<usize> {
        let at = knobs::ALL.iter().position(|knob| knob.name == name)?;
        self.0[at]?.try_into().ok()
    }
}

impl fmt::Debug for TinyKnobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tiny = knobs::ALL.iter().filter_map(|knob| Some((knob.name, self.value(knob.name)?)));
        f.debug_map().entries(tiny).finish()
    }
}

impl SimConfig {
    /// A random configuration.
    pub(in crate::sim) fn draw(rng: &mut StdRng) -> Self {
        let max_memory = rng.random_bool(0.6).then(|| log_uniform(rng, 2 * KIB, 6) as u64);
        let policy = MEMORY_POLICIES[rng.random_range(0..MEMORY_POLICIES.len())];
        let min_free_disk = DISK_RESERVES[rng.random_range(0..DISK_RESERVES.len())];
        let farthest = DISTANCES_MS_MAX[rng.random_range(0..DISTANCES_MS_MAX.len())];
        let distances = [(); ZONES].map(|()| rng.random_range(farthest / 2..=farthest));
        let knobs = TinyKnobs::draw(rng);
        let leases = [Leases::Nowhere, Leases::EveryOther, Leases::Everywhere];
        let leases = leases[rng.random_range(0..leases.len())];
        if rng.random_ratio(1, PLANNED_RUNS_ONE_IN) {
            return Self {
                min_free_disk,
                distances,
                knobs,
                leases,
                is_planned: true,
                ..Self::default()
            };
        }

        Self {
            distances,
            knobs,
            leases,
            is_planned: false,
            max_memory,
            memory_policy: max_memory.map_or(MemoryPolicy::Noeviction, |_| policy),
            disk_bytes: rng
                .random_bool(0.35)
                .then(|| min_free_disk + log_uniform(rng, 128 * KIB, 3)),
            min_free_disk,
            steps_max: rng.random_bool(0.4).then(|| log_uniform(rng, 32, 7)),
            coordinator_memory: rng.random_bool(0.3).then(|| log_uniform(rng, 128 * KIB, 4) as u64),
        }
    }

    /// The same without the limits that a large value would exceed on its own.
    pub(in crate::sim) fn for_large_values(self) -> Self {
        Self { max_memory: None, memory_policy: MemoryPolicy::Noeviction, disk_bytes: None, ..self }
    }

    /// Whether the run can reach this limit.
    pub(in crate::sim) fn has(&self, limit: Limit) -> bool {
        match limit {
            Limit::Memory | Limit::Pacing => self.max_memory.is_some(),
            Limit::Throttle => self.knobs.value(knobs::INDEX_BACKLOG_BYTES.name).is_some(),
            Limit::Eviction => self.memory_policy != MemoryPolicy::Noeviction,
            Limit::DiskReserve | Limit::DiskSpace => self.disk_bytes.is_some(),
            Limit::Steps => self.steps_max.is_some(),
            Limit::Output => self.coordinator_memory.is_some(),
            Limit::RememberedReply => {
                !self.is_planned && self.knobs.value(knobs::SESSION_ANSWER_BYTES_MAX.name).is_some()
            }
        }
    }
}

/// A number from `min` to `min << doublings`. Each doubling is equally likely.
fn log_uniform(rng: &mut StdRng, min: usize, doublings: u32) -> usize {
    let from = min << rng.random_range(0..doublings);
    rng.random_range(from..2 * from)
}

/// A limit that a run can reach.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::sim) enum Limit {
    Memory,
    Eviction,
    /// A leader refuses writes to keep its reserve.
    DiskReserve,
    /// A replica stops, because a write to its disk has failed.
    DiskSpace,
    Steps,
    /// A coordinator disconnects a slow reader.
    Output,
    /// A leader fails with a reply that is too long for its group to remember.
    RememberedReply,
    /// A write waits for a snapshot until its client times out.
    Pacing,
    /// A write waits for the search indexer until its client times out.
    Throttle,
}

impl Limit {
    pub(in crate::sim) const ALL: [Self; 9] = [
        Self::Memory,
        Self::Eviction,
        Self::DiskReserve,
        Self::DiskSpace,
        Self::Steps,
        Self::Output,
        Self::RememberedReply,
        Self::Pacing,
        Self::Throttle,
    ];

    /// The limit at which a Redis client's request is refused with this error.
    pub(in crate::sim) fn of_error(error: &str) -> Option<Self> {
        match error.split(' ').next() {
            Some("OOM") => Some(Self::Memory),
            Some("MISCONF") => Some(Self::DiskReserve),
            _ => (error == Abort::Timeout.to_string()).then_some(Self::Steps),
        }
    }
}

/// The evictions in all logs. Only these excuse a missing value, and only if the policy allows it.
#[derive(Debug, Default)]
pub(in crate::sim) struct Evictions {
    policy: MemoryPolicy,
    /// When the evictions of each key were logged, in milliseconds since the start.
    logged: BTreeMap<Vec<u8>, Vec<u64>>,
}

impl Evictions {
    pub(in crate::sim) fn new(policy: MemoryPolicy) -> Self {
        Self { policy, logged: BTreeMap::new() }
    }

    pub(in crate::sim) fn record(&mut self, key: &Key, now: u64) {
        self.logged.entry(key.as_bytes().to_vec()).or_default().push(now);
    }

    /// The earliest time at which a value may have been evicted whose write began at `written`.
    pub(in crate::sim) fn first_since(
        &self,
        key: &str,
        has_ttl: bool,
        written: u64,
    ) -> Option<u64> {
        let is_allowed = match self.policy {
            MemoryPolicy::Noeviction => false,
            MemoryPolicy::AllkeysLru => true,
            MemoryPolicy::VolatileLru | MemoryPolicy::VolatileTtl => has_ttl,
        };
        let logged = self.logged.get(key.as_bytes()).filter(|_| is_allowed)?;
        logged.iter().copied().find(|at| *at >= written)
    }
}
