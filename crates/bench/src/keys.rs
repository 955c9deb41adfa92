//! The operations of each client: which keys it uses, and which values it writes. They follow from
//! the seed.
//!
//! The Zipfian distribution is that of YCSB (Cooper et al., "Benchmarking Cloud Serving Systems
//! with YCSB", 2010), sampled exactly. Like YCSB, it scatters the most frequent keys over all keys,
//! but by a permutation instead of a hash, so that every key is used.

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rand_distr::Zipf;

use crate::connection::BenchOperation;
use crate::settings::{Distribution, Settings, Workload};

/// The length of the random bytes that values are cut from, beyond the length of one value.
const BENCH_VALUES_SLACK: usize = 64 * 1024;

/// YCSB's exponent.
const ZIPF_EXPONENT: f64 = 0.99;
/// The distance between keys of neighbouring ranks. It is a prime above any number of keys, so that
/// no two ranks share a key, and near 2³² times the golden ratio, which keeps them far apart
/// (Knuth, volume 3, §6.4).
const RANK_STRIDE: u64 = 2_654_435_761;

/// Draws key numbers.
#[derive(Clone, Debug)]
struct KeySampler {
    count: u64,
    /// `None` for a uniform distribution.
    zipf: Option<Zipf<f64>>,
}

impl KeySampler {
    fn new(count: u64, distribution: Distribution) -> Self {
        let zipf = (distribution == Distribution::Zipfian)
            .then(|| Zipf::new(to_f64(count), ZIPF_EXPONENT).expect("at least one key"));
        Self { count, zipf }
    }

    fn draw(&self, rng: &mut SmallRng) -> u64 {
        match &self.zipf {
            None => rng.random_range(0..self.count),
            Some(zipf) => self.of_rank(to_u64(rng.sample(zipf)).min(self.count)),
        }
    }

    /// The key of a rank. Rank 1 is the most frequent.
    fn of_rank(&self, rank: u64) -> u64 {
        rank * RANK_STRIDE % self.count
    }
}

#[expect(clippy::cast_precision_loss, reason = "key counts are far below 2^53")]
fn to_f64(count: u64) -> f64 {
    count as f64
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a rank, at least 1")]
fn to_u64(rank: f64) -> u64 {
    rank as u64
}

/// Random values of one size. Each is a slice of the same text, which costs no allocation.
#[derive(Clone, Debug)]
pub(super) struct Values {
    text: Bytes,
    size: usize,
}

impl Values {
    /// Values of `size` bytes of printable ASCII, without quotes and backslashes, so that JSON does
    /// not make them longer.
    pub(super) fn new(settings: &Settings) -> Self {
        let size = settings.value_size;
        let mut rng = SmallRng::seed_from_u64(settings.seed);
        let letters: Vec<u8> = (b' '..=b'~').filter(|byte| !b"\"\\".contains(byte)).collect();
        let letter = |_| letters[rng.random_range(0..letters.len())];
        Self { text: (0..size + BENCH_VALUES_SLACK).map(letter).collect(), size }
    }

    pub(super) fn draw(&self, rng: &mut SmallRng) -> Bytes {
        let start = rng.random_range(0..=BENCH_VALUES_SLACK);
        self.text.slice(start..start + self.size)
    }
}

/// The operations of one client.
#[derive(Clone, Debug)]
pub(super) struct Operations {
    keys: KeySampler,
    values: Values,
    settings: Settings,
    read_percent: u32,
    rng: SmallRng,
}

impl Operations {
    pub(super) fn new(
        settings: &Settings,
        workload: Workload,
        values: &Values,
        client: usize,
    ) -> Self {
        Self {
            keys: KeySampler::new(settings.keys, settings.distribution),
            values: values.clone(),
            settings: settings.clone(),
            read_percent: workload.read_percent(),
            // Similar seeds are fine: the generator hashes them.
            rng: SmallRng::seed_from_u64(settings.seed.rotate_left(32) ^ client as u64),
        }
    }

    pub(super) fn next(&mut self) -> BenchOperation {
        let key = self.settings.key(self.keys.draw(&mut self.rng));
        if self.rng.random_range(0..100) < self.read_percent {
            return BenchOperation::Read(key);
        }
        BenchOperation::Update(key, self.values.draw(&mut self.rng))
    }
}

#[cfg(test)]
mod tests {
    use crate::settings::tests::settings;

    use super::*;

    /// The share of draws of each key.
    fn frequencies(keys: &KeySampler, draws: u32) -> Vec<f64> {
        let mut rng = SmallRng::seed_from_u64(7);
        let mut counts = vec![0_u32; usize::try_from(keys.count).expect("few keys")];
        for _ in 0..draws {
            counts[usize::try_from(keys.draw(&mut rng)).expect("few keys")] += 1;
        }
        counts.into_iter().map(|count| f64::from(count) / f64::from(draws)).collect()
    }

    #[test]
    fn zipfian_keys_are_drawn_as_often_as_theory_says() {
        let count = 1000;
        let draws = 1_000_000;
        let keys = KeySampler::new(count, Distribution::Zipfian);
        let seen = frequencies(&keys, draws);
        let weight = |rank: u64| to_f64(rank).powf(-ZIPF_EXPONENT);
        let sum: f64 = (1..=count).map(weight).sum();
        for rank in 1..=count {
            let expected = weight(rank) / sum;
            let found = seen[usize::try_from(keys.of_rank(rank)).expect("few keys")];
            // Five standard deviations: by chance, one seed in 1,700 has a key outside.
            let tolerance = 5.0 * (expected / f64::from(draws)).sqrt();
            assert!((found - expected).abs() < tolerance, "rank {rank}: {found}, not {expected}");
        }
    }

    #[test]
    fn frequent_keys_are_far_apart() {
        let keys = KeySampler::new(100_000, Distribution::Zipfian);
        let mut frequent: Vec<u64> = (1..=10).map(|rank| keys.of_rank(rank)).collect();
        frequent.sort_unstable();
        let nearest = frequent.windows(2).map(|pair| pair[1] - pair[0]).min();
        assert!(nearest > Some(1000), "{frequent:?}");
    }

    #[test]
    fn a_workload_has_its_share_of_reads_and_follows_from_the_seed() {
        for workload in Workload::ALL {
            let values = Values::new(&settings());
            let mut operations = Operations::new(&settings(), workload, &values, 3);
            let mut same = operations.clone();
            let mut other = Operations::new(&settings(), workload, &values, 4);
            let drawn: Vec<_> = (0..10_000).map(|_| operations.next()).collect();
            assert!(drawn.iter().all(|operation| *operation == same.next()));
            assert!(drawn.iter().any(|operation| *operation != other.next()));
            let reads = drawn.iter().filter(|it| matches!(it, BenchOperation::Read(_))).count();
            let expected = workload.read_percent() as usize * 100;
            assert!(reads.abs_diff(expected) < 200, "{workload}: {reads}");
        }
    }
}
