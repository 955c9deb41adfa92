//! `sage archive`, and the flags with which servers and `sage restore` name an archive.

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use chrono::DateTime;
use clap::{Args, Subcommand};
use serde::Serialize;
use tokio::task::block_in_place;

use crate::archive::bucket::Bucket;
use crate::archive::catalog::Catalog;
use crate::archive::deletions::Deletion;
use crate::archive::envelope::ArchiveKey;
use crate::archive::progress::ArchiveOptions;
use crate::archive::restore::{show_time, verify};
use crate::cli::args::FormArgs;
use crate::cli::data::progress::ProgressPrinter;
use crate::cli::output::{end_progress, show_bytes, table};
use crate::types::clock::{Clock, SystemClock, TimestampMs};
use crate::types::ids::ClusterId;
use crate::types::units::parse_duration;

/// The text shows this many of the newest deletions.
const DELETIONS_SHOWN: usize = 20;
const RETENTION_MIN: Duration = Duration::from_secs(4);

/// The flags of a server.
#[derive(Args, Debug)]
pub(crate) struct ArchivingArgs {
    /// Back up continuously to `s3://bucket/prefix`, or to a directory that all nodes share. S3
    /// uses the usual `AWS_` variables and roles. See `sage archive`
    #[arg(long, env = "SAGE_ARCHIVE", value_name = "URL|DIR", hide_env_values = true)]
    archive: Option<String>,
    /// For how long every point in time can be restored
    #[arg(long, env = "SAGE_ARCHIVE_RETENTION", value_name = "TIME", default_value = "7d", value_parser = parse_duration)]
    archive_retention: Duration,
    #[command(flatten)]
    key: ArchiveKeyArgs,
}

#[derive(Args, Debug)]
pub(super) struct ArchiveKeyArgs {
    /// The file with the key that encrypts the archive, as from `openssl rand -hex 32`
    #[arg(long, env = "SAGE_ARCHIVE_KEY", value_name = "FILE")]
    archive_key: Option<PathBuf>,
}

impl ArchivingArgs {
    pub(crate) fn options(&self) -> anyhow::Result<Option<ArchiveOptions>> {
        let Some(location) = self.archive.as_deref().filter(|it| !it.is_empty()) else {
            ensure!(self.key.archive_key.is_none(), "--archive-key needs --archive");
            return Ok(None);
        };
        ensure!(
            self.archive_retention >= RETENTION_MIN,
            "--archive-retention must be at least {RETENTION_MIN:?}"
        );
        if !location.contains("://") {
            fs::create_dir_all(location).with_context(|| format!("--archive {location}"))?;
        }
        Ok(Some(ArchiveOptions {
            bucket: self.key.open(location)?,
            retention: self.archive_retention,
        }))
    }
}

impl ArchiveKeyArgs {
    fn open(&self, location: &str) -> anyhow::Result<Bucket> {
        Bucket::open(location, self.archive_key.as_deref().map(ArchiveKey::read).transpose()?)
    }

    /// The catalog of each cluster at a location, which may end with the id of one.
    pub(super) async fn catalogs(&self, location: &str) -> anyhow::Result<Vec<Catalog>> {
        let (parent, last) =
            location.trim_end_matches('/').rsplit_once('/').unwrap_or((".", location));
        let chosen = last.parse().ok().filter(|id: &ClusterId| id.to_string() == last);
        let bucket = self.open(if chosen.is_some() { parent } else { location })?;
        let mut catalogs = Vec::new();
        for cluster in bucket.clusters().await? {
            if chosen.is_none_or(|chosen| chosen == cluster) {
                catalogs.push(Catalog::load(bucket.of(cluster)).await?);
            }
        }
        ensure!(!catalogs.is_empty(), "{location} contains no archive");
        Ok(catalogs)
    }
}

/// Parses RFC 3339, or a duration and `ago`.
pub(super) fn parse_time(text: &str) -> anyhow::Result<TimestampMs> {
    if let Some(duration) = text.strip_suffix("ago") {
        let ago = parse_duration(duration.trim())?.as_millis().try_into()?;
        return Ok(SystemClock.now_ms().saturating_sub(ago));
    }
    let time = DateTime::parse_from_rfc3339(text)
        .ok()
        .and_then(|it| it.timestamp_millis().try_into().ok());
    time.context("write a time with its zone, such as 2027-01-31T09:30:00Z, or '10m ago'")
}

