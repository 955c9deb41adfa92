//! Answers jobs without effects, such as an empty pop. Like reads, they need no log entry, but only
//! proof that this replica still leads. The executor's task never waits for that proof.

use openraft::async_runtime::watch::{WatchReceiver, WatchSender};
use sagedb_base::limits::REQUEST_TIMEOUT_MAX;
use sagedb_base::planted::{self, Bug};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::{Index, Vote};

use crate::raft::replica::Replica;
use crate::raft::replica::chain::ChainState;
use crate::raft::replica::execution::ExecutionTask;
use crate::raft::replica::execution::waiter::BatchWaiter;
use crate::raft::replica::proposals::JobAnswer;

/// How a job learns that the tip was current when it ran.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Proof {
    /// The leader needs no message.
    Given,
    /// A round must confirm the leader with this vote.
    Round(Vote),
}

impl ExecutionTask {
    /// Answers a job that has only read the tip, which ends with the waiter's entry.
    pub(super) fn answer_as_read(&mut self, waiter: BatchWaiter) {
        let tip = waiter.index;

        // A batch that is about to be proposed gives the proof at no cost.
        let proof = if self.executor.has_batches() { None } else { proof_of(&self.replica, tip) };
        let Some(proof) = proof else {
            let index = self.executor.confirming_batch();
            return self.wait_for_batch(BatchWaiter { index, ..waiter });
        };

        let BatchWaiter { result, sender, .. } = waiter;
        let answer = result.into_answer(tip, None);
        let is_applied = self.chain.borrow_watched().state() == ChainState::Applied
            || planted::bug(Bug::EarlyReply);
        if is_applied && proof == Proof::Given {
            sender.send(Ok(answer)).ok();
            return;
        }

        // If the job has seen batches in flight, its answer holds only if they are applied.
        let mut chain = self.chain.subscribe();
        let applied = async move {
            if is_applied {
                return true;
            }
            let ended = chain.wait_until(|chain| chain.has_applied(tip).is_some()).await;
            ended.is_ok_and(|chain| chain.has_applied(tip) == Some(true))
        };

        let replica = self.replica.clone();
        self.replica.spawn(async move {
            let (is_applied, leads) = tokio::join!(applied, still_leads(&replica, proof));
            let checked = |leads| if leads && is_applied { answer } else { JobAnswer::Rejected };
            sender.send(leads.map(checked)).ok();
        });
    }
}

/// `None` if only a batch can give the proof, as when a read would have to see more than the `tip`.
fn proof_of(replica: &Replica, tip: Index) -> Option<Proof> {
    let (proof, index) = match replica.index_without_round(None) {
        Some(index) => (Proof::Given, index),
        None => replica.unconfirmed_index().map(|(vote, index)| (Proof::Round(vote), index))?,
    };
    (index <= tip).then_some(proof)
}

/// Waits for the proof. Returns `false` if the round may have confirmed a later leadership.
async fn still_leads(replica: &Replica, proof: Proof) -> Result<bool, Error> {
    let Proof::Round(vote) = proof else { return Ok(true) };
    replica.index_of_next_round(Deadline::after(REQUEST_TIMEOUT_MAX)).await?;
    Ok(replica.group.lease.leading_vote() == Some(vote))
}
