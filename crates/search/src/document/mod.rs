//! Analysis: turns a stored item into the terms and vectors that queries test.
//!
//! ```text
//! title "Running shoes"           words  running@1 shoes@2     stems  run@1 shoe@2
//! color "Red, blue"        ──▶    tags   blue red
//! price "59.9"                    number 59.9
//! ```
//!
//! The result depends only on the item and the schema. So all replicas agree on which documents are
//! valid, and so do the indexer and a search that finds the key dirty.

mod analyzer;
mod cell;
pub(crate) mod terms;
mod tokens;

use std::panic::{self, AssertUnwindSafe};

use keyspace::TimestampMs;
use keyspace::encoding::number;
use keyspace::item::Item;
use keyspace::key::Key;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{Abort, CommandError, Result};
use keyspace::redis::names;

use self::analyzer::Analyzer;
pub(crate) use self::cell::{Cell, Form, SortableText};
pub(crate) use self::tokens::{Occurrence, Tokens};
use crate::aggregate::Value;
use crate::content::{Content, Identifier};
use crate::schema::{Definition, Schema};
use crate::text::Language;
use crate::vectors::Vector;

/// The steps for the paths and the `FILTER` of a valid document, for each of its bytes.
/// `$..*..*..*` can exceed them.
const PATH_STEPS_PER_BYTE: usize = 32;
/// Each field of the schema adds this many. A path such as `$..name` usually takes fewer.
const FIELD_STEPS_PER_BYTE: usize = 2;
/// For that budget, a document counts as this many bytes larger.
const PATH_ALLOWANCE_BYTES: usize = 256;
/// The greatest such budget.
const PATH_STEPS_MAX: usize = 1 << 26;
/// The steps of a request's first attempt at a document.
const PATH_STEPS_MIN: usize = 1 << 14;
/// About the speed of those steps, to tell whether a request has the time for an attempt.
const STEPS_PER_MICROSECOND: usize = 16;
/// Charging this many bytes makes a budget read the clock.
const CLOCK_CHECK_BYTES: usize = 1024 * 1024;

/// The figures of a document that affect its score.
#[derive(Clone, Copy)]
pub(crate) struct Header {
    /// From `SCORE` or `SCORE_FIELD`.
    pub score: f64,
    /// The number of words. Each counts with the weight of its field.
    pub length: u32,
    /// The same for the most frequent word.
    pub top_frequency: u32,
}

/// What an item is to an index.
pub(crate) enum Analysis {
    /// It has another prefix or type, has expired, or fails the `FILTER`.
    Excluded,
    /// It can't be indexed, for this reason.
    Invalid(String),
    Valid(Analyzed),
}

impl Analysis {
    fn invalid(error: CommandError) -> Self {
        Self::Invalid(match error {
            CommandError::Aborted(Abort::Timeout) => "its paths take too long".into(),
            error => error.into_text().trim_start_matches("ERR ").into(),
        })
    }
}

pub(crate) struct Analyzed {
    pub written: TimestampMs,
    pub header: Header,
    pub tokens: Tokens,
    /// By the numbers of their fields.
    pub cells: Vec<Option<Cell>>,
    /// By the slots of their fields.
    pub vectors: Vec<Vec<Vector>>,
    /// The size of the `TEXT` fields, also if their words were skipped.
    pub text_bytes: usize,
}

/// Whether to split text into words, which is most of the work. Validity doesn't depend on it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Words {
    Needed,
    Skipped,
}

impl Definition {
    /// Whether the query `*` finds an item.
    pub fn contains(
        &self,
        key: &Key,
        item: &Item,
        now: TimestampMs,
        budget: &Budget,
    ) -> Result<bool> {
        Ok(matches!(self.analyze(key, item, now, Words::Skipped, budget)?, Analysis::Valid(_)))
    }

