//! Anomalies: violations of guarantees.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::names::name_of;

/// One violated guarantee, and the evidence.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Anomaly {
    pub kind: Kind,
    /// The key, group or server concerned.
    pub key: Arc<str>,
    pub detail: String,
    /// Positions in the history of the events that show it.
    pub events: Vec<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// An acknowledged write is missing at the end, or an older one has replaced it.
    LostWrite,
    /// A healthy cluster did not execute a write whose client sent it and closed at once.
    DroppedWrite,
    /// A read missed a write that had been acknowledged or read before.
    StaleRead,
    /// A refused write was read.
    FailedWriteSeen,
    /// A read returned a write that was sent later.
    ReadFromFuture,
    /// A read returned a value that was never written to that key.
    ForeignValue,
    /// No order of the operations explains their results.
    NotLinearizable,
    /// No order of the operations and transactions on all keys explains their results.
    NotSerializable,
    /// One write has two versions, or a count is too high.
    AppliedTwice,
    /// Two writes of a key have the same version.
    VersionReused,
    /// A list lost, duplicated or reordered elements.
    ListBroken,
    /// A queue doubled a job, or lost it after it was taken.
    QueueBroken,
    /// A bank made or lost money.
    BankBroken,
    /// A watch lost, duplicated, reordered or invented changes.
    WatchBroken,
    /// Two groups served the same key.
    TwoOwners,
    /// Replicas that applied the same entries have different states.
    ReplicasDiffer,
    /// A replica's term went back.
    TermWentBack,
    /// A coordinator answered `503` or `504` although the group could serve.
    EarlyTimeout,
    /// A response that the API does not allow, or none at all.
    BadAnswer,
    /// A server ended by itself.
    ServerDied,
    /// The healed cluster did not serve in time.
    NotRecovered,
    /// An upgrade could not be finalized, or the old version did not refuse the data afterwards.
    UpgradeFailed,
}

impl Anomaly {
    pub fn new(
        kind: Kind,
        key: &str,
        detail: impl Into<String>,
        events: impl IntoIterator<Item = usize>,
    ) -> Self {
        Self { kind, key: key.into(), detail: detail.into(), events: events.into_iter().collect() }
    }
}

impl fmt::Display for Anomaly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", name_of(&self.kind), self.key, self.detail)
    }
}
