//! Finds and scores the matches of a query in one segment, a document at a time.
//!
//! It works in two phases, as Lucene's `TwoPhaseIterator` does. For `"red fox" -@size:{small}`:
//!
//! ```text
//! red      2   5   9       14        1. seek       the cursors skip ahead to each other, and agree
//! fox          5   9   11  14                      on the candidates 5, 9 and 14
//! small            9                 2. evaluate   checks positions and negations, and scores
//! ```
//!
//! Cursors only move forward, so documents must be evaluated in ascending order. Seeking never
//! moves a cursor under a negation or an optional clause. Other cursors only pass documents that
//! their enclosing clause doesn't match.

use std::slice;

use fixedbitset::FixedBitSet;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;

use super::terms::{Leaf, Positions, Term, Union, unite};
use crate::index::{Document, END, Index};
use crate::query::{Proximity, Scoring, VectorClause, penalty};

/// About this many positions can be sorted in a microsecond.
const SORTED_PER_MICROSECOND: usize = 50;
/// Visiting a clause is charged like copying this many bytes.
const CLAUSE_BYTES: usize = 64;

pub(super) struct Evaluator<'a> {
    pub index: &'a Index,
    /// All lower numbers have documents.
    pub first_unused: u32,
    pub root: Clause<'a>,
    /// Without it, all scores are 0.
    pub scoring: Option<Scoring>,
    /// Whether the score is divided by the distance between the clauses of the root.
    pub has_penalty: bool,
    pub budget: &'a Budget,
}

