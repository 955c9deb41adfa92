//! Remembers idempotency keys across a step of the group's time.
//!
//! After a step of an hour, all keys look an hour old. A group with many keys then evicts some that
//! are only seconds old, and a retry of their writes would execute again. So the leader that steps
//! also consults its table from before the step, until those keys have reached their real age.

use std::collections::VecDeque;

use sagedb_base::limits::IDEMPOTENCY_KEPT;
use sagedb_protocol::command::Outcome;
use sagedb_protocol::moves::KeyedWriteId;
use sagedb_types::clock::TimestampMs;

use crate::executor::Inputs;
use crate::store::dedup::Dedup;

/// The most tables that a leader keeps. A further step drops the oldest.
const TABLES_MAX: usize = 32;

/// The idempotency keys at the recent steps of the group's time.
#[derive(Clone, Debug, Default)]
pub(in crate::executor) struct KeysBeforeStep {
    /// The last [`Inputs::stepped_ms`].
    stepped_ms: u64,
    /// The keys at each step, and until when they count, by the group's time without its steps.
    kept: VecDeque<(Dedup, TimestampMs)>,
}

impl KeysBeforeStep {
    /// Keeps the keys of the tip if the time has just stepped. Call this before each job.
    pub(in crate::executor) fn update(&mut self, tip: &Dedup, inputs: &Inputs) {
        let now = inputs.group_ms.saturating_sub(inputs.stepped_ms);
        if inputs.stepped_ms > self.stepped_ms {
            let kept_ms = IDEMPOTENCY_KEPT.as_secs() * 1000;
            self.stepped_ms = inputs.stepped_ms;
            self.kept.push_back((tip.without_sessions(), now.saturating_add(kept_ms)));
        }

        while let Some((_, until)) = self.kept.front()
            && (*until < now || self.kept.len() > TABLES_MAX)
        {
            self.kept.pop_front();
        }
    }

    /// Drops the keys, because the tip that had them may never be applied.
    pub(in crate::executor) fn forget(&mut self) {
        self.kept.clear();
    }

    /// The outcome of a write whose key was known before a step.
    pub(super) fn look_up(&self, write: &KeyedWriteId) -> Option<Outcome> {
        self.kept.iter().rev().find_map(|(keys, _)| keys.look_up_key(write))
    }
}
