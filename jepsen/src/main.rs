//! The fault-injection harness of `SageDB`: starts a real cluster, breaks it while clients work,
//! and checks that every guarantee held.
//!
//! `cargo run --release -p jepsen -- test --duration 30s --seed 42`. The exit status is 0 if the
//! run was valid, 1 if a guarantee was violated, and 2 if the run proved nothing or the harness
//! failed. It always terminates the processes that it started.
//!
//! The crate `checker` has the model of a history and its rules. A module imports only from those
//! before it: model; client, net; judge, recorder, cluster; workload, nemesis, page; run; commands.

mod client;
mod cluster;
mod commands;
mod judge;
mod model;
mod nemesis;
mod net;
mod page;
mod recorder;
mod run;
mod workload;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Parser;

use crate::commands::Arguments;
use crate::model::results::Verdict;

/// How long an interrupted run may take to save what was observed.
const SAVE_MAX: Duration = Duration::from_secs(5);

#[expect(clippy::print_stderr, reason = "the harness speaks to people")]
fn main() -> ExitCode {
    match execute(Arguments::parse()) {
        Ok(Verdict::Valid) => ExitCode::SUCCESS,
        Ok(Verdict::Anomaly) => ExitCode::from(1),
        Ok(Verdict::Void | Verdict::Unknown) => ExitCode::from(2),
        Err(error) => {
            eprintln!("error: the harness failed: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn execute(arguments: Arguments) -> Result<Verdict> {
    if arguments.command.needs_namespaces() {
        net::namespace::isolate()?;
    }

    let runtime = tokio::runtime::Runtime::new()?;
    let verdict = runtime.block_on(async {
        // In a task, so that a panic is a failure like any other.
        let mut task = tokio::spawn(commands::execute(arguments.command));
        let ended = tokio::select! {
            ended = &mut task => ended,
            error = run::interrupted() => match tokio::time::timeout(SAVE_MAX, &mut task).await {
                Ok(ended) => ended,
                Err(_) => return Err(error),
            },
        };
        ended?
    });

    // Drops the run's tasks, and with them every process. A checker that still searches is left
    // behind.
    runtime.shutdown_timeout(SAVE_MAX);
    verdict
}
