//! Finds the documents of a view that match a query.

use std::collections::BTreeSet;

use fixedbitset::FixedBitSet;
use keyspace::key::Key;
use keyspace::redis::error::Result;

use super::planner::Planner;
use super::{Segment, View};
use crate::aggregate::{Value, hold};
use crate::index::{Document, END};
use crate::query::{Node, Query, Scorer, VectorClause};
use crate::vectors::Filter;

/// About this many neighbors can be ranked in a microsecond.
const RANKED_PER_MICROSECOND: usize = 10;

/// Receives a matching document, with its score.
pub(crate) type Visit<'a, 'view> = &'a mut dyn FnMut(Document<'view>, f64) -> Result<()>;

/// A match of the filter of `KNN`.
struct Neighbor<'a> {
    distance: f64,
    document: Document<'a>,
    score: f64,
}

impl View<'_> {
    /// Visits each matching document once, in any order. `keys` is `INKEYS`. Without a scorer, all
    /// scores are 0.
    pub(crate) fn search<'a>(
        &'a self,
        query: &Query,
        scorer: Option<Scorer>,
        keys: Option<&BTreeSet<Key>>,
        visit: Visit<'_, 'a>,
    ) -> Result<()> {
        let visit_all = |visit: Visit<'_, 'a>| {
            self.segments().try_for_each(|segment| {
                let only = match (keys, query.knn()) {
                    (Some(keys), _) => Some(self.numbers_of(segment, keys)?),
                    (None, Some(knn)) => Some(self.neighbors(segment, query, knn)?),
                    (None, None) => None,
                };
                self.search_segment(segment, query, scorer, only, visit)
            })
        };
        let (Some(knn), Some(count)) = (query.knn(), query.nearest) else {
            return visit_all(visit);
        };

        // Keep the nearest of both segments. Any number of documents can tie.
        let reserved = self.budget.reserved();
        let mut found = Vec::new();
        visit_all(&mut |document, score| {
            if let Some(distance) = knn.distance(document, self.budget)? {
                hold(self.budget, size_of::<Neighbor<'_>>())?;
                found.push(Neighbor { distance, document, score });
            }
            if found.len() / 2 > count {
                self.keep_nearest(&mut found, count)?;
                self.budget.set_reserved(reserved + size_of_val(&found[..]));
            }
            Ok(())
        })?;

        self.keep_nearest(&mut found, count)?;
        self.budget.set_reserved(reserved);
        found.into_iter().try_for_each(|neighbor| visit(neighbor.document, neighbor.score))
    }

    /// Visits the matches of a segment, or `only` those with these numbers. Ignores `KNN`.
    fn search_segment<'a>(
        &self,
        segment: Segment<'a>,
        query: &Query,
        scorer: Option<Scorer>,
        only: Option<Vec<u32>>,
        visit: Visit<'_, 'a>,
    ) -> Result<()> {
        let scoring = scorer.map(|scorer| self.scoring(scorer));
        let index = segment.index;
        let planner = Planner::new(self, index, query);
        let mut evaluator = planner.plan(scoring, only.as_ref().map(Vec::len))?;

        let mut only = only.map(|mut numbers| {
            numbers.sort_unstable();
            numbers.into_iter()
        });
        let mut from = 0;
        loop {
            self.budget.step(0)?;
            let number = match &mut only {
                Some(numbers) => numbers.next().unwrap_or(END),
                None => evaluator.next_candidate(from)?,
            };
            if number == END {
                return Ok(());
            }

            let document = index.document(number);
            if segment.shows(document)
                && let Some(score) = evaluator.score(document)?
            {
                visit(document, score)?;
            }
            from = number + 1;
        }
    }

    fn numbers_of(&self, segment: Segment<'_>, keys: &BTreeSet<Key>) -> Result<Vec<u32>> {
        let mut numbers = Vec::new();
        for key in keys {
            self.budget.step(key.as_bytes().len())?;
            numbers.extend(segment.index.document_of(key).map(|document| document.number));
        }
        Ok(numbers)
    }

    /// The nearest matches in a segment. Hidden documents are masked first, and displace none.
    fn neighbors(
        &self,
        segment: Segment<'_>,
        query: &Query,
        knn: &VectorClause,
    ) -> Result<Vec<u32>> {
        let accepts_all = matches!(query.root, Node::All | Node::Optional(_));
        let mut set;
        let filter = if accepts_all && segment.partial.is_none() {
            // The highest number comes first, so that the set grows only once.
            set = segment.outdated.iter().rev().map(|number| *number as usize).collect();
            Filter::Except(&set)
        } else {
            set = FixedBitSet::with_capacity(segment.index.end() as usize);
            self.search_segment(segment, query, None, None, &mut |document, _| {
                set.insert(document.number as usize);
                Ok(())
            })?;
            Filter::Only(&set)
        };

        let reserved = self.budget.reserved();
        let neighbors = segment.index.vectors[knn.slot].search(&knn.query, filter, self.budget)?;
        self.budget.set_reserved(reserved);
        Ok(neighbors.into_iter().map(|neighbor| neighbor.document).collect())
    }

    /// Ties go by key.
    fn keep_nearest(&self, found: &mut Vec<Neighbor<'_>>, count: usize) -> Result<()> {
        if found.len() > count {
            self.budget.afford(found.len() / RANKED_PER_MICROSECOND)?;
            found.select_nth_unstable_by_key(count, |neighbor| {
                (Value::Number(neighbor.distance), neighbor.document.key())
            });
            found.truncate(count);
        }
        Ok(())
    }
}
