//! Keeps a new write from overtaking a waiting one that has the same key.
//!
//! Suppose that `SET k old` waits for a slow snapshot. Its client times out, and sends `DEL k`,
//! which needs no memory. If the delete executed at once, the old write would bring `k` back after
//! the delete was acknowledged. So a waiting write *reserves* its keys, and the delete waits, too.
//!
//! # Rules
//!
//! 1. A job that waits for backpressure reserves its keys, and so does a write that waits for a
//!    lock. A flush reserves its whole span.
//! 2. A unit that has used a key of an earlier job is rolled back, and waits for that job. Reading
//!    the key counts, because `DEL` of an absent key only reads it.
//! 3. Jobs wait only for earlier ones, and a transaction only before it holds any lock. So these
//!    waits form no cycle. A flush waits in each group, but loses its locks in the others within a
//!    second. Expiry, eviction and moves never wait here.
//! 4. Requests that only read never wait here. Neither do [consumers](may_overtake), because
//!    their producers may be waiting for the memory that they free.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use keyspace::Permission;
use keyspace::command::Access;
use keyspace::redis::error::{Abort, Ticket, Wait};
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::redis::Unit;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;

/// The most keys that a unit reserves because it has written them, besides its declared ones.
const WRITTEN_KEYS_MAX: usize = 4096;

/// The keys that waiting jobs have reserved.
#[derive(Clone, Debug, Default)]
pub(super) struct WriteOrder {
    /// The single keys of each job that has reserved anything.
    jobs: BTreeMap<Ticket, Vec<Key>>,
    keys: BTreeSet<(Key, Ticket)>,
    spans: Vec<(Span, Ticket)>,
}

/// Single keys, and all keys of some spans.
#[derive(Default)]
pub(super) struct KeySet {
    keys: Vec<Key>,
    spans: Vec<Span>,
}

impl WriteOrder {
    pub(super) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    pub(super) fn is_waiting(&self, job: Ticket) -> bool {
        self.jobs.contains_key(&job)
    }

    /// Reserves further keys for a job, until [`WriteOrder::release`].
    pub(super) fn reserve(&mut self, job: Ticket, more: KeySet) {
        if planted::bug(Bug::OvertakeWrite) {
            return;
        }

        let reserved = self.jobs.entry(job).or_default();
        for key in more.keys {
            if self.keys.insert((key.clone(), job)) {
                reserved.push(key);
            }
        }
        for span in more.spans {
            let reservation = (span, job);
            if !self.spans.contains(&reservation) {
                self.spans.push(reservation);
            }
        }
    }

    pub(super) fn release(&mut self, job: Ticket) {
        let Some(keys) = self.jobs.remove(&job) else { return };
        for key in keys {
            self.keys.remove(&(key, job));
        }
        self.spans.retain(|(_, owner)| *owner != job);
    }

    /// The last job before `job` that has reserved a key.
    pub(super) fn predecessor(&self, job: Ticket, key: &Key) -> Option<Ticket> {
        let earlier = (key.clone(), Ticket::default())..(key.clone(), job);
        let by_key = self.keys.range(earlier).next_back().map(|(_, owner)| *owner);

        let spans = self.spans.iter().filter(|(span, owner)| *owner < job && span.holds(key));
        spans.map(|(_, owner)| *owner).max().max(by_key)
    }

    /// The last job before `job` that has reserved any key of a span.
    pub(super) fn predecessor_in(&self, job: Ticket, span: &Span) -> Option<Ticket> {
        let by_key = self.keys.iter().filter(|(key, _)| span.holds(key)).map(|(_, owner)| *owner);
        let by_span = self.spans.iter().filter(|(other, _)| other.overlaps(span));
        by_key.chain(by_span.map(|(_, owner)| *owner)).filter(|owner| *owner < job).max()
    }
}

impl KeySet {
    pub(super) fn of<'a>(keys: impl IntoIterator<Item = &'a Key>) -> Self {
        Self { keys: keys.into_iter().cloned().collect(), spans: Vec::new() }
    }

    /// Adds all keys of these spans.
    pub(super) fn with_spans(self, spans: Vec<Span>) -> Self {
        Self { spans, ..self }
    }

    /// What a write names, except in Redis commands that only read. Scripts and a few commands can
    /// write other keys, too.
    pub(super) fn declared_by(write: &ClientWrite) -> Self {
        let mut declared = Self::of(write.keys());
        match write {
            ClientWrite::Redis(pipeline) => {
                for call in pipeline.units.iter().flat_map(Unit::calls) {
                    if call.command().is_ok_and(|command| command.access > Access::Read) {
                        call.add_keys(&mut declared.keys);
                    }
                }
            }
            ClientWrite::DeleteSpan { span, .. } | ClientWrite::DeleteForward { span, .. } => {
                declared.spans.push(span.clone());
            }
            ClientWrite::Key(_) | ClientWrite::Txn(_) | ClientWrite::RaiseVersions(_) => {}
        }
        declared
    }
}

/// Observes the keys that one job uses while it executes.
pub(super) struct OrderCheck<'a> {
    order: &'a WriteOrder,
    job: Ticket,
    /// The last earlier job whose keys the current unit has used.
    predecessor: Cell<Option<Ticket>>,
    written: RefCell<KeySet>,
}

impl<'a> OrderCheck<'a> {
    pub(super) fn new(order: &'a WriteOrder, job: Ticket) -> Self {
        Self { order, job, predecessor: Cell::default(), written: RefCell::default() }
    }

    /// Records that the current unit uses a key or a span.
    #[cold]
    pub(super) fn record(&self, permission: Permission<'_>) {
        let mut written = self.written.borrow_mut();
        let predecessor = match permission {
            Permission::Read(key) => self.order.predecessor(self.job, key),
            Permission::Write(key) => {
                if written.keys.len() < WRITTEN_KEYS_MAX && written.keys.last() != Some(key) {
                    written.keys.push(key.clone());
                }
                self.order.predecessor(self.job, key)
            }
            Permission::Flush(span) if !written.spans.contains(span) => {
                written.spans.push(span.clone());
                self.order.predecessor_in(self.job, span)
            }
            Permission::Flush(_) | Permission::List(_) | Permission::Publish(_) => None,
        };
        self.predecessor.set(self.predecessor.get().max(predecessor));
    }

    /// Ends a Redis unit, or else an HTTP write.
    ///
    /// # Errors
    /// If it must wait for an earlier job (rule 2).
    pub(super) fn admit(&self, unit: Option<&Unit>) -> Result<(), Abort> {
        match self.predecessor.take() {
            Some(job) if !unit.is_some_and(may_overtake) => Err(Abort::Wait(Wait::Write(job))),
            Some(_) | None => Ok(()),
        }
    }

    /// What the job has written, even if that was rolled back.
    pub(super) fn into_written(self) -> KeySet {
        self.written.into_inner()
    }
}

/// Whether a unit pops from a list, or confirms or returns such a pop. A push that arrives late
/// undoes no pop. Any other blocking command overtakes, too, because it has a timeout of its own.
fn may_overtake(unit: &Unit) -> bool {
    match unit {
        Unit::Pop(_) | Unit::Confirm(_) | Unit::Return(_) | Unit::Extend(_) => true,
        Unit::Call(call) => call.command().is_ok_and(|command| command.timeout.is_some()),
        Unit::Exec(_) | Unit::Stamp(_) | Unit::LastId(_) | Unit::Receipt => false,
    }
}
