//! Compares `SageDB` with etcd and Redis: on one machine, under the same load, in interleaved runs.
//!
//! ```sh
//! cargo run --release --manifest-path benches/compare/Cargo.toml
//! ```
//!
//! builds `sage`, starts the real processes of each target, loads them with the engine of `sage
//! bench`, and prints a table. `compare grow` measures clients while a group joins and leaves,
//! `compare txn` measures transactions, `compare apps` what applications send to Redis, and
//! `compare memory` the memory of their data. `docs/performance.md` explains the results.
//!
//! - `rounds`, `grow`, `txn`, `apps`, `memory` and `scale` measure, and `run` observes them;
//! - `sage`, `etcd` and `redis` start a target and its clients, `fleet` has its processes;
//! - `packets` is the client of `apps`;
//! - `lab` has what all runs share, and `report` the results.

mod apps;
mod etcd;
mod fleet;
mod grow;
mod lab;
mod memory;
mod packets;
#[path = "../../../tests/common/ports.rs"]
mod ports;
#[path = "../../../tests/common/process.rs"]
mod process;
mod redis;
mod report;
mod rounds;
mod run;
mod sage;
mod scale;
mod txn;

use std::io::Write;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

use crate::apps::Apps;
use crate::lab::LabArgs;
use crate::report::Report;
use crate::rounds::Comparison;

/// Compare `SageDB` with etcd and Redis, under the same load
///
/// Prints a table of medians. Programs that are not on the PATH are left out.
#[derive(Parser, Debug)]
#[command(
    name = "compare",
    args_conflicts_with_subcommands = true,
    after_help = "\
Example: a first look, in a minute
  compare --rounds 1 --duration 2s --clients 64

Let nothing else run at the same time: servers and clients share this machine."
)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    comparison: Comparison,
    #[command(flatten)]
    lab: LabArgs,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Measure clients while a group joins and leaves, beside Redis Cluster
    Grow,
    /// Measure transactions on two keys, of one group and of two, beside etcd
    Txn,
    /// Measure pipelines, queues, transactions and scripts, beside Redis 7.2 or newer
    Apps(Apps),
    /// Measure the memory that keys and collections take, beside Redis
    Memory,
    /// Model the throughput of 1, 2, 4 and 8 shards, beside Redis Cluster
    Scale,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    match runtime.context("no runtime").and_then(|runtime| runtime.block_on(run(&arguments))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            show(&format!("error: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

/// Shows a message on stderr.
fn show(line: &str) {
    // Without a reader, the measurement continues.
    writeln!(std::io::stderr(), "{line}").ok();
}

/// Measures until an error or a signal, and reports what it has until then.
async fn run(Arguments { command, comparison, lab }: &Arguments) -> Result<()> {
    let json = &lab.json;
    let lab = lab.prepare()?;
    let mut runs = Vec::new();
    let mut cells = Vec::new();
    let ended = {
        let measuring = async {
            match command {
                None => comparison.run(&lab, &mut runs).await,
                Some(Command::Grow) => grow::grow(&lab, &mut runs).await,
                Some(Command::Txn) => txn::txn(&lab, &mut runs).await,
                Some(Command::Apps(arguments)) => arguments.run(&lab, &mut cells).await,
                Some(Command::Scale) => scale::scale(&lab, &mut cells).await,
                Some(Command::Memory) => memory::memory(&lab, &mut cells).await,
            }
        };
        tokio::select! {
            ended = measuring => ended,
            interrupted = interruption() => interrupted,
        }
    };
    // The threads of the clients end, too.
    lab.stop.cancel();
    let report = Report {
        complete: ended.is_ok(),
        machine: lab::machine()?,
        versions: lab.versions(),
        runs,
        cells,
        unit: match command {
            Some(Command::Memory) => "MiB",
            Some(Command::Scale) => "per CPU second of the busiest node",
            _ => "per second",
        },
    };
    std::fs::write(json, serde_json::to_vec_pretty(&report)?)
        .with_context(|| json.display().to_string())?;
    write!(std::io::stdout(), "{report}")?;
    ended
}

/// Waits for Ctrl-C, SIGTERM or SIGHUP.
async fn interruption() -> Result<()> {
    let mut terminated = signal(SignalKind::terminate())?;
    let mut hung_up = signal(SignalKind::hangup())?;
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted?,
        _ = terminated.recv() => (),
        _ = hung_up.recv() => (),
    }
    bail!("interrupted")
}
