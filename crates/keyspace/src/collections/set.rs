//! Sets: distinct members. A small set is ordered by their bytes.

use std::fmt;
use std::ops::{Deref, Range};

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::collections::encoding::{self, Borrowed, DecodedTable, SerializeIter};
use crate::collections::table::Table;
use crate::collections::{Element, PageSpace};
use crate::encoding::number;
use crate::tree::{Record, Summary};

/// The default of `set-max-listpack-entries` in Redis.
const LISTPACK_LEN_MAX: usize = 128;

/// A set.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Set(pub(super) Table<true>);

/// A change of a [`Set`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SetMutation {
    /// Adds members.
    Add(#[serde(deserialize_with = "encoding::decode")] Vec<Element>),
    /// Removes members.
    Remove(#[serde(deserialize_with = "encoding::decode")] Vec<Element>),
}

impl Set {
    /// A set of distinct members. That is faster than adding them one by one.
    pub(crate) fn of_distinct(members: &[&[u8]]) -> Self {
        Self(Table::of_distinct(members.iter().map(|name| Record { name, value: &[] })))
    }

    /// The number of members.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there are no members.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether this is a member.
    pub fn contains(&self, member: &[u8]) -> bool {
        self.0.get(member).is_some()
    }

    /// All members.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.range(0..usize::MAX)
    }

    /// All members as `SMEMBERS` lists them: a small set of integers in their order, as in Redis.
    pub fn listed(&self) -> impl Iterator<Item = &[u8]> {
        let mut integers: Vec<_> = if self.is_intset() { self.iter().collect() } else { vec![] };
        integers.sort_by_cached_key(|member| number::integer(member));
        let others = self.range(integers.len()..usize::MAX);
        integers.into_iter().chain(others)
    }

    /// Those with these ranks in [`Set::iter`].
    pub fn range(&self, ranks: Range<usize>) -> impl DoubleEndedIterator<Item = &[u8]> {
        self.0.range(ranks).map(|record| record.name)
    }

    /// Visits about `count` members from a cursor on, and returns the next cursor, as `SSCAN` does.
    pub fn scan<E>(
        &self,
        cursor: u64,
        count: usize,
        mut visit: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<u64, E> {
        if self.is_listpack() || self.is_intset() {
            return self.listed().try_for_each(visit).map(|()| 0);
        }
        self.0.scan(cursor, count, &mut |record| visit(record.name))
    }

    pub(super) fn is_listpack(&self) -> bool {
        self.0.fits_listpack(LISTPACK_LEN_MAX)
    }

    pub(super) fn is_intset(&self) -> bool {
        !self.0.is_large() && self.iter().all(|member| number::integer(member).is_some())
    }

    pub(super) fn summary(&self) -> Summary {
        self.0.summary()
    }

    pub(super) fn memory(&self) -> usize {
        self.0.tree().memory()
    }

    pub(super) fn slice(&self, from: usize, space: &mut PageSpace) -> Self {
        self.range(from..usize::MAX).take_while(|member| space.takes(member.len())).collect()
    }

    pub(super) fn apply(&mut self, mutation: &SetMutation) {
        match mutation {
            SetMutation::Add(members) => {
                self.0.set_all(members, |name| Record { name, value: &[] });
            }
            SetMutation::Remove(members) => {
                let mut members = members.iter().peekable();
                // `SPOP` lists its members in the order of the table.
                if self.0.tree().prefers_retain(members.len()) {
                    self.0.retain(|record| {
                        members.next_if(|member| member[..] == *record.name).is_none()
                    });
                }
                members.for_each(|member| self.0.remove(member));
            }
        }
        self.0.shrink();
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

impl<T: Deref<Target = [u8]>> FromIterator<T> for Set {
    fn from_iter<I: IntoIterator<Item = T>>(members: I) -> Self {
        let mut table = Table::default();
        for member in members {
            table.set(&member, &[]);
        }
        Self(table)
    }
}

impl fmt::Debug for Set {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.iter().map(Element::from)).finish()
    }
}

impl Serialize for Set {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let members = || self.0.iter().map(|record| Borrowed(record.name));
        (self.0.is_large(), SerializeIter(members)).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Set {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let DecodedTable::<Element>(is_large, members) = DecodedTable::deserialize(deserializer)?;
        let records = members.iter().map(|name| Record { name, value: &[] });
        Table::decoded(is_large, records).map(Self).map_err(D::Error::custom)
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
            let mut set = Set::default();
            let mut model = BTreeSet::new();
            for [added, removed] in all {
                model.extend(added.clone());
                model.retain(|member| !removed.contains(member));
                set.apply(&SetMutation::Add(added));
                set.apply(&SetMutation::Remove(removed));
            }
            prop_assert!(set.iter().eq(model.iter().map(Deref::deref)));
            assert_round_trips(set);
        }
    }

    #[test]
    fn only_the_canonical_encoding_is_accepted() {
        for (members, is_valid) in [(["a", "b"], true), (["b", "a"], false), (["a", "a"], false)] {
            let encoded = postcard::to_stdvec(&(false, &members[..])).expect("encoded");
            assert_eq!(postcard::from_bytes::<Set>(&encoded).is_ok(), is_valid);
        }
    }
}
