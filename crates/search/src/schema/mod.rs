//! What an index contains: the arguments of `FT.CREATE`, validated.
//!
//! ```text
//! FT.CREATE books ON JSON PREFIX 1 book: SCHEMA $.title AS title TEXT $.year AS year NUMERIC
//!                 └───── options ──────┘        └────── field ──────┘ └────── field ───────┘
//! ```

mod definition;
mod field;
mod info;

use std::collections::BTreeSet;

use bytes::Bytes;
use keyspace::redis::args::Args;
use keyspace::redis::error::{CommandError, Result};

pub(crate) use self::definition::Stored;
pub use self::definition::{Definition, IndexId};
pub(crate) use self::field::{Field, FieldType, WEIGHT_MAX};
pub use self::info::create_command_from_info;
use crate::aggregate::Expression;
use crate::arguments::{
    bad_arguments, keyword, name, next, next_list, number_in, plain, unknown_argument, unsupported,
};
use crate::content::{Identifier, KeyType};
use crate::text::{Language, is_default_stop_word, lowercase};

const FIELDS_MAX: u16 = 1024;
/// A [`FieldMask`] has a bit for each.
pub(crate) const TEXT_FIELDS_MAX: u16 = 128;
const VECTOR_FIELDS_MAX: u16 = 32;
const PREFIXES_MAX: usize = 64;

/// A set of `TEXT` fields, by their slots.
pub(crate) type FieldMask = u128;

#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct Schema {
    pub on: KeyType,
    pub prefixes: Vec<String>,
    pub filter: Option<Filter>,
    pub language: Language,
    pub language_field: Option<Identifier>,
    pub score: f64,
    pub score_field: Option<Identifier>,
    /// `None` for the default ones.
    pub stop_words: Option<BTreeSet<String>>,
    /// `NOOFFSETS`: queries may not use the positions of words.
    pub no_offsets: bool,
    pub fields: Vec<Field>,
    /// The weights of the `TEXT` fields, by their slots.
    pub weights: Vec<f64>,
}

/// The condition under which a key is indexed.
#[derive(Clone, Debug)]
pub(crate) struct Filter {
    pub text: Bytes,
    pub expression: Expression,
    /// One for each property of the expression.
    pub properties: Vec<Identifier>,
}

impl Filter {
    fn parse(text: &Bytes, on: KeyType) -> Result<Self> {
        let expression = Expression::parse(text)?;
        let mut properties = Vec::new();
        for property in expression.properties() {
            properties.push(Identifier::requested(property, on)?);
        }
        Ok(Self { text: text.clone(), expression, properties })
    }
}

impl PartialEq for Filter {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Schema {
    /// Consumes the arguments after the name of the index.
    fn parse(args: &mut Args<'_>) -> Result<Self> {
        let mut schema = Self { score: 1.0, ..Self::default() };
        let mut filter = None;
        let mut language_field = None;
        let mut score_field = None;

        loop {
            let argument = args.bytes().map_err(|_| CommandError::error("No schema found"))?;
            let option = keyword(argument);
            match option.as_str() {
                "SCHEMA" => break,
                "ON" if args.option("HASH") => schema.on = KeyType::Hash,
                "ON" if args.option("JSON") => schema.on = KeyType::Json,
                "ON" => return Err(bad_arguments("ON", "expected HASH or JSON")),
                "PREFIX" => {
                    let prefixes = next_list(&option, args)?.iter().map(|prefix| name(prefix));
                    schema.prefixes = prefixes.collect::<Result<_>>()?;
                }
                "FILTER" => filter = Some(next(&option, args)?),
                "LANGUAGE" => schema.language = Language::parse(next(&option, args)?)?,
                "LANGUAGE_FIELD" => language_field = Some(next(&option, args)?),
                "SCORE" => schema.score = number_in(&option, next(&option, args)?, 0.0..=1.0)?,
                "SCORE_FIELD" => score_field = Some(next(&option, args)?),
                "STOPWORDS" => {
                    let words = next_list(&option, args)?.iter();
                    let words = words.map(|word| Ok(lowercase(&name(word)?)));
                    schema.stop_words = Some(words.collect::<Result<_>>()?);
                }
                "NOOFFSETS" => schema.no_offsets = true,
                // Every index has space for all text fields, and none supports highlighting.
                "MAXTEXTFIELDS" | "NOHL" => {}
                "TEMPORARY" | "SKIPINITIALSCAN" | "PAYLOAD_FIELD" | "NOFIELDS" | "NOFREQS" => {
                    return Err(unsupported(&option));
                }
                _ => return Err(unknown_argument(argument)),
            }
        }

        if schema.prefixes.len() > PREFIXES_MAX {
            return Err(CommandError::error(format!(
                "Schema is limited to {PREFIXES_MAX} prefixes"
            )));
        }
        if schema.prefixes.is_empty() {
            schema.prefixes.push(String::new());
        }

        // These options depend on `ON`, which may follow them.
        schema.filter = filter.map(|text| Filter::parse(text, schema.on)).transpose()?;
        let identifier = |text: &Bytes| Identifier::new(text, schema.on);
        schema.language_field = language_field.map(identifier).transpose()?;
        schema.score_field = score_field.map(identifier).transpose()?;
        schema.add_fields(args)?;
        Ok(schema)
    }

    /// Consumes all remaining arguments as fields.
    fn add_fields(&mut self, args: &mut Args<'_>) -> Result<()> {
        if args.is_empty() {
            return Err(CommandError::error("Fields arguments are missing"));
        }
        while !args.is_empty() {
            self.add_field(Field::parse(args, self.on)?)?;
        }
        Ok(())
    }

    fn add_field(&mut self, mut field: Field) -> Result<()> {
        if self.field(field.name.as_bytes()).is_some() {
            return Err(plain(format!("Duplicate field in schema - {}", field.name)));
        }

        let previous = self.fields.iter().rfind(|other| other.kind.name() == field.kind.name());
        field.slot = previous.map_or(0, |previous| previous.slot + 1);
        field.number = self.fields.last().map_or(0, |last| last.number + 1);

        let slots_max = match field.kind {
            FieldType::Text { .. } => TEXT_FIELDS_MAX,
            FieldType::Vector(_) => VECTOR_FIELDS_MAX,
            FieldType::Tag { .. } | FieldType::Numeric | FieldType::Geo => FIELDS_MAX,
        };
        if field.number == FIELDS_MAX || field.slot == slots_max {
            return Err(CommandError::error(format!(
                "Schema is limited to {FIELDS_MAX} fields, of which {TEXT_FIELDS_MAX} can be TEXT \
                 and {VECTOR_FIELDS_MAX} VECTOR"
            )));
        }

        if let FieldType::Text { weight } = field.kind {
            self.weights.push(weight);
        }
        self.fields.push(field);
        Ok(())
    }

    pub(crate) fn field(&self, name: &[u8]) -> Option<&Field> {
        self.fields.iter().find(|field| field.name.as_bytes() == name)
    }

    /// The `TEXT` fields that meet a condition.
    pub(crate) fn text_fields(&self, condition: fn(&Field) -> bool) -> FieldMask {
        let texts = self.fields.iter().filter(|field| matches!(field.kind, FieldType::Text { .. }));
        texts.filter(|field| condition(field)).fold(0, |mask, field| mask | 1 << field.slot)
    }

    pub(crate) fn is_stop_word(&self, word: &str) -> bool {
        match &self.stop_words {
            Some(words) => words.contains(word),
            None => is_default_stop_word(word),
        }
    }
}
