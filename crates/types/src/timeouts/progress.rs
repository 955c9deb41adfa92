//! The rule for all transfers: a transfer fails only if it makes no progress.
//!
//! 1. While bytes are outstanding, also those queued ahead, a timeout runs from when the receiver
//!    last got new bytes. Where the receiver reports nothing, the socket's progress counts.
//! 2. Once all bytes have arrived, keep-alives and the operation's own limit apply.
//! 3. A deadline that the caller has stated always applies.
//! 4. Progress that is slower than [`BYTES_PER_SECOND_MIN`] keeps no client's request alive.
//!
//! | what waits | its timer |
//! |---|---|
//! | a connection between processes | `sagedb_rpc::Watchdog` |
//! | a server, for the bytes of a client | [`UploadTimer`] |
//! | a request, for slow transfers | a sliding [`Deadline`](crate::deadline::Deadline) |
//!
//! Only *slow transfers* count: those whose receiver spends most of its time waiting for the rest
//! of a message. A request can wait behind the bytes of others in a socket, in a log, or for a
//! lock, and its sender can't tell which. So the sender [allows for all of them](super).

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::host::{self, ProcessLocal};

/// A client that sends less, in bytes per second, only holds memory.
pub const BYTES_PER_SECOND_MIN: u32 = 16 * 1024;
/// The longest delay of a deadline: other requests may keep a link busy for ever.
pub const DELAY_MAX: Duration = Duration::from_secs(10 * 60);
/// A message of this many bytes can spend seconds in the buffers of a thin link.
pub const LARGE_BYTES: usize = 256 * 1024;
/// The longest pause of a large transfer. It fills the queues of a thin link, and after each loss
/// TCP delivers nothing until a retransmission has passed them.
pub const CONGESTION_MAX: Duration = Duration::from_secs(5);
/// A transfer counts as active for this long after its last progress.
const ACTIVE_FOR: Duration = Duration::from_secs(2);
/// A transfer delays requests for this long after its last progress: TCP may be recovering from a
/// loss, or a large entry is being synced and applied.
const SETTLING_TIME: Duration = Duration::from_secs(8);

static OWN: ProcessLocal<LastProgress> = ProcessLocal::new(LastProgress::new);
static ANY: ProcessLocal<LastProgress> = ProcessLocal::new(LastProgress::new);
static AT_LEADER: ProcessLocal<LastProgress> = ProcessLocal::new(LastProgress::new);

/// Records that a slow transfer of this process, for which requests wait, has advanced.
pub fn record() {
    OWN.get().record();
    ANY.get().record();
}

/// Records that another process has reported [`is_transferring`].
pub fn record_remote() {
    ANY.get().record();
}

/// Records progress of a peer for which a leader in this process waits: a follower that a commit
/// needs, or a coordinator that holds locks.
pub fn record_at_leader() {
    AT_LEADER.get().record();
}

/// Whether a slow transfer of this process is active. Those of other processes don't count, or two
/// processes would report each other's reports for ever.
pub fn is_transferring() -> bool {
    OWN.get().is_within(ACTIVE_FOR)
}

/// Whether a slow transfer may delay requests, in this process or in one that it talks to.
pub fn is_delayed() -> bool {
    ANY.get().is_within(SETTLING_TIME)
}

/// Until when the last slow transfer delays requests.
#[inline]
pub(crate) fn delayed_until() -> Option<Instant> {
    Some(ANY.get().instant()? + SETTLING_TIME)
}

/// Until when the peers of this process's leaders delay requests.
pub(crate) fn leader_delayed_until() -> Option<Instant> {
    Some(AT_LEADER.get().instant()? + SETTLING_TIME)
}

/// The time that this many bytes take at [`BYTES_PER_SECOND_MIN`].
pub fn slowest(bytes: usize) -> Duration {
    Duration::from_secs(bytes as u64) / BYTES_PER_SECOND_MIN
}

/// An optional instant that each request reads, and so has no lock.
struct LastProgress {
    origin: Instant,
    /// In milliseconds since `origin`; 0 for none.
    at_ms: AtomicU64,
}

impl LastProgress {
    fn new() -> Self {
        Self { origin: host::now(), at_ms: AtomicU64::new(0) }
    }

    fn record(&self) {
        let at_ms = u64::try_from((host::now() - self.origin).as_millis()).unwrap_or_default();
        self.at_ms.fetch_max(at_ms.max(1), Relaxed);
    }

    #[inline]
    fn instant(&self) -> Option<Instant> {
        let at_ms = self.at_ms.load(Relaxed);
        (at_ms > 0).then(|| self.origin + Duration::from_millis(at_ms))
    }

    fn is_within(&self, period: Duration) -> bool {
        self.instant().is_some_and(|at| host::now() - at < period)
    }
}

/// The time by which a client must have sent more of its request.
///
/// Each byte earns the time that it takes at [`BYTES_PER_SECOND_MIN`], and a client can save up at
/// most the timeout (a token bucket). So a fast start does not pay for a trickle.
#[derive(Clone, Copy, Debug)]
pub struct UploadTimer {
    timeout: Duration,
    due: Instant,
}

impl UploadTimer {
    /// For an upload that begins `now`, and may pause for `timeout`.
    pub fn new(timeout: Duration, now: Instant) -> Self {
        Self { timeout, due: now + timeout }
    }

    /// Records that more bytes have arrived.
    pub fn advance(&mut self, bytes: usize, now: Instant) {
        self.due = (self.due + slowest(bytes)).min(now + self.timeout);
    }

    /// When the upload fails, unless it advances.
    pub fn due(self) -> Instant {
        self.due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upload_may_take_long_but_may_not_stop_or_trickle() {
        let enough = BYTES_PER_SECOND_MIN as usize;
        for (rate, fails_at) in
            [(0, Some(10)), (1, Some(11)), (enough / 2, Some(19)), (enough, None)]
        {
            let start = Instant::now();
            let mut timer = UploadTimer::new(Duration::from_secs(10), start);
            timer.advance(60_000_000, start);

            let failed = (1..1000).find(|second| {
                let now = start + Duration::from_secs(*second);
                let is_late = timer.due() <= now;
                timer.advance(rate, now);
                is_late
            });
            assert_eq!(failed, fails_at, "{rate} bytes per second");
        }
    }
}
