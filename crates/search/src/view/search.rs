//! Finds the documents of a view that match a query.

use std::collections::BTreeSet;

use fixedbitset::FixedBitSet;
use keyspace::key::Key;
use keyspace::redis::error::Result;

use super::View;
use super::candidates::{Candidates, Planner};
use crate::aggregate::Value;
use crate::document::{Document, Origin};
use crate::query::{Evaluator, Node, VectorClause};
use crate::vectors::{Filter, Neighbor};

/// About this many neighbors can be ranked in a microsecond.
const RANKED_PER_MICROSECOND: usize = 10;

type Documents<'a> = Box<dyn Iterator<Item = Document<'a>> + 'a>;

impl View<'_> {
    /// Visits each matching document once, with its score, in any order. `keys` is `INKEYS`.
    pub(crate) fn search(
        &self,
        evaluator: &Evaluator<'_>,
        keys: Option<&BTreeSet<Key>>,
        visit: &mut dyn FnMut(Document<'_>, f64) -> Result<()>,
    ) -> Result<()> {
        let knn = evaluator.query.knn();
        let mut documents: Documents<'_> = match (keys, knn) {
            (Some(keys), _) => Box::new(keys.iter().filter_map(|key| self.document_of(key))),
            (None, Some(knn)) => {
                let neighbors = self.indexed_neighbors(evaluator, knn)?.into_iter();
                let indexed = neighbors.map(|neighbor| self.index.document(neighbor.document));
                Box::new(indexed.chain(self.fresh()))
            }
            (None, None) => Box::new(self.indexed(self.candidates(evaluator)?).chain(self.fresh())),
        };
        if let (Some(knn), Some(count)) = (knn, evaluator.query.nearest) {
            documents = self.nearest(documents, evaluator, knn, count)?;
        }

        for document in documents {
            self.budget.step(0)?;
            if self.shows(document)
                && let Some(score) = evaluator.score(document)?
            {
                visit(document, score)?;
            }
        }
        Ok(())
    }

    fn candidates(&self, evaluator: &Evaluator<'_>) -> Result<Option<Candidates>> {
        Planner { index: self.index, query: evaluator.query, budget: self.budget }.candidates()
    }

    fn indexed(&self, candidates: Option<Candidates>) -> Documents<'_> {
        match candidates {
            Some(Candidates { numbers, .. }) => Box::new(self.index.documents_of(numbers)),
            None => Box::new(self.index.documents()),
        }
    }

    /// The nearest documents in the index. Hidden ones are masked first, and displace none.
    fn indexed_neighbors(
        &self,
        evaluator: &Evaluator<'_>,
        knn: &VectorClause,
    ) -> Result<Vec<Neighbor>> {
        let accepts_all = matches!(evaluator.query.root, Node::All | Node::Optional(_));
        let set;
        let filter = if accepts_all && self.state.serves_all() {
            set = bitset(self.outdated.keys().copied());
            Filter::Except(&set)
        } else {
            set = bitset(self.indexed_matches(evaluator)?.into_iter());
            Filter::Only(&set)
        };

        let reserved = self.budget.reserved();
        let neighbors = self.index.vectors[knn.slot].search(&knn.query, filter, self.budget);
        self.budget.set_reserved(reserved);
        neighbors
    }

    /// The sorted numbers of the documents that match, and are not hidden.
    fn indexed_matches(&self, evaluator: &Evaluator<'_>) -> Result<Vec<u32>> {
        let candidates = match self.candidates(evaluator)? {
            Some(Candidates { mut numbers, are_exact: true }) if self.state.serves_all() => {
                numbers.retain(|number| !self.outdated.contains_key(number));
                return Ok(numbers);
            }
            candidates => candidates,
        };

        let mut numbers = Vec::new();
        for document in self.indexed(candidates) {
            self.budget.step(0)?;
            if let Origin::Index { number, .. } = document.origin
                && self.shows(document)
                && evaluator.matches(document)?
            {
                numbers.push(number);
            }
        }
        Ok(numbers)
    }

    /// The nearest of some documents that match. Ties go by key.
    fn nearest<'a>(
        &self,
        documents: Documents<'a>,
        evaluator: &Evaluator<'_>,
        knn: &VectorClause,
        count: usize,
    ) -> Result<Documents<'a>> {
        let reserved = self.budget.reserved();
        let mut found = Vec::new();
        for document in documents {
            if self.shows(document)
                && evaluator.matches(document)?
                && let Some(distance) = knn.distance(document, self.budget)?
            {
                self.budget.reserve(size_of_val(&document))?;
                found.push((distance, document));
            }
            // Any number of documents can tie.
            if found.len() / 2 > count {
                self.keep_nearest(&mut found, count)?;
                self.budget.set_reserved(reserved + size_of_val(&found[..]));
            }
        }

        self.keep_nearest(&mut found, count)?;
        self.budget.set_reserved(reserved);
        Ok(Box::new(found.into_iter().map(|(_, document)| document)))
    }

    fn keep_nearest(&self, found: &mut Vec<(f64, Document<'_>)>, count: usize) -> Result<()> {
        if found.len() > count {
            self.budget.afford(found.len() / RANKED_PER_MICROSECOND)?;
            found.select_nth_unstable_by_key(count, |(distance, document)| {
                (Value::Number(*distance), document.record.key_bytes())
            });
            found.truncate(count);
        }
        Ok(())
    }
}

/// A set of ascending numbers. The last one comes first, so that the set grows only once.
fn bitset(numbers: impl DoubleEndedIterator<Item = u32>) -> FixedBitSet {
    numbers.rev().map(|number| number as usize).collect()
}
