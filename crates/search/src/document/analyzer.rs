//! Validates the values of a document's fields, and collects their terms and vectors.

use std::borrow::Cow;
use std::fmt::Display;
use std::sync::Arc;

use keyspace::TimestampMs;
use keyspace::commands::Point;
use keyspace::encoding::{escaped, number};
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};
use sagedb_json::{Node, Reader, Scalar, Type};

use super::terms::{self, Dictionary};
use super::tokens::{Occurrence, Tokens};
use super::{Analyzed, Cell, Header, SortableText, Words};
use crate::aggregate::Value;
use crate::content::Content;
use crate::schema::{Field, FieldType, Schema};
use crate::text::{self, Language};
use crate::vectors::{InvalidVector, Vector};

/// The most bytes of a document's indexed values, without vectors.
const INDEXED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The most bytes of a document's vectors, in the types of their fields.
const VECTOR_BYTES_MAX: usize = 32 * 1024 * 1024;
/// The indexed values of a document may have this many times its size. Without this bound, a schema
/// that repeats a value under a thousand names would exhaust the memory of every replica.
const AMPLIFICATION_MAX: usize = 8;
/// What each field of the schema adds to that bound, in bytes.
const ALLOWANCE_BYTES_PER_FIELD: usize = 64;
/// The most indexed values of a document. A vector is one, and so is each element of another array.
const VALUES_MAX: usize = 256 * 1024;
/// The positions between two strings of an array, so that no phrase spans both.
const ELEMENT_GAP: u32 = 99;
/// A longer text is not copied into a column.
const CELL_BYTES_MAX: usize = if cfg!(test) { 12 } else { 256 };

const _: () = assert!(
    INDEXED_BYTES_MAX + VALUES_MAX * (ELEMENT_GAP as usize + 1) < Occurrence::POSITION_MAX as usize
);

pub(super) struct Analyzer<'a> {
    schema: &'a Schema,
    words: Words,
    budget: &'a Budget,
    pub language: Language,
    pub score: f64,
    tokens: Tokens,
    cells: Vec<Option<Cell>>,
    vectors: Vec<Vec<Vector>>,
    text_bytes: usize,
    /// The position of the last word. As in Redis, it continues from one field to the next.
    position: u32,
    /// The number of the field that had the last text.
    last_text_field: Option<u16>,
    values: usize,
    bytes: usize,
    vector_bytes: usize,
    /// The JSON text of the vectors after the first of each field. A path can repeat a match.
    further_vector_bytes: usize,
    /// The size of the stored value.
    stored_bytes: usize,
}

impl<'a> Analyzer<'a> {
    pub(super) fn new(
        schema: &'a Schema,
        stored_bytes: usize,
        words: Words,
        budget: &'a Budget,
    ) -> Self {
        let vectors =
            schema.fields.iter().filter(|field| matches!(field.kind, FieldType::Vector(_)));
        Self {
            schema,
            words,
            budget,
            language: schema.language,
            score: schema.score,
            tokens: Tokens::default(),
            cells: vec![None; schema.fields.len()],
            vectors: vec![Vec::new(); vectors.count()],
            text_bytes: 0,
            position: 0,
            last_text_field: None,
            values: 0,
            bytes: 0,
            vector_bytes: 0,
            further_vector_bytes: 0,
            stored_bytes,
        }
    }

    /// Reading JSON is charged to `paths`.
    pub(super) fn add_fields(&mut self, content: &Content, paths: &Budget) -> Result<()> {
        match content {
            Content::Hash(hash) => {
                for field in &self.schema.fields {
                    self.budget.step(0)?;
                    match hash.get(&field.identifier.text) {
                        None => self.add_missing(field),
                        Some(_) if field.flags.no_index => {}
                        Some(value) => self.add_value(field, value)?,
                    }
                }
            }
            Content::Json(json) => {
                let reader = Reader::new(json, paths)?;
                for field in &self.schema.fields {
                    let path = field.identifier.path.as_ref().expect("a field on JSON has a path");
                    match &path.select(&reader)?[..] {
                        nodes if nodes.iter().all(|node| node.kind() == Type::Null) => {
                            self.add_missing(field);
                        }
                        _ if field.flags.no_index => {}
                        nodes => nodes.iter().try_for_each(|node| self.add_node(field, *node))?,
                    }
                }
            }
        }
        Ok(())
    }

