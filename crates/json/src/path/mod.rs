//! Paths, in both Redis syntaxes.
//!
//! ```text
//! $.books[?(@.price < 10)].title      JSONPath: a command replies for each match
//! .books[0].title                     legacy: it replies for one, and fails without a match
//! ```
//!
//! Both have the same grammar. A path is a list of segments, each of which maps the nodes so far to
//! some of their children. The terms are those of RFC 9535, but where Redis differs from that
//! standard, we follow Redis.

mod parser;
mod pattern;
mod select;

use std::cmp::Ordering;

use keyspace::redis::error::{CommandError, Result};

use crate::node::{Node, Reader, Scalar};

/// The longest path, in bytes.
const PATH_BYTES_MAX: usize = 64 * 1024;

/// A parsed path.
#[derive(Clone, Debug)]
pub struct Path {
    text: String,
    segments: Vec<Segment>,
}

#[derive(Clone, Debug)]
struct Segment {
    /// After `..`, the selector also applies to all descendants.
    is_recursive: bool,
    selector: Selector,
}

#[derive(Clone, Debug)]
enum Selector {
    /// `.a` or `["a","b"]`, as canonical JSON strings.
    Names(Vec<Vec<u8>>),
    /// `[0,-1]`
    Indexes(Vec<i64>),
    /// `[start:end:step]`
    Slice { start: i64, end: i64, step: usize },
    /// `*`
    Wildcard,
    /// `[?(…)]`
    Filter(Box<Filter>),
}

#[derive(Clone, Debug)]
enum Filter {
    Or(Vec<Filter>),
    And(Vec<Filter>),
    Exists(Operand),
    Compare(Operand, Comparison, Operand),
    /// `text =~ pattern`
    Matches {
        text: Operand,
        pattern: Operand,
    },
}

/// Whether an operator holds for operands in this order; `None` if they have no order.
type Comparison = fn(Option<Ordering>) -> bool;

#[derive(Clone, Debug)]
struct Literal {
    value: Scalar,
    /// The text of a [long integer](crate::node::is_long_integer).
    digits: Option<String>,
}

#[derive(Clone, Debug)]
enum Operand {
    Literal(Literal),
    /// A path from `@`.
    Relative(Vec<Segment>),
    /// A path from `$`. Its `id` is unique within the whole path.
    Absolute {
        id: usize,
        segments: Vec<Segment>,
    },
}

impl Path {
    /// Parses a path in either syntax.
    pub fn parse(text: &[u8]) -> Result<Self> {
        if text.len() > PATH_BYTES_MAX {
            let error = format!("a path can have at most {PATH_BYTES_MAX} bytes");
            return Err(CommandError::error(error));
        }
        let text = str::from_utf8(text).map_err(|_| CommandError::error("a path must be UTF-8"))?;

        let path = Self { text: text.into(), segments: Vec::new() };
        Ok(Self { segments: parser::parse(&path.rooted())?, ..path })
    }

    /// The path as it was given.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Whether the path has the syntax without `$`.
    pub fn is_legacy(&self) -> bool {
        is_legacy(self.text.as_bytes())
    }

    /// Whether the path is `$` or `.`.
    pub fn is_root(&self) -> bool {
        self.segments.is_empty()
    }

    /// Whether the path has only single names and indexes, and so at most one match.
    pub fn is_singular(&self) -> bool {
        self.segments.iter().all(|segment| match &segment.selector {
            _ if segment.is_recursive => false,
            Selector::Names(names) => names.len() == 1,
            Selector::Indexes(indexes) => indexes.len() == 1,
            Selector::Slice { .. } | Selector::Wildcard | Selector::Filter(_) => false,
        })
    }

    /// The matches in a document. They must fit into the memory of the reader's budget, but don't
    /// stay reserved, so one budget can serve any number of documents.
    pub fn select<'a>(&self, reader: &'a Reader<'a>) -> Result<Vec<Node<'a>>> {
        select::select(&self.segments, reader.root())
    }

    /// The first match of the path without its last segment.
    pub(crate) fn parent<'a>(&self, reader: &'a Reader<'a>) -> Result<Option<Node<'a>>> {
        let Some((_, segments)) = self.segments.split_last() else { return Ok(None) };
        Ok(select::select(segments, reader.root())?.first().copied())
    }

    /// The quoted name in the last segment, if it has one.
    pub(crate) fn last_name(&self) -> Option<&[u8]> {
        let Selector::Names(names) = &self.segments.last()?.selector else { return None };
        names.first().map(Vec::as_slice)
    }

    /// The path with a leading `$`. Most errors show it in this form.
    pub(crate) fn rooted(&self) -> String {
        match self.as_str() {
            "." => "$".into(),
            text if !self.is_legacy() => text.into(),
            text if text.starts_with('.') => format!("${text}"),
            text => format!("$.{text}"),
        }
    }
}

/// See [`Path::is_legacy`]. A name may begin with `$`, too.
pub(crate) fn is_legacy(text: &[u8]) -> bool {
    !matches!(text, [b'$'] | [b'$', b'.' | b'[', ..])
}
