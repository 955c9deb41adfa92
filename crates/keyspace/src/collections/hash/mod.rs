//! Hashes: fields with values. A small hash keeps the order in which its fields were added.
//!
//! A field can have a deadline. It stays until a [`HashMutation::Expire`] removes it, and the
//! [`Keyspace`](crate::Keyspace) hides it from its deadline on.

pub(super) mod deadlines;

use std::fmt;
use std::ops::{Deref, Range};

use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use self::deadlines::{DEADLINE_BYTES, Deadlines};
use crate::TimestampMs;
use crate::collections::encoding::{self, Borrowed, SerializeIter};
use crate::collections::table::Table;
use crate::collections::{ELEMENT_OVERHEAD_BYTES, Element, PageSpace, content_bytes};
use crate::encoding::escaped;
use crate::limits::PAGE_BYTES_MAX;
use crate::tree::{Record, Summary};

/// The default of `hash-max-listpack-entries` in Redis.
const LISTPACK_LEN_MAX: usize = 512;

/// A hash. The order of its fields doesn't count in comparisons.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Hash {
    pub(super) fields: Table<false>,
    pub(super) deadlines: Deadlines,
}

/// A change of a [`Hash`](struct@Hash).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum HashMutation {
    /// Sets fields to values, one after the other. They no longer expire.
    Set(#[serde(deserialize_with = "encoding::decode")] Vec<(Element, Element)>),
    /// Removes fields.
    Remove(#[serde(deserialize_with = "encoding::decode")] Vec<Element>),
    /// Sets fields to values, and keeps their deadlines.
    Update(#[serde(deserialize_with = "encoding::decode")] Vec<(Element, Element)>),
    /// Sets when existing fields expire.
    SetExpiry(#[serde(deserialize_with = "encoding::decode")] Vec<(Element, Option<TimestampMs>)>),
    /// Removes fields that have expired, the oldest first. The key's version rises by one for each,
    /// so that it doesn't depend on who removes them, or in how many steps.
    Expire {
        /// The time by which they have.
        now: TimestampMs,
        /// The most fields.
        count: usize,
    },
}

/// A hash in the binary encoding: its table's encoding and pairs, and its deadlines.
#[derive(Serialize, Deserialize)]
enum Encoded<P, D> {
    Small(P),
    Large(P),
    Expiring {
        is_large: bool,
        pairs: P,
        deadlines: D,
    },
    /// One field, which no message could hold twice. Too large for the log and for snapshots.
    ExpiringField {
        is_large: bool,
        pairs: P,
        at: TimestampMs,
    },
}

/// A list of pairs as it is decoded.
#[derive(Deserialize)]
#[serde(bound = "T: Deserialize<'de>")]
struct Pairs<T>(#[serde(deserialize_with = "encoding::decode")] Vec<(Element, T)>);

/// The value of a field in JSON.
#[derive(Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields, expecting = "expected a string, or a value and expires")]
enum JsonValue<T> {
    Lasting(T),
    Expiring { value: T, expires: TimestampMs },
}

impl Hash {
    /// A hash whose fields do not expire.
    pub(super) fn of_fields(fields: Table<false>) -> Self {
        Self { fields, deadlines: Deadlines::default() }
    }

    /// The number of fields.
    pub fn len(&self) -> usize {
        self.fields.len()
    }

    /// Whether there are no fields.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The value of a field.
    pub fn get(&self, field: &[u8]) -> Option<&[u8]> {
        self.fields.get(field)
    }

    /// When a field expires.
    pub fn expiry(&self, field: &[u8]) -> Option<TimestampMs> {
        self.deadlines.get(field)
    }

    /// The first deadline after a time, or the first of all.
    pub fn next_expiry(&self, after: Option<TimestampMs>) -> Option<TimestampMs> {
        self.deadlines.next(after)
    }

    /// The number of fields that have expired by `now`.
    pub fn count_expired(&self, now: TimestampMs) -> usize {
        self.deadlines.count_due(now)
    }

    /// The wrapping sum of a hash of each deadline with its field, in O(1).
    pub fn deadlines_digest(&self) -> u64 {
        self.deadlines.summary().digest
    }

    /// All fields with their values.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.range(0..usize::MAX)
    }

    /// Those with these ranks in [`Hash::iter`].
    pub fn range(&self, ranks: Range<usize>) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.fields.range(ranks).map(|record| (record.name, record.value))
    }

    /// Visits about `count` fields from a cursor on, and returns the next cursor, as `HSCAN` does.
    pub fn scan<E>(
        &self,
        cursor: u64,
        count: usize,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<u64, E> {
        let mut visit = |record: Record<'_>| visit(record.name, record.value);
        if self.is_listpack() {
            return self.fields.iter().try_for_each(visit).map(|()| 0);
        }
        self.fields.scan(cursor, count, &mut visit)
    }

    pub(super) fn is_listpack(&self) -> bool {
        self.fields.fits_listpack(LISTPACK_LEN_MAX)
    }

    pub(super) fn summary(&self) -> Summary {
        self.fields.summary() + self.deadlines.summary()
    }

    pub(super) fn memory(&self) -> usize {
        self.fields.tree().memory() + self.deadlines.memory()
    }

    pub(super) fn slice(&self, from: usize, space: &mut PageSpace) -> Self {
        let mut slice = Self::default();
        for (field, value) in self.range(from..usize::MAX) {
            let at = self.expiry(field);
            let deadline_bytes = if at.is_some() { field.len() + DEADLINE_BYTES } else { 0 };
            if !space.takes(field.len() + value.len() + deadline_bytes) {
                break;
            }
            slice.insert(field, value, at);
        }
        slice
    }

    /// Sets a field, and when it expires.
    pub(crate) fn insert(&mut self, field: &[u8], value: &[u8], at: Option<TimestampMs>) {
        self.fields.set(field, value);
        self.deadlines.set(field, at);
    }

    fn remove(&mut self, field: &[u8]) {
        self.fields.remove(field);
        self.deadlines.set(field, None);
    }

    pub(super) fn apply(&mut self, mutation: &HashMutation) {
        match mutation {
            HashMutation::Set(pairs) => {
                for (field, value) in pairs {
                    self.insert(field, value, None);
                }
            }
            HashMutation::Update(pairs) => {
                self.fields.set_all(pairs, |(name, value)| Record { name, value });
            }
            HashMutation::Remove(fields) => fields.iter().for_each(|field| self.remove(field)),
            HashMutation::SetExpiry(fields) => {
                for (field, at) in fields {
                    if self.get(field).is_some() {
                        self.deadlines.set(field, *at);
                    }
                }
            }
            HashMutation::Expire { now, count } => {
                for _ in 0..*count {
                    let Some(field) = self.deadlines.first_due(*now) else { break };
                    self.remove(&field);
                }
            }
        }

        self.fields.shrink();
    }

    pub(super) fn has_deadlines(&self) -> bool {
        !self.deadlines.is_empty()
    }

    pub(super) fn render_json(&self, json: &mut Vec<u8>) {
        let texts = self.iter().map(|(field, value)| {
            let value = match (escaped::to_text(value), self.expiry(field)) {
                (value, Some(expires)) => JsonValue::Expiring { value, expires },
                (value, None) => JsonValue::Lasting(value),
            };
            (escaped::to_text(field), value)
        });
        serde_json::Serializer::new(json).collect_map(texts).expect("text has a JSON form");
    }

    pub(super) fn parse_json(json: &str) -> serde_json::Result<Self> {
        /// Keeps the order of the fields.
        struct ObjectVisitor;

        impl<'de> Visitor<'de> for ObjectVisitor {
            type Value = Hash;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object of strings")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Hash, A::Error> {
                let mut hash = Hash::default();
                while let Some((field, value)) = object.next_entry::<String, JsonValue<String>>()? {
                    let (value, at) = match value {
                        JsonValue::Lasting(value) => (value, None),
                        JsonValue::Expiring { value, expires } => (value, Some(expires)),
                    };
                    hash.insert(&escaped::to_bytes(&field), &escaped::to_bytes(&value), at);
                }
                hash.fields.shrink();
                Ok(hash)
            }
        }

        let mut parser = serde_json::Deserializer::from_str(json);
        let hash = parser.deserialize_map(ObjectVisitor)?;
        parser.end().map(|()| hash)
    }
}

impl HashMutation {
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Set(pairs) | Self::Update(pairs) => pairs
                .iter()
                .map(|(field, value)| field.len() + value.len() + ELEMENT_OVERHEAD_BYTES)
                .sum(),
            Self::Remove(fields) => encoding::bytes(fields),
            Self::SetExpiry(fields) => {
                fields.iter().map(|(field, _)| field.len() + DEADLINE_BYTES).sum()
            }
            Self::Expire { .. } => 2 * ELEMENT_OVERHEAD_BYTES,
        }
    }
}

