//! Values: bytes and their kind, or a collection.
//!
//! JSON is stored as the text that the client sent, byte for byte. So numbers beyond 2^53, the
//! order of names and duplicate names survive. JSON that common parsers refuse is refused.

pub mod hyperloglog;
mod rope;

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use serde::de::{self, SeqAccess, Visitor};
use serde::ser::SerializeStruct;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

pub use self::rope::Rope;
use crate::TimestampMs;
use crate::collections::json::{Json, REDIS_TYPE};
use crate::collections::{Collection, CollectionType, Hash, HashMutation, PageBounds};
use crate::encoding::{json, number};
use crate::tree::Sweep;

/// The length of the longest 64-bit integer in decimal: `-9223372036854775808`.
const INTEGER_BYTES_MAX: usize = 20;

/// The kind of a value, which decides its form in requests and responses.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ValueKind {
    /// UTF-8 text. Responses contain it as a JSON string.
    Text,
    /// JSON. Responses contain it unchanged.
    Json,
    /// Arbitrary bytes. Responses contain them in base64.
    Bytes,
    /// A collection, as Redis clients write it. Responses contain an object or a list.
    #[serde(rename = "elements")]
    Collection,
}

/// A stored value. Clones share its content.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Value {
    /// The kind of the content.
    pub kind: ValueKind,
    /// The content.
    pub data: Data,
}

/// The content of a value.
#[derive(Clone, PartialEq, Eq)]
pub enum Data {
    /// The bytes that the client sent.
    String(Rope),
    /// A collection, if the kind is [`ValueKind::Collection`].
    Collection(Arc<Collection>),
}

impl Data {
    /// The size, in bytes.
    #[expect(clippy::len_without_is_empty, reason = "only a string can be empty")]
    pub fn len(&self) -> usize {
        match self {
            Self::String(string) => string.len(),
            Self::Collection(collection) => collection.bytes(),
        }
    }

    /// The bytes of a string, [in one slice](Rope::contiguous); none for a collection.
    pub fn bytes(&self) -> Cow<'_, [u8]> {
        if let Self::String(string) = self { string.contiguous() } else { Cow::default() }
    }
}

impl<T: Into<Bytes>> From<T> for Data {
    fn from(bytes: T) -> Self {
        Self::String(Rope::from(bytes.into()))
    }
}

impl fmt::Debug for Data {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::String(string) => string.fmt(f),
            Self::Collection(collection) => collection.fmt(f),
        }
    }
}

/// Why bytes are not a value of the given kind.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    /// The bytes are not exactly one JSON value.
    #[error("Invalid JSON: {0}")]
    NotJson(String),
    /// The bytes are not UTF-8.
    #[error("value is not valid UTF-8; send bytes as application/octet-stream")]
    NotUtf8,
}

impl Value {
    /// Text.
    pub fn text(text: impl Into<String>) -> Self {
        Self { kind: ValueKind::Text, data: text.into().into() }
    }

    /// Arbitrary bytes.
    pub fn bytes(data: impl Into<Bytes>) -> Self {
        Self { kind: ValueKind::Bytes, data: data.into().into() }
    }

    /// A collection.
    pub fn collection(collection: Collection) -> Self {
        Self { kind: ValueKind::Collection, data: Data::Collection(Arc::new(collection)) }
    }

    /// The collection, if the value is one.
    pub fn as_collection(&self) -> Option<&Collection> {
        if let Data::Collection(collection) = &self.data { Some(collection) } else { None }
    }

    /// The string, unless the value is a collection.
    pub fn as_string(&self) -> Option<&Rope> {
        if let Data::String(string) = &self.data { Some(string) } else { None }
    }

    /// The hash, if the value is one.
    pub fn as_hash(&self) -> Option<&Hash> {
        self.as_collection().and_then(Hash::of)
    }

