//! Remembers idempotency keys across a step of the group's time.
//!
//! After a step of an hour, all keys look an hour old. A group with many keys then evicts some that
//! are only seconds old, and a retry of their writes would execute again. So the leader that steps
//! also consults its table from before the step, until those keys have reached their real age.

use sagedb_base::limits::IDEMPOTENCY_KEPT;
use sagedb_protocol::command::Outcome;
use sagedb_protocol::moves::KeyedWriteId;
use sagedb_types::clock::TimestampMs;

use crate::executor::Inputs;
use crate::store::dedup::Dedup;

/// The idempotency keys at the last step of the group's time.
#[derive(Clone, Debug, Default)]
pub(in crate::executor) struct KeysBeforeStep {
    /// The last [`Inputs::forward_steps`].
    steps: u64,
    /// The keys, and the group's time until which they count.
    kept: Option<(Dedup, TimestampMs)>,
}

impl KeysBeforeStep {
    /// Keeps the keys of the tip if the time has just stepped. Call this before each job.
    pub(in crate::executor) fn update(&mut self, tip: &Dedup, inputs: &Inputs) {
        if inputs.forward_steps > self.steps {
            let kept_ms = IDEMPOTENCY_KEPT.as_secs() * 1000;
            self.steps = inputs.forward_steps;
            self.kept = Some((tip.without_sessions(), inputs.group_ms.saturating_add(kept_ms)));
        }
        self.kept.take_if(|(_, until)| *until < inputs.group_ms);
    }

    /// Drops the keys, because the tip that had them may never be applied.
    pub(in crate::executor) fn forget(&mut self) {
        self.kept = None;
    }

    /// The outcome of a write whose key was known before the step.
    pub(super) fn look_up(&self, write: &KeyedWriteId) -> Option<Outcome> {
        // At the end of time, a table that is full has capacity for a new key.
        self.kept.as_ref()?.0.look_up_key(write, TimestampMs::MAX)
    }
}
