//! Finds a small superset of the indexed documents that match a query.
//!
//! ```text
//! @user:{ann}  @year:[2000 +inf]  -secret
//! 3 postings   900,000 postings   unbounded        the candidates are those 3 documents
//! ```
//!
//! An intersection reads only the postings of its cheapest clause. The evaluator then tests the
//! other clauses on the records of the candidates. So the time depends on the most selective
//! clause, and not on the size of the index.

use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;

use crate::index::Index;
use crate::query::{Node, Query, Selector, sort_distinct};
use crate::vectors::Filter;

/// `VECTOR_RANGE` is taken to cost as much as testing one in this many documents.
const DOCUMENTS_PER_RANGE_COST: usize = 10;

pub(super) struct Planner<'a> {
    pub index: &'a Index,
    pub query: &'a Query,
    pub budget: &'a Budget,
}

/// Leaves of a query, of which each matching document satisfies at least one.
#[derive(Default)]
struct Plan<'a> {
    selectors: Vec<&'a Selector>,
    /// Indexes in [`Query::vectors`].
    ranges: Vec<usize>,
    /// About the number of postings to read.
    cost: usize,
    /// Whether a document can satisfy a leaf and still not match.
    is_lossy: bool,
}

pub(super) struct Candidates {
    /// Sorted.
    pub numbers: Vec<u32>,
    /// Whether all of them match.
    pub are_exact: bool,
}

impl<'a> Planner<'a> {
    /// `None` if any document can match.
    pub(super) fn candidates(&self) -> Result<Option<Candidates>> {
        let Some(plan) = self.plan(&self.query.root)? else { return Ok(None) };

        let mut numbers = Vec::new();
        for selector in plan.selectors {
            self.add_postings(selector, &mut numbers)?;
        }
        for clause in plan.ranges {
            let clause = &self.query.vectors[clause];
            let reserved = self.budget.reserved();
            let vectors = &self.index.vectors[clause.slot];
            for neighbor in vectors.search(&clause.query, Filter::All, self.budget)? {
                self.add(neighbor.document, &mut numbers)?;
            }
            self.budget.set_reserved(reserved);
        }

        sort_distinct(&mut numbers, self.budget)?;
        Ok(Some(Candidates { numbers, are_exact: !plan.is_lossy }))
    }

    fn plan(&self, node: &'a Node) -> Result<Option<Plan<'a>>> {
        let mut plan = Plan::default();
        match node {
            Node::All | Node::Not(_) | Node::Optional(_) => return Ok(None),
            Node::Weighted(_, child) => return self.plan(child),
            Node::And(children, _) => return self.cheapest(children),
            Node::Terms(selector) => {
                for range in &selector.ranges {
                    self.budget.step(range.start.len())?;
                    plan.cost += self.index.postings(range).len();
                }
                plan.selectors.push(selector);
                // The postings of a word don't say in which fields it occurs.
                plan.is_lossy = selector.fields.is_some();
            }
            Node::Within(clause) => {
                plan.ranges.push(*clause);
                plan.cost = self.index.len() / DOCUMENTS_PER_RANGE_COST;
            }
            Node::Or(children) => {
                for child in children {
                    let Some(child) = self.plan(child)? else { return Ok(None) };
                    plan.selectors.extend(child.selectors);
                    plan.ranges.extend(child.ranges);
                    plan.cost += child.cost;
                    plan.is_lossy |= child.is_lossy;
                }
            }
        }
        Ok(Some(plan))
    }

    fn cheapest(&self, nodes: &'a [Node]) -> Result<Option<Plan<'a>>> {
        let mut cheapest: Option<Plan<'a>> = None;
        for node in nodes {
            if let Some(plan) = self.plan(node)?
                && cheapest.as_ref().is_none_or(|cheapest| plan.cost < cheapest.cost)
            {
                cheapest = Some(Plan { is_lossy: true, ..plan });
            }
        }
        Ok(cheapest)
    }

    fn add_postings(&self, selector: &Selector, numbers: &mut Vec<u32>) -> Result<()> {
        for range in &selector.ranges {
            let mut postings = self.index.postings(range);
            let mut accepted: &[u8] = &[];
            while let Some((term, number)) = postings.next() {
                self.budget.step(term.len())?;
                if term == accepted || selector.contains(term, self.budget)? {
                    accepted = term;
                    self.add(number, numbers)?;
                } else {
                    postings.skip_term(term);
                }
            }
        }
        Ok(())
    }

    /// Keeps at most two numbers for each document of the index.
    fn add(&self, number: u32, numbers: &mut Vec<u32>) -> Result<()> {
        if numbers.len() == 2 * self.index.len() {
            sort_distinct(numbers, self.budget)?;
        }
        numbers.push(number);
        Ok(())
    }
}
