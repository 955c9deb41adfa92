//! Proves that the harness finds bugs: runs servers with one planted bug after the other until the
//! harness reports the violation.
//!
//! Each bug has the options that expose it soonest. It counts as found only through a guarantee
//! that it violates: a crash or a group that does not recover would prove nothing. What each bug
//! breaks, and how, is described in `crates/base/src/planted.rs`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use checker::names::name_of;
use clap::{Args, Parser};

use crate::model::results::Verdict;
use crate::model::setup::duration;
use crate::run::program::{self, SAGE_PLANTED};
use crate::run::summary::say;
use crate::run::{self, run};

/// The options of every run; runs follow each other, each with the next seed, until the bug is
/// found.
const COMMON: &str = "test --fail-fast --duration 20s --groups 1";

const LISTS_BROKEN: &str = "list-broken lost-write not-serializable";

/// Each bug, the options that expose it, and the anomalies that prove it.
const BUGS: [(&str, &str, &str); 26] = [
    ("ack-before-sync", "--workload ledger --nemesis kill --target all", "lost-write stale-read"),
    ("apply-twice", "--nemesis kill", "applied-twice replicas-differ"),
    // If all three replicas differed, none could tell which is right.
    ("flip-bit", "--nemesis none --bug-on node-1", "replicas-differ not-linearizable"),
    ("forget-floor", "--nemesis none", "stale-read version-reused"),
    ("forget-vote", "--nemesis kill --target all", "term-went-back"),
    ("ignore-ownership", "--nemesis none --groups 2", "two-owners not-linearizable"),
    ("ignore-watch", "--nemesis none --replicas 1 --clients 40", "not-linearizable"),
    ("no-retry", "--nemesis kill --target leader", "early-timeout"),
    (
        "keep-serving",
        "--nemesis grow --groups 2",
        "stale-read not-linearizable lost-write two-owners version-reused",
    ),
    ("lose-jobs", "--workload queue --nemesis none", "queue-broken lost-write"),
    (
        "lost-change",
        "--nemesis grow --groups 2",
        "stale-read not-linearizable lost-write version-reused",
    ),
    ("lost-event", "--workload watch --nemesis none", "watch-broken"),
    ("own-clock", "--nemesis none", "replicas-differ"),
    (
        "retry-unknown",
        "--nemesis kill,partition --target leader",
        "applied-twice failed-write-seen not-linearizable",
    ),
    ("skip-read-index", "--nemesis partition --target leader", "stale-read not-linearizable"),
    (
        "skip-term-check",
        "--nemesis pause,partition --target leader",
        "lost-write stale-read not-linearizable replicas-differ",
    ),
    ("stale-index", "--workload search --nemesis none", "stale-read not-linearizable"),
    ("stepwise-flush", "--workload flush --nemesis none", "not-linearizable foreign-value"),
    ("torn-txn", "--workload bank --nemesis none", "bank-broken"),
    ("unordered-pipelines", "--workload pipelines --nemesis none --groups 3", "not-serializable"),
    // Each method of Redis clients finds a bug of its own, in both workloads.
    ("torn-txn", "--workload bank --redis multi --nemesis none", "bank-broken version-reused"),
    ("torn-txn", "--workload list-append --redis multi --nemesis none", LISTS_BROKEN),
    ("ignore-watch", "--workload bank --redis watch --nemesis none", "bank-broken version-reused"),
    ("ignore-watch", "--workload list-append --redis watch --nemesis none", LISTS_BROKEN),
    ("lose-jobs", "--workload bank --redis script --nemesis none", "bank-broken version-reused"),
    ("lose-jobs", "--workload list-append --redis script --nemesis none", "version-reused"),
];

#[derive(Clone, Debug, Args)]
pub(crate) struct Options {
    /// Only these bugs, separated by commas.
    #[arg(long, value_delimiter = ',')]
    bugs: Vec<String>,
    /// The server to test, built with the feature `planted-bugs`; by default it is built now.
    #[arg(long, value_name = "PATH")]
    sage: Option<PathBuf>,
    /// How long each bug may stay hidden.
    #[arg(long, default_value = "3m", value_parser = duration)]
    within: Duration,
    /// The seed of the first run.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Gets a directory for each run.
    #[arg(long, value_name = "DIR", default_value = "jepsen-runs")]
    out: PathBuf,
}

/// Valid if every bug was found in time, otherwise void.
pub(super) async fn find_all(options: Options) -> Result<Verdict> {
    let Options { bugs, sage, within, seed: first_seed, out } = options;
    if let Some(unknown) = bugs.iter().find(|name| BUGS.iter().all(|(bug, ..)| bug != name)) {
        let known: BTreeSet<&str> = BUGS.iter().map(|(bug, ..)| *bug).collect();
        bail!("there is no bug {unknown}; there are {}", Vec::from_iter(known).join(", "));
    }

    let program = program::find(sage.as_deref(), SAGE_PLANTED)?;
    let mut verdict = Verdict::Valid;
    let mut rows = Vec::new();
    for (bug, flags, kinds) in BUGS {
        if !bugs.is_empty() && !bugs.iter().any(|name| name == bug) {
            continue;
        }

        let start = Instant::now();
        let mut seeds = first_seed..;
        let mut found = None;
        while found.is_none() && start.elapsed() < within {
            let mut options = parse(bug, flags)?;
            options.setup.seed = seeds.next().unwrap_or_default();
            (options.sage, options.out) = (Some(program.clone()), out.clone());
            let anomalies = run(options).await?.anomalies;
            let proves = |kind| kinds.split(' ').any(|name| name == name_of(&kind));
            found = anomalies.into_iter().find(|anomaly| proves(anomaly.kind));
        }

        let after = start.elapsed().as_secs_f32();
        if found.is_none() {
            verdict = Verdict::Void;
        }
        let found = found.map_or_else(|| "NOT FOUND".into(), |anomaly| anomaly.to_string());
        rows.push(format!("{bug:<18} {flags:<54} {after:>6.1} s  {found}"));
    }

    say(&format!("\n{}", rows.join("\n")));
    Ok(verdict)
}

fn parse(bug: &str, flags: &str) -> Result<run::options::Options> {
    let line = format!("{COMMON} {flags} --bug {bug}");
    Ok(run::options::Options::try_parse_from(line.split(' '))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use checker::anomaly::Kind;

    #[test]
    fn every_bug_has_options_and_anomalies_that_exist() {
        for (bug, flags, kinds) in BUGS {
            let options = parse(bug, flags).expect(bug);
            assert_eq!(options.setup.bug.as_deref(), Some(bug));
            for kind in kinds.split(' ') {
                serde_json::from_value::<Kind>(kind.into()).expect(bug);
            }
        }
    }
}
