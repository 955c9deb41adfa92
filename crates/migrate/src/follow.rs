//! The second phase: the stream of writes is received, and replayed in batches.

use std::fmt::{self, Display};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use keyspace::redis::names;
use tokio::sync::mpsc::{Receiver, Sender};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

use super::cluster::moving;
use super::connection::{Reader, RespClient, RespWriter, is_transient, strings};
use super::foreign::{self, BLESS_WARNING, ForeignKeys};
use super::indexes::{self, IndexMode};
use super::probe::is_stopping;
use super::progress::SourceCounters;
use super::source::{MigrationSource, StreamOffset};
use super::target::{ImportTxn, Importer, MigrationTarget};
use super::{BATCH_BYTES, BATCH_COMMANDS, RESTART, Scope};

/// The most memory for writes that are not applied yet. Beyond it, backpressure reaches the source.
const BUFFER_BYTES: u32 = 512 * 1024 * 1024;
pub(super) const BUFFER_COMMANDS: usize = 2_000_000;
/// A larger transaction of the source is applied in chunks.
const TRANSACTION_BYTES_MAX: usize = 16 * 1024 * 1024;
const ACK_INTERVAL: Duration = Duration::from_millis(100);
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);
/// A process that has ended can change its checkpoint only once more.
const RESUME_ATTEMPTS_MAX: usize = 3;

/// Where the replay continues.
pub(super) struct ReplayCheckpoint {
    pub(super) position: StreamOffset,
    pub(super) database: u8,
    /// The fencing token of the process that replays: see [`resume`]. The first process has 0.
    pub(super) owner: u64,
}

impl ReplayCheckpoint {
    fn parse(text: &str) -> Option<Self> {
        let fields: Vec<_> = text.split(' ').collect();
        let ["stream", history, offset, database, ref rest @ ..] = fields[..] else { return None };
        let position = StreamOffset { history: history.into(), offset: offset.parse().ok()? };
        // Older versions stored no owner.
        let owner = rest.first().unwrap_or(&"0").parse().ok()?;
        Some(Self { position, database: database.parse().ok()?, owner })
    }
}

impl Display for ReplayCheckpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { position: StreamOffset { history, offset }, database, owner } = self;
        write!(f, "stream {history} {offset} {database} {owner}")
    }
}

/// Takes over the replay of a source from an earlier process.
///
/// The last batch of that process may still be on its way. If it committed after we have read the
/// checkpoint, our first batch would be refused. So we first put our own token into the
/// checkpoint, after which the late batch is refused instead.
pub(super) async fn resume<'a>(
    target: &'a MigrationTarget,
    source: &'a MigrationSource,
) -> anyhow::Result<(Importer<'a>, ReplayCheckpoint)> {
    let name = &source.slots;
    for _ in 0..RESUME_ATTEMPTS_MAX {
        let stored = target.checkpoint(name).await?;
        let mut at = ReplayCheckpoint::parse(&stored)
            .with_context(|| format!("a checkpoint is missing; {RESTART}"))?;

        // A process that was given the wrong source must not fence a healthy migration.
        let continued = source.until_failover(continue_at(source, &mut at.position)).await;
        drop(continued.with_context(|| source.primary().to_string())?);

        at.owner = getrandom::u64()?;
        let mut importer = Importer::new(target, name, stored.clone());
        let fence = ImportTxn { commands: Vec::new(), checkpoint: at.to_string() };
        let Err(error) = importer.apply(&[fence]).await else { return Ok((importer, at)) };
        if target.checkpoint(name).await? == stored {
            return Err(error);
        }
    }
    bail!("another `sage migrate` is running; stop it first")
}

/// Asks the source for its writes after `position`.
async fn continue_at(
    source: &MigrationSource,
    position: &mut StreamOffset,
) -> anyhow::Result<RespClient> {
    source.resume(position).await?.with_context(|| {
        format!(
            "it no longer has all writes that SageDB lacks; raise its repl-backlog-size, and \
             {RESTART}"
        )
    })
}

/// A command of the stream.
pub(super) struct StreamCommand {
    args: Vec<Bytes>,
    /// The position after it.
    position: StreamOffset,
    memory: OwnedSemaphorePermit,
}

