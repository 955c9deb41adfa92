//! One field of a schema, such as `$.title AS title TEXT WEIGHT 2 SORTABLE`.

use bytes::Bytes;
use keyspace::encoding::{escaped, number};
use keyspace::redis::args::Args;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{CommandError, Result};
use keyspace::redis::reply::show_double;

use crate::aggregate::Value;
use crate::arguments::{bad_arguments, keyword, name, next, number_in, unsupported};
use crate::content::{Content, Identifier, KeyType};
use crate::text::lowercase;
use crate::vectors::VectorField;

/// The greatest weight of a field, or of a clause of a query.
pub(crate) const WEIGHT_MAX: f64 = 1e6;

#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Field {
    pub identifier: Identifier,
    /// The name in queries, which Redis calls the attribute.
    pub name: String,
    pub kind: FieldType,
    pub flags: Flags,
    /// The field's index in the schema.
    pub number: u16,
    /// Its index among the fields of its type.
    pub slot: u16,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) enum FieldType {
    Text { weight: f64 },
    Tag { separator: Option<char> },
    Numeric,
    Geo,
    Vector(VectorField),
}

/// The options without a value, named as in `FT.CREATE`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Flags {
    pub case_sensitive: bool,
    pub sortable: bool,
    /// `UNF`: sorting and grouping don't convert the field to lower case.
    pub unnormalized: bool,
    pub no_stem: bool,
    pub no_index: bool,
    /// Only shown in `FT.INFO`. Queries for suffixes work without it.
    pub with_suffix_trie: bool,
    pub index_empty: bool,
    pub index_missing: bool,
}

impl Field {
    /// Consumes a field. The schema assigns its number and its slot.
    pub(super) fn parse(args: &mut Args<'_>, on: KeyType) -> Result<Self> {
        let identifier = Identifier::new(next("SCHEMA", args)?, on)?;
        let name = name(if args.option("AS") { next("AS", args)? } else { &identifier.text })?;

        let kind = match args.bytes().map(|kind| keyword(kind)).as_deref() {
            Ok("TEXT") => FieldType::Text { weight: 1.0 },
            Ok("TAG") => FieldType::Tag { separator: (on == KeyType::Hash).then_some(',') },
            Ok("NUMERIC") => FieldType::Numeric,
            Ok("GEO") => FieldType::Geo,
            Ok("VECTOR") => FieldType::Vector(VectorField::parse(args)?),
            Ok("GEOSHAPE") => return Err(unsupported("GEOSHAPE")),
            _ => return Err(CommandError::error(format!("Invalid field type for field `{name}`"))),
        };

        let mut field =
            Self { identifier, name, kind, flags: Flags::default(), number: 0, slot: 0 };
        while field.accept_option(args)? {}

        let flags = &mut field.flags;
        let keeps_case = flags.case_sensitive || kind == FieldType::Numeric || on == KeyType::Json;
        flags.unnormalized |= flags.sortable && keeps_case;
        Ok(field)
    }

    /// Consumes an option, unless the next argument begins another field.
    fn accept_option(&mut self, args: &mut Args<'_>) -> Result<bool> {
        use FieldType::{Geo, Numeric, Tag, Text};

        let mut rest = *args;
        let Ok(option) = rest.bytes() else { return Ok(false) };
        let flags = &mut self.flags;
        match (keyword(option).as_str(), &mut self.kind) {
            ("WEIGHT", Text { weight }) => {
                *weight = number_in("WEIGHT", next("WEIGHT", &mut rest)?, 0.0..=WEIGHT_MAX)?;
            }
            ("SEPARATOR", Tag { separator }) => match next("SEPARATOR", &mut rest)?[..] {
                [byte] if byte.is_ascii() => *separator = Some(byte.into()),
                _ => return Err(bad_arguments("SEPARATOR", "expected one ASCII character")),
            },
            ("PHONETIC", Text { .. }) => return Err(unsupported("PHONETIC")),
            ("NOSTEM", Text { .. }) => flags.no_stem = true,
            ("CASESENSITIVE", Tag { .. }) => flags.case_sensitive = true,
            ("WITHSUFFIXTRIE", Text { .. } | Tag { .. }) => flags.with_suffix_trie = true,
            ("INDEXEMPTY", Text { .. } | Tag { .. }) => flags.index_empty = true,
            ("SORTABLE", Text { .. } | Tag { .. } | Numeric | Geo) => flags.sortable = true,
            ("NOINDEX", Text { .. } | Tag { .. } | Numeric | Geo) => flags.no_index = true,
            ("UNF", _) if flags.sortable => flags.unnormalized = true,
            ("INDEXMISSING", _) => flags.index_missing = true,
            _ => return Ok(false),
        }

        *args = rest;
        Ok(true)
    }

