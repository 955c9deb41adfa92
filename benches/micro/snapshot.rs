//! Writing a snapshot of 100,000 JSON documents until it is durable, and reading it into a state.
//! Throughput counts the bytes of keys and values, not those of the compressed file.

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::Duration;

use criterion::{Criterion, SamplingMode, Throughput};
use sagedb::store::disk::Real;
use sagedb::store::snapshot::{SnapshotFile, Snapshots};
use sagedb::store::state::State;
use tempfile::TempDir;

use crate::data;

const KEYS: usize = 100_000;
/// The size of all keys and values.
const BYTES: u64 = 14_454_602;

pub(crate) fn benches(criterion: &mut Criterion) {
    let stored = LazyCell::new(Stored::new);
    let mut group = criterion.benchmark_group("snapshot");
    group.sample_size(10).sampling_mode(SamplingMode::Flat);
    group.measurement_time(Duration::from_secs(4)).throughput(Throughput::Bytes(BYTES));
    group.bench_function("write", |bencher| {
        let stored = &*stored;
        bencher.iter(|| stored.snapshots.write(&stored.state).expect("the disk works"));
    });
    group.bench_function("read", |bencher| {
        let stored = &*stored;
        bencher.iter_with_large_drop(|| {
            stored.snapshots.read(&stored.newest).expect("an intact snapshot")
        });
    });
    group.finish();
}

/// A state and its snapshot.
struct Stored {
    state: State,
    snapshots: Snapshots,
    newest: SnapshotFile,
    _dir: TempDir,
}

impl Stored {
    fn new() -> Self {
        let (state, _) = data::state(KEYS, data::document);
        assert!(state.map.bytes() == BYTES, "the documents have {} bytes now", state.map.bytes());
        let dir = data::directory();
        let snapshots = Snapshots::open(Arc::new(Real), &dir.path().join("snapshot"));
        let snapshots = snapshots.expect("a new directory");
        let newest = snapshots.write(&state).expect("the disk works");
        Self { state, snapshots, newest, _dir: dir }
    }
}
