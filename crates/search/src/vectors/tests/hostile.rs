//! A fuzzer for graphs: extreme parameters and vectors, with random writes, steps and queries.
//!
//! A graph may miss neighbors among such vectors. But it must not crash, hang or fail, and each
//! result must have enough documents, each once, in order, and with its true distance.

use std::ops::Range;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;

const DOCUMENTS: u32 = 400;
const EXTREMES: [f64; 10] = [0.0, 5e-324, 1e-45, 1e-20, 1.0, 127.0, 65_504.0, 1e15, 3.3e38, 1e64];

#[test]
fn hostile_vectors_break_no_graph() {
    fuzz(0..18);
}

#[test]
#[ignore = "a long run of the fuzzer"]
fn long_run_hostile_vectors_break_no_graph_with_many_seeds() {
    fuzz(18..360);
}

fn fuzz(seeds: Range<usize>) {
    let stats: Vec<VectorStats> = seeds.map(run).collect();
    assert!(stats.iter().filter(|stats| stats.graph_searches > 0).count() > stats.len() / 4);
    assert!(stats.iter().any(|stats| stats.graph.rebuilds > 0));
}

/// Any 18 consecutive seeds cover all types and metrics.
fn run(seed: usize) -> VectorStats {
    println!("seed {seed}");
    let rng = &mut SmallRng::seed_from_u64(seed as u64);
    let links = pick(&[2, 16, 512], rng);
    let options = format!("M {links} EF_CONSTRUCTION {} EF_RUNTIME 1", pick(&[1, 20, 4096], rng));
    let dimensions = pick(&[1, 3, 33, 47], rng);
    let field = hnsw(ElementType::ALL[seed % 6], dimensions, Metric::ALL[seed / 6 % 3], &options);

    let mut version = Version::new(field, GraphPolicy::FromVectors(0));
    for _ in 0..6 {
        let old = version.clone();
        for _ in 0..120 {
            let document = rng.random_range(0..DOCUMENTS);
            if rng.random_bool(0.1) {
                version.remove(document);
            } else {
                let vectors = (0..pick(&[1, 1, 1, 2], rng)).flat_map(|_| numbers(&field, rng));
                version.set(document, &vectors.collect::<Vec<_>>());
            }
        }

        let free_bytes = pick(&[0, usize::MAX], rng);
        for _ in 0..rng.random_range(0..400) {
            pick(&[&version, &version, &old], rng).index.step(free_bytes).unwrap();
        }
        for searched in [&version, &version, &old] {
            check_random_query(searched, rng);
        }
    }
    version.index.stats()
}

fn check_random_query(version: &Version, rng: &mut SmallRng) {
    let set: FixedBitSet = (0..DOCUMENTS as usize).filter(|_| rng.random_bool(0.8)).collect();
    let filter = pick(&[Filter::All, Filter::Only(&set)], rng);
    let k = rng.random_range(1..3);
    let query = version.query(&numbers(&version.index.field, rng), Goal::Nearest(k));

    let found = version.search(&query, filter);
    let mut matching = version.matching(&query, filter);
    assert!(found.len() >= k.min(matching.len()));
    matching.retain(|neighbor| found.contains(neighbor));
    assert_eq!(found, matching);
}

/// Random bits, ordinary numbers, or extremes. Many vectors are duplicates or zero.
fn numbers(field: &VectorField, rng: &mut SmallRng) -> Vec<f64> {
    let dimensions = field.dimensions.get();
    let extreme = |rng: &mut SmallRng| pick(&EXTREMES, rng) * pick(&[1.0, -1.0], rng);
    let mut numbers = match rng.random_range(0..4) {
        0 => vec![extreme(rng); dimensions],
        1 => (0..dimensions).map(|_| extreme(rng)).collect(),
        2 => (0..dimensions).map(|_| rng.random::<i8>().into()).collect(),
        _ => {
            let mut blob = vec![0_u8; field.blob_bytes()];
            rng.fill(&mut blob[..]);
            field.element.decode(&blob)
        }
    };

    for number in numbers.iter_mut().filter(|number| !field.element.contains(**number)) {
        *number = 0.0;
    }
    numbers
}

fn pick<T: Copy>(choices: &[T], rng: &mut SmallRng) -> T {
    *choices.choose(rng).unwrap()
}
