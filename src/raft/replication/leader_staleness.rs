//! Bounds the staleness of a leader's state. The leader sends the bound to its followers, which
//! derive their own from it.
//!
//! When a quorum acknowledged a message that was sent at time `T`, no other replica led at `T`. So
//! everything that was acknowledged to clients before `T` was committed by then, and a state that
//! includes the current commit index is at least as recent as `T`.
//!
//! A leader that has not committed an entry of its own term may not know what its predecessor
//! acknowledged, and reports nothing.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::Instant as _;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use sagedb_types::clock::{Clock, TimestampMs};
use sagedb_types::ids::Index;

use crate::raft::adapter::convert;
use crate::raft::adapter::state_machine::Raft;
use crate::raft::adapter::type_config::TypeConfig;

type Metrics =
    openraft::alias::WatchReceiverOf<TypeConfig, openraft::metrics::RaftMetrics<TypeConfig>>;

/// How recent this replica's state is while it leads.
pub(crate) struct LeaderStaleness {
    clock: Arc<dyn Clock>,
    metrics: OnceLock<Metrics>,
}

impl LeaderStaleness {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, metrics: OnceLock::new() }
    }

    /// Starts to watch `raft`.
    pub(crate) fn watch(&self, raft: &Raft) {
        self.metrics.get_or_init(|| raft.metrics());
    }

    /// The commit index, and the time, by this replica's wall clock, as of which a state with this
    /// index is current. `None` unless this replica leads and has committed an entry of its own.
    pub(crate) fn as_of(&self) -> Option<(Index, TimestampMs)> {
        let now_ms = self.clock.now_ms();
        let metrics = self.metrics.get()?.borrow_watched();
        let committed = convert::log_id(metrics.local_committed.as_ref()?);
        let leads = metrics.state == ServerState::Leader
            && committed.term == metrics.current_term
            && committed.leader == metrics.id;

        let age = metrics.last_quorum_acked.as_ref()?.elapsed();
        let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        if leads { Some((committed.index, now_ms.saturating_sub(age_ms))) } else { None }
    }

    /// How long ago a quorum followed this replica. `None` when it does not lead.
    pub(crate) fn quorum_age(&self) -> Option<Duration> {
        let metrics = self.metrics.get()?.borrow_watched();
        metrics.last_quorum_acked.as_ref().map(|acked| acked.elapsed())
    }
}