    /// The same value with other deadlines, if it is a hash with fields that expire. Takes O(n).
    #[must_use]
    pub fn map_deadlines(mut self, map: impl Fn(TimestampMs) -> TimestampMs) -> Self {
        let Some(hash) = self.as_hash().filter(|hash| hash.next_expiry(None).is_some()) else {
            return self;
        };

        let fields = hash
            .iter()
            .filter_map(|(field, _)| Some((field.into(), Some(map(hash.expiry(field)?)))));
        let mutation = HashMutation::SetExpiry(fields.collect());
        if let Data::Collection(collection) = &mut self.data {
            Arc::make_mut(collection).apply(&mutation.into());
        }
        self
    }

    /// The JSON document, if the value is one. A string of the kind [`ValueKind::Json`] is not.
    pub fn as_document(&self) -> Option<&Json> {
        self.as_collection().and_then(Json::of)
    }

    /// The size that `--max-value-size` limits, in bytes: that of a string or a document. It is 0
    /// for the other collections, which have pages instead of a limit.
    pub fn limited_bytes(&self) -> usize {
        match &self.data {
            Data::String(string) => string.len(),
            Data::Collection(collection) => Json::of(collection).map_or(0, Json::text_bytes),
        }
    }

    /// A string of a Redis client. An integer in its canonical form becomes a JSON number, and
    /// other UTF-8 becomes text, so that the HTTP API shows them well. The bytes stay the same.
    pub fn string(data: impl Into<Bytes>) -> Self {
        Self::of_rope(Rope::from(data.into()))
    }

    /// See [`Value::string`].
    pub(crate) fn of_rope(string: Rope) -> Self {
        let kind = if !string.is_utf8() {
            ValueKind::Bytes
        } else if string.len() <= INTEGER_BYTES_MAX
            && number::integer(&string.contiguous()).is_some()
        {
            ValueKind::Json
        } else {
            ValueKind::Text
        };
        Self { kind, data: Data::String(string) }
    }

    /// A collection from record `from` on, as far as it fits into a page. The page is `None` if
    /// this is the whole value.
    pub fn page(self, from: usize) -> (Self, Option<PageBounds>) {
        match self.as_collection().filter(|collection| from > 0 || collection.has_pages()) {
            None | Some(Collection::Json(_)) => (self, None),
            Some(collection) => {
                let (slice, page) = collection.page(from);
                let is_partial = page.from > 0 || !page.is_last();
                (Self::collection(slice), is_partial.then_some(page))
            }
        }
    }

    /// About the memory that the value takes outside of the map's leaves, in bytes.
    pub fn memory(&self) -> usize {
        match &self.data {
            Data::String(string) => string.memory(),
            Data::Collection(collection) => collection.memory(),
        }
    }

    /// Continues to move the content to new allocations. Returns whether that is complete.
    pub fn reallocate(&mut self, sweep: &mut Sweep) -> bool {
        match &mut self.data {
            Data::String(string) => string.reallocate(sweep),
            Data::Collection(collection) => {
                let mut moved = Collection::clone(collection);
                let is_done = moved.reallocate(sweep);
                *collection = Arc::new(moved);
                sweep.charge(size_of::<Collection>());
                is_done
            }
        }
    }

