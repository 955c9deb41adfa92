//! The second phase of two-phase commit: the participants learn the decision.
//!
//! If this coordinator dies on the way, or can't reach a group, discovery repeats these steps: see
//! `coordinator::discovery::old_txns`.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use keyspace::effect::{LogPosition, Predecessors};
use sagedb_base::planted::{self, Bug};
use sagedb_base::runtime::next_tick;
use sagedb_protocol::command::{Action, Outcome};
use sagedb_protocol::cross_shard::{Decided, Decision, TxnId, TxnStep};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::Index;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::retry::RequestKind;

/// The timeout of each step. Discovery retries a step that fails.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// The `Forget`s of this interval are sent together, and share an entry. No client waits for them,
/// only a group that leaves the ring.
const FORGET_INTERVAL: Duration = Duration::from_millis(50);

/// Ends a transaction in all participants. `committed_by` is an entry of the deciding group as of
/// which the transaction has committed; without it, that group is asked for the decision. If a
/// group does not respond, discovery tries again.
pub(crate) async fn end_txn(
    dispatcher: &Dispatcher,
    deciding: &GroupView,
    txn: TxnId,
    prepared: Vec<Arc<GroupView>>,
    committed_by: Option<Index>,
) {
    if let Some(index) = committed_by {
        return commit(dispatcher, deciding, txn, index, &prepared).await;
    }

    // `Resolve` returns the decision. If there is none, it aborts the transaction by consuming its
    // write id, so a late `Decide` is rejected.
    let resolve = TxnStep::Resolve { write: txn.write };
    match propose(dispatcher, deciding, Action::EndTxn(resolve)).await {
        Ok((index, Outcome::Decided(Decided { groups, .. }))) => {
            let Ok(active) = dispatcher.ring.active() else { return };
            let groups: Option<Vec<_>> =
                groups.iter().map(|id| active.group(*id).cloned()).collect();
            match groups {
                Some(groups) => commit(dispatcher, deciding, txn, index, &groups).await,
                // Discovery finds out whether a group has left the ring.
                None => _ = finish(dispatcher, txn, index, &prepared).await,
            }
        }
        Ok((_, Outcome::Done)) => abort(dispatcher, txn, &prepared).await,
        // The decision is still unknown, so the participants must keep their locks.
        _ => {}
    }
}

/// Makes all prepared participants apply their effects, and the deciding group forget the decision.
async fn commit(
    dispatcher: &Dispatcher,
    deciding: &GroupView,
    txn: TxnId,
    committed_by: Index,
    prepared: &[Arc<GroupView>],
) {
    let forget = async |finished| {
        let action = Action::EndTxnAfter(TxnStep::Forget { write: txn.write }, finished);
        propose(dispatcher, deciding, action).await.ok();
    };
    if planted::bug(Bug::ForgetEarly) {
        forget(Predecessors::default()).await;
    }

    // The decision must stay until all have finished. Without it, `Resolve` would abort the rest.
    if let Some(finished) = finish(dispatcher, txn, committed_by, prepared).await {
        next_tick(FORGET_INTERVAL).await;
        forget(finished).await;
    }
}

/// Sends a commit to groups that have prepared. Returns their entries, if all have it.
async fn finish(
    dispatcher: &Dispatcher,
    txn: TxnId,
    committed_by: Index,
    prepared: &[Arc<GroupView>],
) -> Option<Predecessors> {
    let step = TxnStep::Finish { txn, decision: Decision::Commit };
    let finished = prepared.iter().map(async |group| {
        let action = Action::EndTxnAfter(step, Predecessors::one(txn.decides.0, committed_by));
        let (index, _) = propose(dispatcher, group, action).await.ok()?;
        Some(LogPosition { group: group.id.0, index })
    });
    join_all(finished).await.into_iter().collect::<Option<_>>().map(Predecessors)
}

/// Tells groups to discard a transaction that can't commit any more.
pub(crate) async fn abort(dispatcher: &Dispatcher, txn: TxnId, groups: &[Arc<GroupView>]) {
    let step = TxnStep::Finish { txn, decision: Decision::Abort };
    join_all(groups.iter().map(|group| propose(dispatcher, group, Action::EndTxn(step)))).await;
}

async fn propose(
    dispatcher: &Dispatcher,
    group: &GroupView,
    action: Action,
) -> Result<(Index, Outcome), Error> {
    let kind = RequestKind::IdempotentWrite;
    let deadline = Deadline::sliding(END_TIMEOUT);
    dispatcher.propose(group, kind, &|| action.clone(), deadline).await
}
