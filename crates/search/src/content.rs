//! Reads the fields of a stored hash or JSON document.

use std::sync::Arc;

use bytes::Bytes;
use keyspace::TimestampMs;
use keyspace::collections::Hash;
use keyspace::collections::json::Json;
use keyspace::item::Item;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;
use sagedb_json::{Node, Path, Reader, Scalar, Type, document_of};

/// The type of the keys in an index.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum KeyType {
    #[default]
    Hash,
    Json,
}

/// The name of a field of a hash, or a path into JSON.
#[derive(Clone, Debug)]
pub(crate) struct Identifier {
    pub text: Bytes,
    /// Without a path, the identifier finds nothing in JSON.
    pub path: Option<Arc<Path>>,
}

impl Identifier {
    /// An identifier in a schema.
    pub(crate) fn new(text: &[u8], on: KeyType) -> Result<Self> {
        let path = (on == KeyType::Json).then(|| Path::parse(text).map(Arc::new)).transpose()?;
        Ok(Self { text: Bytes::copy_from_slice(text), path })
    }

    /// An identifier in `RETURN` or `LOAD`. As in Redis, a path must begin with `$` there.
    pub(crate) fn requested(text: &[u8], on: KeyType) -> Result<Self> {
        Self::new(text, if text.starts_with(b"$") { on } else { KeyType::Hash })
    }
}

impl PartialEq for Identifier {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

/// The value of a key.
pub(crate) enum Content {
    Hash(LiveHash),
    Json(Json),
}

/// A hash without its expired fields.
pub(crate) struct LiveHash {
    hash: Hash,
    now: TimestampMs,
}

impl LiveHash {
    pub(crate) fn get(&self, field: &[u8]) -> Option<&[u8]> {
        self.hash.get(field).filter(|_| self.is_live(field))
    }

    fn is_live(&self, field: &[u8]) -> bool {
        self.hash.expiry(field).is_none_or(|deadline| deadline > self.now)
    }
}

impl Content {
    /// `None` if the item has another type, or has expired.
    pub(crate) fn open(
        item: &Item,
        on: KeyType,
        now: TimestampMs,
        budget: &Budget,
    ) -> Result<Option<Self>> {
        if item.is_expired(now) {
            return Ok(None);
        }
        if on == KeyType::Json {
            return Ok(document_of(&item.value, budget)?.map(Self::Json));
        }

        let hash = item.value.as_hash().filter(|hash| hash.count_expired(now) < hash.len());
        Ok(hash.map(|hash| Self::Hash(LiveHash { hash: hash.clone(), now })))
    }

    /// A field as replies show it; of a path, the first match. The copy is reserved in the budget.
    pub(crate) fn get(&self, identifier: &Identifier, budget: &Budget) -> Result<Option<Bytes>> {
        match (self, &identifier.path) {
            (Self::Hash(hash), _) => {
                hash.get(&identifier.text).map(|value| copy(value, budget)).transpose()
            }
            (Self::Json(json), Some(path)) => {
                let reader = Reader::new(json, budget)?;
                path.select(&reader)?.first().map_or(Ok(None), |node| show(*node, budget))
            }
            (Self::Json(_), None) => Ok(None),
        }
    }

    /// The same, but of an array its first element.
    pub(crate) fn first(&self, identifier: &Identifier, budget: &Budget) -> Result<Option<Bytes>> {
        let (Self::Json(json), Some(path)) = (self, &identifier.path) else {
            return self.get(identifier, budget);
        };

        let reader = Reader::new(json, budget)?;
        let first = match path.select(&reader)?.first() {
            Some(array) if array.kind() == Type::Array => array.children().next().transpose()?,
            other => other.copied(),
        };
        first.map_or(Ok(None), |node| show(node, budget))
    }

    /// All fields of a hash, or `$` and the text of JSON. They are reserved in the budget.
    pub(crate) fn all(&self, budget: &Budget) -> Result<Vec<(Bytes, Bytes)>> {
        let mut fields = Vec::new();
        match self {
            Self::Hash(live) => {
                for (name, value) in live.hash.iter() {
                    budget.step(name.len())?;
                    if live.is_live(name) {
                        fields.push((copy(name, budget)?, copy(value, budget)?));
                    }
                }
            }
            Self::Json(json) => {
                budget.reserve(json.text_bytes())?;
                fields.push((copy(b"$", budget)?, json.text().into()));
            }
        }
        Ok(fields)
    }
}

/// As in Redis, a string has no quotes, a boolean is 1 or 0, and a whole number has no fraction.
fn show(node: Node<'_>, budget: &Budget) -> Result<Option<Bytes>> {
    let text = match node.scalar()? {
        Some(Scalar::Null) => return Ok(None),
        Some(Scalar::Boolean(is_true)) => u8::from(is_true).to_string(),
        Some(Scalar::Number(number)) => number.to_string().trim_end_matches(".0").into(),
        Some(Scalar::String(text)) => text,
        None => return copy(&node.text()?, budget).map(Some),
    };
    budget.reserve(text.len())?;
    Ok(Some(text.into()))
}

/// Reserves memory for a copy, and makes it.
pub(crate) fn copy(bytes: &[u8], budget: &Budget) -> Result<Bytes> {
    budget.reserve(bytes.len())?;
    Ok(Bytes::copy_from_slice(bytes))
}
