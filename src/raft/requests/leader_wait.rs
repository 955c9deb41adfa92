//! Queues requests that arrive while the group has no leader. A failover takes less time than
//! another round trip from the coordinator.
//!
//! After a failover, a client's write still returns to its node, because the client may have timed
//! out meanwhile. Only that node can [find out](sagedb_base::presence).

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use sagedb_protocol::peer::Request;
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
    pub(crate) fn with_leader<T, F>(
        &self,
        deadline: Deadline,
        call: impl Fn() -> F,
    ) -> impl Future<Output = Result<T, Error>>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.with_leader_for(None, deadline, call)
    }

    /// As [`Replica::with_leader`], but retries a request that commits a client's write only during
    /// a handover. Otherwise, the wait ends with [`Error::Failover`].
    pub(crate) async fn with_leader_for<T, F>(
        &self,
        request: Option<&Request>,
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
            let must_return = request.is_some_and(Request::commits_write)
                && !self.group.leadership.is_in_handover(self.group.term());

            let known = Box::pin(self.leader_known());
            let waited = tokio::time::timeout_at(timeout.instant().into(), known);
            let has_leader = !timeout.has_passed() && waited.await.is_ok();
            if must_return {
                return Err(Error::Failover { leader: self.group.leader().filter(|_| has_leader) });
            }
            if !has_leader {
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
