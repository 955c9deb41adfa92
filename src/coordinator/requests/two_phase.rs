//! The second phase of two-phase commit: the participants learn the decision.
//!
//! If this coordinator dies on the way, or can't reach a group, discovery repeats these steps: see
//! `coordinator::discovery::old_txns`.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep_until;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::peers::Peers;
use crate::planted::{self, Bug};
use crate::protocol::command::{Action, Outcome};
use crate::protocol::cross_shard::{Decided, Decision, TxnId, TxnStep};
use crate::retry::RequestKind;
use crate::types::deadline::Deadline;
use crate::types::error::Error;
use crate::types::ids::Index;

/// The timeout of each step. Discovery retries a step that fails.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// The `Forget`s of this interval are sent together, and share an entry. No client waits for them,
/// only a group that leaves the ring.
const FORGET_INTERVAL: Duration = Duration::from_millis(50);

/// Ends a transaction: asks for the decision unless it is known to be a commit, and has all
/// participants finish.
/// If a group does not respond, discovery tries again.
pub(crate) async fn end_txn<P: Peers>(
    dispatcher: &Dispatcher<P>,
    deciding: &GroupView,
    txn: TxnId,
    prepared: Vec<Arc<GroupView>>,
    is_committed: bool,
) {
    if is_committed {
        return commit(dispatcher, deciding, txn, &prepared).await;
    }
    match propose(dispatcher, deciding, TxnStep::Resolve { write: txn.write }).await {
        Ok((_, Outcome::Decided(Decided { groups, .. }))) => {
            let Ok(active) = dispatcher.ring.active() else { return };
            let groups: Option<Vec<_>> =
                groups.iter().map(|id| active.group(*id).cloned()).collect();
            match groups {
                Some(groups) => commit(dispatcher, deciding, txn, &groups).await,
                // Discovery finds out whether a group has left the ring.
                None => _ = finish(dispatcher, txn, &prepared, Decision::Commit).await,
            }
        }
        Ok((_, Outcome::Done)) => _ = finish(dispatcher, txn, &prepared, Decision::Abort).await,
        _ => {}
    }
}

/// Makes all prepared participants apply their effects, and the deciding group forget the decision.
async fn commit<P: Peers>(
    dispatcher: &Dispatcher<P>,
    deciding: &GroupView,
    txn: TxnId,
    prepared: &[Arc<GroupView>],
) {
    let forget = async || {
        propose(dispatcher, deciding, TxnStep::Forget { write: txn.write }).await.ok();
    };
    if planted::bug(Bug::ForgetEarly) {
        forget().await;
    }
    if finish(dispatcher, txn, prepared, Decision::Commit).await {
        sleep_until(dispatcher.next_tick(FORGET_INTERVAL)).await;
        forget().await;
    }
}

/// Sends the decision to groups that have prepared. Returns whether all have it.
pub(crate) async fn finish<P: Peers>(
    dispatcher: &Dispatcher<P>,
    txn: TxnId,
    prepared: &[Arc<GroupView>],
    decision: Decision,
) -> bool {
    let step = TxnStep::Finish { txn, decision };
    let finished = prepared.iter().map(|group| propose(dispatcher, group, step));
    join_all(finished).await.iter().all(Result::is_ok)
}

async fn propose<P: Peers>(
    dispatcher: &Dispatcher<P>,
    group: &GroupView,
    step: TxnStep,
) -> Result<(Index, Outcome), Error> {
    let (kind, deadline) = (RequestKind::IdempotentWrite, Deadline::after(END_TIMEOUT));
    dispatcher.propose(group, kind, &|| Action::EndTxn(step), deadline).await
}
