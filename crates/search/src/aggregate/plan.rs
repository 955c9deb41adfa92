//! Resolves the properties of a pipeline to columns, and cuts the pipeline into stages.
//!
//! Only a shard can read a document. So it loads every field at the start, even one that a later
//! stage uses first. The coordinator and the shards each make the same plan from the arguments.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use bytes::Bytes;
use keyspace::redis::error::{CommandError, Result};

use super::cursors::CursorOptions;
use super::expression::Expression;
use super::groups::GroupBy;
use super::pipeline::{Clause, Pipeline, Reduce, SortAndLimit};
use super::reducers::Reducer;
use super::rows::{Column, SortKey};
use crate::arguments::{bad_arguments, property, shown};

/// The most named properties of a row.
const COLUMNS_MAX: usize = 1024;
/// The most properties of a `SORTBY`, as in Redis.
const SORT_KEYS_MAX: usize = 8;
/// The rows that `SORTBY` keeps without `MAX` or `LIMIT`, as in Redis.
const SORTED_ROWS_DEFAULT: usize = 10;
/// The property that has a document's key.
pub(crate) const KEY_PROPERTY: &[u8] = b"__key";

/// What the index and the query contribute to a plan.
#[derive(Clone, Copy, Default, Debug)]
pub struct Inputs<'a> {
    /// The names of the schema's attributes.
    pub attributes: &'a [&'a str],
    /// The properties that the query yields: distances of vectors, and `__score`.
    pub computed: &'a [&'a str],
    /// The `KNN` clause of the query.
    pub nearest: Option<Nearest>,
    /// A random number for `RANDOM_SAMPLE`. It may differ between shards.
    pub seed: u64,
}

/// Each shard finds its own `k` neighbours, but only the nearest `k` of all enter the pipeline.
#[derive(Clone, Copy, Debug)]
pub struct Nearest {
    /// The number of neighbours.
    pub k: usize,
    /// The index of their distance in [`Inputs::computed`].
    pub distance: usize,
}

/// A value that a shard loads for each document.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Field {
    /// The document's key, as clients name it.
    Key,
    /// An index in [`Inputs::attributes`].
    Attribute(usize),
    /// The same for an attribute without `LOAD`. Redis reads that from the index, which has
    /// `SORTABLE` text in lower case.
    Normalized(usize),
    /// An index in [`Inputs::computed`].
    Computed(usize),
    /// The name of a field of a hash, or a JSON path.
    Path(Bytes),
}

impl Field {
    /// Applies a `LOAD` to a field that an earlier clause has used.
    fn keep_case(&mut self) {
        if let Self::Normalized(index) = *self {
            *self = Self::Attribute(index);
        }
    }
}

/// A validated aggregation.
#[derive(Debug)]
pub struct Plan {
    pub(super) loads: BTreeMap<Column, Field>,
    /// Whether the result has whole documents.
    pub(crate) loads_all: bool,
    /// Never empty.
    pub(super) stages: Vec<Stage>,
    /// The columns of the result.
    pub(super) columns: Columns,
    cursor: Option<CursorOptions>,
}

#[derive(Debug)]
pub(super) struct Stage {
    pub steps: Vec<Step>,
    pub sink: Sink,
}

/// An `APPLY` or a `FILTER`.
#[derive(Debug)]
pub(super) struct Step {
    pub expression: Expression,
    /// The column of each property of the expression.
    pub columns: Vec<Column>,
    /// The column that `APPLY` sets. `FILTER` has none.
    pub target: Option<Column>,
}

#[derive(Debug)]
pub(super) enum Sink {
    GroupBy(GroupBy),
    Sort(Sort),
}

/// Sorts rows, and passes on those from `offset` to before `end`.
#[derive(Default, Debug)]
pub(super) struct Sort {
    pub keys: Vec<SortKey>,
    pub offset: usize,
    pub end: usize,
    /// Whether the reply's total is the number of rows that arrive here.
    pub sets_total: bool,
}

