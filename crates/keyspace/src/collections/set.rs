//! Sets: distinct members, ordered by their bytes.

use imbl::OrdSet;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::collections::{Element, Summary, encoding};

/// A set.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Set {
    members: OrdSet<Element>,
    summary: Summary,
}

/// A change of a [`Set`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SetMutation {
    /// Adds members.
    Add(#[serde(deserialize_with = "encoding::decode")] Vec<Element>),
    /// Removes members.
    Remove(#[serde(deserialize_with = "encoding::decode")] Vec<Element>),
}

impl Set {
    /// The number of members.
    pub fn len(&self) -> usize {
        self.members.len()
    }

    /// Whether there are no members.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Whether this is a member.
    pub fn contains(&self, member: &[u8]) -> bool {
        self.members.contains(member)
    }

    /// All members, in the order of their bytes.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Element> {
        self.members.iter()
    }

    pub(super) fn summary(&self) -> Summary {
        self.summary
    }

    pub(super) fn apply(&mut self, mutation: &SetMutation) {
        match mutation {
            SetMutation::Add(members) => self.extend(members.iter().cloned()),
            SetMutation::Remove(members) => {
                for member in members {
                    if self.members.remove(member).is_some() {
                        self.summary.remove(member, &[]);
                    }
                }
            }
        }
    }

    pub(super) fn render_json(&self, json: &mut Vec<u8>) {
        encoding::render_array(self.iter(), json);
    }

    pub(super) fn parse_json(json: &str) -> serde_json::Result<Self> {
        encoding::parse_array(json)
    }
}

impl SetMutation {
    pub(super) fn bytes(&self) -> usize {
        let (Self::Add(members) | Self::Remove(members)) = self;
        encoding::bytes(members)
    }
}

impl Extend<Element> for Set {
    fn extend<I: IntoIterator<Item = Element>>(&mut self, members: I) {
        for member in members {
            self.summary.add(&member, &[]);
            if let Some(old) = self.members.insert(member) {
                self.summary.remove(&old, &[]);
            }
        }
    }
}

impl FromIterator<Element> for Set {
    fn from_iter<I: IntoIterator<Item = Element>>(members: I) -> Self {
        let mut set = Self::default();
        set.extend(members);
        set
    }
}

impl Serialize for Set {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        encoding::encode(self.len(), self.iter(), serializer)
    }
}

impl<'de> Deserialize<'de> for Set {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let members: Vec<Element> = encoding::decode(deserializer)?;
        if !members.is_sorted_by(|one, next| one < next) {
            return Err(D::Error::custom("the members of a set are not sorted and distinct"));
        }
        Ok(Self::from_iter(members))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::collections::encoding::testing::{assert_round_trips, element};

    proptest! {
        #[test]
        fn a_set_equals_its_rebuilt_copy(
            all in vec([vec(element(), 0..6), vec(element(), 0..4)], 0..8),
        ) {
            let (mut set, mut model) = (Set::default(), BTreeSet::new());
            for [added, removed] in all {
                model.extend(added.clone());
                model.retain(|member| !removed.contains(member));
                set.apply(&SetMutation::Add(added));
                set.apply(&SetMutation::Remove(removed));
            }
            prop_assert!(set.iter().eq(&model));
            assert_round_trips(set);
        }
    }

    #[test]
    fn only_the_canonical_encoding_is_accepted() {
        for (members, is_valid) in [(["a", "b"], true), (["b", "a"], false), (["a", "a"], false)] {
            let encoded = postcard::to_stdvec(&members[..]).expect("encoded");
            assert_eq!(postcard::from_bytes::<Set>(&encoded).is_ok(), is_valid);
        }
    }
}
