//! `GROUPBY`: the states of the reducers for each combination of values.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;
use serde::{Deserialize, Serialize};

use super::reducers::{Reducer, State, other_plan};
use super::rows::{Column, Row, hold};
use super::value::Value;

/// A `GROUPBY` clause. Its output has a column for each of `columns`, and then for each reducer.
#[derive(Debug)]
pub(super) struct GroupBy {
    pub columns: Vec<Column>,
    pub reducers: Vec<Reducer>,
}

/// The groups so far, in the order of their values.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(super) struct Groups(BTreeMap<Vec<Value>, Vec<State>>);

impl Groups {
    /// Adds a row to its group. A row with lists is in a group for each combination of elements.
    pub(super) fn push(&mut self, clause: &GroupBy, row: &Row, budget: &Budget) -> Result<()> {
        let elements = |column: &Column| match row.get(*column).map(Value::elements) {
            None | Some([]) => &[Value::Null][..],
            Some(elements) => elements,
        };
        let lists: Vec<&[Value]> = clause.columns.iter().map(elements).collect();

        let mut chosen = vec![0; lists.len()];
        loop {
            let values = lists.iter().zip(&chosen).map(|(list, at)| list[*at].clone()).collect();
            let states = self.states(clause, values, budget)?;
            for (reducer, state) in clause.reducers.iter().zip(states) {
                reducer.add(state, row, budget)?;
            }

            // Advance to the next combination, like an odometer.
            let Some(digit) = (0..lists.len()).find(|at| chosen[*at] + 1 < lists[*at].len()) else {
                return Ok(());
            };
            chosen[..digit].fill(0);
            chosen[digit] += 1;
        }
    }

    /// Adds the groups of another shard.
    pub(super) fn merge(&mut self, clause: &GroupBy, other: Self, budget: &Budget) -> Result<()> {
        for (values, others) in other.0 {
            if values.len() != clause.columns.len() || others.len() != clause.reducers.len() {
                return Err(other_plan());
            }

            let states = self.states(clause, values, budget)?;
            for ((reducer, state), other) in clause.reducers.iter().zip(states).zip(others) {
                reducer.merge(state, other, budget)?;
            }
        }
        Ok(())
    }

    /// One row for each group.
    pub(super) fn into_rows(self, clause: &GroupBy, budget: &Budget) -> Result<Vec<Row>> {
        let mut rows = Vec::with_capacity(self.0.len());
        for (grouped_by, states) in self.0 {
            budget.step(0)?;
            let mut values = Vec::with_capacity(grouped_by.len() + states.len());
            values.extend(grouped_by.into_iter().map(Some));
            for (reducer, state) in clause.reducers.iter().zip(states) {
                values.push(Some(reducer.finish(state, budget)?));
            }
            rows.push(Row { values, ..Row::default() });
        }
        Ok(rows)
    }

    /// Finds or creates a group.
    fn states(
        &mut self,
        clause: &GroupBy,
        values: Vec<Value>,
        budget: &Budget,
    ) -> Result<&mut [State]> {
        let bytes: usize = values.iter().map(Value::held_bytes).sum();
        budget.step(bytes)?;

        match self.0.entry(values) {
            Entry::Occupied(group) => Ok(group.into_mut()),
            Entry::Vacant(group) => {
                let states_bytes = clause.reducers.len() * size_of::<State>();
                hold(budget, size_of::<Row>() + bytes + states_bytes)?;
                Ok(group.insert(clause.reducers.iter().map(Reducer::start).collect()))
            }
        }
    }
}
