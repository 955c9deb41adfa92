//! Backpressure for the search indexer: bounds the [weight] of the dirty keys.
//!
//! A unit is judged by its effects, so it doesn't matter who sent it or which keys it declared.
//! If the effects don't fit, the unit is rolled back, and waits for [`Wait::Indexer`].
//! The clients that share its request go on without it.
//!
//! # Rules
//!
//! 1. The backlog includes the writes in flight. While it is full, requests wait in FIFO order.
//! 2. An admitted pipeline stops at half of the bound. A single unit may weigh more.
//! 3. Small requests overtake the queue, on an overdraft. Only the indexer's progress renews it, so
//!    they can't starve the queue. They still wait for requests with [the same keys](super::order).
//! 4. A cross-shard transaction waits at most once in each group, and never for its commit.
//! 5. Each search evaluates the dirty keys again. So while searches wait, the bound is lower.

use std::collections::VecDeque;
use std::mem;

use keyspace::redis::error::{Abort, CommandError, Wait};
use keyspace::{KeyMap, Keyspace};
use sagedb_base::knobs::INDEX_BACKLOG_BYTES;
use sagedb_base::small::SmallMap;
use sagedb_protocol::cross_shard::{TxnId, TxnOperation, Work};
use sagedb_types::clock::TimestampMs;
use sagedb_types::ids::Index;
use sagedb_types::item::Item;
use sagedb_types::key::Key;

use crate::executor::tip::Tip;
use crate::store::map::indexing::weight;

/// While searches wait for the indexer, the bound is this fraction of the usual one.
const AWAITED_DIVISOR: usize = 8;
/// One request may add this fraction of the bound.
const REQUEST_DIVISOR: usize = 2;
/// A request is small if its arguments have at most this many bytes.
const SMALL_BYTES_MAX: usize = 16 * 1024;
/// Small requests may add this fraction of the bound to a full backlog.
const OVERDRAFT_DIVISOR: usize = 8;
/// An open transaction counts for this long after its last step. Without a limit, two of them
/// could wait for each other's capacity in different groups.
const TXN_IDLE_MS_MAX: TimestampMs = 1000;

/// The work that waits for the indexer outside of the executor.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backlog {
    /// The weight of the dirty keys in the applied state.
    pub(crate) bytes: usize,
    /// Whether earlier requests are throttled.
    pub(crate) has_queue: bool,
    /// Whether a search has recently waited for the indexer.
    pub(crate) is_awaited: bool,
}

/// What a job may add to the backlog.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum Allowance {
    /// The backlog has capacity (rule 2).
    #[default]
    Request,
    /// The backlog is full. The job may add this many bytes (rule 3).
    Overdraft(usize),
}

/// The weight of the writes that are admitted, but not applied yet.
#[derive(Clone, Debug, Default)]
pub(super) struct Throttle {
    /// The bytes of the batches in flight, by ascending index.
    batches: VecDeque<(Index, usize)>,
    /// The bytes of each admitted transaction, and the time of its last step.
    txns: SmallMap<TxnId, (usize, TimestampMs)>,
    /// The bytes of the current job.
    pub(super) job_bytes: usize,
    /// The used part of the overdraft, and the backlog when it was last unused.
    overdrawn_bytes: usize,
    overdrawn_from: usize,
}

impl Throttle {
    /// Whether a throttled request must go on waiting (rules 1 and 5).
    pub(super) fn is_full(&self, backlog: Backlog, now: TimestampMs) -> bool {
        let bytes_max =
            INDEX_BACKLOG_BYTES.get() / if backlog.is_awaited { AWAITED_DIVISOR } else { 1 };
        backlog.has_queue || backlog.bytes + self.in_flight(now) > bytes_max
    }

    /// Begins a job whose arguments have `data_bytes`.
    pub(super) fn begin_job(
        &mut self,
        data_bytes: usize,
        backlog: Backlog,
        now: TimestampMs,
    ) -> Allowance {
        if !self.is_full(backlog, now) {
            self.overdrawn_bytes = 0;
            return Allowance::Request;
        }

        let bytes = backlog.bytes + self.in_flight(now);
        if self.overdrawn_bytes == 0 || bytes < self.overdrawn_from {
            self.overdrawn_bytes = 0;
            self.overdrawn_from = bytes;
        }

        let overdraft = INDEX_BACKLOG_BYTES.get() / OVERDRAFT_DIVISOR;
        let left = overdraft.saturating_sub(self.overdrawn_bytes);
        Allowance::Overdraft(if data_bytes <= SMALL_BYTES_MAX { left } else { 0 })
    }

