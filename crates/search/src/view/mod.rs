//! A view: an index that may lag, corrected so that it shows one state exactly.
//!
//! ```text
//! dirty      = the keys that the state lists + the keys whose deadlines have passed
//! documents  = (the index's documents − dirty) + (a small index of dirty, built now)
//! ```
//!
//! So a view has two *segments*, and one evaluator searches both. The statistics for scores are
//! corrected in the same way. A result therefore doesn't depend on how far the indexer has come,
//! apart from the choices of a graph.

mod evaluator;
mod planner;
mod search;
mod terms;

use std::collections::BTreeSet;
use std::iter;
use std::sync::Arc;

use keyspace::TimestampMs;
use keyspace::item::Item;
use keyspace::key::Key;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};

pub(crate) use self::search::Visit;
use crate::document::terms::{Dictionary, number_of};
use crate::document::{Cell, Words};
use crate::index::{Document, END, Index};
use crate::query::{Scorer, Scoring};
use crate::schema::Field;
use crate::vectors::GraphPolicy;

/// The most memory for the dirty documents of one request, in bytes.
const DIRTY_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Their index is flushed when it has buffered this many terms.
const UNFLUSHED_TERMS_MAX: usize = 32 * 1024;

/// The frozen state of a shard that a request reads.
pub trait State {
    /// The time by which keys and fields have expired.
    fn now(&self) -> TimestampMs;

    /// The stored item of a key. It may have expired, or have fields that have.
    fn item(&self, key: &Key) -> Option<Item>;

    /// A hint that the items of these keys are needed next.
    fn prefetch(&self, _keys: &[&[u8]]) {}

    /// All keys whose items may differ from those that [`Index::update`] has seen, in any order and
    /// possibly repeated. Each request analyzes them again. Expiry makes no key dirty.
    fn dirty(&self) -> &[Key];

    /// Whether the shard serves a key. During a move, it also stores others.
    fn serves(&self, key: &Key) -> bool;

    /// Whether it serves all keys that it stores. If not, counts and `KNN` visit all candidates.
    fn serves_all(&self) -> bool;

    /// The number of unindexed keys that `FT.INFO` reports. Only for a request that
    /// [tolerates a backlog](crate::Request::tolerates_backlog) may [`State::dirty`] lack any.
    fn backlog(&self) -> usize {
        0
    }

    /// Whether the result is merged with no other. Then rows that `LIMIT` skips are not loaded.
    fn is_only_shard(&self) -> bool {
        false
    }
}

pub(crate) struct View<'a> {
    pub index: &'a Index,
    pub state: &'a dyn State,
    pub budget: &'a Budget,
    dirty: BTreeSet<Key>,
    /// The numbers of the dirty keys in `index`, sorted.
    outdated: Vec<u32>,
    /// The index of the dirty keys, if any of them has an item.
    fresh: Option<Index>,
    documents: usize,
    total_length: u64,
}

/// One of the two indexes of a view.
#[derive(Clone, Copy)]
pub(crate) struct Segment<'a> {
    pub index: &'a Index,
    /// The numbers of the documents that the other segment replaces, sorted.
    outdated: &'a [u32],
    /// The state, if it doesn't serve all keys.
    partial: Option<&'a dyn State>,
}

impl Segment<'_> {
    /// Whether a document is current, and served here.
    #[inline]
    pub(crate) fn shows(&self, document: Document<'_>) -> bool {
        self.outdated.binary_search(&document.number).is_err()
            && self.partial.is_none_or(|state| state.serves(document.key()))
    }
}

impl<'a> View<'a> {
    pub(crate) fn new(
        index: &'a Index,
        state: &'a dyn State,
        words: Words,
        budget: &'a Budget,
    ) -> Result<Self> {
        assert_eq!(index.unflushed_terms(), 0, "search in an index that was not flushed");
        let mut view = Self {
            index,
            state,
            budget,
            dirty: BTreeSet::new(),
            outdated: Vec::new(),
            fresh: None,
            documents: index.len(),
            total_length: index.total_length,
        };

        let mut key_bytes = 0;
        for key in state.dirty().iter().cloned().chain(index.due(state.now())) {
            budget.step(key.as_bytes().len())?;
            if index.definition().covers(&key) && view.dirty.insert(key.clone()) {
                view.correct(&key, words)?;
                key_bytes += size_of::<Key>() + key.as_bytes().len();
            }

            let fresh_bytes = view.fresh.as_ref().map_or(0, |fresh| fresh.stats().heap_bytes);
            if key_bytes + fresh_bytes > DIRTY_BYTES_MAX {
                let text = "LOADING the index is catching up with recent changes; try again";
                return Err(CommandError::Refused(text.into()));
            }
        }

        view.outdated.sort_unstable();
        if let Some(fresh) = &mut view.fresh {
            fresh.flush(budget)?;
            view.documents += fresh.len();
            view.total_length += fresh.total_length;
        }
        Ok(view)
    }