    /// A tag in the form in which this field compares it.
    pub(crate) fn normalize_tag(&self, tag: &str) -> String {
        if self.flags.case_sensitive { tag.into() } else { lowercase(tag) }
    }

    /// A value for sorting and grouping: in lower case, if the field is `SORTABLE` without `UNF`.
    /// `None` if that is the value itself.
    pub(crate) fn normalize(&self, value: &Value) -> Option<Value> {
        let Value::Text(text) = value else { return None };
        if !self.flags.sortable || self.flags.unnormalized {
            return None;
        }

        let lowered = if text.is_ascii() {
            text.to_ascii_lowercase()
        } else {
            escaped::to_bytes(&lowercase(&escaped::to_text(text)))
        };
        (lowered != *text).then(|| Value::text(&lowered))
    }

    /// Whether the field has numbers in the postings.
    pub(crate) fn has_numbers(&self) -> bool {
        self.kind == FieldType::Numeric && !self.flags.no_index
    }

    /// Whether an index keeps the field's values by document number.
    pub(crate) fn has_column(&self) -> bool {
        self.flags.sortable || self.has_numbers()
    }

    /// Reads the [value](Self::value) of the field. Its copy is reserved in the budget.
    pub(crate) fn read(&self, content: &Content, budget: &Budget) -> Result<Option<Value>> {
        let text = match self.kind {
            FieldType::Numeric => content.first(&self.identifier, budget)?,
            _ => content.get(&self.identifier, budget)?,
        };
        Ok(text.map(|text| self.value(text)))
    }

    /// The field as `RETURN` shows it. As in Redis, `1.0` becomes `1`, which clients parse as an
    /// integer. Integers stay as they are, because a float may lack their last digits.
    pub(crate) fn returned(&self, text: Bytes) -> Bytes {
        if self.kind == FieldType::Numeric
            && text.contains(&b'.')
            && let Some(number) = number::float(&text)
        {
            return show_double(number).into();
        }
        text
    }

    /// The value of the field for sorting and for expressions.
    pub(crate) fn value(&self, text: Bytes) -> Value {
        if self.kind == FieldType::Numeric
            && let Some(number) = number::float(&text)
        {
            return Value::Number(number);
        }
        Value::Text(text)
    }
}

impl FieldType {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Text { .. } => "TEXT",
            Self::Tag { .. } => "TAG",
            Self::Numeric => "NUMERIC",
            Self::Geo => "GEO",
            Self::Vector(_) => "VECTOR",
        }
    }
}

impl Flags {
    /// The flags that are set, in the order of `FT.INFO`.
    pub(super) fn names(self) -> impl Iterator<Item = &'static str> {
        let all = [
            (self.case_sensitive, "CASESENSITIVE"),
            (self.sortable, "SORTABLE"),
            (self.unnormalized, "UNF"),
            (self.no_stem, "NOSTEM"),
            (self.no_index, "NOINDEX"),
            (self.with_suffix_trie, "WITHSUFFIXTRIE"),
            (self.index_empty, "INDEXEMPTY"),
            (self.index_missing, "INDEXMISSING"),
        ];
        all.into_iter().filter_map(|(is_set, name)| is_set.then_some(name))
    }
}
