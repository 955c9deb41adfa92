//! Makes writes pay for the expiry that they cause, as allocations pay for an incremental garbage
//! collector.
//!
//! Each deadline that a write gives to a key or a field adds to a debt. Before the next job, the
//! executor pays it with [`Action::Expire`], which removes [`REMOVALS_PER_DEADLINE`] times as many.
//! The debt is cancelled when nothing is due. So the number of keys and fields with a deadline
//! can't grow while expired ones are held, whatever the rate of writes.

use keyspace::Effect;
use keyspace::collections::{HashMutation, Mutation};
use keyspace::effect::EffectOp;
use sagedb_base::limits::EXPIRIES_MAX;
use sagedb_protocol::command::Action;
use sagedb_types::clock::TimestampMs;
use sagedb_types::item::Expiry;
use sagedb_types::value::Value;

use crate::executor::tip::Tip;

/// More than one, so that a backlog shrinks under load.
const REMOVALS_PER_DEADLINE: usize = 2;

/// The number of removals that writes owe.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ExpiryDebt(usize);

impl ExpiryDebt {
    /// Adds the debt of effects that are about to change the tip.
    pub(super) fn charge(&mut self, tip: &Tip, effects: &[Effect]) {
        let deadlines: usize = effects.iter().map(|effect| deadlines(tip, effect)).sum();
        self.0 += deadlines * REMOVALS_PER_DEADLINE;
    }

    /// The action that pays the next part of the debt, if one is needed at the group's time `now`.
    pub(super) fn pay(&mut self, tip: &Tip, now: TimestampMs) -> Option<Action> {
        // A debt smaller than the work of one action can wait.
        let rest = self.0.checked_sub(EXPIRIES_MAX)?;

        let is_due = tip.state().next_expiry().is_some_and(|next| next <= now);
        if !is_due {
            self.0 = 0;
            return None;
        }

        self.0 = rest;
        Some(Action::Expire)
    }
}

/// About how many keys and fields get a deadline from an effect.
fn deadlines(tip: &Tip, effect: &Effect) -> usize {
    let of_key = |expires: Expiry| usize::from(expires.at().is_some());
    let of_fields =
        |value: &Value| value.as_hash().map_or(0, |hash| hash.count_expired(TimestampMs::MAX));

    match &effect.op {
        EffectOp::Put { value, expires } => of_key(*expires) + of_fields(value),
        EffectOp::Restore(item) => of_key(item.expires) + of_fields(&item.value),
        EffectOp::CopyFrom(source) | EffectOp::RestoreFrom { source, .. } => {
            1 + tip.item(source).map_or(0, |item| of_fields(&item.value))
        }
        EffectOp::SetExpiry(expires) => of_key(*expires),
        EffectOp::Mutate(Mutation::Hash(HashMutation::SetExpiry(fields))) => fields.len(),
        EffectOp::Mutate(_)
        | EffectOp::Splice { .. }
        | EffectOp::Delete
        | EffectOp::Publish(_)
        | EffectOp::PublishAfter(..)
        | EffectOp::Notify
        | EffectOp::Flush { .. }
        | EffectOp::Catalog(_) => 0,
    }
}
