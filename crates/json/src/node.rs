//! Navigates in the text of a document.
//!
//! ```text
//! {"id":7,"tags":["a","b"]}
//!         │      │        └ end
//!         │      └ start
//!         └ name_start             the node `$.tags`, at depth 1
//! ```
//!
//! The text is canonical, except for the numbers of a string from the HTTP API. So a node's first
//! byte tells its type, and its next sibling starts one byte after its end.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

use keyspace::collections::json::{Blocks, Delimiter, Json, Lexer, Numbers};
use keyspace::encoding::json::DEPTH_MAX;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};
use keyspace::value::{Value, ValueKind};
use serde_json::Number;

/// A loop over bytes charges the budget after this many.
const STEP_BYTES: usize = 1024;
/// Parsing a byte takes about as long as copying this many, which is what a budget counts.
const PARSING_COST: usize = 16;
/// The search for a delimiter parses only its first and its last block: at most this many bytes.
const DELIMITER_BYTES_MAX: usize = 2048;

/// The document in a value; `None` for other types. An object or array from the HTTP API counts,
/// too. That is stored as a string, so each call parses it.
pub fn document_of(value: &Value, budget: &Budget) -> Result<Option<Json>> {
    if !is_json_string(value) {
        return Ok(value.as_document().cloned());
    }
    Json::parse_with(&value.data.bytes(), Numbers::AsWritten, budget).map(Some)
}

/// Whether a value is an object or array from the HTTP API. `SET counter 1` has the same kind, but
/// must remain a mere string to Redis clients.
pub(crate) fn is_json_string(value: &Value) -> bool {
    value.kind == ValueKind::Json && matches!(value.data.bytes().first(), Some(b'{' | b'['))
}

/// An open document, and the budget that its nodes charge.
pub struct Reader<'a> {
    pub(crate) blocks: Blocks<'a>,
    pub(crate) budget: &'a Budget,
}

impl<'a> Reader<'a> {
    /// Opens a document. That takes one step.
    pub fn new(document: &'a Json, budget: &'a Budget) -> Result<Self> {
        budget.step(0)?;
        Ok(Self { blocks: Blocks::new(document), budget })
    }

    /// The whole document.
    pub fn root(&'a self) -> Node<'a> {
        Node { reader: self, name_start: 0, start: 0, end: self.blocks.text_bytes(), depth: 0 }
    }

    fn text(&self, range: Range<usize>) -> Result<Cow<'a, [u8]>> {
        self.budget.step(range.len())?;
        Ok(self.blocks.text(range))
    }

    /// Charges work that inspects this many bytes one by one.
    fn charge_parsing(&self, bytes: usize) -> Result<()> {
        self.budget.step(bytes * PARSING_COST)
    }

    /// A string without its quotes and escapes.
    fn unquote(&self, range: Range<usize>) -> Result<String> {
        self.charge_parsing(range.len())?;
        serde_json::from_slice(&self.text(range)?).map_err(|_| corrupt())
    }

    fn bytes(&self, range: Range<usize>) -> impl Iterator<Item = u8> {
        self.blocks.slices(range).flatten().copied()
    }
}

/// One value in a document.
#[derive(Clone, Copy)]
pub struct Node<'a> {
    pub(crate) reader: &'a Reader<'a>,
    /// Equals `start` unless the node is a member of an object.
    pub(crate) name_start: usize,
    pub(crate) start: usize,
    pub(crate) end: usize,
    depth: u8,
}

/// The type of a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Type {
    /// `null`
    Null,
    /// `true` or `false`
    Boolean,
    /// An integer or a floating-point number.
    Number,
    /// A string.
    String,
    /// An array.
    Array,
    /// An object.
    Object,
}

/// A value without children.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Scalar {
    /// `null`
    Null,
    /// `true` or `false`
    Boolean(bool),
    /// An integer of 64 bits, or a finite floating-point number.
    Number(Number),
    /// A string, without escapes.
    String(String),
}

impl Scalar {
    /// The order of two values, if they have the same type. Here, 1 equals 1.0.
    pub(crate) fn compare(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Null, Self::Null) => Some(Ordering::Equal),
            (Self::Boolean(left), Self::Boolean(right)) => Some(left.cmp(right)),
            (Self::String(left), Self::String(right)) => Some(left.cmp(right)),
            (Self::Number(left), Self::Number(right)) => match (left.as_i128(), right.as_i128()) {
                (Some(left), Some(right)) => Some(left.cmp(&right)),
                _ => left.as_f64().partial_cmp(&right.as_f64()),
            },
            _ => None,
        }
    }
}

