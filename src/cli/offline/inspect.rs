//! `sage archive`: shows what an archive can restore, and proves it.

use std::process::ExitCode;

use clap::{Args, Subcommand};
use sagedb_cli::args::FormArgs;
use sagedb_cli::output::{end_progress, key_count, show_bytes, table};
use sagedb_cli::progress::ProgressPrinter;
use sagedb_cli::transfer::backup::CheckedSource;
use sagedb_types::ids::ClusterId;
use sagedb_types::kv::scan::Span;
use serde::Serialize;
use tokio::task::block_in_place;

use crate::archive::catalog::Catalog;
use crate::archive::deletions::Deletion;
use crate::archive::names::RINGS;
use crate::archive::restore::{newest_point, show_time, verify};
use crate::cli::offline::archive::ArchiveKeyArgs;
use crate::cli::offline::recovered::Selection;

/// The text shows this many of the newest deletions.
const DELETIONS_SHOWN: usize = 20;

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
    /// Restore the newest point without a cluster, and replay all earlier ones. Exits with 1 if
    /// that restore fails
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
    /// Only from `verify`, and only if the newest point can be restored.
    #[serde(skip_serializing_if = "Option::is_none")]
    restored: Option<RestoredReport>,
}

#[derive(Serialize)]
struct RestoredReport {
    at: String,
    keys: u64,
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
    /// Whether the archive still has that point.
    restorable: bool,
    kind: &'static str,
    keys: u64,
}

impl ArchiveArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let (ArchiveCommand::Status(args) | ArchiveCommand::Verify(args)) = &self.command;
        let verifies = matches!(self.command, ArchiveCommand::Verify(_));

        let mut reports = Vec::new();
        for catalog in args.key.catalogs(&args.archive).await? {
            reports.push(if verifies {
                block_in_place(|| ArchiveReport::verified(catalog))?
            } else {
                let mut problems = catalog.missing();
                if problems.is_empty() {
                    problems.extend(newest_point(&catalog).err().map(|error| format!("{error:#}")));
                }
                ArchiveReport::of(&catalog, problems)
            });
        }

        let restores = reports.iter().all(|report| report.restored.is_some());
        let verdict = if !restores {
            "a restore fails"
        } else if reports.iter().all(|report| report.problems.is_empty()) {
            "all intact"
        } else {
            "the newest point restores, but earlier ones may not"
        };

        args.form.output.print(&reports, |reports| {
            let verdict = verifies.then(|| verdict.to_owned());
            reports.iter().map(ArchiveReport::show).chain(verdict).collect::<Vec<_>>().join("\n")
        })?;
        Ok(if restores || !verifies { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// Does all that `sage restore` does before it writes. Blocks.
fn restore_into_nothing(catalog: Catalog) -> anyhow::Result<RestoredReport> {
    let selection = Selection::from_archive(catalog, Span::default(), None, false)?;
    let keys = CheckedSource::of_lines(&|write| selection.render(write))?.content.keys;
    Ok(RestoredReport { at: show_time(selection.time), keys })
}

impl ArchiveReport {
    /// Blocks.
    fn verified(mut catalog: Catalog) -> anyhow::Result<Self> {
        let restored = restore_into_nothing(catalog.clone());
        let problems = verify(&mut catalog, &ProgressPrinter::lines());
        end_progress();

        let mut report = Self::of(&catalog, problems?);
        match restored {
            Ok(restored) => report.restored = Some(restored),
            Err(error) => report.problems.push(format!("{error:#}")),
        }
        Ok(report)
    }

    fn of(catalog: &Catalog, mut problems: Vec<String>) -> Self {
        if !catalog.has_topology() {
            let rings = catalog.archive.path(RINGS);
            problems.push(format!("{rings}: the topology is missing, so whole shards may be, too"));
        }

        let report = |kind| {
            move |Deletion { at, keys, .. }| DeletionReport {
                before: show_time(at.saturating_sub(1)),
                restorable: catalog.is_restorable(at.saturating_sub(1)),
                kind,
                keys,
            }
        };
        let mut deletions: Vec<_> = catalog.flushes().into_iter().map(report("flush")).collect();
        deletions.extend(catalog.mass_deletions().into_iter().map(report("mass deletion")));
        deletions.sort();

        let periods = catalog.periods().into_iter().map(|period| PeriodReport {
            from: show_time(*period.start()),
            to: show_time(*period.end()),
        });
        Self {
            cluster: catalog.archive.cluster,
            objects: catalog.objects.len(),
            bytes: catalog.objects.iter().map(|object| object.bytes).fold(0, u64::saturating_add),
            periods: periods.collect(),
            deletions,
            problems,
            restored: None,
        }
    }

    fn show(&self) -> String {
        let mut lines = vec![format!(
            "cluster {}: {} objects, {}",
            self.cluster,
            self.objects,
            show_bytes(self.bytes)
        )];

        if self.periods.is_empty() {
            lines.push("nothing is restorable".into());
        }
        for (number, PeriodReport { from, to }) in self.periods.iter().enumerate() {
            if number > 0 {
                lines.push("then a gap".into());
            }
            lines.push(format!("restorable from {from} to {to}"));
        }

        lines.extend(self.problems.iter().map(|problem| format!("PROBLEM: {problem}")));
        if let Some(RestoredReport { at, keys }) = &self.restored {
            lines.push(format!("a restore --at {at} has {}", key_count(*keys)));
        }

        let hidden = self.deletions.len().saturating_sub(DELETIONS_SHOWN);
        if hidden > 0 {
            lines.push(format!("{hidden} earlier deletions are shown only with -o json"));
        }
        let rows = self.deletions[hidden..].iter().map(|deletion| {
            let DeletionReport { before, restorable, kind, keys } = deletion;
            let advice = if *restorable {
                format!("to undo it, restore --at {before}")
            } else if self.periods.last().is_some_and(|newest| newest.to < *before) {
                "the archive has yet to reach the point before it".into()
            } else {
                format!("the point before it is lost: {before}")
            };
            vec![format!("{kind} of {}:", key_count(*keys)), advice]
        });
        lines.push(table(&rows.collect::<Vec<_>>()));
        lines.join("\n")
    }
}
