//! The configured times of heartbeats and elections.

use std::time::Duration;

/// A moment, as the time since the replica has started.
pub(crate) type Time = Duration;

/// Heartbeats and elections of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Timing {
    /// The interval between a leader's heartbeats.
    pub(crate) heartbeat: Duration,
    /// The minimum election timeout.
    pub(crate) election_timeout_min: Duration,
    /// The maximum election timeout.
    pub(crate) election_timeout_max: Duration,
}

impl Timing {
    /// An election timeout: the minimum for a `jitter` of 0, and the maximum for 1.
    pub(super) fn election_timeout(&self, jitter: f64) -> Duration {
        let spread = self.election_timeout_max.saturating_sub(self.election_timeout_min);
        self.election_timeout_min + spread.mul_f64(jitter)
    }

    /// How long a peer may take to answer a message on a stream.
    pub(crate) fn stall(&self) -> Duration {
        (self.election_timeout_max * 2).max(Duration::from_secs(1))
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_timeout_min: Duration::from_millis(500),
            election_timeout_max: Duration::from_secs(1),
        }
    }
}
