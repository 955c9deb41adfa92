//! Answers watchers: the changes that this replica has applied, or that there are none.
//!
//! Applied entries are committed, so any replica may report their changes. But a partitioned
//! replica would report for ever that there are no changes. So the leader confirms such an answer
//! like a linearizable read, after the wait for changes.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use sagedb_base::limits::WATCH_WAIT;
use sagedb_protocol::watch::{
    ChangePosition, Filter, ServedBy, WatchBatch, WatchRequest, WatchedGroup,
};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::kv::consistency::GroupIndex;
use tokio::time::Instant;

use crate::raft::replica::Replica;
use crate::raft::requests::reads::position;
use crate::store::history::Compacted;

/// A follower that is staler than this leaves the watchers of its process to the leader.
const FOLLOWER_LAG_MS_MAX: u64 = 1000;

impl Replica {
    /// Returns the changes that `request` asks for, or a confirmed answer that there are none.
    ///
    /// # Errors
    /// [`Error::NotLeader`] if another replica has to confirm the answer.
    pub(crate) async fn watch(
        &self,
        request: &WatchRequest,
        deadline: Deadline,
    ) -> Result<WatchBatch, Error> {
        let _permit = self.permit()?;
        if request.served_by != ServedBy::Anyone && !self.group.leads() {
            // Checked before there are changes to report: the caller must follow the leader.
            let leader = self.group.leader().filter(|leader| leader.node != self.group.me.node);
            return Err(Error::NotLeader { leader });
        }

        let mut batch = self.watch_here(request, deadline).await?;
        if batch.is_empty() && request.served_by != ServedBy::Anyone {
            batch = self.confirm_watch(request, &batch, deadline).await?;
        }

        // The caller reads the changes from its own follower, which must learn of the commit now.
        if !batch.is_empty() && request.served_by == ServedBy::OwnFollower {
            self.changes.awaited().send_replace(());
            return Ok(WatchBatch { is_withheld: true, ..WatchBatch::default() });
        }
        Ok(batch)
    }

    /// Confirms an answer without changes. The search continues meanwhile. Otherwise the request's
    /// position could drop out of the window of recent changes.
    async fn confirm_watch(
        &self,
        request: &WatchRequest,
        nothing: &WatchBatch,
        deadline: Deadline,
    ) -> Result<WatchBatch, Error> {
        let mut rest = WatchRequest { from: request.from.max(nothing.next), ..request.clone() };
        tokio::select! {
            biased;
            confirmed = self.confirm_read(deadline) => confirmed?,
            batch = self.changes.next(&mut rest) => return self.check_batch(batch),
        }
        self.confirmed_changes(&rest, deadline).await
    }

    /// Whether this is a follower whose changes are recent enough for the watchers of its process.
    pub(crate) fn follows_closely(&self) -> bool {
        !self.group.leads() && self.lag_ms().is_some_and(|lag| lag <= FOLLOWER_LAG_MS_MAX)
    }

    /// Waits without a limit until this replica has applied changes that `request` asks for.
    pub(crate) async fn next_changes(
        &self,
        mut request: WatchRequest,
    ) -> Result<WatchBatch, Error> {
        self.check_batch(self.changes.next(&mut request).await)
    }

    /// Returns the changes that `request` asks for. Waits for some, but does not confirm that there
    /// are none.
    async fn watch_here(
        &self,
        request: &WatchRequest,
        deadline: Deadline,
    ) -> Result<WatchBatch, Error> {
        // Leave at least half of the time for the confirmation.
        let wait = WATCH_WAIT.min(Duration::from_millis(u64::from(request.wait_ms)));
        let until = Instant::now() + wait.min(deadline.left() / 2);
        let batch = self.changes.wait(request.clone(), until).await;
        self.check_batch(batch)
    }

    /// The changes of a state that was just confirmed.
    async fn confirmed_changes(
        &self,
        request: &WatchRequest,
        deadline: Deadline,
    ) -> Result<WatchBatch, Error> {
        let at_end = request.from == ChangePosition::END;
        if at_end && !request.span.is_empty() {
            // Another group may have committed and acknowledged the open transactions. A watch from
            // now on must begin after them.
            self.wait_for_txns_in(slice::from_ref(&request.span), deadline).await?;
        }

        let batch = self.check_batch(self.changes.get(request))?;

        // A confirmed state has reached every position that the group has ever reported. A position
        // beyond it belongs to another group.
        if !at_end && batch.is_empty() && batch.next > self.changes.end() {
            return self.check_batch(Err(self.changes.oldest()));
        }
        Ok(batch)
    }

    /// The group that a watch follows, if it owns the watched keys.
    pub(crate) fn watched(&self, filters: &[Filter]) -> Result<WatchedGroup, Error> {
        self.check_formed()?;
        self.state.read(|state| {
            let Some((id, name)) = &state.group else {
                return Err(Error::unavailable("the shard has not formed yet"));
            };

            for filter in filters {
                if let Filter::Key(key) = filter {
                    state.check_owned(key)?;
                }
            }

            let name = Arc::clone(name);
            let owner_since = state.owner_since();
            Ok(WatchedGroup {
                id: *id,
                name,
                owner_since,
                last_ended_move: state.last_ended_move(),
            })
        })
    }

    /// Checks that this replica may answer, and adds the group's ownership and time to a batch.
    fn check_batch(&self, batch: Result<WatchBatch, Compacted>) -> Result<WatchBatch, Error> {
        let (at, owner_since, last_move, owns_nothing) = self.state.read(|state| {
            let at = state.check_loaded().and_then(|()| position(state));
            (at, state.owner_since(), state.last_ended_move(), state.owns_nothing())
        });
        let at = at?;
        self.check_trusted()?;

        match batch {
            Ok(mut batch) => {
                let now = self.time.now();
                for (_, event) in &mut batch.events {
                    if let Some(expires) = event.change.expires_mut() {
                        *expires = now.dates.date(*expires);
                    }
                }

                // A group that has given away all its keys has no changes after its final move.
                let is_settled = last_move.is_some_and(|last| batch.next.index > last);
                let is_over = is_settled && owns_nothing && batch.is_empty();
                Ok(WatchBatch { owner_since, is_settled, is_over, wall_ms: now.wall_ms, ..batch })
            }
            Err(Compacted { oldest }) => {
                let oldest = GroupIndex { group: at.group, index: oldest.saturating_sub(1) };
                Err(Error::Compacted { oldest: oldest.to_string() })
            }
        }
    }
}
