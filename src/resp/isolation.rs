//! Detects that this node can't reach a quorum, so that its Redis clients fail over to other nodes.
//!
//! A node is *isolated* once it has known no leader of any group for [`ISOLATED_AFTER`]. A replica
//! names a leader only while that has a quorum. If just some groups are down, the node keeps its
//! clients: the other nodes can most likely do no better. The same holds if all members of a group
//! respond, as while their disks stall. A node that still reads its data is loading, not isolated:
//! it may be the quorum itself.

use std::time::Duration;

use parking_lot::Mutex;
use sagedb_base::runtime::next_tick;
use tokio_util::sync::CancellationToken;

use crate::backend::{LoadStage, Options};
use crate::coordinator::Coordinator;

/// Longer than an election, so that a failover disconnects no client.
const ISOLATED_AFTER: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Isolation(Mutex<IsolationState>);

#[derive(Debug, Default)]
struct IsolationState {
    is_isolated: bool,
    /// Cancelled when the next isolation begins.
    next: CancellationToken,
}

impl Isolation {
    /// Keeps the state up to date. Never returns.
    pub(super) async fn monitor(&self, kv: &Coordinator, options: &Options) {
        // Counts checks, not elapsed time: a process that gets no CPU learns nothing meanwhile.
        let mut unreached = Duration::ZERO;
        loop {
            next_tick(CHECK_INTERVAL).await;
            if (options.load_stage)() == LoadStage::ReadsData || kv.reaches_a_group() {
                unreached = Duration::ZERO;
            } else {
                unreached += CHECK_INTERVAL;
            }
            let is_isolated = unreached >= ISOLATED_AFTER;

            let mut state = self.0.lock();
            let was_isolated = state.is_isolated;
            state.is_isolated = is_isolated;
            if is_isolated && !was_isolated {
                tracing::info!("no quorum is reachable; disconnecting Redis clients");
                std::mem::take(&mut state.next).cancel();
            } else if was_isolated && !is_isolated {
                tracing::info!("a quorum is reachable; serving Redis clients");
            }
        }
    }

    /// Whether the node is isolated. That ends as soon as it reaches a group.
    pub(super) fn is_isolated(&self, kv: &Coordinator) -> bool {
        let was_isolated = self.0.lock().is_isolated;
        was_isolated && !kv.reaches_a_group()
    }

    /// A token that is cancelled when the next isolation begins.
    pub(super) fn next(&self) -> CancellationToken {
        self.0.lock().next.clone()
    }
}
