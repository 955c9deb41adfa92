//! `FT.AGGREGATE`: feeds the documents of a query into a [pipeline](crate::aggregate).

use std::borrow::Cow;

use bytes::Bytes;
use keyspace::redis::args::Args;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;

use super::Outcome;
use super::row::{Paths, Row, compile_paths};
use super::selection::{Options, Selection};
use crate::aggregate::{
    Aggregation, Document, Field, Inputs, Nearest, Partial, Pipeline, Plan, Value, listing_command,
};
use crate::document::Form;
use crate::index::CellReader;
use crate::schema::Schema;
use crate::view::View;

pub(super) struct Aggregate {
    pub selection: Selection,
    /// See [`super::Request::listing_command`].
    pub listing: Option<Vec<Bytes>>,
    plan: Plan,
    paths: Paths,
}

impl Aggregate {
    pub(super) fn parse(args: &mut Args<'_>, schema: &Schema, seed: u64) -> Result<Self> {
        let mut options = Options::new(args)?;
        let mut pipeline = Pipeline::default();
        while !args.is_empty() {
            if args.option("ADDSCORES") {
                options.needs_scores = true;
            } else if !pipeline.accept(args)? {
                options.parse_next(args)?;
            }
        }
        let selection = options.finish(schema)?;

        let attributes: Vec<&str> = schema.fields.iter().map(|field| field.name.as_str()).collect();
        let mut computed: Vec<&str> = selection.query.distances().map(|(name, _)| name).collect();
        let nearest = selection.query.nearest.map(|k| Nearest { k, distance: computed.len() - 1 });
        if selection.scorer.is_some() {
            computed.push("__score");
        }
        let inputs = Inputs { attributes: &attributes, computed: &computed, nearest, seed };
        let plan = Plan::new(&pipeline, &inputs)?;
        let listing = listing_command(args.all, &pipeline, &plan, &attributes);

        let paths = compile_paths(&plan, schema)?;
        Ok(Self { selection, listing, plan, paths })
    }

    pub(super) fn run(&self, view: &View<'_>) -> Result<Partial> {
        let mut aggregation = Aggregation::new(&self.plan, view.budget);
        let readers: Vec<_> = self.plan.fields().into_iter().map(reader).collect();
        self.selection.visit(view, &mut |document, score| {
            let row = Row::new(view, document);
            let input = Input { command: self, readers: &readers, row, score };
            aggregation.push(&input, view.budget)
        })?;
        Ok(aggregation.into_partial())
    }

    pub(super) fn merge(
        &self,
        shards: impl Iterator<Item = Result<Partial>>,
        budget: &Budget,
    ) -> Result<Outcome> {
        let mut aggregation = Aggregation::new(&self.plan, budget);
        for shard in shards {
            aggregation.merge(shard?, budget)?;
        }
        Ok(Outcome::Rows(aggregation.finish(budget)?, self.plan.cursor()))
    }
}

/// A document as the pipeline sees it.
struct Input<'a, 'readers> {
    command: &'a Aggregate,
    /// For each field of the plan, the result of [`reader`].
    readers: &'readers [Option<(CellReader<'a>, Form)>],
    row: Row<'a>,
    score: f64,
}

impl<'a> Document<'a> for Input<'a, '_> {
    fn key(&self) -> Bytes {
        Bytes::copy_from_slice(self.row.document.key().as_bytes())
    }

    fn order(&self) -> u64 {
        // Shards break ties between neighbors by key, so the coordinator must, too.
        match self.command.selection.query.nearest {
            Some(_) => 0,
            None => self.row.document.written(),
        }
    }

    fn field(&self, field: &Field, _: &Budget) -> Result<Option<Value>> {
        let row = &self.row;
        let query = &self.command.selection.query;
        match field {
            Field::Key | Field::Attribute(_) | Field::Normalized(_) | Field::Path(_) => {
                row.stored(field, &self.command.paths)
            }
            Field::Computed(index) => match query.distances().nth(*index) {
                Some((_, clause)) => row.distance(query, clause),
                None => Ok(Some(Value::Number(self.score))),
            },
        }
    }

    #[inline]
    fn in_column(&self, position: usize) -> Option<Cow<'a, Value>> {
        let (reader, form) = self.readers[position].as_ref()?;
        reader.read(self.row.document)?.value(*form)
    }

    fn all_fields(&self, _: &Budget) -> Result<Vec<(Bytes, Bytes)>> {
        self.row.all()
    }
}

/// How a field is read from a column, if it is one of the schema.
fn reader<'a>(field: &Field) -> Option<(CellReader<'a>, Form)> {
    match *field {
        Field::Attribute(index) => Some((CellReader::new(index), Form::Original)),
        Field::Normalized(index) => Some((CellReader::new(index), Form::Normalized)),
        Field::Key | Field::Computed(_) | Field::Path(_) => None,
    }
}
