//! The record of a document: its key and its sorted terms, packed for binary search.
//!
//! ```text
//! record  header │ count: u32 │ end of the key: u32 │ end of each entry: u32 … │ key │ entry …
//! header  written: u64 │ score: f64 │ length: u32 │ top frequency: u32
//! entry   term │ occurrence: u32 …
//! ```
//!
//! Only words and stems have occurrences. This layout exists only in memory.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{Buf, BufMut};
use keyspace::TimestampMs;
use keyspace::key::Key;

use super::terms::{self, Term};
use crate::schema::{FieldMask, TEXT_FIELDS_MAX};

/// The figures of a document that order results.
#[derive(Clone, Copy)]
pub(crate) struct Header {
    pub written: TimestampMs,
    /// From `SCORE` or `SCORE_FIELD`.
    pub score: f64,
    /// The number of words. Each counts with the weight of its field.
    pub length: u32,
    /// The same for the most frequent word.
    pub top_frequency: u32,
}

/// The position of a word in its document, and the slot of its field.
#[derive(Clone, Copy)]
pub(crate) struct Occurrence(u32);

impl Occurrence {
    const SLOTS: u32 = TEXT_FIELDS_MAX as u32;
    pub(super) const POSITION_MAX: u32 = u32::MAX / Self::SLOTS;

    pub(super) fn new(position: u32, slot: u16) -> Self {
        Self(position * Self::SLOTS + u32::from(slot))
    }

    pub(crate) fn position(self) -> u32 {
        self.0 / Self::SLOTS
    }

    pub(crate) fn slot(self) -> usize {
        (self.0 % Self::SLOTS) as usize
    }

    pub(crate) fn is_in(self, fields: FieldMask) -> bool {
        fields >> self.slot() & 1 == 1
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Record<'a> {
    pub header: Header,
    ends: &'a [[u8; 4]],
    /// The key and the entries.
    body: &'a [u8],
}

#[derive(Clone, Copy)]
pub(crate) struct Entry<'a> {
    pub term: &'a [u8],
    occurrences: &'a [u8],
}

impl Entry<'_> {
    pub(crate) fn occurrences(self) -> impl Iterator<Item = Occurrence> {
        self.occurrences.as_chunks().0.iter().map(|bytes| Occurrence(u32::from_le_bytes(*bytes)))
    }

    pub(crate) fn bytes(self) -> usize {
        self.term.len() + self.occurrences.len()
    }
}

impl<'a> Record<'a> {
    pub(super) fn pack(
        header: Header,
        key: &Key,
        terms: &BTreeMap<Term, Vec<Occurrence>>,
    ) -> Vec<u8> {
        let narrow = |size: usize| u32::try_from(size).expect("the analysis bounds a record");
        let mut packed = Vec::new();
        packed.put_u64_le(header.written);
        packed.put_f64_le(header.score);
        packed.put_u32_le(header.length);
        packed.put_u32_le(header.top_frequency);
        packed.put_u32_le(narrow(terms.len()));

        let mut body = key.as_bytes().to_vec();
        packed.put_u32_le(narrow(body.len()));
        for (term, occurrences) in terms {
            body.extend_from_slice(term);
            body.extend(occurrences.iter().flat_map(|occurrence| occurrence.0.to_le_bytes()));
            packed.put_u32_le(narrow(body.len()));
        }

        packed.extend(body);
        packed
    }

    /// Opens the result of [`Record::pack`], in O(1). It must not have left the process.
    pub(crate) fn new(mut packed: &'a [u8]) -> Self {
        let header = Header {
            written: packed.get_u64_le(),
            score: packed.get_f64_le(),
            length: packed.get_u32_le(),
            top_frequency: packed.get_u32_le(),
        };
        let count = packed.get_u32_le() as usize;
        let (ends, body) = packed.split_at((count + 1) * size_of::<u32>());
        Self { header, ends: ends.as_chunks().0, body }
    }

    pub(crate) fn key_bytes(self) -> &'a [u8] {
        &self.body[..offset(self.ends[0])]
    }

    pub(crate) fn key(self) -> Key {
        Key::new(self.key_bytes()).expect("the record was made of a key")
    }

    /// The entries whose terms are not below `start`, in order.
    pub(crate) fn entries_from(self, start: &[u8]) -> impl Iterator<Item = Entry<'a>> + use<'a> {
        // Each entry starts where its predecessor ends. The bytes behind a term don't affect the
        // comparison, because no bound of a range extends a whole term.
        let starts = &self.ends[..self.ends.len() - 1];
        let first = starts.partition_point(|entry| &self.body[offset(*entry)..] < start);

        self.ends[first..].windows(2).map(move |ends| {
            let (term, occurrences) = terms::split(&self.body[offset(ends[0])..offset(ends[1])]);
            Entry { term, occurrences }
        })
    }

    pub(crate) fn terms(self) -> impl Iterator<Item = &'a [u8]> {
        self.entries_from(&[]).map(|entry| entry.term)
    }

    pub(crate) fn terms_in(self, range: &Range<Term>) -> impl Iterator<Item = &'a [u8]> {
        let terms = self.entries_from(&range.start).map(|entry| entry.term);
        terms.take_while(|term| **term < *range.end)
    }

    pub(crate) fn has(self, term: &[u8]) -> bool {
        self.entries_from(term).next().is_some_and(|entry| entry.term == term)
    }
}

fn offset(bytes: [u8; 4]) -> usize {
    u32::from_le_bytes(bytes) as usize
}
