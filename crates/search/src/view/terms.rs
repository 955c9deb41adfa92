//! The leaves of an evaluator that read postings: one term, or a union of many.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;

use super::View;
use crate::aggregate::hold;
use crate::document::terms::Dictionary;
use crate::document::{Cell, Occurrence};
use crate::index::{Cursor, Document, END, Index};
use crate::query::{Scoring, Selector};
use crate::schema::{Field, FieldMask};

/// Collects the positions of the words that have matched, if an enclosing clause needs them.
pub(super) type Positions<'a> = Option<&'a mut Vec<u32>>;

/// What the terms of one selector have in common.
#[derive(Clone, Copy)]
pub(super) struct Leaf<'a> {
    pub view: &'a View<'a>,
    pub index: &'a Index,
    pub selector: &'a Selector,
    /// The weights of the `TEXT` fields, by their slots.
    pub weights: &'a [f64],
    /// `None` if the terms add nothing to a score.
    pub scoring: Option<Scoring>,
}

/// The postings of a term, and what a match of it is worth.
pub(super) struct Term<'a> {
    pub cursor: Cursor<'a>,
    /// The inverse document frequency of a word, or else the whole score.
    weight: f64,
}

impl<'a> Leaf<'a> {
    pub(super) fn term(&self, cursor: Cursor<'a>) -> Result<Term<'a>> {
        let weight = match (self.scoring, self.selector.dictionary) {
            (Some(scoring), Dictionary::Tags(_)) => scoring.tag(),
            (Some(scoring), _) => scoring.idf(self.view.documents_with(cursor.term)?),
            (None, _) => 0.0,
        };
        Ok(Term { cursor, weight })
    }

    /// Whether a cursor's document has its term in one of the selected fields.
    #[inline]
    pub(super) fn is_in_scope(&self, cursor: &Cursor<'_>) -> bool {
        let Some(fields) = self.selector.fields else { return true };
        cursor.occurrences().any(|word| word.is_in(fields))
    }

    /// The score of a term whose cursor is at the document, unless it is only in other fields.
    #[inline]
    pub(super) fn score(
        &self,
        term: &Term<'_>,
        document: Document<'_>,
        positions: Positions<'_>,
    ) -> Result<Option<f64>> {
        let Some(fields) = self.selector.fields else { return Ok(Some(term.weight)) };
        let budget = self.view.budget;
        budget.step(term.cursor.posting_bytes())?;

        let mut frequency = None;
        for word in term.cursor.occurrences() {
            if word.is_in(fields) {
                *frequency.get_or_insert(0.0) += self.weights[word.slot()];
            }
        }
        let Some(frequency) = frequency else { return Ok(None) };

        if let Some(positions) = positions {
            add_positions(&term.cursor, fields, positions, budget)?;
        }
        let score = |scoring: Scoring| scoring.word(term.weight, frequency, document.length());
        Ok(Some(self.scoring.map_or(0.0, score)))
    }

    /// The field, if the terms are numbers that its column has, too.
    pub(super) fn numeric_field(&self) -> Option<&'a Field> {
        let Dictionary::Numbers(number) = self.selector.dictionary else { return None };
        let field = &self.index.definition().schema.fields[usize::from(number)];
        field.has_numbers().then_some(field)
    }

