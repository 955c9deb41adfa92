//! Backups of a whole cluster: `sage backup` and `restore`, which also reads the lines of other
//! programs.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::{Bytes, BytesMut};
use clap::{Args, Subcommand};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::cli::args::{FormArgs, RemoteArgs, one_of};
use crate::cli::data::backup_file::{
    BackupInput, BackupOutput, Checker, Lines, Renderer, RestoreChunk, RestoreChunks, STDIO,
    is_pipe,
};
use crate::cli::interrupted;
use crate::cli::output::{end_progress, progress_interval, show_bytes, show_progress};
use crate::client::{Client, ClientError};
use crate::limits::{BACKUP_LINE_BYTES_MAX, VALUE_BYTES_MAX};
use crate::migrate;
use crate::protocol::backup::{BACKUP_FORMAT, BackupHeader};
use crate::store::datadir::repair::last_state;
use crate::types::clock::{Clock, SystemClock};
use crate::types::code::Code;
use crate::types::error::WriteOutcome;
use crate::types::http::RestoredBody;
use crate::types::item::Version;
use crate::types::kv::scan::Span;
use crate::types::kv::write::Merge;

/// The most attempts at a backup.
const BACKUP_ATTEMPTS: u32 = 5;
/// The requests with lines that are in flight.
const RESTORES_IN_FLIGHT: usize = 8;
/// How long a request is retried while the cluster can't accept it.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(60);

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
    /// Save the keys in the data directory of a stopped replica instead. For a group that has lost
    /// most of its replicas
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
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

/// Write the keys of a backup, of an RDB file of Redis, or of another program to a cluster
///
/// The cluster may have other groups and replicas than the one that was saved. Keys keep their
/// versions, times and types. Nothing is written if the file is corrupt or incomplete. If the
/// command is interrupted, run it again as its error says.
///
/// Other programs write a line of JSON for each key. It needs a `key` and a `value`, and may have a
/// `ttl` such as "30s".
#[derive(Args, Debug)]
#[command(after_help = "\
Example: fill an empty cluster, also from a compressed file; and write what another program has
  sage restore monday.jsonl
  zstdcat monday.zst | sage restore -
  sage restore dump.rdb
  echo '{\"key\":\"user:1\",\"value\":{\"name\":\"Ann\"}}' | sage restore - --merge file")]
pub(crate) struct RestoreArgs {
    /// The file, or - for stdin
    file: PathBuf,
    /// Which value wins if a key has one. Required if the cluster holds keys
    #[arg(long, value_name = "WINNER", value_parser = merges())]
    merge: Option<Merge>,
    #[command(flatten)]
    remote: RemoteArgs,
}

fn merges() -> impl clap::builder::TypedValueParser<Value = Merge> {
    one_of(&[
        ("cluster", Merge::Cluster, "The value in the cluster"),
        ("file", Merge::File, "The value in the file"),
        ("newest", Merge::Newest, "The value that was written last"),
    ])
}

/// What a command has saved.
#[derive(Serialize)]
pub(crate) struct Saved {
    file: PathBuf,
    keys: u64,
    bytes: u64,
}

impl BackupArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let Some(file) = self.file else {
            let Some(BackupCommand::Verify(verify)) = self.command else { bail!("no file") };
            return verify.run();
        };
        let saved = match &self.data {
            Some(data) => save_stopped(data, &file, &self.prefix)?,
            None => save(&self.remote, &file, &self.prefix).await?,
        };
        if file != Path::new(STDIO) {
            self.remote.form.output.print(&saved, |saved| {
                let (keys, bytes) = (saved.keys, show_bytes(saved.bytes));
                format!("{}: {keys} keys, {bytes}", saved.file.display())
            })?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// Saves the keys of the replica in the data directory `data`.
fn save_stopped(data: &Path, file: &Path, prefix: &str) -> anyhow::Result<Saved> {
    let (state, cluster) = last_state(data)?;
    if let Some(key) = state.open_txns.locked().next() {
        tracing::warn!(
            "unfinished cross-shard transactions have locked {} keys, such as {key:?}; the backup \
             lacks their writes, although other groups may have committed them",
            state.open_txns.locked().count()
        );
    }
    let span = Span::of_prefix(prefix.as_bytes());
    let keys = state.span(&span).count() as u64;
    let group = state.group_state(keys);
    let header = BackupHeader {
        format: BACKUP_FORMAT.to_owned(),
        cluster,
        ts: SystemClock.now_ms(),
        groups: vec![group],
    };
    let mut output = BackupOutput::create(file)?;
    let mut lines = Renderer::new(&header, |line| output.write(line))?;
    state.span(&span).try_for_each(|stored| lines.add(&stored.key, stored.item()))?;
    lines.finish()?;
    let bytes = output.finish()?;
    Ok(Saved { file: file.to_owned(), keys, bytes })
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
    let (mut checker, mut progress) = (Checker::default(), ProgressPrinter::new());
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
            output.write(&line)?;
            progress.bytes += line.len() as u64;
        }
        progress.show(checker.keys, checker.header.as_ref().map(total));
    }
    ensure!(checker.header.is_some(), "the response is not a backup; check --url");
    checker.finish()?;
    Ok(Saved { file: file.to_owned(), keys: checker.keys, bytes: output.finish()? })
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
        let (input, named) = (BackupInput::new(&self.file), || self.file.display().to_string());
        if !is_pipe(&self.file) && input.is_rdb().with_context(named)? {
            let mut keys = 0_u64;
            let count = |_: &_, _| {
                keys += 1;
                Ok(())
            };
            migrate::import(input.open()?, 0, VALUE_BYTES_MAX, count).with_context(named)?;
            let verified = serde_json::json!({ "keys": keys });
            self.form.output.print(&verified, |_| format!("{keys} keys, all intact"))?;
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
                "{keys} keys, all intact\nchanges since then: sage watch --prefix '' --since {since}"
            )
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

