//! `sage bench`: measures a cluster as its clients see it.

use std::fmt::Write as _;
use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use sagedb_base::limits::{BENCH_THREADS_MAX, REQUEST_TIMEOUT_MAX};
use sagedb_bench::{Distribution, HttpConnect, LiveCounters, RunReport, Settings, Workload, probe};
use sagedb_types::units::{parse_bytes, parse_duration};
use serde::Serialize;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tokio_util::sync::CancellationToken;

use crate::args::{ConsistencyArgs, RemoteArgs, cpus, one_of};
use crate::output::{
    Format, end_progress, print_json, print_line, progress_interval, show_progress, table,
};
use crate::signals::interrupted;

/// Measure throughput and latency
///
/// Runs puts, gets or YCSB mixes against a cluster. Exits with 2 if no request succeeded.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: writes and reads, a YCSB mix with frequent keys, and latencies at a fixed rate
  sage bench
  sage bench --workload ycsb-a,ycsb-b --distribution zipfian --clients 128
  sage bench --workload get --rate 5000 --duration 30s --json result.json

Without --rate, each client sends its next request when it has the response to the last one. That \
shows the highest throughput of this number of clients, but hides stalls from the latencies, because \
clients send nothing while a server stalls (coordinated omission). With --rate, requests are due at \
fixed times, and latency counts from then, as users would see it. To compare latencies, use a rate \
below the highest throughput.

ycsb-a is 50 % reads and 50 % updates, ycsb-b 95 % and 5 %, ycsb-c 100 % reads. Each key is --prefix \
and ten digits.")]
pub struct BenchArgs {
    /// The workloads to run, one after the other: put, get, ycsb-a, ycsb-b, ycsb-c
    #[arg(long, value_name = "NAME,NAME", value_delimiter = ',', default_value = "put,get")]
    workload: Vec<Workload>,
    /// The number of clients, each with one connection and one request in flight
    #[arg(long, value_name = "N", default_value_t = 64)]
    clients: usize,
    /// The number of threads that run the clients. By default the number of CPUs
    #[arg(long, value_name = "N")]
    threads: Option<usize>,
    /// How long to measure each workload
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    duration: Duration,
    /// How long to run each workload before it is measured
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_duration)]
    warmup: Duration,
    /// Requests per second of all clients together. By default as many as possible
    #[arg(long, value_name = "OPS")]
    rate: Option<u64>,
    /// The size of each value
    #[arg(long, value_name = "SIZE", default_value = "100", value_parser = parse_bytes)]
    value_size: u64,
    /// The number of keys
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    keys: u64,
    /// How often each key is used
    #[arg(long, default_value = "uniform", value_parser = one_of(&[
        ("uniform", Distribution::Uniform, "All keys equally often"),
        ("zipfian", Distribution::Zipfian, "A few keys very often, as in YCSB"),
    ]))]
    distribution: Distribution,
    /// The prefix of all keys
    #[arg(long, default_value = "bench/")]
    prefix: String,
    /// The seed for keys and values
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Don't write all keys before a workload that reads
    #[arg(long)]
    no_load: bool,
    /// Delete the keys at the end
    #[arg(long)]
    cleanup: bool,
    /// Write the results and settings as JSON to this file, or to stdout if this is -
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
    #[command(flatten)]
    read: ConsistencyArgs,
    #[command(flatten)]
    remote: RemoteArgs,
}

#[derive(Serialize)]
struct BenchReport {
    version: &'static str,
    urls: Vec<String>,
    consistency: &'static str,
    settings: Settings,
    runs: Vec<RunReport>,
}

