//! The executor's batches in flight. Each is computed on the result of the previous one, so a batch
//! that fails takes all later ones with it.

use sagedb_types::error::Error;
use sagedb_types::ids::Index;

use crate::store::apply::ApplyVerdict;

/// The batches since the executor last started from an applied state.
#[derive(Clone, Copy, Default)]
pub(super) struct Chain {
    in_flight: usize,
    /// The newest batch that was applied.
    applied: Index,
    /// Why later batches can't take effect.
    broken: Option<Break>,
}

#[derive(Clone, Copy)]
enum Break {
    Rejected,
    Deposed,
}

/// What the executor can do with a [`Chain`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ChainState {
    /// All batches are applied.
    Applied,
    /// Batches are in flight, and others may follow them.
    Pipelining,
    /// A batch was rejected. The others are about to be, and the next chain must wait for that.
    Draining,
    /// The next chain can begin. If Raft has dropped a batch, others may stay in flight for long.
    Broken,
}

impl Chain {
    pub(super) fn state(&self) -> ChainState {
        match (self.broken, self.in_flight) {
            (None, 0) => ChainState::Applied,
            (None, _) => ChainState::Pipelining,
            (Some(Break::Rejected), 1..) => ChainState::Draining,
            (Some(_), _) => ChainState::Broken,
        }
    }

    /// Whether a new chain would have to wait for batches of this one.
    pub(super) fn is_busy(&self) -> bool {
        matches!(self.state(), ChainState::Pipelining | ChainState::Draining)
    }

    pub(super) fn record_proposal(&mut self) {
        self.in_flight += 1;
    }

    /// Records the result of the batch with this index. Results arrive in any order.
    pub(super) fn record_verdict(&mut self, index: Index, verdict: &Result<ApplyVerdict, Error>) {
        self.in_flight -= 1;
        match verdict {
            Ok(ApplyVerdict::Applied) => self.applied = self.applied.max(index),
            Ok(ApplyVerdict::Rejected) => self.broken = Some(Break::Rejected),
            Err(_) => self.broken = Some(Break::Deposed),
        }
    }

    /// Whether the batch with this index was applied; `None` while it still can be.
    pub(super) fn has_applied(&self, index: Index) -> Option<bool> {
        if self.applied >= index {
            Some(true)
        } else if self.broken.is_some() {
            Some(false)
        } else {
            None
        }
    }
}
