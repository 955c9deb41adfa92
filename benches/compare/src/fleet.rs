//! The processes of one target: started in one directory on free ports.
//!
//! Dropping the fleet kills them and removes the directory. It never touches other processes.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tempfile::TempDir;
use tokio::process::Command;

use crate::ports::Ports;
use crate::process::{Launch, Process};

/// How long a target may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The polling interval while waiting for a server.
const INTERVAL: Duration = Duration::from_millis(50);
/// How much of a process's output is shown after it has ended, in bytes.
const OUTPUT_BYTES: usize = 2000;

/// The processes of one target.
pub(crate) struct Fleet {
    // Dropped in this order: the processes write into the directory.
    processes: Vec<(Launch, Process)>,
    ports: Ports,
    directory: TempDir,
}

impl Fleet {
    /// An empty fleet with a new directory in `data`.
    pub(crate) fn new(data: &Path) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("compare-").tempdir_in(data);
        let directory = directory.with_context(|| data.display().to_string())?;
        Ok(Self { processes: Vec::new(), ports: Ports::hold(), directory })
    }

    /// The addresses of free ports, `127.0.0.1:port`.
    pub(crate) fn addresses(&mut self, count: usize) -> Vec<String> {
        (0..count).map(|_| format!("127.0.0.1:{}", self.ports.take())).collect()
    }

    /// Starts a process in an empty directory. The arguments are separated by blanks.
    pub(crate) fn start(&mut self, program: &Path, arguments: &str) -> Result<()> {
        let directory = self.directory.path().join(self.processes.len().to_string());
        std::fs::create_dir(&directory)?;
        let launch = Launch {
            name: "output".into(),
            program: program.to_owned(),
            args: arguments.split_ascii_whitespace().map(str::to_owned).collect(),
            directory,
            env: Vec::new(),
        };
        let process = Process::start(&launch);
        let process = process.with_context(|| format!("can't start {}", program.display()))?;
        self.processes.push((launch, process));
        Ok(())
    }

    /// CPU time that the processes have used so far, in microseconds.
    pub(crate) fn cpu_us(&self) -> Result<u64> {
        Ok(self.cpu_us_of_each()?.into_iter().sum())
    }

    /// The same for each process.
    pub(crate) fn cpu_us_of_each(&self) -> Result<Vec<u64>> {
        self.processes.iter().map(|(_, process)| cpu_us(process.child.id())).collect()
    }

    /// The resident memory of each process, in bytes.
    pub(crate) fn resident_bytes(&self) -> Result<Vec<u64>> {
        let resident = |(_, process): &(Launch, Process)| {
            let stat = procfs::process::Process::new(i32::try_from(process.child.id())?)?.stat()?;
            Ok(stat.rss * procfs::page_size())
        };
        self.processes.iter().map(resident).collect()
    }

    /// Fails with the output of a process if one has ended by itself.
    pub(crate) fn check(&mut self) -> Result<()> {
        for (launch, process) in &mut self.processes {
            if let Some(status) = process.ended() {
                let output = std::fs::read(launch.log()).unwrap_or_default();
                let output = &output[output.len().saturating_sub(OUTPUT_BYTES)..];
                bail!("a server ended by itself: {status}\n{}", String::from_utf8_lossy(output));
            }
        }
        Ok(())
    }

    /// Waits until `attempt` succeeds.
    pub(crate) async fn until<T>(
        &mut self,
        what: &str,
        attempt: impl AsyncFn() -> Result<T>,
    ) -> Result<T> {
        let start = Instant::now();
        loop {
            let error = match attempt().await {
                Ok(done) => return Ok(done),
                Err(error) => error,
            };
            self.check()?;
            ensure!(start.elapsed() < START_TIMEOUT, "still waiting until {what}: {error:#}");
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

/// CPU time that a process has used so far, in microseconds.
pub(crate) fn cpu_us(pid: u32) -> Result<u64> {
    let stat = procfs::process::Process::new(i32::try_from(pid)?)?.stat()?;
    Ok((stat.utime + stat.stime) * 1_000_000 / procfs::ticks_per_second())
}

/// Runs a command until it ends, and returns what it prints.
pub(crate) async fn run(program: &Path, arguments: &str) -> Result<String> {
    let mut command = Command::new(program);
    command.args(arguments.split_ascii_whitespace()).kill_on_drop(true);
    let output = command.output().await.context("can't start a command")?;
    let [out, error] =
        [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    ensure!(output.status.success(), "{command:?}: {}\n{out}{error}", output.status);
    Ok(out)
}
