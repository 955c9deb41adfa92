//! A view: an index that may lag, corrected so that it shows one state exactly.
//!
//! ```text
//! dirty      = the keys that the state lists + the keys whose deadlines have passed
//! documents  = (the index's documents − dirty) + (dirty, analyzed now)
//! ```
//!
//! The statistics for scores are corrected in the same way. So a result doesn't depend on how far
//! the indexer has come, apart from the choices of a graph.

mod candidates;
mod search;

use std::cell::RefCell;
use std::collections::BTreeMap;

use keyspace::TimestampMs;
use keyspace::item::Item;
use keyspace::key::Key;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};

use crate::document::terms::{self, Term};
use crate::document::{Analysis, Analyzed, Document, Origin, Record, Words};
use crate::index::Index;
use crate::query::Corpus;

/// The most memory for the dirty documents of one request, in bytes.
const DIRTY_BYTES_MAX: usize = 64 * 1024 * 1024;
/// A request remembers the statistics of this many terms, if they are not longer than this.
const CACHED_TERMS_MAX: usize = 16 * 1024;
const CACHED_TERM_BYTES_MAX: usize = 256;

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

    /// The number of keys that are left out of [`State::dirty`]. Only a request that
    /// [tolerates a backlog](crate::Request::tolerates_backlog) may have any.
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
    /// The index's records of dirty keys, by their numbers.
    outdated: BTreeMap<u32, Record<'a>>,
    dirty: BTreeMap<Key, Analysis>,
    documents: usize,
    total_length: u64,
    documents_by_term: RefCell<BTreeMap<Term, usize>>,
}

impl<'a> View<'a> {
    pub(crate) fn new(
        index: &'a Index,
        state: &'a dyn State,
        words: Words,
        budget: &'a Budget,
    ) -> Result<Self> {
        let mut view = Self {
            index,
            state,
            budget,
            outdated: BTreeMap::new(),
            dirty: BTreeMap::new(),
            documents: index.len(),
            total_length: index.total_length,
            documents_by_term: RefCell::default(),
        };

        let mut bytes = 0;
        for key in state.dirty().iter().cloned().chain(index.due(state.now())) {
            budget.step(key.as_bytes().len())?;
            if index.definition().covers(&key) && !view.dirty.contains_key(&key) {
                bytes += view.correct(key, words)?;
            }
            if bytes > DIRTY_BYTES_MAX {
                let text = "LOADING the index is catching up with recent changes; try again";
                return Err(CommandError::Refused(text.into()));
            }
        }
        Ok(view)
    }

    /// Replaces the document of a dirty key. Returns the memory for that, in bytes.
    fn correct(&mut self, key: Key, words: Words) -> Result<usize> {
        if let Some(number) = self.index.number_of(&key) {
            let record = self.index.document(number).record;
            self.documents -= 1;
            self.total_length -= u64::from(record.header.length);
            self.outdated.insert(number, record);
        }

        let definition = self.index.definition();
        let analysis = match self.state.item(&key) {
            Some(item) => definition.analyze(&key, &item, self.state.now(), words, self.budget)?,
            None => Analysis::Excluded,
        };

        let mut bytes = size_of::<Analysis>() + key.as_bytes().len();
        if let Analysis::Valid(analyzed) = &analysis {
            self.documents += 1;
            self.total_length += u64::from(analyzed.document().record.header.length);
            bytes += analyzed.bytes();
        }

        self.dirty.insert(key, analysis);
        Ok(bytes)
    }

    /// The documents of the dirty keys, in the order of their keys.
    pub(crate) fn fresh(&self) -> impl Iterator<Item = Document<'_>> {
        self.dirty.values().filter_map(Analysis::valid).map(Analyzed::document)
    }

    /// Whether a document is current, and served here.
    pub(crate) fn shows(&self, document: Document<'_>) -> bool {
        if let Origin::Index { number, .. } = document.origin
            && self.outdated.contains_key(&number)
        {
            return false;
        }
        self.state.serves_all() || self.state.serves(&document.record.key())
    }

    /// The number of documents that are served here.
    pub(crate) fn count(&self) -> Result<usize> {
        if self.state.serves_all() {
            return Ok(self.documents);
        }

        let mut count = 0;
        for document in self.index.documents().chain(self.fresh()) {
            self.budget.step(0)?;
            count += usize::from(self.shows(document));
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
        let fresh = self.fresh().filter(|document| document.record.key_bytes() > after);
        fresh.filter(|document| self.shows(*document)).take(count).try_for_each(&mut *visit)?;

        let mut left = count;
        let mut indexed = self.index.documents_after(after);
        while left > 0
            && let Some(document) = indexed.next()
        {
            self.budget.step(0)?;
            if let Some(document) = document.filter(|document| self.shows(*document)) {
                visit(document)?;
                left -= 1;
            }
        }
        Ok(())
    }

    /// The number of invalid keys, and the greatest of them with its reason.
    pub(crate) fn failures(&self) -> Result<(usize, Option<(Key, String)>)> {
        let indexed =
            self.index.failures.iter().filter(|failure| !self.dirty.contains_key(failure.name));
        let indexed = indexed.map(|failure| (failure.name, failure.value));
        let fresh = self.dirty.iter().filter_map(|(key, analysis)| match analysis {
            Analysis::Invalid(why) => Some((key.as_bytes(), why.as_bytes())),
            Analysis::Excluded | Analysis::Valid(_) => None,
        });

        let mut count = 0;
        let mut last = None;
        for (key, why) in indexed.chain(fresh) {
            self.budget.step(key.len())?;
            let key = Key::new(key)?;
            if self.state.serves(&key) {
                count += 1;
                last = last.max(Some((key, why)));
            }
        }
        Ok((count, last.map(|(key, why)| (key, String::from_utf8_lossy(why).into()))))
    }

    /// The current document of a key.
    pub(crate) fn document_of(&self, key: &Key) -> Option<Document<'_>> {
        match self.dirty.get(key) {
            Some(analysis) => analysis.valid().map(Analyzed::document),
            None => Some(self.index.document(self.index.number_of(key)?)),
        }
    }
}

/// The statistics include keys that are not served here. They are as good a sample as the others.
impl Corpus for View<'_> {
    fn documents(&self) -> usize {
        self.documents
    }

    fn total_length(&self) -> u64 {
        self.total_length
    }

    fn documents_with(&self, term: &[u8]) -> Result<usize> {
        let mut cache = self.documents_by_term.borrow_mut();
        if let Some(count) = cache.get(term) {
            return Ok(*count);
        }

        let mut count = self.index.postings(&(term.to_vec()..terms::after(term))).len();
        for record in self.outdated.values() {
            self.budget.step(0)?;
            count -= usize::from(record.has(term));
        }
        for analysis in self.dirty.values() {
            self.budget.step(0)?;
            count += usize::from(
                analysis.valid().is_some_and(|fresh| fresh.document().record.has(term)),
            );
        }

        if cache.len() < CACHED_TERMS_MAX && term.len() <= CACHED_TERM_BYTES_MAX {
            cache.insert(term.to_vec(), count);
        }
        Ok(count)
    }
}
