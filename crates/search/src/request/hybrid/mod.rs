//! `FT.HYBRID`: ranks documents by a text query and by a vector, and fuses the two rankings.
//!
//! ```text
//! each shard, from one view          the coordinator
//!
//! SEARCH ──▶ best WINDOW ──▶ load ──▶ best WINDOW of all ──┐
//!                                                          ├──▶ fuse ──▶ pipeline ──▶ reply
//! VSIM ────▶ nearest K ────▶ load ──▶ nearest K of all ────┘
//! ```
//!
//! Fusion follows the merge, because a rank within one shard says little about the rank among all.
//! A shard can't know which of its documents will remain, so it loads the fields of each. A second
//! round trip would load fewer, but could find them changed. `docs/search-queries.md` has the
//! semantics.

mod clauses;
mod fusion;

use std::time::{Duration, Instant};

use bytes::Bytes;
use keyspace::redis::args::Args;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;
use keyspace::redis::reply::Reply;
use serde::{Deserialize, Serialize};

use self::clauses::{Clauses, SCORE_PROPERTY, Similarity, refuse_vectors};
use self::fusion::{Fused, Fusion, Score};
use super::Outcome;
use super::hits::{Hit, Order, TopHits};
use super::row::{Paths, Row, compile_paths};
use super::selection::Selection;
use crate::aggregate::{
    self, Aggregation, Field, Inputs, Output, Plan, Ranked, SortValue, TopRows, Value,
};
use crate::document::Words;
use crate::index::Document;
use crate::replies::map;
use crate::schema::Schema;
use crate::view::View;

pub(super) struct Hybrid {
    /// `SEARCH`, with the command's `TIMEOUT`.
    pub text: Selection,
    similarity: Similarity,
    fusion: Fusion,
    plan: Plan,
    /// The score for each [`Field::Computed`] of the plan.
    yielded: Vec<Score>,
    /// How the plan refers to `__score`, with and without `LOAD`.
    score_fields: [Field; 2],
    /// The fields that a shard loads, sorted. A row has its values in this order.
    stored: Vec<Field>,
    paths: Paths,
    started: Instant,
}

/// The result of a shard. A document can be in both rankings.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Rankings {
    /// By descending score.
    text: TopRows,
    /// By ascending distance.
    vector: TopRows,
}

impl Hybrid {
    pub(super) fn parse(args: &mut Args<'_>, schema: &Schema, seed: u64) -> Result<Self> {
        let started = Instant::now();
        let Clauses { search, vsim, fusion, aliases, pipeline } = Clauses::parse(args)?;
        let similarity = vsim.resolve(schema, &search.query, fusion.window)?;
        let text = search.finish(schema)?;
        refuse_vectors("SEARCH", &text.query)?;

        // Like an attribute, `__score` is in a row only if a clause names it.
        let mut attributes: Vec<_> = schema.fields.iter().map(|field| &*field.name).collect();
        let score_fields =
            [Field::Attribute(attributes.len()), Field::Normalized(attributes.len())];
        attributes.push(SCORE_PROPERTY);

        let computed: Vec<&str> = aliases.values().map(String::as_str).collect();
        let inputs = Inputs { attributes: &attributes, computed: &computed, nearest: None, seed };
        let plan = Plan::new(&pipeline, &inputs)?;
        let yielded = aliases.into_keys().collect();

        let mut stored: Vec<Field> = plan.fields().into_iter().cloned().collect();
        stored
            .retain(|field| !score_fields.contains(field) && !matches!(field, Field::Computed(_)));
        stored.sort_unstable();
        let paths = compile_paths(&plan, schema)?;

        Ok(Self { text, similarity, fusion, plan, yielded, score_fields, stored, paths, started })
    }

    /// Whether either ranking depends on the words of documents.
    pub(super) fn words(&self) -> Words {
        if self.similarity.query.has_text { Words::Needed } else { self.text.words() }
    }

    pub(super) fn run(&self, view: &View<'_>) -> Result<Rankings> {
        let mut best = TopHits::new(self.fusion.window, view.budget);
        self.text.visit(view, &mut |document, score| {
            offer(&mut best, document, SortValue::new(Some(Value::Number(score)), true))
        })?;
        let text = self.load(view, best)?;

        let mut nearest = TopHits::new(self.similarity.count, view.budget);
        view.search(&self.similarity.query, None, None, &mut |document, _| {
            let distance = self.similarity.clause().distance(document, view.budget)?;
            offer(&mut nearest, document, SortValue::new(distance.map(Value::Number), false))
        })?;
        let vector = self.load(view, nearest)?;

        Ok(Rankings { text, vector })
    }

