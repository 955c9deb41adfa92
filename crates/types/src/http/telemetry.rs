//! The recent past of a cluster: the load of its nodes, and its events.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http::Severity;

/// The path of the telemetry.
pub const PATH_TELEMETRY: &str = "/telemetry";

/// Body of `GET /telemetry`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct TelemetryBody {
    /// The nodes that have responded, and those whose samples another node has kept.
    pub nodes: Vec<NodeLoad>,
    /// The URLs of the nodes that have not responded.
    pub unreachable: Vec<String>,
    /// The events that any of them remembers, the oldest first.
    pub events: Vec<ClusterEvent>,
}

/// The requests that the clients of one node have sent.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct NodeLoad {
    /// Its URL; `null` for a separate coordinator, which reports only itself.
    pub url: Option<String>,
    /// One for each interval, the oldest first.
    pub samples: Vec<LoadSample>,
    /// The calls of each command in the newest interval.
    pub commands: BTreeMap<String, u64>,
}

/// What a node has measured in one interval.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct LoadSample {
    /// The end of the interval, in milliseconds since the epoch.
    pub ts: u64,
    /// Its length, in milliseconds.
    pub ms: u64,
    /// The number of Redis commands and of HTTP requests for keys.
    pub requests: u64,
    /// How many of them have failed through no fault of the client.
    pub failures: u64,
    /// The 99th percentile of their latency, in microseconds; `null` without requests.
    pub p99_us: Option<u64>,
    /// The resident memory of the process, in bytes.
    pub memory: u64,
    /// The number of Redis client connections.
    pub clients: u64,
}

/// Something that has happened to the cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, ToSchema)]
pub struct ClusterEvent {
    /// When, in milliseconds since the epoch.
    pub ts: u64,
    /// Its kind.
    pub kind: ClusterEventKind,
    /// What has happened.
    pub text: String,
    /// The URL of the process that has recorded it; `null` for a separate coordinator.
    pub node: Option<String>,
    /// The `id` and the severity of the problem, if it is about one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<ProblemKey>,
}

/// The kind of an event.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClusterEventKind {
    /// A process has started.
    Start,
    /// A shard has a new leader.
    Leader,
    /// A shard has other members, or the ring has other shards.
    Members,
    /// A cluster setting has changed.
    Settings,
    /// A problem has appeared, or its severity has changed.
    Problem,
    /// It is gone.
    Resolved,
}

/// The problem that an event is about.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, ToSchema)]
pub struct ProblemKey {
    /// Its `id` in `GET /cluster`.
    pub id: String,
    /// How bad it is.
    pub severity: Severity,
}
