//! Requests about blocking commands that wait in the executor; see
//! [`protocol::blocking`](sagedb_protocol::blocking).

use std::pin::pin;
use std::time::Duration;

use sagedb_base::limits::{REQUEST_TIMEOUT_DEFAULT, REQUEST_TIMEOUT_MAX};
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::blocking::{
    BlockingReply, BlockingRequest, Park, Parked, Poll, Polled, PollerId,
};
use sagedb_protocol::command::Outcome;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use tokio::time::{sleep, timeout};

use crate::executor::Job;
use crate::raft::replica::Replica;
use crate::raft::replica::proposals::JobAnswer;

/// How long a poll waits for results. Soon afterwards, a coordinator considers the leader slow.
const POLL_TIME: Duration = Duration::from_millis(400);
/// A leader drops the commands and the results of a node that has been silent for this long.
const GONE_AFTER: Duration = Duration::from_secs(60);
/// The same for a replica that doesn't lead. Its pollers have turned to the leader.
const MOVED_AFTER: Duration = Duration::from_secs(3);

/// Guard for a poll. A broken connection drops the call, and so the guard, which then unparks the
/// poller's commands. A poll that completes disarms the guard by clearing `poller`.
struct PollGuard<'a> {
    replica: &'a Replica,
    poller: Option<PollerId>,
}

impl Drop for PollGuard<'_> {
    fn drop(&mut self) {
        if let Some(poller) = self.poller {
            self.replica.close_mailbox(poller);
        }
    }
}

impl Replica {
    /// Resumes the parked commands of nodes that are ready again, and drops those of nodes that are
    /// gone. Never returns.
    pub(crate) async fn monitor_mailboxes(self) {
        loop {
            // Resume also without a signal: a command may wait for a lock that ends only by its
            // timeout.
            timeout(POLL_TIME, self.mailboxes.resumed.notified()).await.ok();
            if self.mailboxes.are_polled() {
                let deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
                self.ask_executor(Job::Resume, None, deadline).await.ok();
            }

            let silence_max = if self.group.leads() { GONE_AFTER } else { MOVED_AFTER };
            for poller in self.mailboxes.silent_for(silence_max) {
                self.close_mailbox(poller);
            }
        }
    }

    /// Drops the results and the parked commands of a poller. If its node lives, the node parks the
    /// commands again, and gets their results by their write ids.
    fn close_mailbox(&self, poller: PollerId) {
        self.mailboxes.close(poller);
        let replica = self.clone();
        self.spawn(async move {
            let deadline = Deadline::after(REQUEST_TIMEOUT_MAX);
            replica.ask_executor(Job::Gone(poller), None, deadline).await.ok();
        });
    }

    /// Parks a command, cancels one, or polls for results.
    pub(super) async fn serve_blocking(
        &self,
        request: &BlockingRequest,
        deadline: Deadline,
    ) -> Result<BlockingReply, Error> {
        self.check_formed()?;
        match request {
            BlockingRequest::Park(park) => {
                self.park(park, deadline).await.map(BlockingReply::Parked)
            }
            BlockingRequest::Cancel(cancel) => {
                self.admit()?;
                let (index, outcome) = self.submit(Job::Cancel(*cancel), deadline).await?;
                self.wait_for_write_quorum(index, outcome, deadline)
                    .await
                    .map(BlockingReply::Cancelled)
            }
            BlockingRequest::Poll(poll) => {
                let mut guard = PollGuard { replica: self, poller: Some(poll.poller) };
                let polled = self.poll(poll).await;
                guard.poller = None;
                polled.map(BlockingReply::Polled)
            }
        }
    }

    /// Fails unless this replica leads, and has a quorum. Parking and polls need none, but a
    /// coordinator takes their success as evidence that the group is up.
    pub(super) fn check_leads(&self) -> Result<(), Error> {
        match self.group.leader() {
            Some(leader) if leader.node == self.group.me.node => Ok(()),
            leader => Err(Error::NotLeader { leader }),
        }
    }

    /// Passes a blocking command to the executor. The result normally arrives in the node's
    /// mailbox. Two results are returned directly: the remembered result of an earlier attempt, and
    /// nil if there is no memory to park the command.
    async fn park(&self, park: &Park, deadline: Deadline) -> Result<Parked, Error> {
        let _permit = self.permit()?;
        self.admit()?;
        self.check_leads()?;

        let (mailbox, _) = self.mailboxes.hear(park.poller);
        match self.ask_executor(Job::Park(park.clone()), None, deadline).await? {
            JobAnswer::Parked | JobAnswer::Applied(_, Outcome::Done, _) => {
                Ok(Parked::Waiting(mailbox))
            }
            JobAnswer::Applied(index, outcome, _) => {
                self.wait_for_write_quorum(index, outcome, deadline).await.map(Parked::Done)
            }
            JobAnswer::Rejected | JobAnswer::Provisional(_) => {
                Err(Error::unavailable("the job was not logged"))
            }
        }
    }

    /// Returns the results in a node's mailbox. Waits up to [`POLL_TIME`] if there are none.
    async fn poll(&self, poll: &Poll) -> Result<Polled, Error> {
        let (_, has_results) = self.mailboxes.hear(poll.poller);

        // Subscribe before the first check, so that no result is missed.
        let mut posted = pin!(has_results.notified());
        posted.as_mut().enable();
        let polled = self.collect(poll)?;
        if !polled.results.is_empty() {
            return Ok(polled);
        }

        tokio::select! {
            biased;
            () = posted, if poll.collects => {}
            () = self.group.leadership_changed() => {}
            () = sleep(POLL_TIME) => {}
        }
        self.collect(poll)
    }

    /// The next results of a poller. They are committed, so handing them out needs no leadership.
    fn collect(&self, poll: &Poll) -> Result<Polled, Error> {
        let polled = self.mailboxes.collect(poll);
        let polled = polled.ok_or_else(|| Error::unavailable("the poller has left"))?;
        if polled.results.is_empty() || planted::bug(Bug::WithholdResults) {
            self.check_leads()?;
        }
        Ok(polled)
    }
}
