//! `sage check` and `sage repair`: the data directory of a replica that does not run.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use sagedb_cli::args::FormArgs;
use sagedb_cli::output::{or_dash, print_line, show_bytes, table};
use sagedb_types::ids::{Index, LogId};

use crate::store::datadir::check::{CheckReport, check};
use crate::store::datadir::repair::repair;

/// Verify the data directory of a stopped replica
///
/// Reads every byte of the log and the snapshots, and changes nothing. Exits with 0 if all data is
/// intact, 1 if some is corrupt, and 2 if it can't be checked.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: check a backup, or a disk that may have failed
  sage check ./data
  sage check ./data -o json")]
pub(crate) struct CheckArgs {
    /// The data directory
    dir: PathBuf,
    #[command(flatten)]
    form: FormArgs,
}

impl CheckArgs {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let report = check(&self.dir)?;
        self.form.output.print(&report, show)?;
        Ok(if report.ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

fn show(report: &CheckReport) -> String {
    let CheckReport { log, name, .. } = report;
    let group = [name.clone(), report.group.map(|id| id.to_string())];
    let group: Vec<String> = group.into_iter().flatten().collect();
    let members = (!report.members.is_empty()).then(|| report.members.join(" "));
    let vote = log.vote.map(|vote| format!("term {}, {}", vote.term, vote.node));
    let mut rows = vec![
        ("node", or_dash(report.node)),
        ("shard", or_dash((!group.is_empty()).then(|| group.join(" ")))),
        ("members", or_dash(members)),
        ("log", format!("{} segments, {}", log.segments, show_bytes(log.bytes))),
        ("first", or_dash(log.first)),
        ("last", show_id(log.last)),
        ("purged", show_id(log.purged)),
        ("committed", show_id(log.committed)),
        ("vote", or_dash(vote)),
    ];

    for snapshot in &report.snapshots {
        let keys = snapshot.keys;
        let bytes = show_bytes(snapshot.bytes);
        let state = if snapshot.ok {
            format!("up to {}, {keys} keys, {bytes}", show_id(snapshot.last))
        } else {
            format!("{} is corrupt", snapshot.file.display())
        };
        rows.push(("snapshot", state));
    }

    let rows: Vec<_> = rows.into_iter().map(|(name, value)| vec![name.to_owned(), value]).collect();
    let mut text = table(&rows);
    text.extend(report.notes.iter().map(|note| format!("note     {note}\n")));
    text.extend(report.problems.iter().map(|problem| format!("problem  {problem}\n")));
    if report.ok {
        text + "ok: every byte of log and snapshots is as it was written\n"
    } else {
        format!("{text}corrupt: {}\n", report.cure())
    }
}

fn show_id(id: Option<LogId>) -> String {
    or_dash(id.map(|id| format!("entry {} of term {}", id.index, id.term)))
}

/// Accept the loss of corrupt data in a shard of one
///
/// The replica must not be running. Everything after --lose-after is lost: pass the entry that
/// `sage check` shows. The corrupt files are moved aside, not deleted.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: the only replica of a shard, without a backup
  sage check ./data
  sage repair ./data --lose-after 1041")]
pub(crate) struct RepairArgs {
    /// The data directory
    dir: PathBuf,
    /// The last entry to keep
    #[arg(long, value_name = "INDEX")]
    lose_after: Index,
}

impl RepairArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let report = check(&self.dir)?;
        let corrupt = repair(&report, self.lose_after).await?;
        print_line(&format!("repaired: everything up to entry {} is kept", self.lose_after))?;
        print_line(&format!("the corrupt data is in {}", corrupt.display()))?;
        if !report.is_lossless() {
            print_line(
                "if a lost entry had set a password, clients now get in without it; check the users",
            )?;
        }
        Ok(ExitCode::SUCCESS)
    }
}
