//! Samples the writes of a ring of one group, to predict which would span groups in a larger ring.
//!
//! A sample has the keys that a write really uses, so it includes those that a script computes.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;

use keyspace::Permission;
use keyspace::command::Access;
use keyspace::redis::names;
use keyspace::slot::hash_part;
use parking_lot::Mutex;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::redis::Unit;
use sagedb_types::key::Key;
use sagedb_types::kv::txn::Txn;
use sagedb_types::ring::colocation::ColocationRule;
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::topology::Epoch;

use crate::store::state::State;

const SAMPLES_MAX: usize = 256;
/// Once there are enough samples, one write in this many is sampled. A prime doesn't fall in step
/// with the cycles of programs.
const SAMPLING_INTERVAL: usize = 61;
/// A sample looks at this many keys.
const SAMPLED_KEYS_MAX: usize = 64;

/// The newest samples, and the topology by which they were judged. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteSamples(Arc<Mutex<(Epoch, VecDeque<Sample>)>>);

/// What a write would be in a large ring.
#[derive(Clone, Debug)]
pub(crate) enum Sample {
    SingleShard,
    /// A cross-shard transaction, and a rule that would colocate its keys.
    CrossShard(Option<ColocationRule>),
}

impl WriteSamples {
    /// The samples that were judged by the topology of this epoch.
    pub(crate) fn of(&self, epoch: Epoch) -> VecDeque<Sample> {
        let (judged_by, samples) = &*self.0.lock();
        if *judged_by == epoch { samples.clone() } else { VecDeque::new() }
    }

    /// Adds a sample, and returns the number of writes to skip before the next one.
    fn add(&self, epoch: Epoch, sample: Sample) -> usize {
        let (judged_by, samples) = &mut *self.0.lock();
        if *judged_by != epoch {
            *judged_by = epoch;
            samples.clear();
        }

        samples.push_back(sample);
        if samples.len() <= SAMPLES_MAX {
            return 0;
        }
        samples.pop_front();
        SAMPLING_INTERVAL - 1
    }
}

/// Observes one request while it executes.
pub(super) struct Sampler<'a> {
    samples: &'a WriteSamples,
    /// The number of writes before the next sample.
    pub(super) skip: Cell<usize>,
    keys: RefCell<Vec<Key>>,
}

impl<'a> Sampler<'a> {
    pub(super) fn new(samples: &'a WriteSamples, skip: usize) -> Self {
        Self { samples, skip: Cell::new(skip), keys: RefCell::default() }
    }

    /// Records that the current write uses a key.
    #[inline]
    pub(super) fn record(&self, permission: Permission<'_>) {
        if self.skip.get() == 0
            && let Permission::Read(key) | Permission::Write(key) = permission
        {
            let mut keys = self.keys.borrow_mut();
            if keys.len() < SAMPLED_KEYS_MAX && !keys.contains(key) {
                keys.push(key.clone());
            }
        }
    }

    /// Ends a Redis unit, or else an HTTP write.
    #[inline]
    pub(super) fn end(&self, write: &ClientWrite, unit: Option<&Unit>, state: &State) {
        let skip = self.skip.get().checked_sub(1);
        self.skip.set(skip.unwrap_or_else(|| self.sample(write, unit, state)));
    }

    /// Returns the number of writes to skip next.
    #[cold]
    fn sample(&self, write: &ClientWrite, unit: Option<&Unit>, state: &State) -> usize {
        let mut keys = self.keys.take();
        let topology = match &state.claim {
            Some(claim) if claim.topology.groups.len() == 1 => &claim.topology,
            _ => return SAMPLING_INTERVAL - 1,
        };

        let is_atomic = match unit {
            Some(unit) if unit.access() == Access::Read || unit.calls().is_empty() => return 0,
            Some(_) => true,
            None => matches!(write, ClientWrite::Txn(Txn::Atomic { .. })),
        };
        if !is_atomic {
            return self.samples.add(topology.epoch, Sample::SingleShard);
        }

        // A transaction locks its declared keys, even those that it doesn't use.
        let declared = unit.map_or_else(|| write.keys().cloned().collect(), Unit::keys);
        keys.extend(declared.into_iter().take(SAMPLED_KEYS_MAX));
        keys.retain(|key| !names::is_internal(key));
        self.samples.add(topology.epoch, judge(&keys, &topology.partitioner))
    }
}

fn judge(keys: &[Key], partitioner: &Partitioner) -> Sample {
    // Keys with one token are in one group, however large the ring is.
    let mut tokens = keys.iter().map(|key| partitioner.token(key));
    let first = tokens.next();
    if tokens.all(|token| Some(token) == first) {
        return Sample::SingleShard;
    }

    // Rules apply only to keys without hash tags.
    let names: Vec<_> = keys.iter().map(|key| names::split(key).1).collect();
    let are_untagged = names.iter().all(|name| hash_part(name).len() == name.len());
    Sample::CrossShard(if are_untagged { ColocationRule::for_names(&names) } else { None })
}
