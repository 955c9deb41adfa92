//! Reads and changes the cluster settings. [`sagedb_protocol::settings`] has the design.

use std::sync::Arc;

use parking_lot::Mutex;
use sagedb_base::metadata::{ClusterMetadata, MetadataKind};
use sagedb_base::runtime::join_all;
use sagedb_protocol::settings::{MAXMEMORY_POLICY, SETTINGS_LEVEL, Settings};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::settings::SettingChanges;
use sagedb_types::kv::consistency::Consistency;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::operations::metadata;
use crate::retry::call::ReadMetadata;

const KIND: MetadataKind = MetadataKind::Settings;

/// The settings at a coordinator.
pub(in crate::coordinator) struct ClusterSettings {
    dispatcher: Arc<Dispatcher>,
    /// The newest version that this coordinator has read or written. Reports may be older.
    newest: Mutex<ClusterMetadata>,
}

impl ClusterSettings {
    pub(in crate::coordinator) fn new(dispatcher: &Arc<Dispatcher>) -> Self {
        Self { dispatcher: Arc::clone(dispatcher), newest: Mutex::default() }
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

        let mut flags = home.settings().flags;
        // Replicas of 0.2.0 report this flag only here.
        flags.insert(MAXMEMORY_POLICY.into(), home.memory().policy.name().into());
        Settings { metadata: self.newest.lock().clone(), flags }
    }

    /// The settings, including every change that has succeeded.
    pub(in crate::coordinator) async fn read(&self, deadline: Deadline) -> Result<Settings, Error> {
        if self.group_below(SETTINGS_LEVEL, deadline).await?.is_none() {
            let call =
                ReadMetadata { kind: KIND, known: 0, consistency: Consistency::Linearizable };
            let metadata = metadata::read(&self.dispatcher, call, deadline).await?;
            self.learn(metadata.unwrap_or_default());
        }
        Ok(self.known())
    }

    /// See [`CoordinatorApi::change_settings`](crate::backend::CoordinatorApi::change_settings).
    pub(in crate::coordinator) async fn change(
        &self,
        changes: &SettingChanges,
        deadline: Deadline,
    ) -> Result<Settings, Error> {
        if let Some(name) = self.group_below(SETTINGS_LEVEL, deadline).await? {
            let reason = format!(
                "shard {name} can't store settings yet; upgrade all nodes, and run \
                 `sage cluster finalize`"
            );
            return Err(Error::ChangeRefused { reason });
        }

        while !deadline.has_passed() {
            // A compare-and-set: if the known version is old, the write returns the current one,
            // and the changes are applied to that.
            let next = self.known().changed(changes)?;
            let current = metadata::write(&self.dispatcher, KIND, next.clone(), deadline).await?;
            let Some(current) = current else {
                self.learn(next);
                return Ok(self.known());
            };
            self.learn(current);
        }
        Err(Error::unavailable("other changes of the settings came first"))
    }

    fn learn(&self, metadata: ClusterMetadata) {
        let mut newest = self.newest.lock();
        if metadata.version > newest.version {
            *newest = metadata;
        }
    }

    /// The name of a group whose level is below `level`. Reports may be older than the end
    /// of an upgrade, so this asks the leader of one such group, and then those of the others.
    pub(in crate::coordinator) async fn group_below(
        &self,
        level: u8,
        deadline: Deadline,
    ) -> Result<Option<Arc<str>>, Error> {
        let ring = self.dispatcher.ring.active_by(deadline).await?;
        let is_low = |group: &GroupView| (1..level).contains(&group.level());
        let Some(first) = ring.groups.iter().find(|group| is_low(group)) else { return Ok(None) };

        self.ask_level(first, deadline).await;
        if !is_low(first) {
            let others = ring.groups.iter().filter(|group| is_low(group));
            let asked: Vec<_> = others.map(|group| self.ask_level(group, deadline)).collect();
            join_all(asked).await;
        }

        Ok(ring.groups.iter().find(|group| is_low(group)).map(|group| Arc::clone(&group.name)))
    }

    async fn ask_level(&self, group: &GroupView, deadline: Deadline) {
        let deadline = deadline.at_most(deadline.left() / 2);
        if let Some(leader) = group.leader()
            && let Ok(identity) = self.dispatcher.identify(&leader.url, deadline).await
            && identity.group == Some(group.id)
        {
            group.raise_level(identity.level);
        }
    }
}
