//! Parses the operators of a query, by recursive descent.
//!
//! | query | dialect 2 | dialect 1 |
//! |---|---|---|
//! | `(a) (b) \| c` | `(a b) \| c` | `a (b \| c)` |
//! | `-a b` | `(-a) b` | `-(a b)` |
//! | `@f:a b \| c` | `((@f:a) b) \| c` | `@f:((a b) \| c)` |
//!
//! A stop word parses as `None`, and vanishes from the operator around it.

use keyspace::encoding::escaped;
use keyspace::redis::error::{CommandError, Result};

use super::scanner::Scanner;
use super::{Dialect, Node, Proximity, Query, QueryOptions, VectorClause};
use crate::arguments::{bad_arguments, count, keyword, number_in, plain, shown, unsupported};
use crate::document::terms::Dictionary;
use crate::schema::{Field, FieldMask, FieldType, Schema, WEIGHT_MAX};
use crate::text::unescape;

const QUERY_BYTES_MAX: usize = 1024 * 1024;
/// The most memory of a parsed query, in bytes. Each use of a parameter counts.
const PARSED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// What a clause or the name of a field counts for, in bytes. This also bounds the time to parse.
const CLAUSE_BYTES: usize = 512;
/// The deepest nesting of parentheses and operators.
const DEPTH_MAX: usize = 128;

pub(super) struct Parser<'a> {
    pub schema: &'a Schema,
    pub options: &'a QueryOptions<'a>,
    pub scanner: Scanner<'a>,
    /// The fields in which the current clause looks for words.
    pub scope: FieldMask,
    /// The fields without `NOSTEM`.
    pub stemmed: FieldMask,
    pub vectors: Vec<VectorClause>,
    pub has_text: bool,
    depth: usize,
    bytes: usize,
    /// The bytes that were left after the last search for attributes.
    left_after_attributes: usize,
}

impl Query {
    pub(crate) fn parse(text: &[u8], schema: &Schema, options: &QueryOptions<'_>) -> Result<Self> {
        if text.len() > QUERY_BYTES_MAX {
            return Err(too_large());
        }

        let text = escaped::to_text(text);
        let mut parser = Parser {
            schema,
            options,
            scanner: Scanner::new(&text, options.dialect),
            scope: if options.fields.is_empty() { FieldMask::MAX } else { 0 },
            stemmed: schema.text_fields(|field| !field.flags.no_stem),
            vectors: Vec::new(),
            has_text: false,
            depth: 0,
            bytes: 0,
            left_after_attributes: 0,
        };
        for name in options.fields {
            parser.scope |= text_mask(parser.field(name)?)?;
        }

        let root = if parser.scanner.peek().is_some() { parser.expression()? } else { None };
        let has_knn = parser.scanner.accept_all(&["=>", "["]);
        let nearest = has_knn.then(|| parser.nearest()).transpose()?;
        if parser.scanner.peek().is_some() {
            return Err(parser.scanner.error());
        }

        let mut root = root.unwrap_or(Node::NOTHING);
        if schema.no_offsets && root.needs_positions() {
            return Err(CommandError::error(
                "phrases, SLOP and INORDER need an index without NOOFFSETS",
            ));
        }

        if !options.filters.is_empty() {
            let mut clauses = vec![root];
            for arguments in &options.filters {
                clauses.push(parser.filter(arguments)?);
            }
            root = Node::And(clauses, Proximity::default());
        }
        Ok(Self { root, vectors: parser.vectors, nearest, has_text: parser.has_text })
    }
}

impl<'a> Parser<'a> {
    fn expression(&mut self) -> Result<Option<Node>> {
        match self.options.dialect {
            Dialect::One => self.intersection(""),
            Dialect::Two => self.union(),
        }
    }

    fn union(&mut self) -> Result<Option<Node>> {
        let mut children = Vec::new();
        loop {
            children.extend(match self.options.dialect {
                Dialect::One => self.clause()?,
                Dialect::Two => self.intersection("")?,
            });
            if self.scanner.peek() != Some('|') {
                break;
            }
            self.scanner.expect("|")?;
        }
        Ok(if children.len() > 1 { Some(Node::Or(children)) } else { children.pop() })
    }

    /// Adjacent clauses, up to one that begins with a character of `ends`.
    fn intersection(&mut self, ends: &str) -> Result<Option<Node>> {
        let mut children = Vec::new();
        loop {
            children.extend(match self.options.dialect {
                Dialect::One => self.union()?,
                Dialect::Two => self.clause()?,
            });
            if self.scanner.peek().is_none_or(|next| ")|=".contains(next) || ends.contains(next)) {
                return Ok(self.all_of(children));
            }
        }
    }