/// Receives the stream from `position` on, across lost connections and failovers. Returns only if
/// it can't continue.
pub(super) async fn receive(
    (source, counters): &(MigrationSource, SourceCounters),
    mut connection: Option<RespClient>,
    mut position: StreamOffset,
    sender: Sender<StreamCommand>,
) -> anyhow::Result<()> {
    let memory = Arc::new(Semaphore::new(BUFFER_BYTES as usize));
    loop {
        let attempt = async {
            let RespClient { mut reader, mut writer } = if let Some(connection) = connection.take()
            {
                connection
            } else {
                continue_at(source, &mut position).await?
            };
            tokio::select! {
                failed = read(&mut reader, &mut position, &memory, &sender) => failed,
                failed = acknowledge(&mut writer, source, counters) => failed,
            }
        };

        match source.until_failover(attempt).await {
            Err(error) if is_transient(&error) => {
                tracing::warn!("connecting to {} again: {error:#}", source.primary());
            }
            ended => return ended.with_context(|| source.primary().to_string()),
        }
        sleep(RECONNECT_INTERVAL).await;
    }
}

async fn read(
    reader: &mut Reader,
    position: &mut StreamOffset,
    memory: &Arc<Semaphore>,
    sender: &Sender<StreamCommand>,
) -> anyhow::Result<()> {
    loop {
        let start = reader.bytes;
        let args = strings(reader.reply().await?)?;
        let len = reader.bytes - start;

        let held = (len + 64 * (args.len() as u64 + 1)).min(BUFFER_BYTES.into());
        let memory = Arc::clone(memory).acquire_many_owned(held.try_into()?).await?;
        let slot = sender.reserve().await.ok().context("stopped")?;

        // This may be cancelled at any await, so none must come between these two steps.
        position.offset += len;
        slot.send(StreamCommand { args, position: position.clone(), memory });
    }
}

/// Reports only what is durable, so that `WAIT` and `SHUTDOWN` at the source wait for it.
///
/// `FAILOVER` promotes the first replica that has the whole stream, so we report one byte less.
/// That satisfies `WAIT`, which adds a `GETACK` to the stream. Only a shutdown needs the last byte.
async fn acknowledge(
    writer: &mut RespWriter,
    source: &MigrationSource,
    counters: &SourceCounters,
) -> anyhow::Result<()> {
    let server = source.primary();
    let mut probe = None;
    loop {
        let offset = counters.applied.load(Relaxed);
        writer.send(&["REPLCONF", "ACK", &offset.saturating_sub(1).to_string()]).await?;
        if is_stopping(&server, &mut probe).await.unwrap_or(false) {
            writer.send(&["REPLCONF", "ACK", &offset.to_string()]).await?;
        }
        sleep(ACK_INTERVAL).await;
    }
}

/// Turns the stream into batches.
struct Replay<'a, 'b> {
    importer: &'a mut Importer<'b>,
    counters: &'a SourceCounters,
    /// After the last command that was taken.
    at: ReplayCheckpoint,
    /// The commands since the end of the last transaction.
    open: Vec<(u8, Vec<Bytes>)>,
    batch: Vec<ImportTxn>,
    bytes: usize,
}

