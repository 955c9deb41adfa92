//! Executes the steps that [`super::decide`] chooses.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use sagedb_base::limits::ASK_TIMEOUT;
use sagedb_base::runtime;
use sagedb_base::small::SmallMap;
use sagedb_protocol::command::Action;
use sagedb_protocol::moves::{Incoming, Ranges};
use sagedb_types::deadline::Deadline;
use sagedb_types::ids::GroupId;
use sagedb_types::timeouts::distance;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::coordinator::discovery::rebalancing::decide::{
    Move, RebalanceStep, RebalanceView, next_rebalance_steps,
};
use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::operations::transfer::{MoveResult, transfer_keys};
use crate::coordinator::reports::Reports;
use crate::coordinator::ring_snapshot::RingSnapshot;
use crate::retry::RequestKind;

/// The steps that this coordinator is taking, and the progress of all copies.
pub(crate) struct Rebalancing {
    dispatcher: Arc<Dispatcher>,
    /// The moves that this coordinator executes, by target.
    moves: SmallMap<GroupId, (Move, AbortOnDropHandle<()>)>,
    /// Its other proposals, by group.
    proposals: SmallMap<GroupId, AbortOnDropHandle<()>>,
    copies: Copies,
}

impl Rebalancing {
    pub(crate) fn new(dispatcher: Arc<Dispatcher>) -> Self {
        Self {
            dispatcher,
            moves: SmallMap::new(),
            proposals: SmallMap::new(),
            copies: Copies::default(),
        }
    }

    /// Starts all steps that are possible now, after the members at `asked` were polled.
    pub(crate) fn advance(
        &mut self,
        active: &RingSnapshot,
        reports: &Reports,
        asked: &BTreeSet<String>,
    ) {
        let RingSnapshot { topology, planned, .. } = active;

        // If a move is no longer planned, its copy stalls, and is abandoned soon.
        self.moves.retain(|_, (transfer, task)| {
            !task.is_finished() && transfer.is_planned(topology, planned)
        });
        self.proposals.retain(|_, task| !task.is_finished());

        // Find the copies of other coordinators that make no progress. If such a coordinator only
        // waits for a slow link or disk, it renews its move, and the target refuses to abandon it.
        let mut idle_copies = self.copies.idle(reports, asked);
        idle_copies.retain(|target, _| !self.moves.contains_key(target));
        for (id, report) in reports {
            // Poll again soon, to notice the progress of a copy, and the end of a deletion.
            if report.moves.is_hiding()
                && let Some(group) = active.group(*id)
            {
                group.doubt();
            }
        }

        let view_of = |id| match active.group(id) {
            Some(group) => Some(Arc::clone(group)),
            // The group has left the ring.
            None => reports.get(&id).map(|report| GroupView::of(id, report)),
        };

        // This coordinator runs at most one proposal per group, and one move per target.
        for step in next_rebalance_steps(&RebalanceView { topology, planned, reports, idle_copies })
        {
            let dispatcher = Arc::clone(&self.dispatcher);
            match step {
                RebalanceStep::Propose(id, action) => {
                    if let Some(group) = view_of(id)
                        && !self.proposals.contains_key(&id)
                    {
                        let proposing = runtime::spawn(propose(dispatcher, group, action));
                        self.proposals.insert(id, AbortOnDropHandle::new(proposing));
                    }
                }
                RebalanceStep::Move(transfer) => {
                    if let Some(source) = view_of(transfer.source)
                        && let Some(target) = view_of(transfer.target)
                        && !self.moves.contains_key(&transfer.target)
                    {
                        let moving = execute(dispatcher, source, target, transfer.ranges.clone());
                        let task = AbortOnDropHandle::new(runtime::spawn(moving));
                        self.moves.insert(transfer.target, (transfer, task));
                    }
                }
            }
        }
    }
}

/// The copies of all coordinators, by target, and when each made progress.
#[derive(Default)]
struct Copies(SmallMap<GroupId, (Incoming, Instant)>);

impl Copies {
    /// Updates the progress of all copies, and returns how long each has been idle. Only targets
    /// that were just polled are included, because an older report can't show progress.
    fn idle(&mut self, reports: &Reports, asked: &BTreeSet<String>) -> SmallMap<GroupId, Duration> {
        let progress = reports.iter().filter_map(|(target, report)| {
            let copy = report.moves.incoming.clone()?;
            let since = match self.0.get(target) {
                Some((known, since)) if *known == copy => *since,
                _ => Instant::now(),
            };
            Some((*target, (copy, since)))
        });
        self.0 = progress.collect();

        let polled =
            self.0.iter().filter(|(target, _)| asked.contains(&reports[*target].member.url));
        polled.map(|(target, (_, since))| (*target, since.elapsed())).collect()
    }
}

/// Proposes one step. If it fails, the next round decides again.
async fn propose(dispatcher: Arc<Dispatcher>, group: Arc<GroupView>, action: Action) {
    let kind = RequestKind::Write;
    let deadline = Deadline::after(distance::timeout(ASK_TIMEOUT));
    let outcome = dispatcher.propose(&group, kind, &|| action.clone(), deadline).await;
    tracing::debug!(group = %group.name, ?action, ?outcome, "proposed a change of the ring");
    group.doubt();
    dispatcher.ring.refresh.notify_one();
}

/// Executes a move, then makes discovery poll its groups again.
async fn execute(
    dispatcher: Arc<Dispatcher>,
    source: Arc<GroupView>,
    target: Arc<GroupView>,
    ranges: Ranges,
) {
    let started = Instant::now();
    let result = transfer_keys(&dispatcher, &source, &target, ranges).await;

    let from = &*source.name;
    let to = &*target.name;
    let took = started.elapsed();
    match result {
        Ok(MoveResult { keys, pause }) => {
            tracing::info!(from, to, keys, ?took, ?pause, "moved a part of the ring");
        }
        // Another coordinator may have been faster.
        Err(error) => tracing::debug!(from, to, %error, ?took, "abandoned a move"),
    }

    source.doubt();
    target.doubt();
    dispatcher.ring.refresh.notify_one();
}

#[cfg(test)]
mod tests {
    use sagedb_protocol::peer::Identity;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_new_report_shows_that_a_copy_is_idle() {
        let target = GroupId(2);
        let mut report = Identity::default();
        report.member.url = "http://target".into();
        report.moves.incoming = Some(Incoming {
            source: GroupId(1),
            started: 50,
            ranges: Ranges::default(),
            parts: 2,
            keys: 7,
            ahead_ms: 0,
        });
        let asked = BTreeSet::from([report.member.url.clone()]);
        let reports = Reports::from([(target, report)]);
        let mut copies = Copies::default();
        assert_eq!(copies.idle(&reports, &asked)[&target], Duration::ZERO);
        let pause = Duration::from_secs(10);
        tokio::time::advance(pause).await;
        assert_eq!(copies.idle(&reports, &BTreeSet::new()), SmallMap::new());
        assert_eq!(copies.idle(&reports, &asked)[&target], pause);
    }
}