/// What a file contains.
struct BackupSummary {
    keys: u64,
    header: Option<BackupHeader>,
    /// The highest version of a value that expires.
    expiring: Version,
}

/// Reads and checks a whole file.
fn verify(input: &BackupInput) -> anyhow::Result<BackupSummary> {
    let verify = || {
        let (mut lines, mut progress, mut expiring) =
            (Lines::open(input)?, ProgressPrinter::new(), 0);
        while let Some((line, value)) = lines.next()? {
            let version = value.version.filter(|_| value.expires.is_some());
            expiring = expiring.max(version.unwrap_or_default());
            progress.bytes += line.len() as u64;
            let header = lines.checker.header.as_ref();
            progress.show(lines.checker.keys, header.map(total));
        }
        Ok(BackupSummary { keys: lines.checker.keys, header: lines.checker.header, expiring })
    };
    let verified = verify();
    end_progress();
    verified
}

impl RestoreArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let client = self.remote.client()?;
        let named = || self.file.display().to_string();
        // The file is verified first, so that nothing is written if it is corrupt.
        let mut input = BackupInput::repeatable(&self.file).with_context(named)?;
        if input.is_rdb().with_context(named)? {
            let (limit, mut progress) =
                (self.remote.target()?.value_bytes_max().await?, ProgressPrinter::new());
            let converted = input.convert(limit, |keys| progress.show(keys, None));
            end_progress();
            input = converted.with_context(named)?;
        }
        let content = verify(&input).with_context(named)?;
        ensure!(content.header.is_some() || content.keys > 0, "{} has no keys", named());
        if self.merge.is_none() {
            let held = client.count("").await?;
            ensure!(
                held == 0,
                "the cluster holds {held} keys; --merge says which value wins: cluster, file or newest"
            );
        }
        let (merge, again) = match (self.merge, &content.header) {
            (Some(merge), _) => (merge, ""),
            (None, Some(_)) => (Merge::Cluster, " with --merge cluster"),
            // In the lines of another program, the last one of a key counts.
            (None, None) => (Merge::File, " with --merge file"),
        };
        let written = write(&client, &input, merge, &content, &self.remote).await;
        written.with_context(|| format!("to go on, run the same command again{again}"))
    }
}

/// Sends all keys of a file to the cluster.
async fn write(
    client: &Client,
    input: &BackupInput,
    merge: Merge,
    content: &BackupSummary,
    remote: &RemoteArgs,
) -> anyhow::Result<ExitCode> {
    let mut restored = RestoredBody { ok: true, ..RestoredBody::default() };
    let mut written = write_all(client, input, merge, content, &mut restored).await;
    end_progress();
    let done = restored.restored;
    // The error describes only the last request, not what the command has done.
    if restored.restored > 0
        && let Err(error) = &mut written
        && let Some(ClientError::Api { outcome, .. }) = error.downcast_mut()
    {
        *outcome = WriteOutcome::Unknown;
    }
    written.with_context(|| format!("{done} keys are written"))?;
    remote.form.output.print(&restored, |RestoredBody { restored, kept, expired, .. }| {
        let more = [(kept, "others stayed as they were"), (expired, "had expired")];
        let more = more.iter().filter(|(keys, _)| **keys > 0);
        let more = more.map(|(keys, what)| format!("; {keys} {what}"));
        format!("{restored} keys{}", more.collect::<String>())
    })?;
    Ok(ExitCode::SUCCESS)
}

