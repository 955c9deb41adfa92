//! Rows, their order, and a heap that keeps the first `n` of them.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

use bytes::Bytes;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;
use serde::{Deserialize, Serialize};

use super::value::Value;

/// The index of a property in [`Row::values`].
pub(super) type Column = usize;

/// A document or a group that a sink has kept. Rows are ordered by `order` and `key`.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Row {
    /// The order of the document, or the row's position in the output of the previous stage.
    pub order: u64,
    /// The key of the document. It is empty after the first stage.
    pub key: Bytes,
    pub values: Vec<Option<Value>>,
    /// The names and values from `LOAD *` that have no column.
    pub others: Vec<(Bytes, Bytes)>,
}

/// The values of a row on its way to a sink. Those from the columns of an index are borrowed.
pub(super) type Values<'a> = Vec<Option<Cow<'a, Value>>>;

/// A row that arrives at a sink, which copies only what it keeps.
pub(super) struct RowRef<'a> {
    pub values: &'a [Option<Cow<'a, Value>>],
    /// See [`Row::order`] and [`Row::key`]. Most rows are never asked for them.
    pub order: &'a dyn Fn() -> u64,
    pub key: &'a dyn Fn() -> Bytes,
}

impl<'a> RowRef<'a> {
    pub(super) fn get(&self, column: Column) -> Option<&'a Value> {
        self.values.get(column)?.as_deref()
    }
}

/// A property to sort by.
#[derive(Clone, Copy, Debug)]
pub(super) struct SortKey {
    pub column: Column,
    pub is_descending: bool,
}

impl SortKey {
    pub(super) fn of(self, row: &RowRef<'_>) -> SortValue {
        SortValue::new(row.get(self.column).cloned(), self.is_descending)
    }
}

/// A row's value for a [`SortKey`]. A missing value comes last in either direction.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum SortValue {
    Ascending(Value),
    Descending(Reverse<Value>),
    Missing,
}

impl SortValue {
    pub(crate) fn new(value: Option<Value>, is_descending: bool) -> Self {
        match value {
            Some(value) if is_descending => Self::Descending(Reverse(value)),
            Some(value) => Self::Ascending(value),
            None => Self::Missing,
        }
    }

    pub(crate) fn value(&self) -> Option<&Value> {
        match self {
            Self::Ascending(value) | Self::Descending(Reverse(value)) => Some(value),
            Self::Missing => None,
        }
    }
}

/// A row that is ordered by its sort values first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) struct Ranked {
    pub by: Vec<SortValue>,
    pub row: Row,
}

impl Ranked {
    fn held_bytes(&self) -> usize {
        let mut bytes = size_of::<Self>() + self.row.key.len();
        for sorted_by in &self.by {
            bytes += sorted_by.value().map_or(size_of::<SortValue>(), Value::held_bytes);
        }
        for value in &self.row.values {
            bytes += value.as_ref().map_or(size_of::<Value>(), Value::held_bytes);
        }
        for (name, value) in &self.row.others {
            bytes += size_of::<(Bytes, Bytes)>() + name.len() + value.len();
        }
        bytes
    }
}

/// The first rows of a stream in sorted order. The last of them is at the root of the heap.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(crate) struct TopRows(BinaryHeap<Ranked>);

impl TopRows {
    /// Whether a row with these sort values and this order may be among the first `limit`.
    pub(super) fn admits(&self, by: &[SortValue], order: u64, limit: usize) -> bool {
        self.0.len() < limit
            || self.0.peek().is_some_and(|last| (by, order) <= (&last.by, last.row.order))
    }

    /// Adds a row, and keeps only the first `limit` rows.
    pub(crate) fn push(&mut self, ranked: Ranked, limit: usize, budget: &Budget) -> Result<()> {
        let bytes = ranked.held_bytes();
        if self.0.len() < limit {
            hold(budget, bytes)?;
            if self.0.is_empty() {
                // `FIRST_VALUE` has a heap of one row in each group.
                self.0.reserve_exact(1);
            }
            self.0.push(ranked);
            return Ok(());
        }

        if let Some(mut last) = self.0.peek_mut()
            && ranked < *last
        {
            budget.set_reserved(budget.reserved().saturating_sub(last.held_bytes()));
            hold(budget, bytes)?;
            *last = ranked;
        }
        budget.step(bytes)
    }

    /// Adds the rows of another shard.
    pub(crate) fn merge(&mut self, other: Self, limit: usize, budget: &Budget) -> Result<()> {
        other.0.into_iter().try_for_each(|ranked| self.push(ranked, limit, budget))
    }

    /// The rows in order, without the first `offset`. Unlike a library's sort, this can time out.
    pub(crate) fn into_sorted(mut self, offset: usize, budget: &Budget) -> Result<Vec<Ranked>> {
        let mut rows = Vec::with_capacity(self.0.len().saturating_sub(offset));
        while self.0.len() > offset
            && let Some(last) = self.0.pop()
        {
            budget.step(last.held_bytes())?;
            rows.push(last);
        }
        rows.reverse();
        Ok(rows)
    }

    /// The same, without their sort values.
    pub(super) fn into_rows(self, offset: usize, budget: &Budget) -> Result<Vec<Row>> {
        Ok(self.into_sorted(offset, budget)?.into_iter().map(|ranked| ranked.row).collect())
    }
}

/// Reserves exactly this much memory, without the overhead of a reply's element.
pub(crate) fn hold(budget: &Budget, bytes: usize) -> Result<()> {
    let before = budget.reserved();
    budget.reserve(bytes)?;
    budget.set_reserved(before + bytes);
    Ok(())
}
