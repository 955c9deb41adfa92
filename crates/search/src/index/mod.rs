//! One version of an index, in persistent trees.
//!
//! ```text
//! postings    term     ──▶ document numbers, with positions      what a query matches
//! lengths     number   ──▶ number of words                       what scores the matches
//! entries     number   ──▶ key, time of the write, score         what breaks their ties
//! values      number   ──▶ value, for each sortable field        what sorts and groups them
//! records     number   ──▶ terms                                 what an update removes
//! keys        key      ──▶ number, deadline
//! deadlines   time, key                                          keys and fields that expire
//! failures    key      ──▶ why it is not indexed
//! ```
//!
//! A document keeps its number through updates, and a deletion removes its postings at once. So
//! there is no garbage to collect, and all counts are exact.
//!
//! An index doesn't depend on the time. It includes what has expired, and a search treats the keys
//! whose deadlines have passed as dirty.

mod blocks;
mod postings;
mod record;
mod values;
mod varint;

use std::num::NonZeroU32;
use std::sync::Arc;

use bytes::Buf;
use keyspace::TimestampMs;
use keyspace::item::Item;
use keyspace::key::Key;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;
use keyspace::tree::Tree;

pub(crate) use self::blocks::{Cursor, END};
use self::postings::Postings;
use self::record::Record;
pub(crate) use self::values::CellReader;
use self::values::Values;
use crate::column::{ARC_BYTES, Column};
use crate::document::terms;
use crate::document::{Analysis, Analyzed, Cell, Header, Words};
use crate::schema::{Definition, FieldType};
use crate::vectors::{GraphPolicy, Vector, Vectors};

/// A time at which nothing has expired.
const BEGINNING: TimestampMs = 0;
/// The estimated memory of a document without its key and its fields, in bytes.
const BYTES_PER_DOCUMENT: usize = size_of::<Entry>() + 24;
/// The same for a tag or a number, besides its term. It is less if many documents share the term.
const BYTES_PER_TERM: usize = 8;
/// The same for each byte of text.
const BYTES_PER_TEXT_BYTE: usize = 2;
/// The most steps for the estimate of one document.
const ESTIMATE_STEPS_MAX: usize = 1 << 17;
/// This many unused numbers can be tested in the time of a lookup in a tree.
const SHORT_GAP_MAX: u32 = 64;
/// A longer [`Key`] has an allocation of its own.
const INLINE_KEY_BYTES_MAX: usize = size_of::<Key>() - 1;

/// One version of an index. After a [flush](Self::flush), a clone takes O(1), and later updates
/// don't affect it.
///
/// All versions share their graphs, so of two clones that were both updated, discard one.
#[derive(Clone)]
pub struct Index {
    definition: Arc<Definition>,
    pub(crate) postings: Postings,
    /// [`Header::length`], or else 1. Each match of a word reads it, so it takes only four bytes.
    lengths: Column<NonZeroU32, 512>,
    entries: Column<Entry>,
    /// By the numbers of their fields.
    values: Arc<Vec<Values>>,
    records: Tree,
    keys: Tree,
    deadlines: Tree,
    pub(crate) failures: Tree,
    /// By the slots of their fields.
    pub(crate) vectors: Arc<Vec<Vectors>>,
    /// The sum of the lengths of all documents, in weighted words.
    pub(crate) total_length: u64,
    /// The memory of the keys in `entries` that are not inline.
    long_key_bytes: usize,
    /// The sum of the estimates in `records`.
    pub(crate) estimated_bytes: usize,
}

/// What only some matches need of their documents.
#[derive(Clone)]
struct Entry {
    key: Key,
    written: TimestampMs,
    header: Header,
}

impl Entry {
    fn long_key_bytes(&self) -> usize {
        let bytes = self.key.as_bytes().len();
        if bytes > INLINE_KEY_BYTES_MAX { ARC_BYTES + bytes } else { 0 }
    }
}

/// A document of an index.
#[derive(Clone, Copy)]
pub(crate) struct Document<'a> {
    index: &'a Index,
    pub number: u32,
}

