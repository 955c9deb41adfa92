//! What fragmentation demands of the writes in this process. Its replicas share one heap, so the
//! strongest demand of their [defragmentation](crate::raft::tasks::defragmentation) tasks counts.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tokio::time::{Instant, sleep};

/// The longest delay of one batch of entries. Reads and deletes wait for it, too.
const DELAY_MAX: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Writes have outrun defragmentation, so replicas delay their entries.
pub(crate) static DELAY: Demand = Demand(AtomicUsize::new(0));
/// The margin of resident memory is nearly used up, so leaders refuse puts.
pub(crate) static REFUSE: Demand = Demand(AtomicUsize::new(0));

/// A condition that holds while it has any [`DemandGuard`].
pub(crate) struct Demand(AtomicUsize);

/// Keeps a [`Demand`] raised until the guard is dropped.
pub(crate) struct DemandGuard(&'static Demand);

impl Demand {
    pub(crate) fn raise(&'static self) -> DemandGuard {
        self.0.fetch_add(1, Relaxed);
        DemandGuard(self)
    }

    pub(crate) fn is_raised(&self) -> bool {
        self.0.load(Relaxed) > 0
    }
}

impl Drop for DemandGuard {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Relaxed);
    }
}

/// Waits while [`DELAY`] is raised, for at most [`DELAY_MAX`].
pub(crate) async fn throttle() {
    // The clock is read only if there is a delay.
    let mut begun = None;
    while DELAY.is_raised() && begun.get_or_insert_with(Instant::now).elapsed() < DELAY_MAX {
        sleep(POLL_INTERVAL).await;
    }
}
