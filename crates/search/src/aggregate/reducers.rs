//! The functions of `REDUCE`. Each has a state in each group, which shards can merge.
//!
//! `FIRST_VALUE` and `RANDOM_SAMPLE` both keep the first rows of their group. A sample sorts rows
//! by a seeded hash (bottom-k sampling), so it is uniform also over shards of different sizes.

use std::collections::BTreeSet;

use bytes::Bytes;
use keyspace::encoding::number;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::rows::{Column, Ranked, Row, RowRef, SortKey, SortValue, TopRows, hold};
use super::value::Value;
use crate::arguments::{bad_arguments, count, out_of_bounds, shown};

/// The most values of a `RANDOM_SAMPLE`, as in Redis.
const SAMPLE_VALUES_MAX: usize = 1000;
/// The memory of the first node of a `BTreeSet<Value>`, in bytes.
const SET_BYTES_MIN: usize = 512;

/// A function, and the property that it reads.
#[derive(Debug)]
pub(super) struct Reducer {
    function: Function,
    /// Only `COUNT` has none.
    column: Option<Column>,
}

#[derive(Clone, Copy, Debug)]
enum Function {
    Count,
    Sum,
    Min,
    Max,
    Average,
    Deviation,
    Quantile(f64),
    CountDistinct,
    ToList,
    FirstValue(Option<SortKey>),
    Sample { size: usize, seed: u64 },
}

/// What a reducer remembers of the rows of one group.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum State {
    Summary(Summary),
    Numbers(Vec<f64>),
    Distinct(BTreeSet<Value>),
    First(TopRows),
}

impl Reducer {
    /// Parses a call. `resolve` finds the column of a property.
    pub(super) fn parse(
        name: &[u8],
        arguments: &[Bytes],
        seed: u64,
        resolve: &mut dyn FnMut(&Bytes) -> Result<Column>,
    ) -> Result<Self> {
        let name = shown(name).to_ascii_uppercase();
        let function = match (name.as_str(), arguments) {
            ("COUNT", []) => Function::Count,
            ("SUM", [_]) => Function::Sum,
            ("MIN", [_]) => Function::Min,
            ("MAX", [_]) => Function::Max,
            ("AVG", [_]) => Function::Average,
            ("STDDEV", [_]) => Function::Deviation,
            ("COUNT_DISTINCT" | "COUNT_DISTINCTISH", [_]) => Function::CountDistinct,
            ("TOLIST", [_]) => Function::ToList,
            // A third argument is the resolution of Redis's estimate. Our quantiles are exact.
            ("QUANTILE", [_, fraction] | [_, fraction, _]) => match number::float(fraction) {
                Some(fraction @ 0.0..=1.0) => Function::Quantile(fraction),
                _ => return Err(CommandError::error("Percentage must be between 0.0 and 1.0")),
            },
            ("RANDOM_SAMPLE", [_, size]) => match count(&name, size)? {
                size @ ..=SAMPLE_VALUES_MAX => Function::Sample { size, seed },
                _ => return Err(out_of_bounds(&name)),
            },
            ("FIRST_VALUE", [_]) => Function::FirstValue(None),
            ("FIRST_VALUE", [_, by, key, rest @ ..]) if by.eq_ignore_ascii_case(b"BY") => {
                let is_descending = match rest {
                    [] => false,
                    [direction] if direction.eq_ignore_ascii_case(b"ASC") => false,
                    [direction] if direction.eq_ignore_ascii_case(b"DESC") => true,
                    _ => return Err(bad_arguments(&name, "Expected ASC or DESC")),
                };
                Function::FirstValue(Some(SortKey { column: resolve(key)?, is_descending }))
            }
            (
                "COUNT" | "SUM" | "MIN" | "MAX" | "AVG" | "STDDEV" | "COUNT_DISTINCT"
                | "COUNT_DISTINCTISH" | "TOLIST" | "QUANTILE" | "RANDOM_SAMPLE" | "FIRST_VALUE",
                _,
            ) => return Err(bad_arguments(&name, "Wrong number of arguments")),
            ("COLLECT" | "HLL" | "HLL_SUM", _) => {
                return Err(CommandError::error(format!("the reducer {name} is not supported")));
            }
            _ => return Err(CommandError::error(format!("No such reducer: {name}"))),
        };

        Ok(Self { function, column: arguments.first().map(resolve).transpose()? })
    }

