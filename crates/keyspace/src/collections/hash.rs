//! Hashes: fields with values, ordered by the bytes of the fields.

use std::collections::BTreeMap;

use imbl::OrdMap;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::collections::{ELEMENT_OVERHEAD_BYTES, Element, Summary, encoding};
use crate::escaped;

/// A hash.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Hash {
    fields: OrdMap<Element, Element>,
    summary: Summary,
}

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
        self.fields.len()
    }

    /// Whether there are no fields.
    pub fn is_empty(&self) -> bool {
        self.fields.is_empty()
    }

    /// The value of a field.
    pub fn get(&self, field: &[u8]) -> Option<&Element> {
        self.fields.get(field)
    }

    /// All fields with their values, in the order of the fields.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&Element, &Element)> {
        self.fields.iter()
    }

    pub(super) fn summary(&self) -> Summary {
        self.summary
    }

    pub(super) fn apply(&mut self, mutation: &HashMutation) {
        match mutation {
            HashMutation::Set(pairs) => {
                for (field, value) in pairs {
                    self.set(field, value.clone());
                }
            }
            HashMutation::Remove(fields) => {
                for field in fields {
                    if let Some(old) = self.fields.remove(field) {
                        self.summary.remove(field, &old);
                    }
                }
            }
        }
    }

    pub(super) fn render_json(&self, json: &mut Vec<u8>) {
        let texts =
            self.iter().map(|(field, value)| (escaped::to_text(field), escaped::to_text(value)));
        serde_json::Serializer::new(json).collect_map(texts).expect("text has a JSON form");
    }

    pub(super) fn parse_json(json: &str) -> serde_json::Result<Self> {
        let texts: BTreeMap<String, String> = serde_json::from_str(json)?;
        let unescape = encoding::unescape;
        Ok(texts.iter().map(|(field, value)| (unescape(field), unescape(value))).collect())
    }

    fn set(&mut self, field: &Element, value: Element) {
        self.summary.add(field, &value);
        if let Some(old) = self.fields.insert(field.clone(), value) {
            self.summary.remove(field, &old);
        }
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

impl FromIterator<(Element, Element)> for Hash {
    fn from_iter<I: IntoIterator<Item = (Element, Element)>>(pairs: I) -> Self {
        let mut hash = Self::default();
        for (field, value) in pairs {
            hash.set(&field, value);
        }
        hash
    }
}

impl Serialize for Hash {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        encoding::encode(self.len(), self.iter(), serializer)
    }
}

impl<'de> Deserialize<'de> for Hash {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let pairs: Vec<(Element, Element)> = encoding::decode(deserializer)?;
        if !pairs.is_sorted_by(|one, next| one.0 < next.0) {
            return Err(D::Error::custom("the fields of a hash are not sorted and distinct"));
        }
        Ok(Self::from_iter(pairs))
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
        fn a_hash_equals_its_rebuilt_copy(
            all in vec((vec((element(), element()), 0..6), vec(element(), 0..4)), 0..8),
        ) {
            let (mut hash, mut model) = (Hash::default(), BTreeMap::new());
            for (pairs, removed) in all {
                model.extend(pairs.clone());
                model.retain(|field, _| !removed.contains(field));
                hash.apply(&HashMutation::Set(pairs));
                hash.apply(&HashMutation::Remove(removed));
            }
            prop_assert!(hash.iter().eq(&model));
            assert_round_trips(hash);
        }
    }

    #[test]
    fn only_the_canonical_encoding_is_accepted() {
        for (fields, is_valid) in [(["a", "b"], true), (["b", "a"], false), (["a", "a"], false)] {
            let encoded = postcard::to_stdvec(&fields.map(|field| (field, "v"))[..]);
            assert_eq!(postcard::from_bytes::<Hash>(&encoded.expect("encoded")).is_ok(), is_valid);
        }
    }
}
