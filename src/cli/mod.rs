//! The command line of `sage`. The commands that need none of the server's code are in
//! [`sagedb_cli`]. Only these two print.
//!
//! Each command is a clap struct that turns its flags into checked options or a request, and prints
//! the result. Results go to stdout; logs and errors go to stderr, an error as one line. A command
//! exits with 0 if it succeeded, 1 if the answer is no (no value, a condition that did not hold,
//! corrupt data, no leader), and 2 if its arguments are invalid or it failed. `docs/cli.md` lists
//! every flag, variable and exit code.

mod args;
mod offline;
mod reference;
mod serve;

use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use args::one_of;
use clap::error::ErrorKind;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use sagedb_base::logs;
use sagedb_base::planted;
use sagedb_base::{panics, program};
use sagedb_cli::command_line::CommandLine;
use sagedb_cli::output::{Format, complain, usage_line};
use sagedb_cli::{ClientCommand, LeaderMove, RingCommand, hidden_arguments};
use sagedb_types::http::ReplicaStatus;
use tracing_subscriber::Layer as _;
use tracing_subscriber::filter::{LevelFilter, Targets, filter_fn};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::cli::offline::{backup, check, dump, inspect, replace, restore};
use crate::cli::serve::{node, redis_server};
use crate::raft::Layout;

/// An in-memory database that speaks Redis and HTTP, and never loses an acknowledged write
#[derive(Parser, Debug)]
#[command(
    name = "sage",
    version = program::version(),
    arg_required_else_help = true,
    after_help = "\
Example: start a cluster on this machine and store a value
  sage dev
  redis-cli -p 4000 set greeting hello
  sage get greeting"
)]
struct Cli {
    /// What to log to stderr: error, warn, info, debug, trace, or a filter such as
    /// `info,sagedb::raft=debug`. By default `info`, and `warn` for `sage dev`
    #[arg(long, global = true, env = "SAGE_LOG", value_name = "FILTER")]
    #[arg(help_heading = "Logging", hide_short_help = true)]
    log: Option<String>,
    /// The format of log lines
    #[arg(long, global = true, env = "SAGE_LOG_FORMAT", value_name = "FORMAT", default_value = "text", value_parser = one_of(&[
        ("text", LogFormat::Text, ""), ("json", LogFormat::Json, "one object a line")
    ]))]
    #[arg(help_heading = "Logging", hide_short_help = true)]
    log_format: LogFormat,
    #[command(subcommand)]
    command: CliCommand,
}

/// The format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LogFormat {
    Text,
    Json,
}

/// openraft's own messages are meant for its developers.
const LOG_DEFAULT: &str = "info,openraft=error";
/// A user who tries a cluster wants to read its greeting.
const LOG_DEFAULT_DEV: &str = "warn,openraft=error";
/// How long a process whose command has ended waits for the threads of a runtime.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Subcommand, Debug)]
enum CliCommand {
    Dev(serve::DevArgs),
    Node(Box<node::NodeArgs>),
    RedisServer(Box<redis_server::RedisServerArgs>),
    Shard(Box<serve::ShardArgs>),
    Coordinator(serve::CoordinatorArgs),
    #[command(flatten)]
    Client(ClientCommand),
    Ring(RingArgs),
    Backup(backup::BackupArgs),
    Restore(restore::RestoreArgs),
    Archive(inspect::ArchiveArgs),
    Check(check::CheckArgs),
    Dump(dump::DumpArgs),
    Repair(check::RepairArgs),
    Completions(reference::CompletionsArgs),
    Man(reference::ManArgs),
}

/// Grow, shrink and repair the ring of shards while it serves
///
/// A shard that joins takes its share of the keys from all others. A shard that leaves gives its
/// keys to them. The ring goes on by itself if one of these commands is interrupted.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: a fourth shard, whose replicas run already
  sage ring add http://m4:4101
  sage ring status --watch")]
struct RingArgs {
    #[command(subcommand)]
    command: RingSubcommand,
}

#[derive(Subcommand, Debug)]
enum RingSubcommand {
    #[command(flatten)]
    Client(RingCommand),
    Replace(replace::ReplaceArgs),
}

impl CliCommand {
    async fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Dev(args) => args.run().await,
            Self::Node(args) => args.run().await,
            Self::RedisServer(args) => args.run().await,
            Self::Shard(args) => args.run().await,
            Self::Coordinator(args) => args.run().await,
            Self::Client(command) => command.run(forecast).await,
            Self::Ring(RingArgs { command: RingSubcommand::Client(command) }) => {
                command.run().await
            }
            Self::Ring(RingArgs { command: RingSubcommand::Replace(args) }) => args.run().await,
            Self::Backup(args) => args.run().await,
            Self::Restore(args) => args.run().await,
            Self::Archive(args) => args.run().await,
            Self::Check(args) => args.run(),
            Self::Dump(args) => args.run(),
            Self::Repair(args) => args.run().await,
            Self::Completions(args) => args.run(),
            Self::Man(args) => args.run(),
        }
    }
}

