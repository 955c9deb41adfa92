//! A replica's settings for its archive, and what it knows about the progress.

use std::time::Duration;

use parking_lot::Mutex;
use sagedb_protocol::peer::Archived;
use sagedb_types::clock::TimestampMs;
use sagedb_types::http::ArchiveStatus;
use sagedb_types::ids::ClusterId;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use crate::archive::bucket::Bucket;
use crate::archive::read_back::Audit;

#[derive(Clone, Debug)]
pub(crate) struct ArchiveOptions {
    pub(crate) bucket: Bucket,
    /// The value of `--archive`.
    pub(crate) location: String,
    /// How long restore points are kept.
    pub(crate) retention: Duration,
}

impl ArchiveOptions {
    /// Identifies the archive of a cluster at this location.
    pub(crate) fn id(&self, cluster: ClusterId) -> u64 {
        xxh3_64(format!("{}/{cluster}", self.location.trim_end_matches('/')).as_bytes())
    }
}

#[derive(Default)]
pub(crate) struct ArchiveProgress {
    /// The leader updates this, and its heartbeats update the followers. `None` until a leader has
    /// reached the archive.
    pub(crate) archived: Mutex<Option<Archived>>,
    /// Why this replica's last upload of the log has failed.
    pub(crate) log_error: Mutex<Option<String>>,
    /// The same for snapshots and retention.
    pub(crate) upkeep_error: Mutex<Option<String>>,
    /// The problem that this replica has found by reading the archive back.
    pub(crate) check_error: Mutex<Option<String>>,
    /// The result of a leader's last check, and when that began.
    pub(crate) audit: Mutex<Option<(Instant, Audit)>>,
    /// See [`ArchiveStatus::other_clusters`]. `None` until the archive was listed.
    pub(crate) other_clusters: Mutex<Option<Vec<ClusterId>>>,
    point: Mutex<RestorePoint>,
}

/// The last restore point that was read back; before the first, the start of the replica.
#[derive(Clone, Copy, Default)]
struct RestorePoint {
    time: TimestampMs,
    /// Whether the last check has found it.
    is_confirmed: bool,
}

impl ArchiveProgress {
    pub(crate) fn new(now: TimestampMs) -> Self {
        let point = RestorePoint { time: now, is_confirmed: false };
        Self { point: Mutex::new(point), ..Self::default() }
    }

    /// Records the newest restore point that a check has found.
    pub(crate) fn confirm(&self, newest: Option<TimestampMs>) {
        let mut point = self.point.lock();
        *point =
            RestorePoint { time: newest.unwrap_or(point.time), is_confirmed: newest.is_some() };
    }

    pub(crate) fn status(&self, now: TimestampMs) -> ArchiveStatus {
        let point = *self.point.lock();
        let errors = [&self.log_error, &self.upkeep_error, &self.check_error];
        ArchiveStatus {
            newest: point.is_confirmed.then_some(point.time),
            age_ms: now.saturating_sub(point.time),
            error: errors.into_iter().find_map(|error| error.lock().clone()),
            other_clusters: self.other_clusters.lock().clone().unwrap_or_default(),
        }
    }
}

/// Keeps the error of the last attempt at a task for the status, and logs when an outage begins or
/// ends.
pub(crate) fn report(last: &Mutex<Option<String>>, task: &str, error: Option<String>) {
    match (std::mem::replace(&mut *last.lock(), error.clone()), error) {
        (None, Some(error)) => tracing::warn!(error, "{task} has failed; retrying"),
        (Some(_), None) => tracing::info!("{task} has recovered"),
        (None, None) | (Some(_), Some(_)) => {}
    }
}
