//! Chooses how an evaluator reads each leaf of a query.
//!
//! A cursor skips what the other clauses rule out. But a range or a pattern can have a million
//! terms, and only opening their cursors would take long. So a leaf becomes one of these:
//!
//! | clause | when | example |
//! |---|---|---|
//! | `Term`, `Union` | it has few terms, or scores or positions are needed | `shoes`, `run*` |
//! | `Set` | it has many terms, and only the match counts | `@year:[2000 +inf]` |
//! | `Probe` | another clause leaves few candidates | that range, beside `@user:{ann}` |
//!
//! So the time of an intersection depends on its most selective clause, and not on the size of the
//! index.

use std::cell::Cell;

use fixedbitset::FixedBitSet;
use keyspace::redis::error::Result;

use super::View;
use super::evaluator::{Clause, Evaluator};
use super::terms::{Leaf, Union};
use crate::document::terms::Dictionary;
use crate::index::{Cursor, END, Index};
use crate::query::{Node, Proximity, Query, Scoring, Selector, VectorClause, Verdict};
use crate::vectors::Filter;

/// A leaf with at most this many terms in its ranges always gets cursors.
const FEW_TERMS_MAX: usize = if cfg!(test) { 2 } else { 16 };
/// Opening a record is taken to cost as much as opening this many cursors.
const TERMS_PER_RECORD: usize = if cfg!(test) { 1 } else { 16 };
/// The same for reading a column.
const TERMS_PER_CELL: usize = 2;
/// `VECTOR_RANGE` is taken to cost as much as testing one in this many documents.
const DOCUMENTS_PER_RANGE_COST: usize = 10;
/// The most memory for the cursors and sets of a query. Further leaves are probed.
const PLAN_BYTES_MAX: usize = if cfg!(test) { 1024 } else { 16 * 1024 * 1024 };

pub(super) struct Planner<'a> {
    view: &'a View<'a>,
    index: &'a Index,
    query: &'a Query,
    bytes: Cell<usize>,
}

/// What the enclosing clauses need of a node.
#[derive(Clone, Copy)]
struct Needs {
    scoring: Option<Scoring>,
    positions: bool,
    /// Whether it must be exact, which a graph is not.
    exactness: bool,
    /// About how many documents it is evaluated for.
    candidates: usize,
}

/// The size of a leaf, before its test.
#[derive(Default)]
struct Extent {
    /// The postings of its first [`FEW_TERMS_MAX`] terms.
    postings: usize,
    /// The blocks of its other terms. Each has at least one posting.
    further_blocks: usize,
}

impl<'a> Planner<'a> {
    pub(super) fn new(view: &'a View<'a>, index: &'a Index, query: &'a Query) -> Self {
        Self { view, index, query, bytes: Cell::new(0) }
    }

    /// An evaluator for all documents, or for `only` this many that the caller chooses.
    pub(super) fn plan(
        &self,
        scoring: Option<Scoring>,
        only: Option<usize>,
    ) -> Result<Evaluator<'a>> {
        let Self { view, index, query, .. } = *self;
        let has_penalty = matches!(query.root, Node::And(..))
            && scoring.is_some_and(|scoring| scoring.scorer.is_legacy())
            && !index.definition().schema.no_offsets;

