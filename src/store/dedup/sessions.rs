//! Sessions of coordinators: the newest write of each slot, and its result.
//!
//! A command opens a session. The session ends after a long idle time, or when it is evicted for
//! another. The group refuses writes of a session that is not open, so evicting a session can't
//! make a write take effect twice.
//!
//! A write with a higher sequence number than the last one in its slot is new. The same number is a
//! duplicate, and gets the same result. A lower number is stale: the coordinator may have reported
//! the write's outcome as unknown and moved on, so the write must no longer take effect.
//!
//! A slot may never be used again. So coordinators *acknowledge* all but small results. That frees
//! the result, and keeps its sequence number.

use imbl::OrdMap;
use keyspace::invariants::subtract;
use sagedb_base::invariant;
use sagedb_base::knobs;
use sagedb_base::limits::{SESSION_IDLE_MAX, SESSION_SLOTS_MAX, SESSIONS_MAX};
use sagedb_protocol::command::Outcome;
use sagedb_protocol::output::{Applied, Output};
use sagedb_types::clock::TimestampMs;
use sagedb_types::error::Decline;
use sagedb_types::ids::{Index, SessionId};
use sagedb_types::kv::write_id::SessionWriteId;

use super::Remembered;
use crate::store::digest::{HashSum, hash_of};

const MINUTE_MS: u64 = 60_000;

/// The open sessions of a group.
#[derive(Clone, PartialEq, Debug, Default)]
pub(in crate::store) struct Sessions {
    open: OrdMap<SessionId, SessionSlots>,
    /// The number of results in all sessions.
    results: u64,
    /// The memory that the results take beyond a fixed size, in bytes.
    bytes: u64,
    hash: HashSum,
    /// See [`Dedup::skip_hashes`](super::Dedup::skip_hashes).
    pub(super) skips_hashes: bool,
}

#[derive(Clone, PartialEq, Debug, Default)]
struct SessionSlots {
    /// When the session was last used. Whole minutes, so that the state seldom changes.
    used_min: u64,
    slots: OrdMap<u32, Slot>,
    /// The memory of the results that the coordinator has yet to acknowledge, in bytes.
    unacknowledged_bytes: u64,
}

/// The newest write of a slot.
#[derive(Clone, PartialEq, Debug)]
struct Slot {
    seq: u64,
    applied: Applied,
    /// The hash of the record.
    hash: u64,
    /// See [`Applied::bytes`].
    bytes: u64,
}

impl Slot {
    fn new(write: SessionWriteId, applied: Applied, skips_hash: bool) -> Self {
        let hash = if skips_hash {
            0
        } else {
            hash_of(&Remembered::Slot { write, applied: applied.clone() })
        };
        Self { seq: write.seq, bytes: applied.bytes(), applied, hash }
    }

    fn is_acknowledged(&self) -> bool {
        matches!(self.applied.result, Ok(Output::Acknowledged))
    }

    /// The bytes that wait for an acknowledgement. Coordinators don't acknowledge small results.
    fn unacknowledged_bytes(&self) -> u64 {
        if self.bytes > knobs::SMALL_ANSWER_BYTES_MAX.get() as u64 { self.bytes } else { 0 }
    }
}

impl Sessions {
    /// Opens a session, unless it is open. Ends idle sessions and, if there are too many, the least
    /// recently used one. Takes O(n).
    pub(in crate::store) fn open(&mut self, id: SessionId, now: TimestampMs) {
        self.end_idle(now);
        if self.open.contains_key(&id) {
            return;
        }

        if self.open.len() >= SESSIONS_MAX {
            let oldest = self.open.iter().min_by_key(|(id, session)| (session.used_min, **id));
            if let Some(oldest) = oldest.map(|(id, _)| *id) {
                self.end(oldest);
            }
        }
        self.insert(id, now / MINUTE_MS);
    }

    /// The outcome of a write; `None` if it is new.
    pub(super) fn look_up(&self, write: SessionWriteId) -> Option<Outcome> {
        let Some(session) = self.open.get(&write.session) else { return Some(Outcome::NoSession) };
        if write.slot >= SESSION_SLOTS_MAX {
            return Some(Outcome::NoSession);
        }

        match session.slots.get(&write.slot) {
            Some(slot) if slot.seq == write.seq && !slot.is_acknowledged() => {
                Some(Outcome::Applied(slot.applied.clone()))
            }
            Some(slot) if slot.seq >= write.seq => Some(Outcome::Superseded),
            Some(_) | None => None,
        }
    }

    /// Remembers the result of a new write, in place of the previous one in its slot.
    pub(in crate::store) fn keep(
        &mut self,
        write: SessionWriteId,
        applied: Applied,
        now: TimestampMs,
    ) {
        let session = match self.open.get_mut(&write.session) {
            Some(session) if write.slot < SESSION_SLOTS_MAX => Some(session),
            Some(_) | None => None,
        };
        invariant!(session.is_some(), "write {write:?} takes effect without an open session");
        let Some(session) = session else { return };

        // Each write keeps its session from ending as idle.
        let now_min = now / MINUTE_MS;
        if session.used_min < now_min {
            self.hash.remove(session_hash(write.session, session.used_min));
            self.hash.add(session_hash(write.session, now_min));
            session.used_min = now_min;
        }

        let slot = Slot::new(write, applied, self.skips_hashes);
        self.hash.add(slot.hash);
        self.bytes += slot.bytes;
        session.unacknowledged_bytes += slot.unacknowledged_bytes();

        match session.slots.insert(write.slot, slot) {
            Some(old) => {
                // The parts of a pipeline that has woken a blocked client share one id.
                invariant!(old.seq <= write.seq, "write {write:?} takes effect after {}", old.seq);
                session.unacknowledged_bytes =
                    subtract(session.unacknowledged_bytes, old.unacknowledged_bytes());
                self.forget(&old);
            }
            None => self.results += 1,
        }
    }