/// The handovers that the servers will make by themselves, given the replicas of each group.
fn forecast(statuses: &[Vec<ReplicaStatus>]) -> Vec<LeaderMove> {
    let mut moves = Vec::new();
    for next in Layout::new(statuses.iter().map(Vec::as_slice)).forecast() {
        moves.push(LeaderMove {
            group: next.group,
            to: next.to.url,
            reason: next.reason.to_string(),
        });
    }
    moves
}

/// Runs the command that the process was started with.
pub fn run() -> ExitCode {
    exit_on_panic();
    keyspace::invariants::report_to(sagedb_base::invariants::violated);

    let hidden = hidden_arguments::hide();
    let mut line = CommandLine::new(Cli::command());
    if let Err(error) = hidden {
        line.ignored.insert(format!("the process list shows a password in the arguments: {error}"));
    }
    logs::set_json(line.logs_json());
    let cli = match line.parse().and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) => return explain(&line, &error),
    };

    let ended = start(cli, &line);
    logs::flush();
    ended.unwrap_or_else(|error| {
        let message = line.with_sources(&format!("{error:#}"));
        complain(&message, error.downcast_ref(), line.format());
        ExitCode::from(2)
    })
}

/// Ends the process at a panic on any thread, unless the panic is contained.
fn exit_on_panic() {
    std::panic::set_hook(Box::new(|panic| {
        // sled's threads panic when its files are corrupt. The caller notices and repairs that.
        let is_sled = std::thread::current().name().is_some_and(|name| name.starts_with("sled-"));
        if is_sled || panics::is_contained() {
            tracing::error!(%panic, "a request or a library failed because of a bug");
            return;
        }

        complain(&format!("this process ends because of a bug in it: {panic}"), None, Format::Text);
        #[expect(clippy::exit, reason = "other threads must not continue without this one")]
        std::process::exit(2);
    }));
}

/// Whether an event of the log may name a client's user or a key. Only debugging events name keys.
fn may_have_user_data(event: &tracing::Metadata<'_>) -> bool {
    let names_user = event.fields().iter().any(|field| field.name() == "user");
    names_user || *event.level() > tracing::Level::INFO
}

fn start(cli: Cli, line: &CommandLine) -> anyhow::Result<ExitCode> {
    let default = match &cli.command {
        CliCommand::Dev(_) => LOG_DEFAULT_DEV,
        CliCommand::RedisServer(args) => args.log().unwrap_or(LOG_DEFAULT),
        _ => LOG_DEFAULT,
    };
    let log = cli.log.as_deref().unwrap_or(default);
    let filter =
        log_filter(log, default).with_context(|| format!("--log {log} is not a filter"))?;

    let lines = tracing_subscriber::fmt::layer().with_writer(|| logs::Stderr);
    let lines = match cli.log_format {
        LogFormat::Text => lines.with_ansi(io::stderr().is_terminal()).boxed(),
        LogFormat::Json => lines.json().flatten_event(true).with_span_list(false).boxed(),
    };
    let hides = matches!(&cli.command, CliCommand::RedisServer(args) if args.hides_user_data());
    let privacy = hides.then(|| filter_fn(|event| !may_have_user_data(event)));
    tracing_subscriber::registry().with(filter).with(privacy).with(lines).init();

    planted::plant().map_err(anyhow::Error::msg)?;
    for ignored in &line.ignored {
        tracing::warn!("{ignored}");
    }

    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let threads = match &cli.command {
        CliCommand::Node(node) => Some(args::threads(node.server.threads)),
        CliCommand::RedisServer(redis) => Some(args::threads(redis.node.server.threads)),
        CliCommand::Shard(shard) => Some(args::threads(shard.server.threads)),
        CliCommand::Coordinator(coordinator) => Some(args::threads(coordinator.server.threads)),
        CliCommand::Dev(dev) => dev.threads.map(usize::from),
        _ => None,
    };
    if let Some(threads) = threads {
        runtime.worker_threads(threads);
    }

    // A process with replicas has a second runtime, for Raft.
    let raft = match &cli.command {
        CliCommand::Node(_)
        | CliCommand::RedisServer(_)
        | CliCommand::Shard(_)
        | CliCommand::Dev(_) => Some(
            sagedb_base::runtime::start(threads.unwrap_or(1)).context("can't start the runtime")?,
        ),
        _ => None,
    };
    let runtime = runtime.enable_all().build().context("can't start the runtime")?;

    // The command runs as a task: `block_on` alone would wake this thread for each of its events.
    let ended = runtime.block_on(async { tokio::spawn(cli.command.run()).await });

    // Dropping a runtime would wait without a limit for work that is no longer needed, such as the
    // load of a replica. All that was acknowledged is on disk by now.
    runtime.shutdown_timeout(EXIT_TIMEOUT);
    if let Some(raft) = raft {
        raft.shutdown_timeout(EXIT_TIMEOUT);
    }

    ended.unwrap_or_else(|error| match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(error) => Err(error.into()),
    })
}