impl Plan {
    /// Validates a pipeline for an index and a query.
    pub fn new(pipeline: &Pipeline<'_>, inputs: &Inputs<'_>) -> Result<Self> {
        let mut planner = Planner { inputs: *inputs, ..Planner::default() };
        for (index, name) in inputs.computed.iter().enumerate() {
            planner.load(Bytes::copy_from_slice(name.as_bytes()), Field::Computed(index))?;
        }
        if let Some(Nearest { k, distance }) = inputs.nearest {
            let keys = vec![SortKey { column: distance, is_descending: false }];
            planner.end_stage(Sink::Sort(Sort { keys, end: k, ..Sort::default() }));
        }

        for clause in &pipeline.clauses {
            planner.add(clause)?;
        }
        if planner.stages.is_empty() || !planner.steps.is_empty() {
            planner.end_stage(Sink::Sort(Sort { end: usize::MAX, ..Sort::default() }));
        }

        let Planner { loads, loads_all, stages, columns, .. } = planner;
        Ok(Self { loads, loads_all, stages, columns, cursor: pipeline.cursor })
    }

    /// The fields that documents are asked for, so that the caller can compile their paths once.
    pub fn fields(&self) -> Vec<&Field> {
        self.loads.values().collect()
    }

    /// The options of `WITHCURSOR`, if the client wants a cursor.
    pub fn cursor(&self) -> Option<CursorOptions> {
        self.cursor
    }
}

/// The names of a row's columns.
#[derive(Default, Debug)]
pub(super) struct Columns {
    pub names: Vec<Bytes>,
    by_name: BTreeMap<Bytes, Column>,
}

impl Columns {
    pub(super) fn find(&self, name: &[u8]) -> Option<Column> {
        self.by_name.get(name).copied()
    }

    fn add(&mut self, name: Bytes) -> Result<Column> {
        let column = self.names.len();
        if column == COLUMNS_MAX {
            let text = format!("a row can have at most {COLUMNS_MAX} properties");
            return Err(CommandError::error(text));
        }
        if self.by_name.insert(name.clone(), column).is_some() {
            let text = format!("Property `{}` specified more than once", shown(&name));
            return Err(CommandError::error(text));
        }

        self.names.push(name);
        Ok(column)
    }
}

#[derive(Default)]
struct Planner<'a> {
    inputs: Inputs<'a>,
    loads: BTreeMap<Column, Field>,
    loads_all: bool,
    stages: Vec<Stage>,
    /// The steps of the current stage.
    steps: Vec<Step>,
    columns: Columns,
    /// Whether rows are groups by now, and no longer documents.
    is_grouped: bool,
}

