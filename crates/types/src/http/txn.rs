//! The JSON bodies of transactions and batches. The server parses them, and the client makes them.

use std::fmt;
use std::marker::PhantomData;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;
use utoipa::ToSchema;

use crate::error::Error;
use crate::item::Version;
use crate::json::render_text;
use crate::key::Key;
use crate::kv::txn::{Compare, Op, Predicate, Txn};
use crate::kv::write::{Lifetime, Write};
use crate::limits::{TTL_MAX, TXN_OPS_MAX};
use crate::units::parse_duration;
use crate::value::{Value, ValueKind};
use keyspace::collections::{Collection, Kind};
use keyspace::encoding::bounded::bounded;

/// Body of `POST /batch`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BatchBody {
    /// The operations.
    #[serde(deserialize_with = "objects")]
    #[schema(min_items = 1, max_items = 1000)]
    pub ops: Vec<OpBody>,
}

/// Body of `POST /txn`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TxnBody {
    /// The conditions.
    #[serde(default, rename = "if", deserialize_with = "objects")]
    #[schema(max_items = 1000)]
    pub compare: Vec<CompareBody>,
    /// The operations if all conditions hold.
    #[serde(default, deserialize_with = "objects")]
    #[schema(max_items = 1000)]
    pub then: Vec<OpBody>,
    /// The operations if a condition does not hold.
    #[serde(default, rename = "else", deserialize_with = "objects")]
    #[schema(max_items = 1000)]
    pub otherwise: Vec<OpBody>,
}

/// The type of an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum OpName {
    /// Reads a key.
    Get,
    /// Writes a value.
    Put,
    /// Deletes a value.
    Delete,
    /// Adds to a counter.
    Incr,
    /// Sets a new time to live.
    Touch,
}

/// The type of a value that is given as a string but is not text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum TypeName {
    /// Bytes in base64.
    Bytes,
    /// The text of a JSON value. Only a JSON string, or JSON that must keep its line breaks, needs
    /// this form.
    Json,
    /// A Redis hash: an object whose values are strings.
    Hash,
    /// A Redis list: strings.
    List,
    /// A Redis set: different strings.
    Set,
    /// A Redis sorted set: pairs of a string and a number, its score.
    Zset,
    /// A Redis stream: pairs of an id, and a list of alternating fields and values.
    Stream,
    /// A Redis JSON document, which the `JSON.*` commands can change: any JSON.
    Document,
}

impl TypeName {
    /// The name in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Bytes => "bytes",
            Self::Json => "json",
            Self::Hash => Kind::Hash.name(),
            Self::List => Kind::List.name(),
            Self::Set => Kind::Set.name(),
            Self::Zset => Kind::SortedSet.name(),
            Self::Stream => Kind::Stream.name(),
            Self::Document => Kind::Json.name(),
        }
    }
}

/// One operation.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OpBody {
    /// The type of the operation.
    pub op: OpName,
    /// The key.
    #[schema(min_length = 1, max_length = 4096)]
    pub key: String,
    /// For `put`: the value, any JSON. A string is stored as text.
    #[serde(default, deserialize_with = "given", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = serde_json::Value)]
    pub value: Option<Box<RawValue>>,
    /// For `put`: the type of the value, if it is a string that is not text.
    #[serde(default, rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<TypeName>,
    /// For `put` and `touch`: the time to live. `put` also accepts `keep`, for the expiry that the
    /// key has, and `touch` accepts `none`, for no expiry. For `incr`: that of a new counter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl: Option<String>,
    /// For `incr`: the number to add; 1 by default.
    #[serde(default, deserialize_with = "given", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = i64)]
    pub by: Option<Option<i64>>,
}

/// A condition on one key: exactly one of `version`, `exists`, `value`, `min` and `max`.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CompareBody {
    /// The key.
    #[schema(min_length = 1, max_length = 4096)]
    pub key: String,
    /// The key has this version. 0 means that it has no value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<Version>,
    /// The key has a value (`true`) or has none (`false`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exists: Option<bool>,
    /// The key has this value.
    #[serde(default, deserialize_with = "given", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = serde_json::Value)]
    pub value: Option<Box<RawValue>>,
    /// The type of the value, if it is a string that is not text.
    #[serde(default, rename = "type", skip_serializing_if = "Option::is_none")]
    pub kind: Option<TypeName>,
    /// The key holds an integer of at least this. Without a value it counts as 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min: Option<i64>,
    /// The key holds an integer of at most this. Without a value it counts as 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max: Option<i64>,
}

