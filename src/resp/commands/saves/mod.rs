//! RDB files for the backup jobs of Redis: `SAVE` and `BGSAVE` write one into the data directory,
//! and `SYNC` sends one to `redis-cli --rdb`.
//!
//! Both are a backup of all keys, converted as by `sage backup out.rdb`. A job must never succeed
//! with stale data. So a file that is not this node's last save doesn't keep the name, and a
//! cluster of several nodes refuses to save: a load balancer would send `BGSAVE` to one node, and
//! `LASTSAVE` to another. A job may also just copy the file, so [`schedule`] renews it.

mod calls;
mod export;
mod file;
mod schedule;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use keyspace::redis::error::CommandError;
use parking_lot::Mutex;
use sagedb_base::limits::WAL_SEGMENT_BYTES_DEFAULT;
use sagedb_base::runtime;
use sagedb_types::clock::{Clock, SystemClock};
use sagedb_types::deadline::Deadline;
use sagedb_types::host;
use sagedb_users::User;
use tokio::task::JoinHandle;
use tokio::time::sleep;

pub(super) use self::calls::FileRequest;
pub(in crate::resp) use self::export::Export;
use self::file::SaveFile;
use crate::backend::{Options, SaveRules};
use crate::resp::RespServer;
use crate::store::threads::on_thread;

/// A save leaves this much more space than the replicas need, for what they log meanwhile.
const SPARE_BYTES: u64 = 2 * WAL_SEGMENT_BYTES_DEFAULT;

/// The saves of one node.
pub(in crate::resp) struct Saves {
    file: SaveFile,
    /// Held while the files change.
    lock: tokio::sync::Mutex<()>,
    status: Mutex<SaveStatus>,
    /// See [`Options::save_rules`]. `CONFIG SET` can change them.
    rules: Option<Mutex<SaveRules>>,
}

/// What `LASTSAVE` and `INFO` report.
#[derive(Clone, Copy, Default)]
pub(in crate::resp) struct SaveStatus {
    /// When the file was written, in seconds since the epoch. Without a file it is the start of
    /// the process, as in Redis.
    pub(in crate::resp) last_save: u64,
    pub(in crate::resp) is_in_progress: bool,
    pub(in crate::resp) has_failed: bool,
    /// The saves of this process that have succeeded.
    pub(in crate::resp) count: u64,
    /// How long the last one took.
    pub(in crate::resp) last_duration: Option<Duration>,
    /// Whether this node has written a file, also before its last start.
    has_file: bool,
    /// The node's count of changes when the file was begun; 0 if that was before its last start.
    saved_changes: u64,
}

impl Saves {
    pub(in crate::resp) fn new(path: PathBuf, rules: Option<SaveRules>) -> Arc<Self> {
        let file = SaveFile::new(path);
        let saved_at = file.saved_at();
        let status = Mutex::new(SaveStatus {
            last_save: saved_at.unwrap_or_else(|| SystemClock.now_ms() / 1000),
            has_file: saved_at.is_some(),
            ..SaveStatus::default()
        });
        let rules = rules.map(Mutex::new);
        Arc::new(Self { file, lock: tokio::sync::Mutex::default(), status, rules })
    }

    pub(in crate::resp) fn path(&self) -> &Path {
        self.file.path()
    }

    pub(in crate::resp) fn status(&self) -> SaveStatus {
        *self.status.lock()
    }

    /// Writes the file. Returns its time, in seconds since the epoch.
    async fn write(&self, export: Export, options: &Options) -> anyhow::Result<u64> {
        let _lock = self.lock.lock().await;
        let statistics = Arc::clone(&options.statistics);
        let kept_bytes = move || statistics().needed_disk_bytes.saturating_add(SPARE_BYTES);

        let file = self.file.clone();
        let writer = on_thread(move || file.begin(kept_bytes)).await??;
        let written = export.write_to(writer).await;

        // A job waits until `LASTSAVE` changes, so two saves must not end in the same second.
        let now_ms = SystemClock.now_ms();
        if now_ms / 1000 == self.status().last_save {
            sleep(Duration::from_millis(1000 - now_ms % 1000)).await;
        }

        let file = self.file.clone();
        on_thread(move || {
            let saved = written.and_then(|()| Ok(file.commit(SystemClock.now_ms() / 1000)?));
            saved.inspect_err(|_| file.abandon())
        })
        .await?
    }

    /// Removes an incomplete save, and lets `rename` move the file away.
    async fn clean(&self, rename: fn(&SaveFile) -> io::Result<()>) {
        let _lock = self.lock.lock().await;
        let file = self.file.clone();
        let cleaned = on_thread(move || {
            file.abandon();
            rename(&file)
        });
        if let Err(error) = cleaned.await.flatten() {
            tracing::warn!(%error, "a backup job may copy a stale file; move it away");
        }
    }

    /// Marks a save as in progress. Returns `false` if another one is.
    fn try_begin(&self) -> bool {
        !std::mem::replace(&mut self.status.lock().is_in_progress, true)
    }

    /// Makes the save that [`Saves::try_begin`] has admitted.
    async fn save(
        &self,
        server: &RespServer,
        user: Option<&User>,
        deadline: Deadline,
    ) -> anyhow::Result<()> {
        let started = host::now();
        let changes = (server.options.statistics)().changes;
        let result = match Export::start(server, user, deadline).await {
            Ok(export) => self.write(export, &server.options).await,
            Err(error) => Err(error.into()),
        };
        self.record_end(&result, changes, started.elapsed());
        result.map(drop)
    }

    fn record_end(&self, result: &anyhow::Result<u64>, changes: u64, took: Duration) {
        let path = self.path().display();
        let mut status = self.status.lock();
        status.is_in_progress = false;
        status.has_failed = result.is_err();
        status.last_duration = Some(took);

        match result {
            Ok(saved_at) => {
                status.last_save = *saved_at;
                status.has_file = true;
                status.saved_changes = changes;
                status.count += 1;
                tracing::info!(%path, ?took, "saved the keys, without users and search indexes");
            }
            Err(error) => tracing::warn!(%path, "a save has failed: {error:#}"),
        }
    }
}

impl RespServer {
    /// The saves, if this node is the whole cluster.
    pub(in crate::resp) fn saves(&self) -> Result<&Arc<Saves>, CommandError> {
        self.node.saves.as_ref().filter(|_| self.kv.nodes().len() <= 1).ok_or_else(|| {
            CommandError::error(
                "only a cluster of one `sage node` or `sage redis-server` saves to its data \
                 directory; use `redis-cli --rdb FILE` or `sage backup FILE` at any node",
            )
        })
    }

    /// The rules by which this node renews its file, if it has any to configure.
    pub(in crate::resp) fn save_rules(&self) -> Option<&Mutex<SaveRules>> {
        self.saves().ok()?.rules.as_ref()
    }

    /// Starts a save, which has all writes that were acknowledged so far. It goes on if the client
    /// leaves.
    pub(in crate::resp) fn start_save(
        self: &Arc<Self>,
        user: Option<Arc<User>>,
        deadline: Deadline,
    ) -> Result<JoinHandle<anyhow::Result<()>>, CommandError> {
        let saves = Arc::clone(self.saves()?);
        if !saves.try_begin() {
            return Err(CommandError::error("Background save already in progress"));
        }

        let server = Arc::clone(self);
        Ok(runtime::spawn(async move { saves.save(&server, user.as_deref(), deadline).await }))
    }
}
