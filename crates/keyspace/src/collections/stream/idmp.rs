//! Redis's idempotent producers. A stream keeps an *IDMP entry* for each recent message, to
//! recognize a repeated `XADD IDMP`.
//!
//! An IDMP entry expires by the time in the id of its stream entry, as in Redis. Commands ignore
//! expired IDMP entries, and each new IDMP entry removes some of them.

use std::mem;
use std::ops::RangeInclusive;

use imbl::ordset::DiffItem;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::entry::EntryId;
use super::summary::{ID_BYTES, NUMBER_BYTES, summary_of};
use crate::collections::{Element, PageSpace};
use crate::tree::{Record, Summary};
use crate::{TimestampMs, free};

/// About the memory of an IDMP entry in all indexes, without its names, in bytes.
const IDMP_ENTRY_BYTES: usize = 384;
/// The same for the first nodes of the indexes.
const INDEXES_BYTES: usize = 4096;
/// More IDMP entries are freed by another thread.
const FREED_INLINE_MAX: usize = 4096;

/// The IDMP entries of a stream.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct IdmpEntries {
    settings: Idempotency,
    by_age: OrdSet<IdmpEntry>,
    /// By producer and idempotent id.
    by_name: OrdMap<(Element, Element), EntryId>,
    /// The producer, the entry and the idempotent id.
    by_producer: OrdSet<(Element, EntryId, Element)>,
    /// The number of IDMP entries of each producer.
    counts: OrdMap<Element, usize>,
    summary: Summary,
}

/// Records which stream entry a message of a producer has become.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct IdmpEntry {
    /// The stream entry. The stream may no longer have it.
    pub id: EntryId,
    /// The producer's name.
    pub producer: Element,
    /// The idempotent id, which identifies a message of this producer.
    pub iid: Element,
}

/// The limits and the counters of a stream's IDMP entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Idempotency {
    /// How long an IDMP entry is valid, in seconds.
    pub duration_s: u64,
    /// The most IDMP entries of one producer.
    pub max_size: u64,
    /// The number of IDMP entries that were ever added.
    pub added: u64,
    /// The number of repeated messages.
    pub duplicates: u64,
}

/// A change of [`IdmpEntries`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum IdmpMutation {
    /// Replaces the limits and the counters.
    Configure(Idempotency),
    /// Adds an IDMP entry, or replaces that of the same message.
    Insert(IdmpEntry),
    /// Removes an IDMP entry.
    Remove(IdmpEntry),
    /// Removes this many of the oldest IDMP entries.
    Expire(usize),
}

impl IdmpEntries {
    /// The limits and the counters.
    pub fn settings(&self) -> Idempotency {
        self.settings
    }