        let candidates = only.unwrap_or(index.len());
        let needs =
            Needs { scoring, positions: has_penalty, exactness: only.is_some(), candidates };
        let root = self.clause(&query.root, needs)?;
        Ok(Evaluator {
            index,
            first_unused: index.free_number(),
            root,
            scoring,
            has_penalty,
            budget: view.budget,
        })
    }

    fn clause(&self, node: &'a Node, mut needs: Needs) -> Result<Clause<'a>> {
        let clauses = |nodes: &'a [Node], needs| -> Result<Vec<_>> {
            nodes.iter().map(|node| self.clause(node, needs)).collect()
        };

        Ok(match node {
            Node::All => Clause::All(needs.scoring.map_or(0.0, Scoring::tag)),
            Node::Terms(selector) => self.terms(selector, needs)?,
            Node::Within(clause) => self.within(&self.query.vectors[*clause], needs)?,
            Node::And(children, proximity) => {
                needs.candidates = needs.candidates.min(self.cost(node)?);
                needs.positions |= *proximity != Proximity::default();
                Clause::And(clauses(children, needs)?, *proximity)
            }
            Node::Or(children) => {
                let mut children = clauses(children, needs)?;
                children.retain(|child| !matches!(child, Clause::Or(inner, _) if inner.is_empty()));
                match <[_; 1]>::try_from(children) {
                    Ok([only]) => only,
                    Err(children) => Clause::Or(children, needs.scoring),
                }
            }
            Node::Not(child) => {
                let needs = Needs { scoring: None, positions: false, exactness: true, ..needs };
                Clause::Not(self.clause(child, needs)?.into())
            }
            Node::Optional(_) if needs.scoring.is_none() => Clause::All(0.0),
            Node::Optional(child) => {
                let needs = Needs { positions: false, exactness: true, ..needs };
                Clause::Optional(self.clause(child, needs)?.into())
            }
            Node::Weighted(weight, child) => {
                Clause::Weighted(*weight, self.clause(child, needs)?.into())
            }
        })
    }

    fn terms(&self, selector: &'a Selector, needs: Needs) -> Result<Clause<'a>> {
        let is_text = selector.fields.is_some();
        let has_score = is_text || matches!(selector.dictionary, Dictionary::Tags(_));
        let scoring = if has_score { needs.scoring } else { None };
        let weights = &self.index.definition().schema.weights;
        let leaf = Leaf { view: self.view, index: self.index, selector, weights, scoring };

        let probe_cost = match leaf.numeric_field() {
            Some(_) => TERMS_PER_CELL,
            // Words are at the end of a record, so a probe for them reads all of it.
            None if is_text => {
                TERMS_PER_RECORD + self.index.postings.len() / self.index.len().max(1)
            }
            None => TERMS_PER_RECORD,
        };
        let further_blocks = self.extent(selector)?.further_blocks;
        if needs.candidates.saturating_mul(probe_cost) < further_blocks {
            return Ok(Clause::Probe(leaf));
        }

        let needs_cursors = scoring.is_some() || (is_text && needs.positions);
        let clause =
            if needs_cursors || further_blocks == 0 { self.union(leaf)? } else { self.set(&leaf)? };
        Ok(clause.unwrap_or(Clause::Probe(leaf)))
    }

    /// A cursor for each term; `None` if they don't fit.
    fn union(&self, leaf: Leaf<'a>) -> Result<Option<Clause<'a>>> {
        let mut terms = Vec::new();
        let mut fits = true;
        self.expand(leaf.selector, |cursor| {
            fits = terms.is_empty() || self.try_reserve(Union::TERM_BYTES);
            terms.push(leaf.term(cursor)?);
            Ok(fits)
        })?;

        Ok(match terms.len() {
            _ if !fits => None,
            0 => Some(Clause::NOTHING),
            1 => Some(Clause::Term(leaf, terms.remove(0))),
            _ => Some(Clause::Union(leaf, Union::new(terms))),
        })
    }

    /// The documents of all terms; `None` if their set doesn't fit.
    fn set(&self, leaf: &Leaf<'a>) -> Result<Option<Clause<'a>>> {
        let Some(mut set) = self.empty_set() else { return Ok(None) };
        self.expand(leaf.selector, |mut cursor| {
            while cursor.number() != END {
                self.view.budget.step(cursor.posting_bytes())?;
                if leaf.is_in_scope(&cursor) {
                    set.insert(cursor.number() as usize);
                }
                cursor.advance();
            }
            Ok(true)
        })?;
        Ok(Some(Clause::of_set(set)))
    }

    fn within(&self, clause: &'a VectorClause, needs: Needs) -> Result<Clause<'a>> {
        if needs.exactness || needs.candidates < self.index.len() / DOCUMENTS_PER_RANGE_COST {
            return Ok(Clause::Within(clause));
        }
        let Some(mut set) = self.empty_set() else { return Ok(Clause::Within(clause)) };

        let budget = self.view.budget;
        let reserved = budget.reserved();
        for neighbor in
            self.index.vectors[clause.slot].search(&clause.query, Filter::All, budget)?
        {
            set.insert(neighbor.document as usize);
        }
        budget.set_reserved(reserved);
        Ok(Clause::of_set(set))
    }

    /// Visits the terms of a selector in order, as long as `visit` returns true.
    fn expand(
        &self,
        selector: &Selector,
        mut visit: impl FnMut(Cursor<'a>) -> Result<bool>,
    ) -> Result<()> {
        let budget = self.view.budget;
        for range in &selector.ranges {
            budget.step(range.start.len())?;
            let mut cursors = self.index.postings.cursors(range);
            while let Some(cursor) = cursors.next() {
                budget.step(cursor.term.len())?;
                match selector.test(cursor.term, budget)? {
                    Verdict::Passes => {
                        if !visit(cursor)? {
                            return Ok(());
                        }
                    }
                    Verdict::Fails => {}
                    Verdict::PrefixFails(prefix) => cursors.skip_prefix(prefix),
                }
            }
        }
        Ok(())
    }

    /// About the number of candidates that a node proposes.
    fn cost(&self, node: &Node) -> Result<usize> {
        let costs = |nodes: &[Node]| -> Result<Vec<usize>> {
            nodes.iter().map(|node| self.cost(node)).collect()
        };

        let all = self.index.len();
        Ok(match node {
            Node::All | Node::Not(_) | Node::Optional(_) => all,
            Node::Terms(selector) => {
                let Extent { postings, further_blocks } = self.extent(selector)?;
                postings + further_blocks
            }
            Node::Within(_) => all / DOCUMENTS_PER_RANGE_COST,
            Node::And(children, _) => costs(children)?.into_iter().min().unwrap_or(all),
            Node::Or(children) => costs(children)?.into_iter().sum(),
            Node::Weighted(_, child) => self.cost(child)?,
        })
    }

    fn extent(&self, selector: &Selector) -> Result<Extent> {
        let postings = &self.index.postings;
        let mut extent = Extent::default();
        let mut terms = 0;
        for range in &selector.ranges {
            self.view.budget.step(range.start.len())?;
            let mut cursors = postings.cursors(range);
            for cursor in cursors.by_ref().take(FEW_TERMS_MAX - terms) {
                self.view.budget.step(cursor.term.len())?;
                extent.postings += postings.count(cursor.term);
                terms += 1;
            }
            extent.further_blocks += cursors.blocks_left();
        }
        Ok(extent)
    }

    fn empty_set(&self) -> Option<FixedBitSet> {
        let bits = self.index.end() as usize;
        self.try_reserve(bits / 8).then(|| FixedBitSet::with_capacity(bits))
    }

    fn try_reserve(&self, bytes: usize) -> bool {
        self.bytes.set(self.bytes.get() + bytes);
        self.bytes.get() <= PLAN_BYTES_MAX
    }
}
