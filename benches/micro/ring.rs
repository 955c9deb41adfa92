//! Finding the group of a key, which a coordinator does for each request: the hash, then the ring.

use std::hint::black_box;

use criterion::{BenchmarkId, Criterion};
use sagedb::coordinator::ring::Ring;
use sagedb_base::limits::VNODES_DEFAULT;
use sagedb_types::key::Key;
use sagedb_types::ring::hash::Token;

use crate::data;

/// The number of different keys: more than a branch predictor remembers.
const KEYS: u64 = 4096;

pub(crate) fn benches(criterion: &mut Criterion) {
    let keys: Vec<Key> = (0..KEYS).map(data::key).collect();
    let mut group = criterion.benchmark_group("ring");
    group.bench_function("hash", |bencher| {
        let mut keys = keys.iter().cycle();
        bencher.iter(|| Token::sha256(keys.next().expect("an endless iterator").hash_part()));
    });
    for groups in [3, 30] {
        let ring = Ring::new(&data::names(groups), VNODES_DEFAULT);
        group.bench_function(BenchmarkId::new("hash_and_look_up", groups), |bencher| {
            let mut keys = keys.iter().cycle();
            bencher.iter(|| {
                let token = Token::sha256(keys.next().expect("an endless iterator").hash_part());
                black_box(&ring).owner(token)
            });
        });
    }
    group.finish();
}