    /// Ends a job. Its weight, and that of the transactions that have ended, counts until the batch
    /// `newest` is applied.
    pub(super) fn end_job(
        &mut self,
        allowance: Allowance,
        newest: Index,
        is_open: impl Fn(&TxnId) -> bool,
    ) {
        let mut bytes = mem::take(&mut self.job_bytes);
        self.overdraw(allowance, bytes);

        let ended = self.txns.iter().filter(|(txn, _)| !is_open(txn));
        bytes += ended.map(|(_, (bytes, _))| bytes).sum::<usize>();
        if bytes == 0 {
            return;
        }

        self.txns.retain(|txn, _| is_open(txn));
        match self.batches.back_mut() {
            Some((last, held)) if *last == newest => *held += bytes,
            _ => self.batches.push_back((newest, bytes)),
        }
    }

    /// Admits a step of a transaction that adds this many bytes (rule 4).
    pub(super) fn admit_step(
        &mut self,
        txn: TxnId,
        bytes: usize,
        allowance: Allowance,
        now: TimestampMs,
    ) -> Result<(), Abort> {
        if bytes == 0 {
            return Ok(());
        }

        let earlier = self.txns.get(&txn).map_or(0, |(bytes, _)| *bytes);
        if earlier == 0 {
            allowance.admit(0, bytes)?;
        }
        self.overdraw(allowance, bytes);
        self.txns.insert(txn, (earlier + bytes, now));
        Ok(())
    }

    /// Forgets the batches before `next`, which are applied.
    pub(super) fn release_before(&mut self, next: Index) {
        self.batches.retain(|(index, _)| *index >= next);
    }

    fn overdraw(&mut self, allowance: Allowance, bytes: usize) {
        if allowance != Allowance::Request {
            self.overdrawn_bytes += bytes;
        }
    }

    fn in_flight(&self, now: TimestampMs) -> usize {
        let active = self.txns.values().filter(|(_, at)| now.saturating_sub(*at) < TXN_IDLE_MS_MAX);
        active.map(|(bytes, _)| bytes).chain(self.batches.iter().map(|(_, bytes)| bytes)).sum()
    }
}

impl Allowance {
    /// Checks a unit that adds `bytes`, after the earlier units of its job have added `before`.
    pub(super) fn admit(self, before: usize, bytes: usize) -> Result<(), Abort> {
        let fits = match self {
            Self::Request => {
                before == 0 || before + bytes <= INDEX_BACKLOG_BYTES.get() / REQUEST_DIVISOR
            }
            Self::Overdraft(left) => before + bytes <= left,
        };
        if fits || bytes == 0 { Ok(()) } else { Err(Abort::Wait(Wait::Indexer)) }
    }
}

/// Weighs the effects of one request.
pub(super) struct Meter<'a> {
    tip: &'a Tip,
    /// The number of effects that are weighed already.
    weighed: usize,
    weights: Option<KeyMap<usize>>,
}

impl<'a> Meter<'a> {
    /// Skips the first `weighed` effects.
    pub(super) fn new(tip: &'a Tip, weighed: usize) -> Self {
        Self { tip, weighed, weights: None }
    }

    /// What the effects since the last call add to the backlog, in bytes.
    pub(super) fn weigh(&mut self, db: &Keyspace<'_>) -> Result<usize, Abort> {
        let Some(indexing) = self.tip.state().map.indexing() else { return Ok(0) };
        let effects = db.writes().effects();
        let weights = self.weights.get_or_insert_default();

        let mut added = 0;
        for effect in effects.iter().skip(mem::replace(&mut self.weighed, effects.len())) {
            let key = &effect.key;
            if effect.op.is_signal() || !indexing.covers(key) {
                continue;
            }

            let new = match db.fetch(key) {
                Ok(item) => weight_of(item.as_ref()),
                Err(CommandError::Aborted(Abort::Timeout)) => return Err(Abort::Timeout),
                Err(_) => weight(None),
            };

            // A hot key is dirty only once, however many of its writes are in flight.
            let in_flight = || Some(weight_of(self.tip.overlay().get(key)?.1.as_ref()));
            let old = weights.get(key).copied().or_else(in_flight).unwrap_or(0);
            added += new.saturating_sub(old);
            weights.insert(key.clone(), new.max(old));
        }
        Ok(added)
    }

    /// The same for a step of a transaction. Mere locks count, too: a script should wait before it
    /// begins, because later waits count against its time.
    pub(super) fn weigh_step(
        &mut self,
        step: &TxnOperation,
        db: &Keyspace<'_>,
    ) -> Result<usize, Abort> {
        match step.work {
            Work::Lock => Ok(least_weight(self.tip, step.lock.iter())),
            Work::Txn(_) | Work::Redis { .. } | Work::Flush { .. } => self.weigh(db),
        }
    }
}

/// The least weight that writes of these keys add, in bytes.
pub(super) fn least_weight<'a>(tip: &Tip, keys: impl Iterator<Item = &'a Key>) -> usize {
    let Some(indexing) = tip.state().map.indexing() else { return 0 };
    keys.filter(|key| indexing.covers(key)).count() * weight(None)
}

fn weight_of(item: Option<&Item>) -> usize {
    weight(item.map(|item| &item.value))
}
