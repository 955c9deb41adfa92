//! What a stream remembers to recognize a repeated `XADD IDMP`.
//!
//! A receipt expires by the time in the id of its entry, as in Redis. Commands ignore expired
//! receipts, and each new receipt removes some of them.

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

/// About the memory of a receipt in all indexes, without its names, in bytes.
const RECEIPT_BYTES: usize = 384;
/// The same for the first nodes of the indexes.
const INDEXES_BYTES: usize = 4096;
/// More receipts are freed by another thread.
const FREED_INLINE_MAX: usize = 4096;

/// The receipts of a stream.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Receipts {
    settings: Idempotency,
    by_age: OrdSet<Receipt>,
    /// By producer and idempotent id.
    by_name: OrdMap<(Element, Element), EntryId>,
    /// The producer, the entry and the idempotent id.
    by_producer: OrdSet<(Element, EntryId, Element)>,
    /// The number of receipts of each producer.
    counts: OrdMap<Element, usize>,
    summary: Summary,
}

/// Records which entry a message of a producer has become.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Receipt {
    /// The entry. The stream may no longer have it.
    pub id: EntryId,
    /// The producer's name.
    pub producer: Element,
    /// The idempotent id, which identifies a message of this producer.
    pub iid: Element,
}

/// The limits and the counters of a stream's receipts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Idempotency {
    /// How long a receipt is valid, in seconds.
    pub duration_s: u64,
    /// The most receipts of one producer.
    pub max_size: u64,
    /// The number of receipts that were ever added.
    pub added: u64,
    /// The number of repeated messages.
    pub duplicates: u64,
}

/// A change of [`Receipts`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReceiptMutation {
    /// Replaces the limits and the counters.
    Configure(Idempotency),
    /// Adds a receipt, or replaces that of the same message.
    Insert(Receipt),
    /// Removes a receipt.
    Remove(Receipt),
    /// Removes this many of the oldest receipts.
    Expire(usize),
}

impl Receipts {
    /// The limits and the counters.
    pub fn settings(&self) -> Idempotency {
        self.settings
    }

    /// All receipts, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Receipt> {
        self.by_age.iter()
    }

    /// The number of receipts.
    pub fn count(&self) -> usize {
        self.by_age.len()
    }

    /// The producers, and their numbers of receipts.
    pub(crate) fn producers(&self) -> &OrdMap<Element, usize> {
        &self.counts
    }

    /// The receipts of a producer, oldest first.
    pub(crate) fn of(&self, producer: &Element) -> impl Iterator<Item = Receipt> {
        let first = (producer.clone(), EntryId::MIN, Element::from(&b""[..]));
        let count = self.counts.get(producer).copied().unwrap_or(0);
        let own = self.by_producer.range(first..).take(count).cloned();
        own.map(|(producer, id, iid)| Receipt { id, producer, iid })
    }

    /// The entry of a message, even if its receipt has expired.
    pub(crate) fn get(&self, producer: &Element, iid: &Element) -> Option<EntryId> {
        self.by_name.get(&(producer.clone(), iid.clone())).copied()
    }

    /// Whether a receipt for this entry has expired.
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
        size_of::<Self>() + len.min(1) * INDEXES_BYTES + len * RECEIPT_BYTES + bytes
    }

    /// The settings, and the receipts that a page takes after `skipped` of them.
    pub(super) fn slice(&self, skipped: usize, space: &mut PageSpace) -> Self {
        let mut slice = Self::default();
        slice.settings = self.settings;
        for receipt in self.iter().skip(skipped).take_while(|it| space.takes(it.bytes())) {
            slice.insert(receipt);
        }
        slice
    }

    /// The mutations that turn `old` into these receipts.
    pub(super) fn changes_since(&self, old: &Self) -> impl Iterator<Item = ReceiptMutation> {
        let changes = old.by_age.diff(&self.by_age).map(|change| match change {
            DiffItem::Add(receipt) => ReceiptMutation::Insert(receipt.clone()),
            DiffItem::Remove(receipt) => ReceiptMutation::Remove(receipt.clone()),
        });
        let is_configured = self.settings != old.settings;
        changes.chain(is_configured.then_some(ReceiptMutation::Configure(self.settings)))
    }

    pub(super) fn apply(&mut self, mutation: &ReceiptMutation) {
        match mutation {
            ReceiptMutation::Configure(settings) => self.settings = *settings,
            ReceiptMutation::Insert(receipt) => self.insert(receipt),
            ReceiptMutation::Remove(receipt) => self.remove(receipt),
            ReceiptMutation::Expire(count) if *count >= self.count() => {
                self.settings = mem::take(self).settings;
            }
            ReceiptMutation::Expire(count) => {
                for receipt in self.by_age.clone().iter().take(*count) {
                    self.remove(receipt);
                }
            }
        }
    }

    fn insert(&mut self, receipt: &Receipt) {
        let Receipt { id, producer, iid } = receipt.clone();
        if let Some(id) = self.get(&producer, &iid) {
            self.remove(&Receipt { id, ..receipt.clone() });
        }
        self.summary += receipt.summary();
        self.by_age.insert(receipt.clone());
        *self.counts.entry(producer.clone()).or_default() += 1;
        self.by_name.insert((producer.clone(), iid.clone()), id);
        self.by_producer.insert((producer, id, iid));
    }

    fn remove(&mut self, receipt: &Receipt) {
        let Some(Receipt { id, producer, iid }) = self.by_age.remove(receipt) else { return };
        self.summary -= receipt.summary();
        match self.counts.get_mut(&producer) {
            Some(count @ 2..) => *count -= 1,
            _ => _ = self.counts.remove(&producer),
        }
        self.by_name.remove(&(producer.clone(), iid.clone()));
        self.by_producer.remove(&(producer, id, iid));
    }
}

impl Drop for Receipts {
    fn drop(&mut self) {
        if self.count() > FREED_INLINE_MAX {
            free::later((mem::take(&mut self.by_age), mem::take(&mut self.by_name)));
            free::later((mem::take(&mut self.by_producer), mem::take(&mut self.counts)));
        }
    }
}

impl Receipt {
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

impl ReceiptMutation {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Configure(_) => 4 * NUMBER_BYTES,
            Self::Insert(receipt) | Self::Remove(receipt) => receipt.bytes(),
            Self::Expire(_) => NUMBER_BYTES,
        }
    }
}