    /// The state of a group without rows.
    pub(super) fn start(&self) -> State {
        match self.function {
            Function::Count
            | Function::Sum
            | Function::Min
            | Function::Max
            | Function::Average
            | Function::Deviation => State::Summary(Summary::EMPTY),
            Function::Quantile(_) => State::Numbers(Vec::new()),
            Function::CountDistinct | Function::ToList => State::Distinct(BTreeSet::new()),
            Function::FirstValue(_) | Function::Sample { .. } => State::First(TopRows::default()),
        }
    }

    /// Adds a row to the state of its group. The caller charges the time for a single number.
    #[inline]
    pub(super) fn add(&self, state: &mut State, row: &RowRef<'_>, budget: &Budget) -> Result<()> {
        match (state, self.column.map(|column| row.get(column))) {
            (State::Summary(summary), None) => summary.count += 1.0,
            (State::Summary(summary), Some(Some(Value::Number(number)))) => {
                summary.add(*number, self.function);
            }
            (state, _) => self.add_operands(state, row, budget)?,
        }
        Ok(())
    }

    #[inline(never)]
    fn add_operands(&self, state: &mut State, row: &RowRef<'_>, budget: &Budget) -> Result<()> {
        for value in self.operands(row) {
            budget.step(value.held_bytes())?;
            match state {
                State::Summary(summary) => {
                    if let Some(number) = value.to_number() {
                        summary.add(number, self.function);
                    }
                }
                State::Numbers(numbers) => {
                    if let Some(number) = value.to_number().filter(|number| !number.is_nan()) {
                        hold(budget, size_of::<f64>())?;
                        numbers.push(number);
                    }
                }
                State::Distinct(set) => insert(set, value, budget)?,
                State::First(top) => top.push(self.rank(row, value), self.rows_kept(), budget)?,
            }
        }
        Ok(())
    }

    /// Adds another shard's state of the same group.
    pub(super) fn merge(&self, state: &mut State, other: State, budget: &Budget) -> Result<()> {
        match (state, other) {
            (State::Summary(summary), State::Summary(other)) => summary.merge(&other),
            (State::Numbers(numbers), State::Numbers(other)) => {
                hold(budget, size_of_val(other.as_slice()))?;
                numbers.extend(other);
            }
            (State::Distinct(set), State::Distinct(other)) => {
                other.iter().try_for_each(|value| insert(set, value, budget))?;
            }
            (State::First(top), State::First(other)) => {
                top.merge(other, self.rows_kept(), budget)?;
            }
            _ => return Err(other_plan()),
        }
        budget.step(0)
    }

    /// The result for a group.
    ///
    /// # Panics
    /// If the state did not come from [`Reducer::start`] of this reducer.
    pub(super) fn finish(&self, state: State, budget: &Budget) -> Result<Value> {
        let values = |top: TopRows| -> Result<Vec<Value>> {
            let rows = top.into_rows(0, budget)?;
            Ok(rows.into_iter().flat_map(|row| row.values).flatten().collect())
        };

        budget.step(0)?;
        Ok(match (self.function, state) {
            (Function::Count, State::Summary(summary)) => Value::Number(summary.count),
            (Function::Sum, State::Summary(Summary { count: 0.0, .. })) => Value::Number(f64::NAN),
            (Function::Sum, State::Summary(summary)) => Value::Number(summary.sum),
            (Function::Min, State::Summary(summary)) => Value::Number(summary.min),
            (Function::Max, State::Summary(summary)) => Value::Number(summary.max),
            (Function::Average, State::Summary(summary)) => Value::Number(summary.average()),
            (Function::Deviation, State::Summary(summary)) => Value::Number(summary.deviation()),
            (Function::Quantile(fraction), State::Numbers(mut numbers)) => {
                budget.step(size_of_val(numbers.as_slice()))?;
                Value::Number(quantile(&mut numbers, fraction))
            }
            (Function::CountDistinct, State::Distinct(set)) => Value::count(set.len()),
            (Function::ToList, State::Distinct(set)) => Value::List(set.into_iter().collect()),
            (Function::FirstValue(_), State::First(top)) => {
                values(top)?.pop().unwrap_or(Value::Null)
            }
            (Function::Sample { .. }, State::First(top)) => Value::List(values(top)?),
            (function, state) => unreachable!("{function:?} has the state {state:?}"),
        })
    }

