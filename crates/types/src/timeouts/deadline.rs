//! The time by which a request must have ended.
//!
//! Inside a process a deadline is monotonic. Between processes the remaining time is sent instead,
//! so their clocks need not agree.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::host;
use crate::ids::GroupId;
use crate::limits::{REQUEST_TIMEOUT_DEFAULT, REQUEST_TIMEOUT_MAX};
use crate::timeouts::{progress, slow_disks};

/// The time by which a request must have ended.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Deadline {
    at: Instant,
    is_soft: bool,
    is_for_leader: bool,
    /// The timeout of a [sliding](Deadline::sliding) deadline, in milliseconds; 0 for a fixed one.
    window_ms: u32,
}

/// A deadline on its way to another process.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WireDeadline {
    /// The remaining time, in milliseconds.
    pub left_ms: u32,
    /// See [`Deadline::sliding`].
    pub slides: bool,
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
        Self { at, is_soft: false, is_for_leader: false, window_ms: 0 }
    }

    /// A *sliding* deadline, for a timeout that no caller has stated. The timeout starts again
    /// whenever a slow transfer makes [`progress`].
    pub fn sliding(timeout: Duration) -> Self {
        Self::sliding_from(host::now(), timeout)
    }

    /// As [`Deadline::sliding`], for a caller that has read [`host::now`] already.
    #[inline]
    pub fn sliding_from(now: Instant, timeout: Duration) -> Self {
        Self { window_ms: whole_ms(timeout), ..Self::at(now + timeout) }
    }

    /// See [`Deadline::sliding`].
    pub fn is_sliding(self) -> bool {
        self.window_ms > 0
    }

    /// A deadline `timeout` from now that slides if this one does. The result is not soft.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        let new = if self.is_sliding() { Self::sliding(timeout) } else { Self::after(timeout) };
        Self { is_for_leader: self.is_for_leader, ..new }
    }

    /// The deadline for a leader's wait for a commit or a lock. The request has arrived, so it
    /// slides only with the [peers of leaders](progress::record_at_leader).
    #[must_use]
    #[inline]
    pub fn for_leader(self) -> Self {
        Self { is_for_leader: true, ..self }
    }

    /// A sliding deadline with its whole timeout from now. A fixed deadline stays as it is.
    #[must_use]
    pub fn restarted(self) -> Self {
        if self.is_sliding() { Self { at: host::now() + self.window(), ..self } } else { self }
    }

    /// The same time as a deadline that no longer slides.
    #[must_use]
    pub fn fixed(self) -> Self {
        Self { at: self.instant(), window_ms: 0, ..self }
    }

    /// The deadline of a request whose group has been unreachable for the time `outage`. Transfers
    /// and the disks of other groups don't help that request. So its timeout runs from its own
    /// start or from that of the outage, whichever is later.
    #[must_use]
    pub fn during_outage(self, group: GroupId, outage: Duration) -> Self {
        if !self.is_sliding() {
            return self;
        }

        let own = slow_disks::allowance_of(group);
        let added = self.window().saturating_sub(REQUEST_TIMEOUT_DEFAULT + own);
        let for_others = slow_disks::allowance().saturating_sub(own).min(added);

        let since_outage = (host::now() + self.window()).checked_sub(outage).unwrap_or(self.at);
        let at = self.at.max(since_outage).checked_sub(for_others).unwrap_or(self.at);
        Self { at: at.min(self.instant()), window_ms: 0, ..self }
    }

    fn window(self) -> Duration {
        Duration::from_millis(self.window_ms.into())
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
    #[inline]
    pub fn hard(self) -> Self {
        if !self.is_soft {
            return self;
        }
        let window_ms =
            if self.is_sliding() { whole_ms(self.window() + SOFT_EXTENSION) } else { 0 };
        Self { at: self.at + SOFT_EXTENSION, is_soft: false, window_ms, ..self }
    }

    /// The deadline as an instant. A sliding one may move later; `sagedb_rpc::within` follows it.
    #[inline]
    pub fn instant(self) -> Instant {
        match progress::delayed_until() {
            Some(until) if self.is_sliding() => self.delayed(until),
            _ => self.at,
        }
    }

    /// The instant of a sliding deadline, if slow transfers make progress `until` this time.
    #[cold]
    fn delayed(self, until: Instant) -> Instant {
        let mut restart = until.min(host::now());
        if self.is_for_leader {
            let Some(until) = progress::leader_delayed_until() else { return self.at };
            restart = restart.min(until);
        }
        (restart + self.window()).clamp(self.at, self.at + progress::DELAY_MAX)
    }

    /// The remaining time; zero after the deadline.
    pub fn left(self) -> Duration {
        self.instant().saturating_duration_since(host::now())
    }

    /// The deadline for a call to another process.
    pub fn to_wire(self) -> WireDeadline {
        WireDeadline { left_ms: whole_ms(self.left()), slides: self.is_sliding() }
    }

    /// The deadline of a call that has just arrived with [`Deadline::to_wire`], at most
    /// [`REQUEST_TIMEOUT_MAX`] from now.
    pub fn from_wire(sent: WireDeadline) -> Self {
        // Even a deadline that is about to pass needs a window by which it can slide.
        let timeout = Duration::from_millis(sent.left_ms.max(1).into()).min(REQUEST_TIMEOUT_MAX);
        if sent.slides { Self::sliding(timeout) } else { Self::after(timeout) }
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
        let window_ms = self.window_ms.saturating_sub(whole_ms(margin));
        self.at.checked_sub(margin).map_or(self, |at| Self { at, window_ms, ..self })
    }

    /// This deadline, or `timeout` from now if that is earlier. The result is not soft.
    #[must_use]
    pub fn at_most(self, timeout: Duration) -> Self {
        let other = self.with_timeout(timeout);
        if other.at < self.instant() { other } else { Self { is_soft: false, ..self } }
    }
}

/// A timeout in whole milliseconds, for another process.
#[inline]
pub fn whole_ms(timeout: Duration) -> u32 {
    u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sliding_deadline_slides_in_another_process() {
        for timeout in [0, 1000, 1001, 90_001].map(Duration::from_millis) {
            for sent in [Deadline::after(timeout), Deadline::sliding(timeout)] {
                let received = Deadline::from_wire(sent.to_wire());
                assert_eq!(received.is_sliding(), sent.is_sliding(), "{timeout:?}");
            }
        }
    }

    #[test]
    fn progress_restarts_only_a_timeout_that_no_caller_has_stated() {
        let timeout = Duration::from_secs(4);
        let sliding = Deadline::sliding_from(host::now().checked_sub(timeout).unwrap(), timeout);
        let stated = sliding.fixed();
        assert!(sliding.has_passed());

        progress::record();
        assert!(!sliding.has_passed() && stated.has_passed() && stated.restarted().has_passed());
        assert!(sliding.earlier_by(timeout).instant() < sliding.instant());
        assert!(sliding.instant() + SOFT_EXTENSION <= sliding.soft().hard().instant());
    }

    #[test]
    fn an_unreachable_group_gets_more_time_only_for_its_own_disks() {
        let slow = GroupId(1);
        slow_disks::record(slow, Duration::from_secs(5));
        let deadline = Deadline::sliding(slow_disks::request_timeout());

        let left = |group| deadline.during_outage(group, Duration::ZERO).left();
        assert!(left(GroupId(2)) <= REQUEST_TIMEOUT_DEFAULT);
        assert!(left(slow) > REQUEST_TIMEOUT_DEFAULT);
    }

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
