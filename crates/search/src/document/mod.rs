//! Analysis: turns a stored item into the terms and vectors that queries test.
//!
//! ```text
//! title "Running shoes"           words  running@1 shoes@2     stems  run@1 shoe@2
//! color "Red, blue"        ──▶    tags   blue red
//! price "59.9"                    number 59.9
//! ```
//!
//! The indexer stores the result, and a search computes it for the keys that the indexer has not
//! seen yet. Both become the same [`Document`], so a query can't tell them apart.

mod analyzer;
mod record;
pub(crate) mod terms;

use keyspace::TimestampMs;
use keyspace::encoding::number;
use keyspace::item::Item;
use keyspace::key::Key;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{Abort, CommandError, Result};
use keyspace::redis::names;

use self::analyzer::Analyzer;
pub(crate) use self::record::{Entry, Header, Occurrence, Record};
use crate::aggregate::Value;
use crate::content::{Content, Identifier};
use crate::schema::{Definition, Schema};
use crate::text::Language;
use crate::vectors::{Vector, Vectors};

/// The most steps for the paths and the `FILTER` of a valid document. `$..*..*..*` can exceed them.
const PATH_STEPS_MAX: usize = if cfg!(test) { 1 << 18 } else { 1 << 26 };
/// The steps of a request's first attempt at a document.
const PATH_STEPS_MIN: usize = 1 << 14;
/// About the speed of those steps, to tell whether a request has the time for an attempt.
const STEPS_PER_MICROSECOND: usize = 32;
/// Charging this many bytes makes a budget read the clock.
const CLOCK_CHECK_BYTES: usize = 1024 * 1024;

/// A document as a query sees it.
#[derive(Clone, Copy)]
pub(crate) struct Document<'a> {
    pub record: Record<'a>,
    pub origin: Origin<'a>,
}

/// Where a document is from, with the vectors by the slots of their fields.
#[derive(Clone, Copy)]
pub(crate) enum Origin<'a> {
    Index { number: u32, vectors: &'a [Vectors] },
    Analysis(&'a [Vec<Vector>]),
}

impl<'a> Document<'a> {
    pub(crate) fn vectors(self, slot: usize) -> &'a [Vector] {
        match self.origin {
            Origin::Index { number, vectors } => vectors[slot].get(number),
            Origin::Analysis(vectors) => &vectors[slot],
        }
    }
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

    pub(crate) fn valid(&self) -> Option<&Analyzed> {
        match self {
            Self::Valid(analyzed) => Some(analyzed),
            Self::Excluded | Self::Invalid(_) => None,
        }
    }
}

pub(crate) struct Analyzed {
    pub record: Vec<u8>,
    pub vectors: Vec<Vec<Vector>>,
    /// The size of the text that [`Words::Skipped`] has left out of the record.
    pub skipped_bytes: usize,
}

impl Analyzed {
    pub(crate) fn document(&self) -> Document<'_> {
        Document { record: Record::new(&self.record), origin: Origin::Analysis(&self.vectors) }
    }

    pub(crate) fn bytes(&self) -> usize {
        let vectors = self.vectors.iter().flatten();
        let vectors: usize = vectors.map(|vector| size_of::<Vector>() + vector.blob().len()).sum();
        size_of::<Self>() + self.record.len() + size_of_val(&self.vectors[..]) + vectors
    }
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

    /// Analyzes the item of a covered key, without a deadline.
    pub(crate) fn analyze_for_index(&self, key: &Key, item: &Item, now: TimestampMs) -> Analysis {
        let paths = Budget::of_steps(PATH_STEPS_MAX);
        analyze(&self.schema, key, item, now, Words::Needed, &paths, &Budget::until(None))
            .unwrap_or_else(Analysis::invalid)
    }

    /// The same result for a request. Fails only if the budget's time is over.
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
        let mut steps = PATH_STEPS_MIN;
        loop {
            let paths = Budget::of_steps(steps);
            let result = analyze(&self.schema, key, item, now, words, &paths, budget);
            let has_timed_out = matches!(result, Err(CommandError::Aborted(Abort::Timeout)));
            if has_timed_out || budget.deadline().is_some() {
                budget.step(CLOCK_CHECK_BYTES)?;
            }
            if !has_timed_out || steps == PATH_STEPS_MAX {
                return Ok(result.unwrap_or_else(Analysis::invalid));
            }

            steps = (steps * 4).min(PATH_STEPS_MAX);
            budget.afford(steps / STEPS_PER_MICROSECOND)?;
        }
    }
}

/// Charges paths and expressions to `paths`. The other work has bounds of its own.
fn analyze(
    schema: &Schema,
    key: &Key,
    item: &Item,
    now: TimestampMs,
    words: Words,
    paths: &Budget,
    budget: &Budget,
) -> Result<Analysis> {
    let Some(content) = Content::open(item, schema.on, now, paths)? else {
        return Ok(Analysis::Excluded);
    };
    if !passes_filter(schema, key, &content, paths, budget)? {
        return Ok(Analysis::Excluded);
    }

    // As in Redis, the default replaces an invalid language or score.
    let read =
        |field: Option<&Identifier>| field.map_or(Ok(None), |field| content.get(field, paths));
    let language =
        read(schema.language_field.as_ref())?.and_then(|name| Language::parse(&name).ok());
    let score = read(schema.score_field.as_ref())?.and_then(|text| number::float(&text));
    let score = score.filter(|score| score.is_finite()).unwrap_or(schema.score);

    let mut analyzer = Analyzer::new(schema, item.value.data.len(), words, budget);
    analyzer.add_fields(&content, paths)?;
    let (length, top_frequency) = analyzer.count_words();
    analyzer.add_stems(language.unwrap_or(schema.language))?;

    let header = Header { written: item.ts, score, length, top_frequency };
    let record = Record::pack(header, key, &analyzer.terms);
    Ok(Analysis::Valid(Analyzed {
        record,
        vectors: analyzer.vectors,
        skipped_bytes: analyzer.skipped_bytes,
    }))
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
