//! A period that doubles each time it is started (exponential backoff).

use std::time::Duration;

use crate::raft::leadership::timing::Time;

/// A penalty or a pause. For example, with a `min` of 10 s and a `max` of 60 s, the periods last
/// 10, 20, 40, 60 and 60 s. After more than `max` without a period, they start over at `min`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Backoff {
    min: Duration,
    max: Duration,
    /// The length and the end of the last period.
    period: Duration,
    until: Time,
}

impl Backoff {
    pub(super) const fn from_secs(min: u64, max: u64) -> Self {
        let min = Duration::from_secs(min);
        let max = Duration::from_secs(max);
        Self { min, max, period: Duration::ZERO, until: Time::ZERO }
    }

    /// Starts the next period, and returns its length.
    pub(super) fn start(&mut self, now: Time) -> Duration {
        if now > self.until + self.max {
            self.period = Duration::ZERO;
        }

        self.period = (2 * self.period).clamp(self.min, self.max);
        self.until = now + self.period;
        self.period
    }

    /// Whether the last period would still be running if it had been cut to at most `limit`.
    pub(super) fn is_running_within(&self, limit: Duration, now: Time) -> bool {
        now + self.period.saturating_sub(limit) < self.until
    }

    pub(super) fn is_running(&self, now: Time) -> bool {
        now < self.until
    }
}
