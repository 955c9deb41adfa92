//! Backups of a whole cluster: `sage backup`.

use std::collections::{BTreeMap, HashSet};
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::BytesMut;
use clap::{Args, Subcommand};
use keyspace::collections::PageBounds;
use keyspace::redis::names;
use sagedb_base::limits::BACKUP_LINE_BYTES_MAX;
use sagedb_client::{Client, ClientError};
use sagedb_protocol::backup::{BackupHeader, CollectionId, is_internal};
use sagedb_types::clock::{Clock, SystemClock, TimestampMs};
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::kv::write::Restored;
use serde::Serialize;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64;

use crate::cli::args::{DatabaseArgs, FormArgs, RemoteArgs};
use crate::cli::data::backup_file::{
    BackupInput, BackupOutput, BackupSummary, Checker, Line, Lines, STDIO,
};
use crate::cli::data::progress::ProgressPrinter;
use crate::cli::data::recovered::Selection;
use crate::cli::interrupted;
use crate::cli::output::key_count;
use crate::cli::output::{end_progress, show_bytes};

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

/// Check every byte of a backup, and decode each key as a restore does. Needs no server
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
        let keys = selection.render(|line| output.write(line))?;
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
        let source = CheckedSource::of_file(&self.file, Span::default())?;
        let BackupSummary { keys, header, .. } = source.content;
        if source.is_rdb {
            let verified = serde_json::json!({ "keys": keys });
            self.form.output.print(&verified, |_| format!("{}, all intact", key_count(keys)))?;
            return Ok(ExitCode::SUCCESS);
        }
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

/// The lines that a restore sends, after they have been verified.
pub(super) struct CheckedSource {
    pub(super) input: BackupInput,
    pub(super) content: BackupSummary,
    /// Whether they were converted from an RDB file.
    pub(super) is_rdb: bool,
}

impl CheckedSource {
    /// Verifies a backup, an RDB file or the lines of another program, and selects a span.
    pub(super) fn of_file(file: &Path, span: Span) -> anyhow::Result<Self> {
        let read = || {
            let mut input = BackupInput::repeatable(file)?;
            let is_rdb = input.is_rdb()?;
            if is_rdb {
                let mut progress = ProgressPrinter::new();
                let converted = input.convert(|keys| progress.show(keys, None));
                end_progress();
                input = converted?;
            }
            input.span = span;
            anyhow::Ok(Self { content: verify(&input)?, input, is_rdb })
        };
        read().with_context(|| file.display().to_string())
    }

    /// Writes recovered keys to a temporary file, and verifies that.
    pub(super) fn of_selection(selection: &Selection) -> anyhow::Result<Self> {
        let context = "a temporary file; set TMPDIR";
        let mut file = BufWriter::new(tempfile::tempfile().context(context)?);
        selection.render(|line| file.write_all(line).context(context))?;
        let input = BackupInput::temporary(file.into_inner().context(context)?);
        Ok(Self { content: verify(&input)?, input, is_rdb: false })
    }
}

/// Reads a whole file, and decodes each line as a server does. If that succeeds, a cluster that is
/// large enough accepts all lines from an administrator.
fn verify(input: &BackupInput) -> anyhow::Result<BackupSummary> {
    let verify = || {
        let mut lines = Lines::open(input)?;
        let mut progress = ProgressPrinter::new();
        let mut tally = Tally { now: SystemClock.now_ms(), ..Tally::default() };
        while let Some(Line { text, key, .. }) = lines.next()? {
            progress.bytes += text.len() as u64;
            let header = lines.checker.header.as_ref();
            tally.add(lines.value(&key)?, key, header.is_none())?;
            progress.show(lines.checker.keys, header.map(total));
        }
        Ok(BackupSummary { header: lines.checker.header, ..tally.summary })
    };
    let verified = verify();
    end_progress();
    verified
}

/// Builds a [`BackupSummary`] from the lines of a file.
#[derive(Default)]
struct Tally {
    summary: BackupSummary,
    now: TimestampMs,
    /// The collections whose last page is still to come, each with its memory so far.
    incomplete: BTreeMap<Key, (CollectionId, u64)>,
    /// The hashes of all keys, if the file may repeat them.
    seen: HashSet<u64>,
}

impl Tally {
    fn add(&mut self, line: Restored, key: Key, may_repeat: bool) -> anyhow::Result<()> {
        let summary = &mut self.summary;
        let id = CollectionId::of(&line);
        let is_last = line.page.is_none_or(PageBounds::is_last);
        let earlier = self.incomplete.remove(&key);
        let fits = earlier.is_none_or(|(first, _)| Some(first) == id);
        ensure!(fits, "the pages of key {key:?} belong to different values");

        if line.expires.is_some() {
            summary.expiring = summary.expiring.max(line.version.unwrap_or_default());
        }
        summary.undated += u64::from(line.ts.is_none());
        if let Some(database) = names::database_of(&key) {
            summary.first_keys.entry(database).or_insert_with(|| key.clone());
            let longest = summary.longest_string.as_ref().map_or(0, |(_, bytes)| *bytes);
            if let Some(string) = line.value.as_string().filter(|string| string.len() > longest) {
                summary.longest_string = Some((key.clone(), string.len()));
            }
        }

        let memory = earlier.map_or(0, |(_, memory)| memory) + lasting_memory(line, self.now);
        if let Some(id) = id.filter(|_| !is_last) {
            self.incomplete.insert(key, (id, memory));
            return Ok(());
        }
        summary.count(names::internal_keys().holds(&key));
        if memory > 0 && (!may_repeat || self.seen.insert(xxh3_64(key.as_bytes()))) {
            let memory = memory + key.as_bytes().len() as u64;
            summary.memory += memory;
            summary.largest_memory = summary.largest_memory.max(memory);
        }
        Ok(())
    }
}

/// About the memory that the value of a line takes in a server, in bytes; 0 if it, or any of its
/// fields, has expired.
fn lasting_memory(line: Restored, now: TimestampMs) -> u64 {
    let Restored { value, ts, version, expires, .. } = line;
    let ts = ts.unwrap_or(now);
    let item = Item { value, ts, version: version.unwrap_or(1), expires: expires.into() };
    if item.next_expiry(0).is_some_and(|first| first <= now) {
        return 0;
    }
    item.pack().map_or_else(|| item.value.memory(), |packed| packed.len()) as u64
}
