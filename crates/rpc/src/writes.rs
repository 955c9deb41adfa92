//! Keeps the write of a client from arriving after that client has left.
//!
//! The sender checks the client when the write leaves its [queue](crate::pending), which is when
//! the link [has capacity](crate::window) for it. But its process can hang right after that, or the
//! link can fail. So the id of a write is the time of its check, and the server refuses a write
//! that a gap has delayed since then:
//!
//! ```text
//! sender                             server
//!   write, id 1.0 s ───────────────▶ arrives at 7.0 s: the clocks differ by 6 s
//!   write, id 2.0 s ── hangs ──────▶ was due at 8 s, but the connection was silent until 13 s
//!   ◀─────────────────────────────── stale
//!   clock, id 7.0 s ───────────────▶
//!   checks again; write, id 7.1 s ─▶ is executed
//! ```
//!
//! The clocks need not agree. If one drifts or jumps, the sender's next clock frame corrects that.

use std::time::{Duration, Instant};

use sagedb_base::presence::{self, DeferredCheck, GAP_MIN, Verdict};
use sagedb_protocol::peer::Request;
use sagedb_types::deadline::Deadline;

use crate::CallError;

/// If a request commits a write, checks that its clients have not left; see [`presence::check`].
/// A [`Caller`](crate::Caller) does that itself, so only calls within a process need this.
///
/// # Errors
/// [`CallError::Abandoned`], or [`CallError::NotSent`] if there is no answer by the deadline.
pub async fn check_clients(request: &Request, deadline: Deadline) -> Result<(), CallError> {
    if !request.commits_write() {
        return Ok(());
    }
    match presence::check(deadline).await.map_err(|_| CallError::Abandoned)? {
        Verdict::Exempt | Verdict::Present => Ok(()),
        Verdict::Undecided => Err(CallError::NotSent(presence::UNDECIDED.into())),
    }
}

/// The sender's side: what a queued write needs when it is dequeued.
#[derive(Debug)]
pub(super) struct WriteCheck {
    pub(super) clients: DeferredCheck,
    /// Whether the server may refuse the write as stale.
    pub(super) is_refusable: bool,
}

/// The server's side: finds the writes that a gap has delayed.
#[derive(Debug)]
pub(super) struct StaleWrites {
    /// The origin of the times below, which are in microseconds.
    hello_at: Instant,
    /// A time of the sender plus this is the time at which its frame is due here.
    offset_us: i128,
    read_us: i128,
    /// The end of the last silence that was as long as a gap.
    resumed_us: i128,
}

impl StaleWrites {
    /// For a connection whose hello has just arrived.
    pub(super) fn new(now: Instant) -> Self {
        Self { hello_at: now, offset_us: 0, read_us: 0, resumed_us: 0 }
    }

    /// Records that bytes have arrived.
    pub(super) fn record_read(&mut self, now: Instant) {
        let now_us = micros(now - self.hello_at);
        if now_us - self.read_us >= micros(GAP_MIN) {
            self.resumed_us = now_us;
        }
        self.read_us = now_us;
    }

    /// Records that the server has chosen not to read until now. That is no silence.
    pub(super) fn record_backpressure(&mut self, now: Instant) {
        self.read_us = micros(now - self.hello_at);
    }

    /// Records the time of the sender in a frame of the last read.
    pub(super) fn record_clock(&mut self, sent_us: u64) {
        self.offset_us = self.read_us - i128::from(sent_us);
    }

    /// Whether a write was overdue by a gap when the last silence ended. One that has only queued
    /// behind other bytes is not stale.
    pub(super) fn is_stale(&self, checked_us: u64) -> bool {
        let due_us = i128::from(checked_us) + self.offset_us;
        self.resumed_us - due_us >= micros(GAP_MIN)
    }
}

fn micros(time: Duration) -> i128 {
    time.as_micros().cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_write_that_was_due_during_a_silence_is_stale() {
        for (case, checked_ms, reads_ms, is_stale) in [
            ("prompt", 100, &[100][..], false),
            ("after an idle time", 9000, &[9000], false),
            ("one lost packet", 9000, &[9300], false),
            ("a thin link", 9000, &[9000, 9400, 9800, 10_200], false),
            ("a gap", 100, &[9000], true),
            ("a gap within the frame", 100, &[100, 9000], true),
            ("behind other late calls", 100, &[9000, 9001], true),
            ("a hostile time", u64::MAX / 1000, &[9000], false),
        ] {
            let hello = Instant::now();
            let mut writes = StaleWrites::new(hello);
            for read in reads_ms {
                writes.record_read(hello + Duration::from_millis(*read));
            }
            assert_eq!(writes.is_stale(checked_ms * 1000), is_stale, "{case}");

            // A clock that has stood still causes only one refusal.
            writes.record_clock(checked_ms * 1000);
            assert!(!writes.is_stale(checked_ms * 1000), "{case}");
        }
    }
}
