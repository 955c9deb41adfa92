//! When a server has hung, or has had no contact with a majority. No I/O, and time is an argument.

use std::time::{Duration, Instant};

/// The shortest gap. No client gives a write up in less time.
pub const GAP_MIN: Duration = Duration::from_millis(500);
/// A server has [lost](Contact::Lost) contact once a message is overdue by this time. That is a gap
/// only if it lasts for the rest of [`GAP_MIN`], which a handover doesn't.
pub const OVERDUE_MAX: Duration = Duration::from_millis(200);
/// A longer loss of contact is not just an election. It may have delayed new connections, too.
const PARTITION_MIN: Duration = Duration::from_secs(2);
/// For this long after a partition, a load balancer may still be connecting for a departed client.
const CONNECT_RETRY_MAX: Duration = Duration::from_secs(4);
/// The longest interval between two retransmissions of TCP (Linux's `TCP_RTO_MAX`).
const RETRANSMISSION_MAX: Duration = Duration::from_secs(120);

/// Whether a server is in touch with the rest of its cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Contact {
    /// The cluster has no other process, and so no failovers.
    Alone,
    /// It hears from a majority, or from a leader.
    Majority,
    /// It does not.
    Lost,
}

/// The last gap of a server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Gap {
    /// When the gap has ended; while it lasts, when it has begun.
    pub(super) seen_at: Instant,
    /// When the gap was last seen to go on.
    pub(super) lasted_until: Instant,
    /// Until when input that was sent during the gap can still arrive.
    aftermath_end: Instant,
}

impl Gap {
    /// Whether a connection that was last known to be open at `open_at` must be probed.
    pub(super) fn affects(self, open_at: Instant, now: Instant) -> bool {
        open_at < self.seen_at && now < self.aftermath_end
    }

    /// Whether the gap may have delayed the input that such a connection has got at `input_at`:
    /// before its arrival, or since then.
    pub(super) fn may_have_delayed(self, open_at: Instant, input_at: Instant) -> bool {
        self.affects(open_at, input_at) || input_at <= self.lasted_until
    }
}

/// Finds the gaps of a server.
#[derive(Debug)]
pub(super) struct GapDetector {
    pub(super) contact: Contact,
    /// Since when the contact is lost. A server that is starting has had none to lose.
    lost_since: Option<Instant>,
    /// When the process was last seen to run.
    running_at: Instant,
    pub(super) last: Option<Gap>,
    /// Until when a new connection may bring the write of a client that has left.
    pub(super) late_connects_until: Instant,
}

impl GapDetector {
    pub(super) fn new(contact: Contact, now: Instant) -> Self {
        Self { contact, lost_since: None, running_at: now, last: None, late_connects_until: now }
    }

    /// Whether the server has never had contact with its peers.
    pub(super) fn is_starting(&self) -> bool {
        self.contact == Contact::Lost && self.lost_since.is_none()
    }

    /// Records that the process runs. That must happen much more often than [`GAP_MIN`].
    pub(super) fn record_running(&mut self, now: Instant) {
        if now >= self.running_at + GAP_MIN {
            self.record_gap(self.running_at, now, now);
        }
        self.running_at = self.running_at.max(now);
    }

    pub(super) fn record_contact(&mut self, contact: Contact, now: Instant) {
        self.record_running(now);
        if (self.contact, contact) == (Contact::Majority, Contact::Lost) {
            self.lost_since = Some(now);
        }
        self.contact = contact;

        let Some(since) = self.lost_since else { return };
        let is_over = contact != Contact::Lost;
        if now - since + OVERDUE_MAX >= GAP_MIN {
            self.record_gap(since, if is_over { now } else { since }, now);
        }
        if now - since >= PARTITION_MIN {
            self.late_connects_until = now + CONNECT_RETRY_MAX;
        }
        if is_over {
            self.lost_since = None;
        }
    }

    fn record_gap(&mut self, begun: Instant, seen_at: Instant, now: Instant) {
        // TCP doubles its timeout with each retransmission (RFC 6298 §5.5). So the next one comes
        // within the length of the gap, which has begun a little before it was noticed.
        let aftermath_end = now + (now - begun).min(RETRANSMISSION_MAX) + GAP_MIN * 4;

        let last = self.last.get_or_insert(Gap { seen_at, lasted_until: now, aftermath_end });
        last.lasted_until = last.lasted_until.max(now);
        last.seen_at = last.seen_at.max(seen_at);
        last.aftermath_end = last.aftermath_end.max(aftermath_end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_affects_older_connections_for_about_its_own_length() {
        // Each character is 250 ms: `+` with contact, `-` without, `z` hung. `o` marks when the
        // connection was last known to be open.
        for (history, is_affected) in [
            ("o++++", false),
            ("o--------++", false),
            ("+ozz", true),
            ("+zozz+", true),
            ("+zz+o+", false),
            ("+ozz++++++++++++", false),
            ("+ozzzzzzzz++++++++++++", true),
            ("+o-+", false),
            ("+o---", true),
            ("+o----------------", true),
            ("+-o--", false),
            ("+-o-zz-", true),
            ("+-o--+", true),
            ("+o--------++++++++++++", true),
            ("+o--++++++++++++", false),
        ] {
            let mut now = Instant::now();
            let mut open_at = now;
            let mut detector = GapDetector::new(Contact::Lost, now);
            for event in history.chars() {
                if event == 'o' {
                    open_at = now;
                    continue;
                }
                now += GAP_MIN / 2;
                match event {
                    '+' => detector.record_contact(Contact::Majority, now),
                    '-' => detector.record_contact(Contact::Lost, now),
                    _ => {}
                }
            }

            detector.record_running(now);
            let found = detector.last.is_some_and(|gap| gap.affects(open_at, now));
            assert_eq!(found, is_affected, "{history}");
        }
    }
}
