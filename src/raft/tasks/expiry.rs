//! Expires keys: the leader proposes an entry when the next key is due. The same entry deletes keys
//! that have moved to another group, and old idempotency keys.
//!
//! Each entry carries the group's time. Keys that are due by then count as absent from this entry
//! on, whichever entry it is. So the expiry of a key is ordered among all writes, is the same on
//! every replica, and is final, even if the leader changes. The entry that this task proposes also
//! removes the keys. A read that meets a due key logs the time itself, so this task can wait until
//! several keys share its entry.

use std::time::Duration;

use sagedb_base::limits::EXPIRY_LOOK_INTERVAL;
use sagedb_base::runtime::next_tick;
use sagedb_protocol::command::Action;
use sagedb_types::deadline::Deadline;
use tokio::time::{Instant, sleep};

use crate::raft::replica::Replica;
use crate::store::state::State;

/// How long the leader waits for the entry that removes expired values before it checks whether it
/// still leads.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(1);

/// The least time between two entries, unless one can't remove all due keys. Events can be late by
/// this much.
const BATCH_INTERVAL: Duration = Duration::from_millis(80);

/// Expires keys for as long as the replica runs.
pub(crate) async fn run(replica: Replica) {
    loop {
        match replica.expire().await {
            // Even a timer for no time would delay each step of a move by a millisecond.
            Some(Duration::ZERO) if replica.state.read(has_keys_to_delete) => {}
            Some(pause) => sleep(pause).await,
            None => next_tick(EXPIRY_LOOK_INTERVAL).await,
        }
    }
}

fn has_keys_to_delete(state: &State) -> bool {
    state.moves.as_ref().is_some_and(|moves| !moves.to_delete.0.is_empty())
}

impl Replica {
    /// Proposes the entry that removes expired keys if this replica leads; `store::apply` removes
    /// them. Returns the time until the next check, or `None` for the regular one.
    pub(crate) async fn expire(&self) -> Option<Duration> {
        // Followers do this, too: clock steps are detected only if the clocks are read regularly.
        self.time.persist().await;
        if !self.group.leads() {
            return None;
        }

        // Keys that have moved to another group are due at once.
        let (clock, next, is_deleting, is_hiding) = self.state.read(|state| {
            let is_deleting = has_keys_to_delete(state);
            let due = [state.next_expiry(), state.dedup.next_purge(state.level)];
            let next = if is_deleting { Some(0) } else { due.into_iter().flatten().min() };
            (state.clock, next, is_deleting, state.is_hiding())
        });

        let now = self.time.at_least(clock);
        let left = Duration::from_millis(next?.saturating_sub(now));
        if !left.is_zero() {
            return (left < EXPIRY_LOOK_INTERVAL).then_some(left);
        }

        let started = Instant::now();
        let has_backlog = || self.state.read(State::next_expiry).is_some_and(|next| next <= now);
        match self.propose(Action::Expire, Deadline::after(EXPIRY_TIMEOUT)).await {
            Ok(_) if is_deleting => Some(self.workload.move_pause(started.elapsed())),
            // Expired keys that this group does not serve stay for a while.
            Ok(_) if is_hiding => None,
            Ok(_) if has_backlog() => Some(Duration::ZERO),
            Ok(_) => Some(BATCH_INTERVAL.saturating_sub(started.elapsed())),
            // The next leader will do it.
            Err(_) => None,
        }
    }
}
