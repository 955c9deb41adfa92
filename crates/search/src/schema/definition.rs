//! A schema with its identity, and the form in which the catalog stores it.

use std::iter;

use bytes::Bytes;
use keyspace::key::Key;
use keyspace::redis::args::Args;
use keyspace::redis::error::{CommandError, Result};
use keyspace::redis::names;
use keyspace::span::Span;
use serde::{Deserialize, Serialize};

use super::Schema;

/// The most bytes of `FT.CREATE` or `FT.ALTER`, with a separator for each argument.
const COMMAND_BYTES_MAX: usize = 128 * 1024;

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
}