    /// The name that `TYPE` returns.
    pub fn type_name(&self) -> &'static str {
        match self.as_collection() {
            None => "string",
            Some(Collection::Json(_)) => REDIS_TYPE,
            Some(collection) => collection.kind().name(),
        }
    }

    /// A JSON integer.
    pub fn integer(number: i64) -> Self {
        Self { kind: ValueKind::Json, data: number.to_string().into() }
    }

    /// The bytes of the value; of a collection, its JSON.
    pub fn content(&self) -> Bytes {
        match &self.data {
            Data::String(string) => string.to_bytes(),
            Data::Collection(collection) => {
                let mut json = Vec::new();
                collection.render_json(&mut json);
                json.into()
            }
        }
    }

    /// The number, if the value is a JSON integer of 64 bits.
    pub fn as_integer(&self) -> Option<i64> {
        match self.kind {
            ValueKind::Json if self.data.len() <= INTEGER_BYTES_MAX => {
                std::str::from_utf8(&self.data.bytes()).ok()?.parse().ok()
            }
            ValueKind::Json | ValueKind::Text | ValueKind::Bytes | ValueKind::Collection => None,
        }
    }

    /// Whether two values are equal. Text equals a JSON string with the same content. JSON values
    /// may differ in insignificant white space and in how strings are escaped, but not in the order
    /// of names or the form of numbers.
    pub fn is_same(&self, other: &Self) -> bool {
        let one = &*self.data.bytes();
        let two = &*other.data.bytes();
        let text = String::from_utf8_lossy;
        match (self.kind, other.kind) {
            (ValueKind::Json, ValueKind::Json) => {
                one == two || json::content(&text(one)).eq(json::content(&text(two)))
            }
            (ValueKind::Json, ValueKind::Text) => {
                json::content(&text(one)).eq(json::content_of_text(&text(two)))
            }
            (ValueKind::Text, ValueKind::Json) => other.is_same(self),
            _ => self == other,
        }
    }

    /// Checks that `data` is valid for `kind`. White space around JSON is removed.
    pub fn new(kind: ValueKind, data: Bytes) -> Result<Self, ValueError> {
        let data = match kind {
            ValueKind::Bytes | ValueKind::Collection => data,
            ValueKind::Text if std::str::from_utf8(&data).is_ok() => data,
            ValueKind::Text => return Err(ValueError::NotUtf8),
            ValueKind::Json => {
                json::check(&data).map_err(|error| {
                    let is_json = serde_json::from_slice::<&RawValue>(&data).is_ok();
                    let hint = if is_json {
                        "; common parsers refuse this, so store it as text or bytes"
                    } else {
                        ""
                    };
                    ValueError::NotJson(format!("{error}{hint}"))
                })?;
                data.slice_ref(data.trim_ascii())
            }
        };
        Ok(Self { kind, data: data.into() })
    }
}

/// In JSON as in the response to a `GET`, with the kind. In the binary encoding, kind and bytes.
impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let readable = serializer.is_human_readable();
        let mut fields = serializer.serialize_struct("Value", 2)?;
        fields.serialize_field("kind", &self.kind)?;

        match (readable, self.kind) {
            (false, _) => match &self.data {
                Data::String(string) => fields.serialize_field("data", string)?,
                Data::Collection(collection) => fields.serialize_field("data", &**collection)?,
            },
            (true, ValueKind::Collection) => {
                let mut json = Vec::new();
                self.as_collection().inspect(|collection| collection.render_json(&mut json));
                let json = serde_json::from_slice::<&RawValue>(&json);
                fields.serialize_field("value", json.map_err(serde::ser::Error::custom)?)?;
            }
            (true, ValueKind::Json) => {
                let bytes = self.data.bytes();
                let text = serde_json::from_slice::<&RawValue>(&bytes);
                fields.serialize_field("value", text.map_err(serde::ser::Error::custom)?)?;
            }
            (true, ValueKind::Text) => {
                fields.serialize_field("value", &String::from_utf8_lossy(&self.data.bytes()))?;
            }
            (true, ValueKind::Bytes) => {
                fields.serialize_field("value", &BASE64_STANDARD.encode(self.data.bytes()))?;
            }
        }
        fields.end()
    }
}

