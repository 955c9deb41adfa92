//! openraft's settings.

use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, ConfigError, SnapshotPolicy};
use sagedb_base::limits::{APPEND_ENTRIES_MAX, REQUESTS_IN_FLIGHT_MAX};

use crate::raft::leadership::timing::Timing;

/// The settings for openraft. openraft keeps `keep_log_entries` behind each snapshot for followers
/// that lag a little. If the log `is_archived`, only `raft::tasks::compaction` purges the log.
pub(crate) fn config(
    timing: Timing,
    keep_log_entries: u64,
    is_archived: bool,
) -> Result<Arc<Config>, ConfigError> {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: "sage".into(),
        heartbeat_interval: ms(timing.heartbeat),
        election_timeout_min: ms(timing.election_timeout_min),
        election_timeout_max: ms(timing.election_timeout_max),
        enable_pre_vote: Some(true),

        // `raft::leadership` decides when a replica stands, and when a leader falls silent.
        // openraft's fixed timeouts for both are too short for slow disks.
        enable_elect: false,
        quorum_loss_probe_interval: None,

        // A restarted leader must be elected again. It may have lost its last commit index, and
        // would serve stale state if it simply went on leading.
        enable_leader_restore: Some(false),

        // A follower that was restored from an older copy gets the log again. Otherwise it would
        // stay behind for as long as this leader does, and still vote.
        allow_log_reversion: Some(true),
        max_payload_entries: APPEND_ENTRIES_MAX as u64,

        // `raft::tasks::compaction` decides when to take a snapshot, by the size of the log.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: if is_archived { u64::MAX } else { keep_log_entries },
        replication_lag_threshold: keep_log_entries.max(1),
        purge_batch_size: 1000.min(keep_log_entries.max(1)),

        api_channel_size: Some(REQUESTS_IN_FLIGHT_MAX as u64),
        backoff: Some("20ms 50ms 100ms ...1s".into()),
        ..Config::default()
    };

    Ok(Arc::new(config.validate()?))
}
