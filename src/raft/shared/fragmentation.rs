//! What fragmentation demands of the writes in this process. Its replicas share one heap, so the
//! strongest demand of their [defragmentation](crate::raft::tasks::defragmentation) tasks counts.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// Throttled writes pass for [`OPEN_TIME`] in each [`PERIOD`].
const PERIOD: Duration = Duration::from_millis(200);
const OPEN_TIME: Duration = Duration::from_millis(25);

/// Writes have outrun defragmentation, so replicas throttle those that add data.
pub(crate) static DELAY: Demand = Demand::new();
/// The margin of resident memory is nearly used up, so those writes wait for defragmentation.
pub(crate) static STALL: Demand = Demand::new();
/// The margin is nearly used up, and waiting would not help. So leaders refuse puts.
pub(crate) static REFUSE: Demand = Demand::new();

/// A condition that holds while it has any [`DemandGuard`].
pub(crate) struct Demand(AtomicUsize);

/// Keeps a [`Demand`] raised until the guard is dropped.
pub(crate) struct DemandGuard(&'static Demand);

impl Demand {
    /// A condition that doesn't hold yet.
    pub(crate) const fn new() -> Self {
        Self(AtomicUsize::new(0))
    }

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

/// Whether [`DELAY`] is raised, and this is not the part of a [`PERIOD`] in which writes pass.
pub(crate) fn is_throttling() -> bool {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    DELAY.is_raised() && START.elapsed().as_millis() % PERIOD.as_millis() >= OPEN_TIME.as_millis()
}
