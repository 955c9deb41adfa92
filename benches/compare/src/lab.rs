//! What all runs share: the targets, the programs, and the settings.

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum, value_parser};
use procfs::Current;
use sagedb_bench::{Distribution, Settings};
use sagedb_types::units::{parse_bytes, parse_duration};
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use crate::show;

/// The repository.
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// What is compared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Target {
    /// Three `sage node` with default flags. Clients use the leader
    Sage,
    /// Three members of etcd. Clients share a few gRPC connections to the leader
    Etcd,
    /// A Redis master and two replicas that sync each write. Clients use SET with WAIT 1
    Redis,
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().expect("no target is hidden").get_name())
    }
}

/// The flags of all measurements.
#[derive(Args, Debug)]
pub(crate) struct LabArgs {
    /// How often to repeat each measurement
    #[arg(long, global = true, value_name = "N", default_value_t = 5, value_parser = value_parser!(u16).range(1..))]
    rounds: u16,
    /// How long to measure each run
    #[arg(long, global = true, value_name = "TIME", default_value = "5s", value_parser = parse_duration)]
    duration: Duration,
    /// How long each run lasts before it is measured
    #[arg(long, global = true, value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    warmup: Duration,
    /// The number of keys
    #[arg(long, global = true, value_name = "N", default_value_t = 100_000)]
    keys: u64,
    /// The size of each value
    #[arg(long, global = true, value_name = "SIZE", default_value = "100", value_parser = parse_bytes)]
    value_size: u64,
    /// The `sage` to measure. By default it is built from this repository
    #[arg(long, global = true, value_name = "PATH")]
    sage: Option<PathBuf>,
    /// A directory on a disk for the data of all servers. By default next to this program
    #[arg(long, global = true, value_name = "DIR")]
    data: Option<PathBuf>,
    /// The file for the results of every run
    #[arg(long, global = true, value_name = "FILE", default_value = "compare.json")]
    pub(crate) json: PathBuf,
}

/// What all runs share.
#[derive(Debug)]
pub(crate) struct Lab {
    /// The program `sage`.
    pub(crate) sage: PathBuf,
    /// The directory for the data of all servers.
    pub(crate) data: PathBuf,
    pub(crate) settings: Settings,
    pub(crate) rounds: usize,
    /// Ends the threads of all clients.
    pub(crate) stop: CancellationToken,
}

impl LabArgs {
    /// Builds `sage` unless one is given, so that an old build is never measured.
    pub(crate) fn prepare(&self) -> Result<Lab> {
        let settings = Settings {
            clients: 64,
            threads: std::thread::available_parallelism().map_or(1, NonZero::get),
            duration: self.duration,
            warmup: self.warmup,
            timeout: Duration::from_secs(5),
            rate: None,
            keys: self.keys,
            prefix: "bench/".into(),
            value_size: usize::try_from(self.value_size)?,
            distribution: Distribution::Uniform,
            seed: 1,
        };
        settings.check()?;
        let data = self.data.clone().map_or_else(
            || Ok(std::env::current_exe()?.with_file_name("compare-data")),
            anyhow::Ok,
        )?;
        std::fs::create_dir_all(&data).with_context(|| data.display().to_string())?;
        let sage = self.sage.clone().map_or_else(build_sage, Ok)?;
        let sage = sage.canonicalize().with_context(|| sage.display().to_string())?;
        let rounds = self.rounds.into();
        let stop = CancellationToken::new();
        Ok(Lab { sage, data: data.canonicalize()?, settings, rounds, stop })
    }
}

fn build_sage() -> Result<PathBuf> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut build = Command::new(cargo);
    build.args([
        "build",
        "--profile",
        "dist",
        "--locked",
        "--bin",
        "sage",
        "--target-dir",
        "target",
    ]);
    let status = build.current_dir(ROOT).status().context("can't start cargo")?;
    ensure!(status.success(), "can't build sage");
    Ok(Path::new(ROOT).join("target/dist/sage"))
}

impl Lab {
    /// The versions of the programs that are installed.
    pub(crate) fn versions(&self) -> BTreeMap<Target, String> {
        let programs = [
            (Target::Sage, &*self.sage),
            (Target::Etcd, Path::new("etcd")),
            (Target::Redis, Path::new("redis-server")),
        ];
        let version = |(target, program)| {
            let output = Command::new(program).arg("--version").output().ok()?;
            Some((target, String::from_utf8_lossy(&output.stdout).lines().next()?.to_owned()))
        };
        programs.into_iter().filter_map(version).collect()
    }

    /// Whether the program of a target is installed. If not, prints a notice.
    pub(crate) fn is_installed(&self, target: Target) -> bool {
        let is_installed = self.versions().contains_key(&target);
        if !is_installed {
            show(&format!("{target} is left out, because its program is not on the PATH"));
        }
        is_installed
    }
}

/// The processor and the number of its cores.
pub(crate) fn machine() -> Result<String> {
    let processor = procfs::CpuInfo::current()?;
    let model = processor.model_name(0).unwrap_or("unknown processor");
    Ok(format!("{model}, {} cores", processor.num_cores()))
}
