//! Timer coalescing: periodic tasks wake up together.
//!
//! A node has a dozen tasks that check something several times a second. Waking an idle thread
//! costs far more than such a check. If each task slept for its own interval, they would drift
//! apart. So they sleep until the next multiple of their interval: a task with 50 ms and one with
//! 250 ms then cause 20 wake-ups a second, not 24.

use std::time::Duration;

use sagedb_types::host::ProcessLocal;
use tokio::time::{Instant, Sleep, sleep_until};

static EPOCH: ProcessLocal<Instant> = ProcessLocal::new(Instant::now);

/// Sleeps until the next multiple of `interval` in this process, and so for at most `interval`.
///
/// # Panics
/// If `interval` is zero.
pub fn next_tick(interval: Duration) -> Sleep {
    let epoch = *EPOCH.get();
    let now = Instant::now();
    let since_tick_ns = (now - epoch).as_nanos() % interval.as_nanos();
    let since_tick = Duration::from_nanos(since_tick_ns.try_into().unwrap_or(0));
    sleep_until(now + interval.saturating_sub(since_tick))
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn tasks_that_begin_at_different_times_wake_up_together() {
        let ms = Duration::from_millis;
        next_tick(ms(250)).await;
        let slow = next_tick(ms(250)).deadline();

        sleep(ms(170)).await;
        assert_eq!(next_tick(ms(50)).deadline(), slow - ms(50));
        next_tick(ms(50)).await;
        assert_eq!(next_tick(ms(50)).deadline(), slow);
    }
}
