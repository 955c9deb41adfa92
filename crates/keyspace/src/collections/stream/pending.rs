//! The pending entries of a consumer group.

use serde::{Deserialize, Serialize};

use super::entry::EntryId;
use super::summary::{NUMBER_BYTES, summary_of};
use crate::TimestampMs;
use crate::collections::Element;
use crate::tree::Summary;

/// How much of its owner's name is hashed again for each pending entry, in bytes.
const HASHED_NAME_BYTES_MAX: usize = 256;

/// An entry that was delivered and is not acknowledged. The stream may no longer have it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PendingEntry {
    pub(super) owner: Owner,
    /// Its last delivery. The time of a released entry is 0.
    pub delivery: Delivery,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Owner {
    Consumer(Element),
    Released { order: u64 },
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Priority {
    Released(u64),
    Delivered(TimestampMs),
}

/// A pending entry without an owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReleasedEntry {
    /// Its id.
    pub id: EntryId,
    /// Greater for an entry that was released later.
    pub order: u64,
    /// The number of deliveries so far.
    pub count: u64,
}

/// The last delivery of a pending entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Delivery {
    /// When it happened.
    pub time: TimestampMs,
    /// The number of deliveries so far.
    pub count: u64,
}

impl PendingEntry {
    /// The name of its owner, unless it is released.
    pub fn consumer(&self) -> Option<&Element> {
        if let Owner::Consumer(name) = &self.owner { Some(name) } else { None }
    }

    /// The name of its owner as Redis shows it: empty if it is released.
    pub fn owner_name(&self) -> &[u8] {
        self.consumer().map_or(&[], |name| name)
    }

    pub(super) fn as_released(&self, id: EntryId) -> Option<ReleasedEntry> {
        let Owner::Released { order } = self.owner else { return None };
        Some(ReleasedEntry { id, order, count: self.delivery.count })
    }

    pub(super) fn priority(&self) -> Priority {
        match self.owner {
            Owner::Consumer(_) => Priority::Delivered(self.delivery.time),
            Owner::Released { order } => Priority::Released(order),
        }
    }

    /// The owner's name doesn't count for the size, because it is stored and encoded only once.
    pub(super) fn summary(&self, id: EntryId) -> Summary {
        let numbers = [id.ms, id.sequence, self.delivery.time, self.delivery.count];
        let summary = match &self.owner {
            Owner::Consumer(name) => {
                summary_of(&name[..name.len().min(HASHED_NAME_BYTES_MAX)], numbers)
            }
            Owner::Released { order } => {
                summary_of(&[], [id.ms, id.sequence, 0, self.delivery.count, *order])
            }
        };
        Summary { bytes: numbers.len() * NUMBER_BYTES, ..summary }
    }
}

impl Delivery {
    /// The greatest count. `XNACK FATAL` marks an entry with it.
    pub const COUNT_MAX: u64 = i64::MAX.unsigned_abs();

    /// The delivery after this one.
    #[must_use]
    pub fn repeated(self, time: TimestampMs) -> Self {
        Self { time, count: self.count.saturating_add(1).min(Self::COUNT_MAX) }
    }

    /// The milliseconds since the delivery.
    pub fn idle(self, now: TimestampMs) -> u64 {
        now.saturating_sub(self.time)
    }
}
