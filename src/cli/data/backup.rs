//! Backups of a whole cluster: `sage backup`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::BytesMut;
use clap::{Args, Subcommand};
use keyspace::redis::names;
use serde::Serialize;
use tokio::time::sleep;

use crate::cli::args::{DatabaseArgs, FormArgs, RemoteArgs};
use crate::cli::data::backup_file::{
    BackupInput, BackupOutput, BackupSummary, Checker, Lines, STDIO, is_pipe,
};
use crate::cli::data::progress::ProgressPrinter;
use crate::cli::data::recovered::Selection;
use crate::cli::interrupted;
use crate::cli::output::key_count;
use crate::cli::output::{end_progress, show_bytes};
use crate::client::{Client, ClientError};
use crate::limits::{BACKUP_LINE_BYTES_MAX, VALUE_BYTES_MAX};
use crate::migrate;
use crate::protocol::backup::{BackupHeader, is_internal};
use crate::types::kv::scan::Span;

/// The most attempts at a backup.
const BACKUP_ATTEMPTS: u32 = 5;

/// Save all keys to a file while the cluster serves
///
/// The file is a point-in-time snapshot of all keys, with versions, times and types. It gets its
/// name only when it is complete. See `sage restore`. If the name ends with .rdb, the file is one
/// that Redis loads, without versions and times.
#[derive(Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    disable_help_subcommand = true,
    after_help = "\
Example: a backup, checked without a server; one to another machine; and the values of some keys
  sage backup monday.jsonl
  sage backup verify monday.jsonl
  sage backup - | zstd | ssh backups 'cat > monday.zst'
  sage backup - --prefix user: | jq 'select(.key).value'"
)]
pub(crate) struct BackupArgs {
    #[command(subcommand)]
    command: Option<BackupCommand>,
    /// The file, or - for stdout
    #[arg(required = true)]
    file: Option<PathBuf>,
    /// Only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true, allow_hyphen_values = true)]
    prefix: String,
    #[command(flatten)]
    database: DatabaseArgs,
    /// Save the keys in the data directories of stopped nodes or replicas instead, consistently.
    /// For a cluster that has lost most of its disks. Each shard needs at least one replica
    #[arg(long, value_name = "DIR,DIR", value_delimiter = ',')]
    data: Vec<PathBuf>,
    /// With --data, save all that is there, even if shards are missing or transactions are torn
    #[arg(long, requires = "data")]
    allow_partial: bool,
    #[command(flatten)]
    remote: RemoteArgs,
}

#[derive(Subcommand, Debug)]
enum BackupCommand {
    Verify(VerifyArgs),
}

/// Check every byte of a backup. Needs no server
#[derive(Args, Debug)]
struct VerifyArgs {
    /// The file, or - for stdin
    file: PathBuf,
    #[command(flatten)]
    form: FormArgs,
}

/// What a command has saved.
#[derive(Serialize)]
pub(crate) struct Saved {
    file: PathBuf,
    keys: u64,
    bytes: u64,
}

impl Saved {
    /// Saves recovered keys to a file.
    pub(super) fn write(selection: &Selection, file: &Path) -> anyhow::Result<Self> {
        let mut output = BackupOutput::create(file)?;
        let keys = selection.render(|line| output.write(line))?.keys;
        Ok(Self { file: file.to_owned(), keys, bytes: output.finish()? })
    }