async fn write_all(
    client: &Client,
    input: &BackupInput,
    merge: Merge,
    content: &BackupSummary,
    restored: &mut RestoredBody,
) -> anyhow::Result<()> {
    let (mut chunks, mut progress) = (RestoreChunks::open(input)?, ProgressPrinter::new());
    let (mut running, mut next) = (FuturesUnordered::new(), chunks.next()?);
    loop {
        let in_flight = |chunk: &RestoreChunk| if chunk.must_wait { 1 } else { RESTORES_IN_FLIGHT };
        if let Some(RestoreChunk { lines, .. }) =
            next.take_if(|chunk| running.len() < in_flight(chunk))
        {
            progress.bytes += lines.len() as u64;
            running.push(send(client, lines.freeze(), merge));
            next = chunks.next()?;
            continue;
        }
        let Some(sent) = running.next().await else { break };
        let sent = sent?;
        restored.restored += sent.restored;
        restored.kept += sent.kept;
        restored.expired += sent.expired;
        let done = restored.restored + restored.kept + restored.expired;
        progress.show(done, Some(content.keys));
    }
    let confirmed = restored.restored + restored.kept + restored.expired;
    ensure!(
        confirmed == content.keys,
        "the cluster has confirmed {confirmed} of {} keys",
        content.keys
    );
    if let Some(mut header) = chunks.lines.checker.header {
        // Values that have expired since are not restored, and their versions must not come back.
        if let Some(group) = header.groups.first_mut() {
            group.version_floor = group.version_floor.max(content.expiring);
        }
        // The header comes last, because it would raise the versions of the restored keys, too.
        match send(client, serde_json::to_vec(&header)?.into(), merge).await {
            Err(ClientError::Api { code, .. }) if code == Code::Forbidden.as_str() => {
                tracing::warn!(
                    "deleted keys may get versions that they had before the backup: only a user \
                     who administers all keys can prevent that"
                );
            }
            sent => drop(sent?),
        }
    }
    Ok(())
}

/// Sends lines, with retries, until the cluster has accepted them.
async fn send(client: &Client, lines: Bytes, merge: Merge) -> Result<RestoredBody, ClientError> {
    let (begun, mut pause) = (Instant::now(), Duration::from_millis(100));
    loop {
        match client.restore(lines.clone(), merge).await {
            Err(error)
                if (error.may_try_another() || error.outcome() == WriteOutcome::Unknown)
                    && begun.elapsed() < RESTORE_TIMEOUT =>
            {
                tracing::debug!(%error, "sending the lines again");
                sleep(pause).await;
                pause = (pause * 2).min(Duration::from_secs(2));
            }
            sent => return sent,
        }
    }
}

/// Reports the progress of a long command.
struct ProgressPrinter {
    begun: Instant,
    shown: Instant,
    bytes: u64,
}

impl ProgressPrinter {
    fn new() -> Self {
        let now = Instant::now();
        Self { begun: now, shown: now, bytes: 0 }
    }

    fn show(&mut self, keys: u64, total: Option<u64>) {
        if self.shown.elapsed() < progress_interval() {
            return;
        }
        self.shown = Instant::now();
        show_progress(&progress_line(
            keys,
            total,
            Some(self.bytes).filter(|it| *it > 0),
            self.begun.elapsed(),
        ));
    }
}

pub(crate) fn progress_line(
    keys: u64,
    total: Option<u64>,
    bytes: Option<u64>,
    elapsed: Duration,
) -> String {
    const BAR: usize = 24;
    let bytes = bytes.map(|bytes| format!(", {}", show_bytes(bytes))).unwrap_or_default();
    let Some(total) = total.filter(|total| *total > 0) else {
        return format!("{keys} keys{bytes}");
    };
    let keys = keys.min(total);
    let done = usize::try_from(keys * BAR as u64 / total).unwrap_or(BAR);
    let left = elapsed.as_secs() * (total - keys) / keys.max(1);
    let bar = format!("{}{}", "#".repeat(done), ".".repeat(BAR - done));
    format!("[{bar}] {keys} of {total} keys{bytes}, {left} s left")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_has_a_bar_and_the_time_left() {
        let line = |keys, total| progress_line(keys, total, Some(2048), Duration::from_secs(3));
        assert_eq!(line(5, None), "5 keys, 2.0 KiB");
        assert_eq!(
            line(25, Some(100)),
            "[######..................] 25 of 100 keys, 2.0 KiB, 9 s left"
        );
        assert_eq!(line(0, Some(0)), "0 keys, 2.0 KiB");
    }
}