    /// Replaces the document of a dirty key.
    fn correct(&mut self, key: &Key, words: Words) -> Result<()> {
        if let Some(document) = self.index.document_of(key) {
            self.documents -= 1;
            self.total_length -= u64::from(document.header().length);
            self.outdated.push(document.number);
        }

        let Some(item) = self.state.item(key) else { return Ok(()) };
        let definition = self.index.definition();
        let analysis = definition.analyze(key, &item, self.state.now(), words, self.budget)?;

        let empty = || Index::new(Arc::clone(definition), GraphPolicy::Disabled);
        let fresh = self.fresh.get_or_insert_with(empty);
        fresh.set(key, analysis, None);
        if fresh.unflushed_terms() > UNFLUSHED_TERMS_MAX {
            fresh.flush(self.budget)?;
        }
        Ok(())
    }

    pub(crate) fn segments(&self) -> impl Iterator<Item = Segment<'_>> {
        let partial = if self.state.serves_all() { None } else { Some(self.state) };
        let fresh = self.fresh.as_ref().map(|index| Segment { index, outdated: &[], partial });
        iter::once(Segment { index: self.index, outdated: &self.outdated, partial }).chain(fresh)
    }

    /// The number of documents that are served here.
    pub(crate) fn count(&self) -> Result<usize> {
        if self.state.serves_all() {
            return Ok(self.documents);
        }

        let mut count = 0;
        for segment in self.segments() {
            for document in segment.index.documents() {
                self.budget.step(0)?;
                count += usize::from(segment.shows(document));
            }
        }
        Ok(count)
    }

    /// Visits a superset of the first `count` documents whose keys are above `after`.
    pub(crate) fn visit_first(
        &self,
        after: &[u8],
        count: usize,
        visit: &mut dyn FnMut(Document<'_>) -> Result<()>,
    ) -> Result<()> {
        for segment in self.segments() {
            let mut left = count;
            let mut documents = segment.index.documents_after(after);
            while left > 0
                && let Some(document) = documents.next()
            {
                self.budget.step(0)?;
                if let Some(document) = document.filter(|document| segment.shows(*document)) {
                    visit(document)?;
                    left -= 1;
                }
            }
        }
        Ok(())
    }

    /// Visits a superset of the first `count` documents in the order of a field that
    /// [has numbers](Field::has_numbers), with all that tie.
    pub(crate) fn visit_first_by(
        &self,
        field: &Field,
        is_descending: bool,
        count: usize,
        visit: &mut dyn FnMut(Document<'_>) -> Result<()>,
    ) -> Result<()> {
        let numbers = Dictionary::Numbers(field.number).starting_with("");
        for segment in self.segments() {
            let mut visited = 0;
            let mut cursors = segment.index.postings.cursors(&numbers);
            while visited < count
                && let Some(mut cursor) =
                    if is_descending { cursors.next_back() } else { cursors.next() }
            {
                // An array has a posting for each of its numbers, but is sorted by one.
                let value = Some(number_of(cursor.term));
                while cursor.number() != END {
                    self.budget.step(0)?;
                    let document = segment.index.document(cursor.number());
                    if segment.shows(document)
                        && document.cell(field.number).and_then(Cell::number) == value
                    {
                        visit(document)?;
                        visited += 1;
                    }
                    cursor.advance();
                }
            }

            // The documents without a number come last.
            if visited < count {
                for document in segment.index.documents() {
                    self.budget.step(0)?;
                    if segment.shows(document) && document.cell(field.number).is_none() {
                        visit(document)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// The number of invalid keys, and the greatest of them with its reason.
    pub(crate) fn failures(&self) -> Result<(usize, Option<(Key, String)>)> {
        let indexed =
            self.index.failures.iter().filter(|failure| !self.dirty.contains(failure.name));
        let fresh = self.fresh.iter().flat_map(|fresh| fresh.failures.iter());

        let mut count = 0;
        let mut last = None;
        for failure in indexed.chain(fresh) {
            self.budget.step(failure.name.len())?;
            let key = Key::new(failure.name)?;
            if self.state.serves(&key) {
                count += 1;
                last = last.max(Some((key, failure.value)));
            }
        }
        Ok((count, last.map(|(key, why)| (key, String::from_utf8_lossy(why).into()))))
    }

    /// The current document of a key.
    pub(crate) fn document_of(&self, key: &Key) -> Option<Document<'_>> {
        let index = if self.dirty.contains(key) { self.fresh.as_ref()? } else { self.index };
        index.document_of(key)
    }

    /// The statistics include keys that are not served here. They are as good a sample as others.
    pub(crate) fn scoring(&self, scorer: Scorer) -> Scoring {
        Scoring::new(scorer, &self.index.definition().schema, self.documents, self.total_length)
    }

    /// The number of documents with a term.
    fn documents_with(&self, term: &[u8]) -> Result<usize> {
        let mut count = self.index.postings.count(term);
        count += self.fresh.as_ref().map_or(0, |fresh| fresh.postings.count(term));

        // Intersect the postings with the outdated documents. Each side skips ahead to the other.
        let mut outdated = &self.outdated[..];
        let cursor = outdated.first().and_then(|first| self.index.postings.cursor(term, *first));
        let Some(mut cursor) = cursor else { return Ok(count) };
        while let Some(&number) = outdated.split_off_first() {
            self.budget.step(0)?;
            let found = cursor.seek(number);
            count -= usize::from(found == number);
            outdated = &outdated[outdated.partition_point(|next| *next < found)..];
        }
        Ok(count)
    }
}
