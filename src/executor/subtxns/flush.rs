//! A group's side of a flush: a [transaction](crate::executor::participant) with one step, which
//! locks whole databases (`docs/decisions/transactions.md`).
//!
//! # Rules
//!
//! 1. A flush ends the unprepared transactions that have locked keys of its databases. It doesn't
//!    wait for them, because they may be waiting for its lock in another group.
//! 2. It waits for prepared ones while it holds its lock, so that new ones can't starve it.
//! 3. Its effects are made when it prepares or decides. Until then, fields can expire, which raises
//!    the versions of their hashes.
//! 4. At that point, it ends the transactions that have listed those keys. They could otherwise
//!    list another group after the flush.

use std::sync::Arc;

use keyspace::effect::EffectOp;
use keyspace::redis::error::Wait;
use keyspace::redis::names;
use keyspace::{Effect, WriteSet};
use sagedb_protocol::command::Action;
use sagedb_protocol::cross_shard::{
    CatalogChange, Provisional, StepReply, Subtxn, TxnOperation, WorkResult,
};
use sagedb_protocol::moves::MoveStep;
use sagedb_protocol::versions::check_loggable;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;

use crate::executor::subtxns::SubtxnState;
use crate::executor::{Executed, Executor, Inputs};
use crate::store::apply::work;

/// The keys of the databases that a step locks.
pub(in crate::executor) fn locked_spans(step: &TxnOperation) -> Vec<Span> {
    step.lock.iter().filter_map(names::locked_database).flat_map(names::database_spans).collect()
}

impl Executor {
    /// Locks the databases of a flush.
    pub(in crate::executor) fn lock_databases(
        &mut self,
        step: &TxnOperation,
        catalog: Option<&CatalogChange>,
        inputs: &Inputs,
    ) -> Executed {
        let txn = step.txn;
        if let Err(error) = check_loggable(self.state().level, &step.work) {
            return Executed::Refused(error);
        }

        // Wait for an earlier flush, which may also change the catalog.
        let is_foreign = |key: &&Key| self.is_locked(key) && self.subtxns.holder(key) != Some(&txn);
        if let Some(lock) = step.lock.iter().find(is_foreign) {
            return Executed::Blocked(vec![lock.clone()]);
        }
        if catalog.is_some_and(|read| read.version < self.state().catalog.version) {
            self.subtxns.remove(&txn);
            return Executed::Refused(self.state().wrong_shard().into());
        }

        let spans = locked_spans(step);
        let is_flushed = |key: &Key| spans.iter().any(|span| span.holds(key));
        self.subtxns.remove_if(|held| held.locked.iter().any(is_flushed));

        // An earlier write that still waits must not take effect after the flush.
        let earlier =
            spans.iter().filter_map(|span| self.order.predecessor_in(inputs.ticket?, span));
        if let Some(earlier) = earlier.max() {
            self.subtxns.remove(&txn);
            return Executed::Waiting(Wait::Write(earlier));
        }

        if let Err(executed) = self.lock(step, inputs) {
            return executed;
        }
        if let Some(key) = spans.iter().find_map(|span| self.state().open_txns.first_locked(span)) {
            return Executed::Blocked(vec![key.clone()]);
        }

        let now_us = self.now_us;
        let Some(held) = self.subtxns.get_mut(&txn) else {
            return Executed::Provisional(StepReply::Lost);
        };
        held.next_catalog = catalog.and_then(|read| Some((read.version + 1, read.next.clone()?)));
        held.subtxn = Subtxn { steps: 1, ..held.subtxn };
        held.renewed = now_us / 1000;

        let reply = StepReply::Executed(Box::new(Provisional {
            subtxn: held.subtxn,
            ts: held.ts,
            now_us,
            has_effects: true,
            result: WorkResult::None,
        }));
        held.last_reply = Some(reply.clone());
        Executed::Provisional(reply)
    }

    /// The [work] of the effects that [`Executor::add_flush_effects`] will add.
    pub(in crate::executor) fn flush_work(&self, held: &SubtxnState) -> usize {
        held.flushed().map(|database| work::of_flush(self.state(), database)).sum()
    }

    /// Gives a flush its effects, right before they are logged.
    pub(in crate::executor) fn add_flush_effects(&mut self, held: &mut SubtxnState) {
        self.subtxns.remove_if(|other| held.flushed().any(|own| other.listed.contains(&own)));
        self.batches.tip.merge();

        let map = &self.state().map;
        let mut effects = Vec::new();
        for database in held.flushed() {
            let keys = map.database_len(database) as u64;
            let version = if keys > 0 { map.highest_version(database) + 1 } else { 0 };
            let key = names::database_lock(database);
            effects.push(Effect { key, op: EffectOp::Flush { keys }, version, event: None });
        }
        if let Some((version, text)) = held.next_catalog.take() {
            let op = EffectOp::Catalog(Box::from(Arc::as_ref(&text)));
            effects.push(Effect { key: names::catalog_lock(), op, version, event: None });
        }
        held.writes = WriteSet::of_flush(effects);
    }

    /// The lock of a flush for which an action must wait, if there is one.
    pub(in crate::executor) fn flush_before(&self, action: &Action) -> Option<Key> {
        match action {
            Action::ChangeCatalog(_) => {
                Some(names::catalog_lock()).filter(|key| self.is_locked(key))
            }
            // The source may have finished the flush, and served writes since. Once the group owns
            // those keys, its own part of the flush would delete them. An unprepared flush notices
            // the new ranges, and starts again.
            Action::Move(MoveStep::Copy { copied, .. }) if copied.last.is_some() => {
                self.state().open_txns.flushes().next().map(|(lock, _)| lock.clone())
            }
            _ => None,
        }
    }
}
