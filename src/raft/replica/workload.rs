//! What clients ask of a replica: how much, and whether it would span groups in a larger ring.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use keyspace::command::Access;
use keyspace::redis::names;
use keyspace::slot::hash_part;
use parking_lot::Mutex;
use sagedb_protocol::command::ClientWrite;
use sagedb_types::host;
use sagedb_types::http::ring::ShardingAdvice;
use sagedb_types::key::Key;
use sagedb_types::kv::txn::Txn;
use sagedb_types::ring::colocation::ColocationRule;
use sagedb_types::ring::topology::Epoch;

use crate::raft::shared::shared_state::SharedState;
use crate::store::state::State;

/// The rate of operations is measured over at least this time.
const RATE_WINDOW: Duration = Duration::from_secs(1);
/// At this many operations of clients per second, a move pauses for as long as it works.
const EVEN_PAUSE_RATE: u32 = 200;
/// A step that takes longer than some milliseconds mostly waits for a slow disk or for clients.
const MOVE_PAUSE_MAX: Duration = Duration::from_millis(25);
const SAMPLES_MAX: usize = 256;
/// Once there are enough samples, one write in this many is sampled. A prime doesn't fall in step
/// with the cycles of programs.
const SAMPLING_INTERVAL: usize = 61;
/// A sample looks at this many keys.
const SAMPLED_KEYS_MAX: usize = 64;

#[derive(Default)]
pub(crate) struct Workload {
    meter: Mutex<RateMeter>,
    sampler: Mutex<WriteSampler>,
}

#[derive(Default)]
struct RateMeter {
    window_end: Option<Instant>,
    operations: u64,
    /// Operations per second in the last complete window.
    rate: u64,
}

#[derive(Default)]
struct WriteSampler {
    /// The number of writes before the next sample.
    skip: usize,
    /// The topology by which the samples were judged.
    epoch: Epoch,
    samples: VecDeque<KeySpread>,
}

/// Whether the keys of a write hash to one token. If not, `cure` is a rule that would colocate
/// them.
enum KeySpread {
    OneToken,
    SeveralTokens { cure: Option<ColocationRule> },
}

impl Workload {
    /// Counts operations of clients.
    pub(crate) fn count(&self, operations: usize, now: Instant) {
        let mut meter = self.meter.lock();
        let window_end = *meter.window_end.get_or_insert_with(|| now + RATE_WINDOW);
        if now >= window_end {
            let elapsed = RATE_WINDOW + (now - window_end);
            let rate = meter.operations * 1000 / elapsed.as_millis().try_into().unwrap_or(u64::MAX);
            *meter = RateMeter { window_end: Some(now + RATE_WINDOW), operations: 0, rate };
        }
        meter.operations += operations as u64;
    }

    /// The recent number of operations per second.
    pub(crate) fn rate(&self) -> u64 {
        self.count(0, host::now());
        self.meter.lock().rate
    }

    /// How long a move pauses after a step that `took` this long. Clients need the same processors,
    /// so the pause grows with their load: from nothing to twice the time of the step.
    pub(crate) fn move_pause(&self, took: Duration) -> Duration {
        let rate = u32::try_from(self.rate()).unwrap_or(u32::MAX).min(2 * EVEN_PAUSE_RATE);
        (took * rate / EVEN_PAUSE_RATE).min(MOVE_PAUSE_MAX)
    }

    /// Counts the operations of a write, and samples some.
    pub(crate) fn record(&self, write: &ClientWrite, state: &SharedState) {
        let mut sampler = self.sampler.lock();
        if let ClientWrite::Redis(pipeline) = write {
            self.count(pipeline.units.len(), host::now());
            for unit in pipeline.units.iter().filter(|unit| unit.access() > Access::Read) {
                sampler.offer(|| unit.keys(), state);
            }
        } else {
            self.count(1, host::now());
            // A batch is not atomic, so it needs no cross-shard transaction, wherever its keys are.
            if !matches!(write, ClientWrite::Txn(Txn::Batch { .. })) {
                sampler.offer(|| write.keys().cloned().collect(), state);
            }
        }
    }

    /// A summary of the samples, if the ring has one group and has not changed since.
    pub(crate) fn advice(&self, state: &State) -> Option<ShardingAdvice> {
        let sampler = self.sampler.lock();
        let topology = &state.claim.as_ref()?.topology;
        if topology.groups.len() > 1 || topology.epoch != sampler.epoch {
            return None;
        }

        let mut advice = ShardingAdvice::default();
        for sample in &sampler.samples {
            advice.sampled += 1;
            if let KeySpread::SeveralTokens { cure } = sample {
                advice.cross_shard += 1;
                if let Some(rule) = cure {
                    *advice.suggestions.entry(rule.to_string()).or_default() += 1;
                }
            }
        }
        Some(advice)
    }
}

impl WriteSampler {
    /// Samples a write, unless it is to be skipped. Only a sampled write computes its `keys`.
    fn offer(&mut self, keys: impl FnOnce() -> Vec<Key>, state: &SharedState) {
        if let Some(skip) = self.skip.checked_sub(1) {
            self.skip = skip;
            return;
        }

        // Samples that were judged by another topology no longer count.
        let Some(claim) = state.read(|state| state.claim.clone()) else { return };
        if self.epoch != claim.topology.epoch {
            self.epoch = claim.topology.epoch;
            self.samples.clear();
        }

        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
            self.skip = SAMPLING_INTERVAL - 1;
        }

        // Keys with one token are in one group, however large the ring is.
        let mut keys = keys();
        keys.truncate(SAMPLED_KEYS_MAX);
        let mut tokens = keys.iter().map(|key| claim.topology.partitioner.token(key));
        let first = tokens.next();
        if tokens.all(|token| Some(token) == first) {
            self.samples.push_back(KeySpread::OneToken);
            return;
        }

        // Suggest a colocation rule only for keys without hash tags.
        let names: Vec<_> = keys.iter().map(|key| names::split(key).1).collect();
        let are_untagged = names.iter().all(|name| hash_part(name).len() == name.len());
        let cure = if are_untagged { ColocationRule::for_names(&names) } else { None };
        self.samples.push_back(KeySpread::SeveralTokens { cure });
    }
}
