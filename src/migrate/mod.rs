//! Moves the data of a Redis into a cluster, as a replica would: a snapshot, and then the stream of
//! writes. `docs/decisions/migration.md` explains the design.
//!
//! ```text
//! connection   a client of the Redis protocol
//! source       Redis: its primaries, snapshots and streams
//! target       SageDB: transactions with checkpoints
//! load         the first phase: the snapshot
//! follow       the second phase: the stream
//! progress     lag, and when it is safe to switch
//! compare      whether both sides are equal
//! convert      RDB files for `sage backup` and `sage restore`
//! ```

mod compare;
mod connection;
mod convert;
mod follow;
mod load;
mod progress;
mod source;
mod target;

use std::fs::File;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::future::try_join_all;
use tokio::sync::{Barrier, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

pub(crate) use self::compare::DataComparison;
pub(crate) use self::connection::Endpoint;
pub(crate) use self::convert::{Exporter, import};
use self::follow::ReplayCheckpoint;
pub(crate) use self::progress::Status;
use self::progress::{Monitor, SourceCounters};
use self::source::{MigrationSource, SourceSnapshot};
pub(crate) use self::target::MigrationTarget;
use self::target::{ImportTxn, Importer};
use crate::types::clock::{Clock, SystemClock};

/// A batch takes no further commands once it has this many, or this many bytes.
const BATCH_COMMANDS: usize = 2000;
const BATCH_BYTES: usize = 512 * 1024;
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
const SLOTS_INTERVAL: Duration = Duration::from_secs(5);
/// How long the last writes may take after the user has stopped the migration.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// A smaller `repl-backlog-size` is worth a warning.
const BACKLOG_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// The checkpoint of the whole migration. It begins with [`COPYING`] until all snapshots are
/// loaded. Until then, no client has switched, so the keys can be deleted.
const PHASE: &str = "phase";
const COPYING: &str = "copying";
const RESTART: &str =
    "run the command with --restart, which deletes all keys in SageDB and starts a new copy";

/// A migration that is ready to run.
pub(crate) struct Migration {
    target: MigrationTarget,
    sources: Vec<(MigrationSource, SourceCounters)>,
    value_bytes_max: usize,
    /// The unique name of a new copy; `None` if the migration is resumed.
    attempt: Option<String>,
}

impl Migration {
    /// Resumes the target's migration, or prepares a new one.
    ///
    /// # Errors
    /// A side is unreachable. Or `restart` is not set, and the target has keys that clients may
    /// have written.
    pub(crate) async fn prepare(
        seed: &Endpoint,
        target: MigrationTarget,
        restart: bool,
    ) -> anyhow::Result<Self> {
        let sources = MigrationSource::discover(seed).await?;
        let mut connection = sources[0].connect().await?;
        let server = connection.info("server").await?;
        ensure!(
            server.iter().all(|it| it.0 != "sagedb_version"),
            "{seed} is a SageDB; use `sage backup` and `sage restore`"
        );
        let (keys, phase) = (target.keys().await?, target.checkpoint(PHASE).await?);
        let value_bytes_max = target.value_bytes_max().await?;
        let sources =
            sources.into_iter().map(|source| (source, SourceCounters::default())).collect();
        let mut migration = Self { target, sources, value_bytes_max, attempt: None };
        if restart || phase.starts_with(COPYING) || phase.is_empty() {
            // A copy that was abandoned long ago may have been written to since.
            let deletes =
                restart || !phase.is_empty() && migration.target.retains_expired().await?;
            ensure!(
                deletes || keys == 0,
                "SageDB is not empty (keys: {keys}). If a migration is complete, nothing is left to do. \
                 Otherwise {RESTART}"
            );
            migration.begin(deletes).await?;
        } else {
            ensure!(
                phase == migration.following(),
                "the source or its slots have changed; {RESTART}"
            );
            ensure!(
                migration.target.retains_expired().await?,
                "the migration has paused for too long; {RESTART}"
            );
        }
        migration.target.retain_expired().await?;
        let backlog = connection.number("replication", "repl_backlog_size").await?;
        if backlog.is_some_and(|bytes| bytes < BACKLOG_BYTES_MIN) {
            tracing::warn!(
                "under load, an interruption will need a new copy; to avoid that, run CONFIG SET \
                 repl-backlog-size 256mb on Redis"
            );
        }
        Ok(migration)
    }

    /// The value of [`PHASE`] after the copy.
    fn following(&self) -> String {
        let slots: Vec<_> = self.sources.iter().map(|(source, _)| source.slots.as_str()).collect();
        format!("following {}", slots.join(" "))
    }

    async fn begin(&mut self, deletes: bool) -> anyhow::Result<()> {
        let attempt = format!("{COPYING} {:016x}", getrandom::u64()?);
        self.target.set_checkpoint(PHASE, &attempt).await?;
        for (source, _) in &self.sources {
            self.target.set_checkpoint(&source.slots, &attempt).await?;
        }
        if deletes {
            let mut importer = Importer::new(&self.target, PHASE, attempt.clone());
            importer.execute(0, &["FLUSHALL"]).await?;
            importer.execute(0, &["FUNCTION", "FLUSH"]).await?;
        }
        self.attempt = Some(attempt);
        Ok(())
    }

    /// Copies and follows until `stop` completes, and then applies the last writes.
    /// Without `PSYNC`, it ends after the copy. Returns the number of copied keys.
    ///
    /// # Errors
    /// The migration is incomplete. Its checkpoints stay, so that it can be resumed.
    pub(crate) async fn run(
        self,
        stop: impl Future<Output = io::Result<()>>,
        mut report: impl FnMut(Status),
    ) -> anyhow::Result<u64> {
        let (mut monitor, copied) = (Monitor::new(&self.sources), Barrier::new(self.sources.len()));
        let supervise = async {
            let watch = async {
                loop {
                    sleep(STATUS_INTERVAL).await;
                    report(monitor.status().await);
                }
            };
            tokio::select! {
                () = watch => {}
                stopped = stop => stopped?,
            }
            drain(&mut monitor).await.context("stopped too early; run the command again to go on")
        };
        let sources = try_join_all(self.sources.iter().map(|it| self.migrate(it, &copied)));
        tokio::select! {
            ended = sources => drop(ended?),
            failed = self.target.keep_retaining() => failed?,
            failed = self.watch_slots() => failed?,
            drained = supervise => drained?,
        }
        self.check_slots().await?;
        self.target.end_migration().await?;
        Ok(monitor.sum(|it| &it.copied))
    }

    /// Returns only if slots move.
    async fn watch_slots(&self) -> anyhow::Result<()> {
        loop {
            sleep(SLOTS_INTERVAL).await;
            self.check_slots().await?;
        }
    }

    async fn check_slots(&self) -> anyhow::Result<()> {
        try_join_all(self.sources.iter().map(|(source, _)| source.check_slots())).await.map(drop)
    }

    /// Migrates one source. `copied` waits for the snapshots of all.
    async fn migrate(
        &self,
        side: &(MigrationSource, SourceCounters),
        copied: &Barrier,
    ) -> anyhow::Result<()> {
        let ((source, counters), (sender, received)) =
            (side, mpsc::channel(follow::BUFFER_COMMANDS));
        let follow = async |importer: &mut Importer<'_>, at: ReplayCheckpoint| {
            counters.applied.store(at.position.offset, Relaxed);
            counters.is_following.store(true, Relaxed);
            follow::replay(side, importer, at, received).await
        };
        let Some(attempt) = &self.attempt else {
            let stored = self.target.checkpoint(&source.slots).await?;
            let at = ReplayCheckpoint::parse(&stored)
                .with_context(|| format!("a checkpoint is missing; {RESTART}"))?;
            let mut importer = Importer::new(&self.target, &source.slots, stored);
            let receive = follow::receive(side, None, at.position.clone(), sender);
            return tokio::try_join!(receive, follow(&mut importer, at)).map(drop);
        };
        let progress = |bytes| _ = counters.downloaded.fetch_add(bytes as u64, Relaxed);
        let snapshot = source.snapshot(progress).await;
        let SourceSnapshot { file, stream } =
            snapshot.with_context(|| source.primary().to_string())?;
        let mut importer = Importer::new(&self.target, &source.slots, attempt.clone());
        let load = (attempt.as_str(), self.value_bytes_max);
        let Some((connection, position)) = stream else {
            load::load(file, &mut importer, load, counters).await?;
            copied.wait().await;
            return Ok(());
        };
        let receive = follow::receive(side, Some(connection), position.clone(), sender);
        let apply = async {
            let database = load::load(file, &mut importer, load, counters).await?;
            let at = ReplayCheckpoint { position, database };
            importer
                .apply(&[ImportTxn { commands: Vec::new(), checkpoint: at.to_string() }])
                .await?;
            if copied.wait().await.is_leader() {
                let phase = ImportTxn { commands: Vec::new(), checkpoint: self.following() };
                Importer::new(&self.target, PHASE, attempt.clone()).apply(&[phase]).await?;
            }
            follow(&mut importer, at).await
        };
        tokio::try_join!(receive, apply).map(drop)
    }
}

/// Waits until the writers have stopped, and the target has all their writes.
async fn drain(monitor: &mut Monitor<'_>) -> anyhow::Result<()> {
    ensure!(monitor.is_following(), "the copy is incomplete");
    let begun = Instant::now();
    loop {
        let status = monitor.status().await;
        if status == Status::Quiet && monitor.has_caught_up() {
            return Ok(());
        }
        match status {
            _ if begun.elapsed() < DRAIN_TIMEOUT => sleep(Duration::from_millis(100)).await,
            Status::Unreachable => bail!("Redis doesn't say whether it has further writes"),
            _ => bail!("Redis is still being written to"),
        }
    }
}

/// Compares a Redis with the RDB file that `export` makes of a cluster.
pub(crate) async fn compare(
    seed: &Endpoint,
    export: impl Future<Output = anyhow::Result<File>>,
) -> anyhow::Result<DataComparison> {
    let mut files = Vec::new();
    for source in MigrationSource::discover(seed).await? {
        files.push(source.snapshot(drop).await?.file);
    }
    let target = export.await?;
    spawn_blocking(move || compare::compare(files, target, SystemClock.now_ms())).await?
}