/// Parses `--log`. If it has only levels of modules, `default` applies to the other modules.
fn log_filter(given: &str, default: &str) -> anyhow::Result<Targets> {
    let mut directives = Vec::new();
    let mut has_level = false;
    for directive in given.split(',').map(str::trim).filter(|text| !text.is_empty()) {
        // Redis and syslog spell the level this way.
        let directive = if directive.eq_ignore_ascii_case("warning") { "warn" } else { directive };

        // `Targets` would take a misspelt level for a module, and log nothing else.
        let is_level = directive.parse::<LevelFilter>().is_ok();
        let is_module = directive.contains(['=', ':'])
            || ["sagedb", "openraft"].iter().any(|name| directive.starts_with(name));
        ensure!(is_level || is_module, "expected error, warn, info, debug, trace or MODULE=LEVEL");

        has_level |= is_level;
        directives.push(directive);
    }
    if !has_level {
        directives.insert(0, default);
    }

    // The lines of `object_store` can contain credentials.
    let filter: Targets = directives.join(",").parse()?;
    Ok(filter.with_target("object_store", LevelFilter::OFF))
}

/// Prints help or the version, or one line about invalid arguments.
fn explain(line: &CommandLine, error: &clap::Error) -> ExitCode {
    let is_requested = matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
    if is_requested || error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        // Without a reader, there is nothing left to do.
        drop(error.print());
        return if is_requested { ExitCode::SUCCESS } else { ExitCode::from(2) };
    }

    complain(&line.with_sources(&usage_line(error, line.hint(error))), None, line.format());
    ExitCode::from(2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_well_formed_and_shows_an_example() {
        Cli::command().debug_assert();
        for command in Cli::command().get_subcommands_mut() {
            let help = command.render_help().to_string();
            let overview = sagedb_cli::help::overview(&Cli::command());
            assert!(overview.contains(&format!("  {} ", command.get_name())), "{overview}");
            assert!(help.contains("Example"), "{help}");
            assert!(help.contains(&format!("sage {}", command.get_name())), "{help}");
            let examples = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let mut lines = examples.lines().filter(|line| line.starts_with("  "));
            assert!(lines.all(|line| line.chars().count() <= 80), "too long: {examples}");
            for nested in command.get_subcommands() {
                assert!(nested.get_about().is_some(), "{nested} has no description");
            }
        }
    }

    #[test]
    fn a_variable_has_the_name_of_its_flag_and_one_meaning_in_all_commands() {
        let mut meanings = std::collections::BTreeMap::new();
        let all = Cli::command();
        for argument in all.get_subcommands().flat_map(clap::Command::get_arguments) {
            let Some(variable) = argument.get_env() else { continue };
            let flag = argument.get_long().expect("only flags are read from the environment");
            let expected = format!("SAGE_{}", flag.to_uppercase().replace('-', "_"));
            assert_eq!(variable.to_str(), Some(expected.as_str()));
            let kind =
                format!("{:?} {:?}", argument.get_value_names(), argument.get_value_delimiter());
            let first = meanings.entry(expected).or_insert_with(|| kind.clone());
            assert_eq!(*first, kind, "{variable:?}");
        }
    }

    /// A server must not continue without a task that panicked. The hook applies to the whole
    /// process, so the test starts itself again.
    #[test]
    fn a_panic_ends_the_process_unless_it_is_contained() {
        const CHILD: &str = "SAGE_TEST_PANIC";
        let panics = async || panic!("on purpose");
        if let Ok(contained) = std::env::var(CHILD) {
            exit_on_panic();
            let runtime = tokio::runtime::Runtime::new().expect("a runtime");
            let task = if contained == "true" {
                runtime.spawn(panics::contained(panics()))
            } else {
                runtime.spawn(panics())
            };
            assert!(runtime.block_on(task).is_err());
            return;
        }
        for (contained, code) in [("true", 0), ("false", 2)] {
            let output = std::process::Command::new(std::env::current_exe().expect("a path"))
                .args(["--exact", "cli::tests::a_panic_ends_the_process_unless_it_is_contained"])
                .env(CHILD, contained)
                .output();
            let output = output.expect("a test that starts");
            assert_eq!(output.status.code(), Some(code), "{output:?}");
            let text = String::from_utf8_lossy(&output.stderr);
            assert_eq!(
                text.contains("because of a bug in it: panicked at src/cli/mod.rs"),
                code == 2,
                "{text}"
            );
        }
    }
}