    fn all_of(&self, mut children: Vec<Node>) -> Option<Node> {
        if children.len() > 1 {
            Some(Node::And(children, self.options.proximity))
        } else {
            children.pop()
        }
    }

    /// An operand with its attributes. Each recursion passes through here.
    fn clause(&mut self) -> Result<Option<Node>> {
        self.charge(CLAUSE_BYTES)?;
        if self.depth == DEPTH_MAX {
            return Err(CommandError::error(format!(
                "a query can nest at most {DEPTH_MAX} levels"
            )));
        }

        self.depth += 1;
        let node = self.operand()?;
        self.depth -= 1;
        self.with_attributes(node)
    }

    fn operand(&mut self) -> Result<Option<Node>> {
        self.scanner.peek();
        if self.scanner.adjacent("(") {
            let node = self.expression()?;
            self.scanner.expect(")")?;
            return Ok(node);
        }

        if self.scanner.adjacent("-") {
            // As in Redis, this is a negative number, and no negation.
            if let Ok(digits) = self.scanner.clone().word()
                && digits.bytes().all(|byte| byte.is_ascii_digit())
            {
                self.scanner.word()?;
                return self.exactly(Dictionary::Words, &format!("-{digits}")).map(Some);
            }
            return Ok(self.prefixed("-~\"")?.map(|node| Node::Not(node.into())));
        }
        if self.scanner.adjacent("~") {
            return Ok(self.prefixed("~")?.map(|node| Node::Optional(node.into())));
        }

        if self.scanner.accept_all(&["ismissing", "(", "@"]) {
            return self.missing().map(Some);
        }
        if self.scanner.adjacent("@") {
            return self.field_clause();
        }
        if self.options.dialect == Dialect::Two || !self.scanner.is_at_plain_word() {
            return self.text();
        }

        // In dialect 1, adjacent words bind more tightly than any operator.
        let mut words = Vec::new();
        while self.scanner.is_at_plain_word() {
            self.charge(CLAUSE_BYTES)?;
            self.scanner.peek();
            words.extend(self.text()?);
        }
        Ok(self.all_of(words))
    }

    /// The operand of `-` or `~`. In dialect 1, it extends to a character of `ends`.
    fn prefixed(&mut self, ends: &str) -> Result<Option<Node>> {
        match self.options.dialect {
            Dialect::One => self.intersection(ends),
            Dialect::Two => self.clause(),
        }
    }

    /// What follows `@`.
    fn field_clause(&mut self) -> Result<Option<Node>> {
        let field = self.next_field()?;
        if self.scanner.accept_all(&[":", "{"]) {
            let mut tags = self.tags(field)?;
            if self.options.tags_only_filter {
                tags = Node::Weighted(0.0, tags.into());
            }
            return Ok(Some(tags));
        }
        if self.scanner.accept_all(&[":", "[", "VECTOR_RANGE"]) {
            return self.within(field).map(Some);
        }
        if self.scanner.accept_all(&[":", "["]) {
            return self.brackets(field).map(Some);
        }
        if let Some(comparison) = self.comparison(field)? {
            return Ok(Some(comparison));
        }

        let mut fields = text_mask(field)?;
        while self.scanner.accept("|") {
            self.scanner.skip_space();
            fields |= text_mask(self.next_field()?)?;
        }
        self.scanner.expect(":")?;

        let outer = self.scope;
        self.scope &= fields;
        let node = match self.options.dialect {
            Dialect::One => self.union(),
            Dialect::Two => self.clause(),
        };
        self.scope = outer;
        node
    }

    fn with_attributes(&mut self, node: Option<Node>) -> Result<Option<Node>> {
        let attributes = self.attributes()?;
        let Some(mut node) = node else { return Ok(None) };

        let mut weight = None;
        let inner = node.unweighted();
        for (name, value) in attributes {
            let value = value.as_bytes();
            match (name.as_str(), &mut *inner) {
                ("WEIGHT", _) => weight = Some(number_in("$weight", value, 0.0..=WEIGHT_MAX)?),
                ("SLOP", Node::And(_, proximity)) => {
                    proximity.slop = (value != b"-1").then(|| count("$slop", value)).transpose()?;
                }
                ("INORDER", Node::And(_, proximity)) => proximity.is_ordered = boolean(value)?,
                // Only an intersection has distances between its words.
                ("SLOP" | "INORDER", _) => {}
                ("PHONETIC", _) if !boolean(value)? => {}
                (_, Node::Within(clause)) => self.set_vector_option(*clause, &name, value)?,
                _ => return Err(unsupported(&format!("the attribute ${name}"))),
            }
        }

        Ok(Some(match weight {
            Some(weight) => Node::Weighted(weight, node.into()),
            None => node,
        }))
    }

