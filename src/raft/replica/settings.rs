//! The cluster settings at one replica: those in its state, and else its flags.

use sagedb_protocol::settings::{KEYSPACE_EVENTS, LEADER_ZONES, MAXMEMORY_POLICY, Settings, names};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::telemetry::ClusterEventKind;
use sagedb_types::kv::eviction::MemoryPolicy;
use tokio::time::timeout_at;

use crate::raft::replica::Replica;

impl Replica {
    /// The settings, as far as this replica has applied its log.
    pub(crate) fn settings(&self) -> Settings {
        let zones = &self.options.leader_zones;
        let flags = [
            (LEADER_ZONES, if zones.is_empty() { None } else { Some(zones.join(",")) }),
            (MAXMEMORY_POLICY, self.options.memory_policy.map(|policy| policy.name().to_owned())),
            (KEYSPACE_EVENTS, self.options.keyspace_events.clone()),
        ];
        let given = flags.into_iter().filter_map(|(name, flag)| Some((name.to_owned(), flag?)));

        let metadata = self.state.read(|state| state.settings.clone());
        Settings { metadata, flags: given.collect() }
    }

    /// The zones in which leaders should be; empty for no preference.
    pub(crate) fn leader_zones(&self) -> Vec<String> {
        self.settings().leader_zones()
    }

    /// What happens at the memory limit.
    pub(crate) fn memory_policy(&self) -> MemoryPolicy {
        self.settings().memory_policy()
    }

    /// Waits until the settings in the state apply to the next write.
    pub(crate) async fn until_settings_apply(&self, deadline: Deadline) -> Result<(), Error> {
        let mut enforced = self.memory_budget.policy.subscribe();
        let applies = enforced.wait_for(|policy| *policy == Some(self.memory_policy()));
        let late = |_| Error::outcome_unknown("the settings are stored, but don't apply yet");
        timeout_at(deadline.instant().into(), applies).await.map(drop).map_err(late)
    }

    /// Reports each change of the settings, and warns of flags that they override.
    pub(crate) async fn report_settings(self) {
        let mut changes = self.state.settings_changes();
        loop {
            let settings = self.settings();
            for (setting, flag) in settings.overridden_flags() {
                let stored = settings.get(&setting);
                tracing::warn!(setting, flag, stored, "a cluster setting overrides a flag");
            }

            if changes.changed().await.is_err() {
                return;
            }
            tracing::info!(stored = %self.settings().metadata.text, "the settings have changed");
            self.record_settings(&settings);
        }
    }

    /// The leader of the home group records how the settings differ from the `old` ones.
    fn record_settings(&self, old: &Settings) {
        let home = self.state.read(|state| Some(state.claim.as_ref()?.topology.home));
        if !self.group.leads() || home != self.group.id() {
            return;
        }

        let new = self.settings();
        for name in names() {
            let old = old.get(name);
            let new = new.get(name);
            if old != new {
                let text = format!("The setting {name} has changed from {old:?} to {new:?}.");
                self.options.telemetry.record(ClusterEventKind::Settings, text);
            }
        }
    }
}
