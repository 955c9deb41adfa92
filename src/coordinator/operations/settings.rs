//! Reads and changes the cluster settings. [`sagedb_protocol::settings`] has the design.

use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use sagedb_base::metadata::{ClusterMetadata, MetadataKind};
use sagedb_protocol::settings::Settings;
use sagedb_rpc::within;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::http::settings::SettingChanges;
use sagedb_types::kv::consistency::Consistency;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::operations::metadata;
use crate::retry::call::ReadMetadata;

const KIND: MetadataKind = MetadataKind::Settings;

/// The settings at a coordinator.
pub(in crate::coordinator) struct ClusterSettings {
    dispatcher: Arc<Dispatcher>,
    /// The newest version that this coordinator has read or written. Reports may be older.
    newest: Mutex<ClusterMetadata>,
    /// When this coordinator's last successful write began, and what it stored. The lock serializes
    /// its changes: otherwise, each write would make all other changes start again.
    last_write: tokio::sync::Mutex<Option<(Instant, ClusterMetadata)>>,
}

impl ClusterSettings {
    pub(in crate::coordinator) fn new(dispatcher: &Arc<Dispatcher>) -> Self {
        Self {
            dispatcher: Arc::clone(dispatcher),
            newest: Mutex::default(),
            last_write: tokio::sync::Mutex::default(),
        }
    }

    /// The newest known settings, with the flags that the home group has reported.
    pub(in crate::coordinator) fn known(&self) -> Settings {
        let Ok(ring) = self.dispatcher.ring.active() else { return Settings::default() };
        let Some(home) = ring.group(ring.topology.home) else { return Settings::default() };
        if let Some(group) = ring.groups.iter().max_by_key(|group| group.version(KIND)) {
            self.learn(group.settings().metadata);
        }
        if let Some(replica) = self.dispatcher.connections.replica(home.id) {
            self.learn(replica.settings().metadata);
        }

        Settings { metadata: self.newest.lock().clone(), flags: home.settings().flags }
    }

    /// The settings, including every change that has succeeded.
    pub(in crate::coordinator) async fn read(&self, deadline: Deadline) -> Result<Settings, Error> {
        let call = ReadMetadata { kind: KIND, known: 0, consistency: Consistency::Linearizable };
        let metadata = metadata::read(&self.dispatcher, call, deadline).await?;
        self.learn(metadata.unwrap_or_default());
        Ok(self.known())
    }

    /// See [`CoordinatorApi::change_settings`](crate::backend::CoordinatorApi::change_settings).
    pub(in crate::coordinator) async fn change(
        &self,
        changes: &SettingChanges,
        deadline: Deadline,
    ) -> Result<Settings, Error> {
        let called = host::now();
        let late = || Error::unavailable("other changes of the settings came first");
        let mut last_write =
            within(deadline.hard(), pin!(self.last_write.lock())).await.map_err(|_| late())?;

        while !deadline.hard().has_passed() {
            // A compare-and-set: if the known version is old, the write returns the current one,
            // and the changes are applied to that.
            let next = self.known().changed(changes)?;

            // Another client may have stored the same settings during this call.
            if last_write.as_ref().is_some_and(|(at, last)| *at > called && last.text == next.text)
            {
                return Ok(self.known());
            }

            let begun = host::now();
            let current = metadata::write(&self.dispatcher, KIND, next.clone(), deadline).await?;
            let Some(current) = current else {
                *last_write = Some((begun, next.clone()));
                self.learn(next);
                return Ok(self.known());
            };
            self.learn(current);
        }
        Err(late())
    }

    fn learn(&self, metadata: ClusterMetadata) {
        let mut newest = self.newest.lock();
        if metadata.version > newest.version {
            *newest = metadata;
        }
    }
}