impl Planner<'_> {
    fn add(&mut self, clause: &Clause<'_>) -> Result<()> {
        match clause {
            Clause::LoadAll | Clause::Load(_) if self.is_grouped => {
                Err(CommandError::error("LOAD cannot be applied after projectors or reducers"))
            }
            Clause::LoadAll => {
                self.loads_all = true;
                self.loads.values_mut().for_each(Field::keep_case);
                Ok(())
            }
            Clause::Load(arguments) => self.add_load(arguments),
            Clause::Apply { expression, alias } => {
                self.add_step(expression, Some(alias.unwrap_or(expression)))
            }
            Clause::Filter(expression) => self.add_step(expression, None),
            Clause::GroupBy { properties, reducers } => self.add_group_by(properties, reducers),
            Clause::Sort(sort) => self.add_sort(sort),
        }
    }

    fn add_load(&mut self, arguments: &[Bytes]) -> Result<()> {
        let mut arguments = arguments.iter().peekable();
        while let Some(argument) = arguments.next() {
            let path = property(argument);
            let mut name = &path;
            if arguments.next_if(|next| next.eq_ignore_ascii_case(b"AS")).is_some() {
                name = arguments.next().ok_or_else(|| {
                    CommandError::error("LOAD path AS name - must be accompanied with NAME")
                })?;
            }

            // Libraries list fields twice, and list distances among the fields.
            let existing = self.columns.find(name).and_then(|column| self.loads.get_mut(&column));
            if let Some(field) = existing {
                field.keep_case();
            } else {
                self.load(name.clone(), self.field(&path))?;
            }
        }
        Ok(())
    }

    fn add_step(&mut self, text: &[u8], target: Option<&Bytes>) -> Result<()> {
        let expression = Expression::parse(text)?;
        let columns = expression.properties().iter().map(|name| self.resolve(name));
        let columns = columns.collect::<Result<_>>()?;

        let target = target.map(|name| match self.columns.find(name) {
            Some(column) => Ok(column),
            None => self.columns.add(name.clone()),
        });
        self.steps.push(Step { expression, columns, target: target.transpose()? });
        Ok(())
    }

    fn add_group_by(&mut self, properties: &[Bytes], calls: &[Reduce<'_>]) -> Result<()> {
        let mut output = Columns::default();
        let mut columns = Vec::new();
        for argument in properties {
            if !argument.starts_with(b"@") {
                let name = shown(argument);
                let reason = format!("Unknown property `{name}`. Did you mean `@{name}`?");
                return Err(bad_arguments("GROUPBY", &reason));
            }
            let name = property(argument);
            columns.push(self.resolve(&name)?);
            output.add(name)?;
        }

        let seed = self.inputs.seed;
        let mut resolve = |argument: &Bytes| self.resolve(&property(argument));
        let mut reducers = Vec::new();
        for call in calls {
            reducers.push(Reducer::parse(call.function, call.arguments, seed, &mut resolve)?);
            output.add(call.alias.cloned().unwrap_or_else(|| generated_alias(call)))?;
        }

        self.end_stage(Sink::GroupBy(GroupBy { columns, reducers }));
        self.columns = output;
        self.is_grouped = true;
        self.loads_all = false;
        Ok(())
    }

    fn add_sort(&mut self, clause: &SortAndLimit<'_>) -> Result<()> {
        let mut keys: Vec<SortKey> = Vec::new();
        for argument in clause.by.unwrap_or_default() {
            if argument.starts_with(b"@") {
                let column = self.resolve(&property(argument))?;
                keys.push(SortKey { column, is_descending: false });
                continue;
            }

            match keys.last_mut() {
                Some(key) if argument.eq_ignore_ascii_case(b"ASC") => key.is_descending = false,
                Some(key) if argument.eq_ignore_ascii_case(b"DESC") => key.is_descending = true,
                _ => {
                    let found = shown(argument);
                    let text = format!("MISSING ASC or DESC after sort field ({found})");
                    return Err(CommandError::error(text));
                }
            }
        }
        if keys.len() > SORT_KEYS_MAX {
            let text = format!("Cannot sort by more than {SORT_KEYS_MAX} fields");
            return Err(CommandError::error(text));
        }

        // A repeated property decides nothing, but each row would copy its value again.
        let mut seen = BTreeSet::new();
        keys.retain(|key| seen.insert(key.column));

        let default = if keys.is_empty() { usize::MAX } else { SORTED_ROWS_DEFAULT };
        let end = clause.offset.saturating_add(clause.count.unwrap_or(default));
        self.end_stage(Sink::Sort(Sort { keys, offset: clause.offset, end, sets_total: true }));
        Ok(())
    }

    fn end_stage(&mut self, sink: Sink) {
        self.stages.push(Stage { steps: mem::take(&mut self.steps), sink });
    }

    /// The column of a property. An attribute needs no `LOAD`, nor does a field after `LOAD *`.
    fn resolve(&mut self, name: &Bytes) -> Result<Column> {
        if let Some(column) = self.columns.find(name) {
            return Ok(column);
        }

        let field = self.field(name);
        let searched = match field {
            _ if self.is_grouped => "pipeline",
            Field::Path(_) if !self.loads_all => "schema",
            Field::Attribute(index) if !self.loads_all => {
                return self.load(name.clone(), Field::Normalized(index));
            }
            _ => return self.load(name.clone(), field),
        };
        Err(CommandError::error(format!("Property `{}` not loaded nor in {searched}", shown(name))))
    }

    fn field(&self, name: &Bytes) -> Field {
        match self.inputs.attributes.iter().position(|attribute| name == attribute) {
            Some(index) => Field::Attribute(index),
            None if name == KEY_PROPERTY => Field::Key,
            None => Field::Path(name.clone()),
        }
    }

    fn load(&mut self, name: Bytes, field: Field) -> Result<Column> {
        let column = self.columns.add(name)?;
        self.loads.insert(column, field);
        Ok(column)
    }
}

/// Redis's name for a reducer without `AS`, such as `__generated_aliasquantileprice,0.5`.
fn generated_alias(call: &Reduce<'_>) -> Bytes {
    let arguments: Vec<Bytes> = call.arguments.iter().map(property).collect();
    let alias = [b"__generated_alias", &call.function[..], &arguments.join(&b',')].concat();
    alias.to_ascii_lowercase().into()
}
