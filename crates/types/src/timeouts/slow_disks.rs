//! The time that slow disks add to the timeouts that no caller has stated.
//!
//! A request may need several commits: one for its session, and two more across shards. Each waits
//! for the sync in progress, and then for its own. Replicas and coordinators record how long the
//! groups' syncs take. A new request has not been routed yet, so its timeout allows for the slowest
//! group. A wait for a known group allows only for that group.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::host::{self, ProcessLocal};
use crate::ids::GroupId;
use crate::limits::REQUEST_TIMEOUT_DEFAULT;

/// The syncs that one request may wait for.
const REQUEST_SYNCS: u32 = 6;
/// A sample counts for at most this long.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(10);
/// A longer sync counts as this.
const SAMPLE_MAX: Duration = Duration::from_secs(5);

static SLOW_GROUPS: ProcessLocal<SlowGroups> = ProcessLocal::new(SlowGroups::default);

#[derive(Default)]
struct SlowGroups {
    /// The greatest allowance, in milliseconds. Each request reads it, so it has no lock.
    greatest_ms: AtomicU64,
    samples: Mutex<BTreeMap<GroupId, Sample>>,
}

struct Sample {
    at: Instant,
    allowance: Duration,
}

/// Records how long a majority of a group needs for a sync; zero if that is not slow.
pub fn record(group: GroupId, sync_time: Duration) {
    let groups = SLOW_GROUPS.get();
    let mut samples = groups.samples.lock();
    let now = host::now();
    samples.retain(|_, sample| now - sample.at < SAMPLE_AGE_MAX);

    let allowance = sync_time.min(SAMPLE_MAX) * REQUEST_SYNCS;
    if !allowance.is_zero() {
        let sample = samples.entry(group).or_insert(Sample { at: now, allowance });
        // Replace an aging sample before it expires, so that a slow group always has one.
        if allowance >= sample.allowance || now - sample.at >= SAMPLE_AGE_MAX / 2 {
            *sample = Sample { at: now, allowance };
        }
    }

    let greatest = samples.values().map(|sample| sample.allowance).max().unwrap_or_default();
    groups.greatest_ms.store(u64::try_from(greatest.as_millis()).unwrap_or_default(), Relaxed);
}

/// How much longer than usual a request to any group may take. It is zero with fast disks.
#[inline]
pub fn allowance() -> Duration {
    Duration::from_millis(SLOW_GROUPS.get().greatest_ms.load(Relaxed))
}

/// How much longer than usual a request to this group may take.
pub fn allowance_of(group: GroupId) -> Duration {
    let groups = SLOW_GROUPS.get();
    let samples = groups.samples.lock();
    samples.get(&group).map_or(Duration::ZERO, |sample| sample.allowance)
}

/// The timeout of a request that states none.
#[inline]
pub fn request_timeout() -> Duration {
    REQUEST_TIMEOUT_DEFAULT + allowance()
}