    /// Copies the values of the `SORTABLE` fields, as far as `paths` and [`AMPLIFICATION_MAX`]
    /// allow. Call it last, so that it takes no steps on which the document's validity depends.
    pub(super) fn add_sortable_values(&mut self, content: &Content, paths: &Budget) {
        let mut bytes_left = AMPLIFICATION_MAX * self.stored_bytes;
        for (field, cell) in self.schema.fields.iter().zip(&mut self.cells) {
            if !field.flags.sortable || field.has_numbers() {
                continue;
            }

            *cell = match field.read(content, paths) {
                Ok(None) => None,
                Ok(Some(Value::Number(number))) => Some(Cell::Number(number)),
                Ok(Some(Value::Text(text)))
                    if text.len() <= CELL_BYTES_MAX.min(bytes_left) && bytes_left > 0 =>
                {
                    bytes_left = bytes_left.saturating_sub(size_of::<Value>() + text.len());
                    Some(Cell::Text(Arc::new(SortableText::new(Value::Text(text), field))))
                }
                Ok(Some(_)) | Err(_) => Some(Cell::InItem),
            };
        }
    }

    /// Fails only if the budget's time is over.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "casts saturate")]
    pub(super) fn finish(self, written: TimestampMs) -> Result<Analyzed> {
        let Self { schema, mut tokens, cells, vectors, text_bytes, score, .. } = self;
        let stemmed = schema.text_fields(|field| !field.flags.no_stem);
        tokens.sort_and_stem(self.language, stemmed, self.budget)?;

        let mut length = 0.0;
        let mut top_frequency = 0.0_f64;
        for (_, occurrences) in tokens.entries().filter(|(term, _)| terms::is_word(term)) {
            let frequency: f64 = occurrences.map(|word| schema.weights[word.slot()]).sum();
            length += frequency;
            top_frequency = top_frequency.max(frequency);
        }

        let length = length.ceil() as u32;
        let header = Header { score, length, top_frequency: top_frequency.ceil() as u32 };
        Ok(Analyzed { written, header, tokens, cells, vectors, text_bytes })
    }

    fn add_missing(&mut self, field: &Field) {
        if field.flags.index_missing {
            self.tokens.push_text(Dictionary::Missing(field.number), "", None);
        }
    }

    fn add_node(&mut self, field: &Field, node: Node<'_>) -> Result<()> {
        match (field.kind, node.kind()) {
            (FieldType::Vector(vector), Type::Array) => {
                let text = node.text()?;
                self.count_value(field, &text)?;
                self.add_vector(field, Vector::from_json(&vector, &text))
            }
            (_, Type::Array) => {
                node.children().try_for_each(|child| self.add_scalar(field, child?))
            }
            _ => self.add_scalar(field, node),
        }
    }

    fn add_scalar(&mut self, field: &Field, node: Node<'_>) -> Result<()> {
        use FieldType::{Geo, Numeric, Tag, Text};

        match (field.kind, node.scalar()?) {
            (_, Some(Scalar::Null)) => Ok(()),
            (Text { .. } | Tag { .. } | Geo, Some(Scalar::String(text))) => {
                self.add_value(field, text.as_bytes())
            }
            (Tag { .. }, Some(Scalar::Boolean(_))) | (Numeric, Some(Scalar::Number(_))) => {
                self.add_value(field, &node.text()?)
            }
            _ => Err(invalid(field, format!("it has the JSON type {:?}", node.kind()))),
        }
    }

