//! The time that slow disks add to the timeouts that no caller has stated.
//!
//! A request may need several commits: one for its session, and two more across shards. Each waits
//! for the sync in progress, and then for its own. Replicas and coordinators record how long the
//! groups' syncs take, and the slowest group counts for the whole process.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::host::{self, ProcessLocal};
use crate::limits::REQUEST_TIMEOUT_DEFAULT;

/// The syncs that one request may wait for.
const REQUEST_SYNCS: u32 = 6;
/// A sample counts for this long, unless a slower one follows.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(10);
/// A longer sync counts as this.
const SAMPLE_MAX: Duration = Duration::from_secs(5);

static SLOWEST: ProcessLocal<Slowest> = ProcessLocal::new(Slowest::default);

#[derive(Default)]
struct Slowest {
    /// Whether there is a sample. With fast disks, a request reads only this.
    is_set: AtomicBool,
    sample: Mutex<Option<(Instant, Duration)>>,
}

/// Records how long a majority of a group needs for a sync; zero if that is not slow.
pub fn record(sync_time: Duration) {
    let slowest = SLOWEST.get();
    let mut sample = slowest.sample.lock().unwrap_or_else(PoisonError::into_inner);
    let now = host::now();
    if sample.is_none_or(|(at, known)| sync_time >= known || now - at >= SAMPLE_AGE_MAX) {
        *sample = (!sync_time.is_zero()).then_some((now, sync_time.min(SAMPLE_MAX)));
        slowest.is_set.store(sample.is_some(), Relaxed);
    }
}

/// How much longer than usual a request may take. It is zero with fast disks.
#[inline]
pub fn allowance() -> Duration {
    let slowest = SLOWEST.get();
    if !slowest.is_set.load(Relaxed) {
        return Duration::ZERO;
    }

    let sample = slowest.sample.lock().unwrap_or_else(PoisonError::into_inner);
    sample.map_or(Duration::ZERO, |(_, sync_time)| sync_time * REQUEST_SYNCS)
}

/// The timeout of a request that states none.
#[inline]
pub fn request_timeout() -> Duration {
    REQUEST_TIMEOUT_DEFAULT + allowance()
}
