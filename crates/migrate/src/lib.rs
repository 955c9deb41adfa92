//! Moves Redis data into a cluster, as a replica would: a snapshot, and then the stream of
//! writes. `docs/decisions/backup.md` explains the design.
//!
//! ```text
//! connection   a client of the Redis protocol
//! probe        whether a server has the current data
//! cluster      the slots of a Redis Cluster
//! source       Redis: its primaries, snapshots and streams
//! target       SageDB: transactions with checkpoints
//! indexes      the definitions of search indexes
//! foreign      the keys of types that SageDB lacks
//! load         the first phase: the snapshot
//! follow       the second phase: the stream
//! progress     lag, and whether clients still write
//! compare      whether both sides are equal
//! cutover      the last phase: the evidence that the migration is complete
//! convert      RDB files for `sage backup` and `sage restore`
//! backup/      their own files
//! ```

pub mod backup;
mod cluster;
mod compare;
mod connection;
mod convert;
mod cutover;
mod follow;
mod foreign;
mod indexes;
mod load;
mod probe;
mod progress;
pub mod records;
mod sorted;
mod source;
mod target;

use std::fs::File;
use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::future::{BoxFuture, try_join_all};
use parking_lot::Mutex;
use sagedb_types::clock::{Clock, SystemClock};
use tokio::sync::{Barrier, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use self::cluster::{SlotMap, moving};
pub use self::compare::{DataComparison, SkippedKey};
pub use self::connection::Endpoint;
pub use self::convert::{Exporter, import};
use self::follow::ReplayCheckpoint;
pub use self::foreign::ForeignKeys;
pub use self::indexes::IndexMode;
use self::load::LoadLimits;
pub use self::progress::Status;
use self::progress::{Monitor, NO_STREAM, SourceCounters};
use self::source::{MigrationSource, SourceSnapshot};
pub use self::target::MigrationTarget;
use self::target::{ImportTxn, Importer};

/// A batch takes no further commands once it has this many, or this many bytes.
const BATCH_COMMANDS: usize = 2000;
const BATCH_BYTES: usize = 512 * 1024;
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
const SLOTS_INTERVAL: Duration = Duration::from_secs(2);
/// A smaller `repl-backlog-size` is worth a warning.
const BACKLOG_BYTES_MIN: u64 = 16 * 1024 * 1024;
/// The checkpoint of the whole migration. It begins with [`COPYING`] until all snapshots are
/// loaded. Until then, no client has switched, so the keys can be deleted.
const PHASE: &str = "phase";
const COPYING: &str = "copying";
const RESTART: &str =
    "run the command with --restart, which deletes all keys in SageDB and starts a new copy";

/// A migration that is ready to run.
pub struct Migration {
    target: MigrationTarget,
    sources: Vec<(MigrationSource, SourceCounters)>,
    /// The nodes of the source, if it is a Redis Cluster.
    nodes: Mutex<Vec<Endpoint>>,
    value_bytes_max: usize,
    scope: Scope,
    /// The unique name of a new copy; `None` if the migration is resumed.
    attempt: Option<String>,
}

/// What a migration copies and compares, besides the keys that SageDB can store.
#[derive(Clone, Copy)]
pub struct Scope {
    /// Search indexes.
    pub indexes: IndexMode,
    /// Keys of other types.
    pub foreign_keys: ForeignKeys,
}

/// A complete migration.
#[derive(serde::Serialize)]
pub struct Migrated {
    /// The keys that this run has copied from snapshots.
    copied: u64,
    /// The keys that both sides have.
    pub equal: u64,
    /// The keys that were left out because of their types.
    pub skipped: Vec<SkippedKey>,
    /// Whether the source is a Redis Cluster.
    pub cluster: bool,
    /// Where clients of the source find the same kind of Redis. Empty if that needs cluster ports,
    /// and the nodes have none.
    pub urls: Vec<String>,
}

impl Migration {
    /// Resumes the target's migration, or prepares a new one.
    ///
    /// # Errors
    /// A side is unreachable, or an index can't be copied. Or `restart` is not set, and the target
    /// has keys that clients may have written.
    pub async fn prepare(
        seed: &Endpoint,
        target: MigrationTarget,
        restart: bool,
        scope: Scope,
    ) -> anyhow::Result<Self> {
        let (sources, nodes) = MigrationSource::discover(seed).await?;
        let mut connection = sources[0].connect().await?;
        let keys = target.keys().await?;
        let phase = target.checkpoint(PHASE).await?;
        let value_bytes_max = target.value_bytes_max().await?;

        let sources =
            sources.into_iter().map(|source| (source, SourceCounters::default())).collect();
        let mut migration =
            Self { target, sources, nodes: nodes.into(), value_bytes_max, scope, attempt: None };

        if restart || phase.starts_with(COPYING) || phase.is_empty() {
            // A copy that was abandoned long ago may have been written to since.
            let deletes =
                restart || !phase.is_empty() && migration.target.retains_expired().await?;
            ensure!(
                deletes || keys == 0,
                "SageDB is not empty (keys: {keys}). If a migration is complete, nothing is left to do. \
                 Otherwise {RESTART}"
            );
            migration.check_indexes(deletes).await?;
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
        if migration.is_cluster() && migration.target.urls(true).await.is_empty() {
            tracing::warn!(
                "Redis Cluster clients need cluster ports; before they switch, restart the \
                 nodes one by one with --redis-cluster-port"
            );
        }
        Ok(migration)
    }

    /// The value of [`PHASE`] after the copy.
    fn following(&self) -> String {
        let slots: Vec<_> = self.sources.iter().map(|(source, _)| source.slots.as_str()).collect();
        format!("following {}", slots.join(" "))
    }

    /// Fails if the indexes can't be copied. Otherwise says what their copies will lack.
    async fn check_indexes(&self, deletes: bool) -> anyhow::Result<()> {
        if deletes {
            self.scope.indexes.check_flush(&self.target, None).await?;
        }

        let mut has_indexes = false;
        for (source, _) in &self.sources {
            has_indexes |= !self.scope.indexes.read(source).await?.is_empty();
        }
        if !has_indexes {
            return Ok(());
        }

        let existing = indexes::of_target(&self.target).await?;
        ensure!(
            deletes || existing.is_empty(),
            "SageDB already has search indexes; drop them, or keep them with --without-indexes"
        );
        tracing::warn!(
            "search indexes are copied without what FT.INFO doesn't show, such as aliases, \
             synonyms and EF_RUNTIME"
        );
        Ok(())
    }

    /// Creates the indexes that a source has now.
    async fn copy_indexes(
        &self,
        source: &MigrationSource,
        importer: &mut Importer<'_>,
    ) -> anyhow::Result<()> {
        for command in self.scope.indexes.read(source).await? {
            indexes::apply(importer, 0, command).await?;
        }
        Ok(())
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

    /// Copies, follows until `interrupted` completes, and then [verifies](cutover) the result.
    /// Without `PSYNC`, it verifies right after the copy. `export` saves the cluster as RDB.
    ///
    /// # Errors
    /// The migration is incomplete. Its checkpoints stay, so that it can be resumed.
    pub fn run<'a>(
        self,
        interrupted: fn() -> BoxFuture<'static, io::Result<()>>,
        export: BoxFuture<'a, anyhow::Result<File>>,
        report: &'a mut (dyn FnMut(Status) + Send),
    ) -> BoxFuture<'a, anyhow::Result<Migrated>> {
        // Boxed, so that it is compiled here, and not in its unoptimized caller.
        Box::pin(self.copy_and_verify(interrupted, export, report))
    }

    async fn copy_and_verify(
        self,
        interrupted: fn() -> BoxFuture<'static, io::Result<()>>,
        export: BoxFuture<'_, anyhow::Result<File>>,
        report: &mut (dyn FnMut(Status) + Send),
    ) -> anyhow::Result<Migrated> {
        let mut monitor = Monitor::new(&self.sources);
        let copied = Barrier::new(self.sources.len());

        let supervise = async {
            // Only the user ends a migration that follows a stream.
            let watch = async {
                while self.sources.iter().any(|(_, own)| own.applied.load(Relaxed) != NO_STREAM) {
                    report(monitor.status().await);
                    sleep(STATUS_INTERVAL).await;
                }
            };
            tokio::select! {
                () = watch => {}
                stopped = interrupted() => stopped?,
            }

            let sources = self.sources.iter().map(|(source, _)| source).collect();
            let comparison = async {
                report(Status::Comparing);
                compare_sources(sources, &self.target, self.scope, export).await
            };
            tokio::select! {
                verified = cutover::verify(&mut monitor, comparison) => verified,
                _ = interrupted() => bail!("interrupted before both sides were compared; run the command again to go on"),
            }
        };

        let sources = try_join_all(self.sources.iter().map(|side| self.migrate(side, &copied)));
        let DataComparison { equal, skipped, .. } = tokio::select! {
            Err(error) = sources => return Err(error),
            Err(error) = self.target.keep_retaining() => return Err(error),
            Err(error) = self.watch_slots() => return Err(error),
            verified = Box::pin(supervise) => verified?,
        };

        ensure!(
            self.check_slots().await?,
            "the Redis Cluster has changed or doesn't respond; run the command again"
        );
        self.target.end_migration().await?;

        let cluster = self.is_cluster();
        let urls = self.target.urls(cluster).await;
        let copied = monitor.sum(|source| &source.copied);
        Ok(Migrated { copied, equal, skipped, cluster, urls })
    }

    fn is_cluster(&self) -> bool {
        !self.nodes.lock().is_empty()
    }

    /// Follows the failovers of a Redis Cluster. Returns only if slots move.
    async fn watch_slots(&self) -> anyhow::Result<()> {
        loop {
            sleep(SLOTS_INTERVAL).await;
            self.check_slots().await?;
        }
    }

    /// Updates the primaries of a Redis Cluster. Returns whether it has confirmed the known ones.
    async fn check_slots(&self) -> anyhow::Result<bool> {
        let nodes = self.nodes.lock().clone();
        let Some(mut map) = SlotMap::newest(&nodes).await? else { return Ok(nodes.is_empty()) };
        ensure!(map.primaries.len() == self.sources.len(), moving());

        let mut is_confirmed = true;
        for (source, _) in &self.sources {
            let primary = map.primaries.remove(&source.slots).with_context(moving)?;
            if primary.to_string() != source.primary().to_string() {
                source.fail_over(primary);
                is_confirmed = false;
            }
        }
        *self.nodes.lock() = map.nodes;
        Ok(is_confirmed)
    }

    /// Migrates one source. `copied` waits for the snapshots of all.
    async fn migrate(
        &self,
        side: &(MigrationSource, SourceCounters),
        copied: &Barrier,
    ) -> anyhow::Result<()> {
        let (source, counters) = side;
        let (sender, received) = mpsc::channel(follow::BUFFER_COMMANDS);

        let follow = async |importer: &mut Importer<'_>, at: ReplayCheckpoint| {
            counters.applied.store(at.position.offset, Relaxed);
            counters.is_following.store(true, Relaxed);
            follow::replay(side, importer, at, received, self.scope).await
        };

        // A resumed migration has its copy already, and continues at the stored checkpoint.
        let Some(attempt) = &self.attempt else {
            let (mut importer, at) = follow::resume(&self.target, source).await?;
            let receive = follow::receive(side, None, at.position.clone(), sender);
            return tokio::try_join!(receive, follow(&mut importer, at)).map(drop);
        };

        let progress = |bytes| _ = counters.downloaded.fetch_add(bytes as u64, Relaxed);
        let snapshot = source.until_failover(source.snapshot(progress)).await;
        let SourceSnapshot { file, stream } =
            snapshot.with_context(|| source.primary().to_string())?;

        let limits = LoadLimits {
            value_bytes_max: self.value_bytes_max,
            foreign_keys: self.scope.foreign_keys,
        };
        let mut importer = Importer::new(&self.target, &source.slots, attempt.clone());
        let Some((connection, position)) = stream else {
            self.copy_indexes(source, &mut importer).await?;
            load::load(file, &mut importer, attempt, limits, counters).await?;
            copied.wait().await;
            counters.is_following.store(true, Relaxed);
            counters.applied.store(NO_STREAM, Relaxed);
            return Ok(());
        };

        // Receive the stream while the snapshot loads, so that the source buffers less of it.
        let receive = follow::receive(side, Some(connection), position.clone(), sender);
        let apply = async {
            self.copy_indexes(source, &mut importer).await?;
            let database = load::load(file, &mut importer, attempt, limits, counters).await?;
            let at = ReplayCheckpoint { position, database, owner: 0 };
            let loaded = ImportTxn { commands: Vec::new(), checkpoint: at.to_string() };
            importer.apply(&[loaded]).await?;

            // Once all snapshots are loaded, one task records that the migration can be resumed.
            if copied.wait().await.is_leader() {
                let phase = ImportTxn { commands: Vec::new(), checkpoint: self.following() };
                Importer::new(&self.target, PHASE, attempt.clone()).apply(&[phase]).await?;
            }
            follow(&mut importer, at).await
        };
        tokio::try_join!(receive, apply).map(drop)
    }
}