/// A node of a query, with its position in the segment.
#[repr(u8)]
pub(super) enum Clause<'a> {
    /// All documents, with this score.
    All(f64),
    Term(Leaf<'a>, Term<'a>),
    Union(Leaf<'a>, Union<'a>),
    /// Terms that are looked up in the record of each candidate.
    Probe(Leaf<'a>),
    /// Matches that are known in advance and have no score, and the current one of them.
    Set(FixedBitSet, u32),
    /// A `VECTOR_RANGE` that measures each candidate.
    Within(&'a VectorClause),
    And(Vec<Clause<'a>>, Proximity),
    Or(Vec<Clause<'a>>, Option<Scoring>),
    Not(Box<Clause<'a>>),
    Optional(Box<Clause<'a>>),
    Weighted(f64, Box<Clause<'a>>),
}

impl Evaluator<'_> {
    /// The first document from `target` on that may match, or [`END`].
    #[inline]
    pub(super) fn next_candidate(&mut self, target: u32) -> Result<u32> {
        let number = self.root.seek(target, self.budget)?;

        // A clause that skips ahead has found a posting. One that accepts anything may hit a gap.
        let may_be_unused = number == target && self.first_unused <= number;
        Ok(if may_be_unused { self.index.next_number(number) } else { number })
    }

    /// The score of a document, if it matches.
    #[inline]
    pub(super) fn score(&mut self, document: Document<'_>) -> Result<Option<f64>> {
        let budget = self.budget;
        let reserved = budget.reserved();
        let mut score = self.root.evaluate(document, None, budget)?;

        if let (Some(score), Some(scoring)) = (&mut score, self.scoring) {
            *score = scoring.finish(*score, || document.header());
            if self.has_penalty
                && let Clause::And(children, _) = &mut self.root
            {
                let mut lists = Vec::new();
                all(children, document, Some(&mut lists), budget)?;
                *score /= penalty(&lists);
            }
        }

        budget.set_reserved(reserved);
        Ok(score)
    }
}

impl Clause<'_> {
    pub(super) const NOTHING: Self = Self::Or(Vec::new(), None);

    pub(super) fn of_set(set: FixedBitSet) -> Self {
        let first = next_in(&set, 0);
        Self::Set(set, first)
    }

    /// Whether this is a term whose cursor has passed a document, as most terms of a union have.
    fn is_past(&self, number: u32) -> bool {
        matches!(self, Self::Term(_, term) if term.cursor.number() > number)
    }

    /// The first number from `target` on that may match, or [`END`]. It may have no document.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "for most leaves, a call costs more than the work")]
    fn seek(&mut self, target: u32, budget: &Budget) -> Result<u32> {
        match self {
            Self::All(_) | Self::Probe(_) | Self::Within(_) | Self::Not(_) | Self::Optional(_) => {
                Ok(target)
            }
            Self::Term(_, term) => Ok(term.cursor.seek(target)),
            Self::Union(_, union) => union.seek(target, budget),
            Self::Set(set, current) => {
                if *current < target {
                    *current = next_in(set, target);
                }
                Ok(*current)
            }
            Self::And(children, _) => seek_all(children, target, budget),
            Self::Or(children, _) => seek_any(children, target, budget),
            Self::Weighted(_, child) => seek_any(slice::from_mut(child), target, budget),
        }
    }

    /// The score of the clause, if the document matches. Only a match adds positions.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "as for `seek`")]
    fn evaluate(
        &mut self,
        document: Document<'_>,
        positions: Positions<'_>,
        budget: &Budget,
    ) -> Result<Option<f64>> {
        let number = document.number;
        let inner = |child: &mut Self, positions| {
            any(slice::from_mut(child), None, document, positions, budget)
        };
        match self {
            Self::All(score) => Ok(Some(*score)),
            Self::Term(leaf, term) => {
                if term.cursor.seek(number) != number {
                    return Ok(None);
                }
                leaf.score(term, document, positions)
            }
            Self::Union(leaf, union) => {
                if union.seek(number, budget)? != number {
                    return Ok(None);
                }
                union.score(leaf, document, positions)
            }
            Self::Probe(leaf) => leaf.probe(document, positions),
            Self::Set(set, _) => Ok(set.contains(number as usize).then_some(0.0)),
            Self::Within(clause) => Ok(clause.distance(document, budget)?.and(Some(0.0))),
            Self::And(children, proximity)
                if positions.is_none() && *proximity == Proximity::default() =>
            {
                all(children, document, None, budget)
            }
            Self::And(children, proximity) => {
                near(children, *proximity, document, positions, budget)
            }
            Self::Or(children, scoring) => any(children, *scoring, document, positions, budget),
            Self::Not(child) => Ok(inner(child, None)?.is_none().then_some(0.0)),
            Self::Optional(child) => Ok(inner(child, None)?.or(Some(0.0))),
            Self::Weighted(weight, child) => {
                let score = inner(child, positions)?;
                Ok(score.map(|score| Scoring::weigh(*weight, score)))
            }
        }
    }
}

/// Lets each clause skip ahead to the others, until all agree.
#[inline(never)]
fn seek_all(children: &mut [Clause<'_>], mut target: u32, budget: &Budget) -> Result<u32> {
    loop {
        budget.step(children.len() * CLAUSE_BYTES)?;
        let before = target;
        for child in &mut *children {
            target = child.seek(target, budget)?;
            if target == END {
                return Ok(END);
            }
        }
        if target == before {
            return Ok(target);
        }
    }
}

#[inline(never)]
fn seek_any(children: &mut [Clause<'_>], target: u32, budget: &Budget) -> Result<u32> {
    budget.step(children.len() * CLAUSE_BYTES)?;
    let mut first = END;
    for child in children {
        first = first.min(child.seek(target, budget)?);
    }
    Ok(first)
}

/// The score of an intersection whose words must be near each other.
#[inline(never)]
fn near(
    children: &mut [Clause<'_>],
    proximity: Proximity,
    document: Document<'_>,
    positions: Positions<'_>,
    budget: &Budget,
) -> Result<Option<f64>> {
    let mut lists = Vec::new();
    let score = all(children, document, Some(&mut lists), budget)?;
    if score.is_none() || !proximity.holds(&lists, budget)? {
        return Ok(None);
    }

    if let Some(positions) = positions {
        positions.extend(lists.into_iter().flatten());
    }
    Ok(score)
}

/// The score of an intersection. `lists` gets the sorted positions of each clause that has any.
#[inline(never)]
fn all(
    children: &mut [Clause<'_>],
    document: Document<'_>,
    mut lists: Option<&mut Vec<Vec<u32>>>,
    budget: &Budget,
) -> Result<Option<f64>> {
    budget.step(children.len() * CLAUSE_BYTES)?;
    let mut sum = 0.0;
    for child in children {
        let mut list = Vec::new();
        let positions = lists.is_some().then_some(&mut list);
        let Some(score) = child.evaluate(document, positions, budget)? else { return Ok(None) };
        sum += score;

        if let Some(lists) = &mut lists
            && !list.is_empty()
        {
            budget.step(size_of_val(&list[..]))?;
            budget.afford(list.len() / SORTED_PER_MICROSECOND)?;
            list.sort_unstable();
            list.dedup();
            lists.push(list);
        }
    }
    Ok(Some(sum))
}

/// The score of a union. If only the match counts, it ends at the first.
#[inline(never)]
fn any(
    children: &mut [Clause<'_>],
    scoring: Option<Scoring>,
    document: Document<'_>,
    mut positions: Positions<'_>,
    budget: &Budget,
) -> Result<Option<f64>> {
    budget.step(children.len() * CLAUSE_BYTES)?;
    let mut total = None;
    for child in children {
        if child.is_past(document.number) {
            continue;
        }

        let score = child.evaluate(document, positions.as_deref_mut(), budget)?;
        total = unite(scoring, total, score);
        if total.is_some() && scoring.is_none() && positions.is_none() {
            break;
        }
    }
    Ok(total)
}

/// The first member of a set from `target` on, or [`END`].
fn next_in(set: &FixedBitSet, mut target: u32) -> u32 {
    while let Some(bits) = set.as_slice().get((target / usize::BITS) as usize) {
        let offset = target % usize::BITS;
        if bits >> offset != 0 {
            return target + (bits >> offset).trailing_zeros();
        }
        target += usize::BITS - offset;
    }
    END
}
