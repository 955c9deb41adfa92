//! Runs a plan: the first stage on each shard, and the others on the coordinator.

use bytes::Bytes;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;
use serde::{Deserialize, Serialize};

use super::groups::Groups;
use super::output::Output;
use super::plan::{Field, Plan, Sink, Stage};
use super::reducers::other_plan;
use super::rows::{Ranked, Row, TopRows};
use super::value::Value;

/// A document that the query has found. Memory that its methods reserve in the budget is released
/// after each document.
pub trait Document {
    /// The document's key.
    fn key(&self) -> Bytes;

    /// Unsorted rows and ties go by this number, and then by key. Redis returns documents in the
    /// order of their last writes, which a number that grows with each write reproduces.
    fn order(&self) -> u64;

    /// The value of a field, unless it is missing. A `NUMERIC` attribute is a [`Value::Number`].
    fn field(&self, field: &Field, budget: &Budget) -> Result<Option<Value>>;

    /// The names and values for `LOAD *`: all fields of a hash, or `$` and the text of JSON.
    fn all_fields(&self, budget: &Budget) -> Result<Vec<(Bytes, Bytes)>>;
}

/// A running aggregation. A shard [pushes](Self::push) documents into one, and the coordinator
/// [merges](Self::merge) the results of all shards into another.
///
/// Pass the same budget to each call, because it accounts for the memory. After an error, drop the
/// aggregation.
#[derive(Debug)]
pub struct Aggregation<'a> {
    plan: &'a Plan,
    state: Partial,
    /// The bytes that the request had reserved before.
    reserved_before: usize,
}

/// The state of a sink, which is also the result of one shard.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct Partial {
    /// The number of rows that have reached the sink.
    arrived: usize,
    /// Only used by `GROUPBY`.
    groups: Groups,
    /// Only used by the other sinks.
    rows: TopRows,
}

impl<'a> Aggregation<'a> {
    /// An aggregation that has no rows yet.
    pub fn new(plan: &'a Plan, budget: &Budget) -> Self {
        Self { plan, state: Partial::default(), reserved_before: budget.reserved() }
    }

    /// Adds a document. Documents may arrive in any order.
    pub fn push(&mut self, document: &dyn Document, budget: &Budget) -> Result<()> {
        let reserved = budget.reserved();
        let row = self.load(document, budget)?;
        budget.set_reserved(reserved);

        self.state.push(&self.plan.stages[0], row, budget)
    }

    /// The result of this shard.
    pub fn into_partial(self) -> Partial {
        self.state
    }

    /// Adds the result of a shard that has run the same plan. Shards may arrive in any order.
    pub fn merge(&mut self, shard: Partial, budget: &Budget) -> Result<()> {
        let state = &mut self.state;
        state.arrived = state.arrived.checked_add(shard.arrived).ok_or_else(other_plan)?;
        match &self.plan.stages[0].sink {
            Sink::GroupBy(clause) => state.groups.merge(clause, shard.groups, budget),
            Sink::Sort(sort) => state.rows.merge(shard.rows, sort.end, budget),
        }
    }

    /// Runs the remaining stages, and releases the aggregation's memory in the budget.
    pub fn finish(self, budget: &Budget) -> Result<Output> {
        let mut total = None;
        let mut rows = self.state.into_rows(&self.plan.stages[0], &mut total, budget)?;

        for stage in &self.plan.stages[1..] {
            budget.set_reserved(self.reserved_before);
            let mut state = Partial::default();
            for (order, row) in (0..).zip(rows) {
                state.push(stage, Row { order, key: Bytes::new(), ..row }, budget)?;
            }
            rows = state.into_rows(stage, &mut total, budget)?;
        }

        budget.set_reserved(self.reserved_before);
        let total = total.unwrap_or(rows.len());
        let output = Output::new(total, &self.plan.columns.names, rows, budget);
        budget.set_reserved(self.reserved_before);
        output
    }

    fn load(&self, document: &dyn Document, budget: &Budget) -> Result<Row> {
        let width = self.plan.loads.last_key_value().map_or(0, |(column, _)| column + 1);
        let mut values = vec![None; width];
        for (column, field) in &self.plan.loads {
            // A value counts once, whether or not the document has reserved it.
            let reserved = budget.reserved();
            let value = document.field(field, budget)?;
            budget.set_reserved(reserved);
            budget.reserve(value.as_ref().map_or(0, Value::held_bytes))?;
            values[*column] = value;
        }

        let mut others = Vec::new();
        if self.plan.loads_all {
            others = document.all_fields(budget)?;
            others.retain(|(name, _)| self.plan.columns.find(name).is_none());
        }
        Ok(Row { order: document.order(), key: document.key(), values, others })
    }
}

impl Partial {
    /// Passes a row through the steps of a stage, and into its sink.
    fn push(&mut self, stage: &Stage, row: Row, budget: &Budget) -> Result<()> {
        // The sink reserves what it keeps. All other values are temporary.
        let reserved = budget.reserved();
        let row = transform(stage, row, budget)?;
        budget.set_reserved(reserved);
        let Some(row) = row else { return Ok(()) };

        self.arrived = self.arrived.saturating_add(1);
        match &stage.sink {
            Sink::GroupBy(clause) => self.groups.push(clause, &row, budget),
            Sink::Sort(sort) => {
                let by = sort.keys.iter().map(|key| key.of(&row)).collect();
                self.rows.push(Ranked { by, row }, sort.end, budget)
            }
        }
    }

    /// The output of a stage. Updates `total`, the number of rows that a `LIMIT` has chosen from.
    fn into_rows(
        self,
        stage: &Stage,
        total: &mut Option<usize>,
        budget: &Budget,
    ) -> Result<Vec<Row>> {
        match &stage.sink {
            Sink::GroupBy(clause) => {
                *total = None;
                self.groups.into_rows(clause, budget)
            }
            Sink::Sort(sort) => {
                if sort.sets_total {
                    *total = Some(self.arrived);
                }
                self.rows.into_rows(sort.offset, budget)
            }
        }
    }
}

/// Executes each `APPLY` and `FILTER` of a stage. Returns the row unless it is filtered out.
fn transform(stage: &Stage, mut row: Row, budget: &Budget) -> Result<Option<Row>> {
    for step in &stage.steps {
        let value =
            step.expression.evaluate(&|property| row.get(step.columns[property]), budget)?;
        match step.target {
            Some(column) => row.set(column, value),
            None if value.is_true() => {}
            None => return Ok(None),
        }
    }
    Ok(Some(row))
}
