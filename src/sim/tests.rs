//! Runs a few seeds, and checks that runs are deterministic.

use std::collections::BTreeMap;

use sagedb_base::planted;

use super::*;

const FAULTS_MS: u64 = 5_000;
/// This many seeds must reach every limit.
const COVERING_SEEDS: u64 = 200;

#[test]
#[cfg_attr(not(feature = "simulate"), ignore = "slow")]
fn the_same_seed_gives_the_same_run() {
    let cases = [(&[3][..], 0, true), (&[3], 1, false), (&[1, 3, 1], 2, false)];
    for (groups, coordinators, is_slow) in cases {
        let fits = |seed: &u64| {
            let (layout, _, conditions) = draw(&mut StdRng::seed_from_u64(*seed));
            let slowness = [conditions.slowest_sync_ms() > 0, conditions.transfer_ms() > 0];
            layout == ClusterLayout { groups, coordinators } && slowness == [is_slow; 2]
        };
        let seed = (1..1000).find(fits).expect("a seed has this layout and these conditions");
        let one = run(seed, FAULTS_MS);
        let other = run(seed, FAULTS_MS);
        let differs = one.trace.iter().zip(&other.trace).position(|(one, other)| one != other);
        if let Some(at) = differs {
            panic!("seed {seed}: line {at} is {:?}, then {:?}", one.trace[at], other.trace[at]);
        }
        assert_eq!(one.hash, other.hash, "seed {seed}: only the bytes differ");
        assert!(one.answered > 0, "seed {seed}: no request succeeded");
        assert_eq!(one.redis_answered > 0, coordinators > 0, "seed {seed}: Redis requests");
    }
}

/// `SAGE_SEEDS=1..2000` chooses other seeds. A single one, such as `7..8`, prints all its events.
#[test]
#[cfg_attr(not(feature = "simulate"), ignore = "slow")]
fn no_seed_finds_a_violation() {
    planted::plant().expect("SAGE_BUG names a planted bug");
    let seeds = std::env::var("SAGE_SEEDS").unwrap_or_else(|_| "1000..1006".into());
    let (first, end) = seeds.split_once("..").expect("SAGE_SEEDS is a range, such as 1..2000");
    let number = |text: &str| text.parse::<u64>().expect("seeds are numbers");
    let seeds = number(first)..number(end);
    let mut runs_at_limit = BTreeMap::from(Limit::ALL.map(|limit| (limit, 0)));
    for seed in seeds.clone() {
        let SimReport { trace, violations, reached, .. } = run(seed, 20_000);
        for limit in reached {
            *runs_at_limit.entry(limit).or_default() += 1;
        }
        let only_this = seed..seed + 1;
        if seeds == only_this {
            println!("{}", trace.join("\n"));
        }
        let last = trace[trace.len().saturating_sub(40)..].join("\n");
        assert!(
            violations.is_empty(),
            "{last}\n{violations:#?}\nSAGE_SEEDS={only_this:?} prints all events"
        );
    }
    println!("seeds that reached each limit: {runs_at_limit:?}");
    if seeds.end - seeds.start >= COVERING_SEEDS {
        for (limit, runs) in runs_at_limit {
            assert!(runs > 0, "no seed in {seeds:?} has reached the limit {limit:?}");
        }
    }
}