impl<'a> Document<'a> {
    #[inline]
    fn entry(self) -> &'a Entry {
        self.index.entries.get(self.number).expect("a number in use has an entry")
    }

    pub(crate) fn key(self) -> &'a Key {
        &self.entry().key
    }

    pub(crate) fn written(self) -> TimestampMs {
        self.entry().written
    }

    pub(crate) fn header(self) -> Header {
        self.entry().header
    }

    /// The [length](Header::length) of a document that has words.
    #[inline]
    pub(crate) fn length(self) -> u32 {
        self.index.lengths.get(self.number).expect("a number in use has a length").get()
    }

    /// The value of the field with this number, unless it is missing or the field has no column.
    #[inline]
    pub(crate) fn cell(self, field: u16) -> Option<&'a Cell> {
        self.index.values[usize::from(field)].cells.get(self.number)
    }

    pub(crate) fn vectors(self, slot: usize) -> &'a [Vector] {
        self.index.vectors[slot].get(self.number)
    }

    pub(crate) fn record(self) -> Record<'a> {
        let packed = self.index.records.get(&self.number.to_be_bytes());
        Record::new(packed.expect("a document has a record"))
    }
}

/// The figures of an index, for metrics and the memory limit.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct IndexStats {
    /// The indexed documents.
    pub documents: usize,
    /// The keys that are not indexed because of an invalid field.
    pub failures: usize,
    /// The pairs of a term and a document.
    pub postings: usize,
    /// About the memory of this version, which Rust's allocator counts already.
    pub heap_bytes: usize,
    /// About the memory of the graphs, which it doesn't count.
    pub native_bytes: usize,
    /// About the memory that the backlog of the graphs will take.
    pub pending_bytes: usize,
    /// About the memory that rebuilding the graphs frees.
    pub reclaimable_bytes: usize,
    /// The vectors that wait for their insertion into a graph.
    pub graph_backlog: usize,
    /// The vector queries that a scan has answered.
    pub vector_scans: u64,
    /// The vector queries that a graph has answered.
    pub graph_searches: u64,
}

/// A value in [`Index::keys`]. A key that is no document can become one when a field expires.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct KeyState {
    number: Option<u32>,
    deadline: Option<TimestampMs>,
}

impl KeyState {
    /// The length tells which of the two are present.
    fn pack(self) -> Vec<u8> {
        let deadline = self.deadline.into_iter().flat_map(u64::to_be_bytes);
        deadline.chain(self.number.into_iter().flat_map(u32::to_be_bytes)).collect()
    }

    fn unpack(mut packed: &[u8]) -> Self {
        let deadline = packed.try_get_u64().ok();
        Self { number: packed.try_get_u32().ok(), deadline }
    }
}

impl Index {
    /// An index without documents.
    pub fn new(definition: Arc<Definition>, graphs: GraphPolicy) -> Self {
        let vectors = definition.schema.fields.iter().filter_map(|field| match field.kind {
            FieldType::Vector(vector) => Some(Vectors::new(vector, graphs)),
            _ => None,
        });
        Self {
            vectors: Arc::new(vectors.collect()),
            values: Arc::new(vec![Values::default(); definition.schema.fields.len()]),
            definition,
            lengths: Column::default(),
            entries: Column::default(),
            keys: Tree::default(),
            records: Tree::default(),
            postings: Postings::default(),
            deadlines: Tree::default(),
            failures: Tree::default(),
            total_length: 0,
            long_key_bytes: 0,
            estimated_bytes: 0,
        }
    }

    /// The definition of the index.
    pub fn definition(&self) -> &Arc<Definition> {
        &self.definition
    }

