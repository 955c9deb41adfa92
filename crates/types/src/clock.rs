//! The program's only source of wall-clock time.
//!
//! The leader stamps each command with [`Clock::now_ms`], and the state machine never reads a
//! clock. Timeouts use monotonic `Instant`s instead.

use std::sync::OnceLock;
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::time::clock_gettime;
use sagedb_platform::{STEADY_CLOCK, boot_id};

pub use keyspace::TimestampMs;

/// The clocks of one machine.
pub trait Clock: Send + Sync + 'static {
    /// The wall clock, in milliseconds since the epoch. It jumps when the system time is set.
    fn now_ms(&self) -> TimestampMs;

    /// Milliseconds since an arbitrary instant of the current boot. This clock can't be set. It
    /// continues while the machine sleeps and while no process runs.
    fn steady_ms(&self) -> u64;

    /// The identity of the current boot; [`Clock::steady_ms`] restarts with each boot. `None` if
    /// the system does not identify boots.
    fn boot(&self) -> Option<u128>;
}

/// The clocks of this machine.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemClock;

impl SystemClock {
    /// The wall clock, in microseconds since the epoch.
    #[expect(clippy::disallowed_methods, reason = "the only place that reads the wall clock")]
    pub fn now_us() -> u64 {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since_epoch.as_micros()).unwrap_or(u64::MAX)
    }
}

impl Clock for SystemClock {
    fn now_ms(&self) -> TimestampMs {
        Self::now_us() / 1000
    }

    fn steady_ms(&self) -> u64 {
        let now = clock_gettime(STEADY_CLOCK);
        let ms = now.tv_sec.saturating_mul(1000).saturating_add(now.tv_nsec / 1_000_000);
        u64::try_from(ms).unwrap_or_default()
    }

    fn boot(&self) -> Option<u128> {
        static BOOT: OnceLock<Option<u128>> = OnceLock::new();
        *BOOT.get_or_init(boot_id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_steady_clock_continues_within_one_boot() {
        let clock = SystemClock;
        let before = clock.steady_ms();
        assert!(before > 0 && clock.steady_ms() >= before);
        assert_eq!(clock.boot(), clock.boot());
        assert!(clock.boot().is_some());
    }
}
