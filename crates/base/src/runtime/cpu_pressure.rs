//! Detects a saturated CPU: threads that are ready to run have to wait for a processor.

use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use sagedb_platform::run_queue_time;
use sagedb_types::host;

/// How often the waiting time of the thread is read.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);
/// The CPU is saturated if a thread waits for `1 / WAITING_SHARE` of its time.
const WAITING_SHARE: u32 = 10;

#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    thread: ThreadId,
    waited: Duration,
}

/// Returns a function that reports whether the CPU is saturated, or was within the last `hold`,
/// judged by the calling thread. Call it repeatedly: it compares samples. Always false in a
/// simulation, and where the system does not report waiting times.
pub fn detector(hold: Duration) -> impl FnMut() -> bool {
    let mut saturated_at: Option<Instant> = None;
    let mut last: Option<Sample> = None;
    let mut saturated: bool = false;
    move || {
        let now = host::now();
        if host::is_simulated() || last.is_some_and(|last| now - last.at < SAMPLE_INTERVAL) {
            return saturated;
        }

        // A task can move between threads, and only samples of the same thread are comparable.
        let thread = thread::current().id();
        let sample = run_queue_time().map(|waited| Sample { at: now, thread, waited });
        if let (Some(last), Some(sample)) = (last, sample)
            && last.thread == thread
        {
            let waited = sample.waited.saturating_sub(last.waited);
            if waited * WAITING_SHARE >= now - last.at {
                saturated_at = Some(now);
            }
            saturated = saturated_at.is_some_and(|at| now - at <= hold);
        }

        last = sample;
        saturated
    }
}
