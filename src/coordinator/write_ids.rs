//! This coordinator's session with one group, from which writes get their ids.
//!
//! A write id is a slot of the session and that slot's next sequence number. It lets the group
//! deduplicate retries. The next write in the slot has a higher number, so the group can discard
//! the result of the previous one.
//!
//! Low slots are reused first, so a group stores only as many results as there were writes in
//! flight. Nothing is kept on disk: a coordinator that starts opens new sessions.
//!
//! After a burst, high slots stay unused. So the session also collects the writes whose results are
//! not small, and the coordinator [acknowledges](super::acknowledgements) them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::mem;
use std::sync::Arc;

use parking_lot::Mutex;
use sagedb_base::knobs;
use sagedb_base::limits::SESSION_SLOTS_MAX;
use sagedb_protocol::kv::Written;
use sagedb_types::error::Error;
use sagedb_types::ids::SessionId;
use sagedb_types::kv::write_id::SessionWriteId;

/// The session with one group, if one is open.
#[derive(Debug, Default)]
pub(super) struct GroupSession {
    open: Mutex<Option<Arc<Slots>>>,
    /// Locked while a session is being opened.
    pub(super) opening: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct Slots {
    session: SessionId,
    state: Mutex<SlotState>,
}

#[derive(Debug, Default)]
struct SlotState {
    /// The last sequence number of each slot.
    seqs: Vec<u64>,
    free: BinaryHeap<Reverse<u32>>,
    /// By slot, the sequence number of the last write that is to be acknowledged.
    unacknowledged: BTreeMap<u32, u64>,
}

/// Guard for a slot that one write uses. Dropping it frees the slot.
#[derive(Debug)]
pub(super) struct WriteSlot {
    slots: Arc<Slots>,
    pub(super) write: SessionWriteId,
    /// Whether the group may have a result of the write that is worth freeing.
    pub(super) must_acknowledge: bool,
}

/// Why a write can't get a slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum NoSlot {
    NoSession,
    Full,
}

impl GroupSession {
    pub(super) fn slot(&self) -> Result<WriteSlot, NoSlot> {
        let slots = self.open.lock().clone().ok_or(NoSlot::NoSession)?;
        let write = slots.take().ok_or(NoSlot::Full)?;
        Ok(WriteSlot { slots, write, must_acknowledge: false })
    }

    pub(super) fn is_open(&self) -> bool {
        self.open.lock().is_some()
    }

    pub(super) fn set_open(&self, session: SessionId) {
        *self.open.lock() = Some(Arc::new(Slots { session, state: Mutex::default() }));
    }

    /// Takes the writes that are to be acknowledged.
    pub(super) fn take_unacknowledged(&self) -> Vec<SessionWriteId> {
        let Some(slots) = self.open.lock().clone() else { return Vec::new() };
        let writes = mem::take(&mut slots.state.lock().unacknowledged);
        let session = slots.session;
        writes.into_iter().map(|(slot, seq)| SessionWriteId { session, slot, seq }).collect()
    }

    /// Puts back writes whose acknowledgement has failed.
    pub(super) fn restore_unacknowledged(&self, writes: &[SessionWriteId]) {
        let Some(slots) = self.open.lock().clone() else { return };
        let mut state = slots.state.lock();
        for write in writes.iter().filter(|write| write.session == slots.session) {
            let newest = state.unacknowledged.entry(write.slot).or_default();
            *newest = write.seq.max(*newest);
        }
    }

    /// Forgets the session of `slot`, which the group has ended. A newer session stays open.
    pub(super) fn forget(&self, slot: &WriteSlot) {
        self.open.lock().take_if(|open| open.session == slot.write.session);
    }
}

impl Slots {
    /// Takes the lowest free slot, or adds a slot. Returns `None` if the session is full.
    fn take(&self) -> Option<SessionWriteId> {
        let mut state = self.state.lock();
        let slot = if let Some(Reverse(free)) = state.free.pop() {
            free
        } else {
            let next = u32::try_from(state.seqs.len()).ok()?;
            if next >= SESSION_SLOTS_MAX {
                return None;
            }
            state.seqs.push(0);
            next
        };

        let seq = state.seqs.get_mut(slot as usize)?;
        *seq += 1;
        Some(SessionWriteId { session: self.session, slot, seq: *seq })
    }
}

impl WriteSlot {
    /// Records how the write has ended. A result that is large or unknown must be acknowledged.
    pub(super) fn finish(&mut self, result: &Result<Written, Error>) {
        let small = knobs::SMALL_ANSWER_BYTES_MAX.get().min(knobs::SESSION_ANSWER_BYTES_MAX.get());
        self.must_acknowledge = match result {
            Ok(written) => written.output.bytes() > small as u64,
            Err(error) => matches!(error, Error::OutcomeUnknown { .. }),
        };
    }
}

impl Drop for WriteSlot {
    fn drop(&mut self) {
        let mut state = self.slots.state.lock();
        state.free.push(Reverse(self.write.slot));
        if self.must_acknowledge {
            state.unacknowledged.insert(self.write.slot, self.write.seq);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(slot: &WriteSlot) -> (u64, u32, u64) {
        let SessionWriteId { session, slot, seq } = slot.write;
        (session.0, slot, seq)
    }

    #[test]
    fn an_id_is_used_once_and_the_lowest_slot_first() {
        let session = GroupSession::default();
        assert_eq!(session.slot().err(), Some(NoSlot::NoSession));
        session.set_open(SessionId(7));
        let slots: Vec<_> = (0..3).map(|_| session.slot().expect("a slot")).collect();
        assert_eq!(slots.iter().map(id).collect::<Vec<_>>(), [(7, 0, 1), (7, 1, 1), (7, 2, 1)]);
        drop(slots);
        let one = session.slot().expect("a slot");
        let two = session.slot().expect("a slot");
        assert_eq!((id(&one), id(&two)), ((7, 0, 2), (7, 1, 2)));
        drop(one);
        assert_eq!(session.slot().as_ref().map(id), Ok((7, 0, 3)));
    }

    #[test]
    fn the_end_of_a_session_does_not_affect_a_later_one() {
        let session = GroupSession::default();
        session.set_open(SessionId(7));
        let old = session.slot().expect("a slot");
        session.forget(&old);
        assert_eq!(session.slot().err(), Some(NoSlot::NoSession));
        session.set_open(SessionId(8));
        session.forget(&old);
        drop(old);
        assert_eq!(session.slot().as_ref().map(id), Ok((8, 0, 1)));
    }

    #[test]
    fn the_number_of_slots_is_limited() {
        let session = GroupSession::default();
        session.set_open(SessionId(7));
        let mut slots: Vec<_> =
            (0..SESSION_SLOTS_MAX).map(|_| session.slot().expect("a slot")).collect();
        assert_eq!(session.slot().err(), Some(NoSlot::Full));
        slots.truncate(5);
        assert_eq!(session.slot().as_ref().map(id), Ok((7, 5, 2)));
    }
}