/// Compares a Redis with the RDB file that `export` makes of a cluster.
pub fn compare<'a>(
    seed: &'a Endpoint,
    target: &'a MigrationTarget,
    scope: Scope,
    export: BoxFuture<'a, anyhow::Result<File>>,
) -> BoxFuture<'a, anyhow::Result<DataComparison>> {
    Box::pin(async move {
        let (sources, _) = MigrationSource::discover(seed).await?;
        compare_sources(sources.iter().collect(), target, scope, export).await
    })
}

async fn compare_sources(
    sources: Vec<&MigrationSource>,
    target: &MigrationTarget,
    scope: Scope,
    export: BoxFuture<'_, anyhow::Result<File>>,
) -> anyhow::Result<DataComparison> {
    let missing_indexes = scope.indexes.differences(&sources, target).await?;

    let mut snapshots = Vec::new();
    for source in sources {
        snapshots.push(source.until_failover(async { Ok(source.snapshot(drop).await?.file) }));
    }
    let (files, exported) = tokio::try_join!(try_join_all(snapshots), export)?;
    let compare =
        move || compare::compare(files, exported, scope.foreign_keys, SystemClock.now_ms());
    let mut comparison = spawn_blocking(compare).await??;

    for difference in missing_indexes {
        comparison.add(|| difference);
    }
    Ok(comparison)
}
