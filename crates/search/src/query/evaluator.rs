//! Decides whether one document matches a query, and computes its score.
//!
//! This defines the semantics of queries. The postings of an index only propose candidates.

use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;

use super::proximity::{self, Proximity};
use super::scoring::{Scorer, Scoring};
use super::selector::Selector;
use super::{Node, Query};
use crate::document::terms::Dictionary;
use crate::document::{Document, Occurrence};
use crate::schema::Schema;

/// Nested weights must not overflow a score, because a factor of 0 would then make it `NaN`.
const WEIGHTED_SCORE_MAX: f64 = 1e300;

/// Collects the positions of the words that have matched, if an enclosing clause needs them.
type Positions<'a> = Option<&'a mut Vec<u32>>;

#[derive(Clone, Copy)]
pub(crate) struct Evaluator<'a> {
    pub query: &'a Query,
    pub schema: &'a Schema,
    /// Without it, all scores are 0, and a union ends at its first match.
    pub scoring: Option<Scoring<'a>>,
    pub budget: &'a Budget,
}

impl Evaluator<'_> {
    /// Whether a document matches. Of a `KNN` query, this tests only the filter.
    pub(crate) fn matches(&self, document: Document<'_>) -> Result<bool> {
        Ok(self.unscored().score(document)?.is_some())
    }

    /// The score of a document, if it matches.
    pub(crate) fn score(&self, document: Document<'_>) -> Result<Option<f64>> {
        let reserved = self.budget.reserved();
        let mut score = self.evaluate(&self.query.root, document, None)?;

        if let (Some(score), Some(scoring)) = (&mut score, self.scoring) {
            *score = scoring.finish(*score, document.record.header);
            if let Node::And(children, _) = &self.query.root
                && scoring.scorer.is_legacy()
                && !self.schema.no_offsets
            {
                *score /= proximity::penalty(&self.positions(children, document)?);
            }
        }

        self.budget.set_reserved(reserved);
        Ok(score)
    }

    fn unscored(&self) -> Self {
        Self { scoring: None, ..*self }
    }

    /// The score of a node, if it matches. Only a match adds positions.
    fn evaluate(
        &self,
        node: &Node,
        document: Document<'_>,
        positions: Positions<'_>,
    ) -> Result<Option<f64>> {
        self.budget.step(0)?;
        Ok(match node {
            Node::All => Some(self.scoring.map_or(0.0, Scoring::tag)),
            Node::Terms(selector) => self.terms(selector, document, positions)?,
            Node::Within(clause) => {
                self.query.vectors[*clause].distance(document, self.budget)?.and(Some(0.0))
            }
            Node::And(children, proximity) => {
                self.all(children, *proximity, document, positions)?
            }
            Node::Or(children) => self.any(children, document, positions)?,
            Node::Not(child) => {
                self.unscored().evaluate(child, document, None)?.is_none().then_some(0.0)
            }
            Node::Optional(_) if self.scoring.is_none() => Some(0.0),
            Node::Optional(child) => self.evaluate(child, document, None)?.or(Some(0.0)),
            Node::Weighted(weight, child) => {
                let score = self.evaluate(child, document, positions)?;
                score.map(|score| WEIGHTED_SCORE_MAX.min(weight * score))
            }
        })
    }

    fn all(
        &self,
        children: &[Node],
        proximity: Proximity,
        document: Document<'_>,
        positions: Positions<'_>,
    ) -> Result<Option<f64>> {
        let needs_positions = positions.is_some() || proximity != Proximity::default();
        let mut lists = Vec::new();
        let mut sum = 0.0;
        for child in children {
            let mut list = Vec::new();
            let Some(score) =
                self.evaluate(child, document, needs_positions.then_some(&mut list))?
            else {
                return Ok(None);
            };
            sum += score;
            self.push_sorted(list, &mut lists)?;
        }

        if !proximity.holds(&lists, self.budget)? {
            return Ok(None);
        }
        if let Some(positions) = positions {
            positions.extend(lists.into_iter().flatten());
        }
        Ok(Some(sum))
    }

    fn any(
        &self,
        children: &[Node],
        document: Document<'_>,
        mut positions: Positions<'_>,
    ) -> Result<Option<f64>> {
        let mut total = None;
        for child in children {
            if let Some(score) = self.evaluate(child, document, positions.as_deref_mut())? {
                total = Some(self.unite(total, score));
                if self.scoring.is_none() && positions.is_none() {
                    break;
                }
            }
        }
        Ok(total)
    }

    fn terms(
        &self,
        selector: &Selector,
        document: Document<'_>,
        mut positions: Positions<'_>,
    ) -> Result<Option<f64>> {
        let mut total = None;
        for entry in selector.entries(document.record) {
            self.budget.step(entry.bytes())?;
            let occurrences =
                || entry.occurrences().filter(|word| word.is_in(selector.fields.unwrap_or(0)));
            let is_in_scope = selector.fields.is_none() || occurrences().next().is_some();
            if !is_in_scope || !selector.contains(entry.term, self.budget)? {
                continue;
            }

            if let Some(positions) = &mut positions {
                self.budget.reserve(entry.bytes())?;
                positions.extend(occurrences().map(Occurrence::position));
            }
            let score = match (self.scoring, selector.dictionary) {
                (Some(scoring), Dictionary::Words | Dictionary::Stems) => {
                    let frequency =
                        occurrences().map(|word| self.schema.weights[word.slot()]).sum();
                    scoring.word(entry.term, frequency, document.record.header)?
                }
                (Some(scoring), Dictionary::Tags(_)) => scoring.tag(),
                _ if positions.is_none() => return Ok(Some(0.0)),
                _ => 0.0,
            };
            total = Some(self.unite(total, score));
        }
        Ok(total)
    }

    /// Adds the score of an alternative to that of a union.
    fn unite(&self, total: Option<f64>, score: f64) -> f64 {
        let total = total.unwrap_or(0.0);
        match self.scoring {
            Some(Scoring { scorer: Scorer::DisMax, .. }) => total.max(score),
            _ => total + score,
        }
    }

    /// The positions of each of these nodes that has any.
    fn positions(&self, nodes: &[Node], document: Document<'_>) -> Result<Vec<Vec<u32>>> {
        let mut lists = Vec::new();
        for node in nodes {
            let mut list = Vec::new();
            self.unscored().evaluate(node, document, Some(&mut list))?;
            self.push_sorted(list, &mut lists)?;
        }
        Ok(lists)
    }

    fn push_sorted(&self, mut list: Vec<u32>, lists: &mut Vec<Vec<u32>>) -> Result<()> {
        if !list.is_empty() {
            sort_distinct(&mut list, self.budget)?;
            lists.push(list);
        }
        Ok(())
    }
}

/// Sorts numbers and removes duplicates, if the budget has the time for that.
pub(crate) fn sort_distinct(numbers: &mut Vec<u32>, budget: &Budget) -> Result<()> {
    const SORTED_PER_MICROSECOND: usize = 50;

    budget.step(size_of_val(&numbers[..]))?;
    budget.afford(numbers.len() / SORTED_PER_MICROSECOND)?;
    numbers.sort_unstable();
    numbers.dedup();
    Ok(())
}