    /// The pairs of `=>{$name: value; …}`, if that is next. The names are in upper case.
    pub(super) fn attributes(&mut self) -> Result<Vec<(String, String)>> {
        // Nested clauses can end at the same place. Only the innermost one looks ahead.
        if self.scanner.rest.len() == self.left_after_attributes {
            return Ok(Vec::new());
        }

        let mut attributes = Vec::new();
        while self.scanner.accept_all(&["=>", "{"]) {
            while !self.scanner.accept("}") {
                self.scanner.expect("$")?;
                let name = keyword(self.scanner.word()?.as_bytes());
                self.scanner.expect(":")?;
                attributes.push((name, self.value()?));
                self.scanner.accept(";");
            }
        }
        self.left_after_attributes = self.scanner.rest.len();
        Ok(attributes)
    }

    /// A number or a name, which may come from a parameter. A sign or `(` may precede it.
    pub(super) fn value(&mut self) -> Result<String> {
        self.charge(size_of::<String>())?;
        let operand = self.scanner.operand()?;
        let bare = operand.trim_start_matches(['(', '-', '+']);
        let Some(name) = bare.strip_prefix('$') else { return Ok(unescape(operand)) };

        let value = escaped::to_text(self.parameter(&unescape(name))?);
        let prefix = &operand[..operand.len() - bare.len()];
        // Two minus signs cancel each other.
        Ok(match (prefix.strip_suffix('-'), value.strip_prefix('-')) {
            (Some(prefix), Some(value)) => format!("{prefix}{value}"),
            _ => format!("{}{value}", prefix.trim_end_matches('+')),
        })
    }

    /// The value of the parameter whose name is next.
    pub(super) fn next_parameter(&mut self) -> Result<&'a [u8]> {
        let name = self.scanner.word()?;
        self.parameter(&name)
    }

    pub(super) fn parameter(&mut self, name: &str) -> Result<&'a [u8]> {
        let value = self.options.parameter(name)?;
        self.charge(value.len())?;
        Ok(value)
    }

    /// The field whose name is next.
    pub(super) fn next_field(&mut self) -> Result<&'a Field> {
        let name = self.scanner.word()?;
        self.field(name.as_bytes())
    }

    pub(super) fn field(&mut self, name: &[u8]) -> Result<&'a Field> {
        self.charge(CLAUSE_BYTES)?;
        let unknown = || CommandError::error(format!("Unknown field `{}`", shown(name)));
        self.schema.field(name).ok_or_else(unknown)
    }

    pub(super) fn charge(&mut self, bytes: usize) -> Result<()> {
        self.bytes += bytes;
        if self.bytes > PARSED_BYTES_MAX { Err(too_large()) } else { Ok(()) }
    }
}

impl Node {
    fn needs_positions(&self) -> bool {
        match self {
            Self::All | Self::Terms(_) | Self::Within(_) => false,
            Self::And(_, proximity) if *proximity != Proximity::default() => true,
            Self::And(nodes, _) | Self::Or(nodes) => nodes.iter().any(Self::needs_positions),
            Self::Not(node) | Self::Optional(node) | Self::Weighted(_, node) => {
                node.needs_positions()
            }
        }
    }

    fn unweighted(&mut self) -> &mut Self {
        match self {
            Self::Weighted(_, node) => node.unweighted(),
            _ => self,
        }
    }
}

fn text_mask(field: &Field) -> Result<FieldMask> {
    match field.kind {
        FieldType::Text { .. } => Ok(1 << field.slot),
        _ => Err(wrong_type(field, "TEXT")),
    }
}

pub(super) fn wrong_type(field: &Field, expected: &str) -> CommandError {
    let Field { name, kind, .. } = field;
    plain(format!("Syntax error: expected a {expected} field, but `{name}` is {}", kind.name()))
}

fn boolean(value: &[u8]) -> Result<bool> {
    match keyword(value).as_str() {
        "TRUE" | "1" => Ok(true),
        "FALSE" | "0" => Ok(false),
        _ => Err(bad_arguments("an attribute", "expected true or false")),
    }
}

fn too_large() -> CommandError {
    CommandError::error("the query is too large; use fewer clauses or smaller parameters")
}