/// A list of at most [`TXN_OPS_MAX`] objects.
fn objects<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    let objects: Vec<Object<T>> = bounded::<_, _, TXN_OPS_MAX>(deserializer)?;
    Ok(objects.into_iter().map(|Object(body)| body).collect())
}

/// Accepts only a JSON object. The derived decoder of a struct also accepts a list of its fields.
#[derive(Debug)]
pub struct Object<T>(pub T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Object<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Fields<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for Fields<T> {
            type Value = Object<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object")
            }

            fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Object<T>, A::Error> {
                T::deserialize(MapAccessDeserializer::new(fields)).map(Object)
            }
        }

        deserializer.deserialize_map(Fields(PhantomData))
    }
}

/// Decodes a value that is present, so that `null` is a value, too.
pub(crate) fn given<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(deserializer).map(Some)
}

impl BatchBody {
    /// Checks the body and returns its operations.
    pub fn parse(self, max_value_bytes: usize) -> Result<Vec<Op>, Error> {
        if self.ops.is_empty() {
            return Err(invalid("ops", "at least one operation"));
        }
        ops("ops", self.ops, max_value_bytes)
    }

    /// The body for these operations; `None` if one has no form in JSON, because only Redis clients
    /// can ask for it.
    pub fn of(batch: &[Op]) -> Option<Self> {
        Some(Self { ops: batch.iter().map(OpBody::of).collect::<Option<_>>()? })
    }
}

impl TxnBody {
    /// Checks the body and returns its transaction.
    pub fn parse(self, max_value_bytes: usize) -> Result<Txn, Error> {
        let Self { compare, then, otherwise } = self;
        if compare.is_empty() && then.is_empty() && otherwise.is_empty() {
            return Err(invalid("then", "at least one condition or operation"));
        }

        let compare = compare.into_iter().enumerate();
        let compare = compare.map(|(at, compare)| {
            compare.parse(max_value_bytes).map_err(|error| within("if", at, error))
        });
        Ok(Txn::Atomic {
            compare: compare.collect::<Result<_, _>>()?,
            then: ops("then", then, max_value_bytes)?,
            otherwise: ops("else", otherwise, max_value_bytes)?,
        })
    }

    /// The body for this transaction; `None` as in [`BatchBody::of`].
    pub fn of(compare: &[Compare], then: &[Op], otherwise: &[Op]) -> Option<Self> {
        Some(Self {
            compare: compare.iter().map(CompareBody::of).collect(),
            then: then.iter().map(OpBody::of).collect::<Option<_>>()?,
            otherwise: otherwise.iter().map(OpBody::of).collect::<Option<_>>()?,
        })
    }
}

fn ops(list: &str, ops: Vec<OpBody>, max_value_bytes: usize) -> Result<Vec<Op>, Error> {
    let ops = ops.into_iter().enumerate();
    ops.map(|(at, op)| op.parse(max_value_bytes).map_err(|error| within(list, at, error))).collect()
}

impl OpBody {
    fn parse(self, max_value_bytes: usize) -> Result<Op, Error> {
        let Self { op, key, value, kind, ttl, by } = self;
        let key = Key::new(key)?;

        let only = |field: &'static str, given: bool, belongs: bool| {
            if given && !belongs {
                Err(invalid(field, format!("not supported by {}", name(op))))
            } else {
                Ok(())
            }
        };

        only("value", value.is_some(), op == OpName::Put)?;
        only("type", kind.is_some(), op == OpName::Put)?;
        only("ttl", ttl.is_some(), !matches!(op, OpName::Get | OpName::Delete))?;
        only("by", by.flatten().is_some(), op == OpName::Incr)?;

