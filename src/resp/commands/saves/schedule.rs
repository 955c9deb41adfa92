//! Keeps a stale file from having the name of a save.
//!
//! Redis renews `dump.rdb` by its `save` rules, so many backup jobs only copy the file. SageDB
//! needs no such file, and a job that finds none fails visibly. But once a node has saved, the job
//! would succeed with that file for ever. So from then on, the node follows the rules.

use std::time::Duration;

use sagedb_base::limits::REQUEST_TIMEOUT_MAX;
use sagedb_types::clock::{Clock, SystemClock};
use sagedb_types::deadline::Deadline;
use tokio::time::sleep;

use crate::resp::RespServer;
use crate::resp::commands::saves::Saves;
use crate::resp::commands::saves::file::SaveFile;

/// How often a node checks whether its start, or another save, has ended.
const END_POLL: Duration = Duration::from_millis(50);
/// How often a single node checks whether a save is due, or others have joined it.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failed save, which may have read all keys in vain.
const RETRY_PAUSE: Duration = Duration::from_secs(30);

impl Saves {
    /// Whether the node renews its file by itself.
    fn is_renewed(&self) -> bool {
        self.status().has_file && self.rules.as_ref().is_some_and(|rules| !rules.lock().is_empty())
    }

    /// Whether a rule asks for a save, now that the node has counted this many `changes`.
    fn is_due(&self, changes: u64) -> bool {
        let status = self.status();
        let age_seconds = (SystemClock.now_ms() / 1000).abs_diff(status.last_save);

        // A file from before the start may lack changes that this process has not seen.
        let unsaved = changes.abs_diff(status.saved_changes).max((status.count == 0).into());
        self.rules.as_ref().is_some_and(|rules| rules.lock().is_due(age_seconds, unsaved))
    }
}

impl RespServer {
    /// Renames a file that others have left, and then renews the node's own. Once the cluster has
    /// several nodes, it renames that one, too.
    pub(in crate::resp) async fn maintain_saves(&self) {
        let Some(saves) = &self.node.saves else { return };

        // Only a node that serves is sure to own its directory.
        while self.is_loading() {
            sleep(END_POLL).await;
        }
        saves.clean(SaveFile::rename_foreign).await;

        while self.saves().is_ok() {
            let is_due = saves.is_renewed() && saves.is_due((self.options.statistics)().changes);
            let has_failed = is_due && saves.try_begin() && self.renew(saves).await.is_err();
            sleep(if has_failed { RETRY_PAUSE } else { CHECK_INTERVAL }).await;
        }
        saves.clean(|file| file.rename("is no longer renewed, because nodes have joined")).await;
    }

    /// Renews the file for the last time, with all writes of Redis clients. The node must stop
    /// afterwards. If it is killed meanwhile, the earlier file stays.
    pub(crate) async fn save_before_stop(&self) {
        let Ok(saves) = self.saves() else { return };
        if !saves.is_renewed() || self.is_loading() {
            return;
        }

        tracing::info!("saving before the stop; every acknowledged write is durable without that");
        for port in self.ports() {
            port.pause.end_writes().await;
        }
        while !saves.try_begin() {
            sleep(END_POLL).await;
        }
        self.renew(saves).await.ok();
    }

    /// Makes a save for no client. A failure is logged, and shown in `INFO`.
    async fn renew(&self, saves: &Saves) -> anyhow::Result<()> {
        Box::pin(saves.save(self, None, Deadline::after(REQUEST_TIMEOUT_MAX))).await
    }
}
