//! Executes the steps that [`super::decide`] chooses.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use sagedb_base::limits::ASK_TIMEOUT;
use sagedb_protocol::command::Action;
use sagedb_protocol::moves::{Incoming, Ranges};
use sagedb_rpc::distance;
use sagedb_types::deadline::Deadline;
use sagedb_types::ids::GroupId;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use crate::coordinator::discovery::rebalancing::decide::{
    GrowthView, Move, RebalanceStep, next_rebalance_steps,
};
use crate::coordinator::discovery::rebalancing::transfer::{MoveResult, transfer_keys};
use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::peers::Peers;
use crate::coordinator::reports::Reports;
use crate::coordinator::ring_snapshot::RingSnapshot;
use crate::retry::RequestKind;

/// The steps that this coordinator is taking, and the progress of all copies.
pub(crate) struct Rebalancing<P> {
    dispatcher: Arc<Dispatcher<P>>,
    /// The moves that this coordinator executes, by target.
    moves: BTreeMap<GroupId, (Move, AbortOnDropHandle<()>)>,
    /// Its other proposals, by group.
    proposals: BTreeMap<GroupId, AbortOnDropHandle<()>>,
    /// The copies of all coordinators, by target, and when each made progress.
    copies: BTreeMap<GroupId, (Incoming, Instant)>,
}

impl<P: Peers> Rebalancing<P> {
    pub(crate) fn new(dispatcher: Arc<Dispatcher<P>>) -> Self {
        let (moves, proposals, copies) = Default::default();
        Self { dispatcher, moves, proposals, copies }
    }

    /// Starts all steps that are possible now.
    pub(crate) fn advance(&mut self, active: &RingSnapshot, reports: &Reports) {
        let RingSnapshot { topology, planned, .. } = active;
        // If a move is no longer planned, its copy stalls, and is abandoned soon.
        self.moves.retain(|_, (transfer, task)| {
            !task.is_finished() && transfer.is_planned(topology, planned)
        });
        self.proposals.retain(|_, task| !task.is_finished());
        let idle_copies = self.idle_copies(reports);
        for target in self.copies.keys() {
            // Poll again soon, to notice progress.
            active.group(*target).into_iter().for_each(|group| group.doubt());
        }
        let view_of = |id| match active.group(id) {
            Some(group) => Some(Arc::clone(group)),
            // The group has left the ring.
            None => reports.get(&id).map(|report| GroupView::of(id, report)),
        };
        for step in next_rebalance_steps(&GrowthView { topology, planned, reports, idle_copies }) {
            let dispatcher = Arc::clone(&self.dispatcher);
            match step {
                RebalanceStep::Propose(id, action) => {
                    if let (Some(group), Entry::Vacant(task)) =
                        (view_of(id), self.proposals.entry(id))
                    {
                        let proposing = tokio::spawn(propose(dispatcher, group, action));
                        task.insert(AbortOnDropHandle::new(proposing));
                    }
                }
                RebalanceStep::Move(transfer) => {
                    if let (Some(source), Some(target), Entry::Vacant(task)) = (
                        view_of(transfer.source),
                        view_of(transfer.target),
                        self.moves.entry(transfer.target),
                    ) {
                        let moving = execute(dispatcher, source, target, transfer.ranges.clone());
                        task.insert((transfer, AbortOnDropHandle::new(tokio::spawn(moving))));
                    }
                }
            }
        }
    }

    /// Updates the progress of all copies. Returns how long those of other coordinators have been
    /// idle.
    fn idle_copies(&mut self, reports: &Reports) -> BTreeMap<GroupId, Duration> {
        let progress = reports.iter().filter_map(|(target, report)| {
            let copy = report.moves.incoming.clone()?;
            let known = self.copies.get(target).filter(|(known, _)| *known == copy);
            let since = known.map_or_else(Instant::now, |(_, since)| *since);
            Some((*target, (copy, since)))
        });
        self.copies = progress.collect();
        let others = self.copies.iter().filter(|(target, _)| !self.moves.contains_key(target));
        others.map(|(target, (_, since))| (*target, since.elapsed())).collect()
    }
}

/// Proposes one step. If it fails, the next round decides again.
async fn propose<P: Peers>(dispatcher: Arc<Dispatcher<P>>, group: Arc<GroupView>, action: Action) {
    let kind = RequestKind::Write;
    let deadline = Deadline::after(distance::timeout(ASK_TIMEOUT));
    let outcome = dispatcher.propose(&group, kind, &|| action.clone(), deadline).await;
    tracing::debug!(group = %group.name, ?action, ?outcome, "proposed a change of the ring");
    group.doubt();
    dispatcher.ring.refresh.notify_one();
}

/// Executes a move, then makes discovery poll its groups again.
async fn execute<P: Peers>(
    dispatcher: Arc<Dispatcher<P>>,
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
