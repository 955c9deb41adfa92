//! Executes the steps that [`super::decide`] chooses.

use std::sync::Arc;
use std::time::Duration;

use sagedb_base::logs::Waiting;
use sagedb_types::deadline::Deadline;
use sagedb_types::host;
use sagedb_types::ids::ClusterId;
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::topology::Topology;
use sagedb_types::timeouts::slow_disks::request_timeout;
use tokio::time::Instant;

use crate::coordinator::discovery::claiming::decide::{
    ClaimProposal, ClaimStep, ClaimVerdict, judge_claim, next_claim_step,
};
use crate::coordinator::discovery::claiming::view::{ClaimView, Refused};
use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::reports::Reports;
use crate::coordinator::ring_snapshot::RingSnapshot;
use crate::retry::RequestKind;

/// The pause before a coordinator claims a group again that has refused its claim.
const CLAIM_RETRY_PAUSE: Duration = Duration::from_secs(5);

/// Finds or claims the ring that this coordinator serves.
pub(crate) struct Claimer {
    dispatcher: Arc<Dispatcher>,
    /// When a refused claim may be tried again.
    retry_at: Instant,
    /// Limits the log lines about a missing ring.
    log: Waiting,
}

impl Claimer {
    pub(crate) fn new(dispatcher: Arc<Dispatcher>) -> Self {
        Self { dispatcher, retry_at: Instant::now(), log: Waiting::since(host::now()) }
    }

    /// Takes the next step, and returns it.
    pub(crate) async fn advance(&mut self, view: &mut ClaimView, reports: &Reports) -> ClaimStep {
        if Instant::now() >= self.retry_at {
            view.refused = None;
        }
        view.new_cluster = ClusterId(host::random());

        let step = next_claim_step(view);
        view.suspect = None;

        match &step {
            ClaimStep::Wait(reason) => self.wait(reason, false),
            ClaimStep::Refuse(reason) => self.wait(reason, true),
            ClaimStep::Suspect(cluster) => view.suspect = Some(*cluster),
            ClaimStep::Serve(topology) => self.adopt(topology, view, reports),
            ClaimStep::Propose(cluster, proposals) => {
                let refused = self.propose(*cluster, proposals, reports).await;
                if refused.is_some() {
                    view.refused = refused;
                }
            }
            ClaimStep::Idle => {}
        }
        step
    }

    /// Publishes why there is no ring, and logs it from time to time.
    fn wait(&mut self, reason: &str, needs_operator: bool) {
        if self.log.admit(host::now(), reason) {
            if needs_operator {
                tracing::warn!(reason, "can't serve the ring");
            } else {
                tracing::info!(reason, "waiting for the ring");
            }
        }
        self.dispatcher.ring.explain(reason, needs_operator);
    }

    /// Serves a ring that is active.
    fn adopt(&self, topology: &Topology, view: &mut ClaimView, reports: &Reports) {
        let Topology { cluster, epoch, ref partitioner, .. } = *topology;
        if view.served.is_none()
            && let Some(given) = &view.partitioner
        {
            warn_of_ignored_flags(given, partitioner);
        }

        view.served = Some(topology.clone());
        let previous = self.dispatcher.ring.active().ok();
        let active = RingSnapshot::new(topology.clone(), reports, previous.as_deref());
        for group in &active.groups {
            if let Some(report) = reports.get(&group.id) {
                group.learn(report);
            }
        }

        tracing::info!(%cluster, epoch, partitioner = partitioner.name(), groups = active.groups.len(), "serving the ring");
        self.dispatcher.ring.publish(Arc::new(active));
    }

    /// Sends proposals in order until one has an unexpected outcome. Returns the claim if a group
    /// refused it.
    async fn propose(
        &mut self,
        cluster: ClusterId,
        proposals: &[ClaimProposal],
        reports: &Reports,
    ) -> Option<Refused> {
        for proposal in proposals {
            let active = self.dispatcher.ring.active().ok();
            let known = active.as_ref().and_then(|active| active.group(proposal.group.id));
            let view = match known {
                Some(known) => Arc::clone(known),
                None => Arc::new(GroupView::new(&proposal.group)),
            };
            if let Some(report) = reports.get(&proposal.group.id) {
                view.learn(report);
            }
            // The proposal makes the members' reports stale.
            view.doubt();

            let group = &*view.name;
            let kind = RequestKind::Write;
            let action = || proposal.action.clone();
            let deadline = Deadline::after(request_timeout());
            let outcome = match self.dispatcher.propose(&view, kind, &action, deadline).await {
                Ok((_, outcome)) => outcome,
                Err(error) => {
                    self.wait(&format!("claiming the ring: {error}"), false);
                    return None;
                }
            };

            match judge_claim(proposal, &outcome) {
                ClaimVerdict::Continue => {}
                ClaimVerdict::AskAgain => {
                    tracing::info!(%cluster, group, ?outcome, "the shards have changed; asking again");
                    return None;
                }
                ClaimVerdict::Refused(reason) => {
                    tracing::warn!(%cluster, reason, "a shard refused the claim");
                    self.retry_at = Instant::now() + CLAIM_RETRY_PAUSE;
                    return Some(Refused { cluster, reason });
                }
            }
        }

        tracing::info!(%cluster, changes = proposals.len(), "changed the claims of the shards");
        None
    }
}

/// Warns of flags that differ from the existing ring. They apply only to a new ring.
fn warn_of_ignored_flags(given: &Partitioner, existing: &Partitioner) {
    if let Some(given) = given.vnodes()
        && existing.vnodes() != Some(given)
    {
        let tokens = match existing.vnodes() {
            Some(vnodes) => format!("{vnodes} virtual nodes per shard"),
            None => "slots".to_owned(),
        };
        tracing::warn!(
            "--vnodes {given} is ignored: the ring exists with {tokens}, which can't change; remove \
             the flag, or restore a backup into a new cluster"
        );
    }

    for rule in given.rules().unwrap_or_default() {
        if !existing.rules().unwrap_or_default().contains(rule) {
            tracing::warn!(
                "--colocate {rule} is ignored: the ring exists; use `sage ring colocate`"
            );
        }
    }
}
