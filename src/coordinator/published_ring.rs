//! Where discovery publishes the ring, and requests wait for it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use crate::coordinator::ring_snapshot::RingSnapshot;

/// The least pause between the rounds of discovery that clients cause by asking for leaders.
const CLIENT_REFRESH_PAUSE_MIN: Duration = Duration::from_millis(500);
const CLIENT_REFRESH_PAUSE_PER_GROUP: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct PublishedRing {
    /// When a client last caused a round of discovery.
    client_refresh: Mutex<Option<Instant>>,
    state: RwLock<RingState>,
    /// Starts a round of discovery at once.
    pub(super) refresh: Notify,
    /// Notified when the state changes, and after each round of discovery. (Tokio's `watch` wakes
    /// its receivers in random order, so simulations could not be repeated.)
    pub(super) changed: Notify,
}

#[derive(Debug)]
struct RingState {
    active: Option<Arc<RingSnapshot>>,
    /// Why there is no ring.
    reason: String,
    /// Whether only an operator can bring a ring about. Then requests fail without waiting.
    needs_operator: bool,
    /// See [`PublishedRing::unused`].
    unused: Vec<(String, String)>,
}

impl Default for PublishedRing {
    fn default() -> Self {
        let reason = "no shard has answered yet".into();
        let state = RingState { active: None, reason, needs_operator: false, unused: Vec::new() };
        Self {
            client_refresh: Mutex::default(),
            state: RwLock::new(state),
            refresh: Notify::new(),
            changed: Notify::new(),
        }
    }
}

impl PublishedRing {
    /// The current ring, or why there is none.
    #[inline]
    pub(super) fn active(&self) -> Result<Arc<RingSnapshot>, Error> {
        let state = self.state.read();
        state.active.clone().ok_or_else(|| Error::unavailable(&state.reason))
    }

    /// Waits for a ring until `deadline`. Fails at once if an operator has to act first.
    pub(super) async fn active_by(&self, deadline: Deadline) -> Result<Arc<RingSnapshot>, Error> {
        if let Ok(active) = self.active() {
            return Ok(active);
        }

        let known = self.wait_until(|state| state.active.is_some() || state.needs_operator);
        drop(timeout_at(deadline.instant().into(), known).await);
        self.active()
    }

    /// Triggers discovery, because the groups own other ranges than `old` says. Waits up to `pause`
    /// for a newer ring, and returns the current one, which may still be `old`.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the deadline has passed.
    pub(super) async fn refresh(
        &self,
        old: &Arc<RingSnapshot>,
        pause: Duration,
        deadline: Deadline,
    ) -> Result<Arc<RingSnapshot>, Error> {
        self.doubt(old);

        // A soft deadline is extended, unless a group is unreachable, or waits for an operator.
        let restoring = old.groups.iter().find(|group| group.is_restoring());
        let is_reachable = old.groups.iter().all(|group| group.outage().is_none());
        let deadline = if is_reachable && restoring.is_none() { deadline.hard() } else { deadline };

        let is_newer = |ring: &Arc<RingSnapshot>| !Arc::ptr_eq(ring, old);
        let newer = self.wait_until(|state| state.active.as_ref().is_some_and(is_newer));
        drop(timeout(pause.min(deadline.left()), newer).await);

        if deadline.has_passed() {
            // The keys may not be moving at all, but belong to a group that has not answered yet.
            // So the error names the groups without a leader, if there are any.
            let moving = || match restoring {
                Some(group) => format!("shard {} waits for `sage ring replace`", group.name),
                None => "keys are moving between shards; try again".into(),
            };
            return Err(Error::unavailable(old.leaderless().unwrap_or_else(moving)));
        }
        self.active()
    }

    /// Makes discovery poll all groups of a ring immediately.
    pub(super) fn doubt(&self, ring: &RingSnapshot) {
        for group in &ring.groups {
            group.doubt();
        }
        self.refresh.notify_one();
    }

    /// Makes discovery poll all groups, unless clients have asked for that lately.
    pub(super) fn refresh_for_client(&self) {
        let Ok(ring) = self.active() else { return };
        let groups = u32::try_from(ring.groups.len()).unwrap_or(u32::MAX);
        let pause = CLIENT_REFRESH_PAUSE_MIN.max(CLIENT_REFRESH_PAUSE_PER_GROUP * groups);

        let mut last = self.client_refresh.lock();
        if last.is_none_or(|last| last.elapsed() >= pause) {
            *last = Some(Instant::now());
            self.doubt(&ring);
        }
    }

    /// Groups that `--shards` names, but that are not part of the ring: their names, and the URLs
    /// of their leaders.
    pub(super) fn unused(&self) -> Vec<(String, String)> {
        self.state.read().unused.clone()
    }

    pub(super) fn set_unused(&self, unused: Vec<(String, String)>) {
        self.state.write().unused = unused;
    }

    pub(super) fn publish(&self, active: Arc<RingSnapshot>) {
        self.change(|state| {
            state.active = Some(active);
            state.needs_operator = false;
        });
    }

    /// Publishes why there is no ring.
    pub(super) fn explain(&self, reason: &str, needs_operator: bool) {
        self.change(|state| {
            reason.clone_into(&mut state.reason);
            state.needs_operator = needs_operator;
        });
    }

    fn change(&self, change: impl FnOnce(&mut RingState)) {
        change(&mut self.state.write());
        self.changed.notify_waiters();
    }

    async fn wait_until(&self, condition: impl Fn(&RingState) -> bool) {
        loop {
            // Created before the check, so that no change is missed.
            let changed = self.changed.notified();
            if condition(&self.state.read()) {
                return;
            }
            changed.await;
        }
    }
}
