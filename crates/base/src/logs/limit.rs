//! Rate limits for repetitive log lines: warnings that clients can cause, and lines about what a
//! process waits for.

use std::time::{Duration, Instant};

use crate::limits::OUTAGE_LOG_INTERVAL;

/// The most lines in the window of a [`Limit`].
const LINES_MAX: u32 = 5;
/// The shortest time between two lines about what a process waits for.
const WAITING_LOG_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// How often a warning was due in the current window, and when the window began.
#[derive(Debug)]
pub struct Limit {
    window: Duration,
    due: u32,
    since: Option<Instant>,
}

impl Limit {
    /// Allows five lines in each window.
    pub const fn new(window: Duration) -> Self {
        Self { window, due: 0, since: None }
    }

    /// Whether to log a warning that is due `now`. If so, returns how many were suppressed in the
    /// previous window.
    pub fn admit(&mut self, now: Instant) -> Option<u32> {
        let mut left_out = 0;
        if self.since.is_none_or(|since| now.duration_since(since) >= self.window) {
            left_out = self.due.saturating_sub(LINES_MAX);
            self.due = 0;
            self.since = Some(now);
        }
        self.due += 1;
        (self.due <= LINES_MAX).then_some(left_out)
    }
}

/// Limits lines about what a process waits for: one whenever that changes, and one a minute.
#[derive(Debug)]
pub struct Waiting {
    logged: String,
    at: Instant,
}

impl Waiting {
    /// The process begins to wait `now`. Nothing is logged if it waits for less than a second.
    pub fn since(now: Instant) -> Self {
        Self { logged: String::new(), at: now }
    }

    /// Whether to log `reason`, for which the process still waits `now`.
    pub fn admit(&mut self, now: Instant, reason: &str) -> bool {
        let is_new = self.logged != reason;
        let pause = if is_new { WAITING_LOG_INTERVAL_MIN } else { OUTAGE_LOG_INTERVAL };
        let is_due = now.duration_since(self.at) >= pause;
        if is_due {
            reason.clone_into(&mut self.logged);
            self.at = now;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_is_limited_and_the_next_one_counts_those_left_out() {
        let window = Duration::from_secs(1);
        let mut limit = Limit::new(window);
        let start = Instant::now();
        let logged: Vec<_> = (0..LINES_MAX + 3).filter_map(|_| limit.admit(start)).collect();
        assert_eq!(logged, [0; LINES_MAX as usize]);
        assert_eq!([limit.admit(start + window), limit.admit(start + window)], [Some(3), Some(0)]);
    }

    #[test]
    fn what_a_process_waits_for_is_logged_when_it_changes_and_once_a_minute() {
        let start = Instant::now();
        let mut waiting = Waiting::since(start);
        let mut logged = |second| {
            let reason = if second < 70 { "a" } else { "b" };
            waiting.admit(start + Duration::from_secs(second), reason)
        };
        let seconds: Vec<u64> = (0..150).filter(|second| logged(*second)).collect();
        assert_eq!(seconds, [1, 61, 70, 130]);
    }
}