    /// Consumes a write id, unless it has been used. The write can then no longer take effect.
    pub(in crate::store) fn use_up(
        &mut self,
        write: SessionWriteId,
        index: Index,
        now: TimestampMs,
    ) {
        if self.look_up(write).is_none() {
            self.keep(write, Applied { index, ts: now, result: Err(Decline::Abandoned) }, now);
        }
    }

    /// Frees the results of writes, and consumes the ids of those that have not arrived. Also ends
    /// idle sessions: a coordinator that has died acknowledges nothing.
    pub(in crate::store) fn acknowledge(
        &mut self,
        writes: &[SessionWriteId],
        index: Index,
        now: TimestampMs,
    ) {
        for write in writes {
            if let None | Some(Outcome::Applied(_)) = self.look_up(*write) {
                let applied = Applied { index, ts: now, result: Ok(Output::Acknowledged) };
                self.keep(*write, applied, now);
            }
        }

        self.end_idle(now);
    }

    /// The memory of the results that a coordinator has yet to acknowledge, in bytes.
    pub(super) fn unacknowledged_bytes(&self, session: SessionId) -> u64 {
        self.open.get(&session).map_or(0, |session| session.unacknowledged_bytes)
    }

    /// The memory that the results take beyond a fixed size, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// All records: each session before its results.
    pub(super) fn remembered(&self) -> impl Iterator<Item = Remembered> + '_ {
        self.open.iter().flat_map(|(id, session)| {
            let id = *id;
            let used_min = session.used_min;
            let slots = session.slots.iter().map(move |(number, slot)| {
                let write = SessionWriteId { session: id, slot: *number, seq: slot.seq };
                Remembered::Slot { write, applied: slot.applied.clone() }
            });
            std::iter::once(Remembered::Session { session: id, used_min }).chain(slots)
        })
    }

    /// The number of records.
    pub(super) fn count(&self) -> u64 {
        self.open.len() as u64 + self.results
    }

    /// The hash of all records.
    pub(super) fn hash(&self) -> u64 {
        self.hash.get()
    }

    /// Restores a session.
    pub(super) fn restore(&mut self, id: SessionId, used_min: u64) -> Result<(), &'static str> {
        if self.open.len() >= SESSIONS_MAX {
            return Err("too many sessions");
        }
        if self.open.contains_key(&id) {
            return Err("a session occurs twice");
        }
        self.insert(id, used_min);
        Ok(())
    }

    /// Restores a result.
    pub(super) fn restore_slot(
        &mut self,
        write: SessionWriteId,
        applied: Applied,
    ) -> Result<(), &'static str> {
        let session = self.open.get_mut(&write.session).ok_or("a result without a session")?;
        if write.slot >= SESSION_SLOTS_MAX || session.slots.contains_key(&write.slot) {
            return Err("a slot that does not exist, or two results in one slot");
        }

        let slot = Slot::new(write, applied, self.skips_hashes);
        self.hash.add(slot.hash);
        self.bytes += slot.bytes;
        session.unacknowledged_bytes += slot.unacknowledged_bytes();
        self.results += 1;
        session.slots.insert(write.slot, slot);
        Ok(())
    }

    fn insert(&mut self, id: SessionId, used_min: u64) {
        self.hash.add(session_hash(id, used_min));
        self.open.insert(id, SessionSlots { used_min, ..SessionSlots::default() });
    }

    fn end_idle(&mut self, now: TimestampMs) {
        let idle_max_min = SESSION_IDLE_MAX.as_secs() / 60;
        let now_min = now / MINUTE_MS;
        let is_idle =
            |session: &SessionSlots| session.used_min.saturating_add(idle_max_min) < now_min;
        let idle: Vec<_> =
            self.open.iter().filter(|(_, session)| is_idle(session)).map(|(id, _)| *id).collect();

        for id in idle {
            self.end(id);
        }
    }

    fn end(&mut self, id: SessionId) {
        let Some(session) = self.open.remove(&id) else { return };
        self.hash.remove(session_hash(id, session.used_min));
        self.results = subtract(self.results, session.slots.len() as u64);
        for (_, slot) in session.slots {
            self.forget(&slot);
        }

        invariant!(
            !self.open.is_empty() || (self.results == 0 && self.bytes == 0),
            "{} results of {} bytes have no session",
            self.results,
            self.bytes
        );
    }

    /// Subtracts a slot that was removed from the hash and the size.
    fn forget(&mut self, slot: &Slot) {
        self.hash.remove(slot.hash);
        self.bytes = subtract(self.bytes, slot.bytes);
    }
}

fn session_hash(session: SessionId, used_min: u64) -> u64 {
    hash_of(&Remembered::Session { session, used_min })
}