    /// Sets the item of a key as it is stored, even if it has expired; `None` for a deleted key.
    /// Call [`Index::flush`] after a batch of updates.
    ///
    /// # Panics
    /// Only because of a bug. The index may then be inconsistent.
    pub fn update(&mut self, key: &Key, item: Option<&Item>) {
        if !self.definition.covers(key) {
            return;
        }
        let Some(item) = item else { return self.set(key, Analysis::Excluded, None) };

        let budget = Budget::until(None);
        let analysis = self.definition.analyze(key, item, BEGINNING, Words::Needed, &budget);
        let analysis = analysis.expect("the budget has no end");
        let deadline = match analysis {
            Analysis::Excluded => {
                item.value.as_hash().and_then(|hash| hash.next_expiry(Some(BEGINNING)))
            }
            Analysis::Invalid(_) | Analysis::Valid(_) => item.next_expiry(BEGINNING),
        };
        self.set(key, analysis, deadline);
    }

    /// Completes the updates since the last flush, so that the index can be searched. The larger
    /// the batch, the less time each document takes.
    ///
    /// # Errors
    /// The budget has ended. The index must be discarded.
    pub fn flush(&mut self, budget: &Budget) -> Result<()> {
        self.postings.flush(budget)
    }

    /// The number of terms that the next flush changes. For each, it may copy about 1 KiB that it
    /// shares with older versions.
    pub fn unflushed_terms(&self) -> usize {
        self.postings.changed_terms()
    }

    /// Sets what a key is to the index. `deadline` is when that may change by itself.
    pub(crate) fn set(&mut self, key: &Key, analysis: Analysis, deadline: Option<TimestampMs>) {
        match &analysis {
            Analysis::Invalid(why) => self.failures.insert(key.as_bytes(), why.as_bytes()),
            Analysis::Excluded | Analysis::Valid(_) => self.failures.remove(key.as_bytes()),
        }

        let old = self.state_of(key);
        if let Some(number) = old.number {
            self.remove_terms(number);
        }

        let mut new = KeyState { number: None, deadline };
        if let Analysis::Valid(analyzed) = analysis {
            let number = old.number.unwrap_or_else(|| self.free_number());
            self.add_terms(number, key, &analyzed);
            self.set_values(number, analyzed.cells, analyzed.vectors);
            new.number = Some(number);
        } else if let Some(number) = old.number {
            self.set_values(number, Vec::new(), Vec::new());
        }

        if new != old {
            self.set_state(key.as_bytes(), old, new);
        }
    }

    /// The vector fields, whose graphs a background thread builds with [`Vectors::step`].
    pub fn vectors(&self) -> Vec<Vectors> {
        self.vectors.to_vec()
    }

    /// The current figures.
    pub fn stats(&self) -> IndexStats {
        let mut stats = IndexStats {
            documents: self.len(),
            failures: self.failures.len(),
            postings: self.postings.len(),
            heap_bytes: self.key_bytes() + self.record_bytes() + self.postings.memory(),
            ..IndexStats::default()
        };

        for field in self.vectors.iter().map(Vectors::stats) {
            stats.heap_bytes += field.heap_bytes;
            stats.native_bytes += field.graph.native_bytes;
            stats.pending_bytes += field.graph.pending_bytes;
            stats.reclaimable_bytes += field.graph.reclaimable_bytes;
            stats.graph_backlog += field.graph.backlog;
            stats.vector_scans += field.scans;
            stats.graph_searches += field.graph_searches;
        }
        stats
    }

    /// About the memory that deleting a key frees in the index, once the graphs are rebuilt.
    pub fn bytes_of(&self, key: &Key) -> usize {
        let Some(document) = self.document_of(key) else { return 0 };
        let vectors = self.vectors.iter().map(|field| field.get(document.number).len());
        self.calibrate(document.record().estimated_bytes, 0) + self.vector_bytes(vectors)
    }

