//! Confirms linearizable reads: by the leader's lease, or else by a `ReadIndex` round (Raft thesis
//! §6.4), which all waiting reads share.
//!
//! A round that starts after a read has arrived confirms that read. So one round at a time is
//! enough, and costs one message to each follower, however many reads wait. The result of a round
//! is the index that the state must have applied. Each read waits for that on its own.

use std::pin::pin;
use std::time::Duration;

use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError};
use sagedb_base::limits::REQUESTS_IN_FLIGHT_MAX;
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::command::Action;
use sagedb_rpc::within;
use sagedb_types::clock::TimestampMs;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::Index;
use tokio::sync::{mpsc, oneshot};

use crate::raft::adapter::type_config::TypeConfig;
use crate::raft::replica::Replica;

/// A read logs the time if it meets a key that is due. Any read does so if keys are overdue by this
/// much, as after an outage.
const EXPIRY_LATE_MS: u64 = 1000;

/// A read that waits for a round.
#[derive(Debug)]
pub(crate) struct ReadWaiter {
    deadline: Deadline,
    confirmed: oneshot::Sender<Result<Index, Error>>,
}

/// The queue of reads.
pub(crate) fn queue() -> (mpsc::Sender<ReadWaiter>, mpsc::Receiver<ReadWaiter>) {
    mpsc::channel(REQUESTS_IN_FLIGHT_MAX)
}

/// Runs rounds while reads wait. No round takes longer than `timeout`.
pub(crate) async fn run<F>(
    mut queue: mpsc::Receiver<ReadWaiter>,
    timeout: Duration,
    round: impl Fn(Deadline) -> F,
) where
    F: Future<Output = Result<Index, Error>>,
{
    let mut waiting = Vec::new();
    while queue.recv_many(&mut waiting, REQUESTS_IN_FLIGHT_MAX).await > 0 {
        // The round may take until the latest deadline of the reads that still wait.
        waiting.retain(|waiter| !waiter.confirmed.is_closed());
        let Some(last) = waiting.iter().map(|waiter| waiter.deadline).max() else { continue };
        let confirmed = round(last.at_most(timeout)).await;

        for waiter in waiting.drain(..) {
            // The receiver is gone if the deadline of the read has passed.
            drop(waiter.confirmed.send(confirmed.clone()));
        }
    }
}

/// Waits for the next round and returns its result.
async fn next_round(queue: &mpsc::Sender<ReadWaiter>, deadline: Deadline) -> Result<Index, Error> {
    let stopped = || Error::unavailable("the replica is stopping");
    let result = async {
        let (confirmed, result) = oneshot::channel();
        queue.send(ReadWaiter { deadline, confirmed }).await.map_err(|_| stopped())?;
        result.await.map_err(|_| stopped())?
    };
    within(deadline, pin!(result)).await.map_err(|_| late())?
}

fn late() -> Error {
    Error::unavailable("no quorum confirmed the leader in time")
}

impl Replica {
    /// Waits until the state includes everything that was committed when this was called.
    pub(crate) async fn confirm_read(&self, deadline: Deadline) -> Result<(), Error> {
        if planted::bug(Bug::SkipReadIndex) && self.group.leads() {
            return Ok(());
        }

        let index = match self.lease_index() {
            Some(index) => index,
            None => Box::pin(next_round(&self.reads, deadline)).await?,
        };
        self.wait_applied(index, deadline).await
    }

    /// The entry that a linearizable read must see, if the [lease](crate::raft::shared::lease)
    /// confirms the read without a round.
    pub(crate) fn lease_index(&self) -> Option<Index> {
        // After a stop, another process may open the data directory, and vote.
        if !self.options.lease_reads || self.tasks.is_closed() {
            return None;
        }

        self.state.read(|state| {
            let index = self.group.lease.read_index(state)?;

            // If keys are long overdue, the read needs a round, which expires them first.
            if state.map.expiring_keys() > 0 {
                let late = self.overdue_since();
                if state.clock < late && state.has_overdue(late) {
                    return None;
                }
            }
            Some(index)
        })
    }

    /// The index that the state of a linearizable read must have applied, if this replica leads.
    pub(crate) async fn read_log_index(&self, deadline: Deadline) -> Result<Index, Error> {
        let confirmed = self.group.raft.get_read_log_id(ReadPolicy::ReadIndex);
        let confirmed = tokio::time::timeout_at(deadline.instant().into(), confirmed).await;
        match confirmed.map_err(|_| late())? {
            Ok((id, _)) => self.expire_overdue(id.index(), deadline).await,
            Err(error) => Err(self.read_failed(error)),
        }
    }

    /// No read may see a key that has expired before this time of the group.
    fn overdue_since(&self) -> u64 {
        self.time.now().group_ms().saturating_sub(EXPIRY_LATE_MS)
    }

