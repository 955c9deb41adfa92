//! Waits for keys that cross-shard transactions have locked (`protocol::cross_shard`).
//!
//! - **A reader of one key** waits for the transactions that may write it and are open when the
//!   read begins. They may have been decided, and acknowledged, in another group. Later ones don't
//!   matter, so a reader waits only once.
//! - **Any other request** that is blocked by a lock is parked in the executor, in FIFO order.

use std::pin::pin;
use std::time::Duration;

use sagedb_protocol::command::{Action, Outcome};
use sagedb_protocol::cross_shard::{Holder, TxnId};
use sagedb_protocol::moves::MoveStep;
use sagedb_rpc::within;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::Index;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::ring::hash::HashRange;
use sagedb_types::timeouts::{distance, progress};
use tokio::time::timeout;

use crate::raft::replica::Replica;
use crate::store::apply::moves;
use crate::store::state::State;

/// How long a move may keep new transactions waiting.
const LOCK_TIMEOUT: Duration = Duration::from_millis(300);

impl Replica {
    /// Handles a renewal. It bypasses the executor, which may be busy.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if hung disks prevent commits, or else [`Error::NotLeader`].
    pub(super) fn renew(&self, holder: Holder, timeout_ms: u32) -> Result<(), Error> {
        if self.health().is_blocked_by_disks() {
            return Err(Error::unavailable("the disks of the shard hang"));
        }

        self.renewals.record(holder, Duration::from_millis(timeout_ms.into()));
        if let Holder::Txn(txn) = holder
            && self.state.read(|state| state.open_txns.has_prepared(&txn))
        {
            progress::record_at_leader();
        }
        self.check_leads()
    }

    /// Whether the coordinator of a move to this group is known to be alive.
    pub(super) fn is_move_renewed(&self, started: Index) -> bool {
        let target = self.group.id().unwrap_or_default();
        self.renewals.is_renewed(Holder::Move { target, started })
    }

    /// Waits for the open transactions that a reader of these keys would miss.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if they have not finished by the deadline.
    pub(crate) async fn wait_for_txns<'a>(
        &self,
        keys: impl IntoIterator<Item = &'a Key>,
        deadline: Deadline,
    ) -> Result<(), Error> {
        let open: Vec<TxnId> = self.state.read(|state| {
            if state.open_txns.is_empty() {
                return Vec::new();
            }
            keys.into_iter().flat_map(|key| state.txns_before_read(key)).collect()
        });
        if open.is_empty() {
            return Ok(());
        }

        let has_finished =
            |state: &State| open.iter().all(|txn| !state.open_txns.has_prepared(txn)).then_some(());
        // A follower gets no renewals, so it can't tell what the transactions wait for.
        let deadline = if self.group.leads() { deadline.for_leader() } else { deadline };
        wait_for_locks(deadline, self.state.after_txns(has_finished)).await
    }

    /// The same for a reader of all keys of these spans.
    pub(super) async fn wait_for_txns_in(
        &self,
        spans: &[Span],
        deadline: Deadline,
    ) -> Result<(), Error> {
        let locked = self.state.shared().open_txns.locked_in(spans);
        self.wait_for_txns(&locked, deadline).await
    }

    /// Proposes that the group hands ranges over, as soon as no transaction needs them. Returns
    /// `None` if that takes too long; then transactions should continue for a while.
    ///
    /// It also returns `None` after a flush since the entry `measured`, as of which little was left
    /// to copy. No group would serve the ranges while all those deletions are copied.
    pub(crate) async fn propose_hand_over(
        &self,
        step: MoveStep,
        ranges: &[HashRange],
        measured: Index,
        deadline: Deadline,
    ) -> Result<Option<(Index, Outcome)>, Error> {
        // The exclusive lock keeps new transactions from preparing until the proposal has ended.
        let free = async {
            let opening = self.opening_txns.write().await;
            let is_free = |state: &State| (!moves::is_locked(state, ranges)).then_some(());
            self.state.after_txns(is_free).await;
            opening
        };

        match timeout(distance::timeout(LOCK_TIMEOUT), free).await {
            Ok(_) if self.changes.last_flush(&[Span::default()]) > measured => Ok(None),
            Ok(_opening) => self.propose(Action::Move(step), deadline).await.map(Some),
            Err(_) => Ok(None),
        }
    }
}

/// Awaits `end`, which waits for transactions. Fails at the deadline.
pub(super) async fn wait_for_locks<T>(
    deadline: Deadline,
    end: impl Future<Output = T>,
) -> Result<T, Error> {
    let late = |_| Error::unavailable("a transaction has locked the key for too long");
    within(deadline, pin!(end)).await.map_err(late)
}
