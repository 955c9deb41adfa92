//! A schema with its identity, and the form in which the catalog stores it.

use std::iter;

use bytes::Bytes;
use keyspace::key::Key;
use keyspace::redis::args::Args;
use keyspace::redis::error::{CommandError, Result};
use keyspace::redis::names;
use keyspace::span::Span;
use serde::{Deserialize, Serialize};

use super::{FieldType, Schema};
use crate::content::KeyType;
use crate::vectors::{GraphPolicy, VectorField, Vectors};

/// The most bytes of `FT.CREATE` or `FT.ALTER`, with a separator for each argument.
const COMMAND_BYTES_MAX: usize = 128 * 1024;

/// The assumed index memory of a document without fields, in bytes.
const BYTES_PER_DOCUMENT: usize = 128;
/// The same for a tag, a number or a point.
const BYTES_PER_FIELD: usize = 64;
/// The same for each byte of text.
pub(crate) const BYTES_PER_TEXT_BYTE: usize = 5;

/// Identifies a definition. It is never reused, and `FT.ALTER` assigns a new one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct IndexId(pub u64);

/// The definition of an index.
#[derive(Clone, Debug)]
pub struct Definition {
    pub(crate) stored: Stored,
    pub(crate) schema: Schema,
    spans: Vec<Span>,
}

/// A definition as the client has written it. The syntax of commands is stable anyway, so this
/// format needs no change for a new option, and one parser validates both.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Stored {
    pub id: IndexId,
    pub database: u8,
    pub name: String,
    /// The arguments of `FT.CREATE` after the name.
    pub create: Vec<String>,
    /// The fields of each `FT.ALTER`.
    pub alter: Vec<Vec<String>>,
}

impl Stored {
    /// Converts arguments for [`Stored::create`] or [`Stored::alter`].
    pub(crate) fn texts(arguments: &[Bytes]) -> Result<Vec<String>> {
        if arguments.iter().map(|argument| argument.len() + 1).sum::<usize>() > COMMAND_BYTES_MAX {
            let text = format!("Schema is limited to {} KiB", COMMAND_BYTES_MAX >> 10);
            return Err(CommandError::error(text));
        }

        let texts = arguments.iter().map(|argument| String::from_utf8(argument.to_vec()));
        texts.collect::<Result<_, _>>().map_err(|_| CommandError::error("a schema must be UTF-8"))
    }
}

impl Definition {
    pub(crate) fn new(stored: Stored) -> Result<Self> {
        if stored.database >= names::DATABASES {
            return Err(CommandError::error("DB index is out of range"));
        }

        // `Args` skips the name of a command.
        let command = |texts: &[String]| -> Vec<Bytes> {
            iter::once(Bytes::new()).chain(texts.iter().cloned().map(Bytes::from)).collect()
        };
        let mut schema = Schema::parse(&mut Args::new(&command(&stored.create), 0))?;
        for fields in &stored.alter {
            schema.add_fields(&mut Args::new(&command(fields), 0))?;
        }

        let mut prefixes = schema.prefixes.clone();
        prefixes.sort();
        prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter.as_str()));
        let spans =
            prefixes.iter().flat_map(|prefix| names::spans(stored.database, prefix.as_bytes()));
        Ok(Self { spans: spans.collect(), stored, schema })
    }

    /// The id of this version of the definition.
    pub fn id(&self) -> IndexId {
        self.stored.id
    }

    /// The database of the index's name and keys.
    pub fn database(&self) -> u8 {
        self.stored.database
    }

    /// The name of the index.
    pub fn name(&self) -> &str {
        &self.stored.name
    }

    /// The prefixes as the client has given them. An index of all keys has the empty prefix.
    pub fn prefixes(&self) -> &[String] {
        &self.schema.prefixes
    }

    /// The stored keys with these prefixes. The spans are sorted and disjoint.
    pub fn spans(&self) -> &[Span] {
        &self.spans
    }

    /// Whether a key has one of the prefixes, and belongs to a client.
    pub fn covers(&self, key: &Key) -> bool {
        self.spans.iter().any(|span| span.holds(key)) && !names::is_internal(key)
    }

    /// Estimates the memory of an index for this many keys, whose values have `value_bytes` in all.
    /// If the schema has a `TEXT` field, all bytes besides vectors are taken to be text.
    /// If a path can match several vectors, all bytes are taken to be vectors.
    pub fn estimate_bytes(&self, keys: usize, value_bytes: usize) -> usize {
        let mut bytes = keys.saturating_mul(BYTES_PER_DOCUMENT);
        let mut text_bytes = if self.schema.weights.is_empty() { 0 } else { value_bytes };
        for field in &self.schema.fields {
            let FieldType::Vector(vector) = field.kind else {
                bytes = bytes.saturating_add(keys.saturating_mul(BYTES_PER_FIELD));
                continue;
            };

            // Small values have no vectors. In JSON, an element of 8 bytes takes at least 2.
            let mut count = keys.min(value_bytes.saturating_mul(4) / vector.blob_bytes());
            if field.identifier.path.as_ref().is_some_and(|path| !path.is_singular()) {
                count = count.max(value_bytes / self.stored_bytes(vector));
            }

            let each = Vectors::new(vector, GraphPolicy::default()).document_bytes(1);
            bytes = bytes.saturating_add(count.saturating_mul(each));
            text_bytes = text_bytes.saturating_sub(count.saturating_mul(self.stored_bytes(vector)));
        }
        bytes.saturating_add(text_bytes.saturating_mul(BYTES_PER_TEXT_BYTE))
    }

    /// The usual size of a vector in a value. As text, a `FLOAT32` has about 20 characters.
    fn stored_bytes(&self, vector: VectorField) -> usize {
        match self.schema.on {
            KeyType::Hash => vector.blob_bytes(),
            KeyType::Json => 5 * vector.blob_bytes(),
        }
    }
}