    /// Turns hits into rows with the fields that the pipeline needs.
    fn load(&self, view: &View<'_>, mut hits: TopHits<'_, ()>) -> Result<TopRows> {
        let mut rows = TopRows::default();
        while let Some(hit) = hits.pop_last() {
            let document = view.document_of(&hit.key).expect("a hit is a document of its view");
            let source = Row::new(view, document);

            let reserved = view.budget.reserved();
            let values = self.stored.iter().map(|field| source.stored(field, &self.paths));
            let row = aggregate::Row {
                order: 0,
                key: Bytes::copy_from_slice(hit.key.as_bytes()),
                values: values.collect::<Result<_>>()?,
                others: if self.plan.loads_all { source.all()? } else { Vec::new() },
            };

            // The ranking reserves the row as a whole.
            view.budget.set_reserved(reserved);
            let by = hit.sorted_by.into_iter().collect();
            rows.push(Ranked { by, row }, usize::MAX, view.budget)?;
        }
        Ok(rows)
    }

    pub(super) fn merge(
        &self,
        shards: impl Iterator<Item = Result<Rankings>>,
        budget: &Budget,
    ) -> Result<Outcome> {
        let reserved = budget.reserved();
        let mut all = Rankings::default();
        for shard in shards {
            let Rankings { text, vector } = shard?;
            all.text.merge(text, self.fusion.window, budget)?;
            all.vector.merge(vector, self.similarity.count, budget)?;
        }

        let vector_query = &self.similarity.clause().query;
        let documents = self.fusion.fuse(all.text, all.vector, vector_query, budget)?;

        // Like each stage of an aggregation, the first starts with a new reservation.
        budget.set_reserved(reserved);
        let mut aggregation = Aggregation::new(&self.plan, budget);
        for (rank, fused) in (0..).zip(documents) {
            aggregation.push(&Input { command: self, fused, rank }, budget)?;
        }
        Ok(Outcome::Fused(aggregation.finish(budget)?, self.started.elapsed()))
    }
}

/// The reply has the same entries in both protocols.
pub(super) fn reply(output: Output, elapsed: Duration, budget: &Budget) -> Result<Reply> {
    Ok(map(vec![
        ("total_results", Reply::count(output.total)),
        ("results", Reply::Array(output.into_rows(budget)?)),
        ("warnings", Reply::Array(Vec::new())),
        ("execution_time", Reply::Double(elapsed.as_secs_f64() * 1000.0)),
    ]))
}

/// Keeps a document if it is among the first so far. Ties go by key, as in `FT.SEARCH`.
fn offer(top: &mut TopHits<'_, ()>, document: Document<'_>, by: SortValue) -> Result<()> {
    if !top.admits(&Order { sorted_by: Some(&by), score: 0.0, distance: None }, document) {
        return Ok(());
    }

    let key = document.key().clone();
    top.push((), Hit { key, score: 0.0, fields: Vec::new(), sorted_by: Some(by), distance: None })
}

/// A document as the pipeline sees it.
struct Input<'a> {
    command: &'a Hybrid,
    fused: Fused,
    /// By the combined score. Without `SORTBY`, rows keep this order.
    rank: u64,
}

impl aggregate::Document<'_> for Input<'_> {
    fn key(&self) -> Bytes {
        self.fused.row.key.clone()
    }

    fn order(&self) -> u64 {
        self.rank
    }

    fn field(&self, field: &Field, _: &Budget) -> Result<Option<Value>> {
        let Self { command, fused, .. } = self;
        if let Field::Computed(index) = field {
            return Ok(fused.score(command.yielded[*index]));
        }
        if command.score_fields.contains(field) {
            return Ok(fused.score(Score::Combined));
        }

        let index = command.stored.binary_search(field).expect("shards load each other field");
        Ok(fused.row.values.get(index).cloned().flatten())
    }

    fn all_fields(&self, _: &Budget) -> Result<Vec<(Bytes, Bytes)>> {
        Ok(self.fused.row.others.clone())
    }
}
