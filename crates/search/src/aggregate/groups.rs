//! `GROUPBY`: the states of the reducers for each combination of values.

use std::hash::{BuildHasher, Hasher};
use std::iter::zip;

use foldhash::fast::RandomState;
use hashbrown::HashTable;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;
use serde::{Deserialize, Serialize};

use super::reducers::{Reducer, State, other_plan};
use super::rows::{Column, Row, RowRef, hold};
use super::value::Value;

/// About this many groups can be sorted in a microsecond.
const SORTED_PER_MICROSECOND: usize = 2;

/// A `GROUPBY` clause. Its output has a column for each of `columns`, and then for each reducer.
#[derive(Debug)]
pub(super) struct GroupBy {
    pub columns: Vec<Column>,
    pub reducers: Vec<Reducer>,
}

impl GroupBy {
    #[inline]
    fn reduce(&self, states: &mut [State], row: &RowRef<'_>, budget: &Budget) -> Result<()> {
        for (reducer, state) in self.reducers.iter().zip(states) {
            reducer.add(state, row, budget)?;
        }
        Ok(())
    }
}

/// The groups so far.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(super) struct Groups {
    list: Vec<Group>,
    /// Finds an index in `list` by borrowed values. The result of a shard is only read in order.
    #[serde(skip)]
    table: HashTable<usize>,
    #[serde(skip)]
    hasher: RandomState,
    /// Whether a value of any group is a list: an element of a nested one.
    #[serde(skip)]
    has_lists: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Group {
    values: Vec<Value>,
    states: Vec<State>,
}

impl Groups {
    /// Adds a row to its group. A row with lists is in a group for each combination of elements.
    #[inline]
    pub(super) fn push(
        &mut self,
        clause: &GroupBy,
        row: &RowRef<'_>,
        budget: &Budget,
    ) -> Result<()> {
        let values = clause.columns.iter().map(|column| row.get(*column).unwrap_or(&Value::Null));
        match self.find(clause, &values, budget)? {
            Some(index) if !self.has_lists => {
                clause.reduce(&mut self.list[index].states, row, budget)
            }
            Some(_) | None => self.push_combinations(clause, row, budget),
        }
    }

    /// Adds a row that has lists, or the first row of a group.
    #[inline(never)]
    fn push_combinations(
        &mut self,
        clause: &GroupBy,
        row: &RowRef<'_>,
        budget: &Budget,
    ) -> Result<()> {
        let elements = |column: &Column| match row.get(*column).map(Value::elements) {
            None | Some([]) => &[Value::Null][..],
            Some(elements) => elements,
        };
        let lists: Vec<&[Value]> = clause.columns.iter().map(elements).collect();

        let mut chosen = vec![0; lists.len()];
        loop {
            let values = lists.iter().zip(&chosen).map(|(list, at)| &list[*at]);
            clause.reduce(self.states(clause, values, budget)?, row, budget)?;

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
        for Group { values, states: others } in other.list {
            if values.len() != clause.columns.len() || others.len() != clause.reducers.len() {
                return Err(other_plan());
            }

            let states = self.states(clause, values.iter(), budget)?;
            for ((reducer, state), other) in clause.reducers.iter().zip(states).zip(others) {
                reducer.merge(state, other, budget)?;
            }
        }
        Ok(())
    }

    /// One row for each group, in the order of their values.
    pub(super) fn into_rows(mut self, clause: &GroupBy, budget: &Budget) -> Result<Vec<Row>> {
        budget.afford(self.list.len() / SORTED_PER_MICROSECOND)?;
        self.list.sort_unstable_by(|one, other| one.values.cmp(&other.values));

        let mut rows = Vec::with_capacity(self.list.len());
        for Group { values: grouped_by, states } in self.list {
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

    /// The index of a group in the list. Also charges the time of the group's reducers.
    #[inline]
    fn find<'a>(
        &self,
        clause: &GroupBy,
        values: &(impl Iterator<Item = &'a Value> + Clone),
        budget: &Budget,
    ) -> Result<Option<usize>> {
        let (hash, bytes) = hash_all(&self.hasher, values.clone());
        budget.step(bytes + clause.reducers.len() * size_of::<State>())?;

        let is_equal = |index: &usize| {
            zip(&self.list[*index].values, values.clone()).all(|(one, other)| one == other)
        };
        Ok(self.table.find(hash, is_equal).copied())
    }

    /// Finds or creates a group.
    fn states<'a>(
        &mut self,
        clause: &GroupBy,
        values: impl Iterator<Item = &'a Value> + Clone,
        budget: &Budget,
    ) -> Result<&mut [State]> {
        if let Some(index) = self.find(clause, &values, budget)? {
            return Ok(&mut self.list[index].states);
        }

        let Self { list, table, hasher, has_lists } = self;
        *has_lists |= values.clone().any(|value| matches!(value, Value::List(_)));
        let (hash, bytes) = hash_all(hasher, values.clone());
        hold(budget, size_of::<Row>() + bytes + clause.reducers.len() * size_of::<State>())?;
        let index = list.len();
        let states = clause.reducers.iter().map(Reducer::start).collect();
        list.push(Group { values: values.cloned().collect(), states });
        table.insert_unique(hash, index, |index| hash_all(hasher, list[*index].values.iter()).0);
        Ok(&mut list[index].states)
    }
}

/// The hash of some values, and their memory.
#[inline]
fn hash_all<'a>(hasher: &RandomState, values: impl Iterator<Item = &'a Value>) -> (u64, usize) {
    let mut state = hasher.build_hasher();
    let mut bytes = 0;
    for value in values {
        match value {
            // Adding zero removes the sign of -0. All kinds of `NaN` are equal, too.
            Value::Number(number) if !number.is_nan() => state.write_u64((number + 0.0).to_bits()),
            Value::Null | Value::Number(_) => state.write_u8(0),
            Value::Text(text) => state.write(text),
            Value::List(list) => state.write_u64(hash_all(hasher, list.iter()).0),
        }
        bytes += value.held_bytes();
    }
    (state.finish(), bytes)
}
