//! Answers watchers: the changes that this replica has applied, or that there are none.
//!
//! Applied entries are committed, so any replica may report their changes. But a partitioned
//! replica would report for ever that there are no changes. So the leader confirms such an answer
//! like a linearizable read, after the wait for changes.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::limits::WATCH_WAIT;
use crate::protocol::watch::{ChangePosition, Filter, WatchBatch, WatchRequest, WatchedGroup};
use crate::raft::replica::Replica;
use crate::raft::requests::reads::position;
use crate::store::history::Compacted;
use crate::types::deadline::Deadline;
use crate::types::error::Error;
use crate::types::ids::Index;
use crate::types::kv::consistency::GroupIndex;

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
        if !request.anyone && !self.group.leads() {
            // Checked before there are changes to report: the caller must follow the leader.
            let leader = self.group.leader().filter(|leader| leader.node != self.group.me.node);
            return Err(Error::NotLeader { leader });
        }
        let batch = self.watch_here(request, deadline).await?;
        if request.anyone || !batch.is_empty() {
            return Ok(batch);
        }
        self.confirm_by_round(deadline).await?;
        self.changes_since(request, &batch, deadline).await
    }

    /// Confirms an answer without changes on a follower. `index` is the last entry that the leader
    /// had applied at some moment after that answer.
    pub(crate) async fn watch_at(
        &self,
        request: &WatchRequest,
        nothing: &WatchBatch,
        index: Index,
        deadline: Deadline,
    ) -> Result<WatchBatch, Error> {
        self.wait_applied(index, deadline).await?;
        self.changes_since(request, nothing, deadline).await
    }

    /// Returns the changes that `request` asks for. Waits for some, but does not confirm that there
    /// are none.
    pub(crate) async fn watch_here(
        &self,
        request: &WatchRequest,
        deadline: Deadline,
    ) -> Result<WatchBatch, Error> {
        let wait = WATCH_WAIT.min(Duration::from_millis(u64::from(request.wait_ms)));
        let until = Instant::now() + wait.min(deadline.left() / 2);
        let batch = self.changes.wait(request.clone(), until).await;
        self.check_batch(batch)
    }

    /// The changes since an answer without changes.
    async fn changes_since(
        &self,
        request: &WatchRequest,
        nothing: &WatchBatch,
        deadline: Deadline,
    ) -> Result<WatchBatch, Error> {
        let at_end = request.from == ChangePosition::END;
        if at_end && !request.span.is_empty() {
            // Another group may have committed and acknowledged them.
            let open = self.state.read(|state| state.open_txns.clone());
            let locked = open.locked().filter(|key| request.span.holds(key));
            self.wait_for_txns(locked, deadline).await?;
        }
        let from = if at_end { ChangePosition::END } else { nothing.next };
        let batch = self.changes.get(&WatchRequest { from, ..request.clone() });
        let batch = self.check_batch(batch)?;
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
                return Err(Error::unavailable("the group has not formed yet"));
            };
            for filter in filters {
                if let Filter::Key(key) = filter {
                    state.check_owned(key)?;
                }
            }
            let (name, owner_since) = (Arc::clone(name), state.owner_since());
            Ok(WatchedGroup {
                id: *id,
                name,
                owner_since,
                last_ended_move: state.last_ended_move(),
            })
        })
    }

    fn check_batch(&self, batch: Result<WatchBatch, Compacted>) -> Result<WatchBatch, Error> {
        let (at, owner_since, settled) = self.state.read(|state| {
            (
                position(state),
                state.owner_since(),
                state.last_ended_move().filter(|_| state.owns_nothing()),
            )
        });
        let at = at?;
        self.check_trusted()?;
        match batch {
            Ok(batch) => {
                let is_over =
                    batch.is_empty() && settled.is_some_and(|last| batch.next.index > last);
                Ok(WatchBatch { owner_since, is_over, ..batch })
            }
            Err(Compacted { oldest }) => {
                let oldest = GroupIndex { group: at.group, index: oldest.saturating_sub(1) };
                Err(Error::Compacted { oldest: oldest.to_string() })
            }
        }
    }
}