impl BenchArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let urls = self.remote.urls()?;
        let settings = self.settings()?;

        let mut format = self.remote.form.output;
        let mut file = None;
        match &self.json {
            Some(path) if path == Path::new("-") => format = Format::Json,
            // Created now, so that an invalid path fails before the measurement.
            Some(path) => {
                file = Some(File::create(path).with_context(|| path.display().to_string())?);
            }
            None => (),
        }

        let stop = CancellationToken::new();
        let stopped = stop.clone();
        tokio::spawn(async move { interrupted().await.map(|()| stopped.cancel()) });

        let runs = self.measure(&urls, &settings, &stop).await;
        // Also if the run failed.
        let deleted = if self.cleanup { self.delete_keys(&settings).await } else { Ok(()) };

        let version = env!("CARGO_PKG_VERSION");
        let consistency = self.read.consistency.name();
        let report = BenchReport { version, urls, consistency, settings, runs: runs? };
        if let Some(mut file) = file {
            serde_json::to_writer(&file, &report)?;
            file.write_all(b"\n")?;
        }
        match format {
            Format::Text => print_line(show(&report.runs).trim_end())?,
            Format::Json => print_json(&report)?,
        }

        // A failed cleanup must not hide the results, so it is reported after them.
        deleted.context("--cleanup")?;
        if stop.is_cancelled() || report.runs.iter().any(|run| run.total.ops > 0) {
            return Ok(ExitCode::SUCCESS);
        }
        let first = report.runs.iter().find_map(|run| run.first_error.as_deref());
        bail!("nothing succeeded: {}", first.unwrap_or("there was no response in time"));
    }

    /// Deletes the keys by their longest common prefix: with the prefix `user`, other keys may
    /// begin with that, too.
    async fn delete_keys(&self, settings: &Settings) -> anyhow::Result<()> {
        let client = self.remote.client()?.with_timeout(REQUEST_TIMEOUT_MAX);
        let prefix = settings.common_prefix();
        show_progress(&format!("deleting the keys that start with {prefix}"));
        let deleted = tokio::select! {
            deleted = client.delete_prefix(&prefix) => deleted.map(drop).map_err(Into::into),
            _ = interrupted() => Err(anyhow!("interrupted; some keys are left")),
        };
        end_progress();
        deleted
    }

    fn settings(&self) -> anyhow::Result<Settings> {
        ensure!(
            !(self.cleanup && self.prefix.is_empty()),
            "--cleanup with an empty --prefix would delete every key; set a prefix"
        );
        let settings = Settings {
            clients: self.clients,
            threads: self.threads.unwrap_or_else(|| cpus().min(BENCH_THREADS_MAX)),
            duration: self.duration,
            warmup: self.warmup,
            timeout: self.remote.request_timeout(),
            rate: self.rate,
            keys: self.keys,
            prefix: self.prefix.clone(),
            value_size: usize::try_from(self.value_size).unwrap_or(usize::MAX),
            distribution: self.distribution,
            seed: self.seed,
        };
        settings.check()?;
        Ok(settings)
    }

    async fn measure(
        &self,
        urls: &[String],
        settings: &Settings,
        stop: &CancellationToken,
    ) -> anyhow::Result<Vec<RunReport>> {
        let mut connect = HttpConnect::new(urls, self.read.consistency, settings.timeout)?;
        connect = connect.with_token(self.remote.token()?);
        if let Some(authority) = &self.remote.tls_ca {
            connect = connect.trusting(authority)?;
        }
        let connect = Arc::new(connect);

        // Wait for a cluster that starts. If it doesn't, the probe says why.
        if self.remote.timeout.is_some() {
            stop.run_until_cancelled(self.remote.client()?.get(&settings.common_prefix())).await;
        }
        probe(&connect, urls.len(), settings.timeout).await?;

        let needs_keys = self.workload.iter().any(|workload| workload.read_percent() > 0);
        if needs_keys && !self.no_load {
            let progress = Arc::new(LiveCounters::default());
            let line = |_| format!("loading: {} of {} keys", progress.ops(), settings.keys);
            with_progress(line, connect.load(settings, &progress, stop)).await?;
        }

        let mut runs = Vec::new();
        for workload in &self.workload {
            if stop.is_cancelled() {
                break;
            }

            let progress = Arc::new(LiveCounters::default());
            let mut last_elapsed = Duration::ZERO;
            let mut last_ops = 0;
            let line = |elapsed: Duration| {
                let ops = progress.ops();
                let errors = progress.errors();
                let ms = elapsed.saturating_sub(last_elapsed).as_millis().max(1);
                let rate = u128::from(ops - last_ops) * 1000 / ms;
                last_elapsed = elapsed;
                last_ops = ops;

                let phase = match elapsed.checked_sub(settings.warmup) {
                    None => "warming up".to_owned(),
                    Some(measured) => {
                        format!("{}s of {}s", measured.as_secs(), settings.duration.as_secs())
                    }
                };
                format!("{workload}: {phase}, {rate} ops/s, {errors} errors")
            };

            let run = connect.measure(settings, *workload, &progress, stop);
            runs.push(with_progress(line, run).await?);
        }
        Ok(runs)
    }
}

/// Shows progress messages while `work` runs.
async fn with_progress<T>(
    mut line: impl FnMut(Duration) -> String,
    work: impl Future<Output = T>,
) -> T {
    let start = Instant::now();
    let interval = progress_interval();
    let mut ticks = interval_at(start + interval, interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut work = std::pin::pin!(work);

    loop {
        tokio::select! {
            result = &mut work => {
                end_progress();
                return result;
            }
            _ = ticks.tick() => show_progress(&line(start.elapsed())),
        }
    }
}

/// A table with a row for each workload and operation, and notes below it.
fn show(runs: &[RunReport]) -> String {
    let head = ["workload", "operation", "ops/s", "errors", "not found"];
    let latencies = ["p50 ms", "p95 ms", "p99 ms", "p99.9 ms", "max ms"];
    let mut rows = vec![head.iter().chain(&latencies).map(ToString::to_string).collect()];
    let mut notes = String::new();
    for run in runs {
        let total = (run.operations.len() > 1).then_some(&run.total);
        for op in run.operations.iter().chain(total) {
            let mut row = vec![
                run.workload.to_string(),
                op.operation.to_owned(),
                format!("{:.0}", op.ops_per_s),
                op.errors.to_string(),
                op.not_found.to_string(),
            ];
            let latencies = [op.p50_us, op.p95_us, op.p99_us, op.p999_us, op.max_us];
            row.extend(latencies.map(|us| format!("{:.3}", us / 1000.0)));
            rows.push(row);
        }

        for note in notes_of(run) {
            writeln!(notes, "{}: {note}", run.workload).expect("a String accepts any text");
        }
    }
    table(&rows) + &notes
}

/// What the table does not show.
fn notes_of(run: &RunReport) -> Vec<String> {
    let failures =
        run.operations.iter().map(|op| (format!("{}s", op.operation), &op.errors_by_kind));
    let failures = failures.chain([("connections".to_owned(), &run.connect_errors)]);
    let mut notes = Vec::new();
    for (what, kinds) in failures.filter(|(_, kinds)| !kinds.is_empty()) {
        let kinds: Vec<_> = kinds.iter().map(|(kind, count)| format!("{kind} {count}")).collect();
        notes.push(format!("{what} failed: {}", kinds.join(", ")));
    }

    if let Some(first) = &run.first_error {
        notes.push(format!("first failure: {first}"));
    }
    if let (Some(rate), 1..) = (run.target_ops_per_s, run.not_sent) {
        notes.push(format!(
            "{:.0} of {rate} ops/s; {} requests were due but never sent, and are in no latency",
            run.total.ops_per_s, run.not_sent
        ));
    }
    notes
}
