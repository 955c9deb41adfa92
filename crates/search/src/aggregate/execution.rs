//! Runs a plan: the first stage on each shard, and the others on the coordinator.

use std::borrow::Cow;

use bytes::Bytes;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;
use serde::{Deserialize, Serialize};

use super::groups::Groups;
use super::output::Output;
use super::plan::{Field, Plan, Sink, Stage};
use super::reducers::other_plan;
use super::rows::{Column, Ranked, Row, RowRef, SortValue, TopRows, Values};
use super::value::Value;

/// A document that the query has found. Memory that its methods reserve in the budget is released
/// after each document.
pub trait Document<'a> {
    /// The document's key.
    fn key(&self) -> Bytes;

    /// Unsorted rows and ties go by this number, and then by key. Redis returns documents in the
    /// order of their last writes, which a number that grows with each write reproduces.
    fn order(&self) -> u64;

    /// The value of a field, unless it is missing. A `NUMERIC` attribute is a [`Value::Number`].
    fn field(&self, field: &Field, budget: &Budget) -> Result<Option<Value>>;

    /// The value of the field at this position in [`Plan::fields`], if the index has it in a
    /// column. That takes no time or memory to account.
    fn in_column(&self, _position: usize) -> Option<Cow<'a, Value>> {
        None
    }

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
    loads: Vec<(Column, &'a Field)>,
    /// The values of the current document. Each is loaded or computed before it is read.
    values: Values<'a>,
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
        let loads = plan.loads.iter().map(|(column, field)| (*column, field)).collect();
        let width = plan.loads.last_key_value().map_or(0, |(column, _)| column + 1);
        Self {
            plan,
            loads,
            values: vec![None; width],
            state: Partial::default(),
            reserved_before: budget.reserved(),
        }
    }

    /// Adds a document. Documents may arrive in any order.
    pub fn push(&mut self, document: &impl Document<'a>, budget: &Budget) -> Result<()> {
        let plan = self.plan;
        let stage = &plan.stages[0];
        self.load(document, budget)?;
        if !stage.steps.is_empty() && !transform(stage, &mut self.values, budget)? {
            return Ok(());
        }

        let others = || {
            let mut fields = if plan.loads_all { document.all_fields(budget)? } else { Vec::new() };
            fields.retain(|(name, _)| plan.columns.find(name).is_none());
            Ok(fields)
        };
        let row =
            RowRef { values: &self.values, order: &|| document.order(), key: &|| document.key() };
        self.state.push(&stage.sink, &row, others, budget)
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
            for (order, Row { values, others, .. }) in (0..).zip(rows) {
                let mut values = values.into_iter().map(|value| value.map(Cow::Owned)).collect();
                if transform(stage, &mut values, budget)? {
                    let row = RowRef { values: &values, order: &|| order, key: &Bytes::new };
                    state.push(&stage.sink, &row, || Ok(others), budget)?;
                }
            }
            rows = state.into_rows(stage, &mut total, budget)?;
        }

        budget.set_reserved(self.reserved_before);
        let total = total.unwrap_or(rows.len());
        let output = Output::new(total, &self.plan.columns.names, rows, budget);
        budget.set_reserved(self.reserved_before);
        output
    }

    /// Loads the values of a document, if they fit beside the sink.
    fn load(&mut self, document: &impl Document<'a>, budget: &Budget) -> Result<()> {
        let reserved = budget.reserved();
        for (position, &(column, field)) in self.loads.iter().enumerate() {
            let slot = &mut self.values[column];
            *slot = document.in_column(position);
            if slot.is_some() {
                continue;
            }

            // A value counts once, whether or not the document has reserved it.
            let before = budget.reserved();
            let value = document.field(field, budget)?;
            budget.set_reserved(before);
            budget.reserve(value.as_ref().map_or(0, Value::held_bytes))?;
            *slot = value.map(Cow::Owned);
        }

        budget.set_reserved(reserved);
        budget.step(size_of_val(&self.values[..]))
    }
}

impl Partial {
    /// Passes a row into a sink, which reserves what it keeps. `others` loads [`Row::others`].
    fn push(
        &mut self,
        sink: &Sink,
        row: &RowRef<'_>,
        others: impl FnOnce() -> Result<Vec<(Bytes, Bytes)>>,
        budget: &Budget,
    ) -> Result<()> {
        self.arrived = self.arrived.saturating_add(1);
        let sort = match sink {
            Sink::GroupBy(clause) => return self.groups.push(clause, row, budget),
            Sink::Sort(sort) => sort,
        };

        let by: Vec<_> = sort.keys.iter().map(|key| key.of(row)).collect();
        let order = (row.order)();
        if !self.rows.admits(&by, order, sort.end) {
            return budget
                .step(by.iter().filter_map(SortValue::value).map(Value::held_bytes).sum());
        }

        let reserved = budget.reserved();
        let others = others()?;
        budget.set_reserved(reserved);

        let values = row.values.iter().map(|value| value.as_deref().cloned()).collect();
        let row = Row { order, key: (row.key)(), values, others };
        self.rows.push(Ranked { by, row }, sort.end, budget)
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

/// Executes each `APPLY` and `FILTER` of a stage. Returns whether the row passes.
fn transform(stage: &Stage, values: &mut Values<'_>, budget: &Budget) -> Result<bool> {
    let reserved = budget.reserved();
    let mut passes = true;
    for step in &stage.steps {
        let lookup = |property: usize| values.get(step.columns[property])?.as_deref();
        let value = step.expression.evaluate(&lookup, budget)?;
        if let Some(column) = step.target {
            values.resize(values.len().max(column + 1), None);
            values[column] = Some(Cow::Owned(value));
        } else if !value.is_true() {
            passes = false;
            break;
        }
    }

    budget.set_reserved(reserved);
    Ok(passes)
}