        let write = match op {
            OpName::Get => return Ok(Op::Get { key }),
            OpName::Delete => Write::Delete,
            OpName::Incr => {
                let ttl_ms = ttl.as_deref().map(ttl_ms).transpose()?;
                // JavaScript writes `NaN` as `null`.
                let by = by.unwrap_or(Some(1));
                Write::Add { by: by.ok_or_else(|| invalid("by", "null is no integer"))?, ttl_ms }
            }
            OpName::Touch => {
                let ttl = ttl.ok_or_else(|| invalid("ttl", "required: a duration, or none"))?;
                let ttl_ms = if ttl == "none" { None } else { Some(ttl_ms(&ttl)?) };
                Write::Touch { lifetime: ttl_ms.into() }
            }
            OpName::Put => {
                let value = value.ok_or_else(|| invalid("value", "required"))?;
                let value = value_of(&value, kind, max_value_bytes)?;
                Write::Put { value, lifetime: lifetime_of_put(ttl.as_deref())? }
            }
        };
        Ok(Op::write(key, write))
    }

    fn of(op: &Op) -> Option<Self> {
        let bare = |op, key: &Key| Self {
            op,
            key: key.as_str().to_owned(),
            value: None,
            kind: None,
            ttl: None,
            by: None,
        };
        let text = |ttl_ms: u64| format!("{ttl_ms}ms");

        let (key, write) = match op {
            Op::Get { key } => return Some(bare(OpName::Get, key)),
            Op::Write { key, write } => (key, write),
            Op::Top { .. } => return None,
        };

        Some(match write {
            Write::Put { value, lifetime } => {
                let (value, kind) = in_json(value);
                let ttl = match *lifetime {
                    Lifetime::Forever => None,
                    Lifetime::Ms(ttl_ms) => Some(text(ttl_ms)),
                    Lifetime::Keep => Some("keep".to_owned()),
                };
                Self { value: Some(value), kind, ttl, ..bare(OpName::Put, key) }
            }
            Write::Delete => bare(OpName::Delete, key),
            Write::Add { by, ttl_ms } => {
                Self { by: Some(Some(*by)), ttl: ttl_ms.map(text), ..bare(OpName::Incr, key) }
            }
            Write::Touch { lifetime: Lifetime::Ms(ttl_ms) } => {
                Self { ttl: Some(text(*ttl_ms)), ..bare(OpName::Touch, key) }
            }
            Write::Touch { lifetime: Lifetime::Forever } => {
                Self { ttl: Some("none".to_owned()), ..bare(OpName::Touch, key) }
            }
            Write::Touch { lifetime: Lifetime::Keep }
            | Write::AddScore { .. }
            | Write::Restore { .. }
            | Write::RestorePage { .. } => {
                return None;
            }
        })
    }
}

fn name(op: OpName) -> &'static str {
    match op {
        OpName::Get => "get",
        OpName::Put => "put",
        OpName::Delete => "delete",
        OpName::Incr => "incr",
        OpName::Touch => "touch",
    }
}

impl CompareBody {
    fn parse(self, max_value_bytes: usize) -> Result<Compare, Error> {
        let Self { key, version, exists, value, kind, min, max } = self;
        let key = Key::new(key)?;
        if kind.is_some() && value.is_none() {
            return Err(invalid("type", "requires value"));
        }

        let value = value.map(|value| value_of(&value, kind, max_value_bytes)).transpose()?;
        let given = [
            version.map(Predicate::Version),
            exists.map(Predicate::Exists),
            value.map(Predicate::Value),
            min.map(Predicate::Min),
            max.map(Predicate::Max),
        ];

        let mut given = given.into_iter().flatten();
        match (given.next(), given.next()) {
            (Some(predicate), None) => Ok(Compare { key, predicate }),
            _ => Err(invalid(
                "version",
                "expected exactly one of version, exists, value, min and max",
            )),
        }
    }

    fn of(compare: &Compare) -> Self {
        let key = compare.key.as_str().to_owned();
        let bare = Self { key, ..Self::default() };
        match &compare.predicate {
            Predicate::Version(version) => Self { version: Some(*version), ..bare },
            Predicate::Exists(exists) => Self { exists: Some(*exists), ..bare },
            Predicate::Min(min) => Self { min: Some(*min), ..bare },
            Predicate::Max(max) => Self { max: Some(*max), ..bare },
            Predicate::Value(value) => {
                let (value, kind) = in_json(value);
                Self { value: Some(value), kind, ..bare }
            }
        }
    }
}

