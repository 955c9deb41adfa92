//! The time by which a request must have ended.
//!
//! Inside a process a deadline is monotonic. Between processes the remaining time is sent instead,
//! so their clocks need not agree.

use std::time::{Duration, Instant};

use crate::host;
use crate::limits::{REQUEST_TIMEOUT_DEFAULT, REQUEST_TIMEOUT_MAX};

/// The time by which a request must have ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Deadline {
    at: Instant,
    is_soft: bool,
}

/// How long a request may wait for a busy group after a [soft](Deadline::soft) deadline.
pub const SOFT_EXTENSION: Duration = REQUEST_TIMEOUT_MAX.saturating_sub(REQUEST_TIMEOUT_DEFAULT);

impl Deadline {
    /// A deadline `timeout` from now.
    pub fn after(timeout: Duration) -> Self {
        Self::at(host::now() + timeout)
    }

    /// A deadline at an instant of [`host::now`].
    pub fn at(at: Instant) -> Self {
        Self { at, is_soft: false }
    }

    /// The same time as a *soft* deadline, for clients that state no timeout. It ends a request
    /// only if its group is unreachable, not if the group is busy.
    #[must_use]
    pub fn soft(self) -> Self {
        Self { is_soft: true, ..self }
    }

    /// See [`Deadline::soft`].
    pub fn is_soft(self) -> bool {
        self.is_soft
    }

    /// The deadline for waiting in a queue: [`SOFT_EXTENSION`] later if this one is soft.
    #[must_use]
    pub fn hard(self) -> Self {
        if self.is_soft { Self { at: self.at + SOFT_EXTENSION, is_soft: false } } else { self }
    }

    /// The deadline as an instant.
    pub fn instant(self) -> Instant {
        self.at
    }

    /// The remaining time; zero after the deadline.
    pub fn left(self) -> Duration {
        self.at.saturating_duration_since(host::now())
    }

    /// The remaining time in whole milliseconds, for another process.
    pub fn left_ms(self) -> u32 {
        whole_ms(self.left())
    }

    /// Whether the deadline has passed.
    pub fn has_passed(self) -> bool {
        self.left().is_zero()
    }

    /// An earlier deadline for a part of the work. It is earlier by `margin`, but at most by a
    /// tenth of the remaining time.
    #[must_use]
    pub fn earlier_by(self, margin: Duration) -> Self {
        let margin = margin.min(self.left() / 10);
        self.at.checked_sub(margin).map_or(self, |at| Self { at, ..self })
    }

    /// This deadline, or `timeout` from now if that is earlier. The result is not soft.
    #[must_use]
    pub fn at_most(self, timeout: Duration) -> Self {
        Self { is_soft: false, ..self.min(Self::after(timeout)) }
    }
}

/// A timeout in whole milliseconds, for another process.
pub fn whole_ms(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_margin_is_at_most_a_tenth_of_the_remaining_time() {
        let deadline = Deadline::after(Duration::from_secs(60));
        let margin = Duration::from_secs(2);
        assert_eq!(deadline.instant() - deadline.earlier_by(margin).instant(), margin);
        let tight = Deadline::after(Duration::from_millis(100));
        assert!(tight.earlier_by(margin).left() > Duration::from_millis(50));
        let passed = Deadline::after(Duration::ZERO);
        assert_eq!(passed.earlier_by(margin), passed);
    }
}