    pub(super) fn print(&self, form: &FormArgs) -> anyhow::Result<ExitCode> {
        if self.file != Path::new(STDIO) {
            form.output.print(self, |Self { file, keys, bytes }| {
                format!("{}: {}, {}", file.display(), key_count(*keys), show_bytes(*bytes))
            })?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl BackupArgs {
    pub(crate) async fn run(mut self) -> anyhow::Result<ExitCode> {
        self.prefix = self.database.prefix(&self.prefix)?;
        let Some(file) = self.file else {
            let Some(BackupCommand::Verify(verify)) = self.command else { bail!("no file") };
            return verify.run();
        };
        let saved = if self.data.is_empty() {
            save(&self.remote, &file, &self.prefix).await?
        } else {
            let span = Span::of_prefix(self.prefix.as_bytes());
            Saved::write(
                &Selection::from_directories(&self.data, span, self.allow_partial)?,
                &file,
            )?
        };
        saved.print(&self.remote.form)
    }
}

pub(crate) async fn save(remote: &RemoteArgs, file: &Path, prefix: &str) -> anyhow::Result<Saved> {
    let client = remote.client()?;
    let mut attempt = 1;
    loop {
        let saved = tokio::select! {
            saved = save_once(&client, file, prefix) => saved,
            interrupted = interrupted() => {
                interrupted?;
                bail!("interrupted; nothing was saved");
            }
        };
        end_progress();
        match saved {
            Ok(saved) => return Ok(saved),
            // A second attempt can't take back what was written to stdout.
            Err(error)
                if is_lost(&error) && attempt < BACKUP_ATTEMPTS && file != Path::new(STDIO) =>
            {
                tracing::warn!("starting again: {error:#}");
                attempt += 1;
                sleep(Duration::from_secs(1)).await;
            }
            Err(error) => return Err(error),
        }
    }
}

/// Whether the connection to a server was lost, so that another attempt may succeed.
fn is_lost(error: &anyhow::Error) -> bool {
    error.downcast_ref::<ClientError>().is_some_and(ClientError::may_try_another)
}

async fn save_once(client: &Client, file: &Path, prefix: &str) -> anyhow::Result<Saved> {
    let mut backup = client.backup(prefix).await?;
    let mut output = BackupOutput::create(file)?;
    let mut checker = Checker::default();
    let mut progress = ProgressPrinter::new();
    let mut internal = 0;
    let mut unread = BytesMut::new();
    while let Some(chunk) = backup.next().await? {
        unread.extend_from_slice(&chunk);
        // A long line comes in many chunks, and is searched only once.
        if !chunk.contains(&b'\n') {
            ensure!(unread.len() <= BACKUP_LINE_BYTES_MAX, "a line is longer than any value");
            continue;
        }
        while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
            let line = unread.split_to(end + 1);
            checker.is_key(&line)?;
            internal += u64::from(is_internal(&line));
            output.write(&line)?;
            progress.bytes += line.len() as u64;
        }
        progress.show(checker.keys, checker.header.as_ref().map(total));
    }
    ensure!(checker.header.is_some(), "the response is not a backup; check --url");
    checker.finish()?;
    Ok(Saved { file: file.to_owned(), keys: checker.keys - internal, bytes: output.finish()? })
}

/// The number of keys in a backup.
fn total(header: &BackupHeader) -> u64 {
    header.groups.iter().map(|group| group.keys).sum()
}

impl VerifyArgs {
    fn run(self) -> anyhow::Result<ExitCode> {
        #[derive(Serialize)]
        struct Verified {
            keys: u64,
            /// For `sage watch --since`.
            since: String,
            header: BackupHeader,
        }
        let input = BackupInput::new(&self.file);
        let named = || self.file.display().to_string();
        if !is_pipe(&self.file) && input.is_rdb().with_context(named)? {
            let mut keys = 0_u64;
            let count = |key: &_, _| {
                keys += u64::from(!names::is_internal(key));
                Ok(())
            };
            migrate::import(input.open()?, 0, VALUE_BYTES_MAX, count).with_context(named)?;
            let verified = serde_json::json!({ "keys": keys });
            self.form.output.print(&verified, |_| format!("{}, all intact", key_count(keys)))?;
            return Ok(ExitCode::SUCCESS);
        }
        let verified = verify(&input).with_context(named);
        let BackupSummary { keys, header, .. } = verified?;
        let header = header.context("it is not a backup: its first line is missing")?;
        let positions = header.groups.iter().map(|group| format!("{}:{}", group.name, group.index));
        let since = positions.collect::<Vec<_>>().join(",");
        let verified = Verified { keys, since, header };
        self.form.output.print(&verified, |Verified { keys, since, .. }| {
            format!(
                "{}, all intact\nchanges since then: sage watch --prefix '' --since {since}",
                key_count(*keys)
            )
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

/// Reads and checks a whole file.
pub(super) fn verify(input: &BackupInput) -> anyhow::Result<BackupSummary> {
    let verify = || {
        let mut lines = Lines::open(input)?;
        let mut progress = ProgressPrinter::new();
        let mut summary = BackupSummary::default();
        while let Some((line, page)) = lines.next()? {
            progress.bytes += line.len() as u64;
            if page.is_none_or(|page| page.from == 0) {
                summary.count(is_internal(line));
            }
            let value = lines.value()?;
            let version = value.version.filter(|_| value.expires.is_some());
            summary.expiring = summary.expiring.max(version.unwrap_or_default());
            let header = lines.checker.header.as_ref();
            progress.show(lines.checker.keys, header.map(total));
        }
        Ok(BackupSummary { header: lines.checker.header, ..summary })
    };
    let verified = verify();
    end_progress();
    verified
}
