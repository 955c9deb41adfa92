//! Decides for how long a process with a coordinator is *loading*, in the sense of Redis.
//!
//! Health checks ask with `PING` or `INFO`. They must not pass before commands can succeed, nor
//! before the process has its own copy of the data, or a rolling restart would stop the next node
//! too early. The load ends once and for all, so a later failover fails no health check.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sagedb_types::host;
use sagedb_types::http::DATA_OPENING;

use crate::backend::LoadStage;
use crate::coordinator::{Coordinator, LocalReplica};

/// How long a process that has read its data waits for leaders. After that, a group without a
/// leader must not keep clients away from the others.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(60);

/// Follows the start of a process.
pub(super) struct LoadProgress {
    coordinator: Arc<Coordinator>,
    /// The replicas of this process, by their URLs.
    replicas: BTreeMap<String, LocalReplica>,
    /// When a replica was last seen to read its data.
    last_read: Mutex<Instant>,
    is_done: AtomicBool,
}

impl LoadProgress {
    pub(super) fn new(
        coordinator: Arc<Coordinator>,
        replicas: BTreeMap<String, LocalReplica>,
    ) -> Self {
        let last_read = Mutex::new(host::now());
        Self { coordinator, replicas, last_read, is_done: AtomicBool::new(false) }
    }

    /// The current stage. The wait for leaders counts from the last call that saw a replica read.
    pub(super) fn stage(&self) -> LoadStage {
        if self.is_done.load(Ordering::Relaxed) {
            return LoadStage::Done;
        }

        match self.observe() {
            LoadStage::ReadsData => {
                *self.last_read.lock() = host::now();
                LoadStage::ReadsData
            }
            LoadStage::AwaitsLeaders if host::now() < *self.last_read.lock() + LEADER_WAIT_MAX => {
                LoadStage::AwaitsLeaders
            }
            LoadStage::AwaitsLeaders | LoadStage::Done => {
                self.is_done.store(true, Ordering::Relaxed);
                LoadStage::Done
            }
        }
    }

    fn observe(&self) -> LoadStage {
        // Ask the coordinator first: if it knows a leader in this process, so does that replica.
        let mut leaderless = self.coordinator.leaderless_groups();

        for (url, slot) in &self.replicas {
            match &*slot.lock() {
                Err(reason) if reason == DATA_OPENING => return LoadStage::ReadsData,
                // Only a leader can tell a replica which entries it still has to apply.
                Ok(replica) if replica.group.leader().is_some() => {
                    if replica.catching_up().is_some() {
                        return LoadStage::ReadsData;
                    }

                    // The coordinator may learn of this leader only after `/ready` has passed.
                    if let Some(names) = &mut leaderless {
                        names.retain(|name| url.rsplit('/').next() != Some(name));
                    }
                }
                // If the replica is corrupt or no member, the other members serve its group.
                Ok(_) | Err(_) => {}
            }
        }

        match leaderless {
            Some(names) if names.is_empty() => LoadStage::Done,
            Some(_) | None => LoadStage::AwaitsLeaders,
        }
    }
}
