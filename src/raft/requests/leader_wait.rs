//! Queues requests that arrive while the group has no leader. A failover takes less time than
//! another round trip from the coordinator.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;

use crate::raft::replica::Replica;

/// How long a replica queues a request while its group has no leader. Shorter than
/// [`READ_ATTEMPT_MIN`](sagedb_base::limits::READ_ATTEMPT_MIN).
const LEADER_WAIT: Duration = Duration::from_millis(60);
/// That wait ends this long before the request's deadline, so that the error arrives in time.
const LEADER_WAIT_MARGIN: Duration = Duration::from_millis(40);
/// The longest interval at which a waiting request checks for a leader.
const LEADER_RECHECK: Duration = Duration::from_millis(4);

impl Replica {
    /// Runs `call`. If the call fails because the group has no leader, waits for a leader and
    /// retries. Waits at most [`LEADER_WAIT`], and returns before the deadline, so that the caller
    /// still learns that nothing was done.
    pub(crate) async fn with_leader<T, F>(
        &self,
        deadline: Deadline,
        call: impl Fn() -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let mut timeout = None;
        loop {
            let result = call().await;
            if !matches!(result, Err(Error::NotLeader { leader: None })) {
                return result;
            }

            // The wait counts from the first failure.
            let timeout = *timeout.get_or_insert_with(|| {
                deadline.fixed().earlier_by(LEADER_WAIT_MARGIN).at_most(LEADER_WAIT)
            });
            if timeout.has_passed() {
                return result;
            }

            let known = Box::pin(self.leader_known());
            let waited = tokio::time::timeout_at(timeout.instant().into(), known);
            if waited.await.is_err() {
                return result;
            }
        }
    }

    /// Waits until there is a leader. Takes at least [`LEADER_RECHECK`], so that callers can retry
    /// in a loop.
    async fn leader_known(&self) {
        let mut server = self.group.changes.clone();
        let mut data = self.group.raft.data_metrics();
        loop {
            // Mark the current values as seen, so that only later changes end the wait below.
            drop(server.borrow_and_update());
            drop(data.borrow_and_update());
            tokio::time::sleep(LEADER_RECHECK).await;
            if self.group.leader().is_some() {
                return;
            }

            let changed = tokio::select! {
                biased;
                changed = server.changed() => changed.is_ok(),
                changed = data.changed() => changed.is_ok(),
            };
            if !changed {
                // Raft has stopped. The caller's timeout ends the wait.
                std::future::pending::<()>().await;
            }
        }
    }
}
