//! Asserts the executor's safety rules, before effects reach a batch.
//!
//! A violation is a bug of ours. Under test it panics, so that tests and simulations fail. In
//! production the request is refused: its retries would crash one leader after the other.

use keyspace::Effect;
use sagedb_base::planted::{self, Bug};
use sagedb_base::{invariants, program};
use sagedb_protocol::cross_shard::{StepReply, WorkResult};
use sagedb_protocol::output::Output;
use sagedb_types::error::{Decline, Error};
use sagedb_types::key::Key;
use sagedb_types::kv::write_id::SessionWriteId;

use crate::executor::Executor;
use crate::executor::subtxns::SubtxnState;

/// Returns the error for a violation, unless the condition holds.
macro_rules! invariant {
    ($condition:expr, $($message:tt)*) => {
        if !$condition {
            return Err(report_violation(&format!($($message)*)));
        }
    };
}

impl Executor {
    /// The rules for a commit with these effects, this write id and this result.
    pub(super) fn assert_commit(
        &self,
        effects: &[Effect],
        write_id: Option<SessionWriteId>,
        result: &Result<Output, Decline>,
    ) -> Result<(), Error> {
        let has_failed =
            matches!(result, Err(_) | Ok(Output::Aborted(_))) && !planted::bug(Bug::KeepAborted);
        invariant!(!has_failed || effects.is_empty(), "a failed request has effects: {result:?}");

        let is_new = write_id.is_none_or(|id| self.state().dedup.look_up(id).is_none());
        invariant!(is_new, "write {write_id:?} is executed twice");

        for key in changed_keys(effects) {
            invariant!(!self.is_locked(key), "a request changes the locked key {key}");
        }
        Ok(())
    }

    /// The rules for a transaction whose subtransaction has just been removed, to be prepared or
    /// decided.
    pub(super) fn assert_complete(&self, held: &SubtxnState) -> Result<(), Error> {
        let is_executed = matches!(&held.last_reply,
            Some(StepReply::Executed(done)) if !matches!(done.result, WorkResult::Full(_)));
        invariant!(is_executed, "a transaction commits although its last step was refused");

        let effects = held.writes.effects();
        let acknowledged = held.acknowledged_effects;
        invariant!(
            effects.len() == acknowledged,
            "a transaction commits {} effects, but its steps have acknowledged {acknowledged}",
            effects.len()
        );

        for key in changed_keys(effects) {
            invariant!(held.locked.contains(key), "a transaction changes {key} without a lock");
        }
        for key in &held.locked {
            invariant!(!self.is_locked(key), "two transactions have locked {key}");
        }
        Ok(())
    }
}

fn changed_keys(effects: &[Effect]) -> impl Iterator<Item = &Key> {
    effects.iter().filter(|effect| !effect.op.is_signal()).map(|effect| &effect.key)
}

/// Reports a violated rule, and returns the error for the client.
#[cold]
fn report_violation(rule: &str) -> Error {
    tracing::error!(rule, "request refused because of a bug in the executor");
    assert!(!cfg!(test) && !program::is_verifying(), "{rule}");
    invariants::count_violation();
    Error::BadRequest("internal error; see the server's log".into())
}