/// Inspect a continuous backup. Needs no server
///
/// Nodes write it with --archive, and `sage restore` reads it.
#[derive(Args, Debug)]
#[command(
    disable_help_subcommand = true,
    after_help = "\
Example: find the moment before an accident, and bring back the keys that are missing since
  sage archive status s3://backups/sage
  sage restore s3://backups/sage --at 2027-01-31T09:30:00Z --merge cluster"
)]
pub(crate) struct ArchiveArgs {
    #[command(subcommand)]
    command: ArchiveCommand,
}

#[derive(Subcommand, Debug)]
enum ArchiveCommand {
    /// List the restorable periods, and the moments before flushes and mass deletions
    Status(InspectArgs),
    /// Read and replay everything. Exits with 1 if an object is missing or corrupt
    Verify(InspectArgs),
}

#[derive(Args, Debug)]
struct InspectArgs {
    /// `s3://bucket/prefix`, or a directory
    archive: String,
    #[command(flatten)]
    key: ArchiveKeyArgs,
    #[command(flatten)]
    form: FormArgs,
}

#[derive(Serialize)]
struct ArchiveReport {
    cluster: ClusterId,
    objects: usize,
    bytes: u64,
    periods: Vec<PeriodReport>,
    deletions: Vec<DeletionReport>,
    problems: Vec<String>,
}

#[derive(Serialize)]
struct PeriodReport {
    from: String,
    to: String,
}

#[derive(Serialize, PartialEq, Eq, PartialOrd, Ord)]
struct DeletionReport {
    /// The last restore point before it.
    before: String,
    kind: &'static str,
    keys: u64,
}

impl ArchiveArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let (ArchiveCommand::Status(args) | ArchiveCommand::Verify(args)) = &self.command;
        let verifies = matches!(self.command, ArchiveCommand::Verify(_));
        let mut reports = Vec::new();
        for mut catalog in args.key.catalogs(&args.archive).await? {
            let problems = if verifies {
                let problems = block_in_place(|| verify(&mut catalog, &ProgressPrinter::lines()));
                end_progress();
                problems?
            } else {
                catalog.missing()
            };
            reports.push(ArchiveReport::of(&catalog, problems));
        }
        let is_intact = reports.iter().all(|report| report.problems.is_empty());
        args.form.output.print(&reports, |reports| {
            let verdict = (verifies && is_intact).then(|| "all intact".to_owned());
            reports.iter().map(ArchiveReport::show).chain(verdict).collect::<Vec<_>>().join("\n")
        })?;
        Ok(if is_intact || !verifies { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

impl ArchiveReport {
    fn of(catalog: &Catalog, problems: Vec<String>) -> Self {
        let report = |kind| {
            move |Deletion { at, keys, .. }| DeletionReport {
                before: show_time(at.saturating_sub(1)),
                kind,
                keys,
            }
        };
        let mut deletions: Vec<_> = catalog.flushes().into_iter().map(report("flush")).collect();
        deletions.extend(catalog.mass_deletions().into_iter().map(report("mass deletion")));
        deletions.sort();
        let periods = catalog.periods().into_iter();
        Self {
            cluster: catalog.archive.cluster,
            objects: catalog.objects.len(),
            bytes: catalog.objects.iter().map(|object| object.bytes).fold(0, u64::saturating_add),
            periods: periods
                .map(|it| PeriodReport { from: show_time(*it.start()), to: show_time(*it.end()) })
                .collect(),
            deletions,
            problems,
        }
    }

    fn show(&self) -> String {
        let mut lines = vec![format!(
            "cluster {}: {} objects, {}",
            self.cluster,
            self.objects,
            show_bytes(self.bytes)
        )];
        let periods: Vec<_> = self
            .periods
            .iter()
            .map(|it| format!("restorable from {} to {}", it.from, it.to))
            .collect();
        lines.push(if periods.is_empty() {
            "nothing is restorable".into()
        } else {
            periods.join("\nthen a gap\n")
        });
        lines.extend(self.problems.iter().map(|problem| format!("PROBLEM: {problem}")));
        let hidden = self.deletions.len().saturating_sub(DELETIONS_SHOWN);
        if hidden > 0 {
            lines.push(format!("{hidden} earlier deletions are shown only with -o json"));
        }
        let rows = self.deletions[hidden..].iter().map(|DeletionReport { before, kind, keys }| {
            vec![format!("{kind} of {keys} keys:"), format!("to undo it, restore --at {before}")]
        });
        lines.push(table(&rows.collect::<Vec<_>>()));
        lines.join("\n")
    }
}