    /// Analyzes an item. Fails only if the budget's time is over.
    pub(crate) fn analyze(
        &self,
        key: &Key,
        item: &Item,
        now: TimestampMs,
        words: Words,
        budget: &Budget,
    ) -> Result<Analysis> {
        if !self.covers(key) {
            return Ok(Analysis::Excluded);
        }

        // Validity must not depend on the request, so the paths have a budget of their own. That
        // has no deadline, so it starts small, and grows while the request has time.
        let steps_max = path_steps_max(&self.schema, item);
        let mut steps = if budget.deadline().is_some() { PATH_STEPS_MIN } else { steps_max };
        invalid_on_panic(|| {
            loop {
                let paths = Budget::of_steps(steps.min(steps_max));
                let result = read(&self.schema, key, item, now, words, &paths, budget);
                let has_timed_out = matches!(result, Err(CommandError::Aborted(Abort::Timeout)));
                if has_timed_out || budget.deadline().is_some() {
                    budget.step(CLOCK_CHECK_BYTES)?;
                }

                match result {
                    Ok(Some(analyzer)) => return analyzer.finish(item.ts).map(Analysis::Valid),
                    Ok(None) => return Ok(Analysis::Excluded),
                    Err(_) if has_timed_out && steps < steps_max => steps *= 4,
                    Err(error) => return Ok(Analysis::invalid(error)),
                }
                budget.afford(steps.min(steps_max) / STEPS_PER_MICROSECOND)?;
            }
        })
    }

    /// Analyzes an item without its words, and charges all work to the budget. `None` if the item
    /// is no valid document.
    pub(crate) fn skim(&self, key: &Key, item: &Item, budget: &Budget) -> Result<Option<Analyzed>> {
        match read(&self.schema, key, item, 0, Words::Skipped, budget, budget) {
            Ok(Some(analyzer)) => analyzer.finish(item.ts).map(Some),
            Err(timeout @ CommandError::Aborted(Abort::Timeout)) => Err(timeout),
            Ok(None) | Err(_) => Ok(None),
        }
    }
}

/// The budget for the paths and the `FILTER` of a document. It follows the document's size, so that
/// a small write can't cause much work.
fn path_steps_max(schema: &Schema, item: &Item) -> usize {
    let filter_bytes = schema.filter.as_ref().map_or(0, |filter| filter.text.len());
    let bytes = item.value.data.len() + filter_bytes + PATH_ALLOWANCE_BYTES;
    let steps_per_byte = PATH_STEPS_PER_BYTE + FIELD_STEPS_PER_BYTE * schema.fields.len();
    bytes.saturating_mul(steps_per_byte).min(PATH_STEPS_MAX)
}

/// An analysis changes nothing, so a bug that one document triggers need only cost that document.
fn invalid_on_panic(analyze: impl FnOnce() -> Result<Analysis>) -> Result<Analysis> {
    panic::catch_unwind(AssertUnwindSafe(analyze))
        .unwrap_or_else(|_| Ok(Analysis::Invalid("internal error; see the server's log".into())))
}

/// Reads the fields of an item, unless it is excluded. Charges paths and expressions to `paths`.
/// The other work has bounds of its own.
fn read<'a>(
    schema: &'a Schema,
    key: &Key,
    item: &Item,
    now: TimestampMs,
    words: Words,
    paths: &Budget,
    budget: &'a Budget,
) -> Result<Option<Analyzer<'a>>> {
    #[cfg(test)]
    assert_ne!(key.as_str(), crate::tests::PANICKING_KEY);

    let Some(content) = Content::open(item, schema.on, now, paths)? else { return Ok(None) };
    if !passes_filter(schema, key, &content, paths, budget)? {
        return Ok(None);
    }

    // As in Redis, the default replaces an invalid language or score.
    let mut analyzer = Analyzer::new(schema, item.value.data.len(), words, budget);
    let get =
        |field: Option<&Identifier>| field.map_or(Ok(None), |field| content.get(field, paths));
    if let Some(name) = get(schema.language_field.as_ref())? {
        analyzer.language = Language::parse(&name).unwrap_or(schema.language);
    }
    if let Some(text) = get(schema.score_field.as_ref())? {
        let score = number::float(&text).filter(|score| score.is_finite());
        analyzer.score = score.unwrap_or(schema.score);
    }

    analyzer.add_fields(&content, paths)?;
    analyzer.add_sortable_values(&content, paths);
    Ok(Some(analyzer))
}

fn passes_filter(
    schema: &Schema,
    key: &Key,
    content: &Content,
    paths: &Budget,
    budget: &Budget,
) -> Result<bool> {
    let Some(filter) = &schema.filter else { return Ok(true) };

    let mut values = Vec::new();
    for property in &filter.properties {
        let name = &property.text;
        budget.step(name.len())?;
        values.push(match schema.field(name) {
            Some(field) => content.get(&field.identifier, paths)?.map(|text| field.value(text)),
            None if name == "__key" => Some(Value::Text(names::name(key).1)),
            None => content.get(property, paths)?.map(Value::Text),
        });
    }
    filter.expression.matches(&values, paths)
}
