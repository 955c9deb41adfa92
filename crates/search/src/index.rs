//! One version of an index, in persistent trees.
//!
//! ```text
//! keys        key            ──▶ document number, deadline
//! records     number         ──▶ the document's key and terms      the forward index
//! postings    term, number                                         the inverted index
//! deadlines   time, key                                            keys and fields that expire
//! failures    key            ──▶ why it is not indexed
//! ```
//!
//! The postings of a term, a prefix or a range of numbers are adjacent, and the tree counts them in
//! O(log n). An update compares the old record with the new one, so it needs no old item, and
//! touches only the postings that differ.
//!
//! An index doesn't depend on the time. It includes what has expired, and a search treats the keys
//! whose deadlines have passed as dirty.

use std::ops::Range;
use std::sync::Arc;

use bytes::Buf;
use keyspace::TimestampMs;
use keyspace::item::Item;
use keyspace::key::Key;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;
use keyspace::tree::{PREFETCHED_MAX, Records, Tree};

use crate::document::terms::{self, Term};
use crate::document::{Analysis, Analyzed, Document, Origin, Record, Words};
use crate::schema::{BYTES_PER_TEXT_BYTE, Definition, FieldType};
use crate::vectors::{GraphPolicy, Vectors};

/// A time at which nothing has expired.
const BEGINNING: TimestampMs = 0;
/// What a posting takes besides its term, in bytes.
const POSTING_OVERHEAD_BYTES: usize = 8;