    /// Charges a value to the budget, and to the bounds of a document.
    fn count_value(&mut self, field: &Field, value: &[u8]) -> Result<()> {
        self.budget.step(value.len())?;
        self.values += 1;
        if !matches!(field.kind, FieldType::Vector(_)) {
            self.bytes += value.len();
        } else if !self.vectors[usize::from(field.slot)].is_empty() {
            self.further_vector_bytes += value.len();
        }

        if self.values > VALUES_MAX || self.bytes > INDEXED_BYTES_MAX {
            let mebibytes = INDEXED_BYTES_MAX >> 20;
            let why = format!("a document can index {VALUES_MAX} values, with {mebibytes} MiB");
            return Err(invalid(field, why));
        }

        // Each value counts one more byte, because an empty one takes memory, too.
        let allowance = ALLOWANCE_BYTES_PER_FIELD * self.schema.fields.len();
        let indexed = self.bytes + self.further_vector_bytes + self.values;
        if indexed > AMPLIFICATION_MAX * self.stored_bytes + allowance {
            let why = format!("a document can index at most {AMPLIFICATION_MAX} times its size");
            return Err(invalid(field, why));
        }
        Ok(())
    }

    fn add_value(&mut self, field: &Field, value: &[u8]) -> Result<()> {
        self.count_value(field, value)?;
        match field.kind {
            FieldType::Text { .. } => self.add_text(field, value),
            FieldType::Tag { separator } => {
                self.add_tags(field, &escaped::to_text(value), separator)
            }
            FieldType::Numeric => self.add_number(field, number::float(value)),
            FieldType::Geo => self.add_number(field, point(value).map(Point::score)),
            FieldType::Vector(vector) => self.add_vector(field, Vector::from_blob(&vector, value)),
        }
    }

    fn add_text(&mut self, field: &Field, value: &[u8]) -> Result<()> {
        self.text_bytes += value.len();
        if self.words == Words::Skipped {
            return Ok(());
        }
        if self.last_text_field.replace(field.number) == Some(field.number) {
            self.position += ELEMENT_GAP;
        }

        let text = escaped::to_text(value);
        let empty = (text.is_empty() && field.flags.index_empty).then(Cow::default);
        for word in text::words(&text).chain(empty) {
            self.budget.step(word.len())?;
            if !self.schema.is_stop_word(&word) {
                self.position += 1;
                let occurrence = Occurrence::new(self.position, field.slot);
                self.tokens.push_text(Dictionary::Words, &word, Some(occurrence));
            }
        }
        Ok(())
    }

    fn add_tags(&mut self, field: &Field, text: &str, separator: Option<char>) -> Result<()> {
        for tag in text.split(|character| Some(character) == separator) {
            self.budget.step(tag.len())?;
            let tag = if separator.is_some() { tag.trim_ascii() } else { tag };
            if !tag.is_empty() || field.flags.index_empty {
                let tag = field.normalize_tag(tag);
                self.tokens.push_text(Dictionary::Tags(field.number), &tag, None);
            }
        }
        Ok(())
    }

    fn add_number(&mut self, field: &Field, number: Option<f64>) -> Result<()> {
        let number = number.ok_or_else(|| invalid(field, "it is malformed or out of range"))?;
        self.tokens.push_number(Dictionary::Numbers(field.number), number);

        // Adding zero removes the sign of -0.
        if field.has_numbers() {
            let cell = &mut self.cells[usize::from(field.number)];
            let first = cell.as_ref().and_then(Cell::number);
            *cell = Some(first.map_or(Cell::Number(number + 0.0), Cell::FirstNumber));
        }
        Ok(())
    }

    fn add_vector(&mut self, field: &Field, vector: Result<Vector, InvalidVector>) -> Result<()> {
        let vector = vector.map_err(|why| invalid(field, why))?;
        self.vector_bytes += vector.blob().len();
        if self.vector_bytes > VECTOR_BYTES_MAX {
            let why = format!("a document can index {} MiB of vectors", VECTOR_BYTES_MAX >> 20);
            return Err(invalid(field, why));
        }

        self.vectors[usize::from(field.slot)].push(vector);
        Ok(())
    }
}

/// Parses `longitude,latitude`.
fn point(value: &[u8]) -> Option<Point> {
    let text = str::from_utf8(value).ok()?.trim();
    let (longitude, latitude) = text.split_once(',').or_else(|| text.split_once(' '))?;
    let point = Point {
        longitude: longitude.trim().parse().ok()?,
        latitude: latitude.trim().parse().ok()?,
    };
    point.is_valid().then_some(point)
}

fn invalid(field: &Field, why: impl Display) -> CommandError {
    CommandError::error(format!(
        "Invalid {} value in `{:.128}`: {why}",
        field.kind.name(),
        field.name
    ))
}
