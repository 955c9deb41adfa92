//! Requests about blocking commands that wait in the executor; see
//! [`protocol::blocking`](sagedb_protocol::blocking).

use std::pin::pin;
use std::time::Duration;

use sagedb_base::limits::REQUEST_TIMEOUT_DEFAULT;
use sagedb_protocol::blocking::{
    BlockingReply, BlockingRequest, Park, Parked, Poll, Polled, PollerId,
};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use tokio::time::timeout;

use crate::executor::Job;
use crate::raft::replica::Replica;
use crate::raft::replica::proposals::JobAnswer;

/// How long a poll waits. A coordinator takes a leader for slow soon afterwards.
const POLL_TIME: Duration = Duration::from_millis(400);

/// Unparks the commands of a poller if it is dropped: a call ends early with its connection.
struct PollGuard<'a> {
    replica: &'a Replica,
    poller: Option<PollerId>,
}

impl Drop for PollGuard<'_> {
    fn drop(&mut self) {
        let Some(poller) = self.poller else { return };
        self.replica.mailboxes.close(poller);
        let replica = self.replica.clone();
        self.replica.spawn(async move {
            let deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
            replica.ask_executor(Job::Gone(poller), None, deadline).await.ok();
        });
    }
}

impl Replica {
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
                self.written(index, outcome, deadline).await.map(BlockingReply::Cancelled)
            }
            BlockingRequest::Poll(poll) => {
                let mut guard = PollGuard { replica: self, poller: Some(poll.poller) };
                let polled = self.poll(poll, deadline).await;
                guard.poller = None;
                polled.map(BlockingReply::Polled)
            }
        }
    }

    /// Fails unless this replica leads, and has a quorum. Parking and polls need none, but a
    /// coordinator takes their success as evidence that the group is up.
    fn check_leads(&self) -> Result<(), Error> {
        match self.group.leader() {
            Some(leader) if leader.node == self.group.me.node => Ok(()),
            leader => Err(Error::NotLeader { leader }),
        }
    }

    async fn park(&self, park: &Park, deadline: Deadline) -> Result<Parked, Error> {
        let _permit = self.permit()?;
        self.admit()?;
        self.check_leads()?;
        let (mailbox, _) = self.mailboxes.open(park.poller);
        match self.ask_executor(Job::Park(park.clone()), None, deadline).await? {
            JobAnswer::Parked => Ok(Parked::Waiting(mailbox)),
            JobAnswer::Applied(index, outcome, _) => {
                self.written(index, outcome, deadline).await.map(Parked::Done)
            }
            JobAnswer::Rejected | JobAnswer::Provisional(_) => {
                Err(Error::unavailable("the job was not logged"))
            }
        }
    }

    async fn poll(&self, poll: &Poll, deadline: Deadline) -> Result<Polled, Error> {
        // At a deposed leader, the job releases all parked commands.
        if !poll.collects || !self.group.leads() {
            self.ask_executor(Job::Heard(poll.poller), None, deadline).await?;
        }
        self.check_leads()?;
        let (_, has_results) = self.mailboxes.open(poll.poller);
        let collect = || {
            self.mailboxes.collect(poll).ok_or_else(|| Error::unavailable("the poller has left"))
        };
        let mut posted = pin!(has_results.notified());
        posted.as_mut().enable();
        let polled = collect()?;
        if !polled.results.is_empty() {
            return Ok(polled);
        }
        let wanted =
            async { if poll.collects { posted.await } else { std::future::pending().await } };
        timeout(POLL_TIME, wanted).await.ok();
        collect()
    }
}