/// Applies the stream. Returns only if that fails.
pub(super) async fn replay(
    (source, counters): &(MigrationSource, SourceCounters),
    importer: &mut Importer<'_>,
    at: ReplayCheckpoint,
    mut received: Receiver<StreamCommand>,
    scope: Scope,
) -> anyhow::Result<()> {
    let mut replay =
        Replay { importer, counters, at, open: Vec::new(), batch: Vec::new(), bytes: 0 };
    let mut is_in_multi = false;
    let mut has_seen_bless = false;
    while let Some(StreamCommand { args, position, memory }) = received.recv().await {
        let name = args.first().map(|name| name.to_ascii_lowercase()).unwrap_or_default();
        match &name[..] {
            b"multi" | b"exec" => is_in_multi = name == b"multi",
            b"ping" | b"replconf" | b"publish" | b"spublish" => {}
            b"bless" => {
                counters.writes.fetch_add(1, Relaxed);
                if !mem::replace(&mut has_seen_bless, true) {
                    tracing::warn!("{BLESS_WARNING}");
                }
            }
            b"select" => {
                let number = args.get(1).cloned().unwrap_or_default();
                let database = names::database(&number).ok();
                replay.at.database = database.with_context(|| {
                    format!("database {} is not supported", number.escape_ascii())
                })?;
            }
            // The streams of a cluster have no common order.
            b"restore-asking" | b"trimslots" | b"cluster" => {
                bail!(moving())
            }
            b"flushall" | b"flushdb" | b"function" | b"script" => {
                let is_partial = name.starts_with(b"flush") && !source.slots.is_empty();
                ensure!(!is_partial, "a primary of the cluster was flushed; {RESTART}");
                if name.starts_with(b"flush") {
                    let only = (name == b"flushdb").then_some(replay.at.database);
                    scope.indexes.check_flush(replay.importer.target, only).await?;
                }
                counters.writes.fetch_add(1, Relaxed);
                replay.execute(args).await?;
            }
            _ if indexes::is_search_command(&name) => {
                counters.writes.fetch_add(1, Relaxed);
                if scope.indexes == IndexMode::Copy {
                    replay.change_indexes(args).await?;
                }
            }
            _ => {
                let is_deletion = matches!(&name[..], b"del" | b"unlink" | b"hdel");
                let counter = if is_deletion { &counters.deletions } else { &counters.writes };
                counter.fetch_add(1, Relaxed);
                replay.add(&name, args, scope.foreign_keys)?;
            }
        }

        replay.at.position = position;
        replay.bytes += memory.num_permits();

        // A source transaction stays in one batch, unless it is too large.
        if !is_in_multi || replay.bytes >= TRANSACTION_BYTES_MAX {
            replay.end_transaction();
            if received.is_empty()
                || replay.batch.len() >= BATCH_COMMANDS
                || replay.bytes >= BATCH_BYTES
            {
                replay.apply().await?;
            }
        }
    }
    Ok(())
}

impl Replay<'_, '_> {
    /// Adds a command on keys to the open transaction. `name` is in lower case.
    fn add(&mut self, name: &[u8], mut args: Vec<Bytes>, mode: ForeignKeys) -> anyhow::Result<()> {
        let name = foreign::translate(name, &mut args);
        let database = self.at.database;

        // Valkey's `MOVE` can replace a key.
        if let (b"move", [_, key, target, _replace]) = (name, &args[..])
            && let Ok(target) = names::database(target)
        {
            self.open.push((target, vec!["DEL".into(), key.clone()]));
            args.pop();
        }

        if mode == ForeignKeys::Skip {
            self.open.extend(foreign::rewrite(database, args));
            return Ok(());
        }

        ensure!(
            !foreign::is_foreign_command(name),
            "Redis has executed {}, whose type SageDB lacks; {}",
            name.to_ascii_uppercase().escape_ascii(),
            foreign::ADVICE
        );
        self.open.push((database, args));
        Ok(())
    }

    fn end_transaction(&mut self) {
        let commands = mem::take(&mut self.open);
        let checkpoint = self.at.to_string();
        self.batch.push(ImportTxn { commands, checkpoint });
    }

    async fn apply(&mut self) -> anyhow::Result<()> {
        self.importer.apply(&mem::take(&mut self.batch)).await?;
        self.counters.applied.store(self.at.position.offset, Relaxed);
        self.bytes = 0;
        Ok(())
    }

    /// Indexes can't be changed in a transaction. So this splits one of the source at a checkpoint.
    async fn change_indexes(&mut self, args: Vec<Bytes>) -> anyhow::Result<()> {
        self.end_transaction();
        self.apply().await?;
        indexes::apply(self.importer, self.at.database, args).await
    }

    /// Executes a command alone, right after a checkpoint. It may be executed again after a crash,
    /// so it is made idempotent.
    async fn execute(&mut self, mut args: Vec<Bytes>) -> anyhow::Result<()> {
        self.end_transaction();
        self.apply().await?;

        let name =
            args.iter().take(2).map(|arg| arg.to_ascii_uppercase()).collect::<Vec<_>>().join(&b' ');
        match (&name[..], &args[..]) {
            (b"FUNCTION LOAD", [_, _, _]) => args.insert(2, "REPLACE".into()),
            (b"FUNCTION RESTORE", [_, _, _, policy @ ..])
                if !policy.iter().any(|arg| arg.eq_ignore_ascii_case(b"flush")) =>
            {
                args.truncate(3);
                args.push("REPLACE".into());
            }
            _ => {}
        }

        match self.importer.execute(self.at.database, &args).await {
            Err(error) if error.to_string() == "ERR Library not found" => Ok(()),
            executed => executed.with_context(|| format!("can't apply {}", name.escape_ascii())),
        }
    }
}
