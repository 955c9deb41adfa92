//! The round-trip times from this process to others, and timeouts that allow for them.
//!
//! Handshakes, pings and polls give the samples. A busy process only ever answers later, so the
//! least of the last samples is the distance.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use parking_lot::RwLock;

use crate::host::{self, ProcessLocal};
use crate::ids::GroupId;
use crate::timeouts::slow_disks;
use crate::url::path_of;

/// The number of samples that are kept for each process.
const SAMPLES_MAX: usize = 5;
/// A longer sample shows a pause, not a distance.
const SAMPLE_MAX: Duration = Duration::from_secs(1);
/// A process without a sample for this long has left the cluster.
const SAMPLE_AGE_MAX: Duration = Duration::from_secs(5 * 60);
/// The most processes that are remembered.
const PROCESSES_MAX: usize = 4096;
/// The round trips of a request to a group: to the leader, up to two from there to a majority, and
/// one to spare.
const REQUEST_ROUND_TRIPS: u32 = 4;

static DISTANCES: ProcessLocal<RwLock<Distances>> = ProcessLocal::new(RwLock::default);

#[derive(Default)]
struct Distances {
    /// By URL: the time of the newest sample, and the samples.
    samples: BTreeMap<String, (Instant, VecDeque<Duration>)>,
    farthest: Duration,
}

/// Records the time of one round trip to the process at `url`.
pub fn record(url: &str, round_trip: Duration) {
    let table = DISTANCES.get();
    let Distances { samples, farthest } = &mut *table.write();
    let now = host::now();

    samples.retain(|_, (newest, _)| now - *newest < SAMPLE_AGE_MAX);
    if samples.len() >= PROCESSES_MAX {
        samples.pop_first();
    }

    let (newest, last) =
        samples.entry(process_of(url).to_owned()).or_insert((now, VecDeque::new()));
    *newest = now;
    last.truncate(SAMPLES_MAX - 1);
    last.push_front(round_trip.min(SAMPLE_MAX));

    // The distance of a process is its fastest sample, which has the least queueing delay.
    let distances = samples.values().filter_map(|(_, last)| last.iter().min());
    *farthest = distances.max().copied().unwrap_or_default();
}

/// The round-trip time to the process at `url`, if it was measured.
pub fn to(url: &str) -> Option<Duration> {
    DISTANCES.get().read().samples.get(process_of(url))?.1.iter().min().copied()
}

/// A URL without its path. Some paths get samples only from handshakes, and one slow handshake must
/// not count as a distance.
fn process_of(url: &str) -> &str {
    &url[..url.len() - path_of(url).len()]
}

/// The greatest round-trip time to another process.
pub fn farthest() -> Duration {
    DISTANCES.get().read().farthest
}

/// The timeout of a request to a group, if `nearby` is enough within one site, with fast disks.
pub fn timeout(nearby: Duration) -> Duration {
    nearby + farthest() * REQUEST_ROUND_TRIPS + slow_disks::allowance()
}

/// As [`timeout`], but allows only for the disks of this group.
pub fn timeout_of(group: GroupId, nearby: Duration) -> Duration {
    nearby + farthest() * REQUEST_ROUND_TRIPS + slow_disks::allowance_of(group)
}