/// From the binary encoding.
impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct ValueVisitor;

        impl<'de> Visitor<'de> for ValueVisitor {
            type Value = Value;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a kind and its content")
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut fields: A) -> Result<Value, A::Error> {
                let missing = || de::Error::custom("a value without its content");
                let kind = fields.next_element()?.ok_or_else(missing)?;
                let data = if kind == ValueKind::Collection {
                    Data::Collection(fields.next_element()?.ok_or_else(missing)?)
                } else {
                    Data::from(fields.next_element::<Bytes>()?.ok_or_else(missing)?)
                };
                Ok(Value { kind, data })
            }
        }

        deserializer.deserialize_tuple(2, ValueVisitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_has_the_same_json_as_in_responses() {
        let json = Value::new(ValueKind::Json, Bytes::from("{\"b\": 1e-400}")).expect("valid");
        for (value, shown) in [
            (json, r#"{"kind":"json","value":{"b": 1e-400}}"#),
            (Value::text("a\"b"), r#"{"kind":"text","value":"a\"b"}"#),
            (Value::bytes(&b"\xff\0"[..]), r#"{"kind":"bytes","value":"/wA="}"#),
        ] {
            assert_eq!(serde_json::to_string(&value).expect("it has a form"), shown);
            let encoded = postcard::to_stdvec(&value).expect("encoded");
            assert_eq!(postcard::from_bytes::<Value>(&encoded), Ok(value));
        }
    }

    #[test]
    fn json_is_validated_and_kept_byte_for_byte() {
        let sent = r#" {"b":1, "a":12345678901234567890123, "a":1e-400} "#;
        let value = Value::new(ValueKind::Json, Bytes::from(sent)).expect("valid");
        assert_eq!(value.content(), sent.trim());
        for bad in ["", "{", "{} {}", "nul", "\"\u{1}\"", "01"] {
            assert!(Value::new(ValueKind::Json, Bytes::from(bad)).is_err(), "{bad}");
        }
        let not_utf8 = Bytes::from_static(b"\"\xff\"");
        assert!(Value::new(ValueKind::Json, not_utf8.clone()).is_err());
        assert_eq!(Value::new(ValueKind::Text, not_utf8), Err(ValueError::NotUtf8));
    }

    #[test]
    fn json_that_common_parsers_refuse_is_refused_with_a_way_to_store_it() {
        let nested = |levels| "[".repeat(levels) + &"]".repeat(levels);
        let value = |json: &str| Value::new(ValueKind::Json, json.to_owned().into());
        let pair = r#"{"\ud83d\ude00":["\u0000",1.7e308]}"#;
        for good in [pair, &nested(120), &"9".repeat(308)] {
            assert!(value(good).is_ok(), "{good}");
        }
        let too_deep =
            [nested(121), nested(100_000), r#"{"a":"#.repeat(121) + "1" + &"}".repeat(121)];
        let others = [r#"["\ud800"]"#, r#"{"\udc00":1}"#, r#""\ud800\u0041""#, "1e309", "-1e309"];
        for bad in too_deep.iter().map(String::as_str).chain(others).chain([&*"9".repeat(310)]) {
            let error = value(bad).expect_err(bad).to_string();
            assert!(error.contains("as text or bytes"), "{error}");
        }
    }

    #[test]
    fn json_is_compared_without_spaces_and_escapes() {
        let json = |json: &str| Value::new(ValueKind::Json, json.to_owned().into()).expect(json);
        let same = [
            (r#"{"a b": [1, "\u00eb"]}"#, "{\"a b\":[1,\n\"\u{eb}\"]}"),
            (
                r#""\ud83D\ude00 \/\b\f\n\r\t\"\\""#,
                r#""😀 /\u0008\u000C\u000a\u000d\u0009\u0022\u005c""#,
            ),
        ];
        for (one, other) in same {
            assert!(json(one).is_same(&json(other)) && json(other).is_same(&json(one)), "{one}");
        }
        let different = [
            ("1", "1.0"),
            ("1e2", "100"),
            (r#"{"a":1,"b":2}"#, r#"{"b":2,"a":1}"#),
            (r#"["a b"]"#, r#"["ab"]"#),
            (r#"["a\",\"b"]"#, r#"["a","b"]"#),
            (r#"["a","b"]"#, r#"["a","b","c"]"#),
            (r#""1""#, "1"),
        ];
        for (one, other) in different {
            assert!(!json(one).is_same(&json(other)) && !json(other).is_same(&json(one)), "{one}");
        }
        let text = Value::text("\"\u{eb}\"");
        assert!(text.is_same(&json(r#""\"\u00eb\"""#)) && json(r#""\u0022ë\"""#).is_same(&text));
        assert!(!text.is_same(&json(r#""ë""#)) && !json("1").is_same(&Value::text("1")));
        assert!(
            !Value::bytes("1").is_same(&Value::text("1")) && !json("1").is_same(&Value::bytes("1"))
        );
    }
}
