//! Applying entries to the state, and reading it, with few and many keys.
//!
//! The group is one of three and checks that it owns each key. No snapshot shares the state, so no
//! node of the map is copied. Not measured: the executor, the lock, the watch history and the
//! checkpoints.

use std::hint::black_box;
use std::time::{Duration, Instant};

use criterion::{BenchmarkId, Criterion, Throughput};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use sagedb::store::apply::apply;
use sagedb::store::state::State;
use sagedb_protocol::command::Action;
use sagedb_protocol::log::Entry;
use sagedb_protocol::output::{Applied, Output};
use sagedb_types::ids::SessionId;
use sagedb_types::key::Key;
use sagedb_types::kv::write::KeyWritten;
use sagedb_types::kv::write_id::SessionWriteId;

use crate::data;

/// Numbers of keys.
const SIZES: [usize; 3] = [1000, 100_000, 1_000_000];
/// The number of reads that are timed together.
const READS_TIMED: u64 = 1024;
const SESSION: SessionId = SessionId(1);

pub(crate) fn benches(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("apply");
    for keys in SIZES {
        let mut machine = None;
        for (kind, named) in [("put", false), ("named_put", true)] {
            for batch in [1, 64] {
                group.throughput(Throughput::Elements(batch));
                let id = BenchmarkId::new(format!("{kind}_{batch}"), keys);
                group.bench_function(id, |bencher| {
                    let machine = machine.get_or_insert_with(|| Machine::new(keys));
                    bencher.iter_custom(|rounds| machine.puts(batch, named, rounds));
                });
            }
        }
        group.throughput(Throughput::Elements(1));
        group.bench_function(BenchmarkId::new("read", keys), |bencher| {
            let machine = machine.get_or_insert_with(|| Machine::new(keys));
            bencher.iter_custom(|rounds| machine.reads(rounds));
        });
    }
    group.finish();
}

/// A state and a source of random keys.
struct Machine {
    state: State,
    /// The numbers of all keys.
    numbers: Vec<u64>,
    random: SmallRng,
    /// The number of batches with write ids.
    named: u64,
}

impl Machine {
    fn new(keys: usize) -> Self {
        let (mut state, numbers) = data::state(keys, data::value);
        let open = data::entry(state.next_index(), Action::OpenSession { session: SESSION });
        apply(&mut state, &open);
        state.changes = Some(sagedb::store::history::EntryChanges::default());
        Self { state, numbers, random: SmallRng::seed_from_u64(2), named: 0 }
    }

    /// The duration of `rounds` batches of puts to random keys.
    fn puts(&mut self, batch: u64, named: bool, rounds: u64) -> Duration {
        let mut taken = Duration::ZERO;
        for _ in 0..rounds {
            let entries = self.entries(batch, named);
            let start = Instant::now();
            self.apply(entries);
            taken += start.elapsed();
        }
        taken
    }

    fn entries(&mut self, batch: u64, named: bool) -> Vec<Entry> {
        self.named += u64::from(named);
        let first = self.state.next_index();
        let entry = |slot| {
            let index = first + slot;
            let ts = data::TS;
            let mut commit = data::put(self.random_key(), data::value(slot), index);
            commit.session = named.then(|| {
                let slot = u32::try_from(slot).expect("few slots");
                let expires = None;
                let value = None;
                let score = None;
                let written = KeyWritten { version: index, existed: true, expires, value, score };
                let applied = Applied { index, ts, result: Ok(Output::Written(written)) };
                (SessionWriteId { session: SESSION, slot, seq: self.named }, applied)
            });
            data::entry(index, Action::Commit(commit.into()))
        };
        (0..batch).map(entry).collect()
    }

    fn apply(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            black_box(apply(&mut self.state, &entry));
            drop(self.state.take_changes());
        }
    }

    /// The duration of `rounds` reads of random keys.
    fn reads(&mut self, rounds: u64) -> Duration {
        let mut taken = Duration::ZERO;
        let mut left = rounds;
        while left > 0 {
            let keys: Vec<Key> = (0..left.min(READS_TIMED)).map(|_| self.random_key()).collect();
            let start = Instant::now();
            for key in &keys {
                let item = self.state.read(key).expect("the group owns the key");
                black_box(item);
            }
            taken += start.elapsed();
            left -= keys.len() as u64;
        }
        taken
    }

    fn random_key(&mut self) -> Key {
        data::key(self.numbers[self.random.random_range(0..self.numbers.len())])
    }
}
