//! Saves backups, and verifies the source of a restore.

use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::Args;
use futures::future::BoxFuture;
use sagedb_client::{Backup, Client, ClientError};
use sagedb_migrate::ForeignKeys;
use sagedb_migrate::backup::{
    BackupInput, BackupOutput, BackupSummary, Checker, Download, STDIO, omissions,
};
use sagedb_protocol::backup::BackupHeader;
use sagedb_types::http::replace::KeyRanges;
use sagedb_types::kv::scan::Span;
use serde::Serialize;
use tokio::time::sleep;

use crate::args::FormArgs;
use crate::output::{end_progress, key_count, remark, show_bytes};
use crate::progress::ProgressPrinter;
use crate::signals::interrupted;

/// The most attempts at a backup.
const BACKUP_ATTEMPTS: u32 = 5;

/// The error for an empty selection, which usually comes from a typo or a pattern.
pub const NO_KEY_SELECTED: &str =
    "no key matches --prefix and --db (a prefix is not a pattern); nothing was written";

/// Passes each line of a backup to its argument, and returns the number of keys.
pub type RenderLines<'a> =
    &'a dyn Fn(&mut dyn FnMut(&[u8]) -> anyhow::Result<()>) -> anyhow::Result<u64>;

/// Check every byte of a backup, and decode each key as a restore does. Needs no server
#[derive(Args, Debug)]
pub struct VerifyArgs {
    /// The file, or - for stdin
    file: PathBuf,
    #[command(flatten)]
    form: FormArgs,
}

/// What a command has saved.
#[derive(Serialize)]
pub struct Saved {
    file: PathBuf,
    keys: u64,
    bytes: u64,
    #[serde(skip)]
    omissions: Vec<String>,
}

impl Saved {
    /// Saves recovered keys to a file.
    pub fn write(render: RenderLines<'_>, file: &Path) -> anyhow::Result<Self> {
        let mut output = BackupOutput::create(file)?;
        let keys = render(&mut |line| output.write(line))?;
        let omissions = output.omissions.clone();
        Ok(Self { file: file.to_owned(), keys, bytes: output.finish()?, omissions })
    }

    /// Prints the result, unless the backup itself has gone to stdout.
    pub fn print(&self, form: &FormArgs) -> anyhow::Result<ExitCode> {
        for omission in &self.omissions {
            remark(omission);
        }
        if self.file != Path::new(STDIO) {
            form.output.print(self, |Self { file, keys, bytes, .. }| {
                format!("{}: {}, {}", file.display(), key_count(*keys), show_bytes(*bytes))
            })?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Saves the keys with a prefix to a file. Starts again if the connection is lost.
pub fn save<'a>(
    client: &'a Client,
    file: &'a Path,
    prefix: &'a str,
) -> BoxFuture<'a, anyhow::Result<Saved>> {
    Box::pin(async move {
        tokio::select! {
            saved = save_with_retries(client, file, prefix) => saved,
            interrupted = interrupted() => {
                interrupted?;
                bail!("interrupted; nothing was saved");
            }
        }
    })
}

async fn save_with_retries(client: &Client, file: &Path, prefix: &str) -> anyhow::Result<Saved> {
    let mut attempt = 1;
    loop {
        let saved = match client.backup(prefix).await {
            Ok(backup) => save_once(backup, file, prefix).await,
            // The client has already waited for the whole timeout.
            Err(error) if client.retries() => return Err(error.into()),
            Err(error) => Err(error.into()),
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

async fn save_once(mut backup: Backup, file: &Path, prefix: &str) -> anyhow::Result<Saved> {
    let mut download = Download::create(file)?;
    let mut progress = ProgressPrinter::start();
    while let Some(chunk) = backup.next().await? {
        download.write(&chunk)?;
        show(&mut progress, &download.checker);
    }

    let keys = download.keys();
    ensure!(keys > 0 || prefix.is_empty(), NO_KEY_SELECTED);
    let omissions = download.omissions().to_vec();
    Ok(Saved { file: file.to_owned(), keys, bytes: download.finish()?, omissions })
}

/// Shows how much of a backup `checker` has seen.
fn show(progress: &mut ProgressPrinter, checker: &Checker) {
    progress.bytes = checker.bytes;
    progress.show(checker.keys, checker.total());
}

impl VerifyArgs {
    /// Verifies the file, and prints what it contains.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        #[derive(Serialize)]
        struct Verified {
            keys: u64,
            /// For `sage watch --since`.
            since: String,
            header: BackupHeader,
        }

        let source = CheckedSource::of_file(&self.file, Span::default(), ForeignKeys::Refuse)?;
        let BackupSummary { keys, header, .. } = source.content;
        if source.is_rdb {
            let verified = serde_json::json!({ "keys": keys });
            self.form.output.print(&verified, |_| format!("{}, all intact", key_count(keys)))?;
            return Ok(ExitCode::SUCCESS);
        }

        let header = header.context("it is not a backup: its first line is missing")?;
        for omission in omissions(&header, false) {
            remark(&omission);
        }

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

/// The lines that a restore sends, after they have been verified.
pub struct CheckedSource {
    pub(crate) input: BackupInput,
    /// What the lines contain.
    pub content: BackupSummary,
    /// Whether they were converted from an RDB file.
    pub(crate) is_rdb: bool,
}

impl CheckedSource {
    /// Verifies a backup, an RDB file or the lines of another program, and selects a span.
    pub fn of_file(file: &Path, span: Span, foreign_keys: ForeignKeys) -> anyhow::Result<Self> {
        let read = || {
            let mut input = BackupInput::repeatable(file)?;
            let is_rdb = input.is_rdb()?;
            if is_rdb {
                let mut progress = ProgressPrinter::start();
                let converted = input.convert(foreign_keys, &mut |keys| progress.show(keys, None));
                end_progress();
                input = converted?;
            }
            input.span = span;
            anyhow::Ok(Self { content: verify(&input)?, input, is_rdb })
        };
        read().with_context(|| file.display().to_string())
    }

    /// Verifies the same file again, and selects some of its keys.
    pub fn select(&self, keys: KeyRanges) -> anyhow::Result<Self> {
        let input = self.input.only(keys)?;
        Ok(Self { content: verify(&input)?, input, is_rdb: self.is_rdb })
    }

    /// Writes recovered keys to a temporary file, and verifies that.
    pub fn of_lines(render: RenderLines<'_>) -> anyhow::Result<Self> {
        let context = "a temporary file; set TMPDIR";
        let mut file = BufWriter::new(tempfile::tempfile().context(context)?);
        render(&mut |line| file.write_all(line).context(context))?;
        let input = BackupInput::temporary(file.into_inner().context(context)?);
        Ok(Self { content: verify(&input)?, input, is_rdb: false })
    }
}

/// [Verifies](BackupSummary::verify) a file, and shows the progress.
fn verify(input: &BackupInput) -> anyhow::Result<BackupSummary> {
    let mut progress = ProgressPrinter::start();
    let verified = BackupSummary::verify(input, &mut |checker| show(&mut progress, checker));
    end_progress();
    verified
}
