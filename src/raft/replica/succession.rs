//! Whether a replica is fit to take over leadership, and the successor of a leader that must go.
//!
//! Each replica judges its own health ([`Replica::is_fit_to_lead`]), and reports the result in its
//! status. So all nodes and `sage member lead` see the same. See `docs/decisions/placement.md`.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use sagedb_base::limits::SLOW_SYNC;
use sagedb_types::http::{PlacementStatus, ReplicaStatus, is_in_zones};
use sagedb_types::ids::{Index, Term};
use tokio::time::Instant;

use crate::raft::replica::Replica;

/// How long a replica must have been healthy before it is fit to lead.
const PROBATION: Duration = Duration::from_secs(10);
/// The interval at which a replica samples its health.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// A disk is bad after its syncs have been slow for this long without a break.
pub(crate) const SLOW_DISK_TIMEOUT: Duration = Duration::from_secs(2);
/// A member that lags by at most this many entries is up to date. Under load, each lags by a few.
pub(crate) const LAG_MAX: Index = 1000;

/// The recent health of a replica.
pub(crate) struct Health {
    /// Whether the replica was opened without data, and so has not been restarted.
    is_new: bool,
    /// The term in which it saw its group founded. That may take more than one election.
    first_term: OnceLock<Term>,
    /// Whether its process is about to stop.
    is_retiring: AtomicBool,
    /// `None` if the last sample was not healthy.
    streak: Mutex<Option<Streak>>,
}

/// Consecutive healthy samples.
#[derive(Clone, Copy)]
struct Streak {
    first: Instant,
    last: Instant,
}

impl Health {
    pub(crate) fn new(is_new: bool) -> Self {
        Self {
            is_new,
            first_term: OnceLock::new(),
            is_retiring: false.into(),
            streak: Mutex::default(),
        }
    }

    /// Records that the process is about to stop. The replica is never healthy again.
    pub(crate) fn retire(&self) {
        self.is_retiring.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_retiring(&self) -> bool {
        self.is_retiring.load(Ordering::Relaxed)
    }
}

impl Replica {
    /// Whether this replica is fit as a successor: it has been healthy for [`PROBATION`]. In a new
    /// group it need not wait, so that a new cluster spreads its leaders before clients arrive.
    ///
    /// Each call is a sample of its health. One is needed in each [`SAMPLE_INTERVAL`].
    pub(crate) fn is_fit_to_lead(&self) -> bool {
        let probation = if self.is_in_new_group() { Duration::ZERO } else { PROBATION };
        self.sample_health().is_some_and(|healthy_for| healthy_for >= probation)
            && self.storage.wal.hangs_for().is_none()
    }

    /// Whether the group still has its first members and its first leader, and this replica has run
    /// since the group was founded.
    pub(crate) fn is_in_new_group(&self) -> bool {
        // The first membership is logged before any election.
        let has_first_members = self.state.read(|state| {
            state.group.is_some() && state.membership.id.is_some_and(|id| id.term == 0)
        });
        let term = self.group.term();
        self.health.is_new
            && has_first_members
            && term == *self.health.first_term.get_or_init(|| term)
    }

    /// Takes a sample, and returns for how long the replica has been healthy; `None` if it is not.
    fn sample_health(&self) -> Option<Duration> {
        let timeout = self.group.timing.election_timeout_max;
        let is_in_contact = if self.group.leads() {
            self.group.leader().is_some()
        } else {
            self.group.follower_staleness.age().is_some_and(|age| age <= timeout)
        };
        let is_healthy = is_in_contact
            && !self.health.is_retiring()
            && !self.group.stalls.has_penalty()
            && !self.storage.reserve.is_full()
            && self.storage.wal.sync_time() < SLOW_SYNC
            && self.incomplete().is_none();
        let mut streak = self.health.streak.lock();
        let now = Instant::now();
        // After a gap between two samples, the process was paused.
        let unbroken = streak.filter(|streak| now - streak.last <= SAMPLE_INTERVAL + timeout);
        let first = unbroken.map_or(now, |streak| streak.first);
        *streak = is_healthy.then_some(Streak { first, last: now });
        is_healthy.then(|| now - first)
    }

    /// What decides whether this replica should lead.
    pub(crate) fn placement_status(&self) -> PlacementStatus {
        let home = self.state.read(|state| Some(state.claim.as_ref()?.topology.home));
        PlacementStatus {
            fit: self.is_fit_to_lead(),
            leader_zones: self.leader_zones(),
            node_leads: self.siblings.leads(),
            home: home.is_some() && home == self.group.id(),
        }
    }

    /// If this replica leads, transfers leadership to the best other voter.
    pub(crate) async fn transfer_leadership(&self) {
        if self.group.leads() {
            self.transfer_leadership_to_one_of(&self.group.poll_voters().await).await;
        }
    }

    /// Transfers leadership to the best other voter, even if none is fit. `answers` are the
    /// statuses of those that have responded.
    pub(crate) async fn transfer_leadership_to_one_of(&self, answers: &[ReplicaStatus]) {
        let responding = self.group.responding();
        let voters = self.group.voters();
        let zones = self.leader_zones();
        let successor = {
            let metrics = self.group.raft.data_metrics();
            let metrics = metrics.borrow_watched();
            let last = metrics.last_log.map_or(0, |id| id.index);
            let others = metrics.replication.iter().flatten();
            let others =
                others.filter(|(node, _)| **node != self.group.me.node && voters.contains(node));
            let best = others.max_by_key(|(node, matched)| {
                let status = answers.iter().find(|status| status.node == **node);
                let has_space = status.is_some_and(|status| !status.disk_full);
                let is_up_to_date = matched.is_some_and(|id| id.index + LAG_MAX >= last);
                let placement = status.and_then(|status| status.placement.as_ref());
                let is_fit = placement.is_some_and(|placement| placement.fit);
                let is_preferred =
                    is_in_zones(status.and_then(|status| status.zone.as_deref()), &zones);
                let responds = responding.contains(node);
                let report = self.group.peers.health(**node).and_then(Result::ok);
                let replicates = report.is_none_or(|report| !report.pong.stalled);
                (has_space, responds, replicates, is_up_to_date, is_fit, is_preferred, **matched)
            });
            best.map(|(node, _)| *node)
        };
        if let Some(successor) = successor {
            self.group.transfer_leadership_to(successor).await;
        }
    }
}
