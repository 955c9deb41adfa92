//! A replica's settings for its archive, and what it knows about the progress.

use std::time::Duration;

use parking_lot::Mutex;

use crate::archive::bucket::Bucket;
use crate::protocol::peer::Archived;
use crate::types::clock::TimestampMs;
use crate::types::http::ArchiveStatus;

#[derive(Clone, Debug)]
pub(crate) struct ArchiveOptions {
    pub(crate) bucket: Bucket,
    /// How long restore points are kept.
    pub(crate) retention: Duration,
}

/// The leader updates this, and its heartbeats update the followers.
#[derive(Default)]
pub(crate) struct ArchiveProgress {
    /// `None` until a leader has reached the archive.
    pub(crate) archived: Mutex<Option<Archived>>,
    /// Why this replica's last upload of the log has failed.
    pub(crate) log_error: Mutex<Option<String>>,
    /// The same for snapshots and retention.
    pub(crate) upkeep_error: Mutex<Option<String>>,
    opened: TimestampMs,
}

impl ArchiveProgress {
    pub(crate) fn new(now: TimestampMs) -> Self {
        Self { opened: now, ..Self::default() }
    }

    pub(crate) fn status(&self, now: TimestampMs) -> ArchiveStatus {
        let newest = self.archived.lock().and_then(|archived| archived.until);
        ArchiveStatus {
            newest,
            age_ms: now.saturating_sub(newest.unwrap_or(self.opened)),
            error: self.log_error.lock().clone().or_else(|| self.upkeep_error.lock().clone()),
        }
    }
}
