//! Throttles background work that goes through the log. Clients compete for the same disks and
//! processors.

use std::time::Duration;

use tokio::time::Instant;

/// Background work pauses this many times as long as each of its steps takes.
const PAUSES: u32 = 8;
/// A step that takes longer than some milliseconds mostly waits for a slow disk or for clients.
const PAUSE_MAX: Duration = Duration::from_millis(25);

/// How long to pause after a step that started at this time and has just ended.
pub(crate) fn pause_after(started: Instant) -> Duration {
    (started.elapsed() * PAUSES).min(PAUSE_MAX)
}