    /// All IDMP entries, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &IdmpEntry> {
        self.by_age.iter()
    }

    /// The number of IDMP entries.
    pub fn count(&self) -> usize {
        self.by_age.len()
    }

    /// The producers, and their numbers of IDMP entries.
    pub(crate) fn producers(&self) -> &OrdMap<Element, usize> {
        &self.counts
    }

    /// The IDMP entries of a producer, oldest first.
    pub(crate) fn of(&self, producer: &Element) -> impl Iterator<Item = IdmpEntry> {
        let first = (producer.clone(), EntryId::MIN, Element::from(&b""[..]));
        let count = self.counts.get(producer).copied().unwrap_or(0);
        let own = self.by_producer.range(first..).take(count).cloned();
        own.map(|(producer, id, iid)| IdmpEntry { id, producer, iid })
    }

    /// The stream entry of a message, even if its IDMP entry has expired.
    pub(crate) fn get(&self, producer: &Element, iid: &Element) -> Option<EntryId> {
        self.by_name.get(&(producer.clone(), iid.clone())).copied()
    }

    /// Whether an IDMP entry for this stream entry has expired.
    pub(crate) fn is_expired(&self, id: EntryId, now: TimestampMs) -> bool {
        now.saturating_sub(id.ms) / 1000 >= self.settings.duration_s
    }

    pub(super) fn is_used(&self) -> bool {
        self.count() > 0 || self.settings != Idempotency::default()
    }

    /// Empty if unused, so that streams of SageDB 0.1.0 keep their digests.
    pub(super) fn summary(&self) -> Summary {
        if !self.is_used() {
            return Summary::default();
        }
        let Idempotency { duration_s, max_size, added, duplicates } = self.settings;
        self.summary + summary_of(&[], [duration_s, max_size, added, duplicates])
    }

    pub(super) fn memory(&self) -> usize {
        let Summary { len, bytes, .. } = self.summary;
        size_of::<Self>() + len.min(1) * INDEXES_BYTES + len * IDMP_ENTRY_BYTES + bytes
    }

    /// The settings, and the IDMP entries that a page takes after `skipped` of them.
    pub(super) fn slice(&self, skipped: usize, space: &mut PageSpace) -> Self {
        let mut slice = Self::default();
        slice.settings = self.settings;
        for entry in self.iter().skip(skipped).take_while(|it| space.takes(it.bytes())) {
            slice.insert(entry);
        }
        slice
    }

    /// The mutations that turn `old` into these IDMP entries.
    pub(super) fn changes_since(&self, old: &Self) -> impl Iterator<Item = IdmpMutation> {
        let changes = old.by_age.diff(&self.by_age).map(|change| match change {
            DiffItem::Add(entry) => IdmpMutation::Insert(entry.clone()),
            DiffItem::Remove(entry) => IdmpMutation::Remove(entry.clone()),
        });
        let is_configured = self.settings != old.settings;
        changes.chain(is_configured.then_some(IdmpMutation::Configure(self.settings)))
    }

    pub(super) fn apply(&mut self, mutation: &IdmpMutation) {
        match mutation {
            IdmpMutation::Configure(settings) => self.settings = *settings,
            IdmpMutation::Insert(entry) => self.insert(entry),
            IdmpMutation::Remove(entry) => self.remove(entry),
            IdmpMutation::Expire(count) if *count >= self.count() => {
                self.settings = mem::take(self).settings;
            }
            IdmpMutation::Expire(count) => {
                for entry in self.by_age.clone().iter().take(*count) {
                    self.remove(entry);
                }
            }
        }
    }

    fn insert(&mut self, entry: &IdmpEntry) {
        let IdmpEntry { id, producer, iid } = entry.clone();
        if let Some(id) = self.get(&producer, &iid) {
            self.remove(&IdmpEntry { id, ..entry.clone() });
        }
        self.summary += entry.summary();
        self.by_age.insert(entry.clone());
        *self.counts.entry(producer.clone()).or_default() += 1;
        self.by_name.insert((producer.clone(), iid.clone()), id);
        self.by_producer.insert((producer, id, iid));
    }

    fn remove(&mut self, entry: &IdmpEntry) {
        let Some(IdmpEntry { id, producer, iid }) = self.by_age.remove(entry) else { return };
        self.summary -= entry.summary();
        match self.counts.get_mut(&producer) {
            Some(count @ 2..) => *count -= 1,
            _ => _ = self.counts.remove(&producer),
        }
        self.by_name.remove(&(producer.clone(), iid.clone()));
        self.by_producer.remove(&(producer, id, iid));
    }
}

impl Drop for IdmpEntries {
    fn drop(&mut self) {
        if self.count() > FREED_INLINE_MAX {
            free::later((mem::take(&mut self.by_age), mem::take(&mut self.by_name)));
            free::later((mem::take(&mut self.by_producer), mem::take(&mut self.counts)));
        }
    }
}

impl IdmpEntry {
    pub(crate) fn bytes(&self) -> usize {
        ID_BYTES + NUMBER_BYTES + self.producer.len() + self.iid.len()
    }

    fn summary(&self) -> Summary {
        let names = Record { name: &self.producer, value: &self.iid }.summary().digest;
        Summary { bytes: self.bytes(), ..summary_of(&[], [self.id.ms, self.id.sequence, names]) }
    }
}

impl Idempotency {
    pub(crate) const DURATIONS_S: RangeInclusive<u64> = 1..=86_400;
    pub(crate) const MAX_SIZES: RangeInclusive<u64> = 1..=10_000;

    /// Whether Redis accepts the limits.
    pub(crate) fn is_valid(self) -> bool {
        Self::DURATIONS_S.contains(&self.duration_s) && Self::MAX_SIZES.contains(&self.max_size)
    }
}

/// The defaults of Redis. They are part of our formats.
impl Default for Idempotency {
    fn default() -> Self {
        Self { duration_s: 100, max_size: 100, added: 0, duplicates: 0 }
    }
}

impl IdmpMutation {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Configure(_) => 4 * NUMBER_BYTES,
            Self::Insert(entry) | Self::Remove(entry) => entry.bytes(),
            Self::Expire(_) => NUMBER_BYTES,
        }
    }
}
