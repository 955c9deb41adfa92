//! Queries: their syntax, and the rules for terms, distances and scores.
//!
//! ```text
//! running @color:{red | blue} -@price:[100 +inf]
//!
//! And ┬ Or ┬ Terms  word "running"
//!     │    ├ Terms  word "run"
//!     │    └ Terms  stem "run"
//!     ├ Terms       tags "blue", "red"
//!     └ Not ─ Terms numbers from 100
//! ```
//!
//! The parser resolves fields, parameters, stop words and stems. So apart from vectors, every leaf
//! asks the same question: does the document have one of these terms?

mod clauses;
mod parser;
mod proximity;
mod scanner;
mod scoring;
mod selector;
mod vectors;

use std::collections::BTreeMap;

use bytes::Bytes;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};

pub(crate) use self::proximity::{Proximity, penalty};
pub(crate) use self::scoring::{Scorer, Scoring};
pub(crate) use self::selector::{Selector, Verdict};
use crate::index::Document;
use crate::text::Language;
use crate::vectors::VectorQuery;

pub(crate) struct Query {
    /// With `KNN`, its filter.
    pub root: Node,
    /// All `VECTOR_RANGE` clauses, and then `KNN`.
    pub vectors: Vec<VectorClause>,
    /// The number of neighbors of `KNN`.
    pub nearest: Option<usize>,
    /// Whether any leaf tests words.
    pub has_text: bool,
}

pub(crate) enum Node {
    All,
    Terms(Selector),
    /// `VECTOR_RANGE`, as an index in [`Query::vectors`].
    Within(usize),
    And(Vec<Node>, Proximity),
    Or(Vec<Node>),
    Not(Box<Node>),
    /// Matches all documents, and only adds to their scores.
    Optional(Box<Node>),
    Weighted(f64, Box<Node>),
}

impl Node {
    const NOTHING: Self = Self::Or(Vec::new());
}

pub(crate) struct VectorClause {
    pub slot: usize,
    pub query: VectorQuery,
    /// The name of the distance in results.
    pub name: Option<String>,
}

impl VectorClause {
    /// `None` if the document has no vector within the radius.
    pub(crate) fn distance(&self, document: Document<'_>, budget: &Budget) -> Result<Option<f64>> {
        self.query.matches(document.vectors(self.slot), budget)
    }
}

impl Query {
    /// The `KNN` clause.
    pub(crate) fn knn(&self) -> Option<&VectorClause> {
        self.nearest.and(self.vectors.last())
    }

    /// The names of the distances in results, with their indexes in [`Query::vectors`].
    pub(crate) fn distances(&self) -> impl Iterator<Item = (&str, usize)> {
        let clauses = self.vectors.iter().enumerate();
        clauses.filter_map(|(index, clause)| Some((clause.name.as_deref()?, index)))
    }
}

/// The options of a command that affect the meaning of its query.
#[derive(Default)]
pub(crate) struct QueryOptions<'a> {
    pub dialect: Dialect,
    pub parameters: BTreeMap<&'a [u8], &'a [u8]>,
    pub language: Option<Language>,
    pub is_verbatim: bool,
    /// Tags add nothing to the score, as in Redis's `FT.HYBRID`.
    pub tags_only_filter: bool,
    pub proximity: Proximity,
    /// `INFIELDS`; empty for all.
    pub fields: &'a [Bytes],
    /// The arguments of each `FILTER` and `GEOFILTER`: a field, and what a query has in brackets.
    pub filters: Vec<&'a [Bytes]>,
}

impl<'a> QueryOptions<'a> {
    /// The value that `PARAMS` has for a name.
    pub(crate) fn parameter(&self, name: &str) -> Result<&'a [u8]> {
        let missing = || CommandError::error(format!("No such parameter `{name:.128}`"));
        self.parameters.get(name.as_bytes()).copied().ok_or_else(missing)
    }
}

/// The dialects differ in the precedence of operators, and in the meaning of single quotes.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Dialect {
    #[default]
    One,
    Two,
}
