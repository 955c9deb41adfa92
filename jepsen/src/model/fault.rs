//! The record of a fault.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::model::setup::Nemesis;

/// From and to, in nanoseconds since the run started.
pub(crate) type Span = (u64, u64);

/// A client that has sent and closed stops watching a burst that makes no progress for this long.
pub(crate) const BURST_STALL_MAX: Duration = Duration::from_secs(8);
/// How long a group may acknowledge no write while the large packets of its leader are lost.
pub(crate) const LARGE_PACKETS_GAP_MAX: Duration = Duration::from_secs(30);

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Fault {
    pub(crate) nemesis: Nemesis,
    /// The fault and its victim, such as `kill node-2 (leader)`.
    pub(crate) what: String,
    /// Its start and its end, in nanoseconds since the run started.
    pub(crate) begin: u64,
    pub(crate) end: u64,
    /// The affected group; `None` for all groups.
    pub(crate) group: Option<String>,
    /// The servers that could not serve meanwhile; `None` if any of the group may have been.
    pub(crate) down: Option<Vec<String>>,
    pub(crate) effect: Effect,
    /// Whether it affected only the leader of a group.
    pub(crate) leader: bool,
    /// From a fault of a leader until another replica led, in milliseconds.
    pub(crate) failover_ms: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Effect {
    /// The fault had the effect that it is meant to have.
    Observed,
    /// There was nothing to break.
    Skipped,
    /// The fault was injected, but its effect was not seen in time.
    Unobserved,
}