    /// Proposes an entry with the current time if keys are long overdue, as after a time without a
    /// leader. Returns the index that reads must wait for, which was `index` before.
    async fn expire_overdue(&self, index: Index, deadline: Deadline) -> Result<Index, Error> {
        let late = self.overdue_since();
        if self.state.read(|state| state.clock >= late) {
            return Ok(index);
        }

        // The keys may be in entries that are not applied yet.
        self.wait_applied(index, deadline).await?;
        if !self.state.read(|state| state.has_overdue(late)) {
            return Ok(index);
        }

        self.log_time(late, deadline).await
    }

    /// Makes the log reach a time that has passed, for a read that has met a key that is due. Only
    /// the log decides that a key has expired, because a renewal may be in flight. Returns the
    /// index of an applied entry with at least that time.
    pub(crate) async fn log_time(
        &self,
        time: TimestampMs,
        deadline: Deadline,
    ) -> Result<Index, Error> {
        // Concurrent reads share an entry. Each entry may remove many keys, ahead of all writes.
        let _permit =
            within(deadline, pin!(self.time_entries.acquire())).await.map_err(|_| late())?;
        if self.state.read(|state| state.clock >= time) {
            return Ok(self.state.applied_index().unwrap_or(0));
        }

        match Box::pin(self.propose(Action::Expire, deadline)).await {
            Ok((index, _)) => Ok(index),
            Err(error @ Error::NotLeader { .. }) => Err(error),
            // The read has no answer, whether the entry is committed or not.
            Err(other) => Err(Error::unavailable(other.not_applied().to_string())),
        }
    }

    fn read_failed(
        &self,
        error: RaftError<TypeConfig, LinearizableReadError<TypeConfig>>,
    ) -> Error {
        match error {
            RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)) => {
                self.group.not_leader(&forward)
            }
            RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => {
                Error::unavailable("no quorum of the shard answers")
            }
            RaftError::Fatal(fatal) => {
                Error::unavailable(format!("the replica has stopped: {fatal}"))
            }
        }
    }

    /// Waits until entry `index` is applied here.
    pub(crate) async fn wait_applied(&self, index: Index, deadline: Deadline) -> Result<(), Error> {
        if self.state.next_index() > index {
            return Ok(());
        }

        let waiting = self.group.raft.wait(None);
        let applied = Box::pin(waiting.applied_index_at_least(Some(index), "a read needs it"));
        match within(deadline, applied).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(Error::unavailable(format!(
                "this replica has not applied entry {index} in time"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Mutex;
    use tokio::task::yield_now;

    use super::*;

    fn soon() -> Deadline {
        Deadline::after(Duration::from_secs(10))
    }

    /// Rounds that report their start and end on a signal. Their results are 1, 2, ….
    fn manual_rounds() -> (mpsc::Sender<ReadWaiter>, mpsc::Sender<()>, mpsc::Receiver<()>) {
        let (reads, queue) = queue();
        let (end, ends) = mpsc::channel(8);
        let (started, starts) = mpsc::channel(8);
        let state = Arc::new(Mutex::new((ends, 0)));
        let round = move |_| {
            let state = Arc::clone(&state);
            let started = started.clone();
            async move {
                started.send(()).await.expect("the test runs");
                let mut state = state.lock().await;
                state.0.recv().await.expect("the test runs");
                state.1 += 1;
                Ok(state.1)
            }
        };
        tokio::spawn(run(queue, Duration::from_secs(10), round));
        (reads, end, starts)
    }

    #[tokio::test]
    async fn a_read_that_comes_during_a_round_is_served_by_the_next_one() {
        let (reads, end, mut starts) = manual_rounds();
        let read = || {
            let reads = reads.clone();
            tokio::spawn(async move { next_round(&reads, soon()).await })
        };
        let first: Vec<_> = (0..3).map(|_| read()).collect();
        starts.recv().await.expect("a first round");
        let second: Vec<_> = (0..3).map(|_| read()).collect();
        while reads.capacity() != REQUESTS_IN_FLIGHT_MAX - second.len() {
            yield_now().await;
        }
        end.send(()).await.expect("a round");
        for read in first {
            assert_eq!(read.await.expect("no panic"), Ok(1));
        }
        starts.recv().await.expect("a second round");
        assert!(second.iter().all(|read| !read.is_finished()));
        end.send(()).await.expect("a round");
        for read in second {
            assert_eq!(read.await.expect("no panic"), Ok(2));
        }
    }

    #[tokio::test]
    async fn there_is_no_round_without_a_waiting_read_and_no_wait_without_rounds() {
        let (reads, waiters) = queue();
        let (confirmed, gone) = oneshot::channel();
        drop(gone);
        reads.send(ReadWaiter { deadline: soon(), confirmed }).await.expect("queued");
        let never = |_| async { panic!("a round without reads") };
        let ended = tokio::spawn(run(waiters, Duration::from_secs(10), never));
        yield_now().await;
        drop(reads);
        ended.await.expect("it ends with the queue");

        let (reads, waiters) = queue();
        drop(waiters);
        let stopping = Error::unavailable("the replica is stopping");
        assert_eq!(next_round(&reads, soon()).await, Err(stopping));
    }
}