    /// Finds the terms in the document's column or record, and reads only their postings.
    #[inline(never)]
    pub(super) fn probe(
        &self,
        document: Document<'_>,
        mut positions: Positions<'_>,
    ) -> Result<Option<f64>> {
        match self.numeric_field().map(|field| document.cell(field.number)) {
            Some(None) => return Ok(None),
            Some(Some(Cell::Number(only))) => {
                let term = self.selector.dictionary.number(*only);
                return Ok(self.selector.contains(&term, self.view.budget)?.then_some(0.0));
            }
            Some(Some(_)) | None => {}
        }

        let end = self.selector.ranges.last().map_or(&[][..], |last| &last.end);
        let mut record = document.record();
        let mut total = None;
        while let Some(term) = record.next_term().filter(|term| *term < end) {
            self.view.budget.step(term.len())?;
            if !self.selector.contains(term, self.view.budget)? {
                continue;
            }

            let score = if self.selector.fields.is_some() {
                let cursor = self.index.postings.cursor(term, document.number);
                let term = self.term(cursor.expect("each term of a record has a posting"))?;
                self.score(&term, document, positions.as_deref_mut())?
            } else {
                Some(self.scoring.map_or(0.0, Scoring::tag))
            };
            total = unite(self.scoring, total, score);
        }
        Ok(total)
    }
}

#[inline(never)]
fn add_positions(
    cursor: &Cursor<'_>,
    fields: FieldMask,
    positions: &mut Vec<u32>,
    budget: &Budget,
) -> Result<()> {
    // A packed occurrence has at least half the size of a position.
    hold(budget, 2 * cursor.posting_bytes())?;
    positions
        .extend(cursor.occurrences().filter(|word| word.is_in(fields)).map(Occurrence::position));
    Ok(())
}

/// Merges the postings of many terms.
pub(super) struct Union<'a> {
    terms: Vec<Term<'a>>,
    /// The current document, and the indexes of its terms. They ascend, so that the rounding of
    /// their sum doesn't depend on the segment.
    number: u32,
    current: Vec<usize>,
    /// The next document of each other term, with that term's index.
    ahead: BinaryHeap<Reverse<(u32, usize)>>,
}

impl<'a> Union<'a> {
    /// What each term takes, in bytes.
    pub(super) const TERM_BYTES: usize = size_of::<Term<'_>>() + size_of::<(u32, usize)>();

    pub(super) fn new(terms: Vec<Term<'a>>) -> Self {
        let ahead = terms.iter().map(|term| term.cursor.number()).zip(0..).map(Reverse).collect();
        let mut union = Self { terms, number: 0, current: Vec::new(), ahead };
        union.take_first();
        union
    }

    /// Moves past the documents below `target`, and returns the current one.
    pub(super) fn seek(&mut self, target: u32, budget: &Budget) -> Result<u32> {
        if self.number >= target {
            return Ok(self.number);
        }

        for term in self.current.drain(..) {
            budget.step(0)?;
            self.ahead.push(Reverse((self.terms[term].cursor.seek(target), term)));
        }
        while let Some(mut first) = self.ahead.peek_mut()
            && let Reverse((number, term)) = *first
            && number < target
        {
            budget.step(0)?;
            *first = Reverse((self.terms[term].cursor.seek(target), term));
        }

        self.take_first();
        Ok(self.number)
    }

    /// The score of the current document.
    pub(super) fn score(
        &self,
        leaf: &Leaf<'_>,
        document: Document<'_>,
        mut positions: Positions<'_>,
    ) -> Result<Option<f64>> {
        let mut total = None;
        for term in &self.current {
            let score = leaf.score(&self.terms[*term], document, positions.as_deref_mut())?;
            total = unite(leaf.scoring, total, score);
        }
        Ok(total)
    }

    /// Makes the first document that is ahead the current one.
    fn take_first(&mut self) {
        self.number = self.ahead.peek().map_or(END, |Reverse((number, _))| *number);
        while let Some(first) = self.ahead.peek_mut()
            && let Reverse((number, term)) = *first
            && number == self.number
            && number != END
        {
            PeekMut::pop(first);
            self.current.push(term);
        }
    }
}

/// Adds an alternative to the score of a union. `None` is no match.
#[inline]
pub(super) fn unite(
    scoring: Option<Scoring>,
    total: Option<f64>,
    score: Option<f64>,
) -> Option<f64> {
    match (scoring, total, score) {
        (Some(scoring), Some(total), Some(score)) => Some(scoring.unite(total, score)),
        _ => total.or(score),
    }
}