impl<'a> Node<'a> {
    /// The type of the value.
    pub fn kind(self) -> Type {
        match self.reader.blocks.byte(self.start) {
            Some(b'{') => Type::Object,
            Some(b'[') => Type::Array,
            Some(b'"') => Type::String,
            Some(b't' | b'f') => Type::Boolean,
            Some(b'n') | None => Type::Null,
            Some(_) => Type::Number,
        }
    }

    /// The JSON text of the value, without white space.
    pub fn text(self) -> Result<Cow<'a, [u8]>> {
        self.reader.text(self.range())
    }

    /// The value, unless it is an array or an object.
    pub fn scalar(self) -> Result<Option<Scalar>> {
        Ok(Some(match self.kind() {
            Type::Null => Scalar::Null,
            Type::Boolean => Scalar::Boolean(self.is_true()),
            Type::Number => Scalar::Number(self.number()?),
            Type::String => Scalar::String(self.reader.unquote(self.range())?),
            Type::Array | Type::Object => return Ok(None),
        }))
    }

    /// The elements of an array, or the values of an object. A scalar has none.
    pub fn children(self) -> Children<'a> {
        let next = if self.is_container() { self.start + 1 } else { self.end };
        Children { parent: self, has_names: self.kind() == Type::Object, next }
    }

    /// The children from an index on. The blocks before it are skipped.
    pub(crate) fn children_from(self, index: usize) -> Result<Children<'a>> {
        let mut children = self.children();
        if index > 0 && self.has_children() {
            children.next = self.find_delimiter(children.next, index - 1)?.offset + 1;
        }
        Ok(children)
    }

    pub(crate) fn child(self, index: usize) -> Result<Option<Self>> {
        self.children_from(index)?.next().transpose()
    }

    pub(crate) fn child_count(self) -> Result<usize> {
        if !self.has_children() {
            return Ok(0);
        }
        Ok(self.find_delimiter(self.start + 1, usize::MAX)?.skipped + 1)
    }

    /// The member of an object with this [quoted name](Self::quoted_name).
    pub(crate) fn member(self, name: &[u8]) -> Result<Option<Self>> {
        if self.kind() != Type::Object {
            return Ok(None);
        }
        for child in self.children() {
            let child = child?;
            if child.name_range().len() == name.len() && child.quoted_name()? == name {
                return Ok(Some(child));
            }
        }
        Ok(None)
    }

    /// The name of a member.
    pub(crate) fn name(self) -> Result<String> {
        self.reader.unquote(self.name_range())
    }

    /// The name of a member as a canonical JSON string.
    pub(crate) fn quoted_name(self) -> Result<Cow<'a, [u8]>> {
        self.reader.text(self.name_range())
    }

    pub(crate) fn range(self) -> Range<usize> {
        self.start..self.end
    }

    /// The text between the brackets or quotes.
    pub(crate) fn interior(self) -> Range<usize> {
        self.start + 1..self.end.saturating_sub(1)
    }

    pub(crate) fn is_container(self) -> bool {
        matches!(self.kind(), Type::Array | Type::Object)
    }

    pub(crate) fn has_children(self) -> bool {
        self.is_container() && !self.interior().is_empty()
    }

    pub(crate) fn is_true(self) -> bool {
        self.reader.blocks.byte(self.start) == Some(b't')
    }

    pub(crate) fn number(self) -> Result<Number> {
        self.reader.charge_parsing(self.range().len())?;
        serde_json::from_slice(&self.text()?).map_err(|_| corrupt())
    }

    /// The text of a [long integer](is_long_integer).
    pub(crate) fn long_integer(self) -> Result<Option<Cow<'a, [u8]>>> {
        if self.kind() != Type::Number {
            return Ok(None);
        }
        Ok(Some(self.text()?).filter(|text| is_long_integer(text)))
    }

    /// The length of a string without escapes, in bytes.
    pub(crate) fn string_bytes(self) -> Result<usize> {
        let mut bytes = self.reader.bytes(self.interior());
        let mut count = 0_usize;
        while let Some(byte) = bytes.next() {
            // In canonical text, `\uXXXX` is always a control character, which has one byte.
            if byte == b'\\' && bytes.next() == Some(b'u') {
                bytes.nth(3);
            }
            count += 1;
            if count.is_multiple_of(STEP_BYTES) {
                self.reader.budget.step(STEP_BYTES)?;
            }
        }
        Ok(count)
    }

    /// The name of the type in replies, which tells integers from other numbers.
    pub(crate) fn type_name(self) -> Result<&'static str> {
        Ok(match self.kind() {
            Type::Null => "null",
            Type::Boolean => "boolean",
            Type::Number if self.number()?.is_f64() => "number",
            Type::Number => "integer",
            Type::String => "string",
            Type::Array => "array",
            Type::Object => "object",
        })
    }

    /// Whether two values differ at most in the order of members. Here, 1 differs from 1.0.
    pub(crate) fn equals(self, other: Node<'_>) -> Result<bool> {
        if self.kind() != other.kind() {
            return Ok(false);
        }
        if self.range().len() == other.range().len() && self.text()? == other.text()? {
            return Ok(true);
        }
        if self.kind() == Type::Number {
            let are_long = self.long_integer()?.is_some() && other.long_integer()?.is_some();
            return Ok(!are_long && self.number()? == other.number()?);
        }
        if !self.is_container() || self.child_count()? != other.child_count()? {
            return Ok(false);
        }

        let mut elements = other.children();
        for child in self.children() {
            let child = child?;
            let counterpart = match self.kind() {
                Type::Object => other.member(&child.quoted_name()?)?,
                _ => elements.next().transpose()?,
            };
            match counterpart {
                Some(counterpart) if child.equals(counterpart)? => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    fn name_range(self) -> Range<usize> {
        self.name_start..self.start.saturating_sub(1)
    }

    fn find_delimiter(self, from: usize, skip: usize) -> Result<Delimiter> {
        // This bounds each recursion over nodes, whatever the blocks contain.
        if usize::from(self.depth) >= DEPTH_MAX {
            return Err(corrupt());
        }

        let reader = self.reader;
        let found = reader.blocks.find_delimiter(from, self.depth + 1, skip, reader.budget)?;
        reader.charge_parsing(found.offset.saturating_sub(from).min(DELIMITER_BYTES_MAX))?;
        Ok(found)
    }
}

/// An iterator over the children of a node. It ends after an error.
pub struct Children<'a> {
    parent: Node<'a>,
    has_names: bool,
    /// The offset of the next child.
    next: usize,
}

impl<'a> Children<'a> {
    fn read(&self) -> Result<Node<'a>> {
        let reader = self.parent.reader;
        let end = self.parent.find_delimiter(self.next, 0)?.offset;

        let mut start = self.next;
        if self.has_names {
            let mut lexer = Lexer::default();
            let quote = reader.bytes(start..end).position(|byte| lexer.advance(byte));
            start += quote.ok_or_else(corrupt)? + b"\":".len();
            reader.charge_parsing(start - self.next)?;
        }
        Ok(Node { reader, name_start: self.next, start, end, depth: self.parent.depth + 1 })
    }
}