impl<T: Deref<Target = [u8]>> FromIterator<(T, T)> for Hash {
    fn from_iter<I: IntoIterator<Item = (T, T)>>(pairs: I) -> Self {
        let mut table = Table::default();
        for (field, value) in pairs {
            table.set(&field, &value);
        }
        table.shrink();
        Self::of_fields(table)
    }
}

impl fmt::Debug for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let deadlines = self.deadlines.iter().map(|(field, at)| (Element::from(field), at));
        f.debug_set().entries(self.fields.iter()).entries(deadlines).finish()
    }
}

impl Serialize for Hash {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let pairs =
            || self.fields.iter().map(|record| (Borrowed(record.name), Borrowed(record.value)));
        let deadlines =
            SerializeIter(|| self.deadlines.iter().map(|(field, at)| (Borrowed(field), at)));

        let is_huge_field = self.len() == 1 && content_bytes(self.summary()) > PAGE_BYTES_MAX;
        let encoded = match (self.fields.is_large(), SerializeIter(pairs), self.next_expiry(None)) {
            (is_large, pairs, Some(at)) if is_huge_field => {
                Encoded::ExpiringField { is_large, pairs, at }
            }
            (is_large, pairs, Some(_)) => Encoded::Expiring { is_large, pairs, deadlines },
            (false, pairs, None) => Encoded::Small(pairs),
            (true, pairs, None) => Encoded::Large(pairs),
        };
        encoded.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Hash {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let encoded = Encoded::<Pairs<Element>, Pairs<TimestampMs>>::deserialize(deserializer)?;
        let (is_large, Pairs(pairs), deadlines) = match encoded {
            Encoded::Small(pairs) => (false, pairs, Vec::new()),
            Encoded::Large(pairs) => (true, pairs, Vec::new()),
            Encoded::Expiring { is_large, pairs, deadlines } => (is_large, pairs, deadlines.0),
            Encoded::ExpiringField { is_large, pairs, at } => {
                let deadlines = pairs.0.iter().map(|(field, _)| (field.clone(), at)).collect();
                (is_large, pairs, deadlines)
            }
        };

        let records = pairs.iter().map(|(name, value)| Record { name, value });
        let table = Table::decoded(is_large, records).map_err(D::Error::custom)?;

        let mut hash = Self::of_fields(table);
        for (field, at) in deadlines {
            hash.get(&field).ok_or_else(|| D::Error::custom("a deadline has no field"))?;
            hash.deadlines.set(&field, Some(at));
        }
        Ok(hash)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::collections::encoding::testing::{assert_round_trips, element};

    proptest! {
        #[test]
        fn a_small_hash_keeps_the_order_of_insertion(
            all in vec((vec((element(), element()), 0..6), vec(element(), 0..4)), 0..8),
        ) {
            let mut hash = Hash::default();
            let mut model = Vec::<(Element, Element)>::new();
            for (pairs, removed) in all {
                for (field, value) in pairs.clone() {
                    match model.iter_mut().find(|(other, _)| *other == field) {
                        Some(pair) => pair.1 = value,
                        None => model.push((field, value)),
                    }
                }
                model.retain(|(field, _)| !removed.contains(field));
                hash.apply(&HashMutation::Set(pairs));
                hash.apply(&HashMutation::Remove(removed));
            }
            let expiring = model.iter().step_by(2).map(|(field, _)| (field.clone(), Some(u64::MAX)));
            hash.apply(&HashMutation::SetExpiry(expiring.collect()));
            prop_assert!(hash.iter().eq(model.iter().map(|(field, value)| (&**field, &**value))));
            assert_round_trips(hash);
        }
    }

    #[test]
    fn a_repeated_field_is_refused() {
        for (fields, is_valid) in [(["b", "a"], true), (["a", "a"], false)] {
            let encoded = postcard::to_stdvec(&(false, &fields.map(|field| (field, "v"))[..]));
            assert_eq!(postcard::from_bytes::<Hash>(&encoded.expect("encoded")).is_ok(), is_valid);
        }
    }
}