    /// About the memory that each of `keys` further keys will add, given a sample of them. Only
    /// indexed fields count, and the estimate learns from the documents that are indexed already.
    pub fn estimate_bytes_per_key(&self, sample: &[(Key, Item)], keys: usize) -> usize {
        let mut bytes = 0;
        let mut vector_bytes = 0;
        for (key, item) in sample.iter().filter(|(key, _)| self.definition.covers(key)) {
            match self.definition.skim(key, item, &Budget::of_steps(ESTIMATE_STEPS_MAX)) {
                Ok(Some(analyzed)) => {
                    bytes += estimate_bytes(key, &analyzed);
                    vector_bytes += self.vector_bytes(analyzed.vectors.iter().map(Vec::len));
                }
                Ok(None) => {}
                Err(_) => bytes += item.value.data.len(),
            }
        }

        let samples = sample.len().max(1);
        (self.calibrate(bytes, bytes / samples * keys) + vector_bytes) / samples
    }

    /// Corrects an estimate by how wrong those of the indexed documents were. The first documents
    /// bring most of the vocabulary, so they count for little while many `future_bytes` follow.
    fn calibrate(&self, bytes: usize, future_bytes: usize) -> usize {
        let actual = self.keys.memory() + self.record_bytes() + self.postings.memory();
        let percent = 100 * (actual + future_bytes) / (self.estimated_bytes + future_bytes).max(1);
        bytes * percent / 100
    }

    /// About the memory of a document with these numbers of vectors in its fields.
    fn vector_bytes(&self, counts: impl Iterator<Item = usize>) -> usize {
        self.vectors.iter().zip(counts).map(|(field, count)| field.document_bytes(count)).sum()
    }

    pub(crate) fn key_bytes(&self) -> usize {
        self.keys.memory() + self.deadlines.memory() + self.failures.memory()
    }

    /// The memory of all that is kept by document number, except vectors.
    pub(crate) fn record_bytes(&self) -> usize {
        let values: usize = self.values.iter().map(Values::memory).sum();
        let entries = self.entries.memory() + self.long_key_bytes;
        self.records.memory() + self.lengths.memory() + entries + values
    }

    /// The number of documents.
    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// All documents have lower numbers.
    pub(crate) fn end(&self) -> u32 {
        self.records.iter().next_back().map_or(0, |last| number_in(last.name) + 1)
    }

    /// The lowest number of a document from `number` on, or [`END`].
    #[inline]
    pub(crate) fn next_number(&self, number: u32) -> u32 {
        if self.lengths.get(number).is_some() {
            return number;
        }

        // A short gap is quicker to cross than to look up.
        let mut nearby = number..number.saturating_add(SHORT_GAP_MAX);
        nearby.find(|next| self.lengths.get(*next).is_some()).unwrap_or_else(|| {
            let next = self.records.at(self.records.rank(&number.to_be_bytes()));
            next.map_or(END, |next| number_in(next.name))
        })
    }