impl<'a> Iterator for Children<'a> {
    type Item = Result<Node<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.next >= self.parent.interior().end {
            return None;
        }
        let child = self.read();
        self.next = child.as_ref().map_or(self.parent.end, |child| child.end + 1);
        Some(child)
    }
}

/// Whether a number is an integer that may not fit into 64 bits. Its [`Number`] may then be
/// rounded, and only its digits tell it from its neighbors.
pub(crate) fn is_long_integer(number: &[u8]) -> bool {
    number.len() > 18 && number.iter().all(|byte| matches!(byte, b'-' | b'0'..=b'9'))
}

/// Converts an index that counts from the end if it is negative, and clamps it to `0..=len`.
pub(crate) fn clamp_index(index: i64, len: usize) -> usize {
    let distance = usize::try_from(index.unsigned_abs()).unwrap_or(usize::MAX);
    if index < 0 { len.saturating_sub(distance) } else { distance.min(len) }
}

/// A text as a canonical JSON string.
pub(crate) fn quote(text: &str) -> Vec<u8> {
    let mut quoted = Vec::with_capacity(text.len() + 2);
    keyspace::encoding::json::render_text(text, &mut quoted);
    quoted
}

fn corrupt() -> CommandError {
    CommandError::error("the JSON document is corrupt")
}