/// One version of an index. A clone takes O(1), and later updates don't affect it.
///
/// All versions share their graphs, so of two clones that were both updated, discard one.
#[derive(Clone)]
pub struct Index {
    definition: Arc<Definition>,
    keys: Tree,
    records: Tree,
    postings: Tree,
    deadlines: Tree,
    pub(crate) failures: Tree,
    /// By the slots of their fields.
    pub(crate) vectors: Arc<Vec<Vectors>>,
    /// The sum of the lengths of all documents, in weighted words.
    pub(crate) total_length: u64,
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
            definition,
            keys: Tree::default(),
            records: Tree::default(),
            postings: Tree::default(),
            deadlines: Tree::default(),
            failures: Tree::default(),
            total_length: 0,
        }
    }

    /// The definition of the index.
    pub fn definition(&self) -> &Arc<Definition> {
        &self.definition
    }

    /// Sets the item of a key as it is stored, even if it has expired; `None` for a deleted key.
    pub fn update(&mut self, key: &Key, item: Option<&Item>) {
        if !self.definition.covers(key) {
            return;
        }

        let analysis = item.map_or(Analysis::Excluded, |item| {
            self.definition.analyze_for_index(key, item, BEGINNING)
        });
        match &analysis {
            Analysis::Invalid(why) => self.failures.insert(key.as_bytes(), why.as_bytes()),
            Analysis::Excluded | Analysis::Valid(_) => self.failures.remove(key.as_bytes()),
        }

        let deadline = item.and_then(|item| match analysis {
            Analysis::Excluded => item.value.as_hash()?.next_expiry(Some(BEGINNING)),
            Analysis::Invalid(_) | Analysis::Valid(_) => item.next_expiry(BEGINNING),
        });

        let old = self.state_of(key);
        let mut new = KeyState { number: None, deadline };
        if let Analysis::Valid(analyzed) = analysis {
            let number = old.number.unwrap_or_else(|| self.free_number());
            self.set_document(number, Some(analyzed));
            new.number = Some(number);
        } else if let Some(number) = old.number {
            self.set_document(number, None);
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
            heap_bytes: self.key_bytes() + self.record_bytes() + self.posting_bytes(),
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
        let Some(number) = self.number_of(key) else { return 0 };
        let shares: usize =
            self.vectors.iter().map(|field| field.document_bytes(field.get(number).len())).sum();
        key.as_bytes().len() + bytes_with_postings(self.packed_record(number)) + shares
    }

    pub(crate) fn key_bytes(&self) -> usize {
        self.keys.memory() + self.deadlines.memory() + self.failures.memory()
    }

    pub(crate) fn record_bytes(&self) -> usize {
        self.records.memory()
    }

    pub(crate) fn posting_bytes(&self) -> usize {
        self.postings.memory()
    }

    /// The number of documents.
    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    pub(crate) fn number_of(&self, key: &Key) -> Option<u32> {
        self.state_of(key).number
    }

    pub(crate) fn document(&self, number: u32) -> Document<'_> {
        self.open(number, self.packed_record(number))
    }

    /// The documents with these numbers. Their lookups overlap: see [`Tree::prefetch`].
    pub(crate) fn documents_of(&self, numbers: Vec<u32>) -> impl Iterator<Item = Document<'_>> {
        (0..numbers.len()).map(move |at| {
            if at % PREFETCHED_MAX == 0 {
                self.records.prefetch(numbers[at..].iter().map(|number| number.to_be_bytes()));
            }
            self.document(numbers[at])
        })
    }

    /// A hint that the documents of these keys are needed next.
    pub(crate) fn prefetch(&self, keys: &[&[u8]]) {
        self.keys.prefetch(keys.iter().copied());
    }

    pub(crate) fn documents(&self) -> impl Iterator<Item = Document<'_>> {
        self.records.iter().map(|record| self.open(number_in(record.name), record.value))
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

    /// The postings of a range of terms.
    pub(crate) fn postings(&self, terms: &Range<Term>) -> Postings<'_> {
        let ranks = self.postings.rank(&terms.start)..self.postings.rank(&terms.end);
        Postings { tree: &self.postings, end: ranks.end, records: self.postings.range(ranks) }
    }

    fn open<'a>(&'a self, number: u32, packed: &'a [u8]) -> Document<'a> {
        let origin = Origin::Index { number, vectors: &self.vectors };
        Document { record: Record::new(packed), origin }
    }

    fn packed_record(&self, number: u32) -> &[u8] {
        self.records.get(&number.to_be_bytes()).expect("a number in use has a record")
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

    fn set_document(&mut self, number: u32, analyzed: Option<Analyzed>) {
        let name = number.to_be_bytes();
        let old = self.records.get(&name).map(Record::new);
        let new = analyzed.as_ref().map(|analyzed| Record::new(&analyzed.record));

        for term in difference(old, new) {
            self.postings.remove(&[term, &name].concat());
        }
        for term in difference(new, old) {
            self.postings.insert(&[term, &name].concat(), &[]);
        }
        self.total_length -= old.map_or(0, |old| u64::from(old.header.length));
        self.total_length += new.map_or(0, |new| u64::from(new.header.length));

        match &analyzed {
            Some(analyzed) => self.records.insert(&name, &analyzed.record),
            None => self.records.remove(&name),
        }

        let mut vectors = analyzed.into_iter().flat_map(|analyzed| analyzed.vectors);
        for field in Arc::make_mut(&mut self.vectors) {
            field.set(number, vectors.next().unwrap_or_default());
        }
    }

    /// The lowest unused number, which keeps numbers dense. Below it, each number is its own rank.
    fn free_number(&self) -> u32 {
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

impl Definition {
    /// About the memory that an item takes in the index; `None` if it is no document.
    /// [`Definition::estimate_bytes`] can't know how many tags, numbers or vectors a field has.
    pub fn measure_bytes(&self, key: &Key, item: &Item, budget: &Budget) -> Result<Option<usize>> {
        let analysis = self.analyze(key, item, BEGINNING, Words::Skipped, budget)?;
        let Some(analyzed) = analysis.valid() else { return Ok(None) };

        let mut bytes = bytes_with_postings(&analyzed.record);
        for field in &self.schema.fields {
            if let FieldType::Vector(vector) = field.kind {
                let count = analyzed.vectors[usize::from(field.slot)].len();
                bytes += Vectors::new(vector, GraphPolicy::default()).document_bytes(count);
            }
        }
        Ok(Some(bytes + analyzed.skipped_bytes * BYTES_PER_TEXT_BYTE))
    }
}

/// An iterator over pairs of a term and a document number, in that order.
pub(crate) struct Postings<'a> {
    tree: &'a Tree,
    records: Records<'a>,
    end: usize,
}

impl Postings<'_> {
    /// The number of remaining postings, in O(1).
    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Skips the other postings of the term that was just returned.
    pub(crate) fn skip_term(&mut self, term: &[u8]) {
        if self.records.clone().next().is_some_and(|next| next.name.starts_with(term)) {
            self.records = self.tree.range(self.tree.rank(&terms::after(term))..self.end);
        }
    }
}

impl<'a> Iterator for Postings<'a> {
    type Item = (&'a [u8], u32);

    fn next(&mut self) -> Option<Self::Item> {
        let (term, number) = self.records.next()?.name.split_last_chunk()?;
        Some((term, u32::from_be_bytes(*number)))
    }
}

/// About the memory of a packed record and its postings.
fn bytes_with_postings(packed: &[u8]) -> usize {
    let postings = Record::new(packed).terms().map(|term| term.len() + POSTING_OVERHEAD_BYTES);
    packed.len() + postings.sum::<usize>()
}

/// The terms that only the first record has.
fn difference<'a>(
    first: Option<Record<'a>>,
    second: Option<Record<'a>>,
) -> impl Iterator<Item = &'a [u8]> {
    let terms = first.into_iter().flat_map(Record::terms);
    terms.filter(move |term| !second.is_some_and(|second| second.has(term)))
}

fn number_in(mut name: &[u8]) -> u32 {
    name.get_u32()
}