/// The value in a body. A string or a document may have at most `max` bytes.
///
/// # Errors
/// The value is invalid or too long.
pub fn value_of(json: &RawValue, kind: Option<TypeName>, max: usize) -> Result<Value, Error> {
    // The JSON is valid, so a string without escapes needs no second parse.
    let text = || match json.get().strip_prefix('"')?.strip_suffix('"')? {
        plain if memchr::memchr(b'\\', plain.as_bytes()).is_none() => Some(plain.to_owned()),
        _ => serde_json::from_str::<String>(json.get()).ok(),
    };
    let checked = |json: String| {
        let value = Value::new(ValueKind::Json, json.into());
        value.map_err(|error| invalid("value", error.to_string()))
    };

    let value = match kind {
        Some(TypeName::Json) => {
            checked(text().ok_or_else(|| invalid("value", "expected a string with JSON"))?)?
        }
        Some(TypeName::Bytes) => {
            let bytes = text().and_then(|text| BASE64_STANDARD.decode(text).ok());
            Value::bytes(bytes.ok_or_else(|| invalid("value", "expected a string in base64"))?)
        }
        Some(TypeName::Hash) => elements(json, Kind::Hash)?,
        Some(TypeName::List) => elements(json, Kind::List)?,
        Some(TypeName::Set) => elements(json, Kind::Set)?,
        Some(TypeName::Zset) => elements(json, Kind::SortedSet)?,
        Some(TypeName::Stream) => elements(json, Kind::Stream)?,
        Some(TypeName::Document) => elements(json, Kind::Json)?,
        None => match text() {
            Some(text) => Value::text(text),
            None => checked(json.get().to_owned())?,
        },
    };

    if value.limited_bytes() > max {
        return Err(Error::ValueTooLarge { max: max as u64 });
    }
    Ok(value)
}

fn elements(json: &RawValue, kind: Kind) -> Result<Value, Error> {
    let elements = Collection::parse_json(kind, json.get());
    let elements = elements.map_err(|error| invalid("value", error.to_string()))?;
    if elements.is_absent() {
        return Err(invalid("value", "at least one element"));
    }
    Ok(Value::collection(elements))
}

/// The JSON of a value, and its type if that is a string that is not text.
fn in_json(value: &Value) -> (Box<RawValue>, Option<TypeName>) {
    let mut json = Vec::new();
    let kind = render_value(value, &mut json);
    (serde_json::from_slice(&json).expect("valid JSON"), kind)
}

/// Appends the JSON of a value, without line breaks. Returns its type if that is a string that is
/// not text.
pub fn render_value(value: &Value, json: &mut Vec<u8>) -> Option<TypeName> {
    let data = &*value.data.bytes();
    let is_string = data.starts_with(b"\"");
    let is_text = matches!(value.kind, ValueKind::Text | ValueKind::Json);
    let text = if is_text { str::from_utf8(data).ok() } else { None };
    match (value.kind, text) {
        (ValueKind::Json, _) if !is_string && memchr::memchr2(b'\n', b'\r', data).is_none() => {
            json.extend_from_slice(data);
            None
        }
        (_, Some(text)) => {
            render_text(text, json);
            (value.kind == ValueKind::Json).then_some(TypeName::Json)
        }
        (ValueKind::Bytes | ValueKind::Text | ValueKind::Json, None) => {
            json.push(b'"');
            json.extend_from_slice(BASE64_STANDARD.encode(data).as_bytes());
            json.push(b'"');
            Some(TypeName::Bytes)
        }
        (ValueKind::Collection, None) => {
            let elements = value.as_collection()?;
            elements.render_json(json);
            Some(match elements.kind() {
                Kind::Hash => TypeName::Hash,
                Kind::List => TypeName::List,
                Kind::Set => TypeName::Set,
                Kind::SortedSet => TypeName::Zset,
                Kind::Stream => TypeName::Stream,
                Kind::Json => TypeName::Document,
            })
        }
    }
}

/// Parses the `ttl` of a put.
pub fn lifetime_of_put(ttl: Option<&str>) -> Result<Lifetime, Error> {
    match ttl {
        None => Ok(Lifetime::Forever),
        Some("keep") => Ok(Lifetime::Keep),
        Some(ttl) => ttl_ms(ttl).map(Lifetime::Ms),
    }
}

/// Parses a time to live such as `30m`, and returns its milliseconds.
pub fn ttl_ms(text: &str) -> Result<u64, Error> {
    let ttl = parse_duration(text).map_err(|error| invalid("ttl", error.to_string()))?;
    if ttl.is_zero() || ttl > TTL_MAX {
        let days = TTL_MAX.as_secs() / (24 * 60 * 60);
        return Err(invalid("ttl", format!("out of range; more than 0, at most {days}d")));
    }
    Ok(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
}

fn invalid(name: &str, reason: impl Into<String>) -> Error {
    Error::InvalidParameter { name: name.to_owned(), reason: reason.into() }
}

/// Adds the position in the list to the name of an invalid parameter.
fn within(list: &str, at: usize, error: Error) -> Error {
    match error {
        Error::InvalidParameter { name, reason } => {
            invalid(&format!("{list}[{at}].{name}"), reason)
        }
        Error::MissingKey => invalid(&format!("{list}[{at}].key"), "empty"),
        error => error,
    }
}
