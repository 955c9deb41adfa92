//! Differential test: sends the same random commands to SageDB and Redis, and prints a minimal
//! reproduction of each kind of difference.
//!
//! `commands.txt` defines what is sent, and `known.rs` what is not compared.

#![expect(clippy::print_stdout, reason = "the report is the output of this program")]

mod compare;
mod episode;
mod generate;
mod http;
mod known;
mod libraries;
mod resp;
mod server;
mod shrink;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Parser;

use crate::compare::{Difference, Pair, Scope};
use crate::episode::Episode;
use crate::generate::Generator;
use crate::server::{Program, Server};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Compare SageDB with Redis on random commands. Exits with 1 if they differ
#[derive(Parser)]
struct Options {
    /// The `sage` binary. Without it, Redis is compared with a second Redis
    #[arg(long, value_name = "PATH")]
    sage: Option<PathBuf>,
    /// The `redis-server` binary
    #[arg(long, value_name = "PATH")]
    redis: PathBuf,
    /// The number of shards of SageDB
    #[arg(long, value_name = "N", default_value_t = 3)]
    shards: u32,
    /// How many commands to generate
    #[arg(long, value_name = "N", default_value_t = 20_000)]
    commands: usize,
    /// The same seed generates the same commands. Random by default
    #[arg(long)]
    seed: Option<u64>,
    /// Do not compare keyspace events
    #[arg(long)]
    no_events: bool,
    /// Send the commands to SageDB over HTTP, as far as that can carry them
    #[arg(long, requires = "sage")]
    http: bool,
}

fn main() -> Result<ExitCode> {
    let options = Options::parse();
    let seed = options.seed.unwrap_or_else(rand::random);
    println!("seed {seed}");

    let redis = Program::Redis(options.redis);
    let sage = options.sage.map(|path| Program::Sage { path, shards: options.shards });
    let subject = Server::start(sage.unwrap_or_else(|| redis.clone()))?;
    let mut pair = Pair {
        oracle: Server::start(redis)?,
        subject,
        compare_events: !options.no_events,
        uses_http: options.http,
    };

    let (calls, differences) =
        libraries::compare(&mut pair.oracle.inspector, &mut pair.subject.inspector, seed)?;
    println!("{calls} calls of Lua's libraries, {} functions differ", differences.len());
    for difference in &differences {
        println!("{difference}");
    }

    let mut test = Test { pair, reported: BTreeSet::new() };
    let mut generator = Generator::new(seed);
    let start = Instant::now();
    let mut next_progress = PROGRESS_INTERVAL;
    let mut commands = 0;
    let mut episodes = 0;
    let mut failed = 0;

    while commands < options.commands {
        let episode = generator.episode();
        let episode = if options.http { http::restrict(episode) } else { Some(episode) };
        let Some(episode) = episode else { continue };
        commands += episode.steps.iter().map(|step| step.commands.len()).sum::<usize>();
        episodes += 1;
        failed += usize::from(!test.check(&episode)?);

        if start.elapsed() >= next_progress || commands >= options.commands {
            next_progress = start.elapsed() + PROGRESS_INTERVAL;
            let seconds = start.elapsed().as_secs();
            let kinds = test.reported.len();
            println!(
                "{seconds} s: {commands} commands, {failed} of {episodes} episodes differ, \
                 {kinds} kinds of difference"
            );
        }
    }

    Ok(if failed == 0 && differences.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

struct Test {
    pair: Pair,
    reported: BTreeSet<String>,
}

impl Test {
    /// Runs an episode, reports its new differences, and returns whether it had none at all.
    fn check(&mut self, episode: &Episode) -> Result<bool> {
        let found = self.pair.run(episode, episode.steps.len() - 1)?;
        if found.iter().all(|d| d.scope == Scope::Command && self.reported.contains(&d.title)) {
            return Ok(found.is_empty());
        }

        // Find the cause: send each command alone, and inspect the state after each.
        let flat = episode.flatten();
        let alone = self.pair.run(&flat, 0)?;
        let mut batched = self.pair.run(episode, 0)?;
        if alone.is_empty() && batched.is_empty() {
            for difference in found {
                let title = format!("{} (not reproducible)", difference.title);
                if self.reported.insert(title.clone()) {
                    println!("\n{title}\n{episode}{}\n", difference.detail);
                }
            }
            return Ok(false);
        }

        // A transaction or script is not to blame if one of its commands may be.
        batched.retain(|difference| difference.scope == Scope::Command || alone.is_empty());
        self.report(&flat, alone)?;
        self.report(episode, batched)?;
        Ok(false)
    }

    fn report(&mut self, episode: &Episode, differences: Vec<Difference>) -> Result<()> {
        for difference in differences {
            if self.reported.insert(difference.title.clone()) {
                let (episode, difference) = shrink::shrink(&mut self.pair, episode, difference)?;
                println!("\n{}\n{episode}{}\n", difference.title, difference.detail);
            }
        }
        Ok(())
    }
}