    /// The values that a row contributes. As in Redis, only some reducers look into lists.
    fn operands<'a>(&self, row: &RowRef<'a>) -> &'a [Value] {
        match (self.function, self.column.and_then(|column| row.get(column))) {
            (Function::FirstValue(_), None) => &[Value::Null],
            (Function::CountDistinct, Some(Value::Null)) | (_, None) => &[],
            (Function::Deviation | Function::Quantile(_) | Function::ToList, Some(value)) => {
                value.elements()
            }
            (_, Some(value)) => std::slice::from_ref(value),
        }
    }

    /// A candidate for `FIRST_VALUE` or `RANDOM_SAMPLE`.
    fn rank(&self, row: &RowRef<'_>, value: &Value) -> Ranked {
        let by = match self.function {
            Function::FirstValue(Some(key)) if row.get(key.column) == Some(&Value::Null) => {
                vec![SortValue::Missing]
            }
            Function::FirstValue(Some(key)) => vec![key.of(row)],
            _ => Vec::new(),
        };
        let key = (row.key)();
        let order = match self.function {
            Function::Sample { seed, .. } => {
                xxh3_64_with_seed(&(row.order)().to_le_bytes(), xxh3_64_with_seed(&key, seed))
            }
            _ => (row.order)(),
        };

        let values = vec![Some(value.clone())];
        Ranked { by, row: Row { order, key, values, others: Vec::new() } }
    }

    fn rows_kept(&self) -> usize {
        if let Function::Sample { size, .. } = self.function { size } else { 1 }
    }
}

/// The error for a shard's result of the wrong shape.
pub(super) fn other_plan() -> CommandError {
    CommandError::error("a shard has returned the result of another aggregation")
}

fn insert(set: &mut BTreeSet<Value>, value: &Value, budget: &Budget) -> Result<()> {
    if set.contains(value) {
        return budget.step(value.held_bytes());
    }

    hold(budget, value.held_bytes() + if set.is_empty() { SET_BYTES_MIN } else { 0 })?;
    set.insert(value.clone());
    Ok(())
}

/// The quantile by the nearest-rank method.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    clippy::cast_sign_loss,
    reason = "the rank is between 0 and the length"
)]
fn quantile(numbers: &mut [f64], fraction: f64) -> f64 {
    if numbers.is_empty() {
        return f64::NAN;
    }
    let rank = (fraction * numbers.len() as f64).ceil() as usize;
    *numbers.select_nth_unstable_by(rank.saturating_sub(1), f64::total_cmp).1
}

/// Statistics of some numbers, in constant space.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Summary {
    count: f64,
    sum: f64,
    min: f64,
    max: f64,
    /// A running mean. Unlike `sum / count`, it is exact if all numbers are equal.
    mean: f64,
    /// The sum of the squared distances from the mean.
    squares: f64,
}

impl Summary {
    const EMPTY: Self =
        Self { count: 0.0, min: f64::INFINITY, max: f64::NEG_INFINITY, ..Self::of(0.0) };

    const fn of(number: f64) -> Self {
        Self { count: 1.0, sum: number, min: number, max: number, mean: number, squares: 0.0 }
    }

    /// Updates the statistics that a function needs. The others would take most of the time.
    #[inline]
    fn add(&mut self, number: f64, function: Function) {
        if matches!(function, Function::Sum | Function::Average) {
            self.count += 1.0;
            self.sum += number;
        } else {
            self.merge(&Self::of(number));
        }
    }

    /// The variance follows Chan et al. (1979), which avoids cancellation.
    fn merge(&mut self, other: &Self) {
        if other.count == 0.0 {
            return;
        }

        let share = other.count / (self.count + other.count);
        let distance = other.mean - self.mean;
        self.squares += other.squares + self.count * share * distance * distance;
        self.mean += share * distance;

        self.count += other.count;
        self.sum += other.sum;
        self.min = self.min.min(other.min);
        self.max = self.max.max(other.max);
    }

    fn average(&self) -> f64 {
        self.sum / self.count
    }

    /// The standard deviation of a sample.
    fn deviation(&self) -> f64 {
        if self.count < 2.0 {
            return 0.0;
        }
        if !self.mean.is_finite() {
            return f64::NAN;
        }
        (self.squares / (self.count - 1.0)).sqrt()
    }
}
