//! What the members of a group tell each other about their health.

use keyspace::dates::DateConversion;
use sagedb_types::clock::TimestampMs;
use sagedb_types::http::ReplicaStatus;
use sagedb_types::ids::NodeId;
use serde::{Deserialize, Serialize};

/// The health of a replica. It must stay far smaller than a network packet, so it omits the fields
/// that usually have their defaults.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Pong {
    /// The leader that it has voted for or heard from last. A leader names itself.
    pub leader: Option<NodeId>,
    /// Whether that leader has recently been heard, or has recently heard a majority.
    pub has_leader: bool,
    /// The bytes of entries and snapshots that it has received since it started.
    pub received: u64,
    /// Whether it would acknowledge entries now. It doesn't while it waits for its disk or receives
    /// a snapshot.
    pub is_idle: bool,
    /// Whether it has recently stepped down because its entries reached no majority.
    #[serde(skip_serializing_if = "is_default")]
    pub stalled: bool,
    /// If it leads, the age of the oldest entry that it has not applied, in milliseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub pending_write_ms: u64,
    /// How long a sync of its log takes, in milliseconds; `None` if it has not responded.
    pub sync_ms: Option<u32>,
    /// Whether its disk has no space for puts.
    #[serde(skip_serializing_if = "is_default")]
    pub disk_full: bool,
    /// Whether its state is only in memory, because another process has taken its files.
    #[serde(skip_serializing_if = "is_default")]
    pub lost_files: bool,
    /// Whether its process is about to stop.
    #[serde(skip_serializing_if = "is_default")]
    pub stopping: bool,
    /// Whether it has recently had to yield leadership, for a stall or a slow disk.
    #[serde(skip_serializing_if = "is_default")]
    pub penalty: bool,
    /// Whether it has been healthy for long enough to take over.
    pub fit: bool,
    /// Its zone.
    #[serde(skip_serializing_if = "is_default")]
    pub zone: Option<String>,
    /// The zones in which it prefers leaders; empty for no preference.
    #[serde(skip_serializing_if = "is_default")]
    pub leader_zones: Vec<String>,
    /// The number of groups of the ring that its node leads.
    pub node_leads: u32,
    /// The group's time minus its wall clock, in milliseconds.
    #[serde(skip_serializing_if = "is_default")]
    pub clock_offset_ms: Option<i64>,
    /// The group's time, if it leads.
    #[serde(skip_serializing_if = "is_default")]
    pub group_ms: Option<TimestampMs>,
    /// How it converts dates.
    #[serde(skip_serializing_if = "is_default")]
    pub dates: Option<DateConversion>,
    /// Its search indexes.
    #[serde(skip_serializing_if = "is_default")]
    pub indexes: IndexHealth,
}

/// What a replica lacks to answer searches at once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct IndexHealth {
    /// The lowest id of an index that is incomplete or disabled. Older indexes have lower ids.
    pub first_missing: Option<u64>,
    /// Whether many vectors are not in their graphs yet.
    pub lacks_graphs: bool,
    /// Whether it is catching up after a start, or its node is unready because of any indexes.
    pub is_starting: bool,
}

impl IndexHealth {
    /// A replica with a higher rank serves searches better.
    pub fn rank(self) -> impl Ord {
        (self.first_missing.unwrap_or(u64::MAX), !self.is_starting, !self.lacks_graphs)
    }
}

impl From<&ReplicaStatus> for Pong {
    fn from(status: &ReplicaStatus) -> Self {
        let placement = status.placement.clone().unwrap_or_default();
        Self {
            leader: status.leader,
            has_leader: status.leader_url.is_some(),
            pending_write_ms: status.pending_write_ms,
            disk_full: status.disk_full,
            lost_files: status.lost_files.is_some(),
            fit: placement.fit,
            zone: status.zone.clone(),
            leader_zones: placement.leader_zones,
            node_leads: placement.node_leads,
            ..Self::default()
        }
    }
}

pub(super) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