    #[inline]
    pub(crate) fn document(&self, number: u32) -> Document<'_> {
        Document { index: self, number }
    }

    pub(crate) fn document_of(&self, key: &Key) -> Option<Document<'_>> {
        Some(self.document(self.state_of(key).number?))
    }

    /// A hint that the documents of these keys are needed next.
    pub(crate) fn prefetch(&self, keys: &[&[u8]]) {
        self.keys.prefetch(keys.iter().copied());
    }

    pub(crate) fn documents(&self) -> impl Iterator<Item = Document<'_>> {
        self.records.iter().map(|record| self.document(number_in(record.name)))
    }

    /// For each known key above `after`, in order, its document if it has one.
    pub(crate) fn documents_after(
        &self,
        after: &[u8],
    ) -> impl Iterator<Item = Option<Document<'_>>> {
        let first = self.keys.search(after).map_or_else(|rank| rank, |rank| rank + 1);
        let states = self.keys.range(first..usize::MAX).map(|key| KeyState::unpack(key.value));
        states.map(|state| Some(self.document(state.number?)))
    }

    /// The keys that have expired by `now`, or have a field that has.
    pub(crate) fn due(&self, now: TimestampMs) -> impl Iterator<Item = Key> {
        self.deadlines.iter().map_while(move |record| {
            let (time, key) = record.name.split_first_chunk()?;
            Key::new(key).ok().filter(|_| TimestampMs::from_be_bytes(*time) <= now)
        })
    }

    fn state_of(&self, key: &Key) -> KeyState {
        KeyState::unpack(self.keys.get(key.as_bytes()).unwrap_or_default())
    }

    fn set_state(&mut self, key: &[u8], old: KeyState, new: KeyState) {
        let name = |deadline: TimestampMs| [&deadline.to_be_bytes(), key].concat();
        if let Some(deadline) = old.deadline {
            self.deadlines.remove(&name(deadline));
        }
        if let Some(deadline) = new.deadline {
            self.deadlines.insert(&name(deadline), &[]);
        }

        if new == KeyState::default() {
            self.keys.remove(key);
        } else {
            self.keys.insert(key, &new.pack());
        }
    }

    /// Adds the postings, the record and the entry of a document.
    fn add_terms(&mut self, number: u32, key: &Key, analyzed: &Analyzed) {
        self.postings.insert(number, analyzed.tokens.entries());

        let estimate = estimate_bytes(key, analyzed);
        let record = Record::pack(estimate, analyzed.tokens.entries().map(|(term, _)| term));
        self.records.insert(&number.to_be_bytes(), &record);
        self.estimated_bytes += estimate;

        let length = analyzed.header.length;
        self.lengths.insert(number, NonZeroU32::new(length).unwrap_or(NonZeroU32::MIN));
        self.total_length += u64::from(length);

        let entry = Entry { key: key.clone(), written: analyzed.written, header: analyzed.header };
        self.long_key_bytes += entry.long_key_bytes();
        self.entries.insert(number, entry);
    }

    /// Reverts [`Index::add_terms`]. A posting that is added again before the flush costs no write.
    fn remove_terms(&mut self, number: u32) {
        self.records.take(&number.to_be_bytes(), |packed| {
            let mut record = Record::new(packed);
            self.estimated_bytes -= record.estimated_bytes;
            while let Some(term) = record.next_term() {
                self.postings.remove(number, term);
            }
        });

        self.lengths.remove(number);
        let entry = self.entries.remove(number).expect("a number in use has an entry");
        self.total_length -= u64::from(entry.header.length);
        self.long_key_bytes -= entry.long_key_bytes();
    }

    /// Replaces the cells and the vectors of a document. Empty lists remove them.
    fn set_values(&mut self, number: u32, cells: Vec<Option<Cell>>, vectors: Vec<Vec<Vector>>) {
        let mut cells = cells.into_iter();
        for field in Arc::make_mut(&mut self.values) {
            field.set(number, cells.next().flatten());
        }

        let mut vectors = vectors.into_iter();
        for field in Arc::make_mut(&mut self.vectors) {
            field.set(number, vectors.next().unwrap_or_default());
        }
    }

    /// The lowest unused number, which keeps numbers dense. Below it, each number is its own rank.
    pub(crate) fn free_number(&self) -> u32 {
        let is_dense_below = |end: u32| self.records.rank(&end.to_be_bytes()) == end as usize;
        let mut high = u32::try_from(self.len()).expect("memory ends before the numbers do");
        if is_dense_below(high) {
            return high;
        }

        let mut low = 0_u32;
        while high - low > 1 {
            let middle = low.midpoint(high);
            if is_dense_below(middle) {
                low = middle;
            } else {
                high = middle;
            }
        }
        low
    }
}

/// About the memory of a document without its vectors. It is the same if the words were skipped.
fn estimate_bytes(key: &Key, analyzed: &Analyzed) -> usize {
    let terms = analyzed.tokens.entries().map(|(term, _)| term);
    let others = terms.take_while(|term| !terms::is_word(term));
    let term_bytes: usize = others.map(|term| term.len() + BYTES_PER_TERM).sum();
    let cell_bytes: usize = analyzed.cells.iter().flatten().map(Cell::bytes).sum();
    let text_bytes = analyzed.text_bytes * BYTES_PER_TEXT_BYTE;
    BYTES_PER_DOCUMENT + key.as_bytes().len() + term_bytes + cell_bytes + text_bytes
}

fn number_in(mut name: &[u8]) -> u32 {
    name.get_u32()
}
