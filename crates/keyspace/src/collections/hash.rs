//! Hashes: fields with values. A small hash keeps the order in which its fields were added.

use std::ops::{Deref, Range};
use std::{fmt, iter};

use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::collections::encoding::{self, Borrowed, Decoded, Sequence};
use crate::collections::table::Table;
use crate::collections::{ELEMENT_OVERHEAD_BYTES, Element, PageSpace};
use crate::escaped;
use crate::tree::{Record, Summary};

/// The default of `hash-max-listpack-entries` in Redis.
const LISTPACK_LEN_MAX: usize = 512;

/// A hash. The order of its fields doesn't count in comparisons.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Hash(pub(super) Table<false>);

/// A change of a [`Hash`](struct@Hash).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum HashMutation {
    /// Sets fields to values, one after the other.
    Set(#[serde(deserialize_with = "encoding::decode")] Vec<(Element, Element)>),
    /// Removes fields.
    Remove(#[serde(deserialize_with = "encoding::decode")] Vec<Element>),
}

impl Hash {
    /// The number of fields.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no fields.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The value of a field.
    pub fn get(&self, field: &[u8]) -> Option<&[u8]> {
        self.0.get(field)
    }

    /// All fields with their values.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.range(0..usize::MAX)
    }

    /// Those with these ranks in [`Hash::iter`].
    pub fn range(&self, ranks: Range<usize>) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.0.range(ranks).map(|record| (record.name, record.value))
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
            return self.0.iter().try_for_each(visit).map(|()| 0);
        }
        self.0.scan(cursor, count, &mut visit)
    }

    pub(super) fn is_listpack(&self) -> bool {
        self.0.fits_listpack(LISTPACK_LEN_MAX)
    }

    pub(super) fn summary(&self) -> Summary {
        self.0.summary()
    }

    pub(super) fn memory(&self) -> usize {
        self.0.tree().memory()
    }

    pub(super) fn slice(&self, from: usize, space: &mut PageSpace) -> Self {
        let pairs = self.range(from..usize::MAX);
        pairs.take_while(|(field, value)| space.takes(field.len() + value.len())).collect()
    }

    pub(super) fn apply(&mut self, mutation: &HashMutation) {
        match mutation {
            HashMutation::Set(pairs) => pairs.iter().for_each(|it| self.0.set(&it.0, &it.1)),
            HashMutation::Remove(fields) => fields.iter().for_each(|field| self.0.remove(field)),
        }
        self.0.shrink();
    }

    pub(super) fn render_json(&self, json: &mut Vec<u8>) {
        let texts =
            self.iter().map(|(field, value)| (escaped::to_text(field), escaped::to_text(value)));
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
                let pairs = iter::from_fn(|| object.next_entry::<String, String>().transpose());
                let unescape = escaped::to_bytes;
                pairs.map(|pair| pair.map(|it| (unescape(&it.0), unescape(&it.1)))).collect()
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
            Self::Set(pairs) => pairs
                .iter()
                .map(|(field, value)| field.len() + value.len() + ELEMENT_OVERHEAD_BYTES)
                .sum(),
            Self::Remove(fields) => encoding::bytes(fields),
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
        Self(table)
    }
}

impl fmt::Debug for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.iter()).finish()
    }
}

impl Serialize for Hash {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let pairs = || self.0.iter().map(|it| (Borrowed(it.name), Borrowed(it.value)));
        (self.0.is_large(), Sequence(pairs)).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Hash {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Decoded::<(Element, Element)>(is_large, pairs) = Decoded::deserialize(deserializer)?;
        let records = pairs.iter().map(|(name, value)| Record { name, value });
        Table::decoded(is_large, records).map(Self).map_err(D::Error::custom)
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
            let (mut hash, mut model) = (Hash::default(), Vec::<(Element, Element)>::new());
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
