//! The command line.

mod planted;
mod replace;

use std::path::{Path, PathBuf};

use anyhow::Result;
use checker::Workload;
use checker::names::name_of;
use clap::{Parser, Subcommand, ValueEnum};

use crate::judge::judge;
use crate::model::recording::{HISTORY_FILE, Recording};
use crate::model::results::Verdict;
use crate::model::setup::{Method, Nemesis, Setup};
use crate::run::options::Options;
use crate::run::run;
use crate::run::summary::{say, summary, verdict};

/// Attacks a real cluster of `sage` processes and checks that it keeps its promises.
#[derive(Debug, Parser)]
#[command(after_help = "Example: cargo run --release -p jepsen -- test --workload register \
                        --nemesis kill,partition --duration 30s --seed 42")]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Starts a cluster, attacks it, heals it, and judges what its clients saw.
    Test(Options),
    /// Runs every workload under every nemesis, one after the other.
    All(Options),
    /// Plants one bug after the other in the servers and measures how long it takes to find it.
    Planted(planted::Options),
    /// Destroys one shard after the other under load, and replaces each from the archive.
    Replace(replace::ReplaceOptions),
    /// Judges a stored run again.
    Check {
        /// The directory of a run, or its `history.jsonl`.
        run: PathBuf,
    },
}

impl Command {
    pub(crate) fn needs_namespaces(&self) -> bool {
        match self {
            Self::Test(options) => {
                let nemeses = options.setup.nemeses();
                options.setup.is_routed()
                    || nemeses.contains(&Nemesis::Dns)
                    || nemeses.contains(&Nemesis::ThinLinks)
            }
            Self::All(_) => true,
            Self::Planted(_) | Self::Replace(_) | Self::Check { .. } => false,
        }
    }
}

pub(crate) async fn execute(command: Command) -> Result<Verdict> {
    match command {
        Command::Test(options) => Ok(run(options).await?.verdict),
        Command::All(options) => all(options).await,
        Command::Planted(options) => planted::find_all(options).await,
        Command::Replace(options) => replace::run(options).await,
        Command::Check { run } => tokio::task::spawn_blocking(move || check(&run)).await?,
    }
}

/// Returns the worst verdict.
async fn all(options: Options) -> Result<Verdict> {
    let mut rows = Vec::new();
    let mut worst = Verdict::Valid;
    for workload in workloads(&options.setup) {
        for nemesis in Nemesis::value_variants().iter().filter(|one| **one != Nemesis::None) {
            let mut setup = Setup { nemesis: vec![*nemesis], ..workload.clone() };
            // Servers resolve a name only to open a connection.
            setup.nemesis.extend((*nemesis == Nemesis::Dns).then_some(Nemesis::Kill));
            if setup.unsupported_option().is_some() {
                continue;
            }

            let results = run(Options { setup, ..options.clone() }).await?;
            let faults: u64 = results.faults.values().map(|figures| figures.observed).sum();
            rows.push(format!(
                "{:<38} {:<13} {:>8} ok  {faults:>4} faults  longest gap {:>6} ms  {}",
                workload.workload_options(),
                name_of(nemesis),
                results.counts.ok,
                results.longest_gap_ms,
                verdict(&results)
            ));
            worst = worst.max(results.verdict);
        }
    }

    say(&format!("\n{}", rows.join("\n")));
    Ok(worst)
}

/// The setup with each workload, and with its variant for Redis clients.
fn workloads(setup: &Setup) -> Vec<Setup> {
    let mut setups = Vec::new();
    for workload in Workload::value_variants() {
        let usual = Setup { workload: *workload, redis: Vec::new(), ..setup.clone() };
        let redis = Setup { redis: Method::value_variants().into(), ..usual.clone() };
        setups.push(usual);
        setups.extend(redis.has_redis_variant().then_some(redis));
    }
    setups
}

fn check(run: &Path) -> Result<Verdict> {
    let history = if run.is_dir() { run.join(HISTORY_FILE) } else { run.to_owned() };
    let results = judge(&Recording::load(&history)?);
    say(&summary(&results));
    Ok(results.verdict)
}
