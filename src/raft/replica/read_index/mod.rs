//! Finds the entry that a linearizable read must see, and waits for it.
//!
//! The leader must show that it still leads ([the rules](crate::raft::shared::lease)). It uses the
//! first of these that works:
//!
//! 1. No message: it is the only voter, makes a quorum with the voter that has forwarded the read,
//!    or has a lease and `--lease-reads`.
//! 2. A [round](rounds) in which it asks the voters for their votes.
//! 3. Raft's `ReadIndex` (thesis §6.4), in the same round. That also works during a change of the
//!    leader or the members, and before the upgrade to version 7 is finalized.

pub(crate) mod nearest;
pub(crate) mod rounds;

use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError};
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::command::Action;
use sagedb_protocol::peer::{Confirmation, Request, Response};
use sagedb_protocol::versions::CONFIRMATIONS;
use sagedb_rpc::within;
use sagedb_types::clock::TimestampMs;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::{Index, Vote};
use sagedb_types::ring::topology::Member;
use sagedb_types::timeouts::distance;
use tokio::time::sleep;

use crate::raft::adapter::type_config::TypeConfig;
use crate::raft::replica::Replica;
use crate::raft::replica::read_index::rounds::{late, next_round};
use crate::store::state::State;

/// A read logs the time if it meets a key that is due. Any read does so if keys are overdue by this
/// much, as after an outage.
const EXPIRY_LATE_MS: u64 = 1000;
/// How long a round waits for the votes of nearby members. Then it asks Raft, which finds out
/// whether another replica leads.
const VOTES_TIMEOUT: Duration = Duration::from_millis(50);

impl Replica {
    /// Waits until the state includes everything that was committed when this was called.
    pub(crate) fn confirm_read(
        &self,
        deadline: Deadline,
    ) -> impl Future<Output = Result<(), Error>> {
        self.confirm_vouched_read(None, deadline)
    }

    /// The same as of the time at which the `witness`, if there is one, has read its vote.
    pub(crate) async fn confirm_vouched_read(
        &self,
        witness: Option<Confirmation>,
        deadline: Deadline,
    ) -> Result<(), Error> {
        if planted::bug(Bug::SkipReadIndex) && self.group.leads() {
            return Ok(());
        }

        let index = match self.index_without_round(witness) {
            Some(index) => index,
            None => Box::pin(self.index_of_next_round(deadline)).await?,
        };
        self.wait_applied(index, deadline).await
    }

    /// The entry that a linearizable read must see, if the leader needs no round for it.
    pub(crate) fn index_without_round(&self, witness: Option<Confirmation>) -> Option<Index> {
        let lease = &self.group.lease;
        self.if_readable(|state| {
            let leased = if self.uses_lease() { lease.read_index(state) } else { None };
            leased.or_else(|| lease.confirmed_index(state, witness.as_slice()))
        })
    }

    /// The same by the lease, also without `--lease-reads`. That is enough for a stale read.
    pub(crate) fn lease_index(&self) -> Option<Index> {
        self.if_readable(|state| self.group.lease.read_index(state))
    }

    /// The leader's vote, and the entry that a read must see if a round confirms that vote.
    pub(crate) fn unconfirmed_index(&self) -> Option<(Vote, Index)> {
        self.if_readable(|state| self.group.lease.unconfirmed_index(state))
    }

    /// Waits for a round that starts after this call, and returns the entry that a read must see.
    pub(crate) async fn index_of_next_round(&self, deadline: Deadline) -> Result<Index, Error> {
        next_round(&self.reads, deadline).await
    }

    /// Whether linearizable reads rely on the lease.
    pub(crate) fn uses_lease(&self) -> bool {
        self.options.lease_reads || planted::bug(Bug::TrustClock)
    }

    /// The result of `find`, unless no read may bypass Raft now.
    fn if_readable<T>(&self, find: impl FnOnce(&State) -> Option<T>) -> Option<T> {
        // After a stop, another process may open the data directory, and vote.
        if self.tasks.is_closed() {
            return None;
        }

        self.state.read(|state| {
            let found = find(state)?;

            // If keys are long overdue, the read needs `ReadIndex`, which expires them first.
            if state.map.expiring_keys() > 0 {
                let late = self.overdue_since();
                if state.clock < late && state.has_overdue(late) {
                    return None;
                }
            }
            Some(found)
        })
    }

    /// This member's vote, with which its leader can confirm the reads that have arrived by now.
    pub(crate) fn confirming_vote(&self) -> Option<Vote> {
        let vote = self.group.lease.vote()?;
        let follows = !self.tasks.is_closed() && self.group.rollbacks.contradicted().is_none();
        follows.then_some(vote)
    }

    /// The same, for a read that this member's node forwards to the leader.
    pub(crate) fn vouch(&self) -> Option<Confirmation> {
        // A copy of another member's data hears nothing from the leader, and its original may vote.
        if self.state.read(|state| state.level) < CONFIRMATIONS || !self.follows_closely() {
            return None;
        }
        Some(Confirmation { node: self.group.me.node, vote: self.confirming_vote()? })
    }

    /// Runs one round. Returns the entry that its reads must see, if this replica leads.
    pub(crate) async fn confirm_leader(&self, deadline: Deadline) -> Result<Index, Error> {
        match self.ask_voters(deadline.at_most(distance::timeout(VOTES_TIMEOUT))).await {
            Some(index) => Ok(index),
            None => Box::pin(self.read_log_index(deadline)).await,
        }
    }

    /// Asks the other voters for their votes, until a quorum has confirmed this leader.
    async fn ask_voters(&self, deadline: Deadline) -> Option<Index> {
        self.unconfirmed_index()?;
        let state = self.state.shared();
        if state.level < CONFIRMATIONS {
            return None;
        }
        let mut voters = self.group.members();
        voters.retain(|Member { node, .. }| {
            *node != self.group.me.node && state.membership.membership.is_voter(*node)
        });
        drop(state);

        let nearest = self.nearest_quorum.lock().clone();
        let ask = async |Member { node, url }| {
            if let Some(delay) = nearest.delay(node) {
                sleep(delay).await;
            }
            let peer = self.group.peers.get(node, &url).ok()?;
            match peer.call(&Request::Confirm, deadline).await {
                Ok(Response::Confirmed(vote)) => Some(Confirmation { node, vote }),
                Ok(_) | Err(_) => None,
            }
        };
        let mut replies: FuturesUnordered<_> = voters.into_iter().map(ask).collect();

        let mut confirmations = Vec::new();
        while let Some(reply) = replies.next().await {
            confirmations.extend(reply);
            let index =
                self.if_readable(|state| self.group.lease.confirmed_index(state, &confirmations));
            if index.is_some() {
                self.nearest_quorum.lock().record(confirmations.iter().map(|given| given.node));
                return index;
            }
        }
        None
    }

    /// A round of openraft's `ReadIndex`. It takes up to two round trips, but has no preconditions.
    async fn read_log_index(&self, deadline: Deadline) -> Result<Index, Error> {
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
