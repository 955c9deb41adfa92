//! Sorted sets: records named by score and member, so that they sort as Redis sorts them.
//!
//! A large set also has an index from members to scores. A small one is searched.

use std::borrow::Cow;
use std::fmt;
use std::ops::Range;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::collections::encoding::{self, Borrowed};
use crate::collections::table::{LISTPACK_VALUE_BYTES_MAX, RecordName, Table, prefixed};
use crate::collections::{ELEMENT_OVERHEAD_BYTES, Element, PageSpace, Score};
use crate::encoding::escaped;
use crate::tree::{Record, Summary, Tree};

/// The most members without an index: the default of `zset-max-listpack-entries` in Redis.
const SMALL_LEN_MAX: usize = 128;
/// Their most bytes, with the scores.
const SMALL_BYTES_MAX: usize = SMALL_LEN_MAX * (LISTPACK_VALUE_BYTES_MAX + size_of::<Score>());

/// Distinct members, each with a score.
#[derive(Clone, Default)]
pub struct SortedSet {
    pub(super) order: Tree,
    pub(super) scores: Option<Table<true>>,
}

/// A change of a [`SortedSet`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SortedSetMutation {
    /// Adds members, or replaces their scores.
    Insert(#[serde(deserialize_with = "encoding::decode")] Vec<(Element, Score)>),
    /// Removes members.
    Remove(#[serde(deserialize_with = "encoding::decode")] Vec<Element>),
    /// Removes consecutive members.
    RemoveRange {
        /// The rank of the lowest one.
        first: usize,
        /// Their number.
        count: usize,
    },
}

impl SortedSet {
    /// A set of distinct members, which must be in its order. That is faster than inserting them.
    pub(crate) fn of_sorted<'a>(members: impl Iterator<Item = (&'a [u8], Score)>) -> Self {
        let order = Tree::of(members.map(|(member, score)| (position(score, member), &[][..])));
        let mut set = Self::of_tree(order);
        if !is_small(&set.order) {
            set.scores = Some(set.index());
        }
        set
    }

    /// The number of members.
    pub fn len(&self) -> usize {
        self.order.len()
    }

    /// Whether there are no members.
    pub fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    /// The score of a member.
    pub fn score(&self, member: &[u8]) -> Option<Score> {
        if let Some(scores) = &self.scores {
            return scores.get(member).map(|score| Score::split_off(score).0);
        }
        let (_, record) = self.order.find(size_of::<Score>(), member)?;
        Some(scored_member(record).1)
    }

    /// The number of members that sort before this score and member.
    pub fn rank(&self, score: Score, member: &[u8]) -> usize {
        self.order.rank(&position(score, member))
    }

    /// The members in the order of their scores.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&[u8], Score)> + ExactSizeIterator {
        self.range(0..usize::MAX)
    }

    /// The members with these ranks.
    pub fn range(
        &self,
        ranks: Range<usize>,
    ) -> impl DoubleEndedIterator<Item = (&[u8], Score)> + ExactSizeIterator {
        self.order.range(ranks).map(scored_member)
    }

    /// Visits about `count` members from a cursor on, and returns the next cursor, as `ZSCAN` does.
    pub fn scan<E>(
        &self,
        cursor: u64,
        count: usize,
        mut visit: impl FnMut(&[u8], Score) -> Result<(), E>,
    ) -> Result<u64, E> {
        if self.is_listpack() {
            return self.iter().try_for_each(|(member, score)| visit(member, score)).map(|()| 0);
        }
        let scores = self.scores.clone().unwrap_or_else(|| self.index());
        scores.scan(cursor, count, &mut |found| visit(found.name, Score::split_off(found.value).0))
    }

    /// Adds a member, or replaces its score.
    pub fn insert(&mut self, member: &[u8], score: Score) {
        let mut old = None;
        match &mut self.scores {
            Some(scores) => scores.replace(member, &score.to_bytes(), |value| {
                old = Some(Score::split_off(value).0);
            }),
            None => old = self.score(member),
        }

        if let Some(old) = old {
            self.order.remove(&position(old, member));
        }
        self.order.insert(&position(score, member), &[]);
        if self.scores.is_none() && !is_small(&self.order) {
            self.scores = Some(self.index());
        }
    }

    fn remove(&mut self, member: &[u8]) {
        if let Some(score) = self.score(member) {
            self.order.remove(&position(score, member));
            self.scores.iter_mut().for_each(|scores| scores.remove(member));
        }
    }

    /// The index has another order, so each removal from it is a random access. If many members
    /// go, it is filtered in one pass instead; if few stay, it is rebuilt from them.
    fn remove_range(&mut self, ranks: Range<usize>) {
        let removed = self.order.range(ranks.clone()).map(scored_member);
        let Some((first, last)) = removed.clone().next().zip(removed.clone().next_back()) else {
            return;
        };

        match &mut self.scores {
            Some(scores) if !self.order.prefers_retain(removed.len()) => {
                removed.for_each(|(member, _)| scores.remove(member));
            }
            Some(scores) if self.order.prefers_retain(self.order.len() - removed.len()) => {
                let removed = (first.1.to_bytes(), first.0)..=(last.1.to_bytes(), last.0);
                scores.retain(|record| {
                    let position = (Score::split_off(record.value).0.to_bytes(), record.name);
                    position < *removed.start() || position > *removed.end()
                });
            }
            _ => self.scores = None,
        }

        self.order.remove_range(ranks);
    }

    fn index(&self) -> Table<true> {
        Table::large(self.order.iter().map(|record| {
            let (value, name) = record.name.split_at(size_of::<Score>());
            Record { name, value }
        }))
    }

    pub(super) fn of_tree(order: Tree) -> Self {
        Self { order, scores: None }
    }

    pub(super) fn only_tree(&self) -> Option<&Tree> {
        self.scores.is_none().then_some(&self.order)
    }

    pub(super) fn is_listpack(&self) -> bool {
        is_small(&self.order) && self.iter().all(|(name, _)| name.len() <= LISTPACK_VALUE_BYTES_MAX)
    }

    pub(super) fn summary(&self) -> Summary {
        self.order.summary()
    }

    pub(super) fn memory(&self) -> usize {
        self.order.memory() + self.scores.as_ref().map_or(0, |scores| scores.tree().memory())
    }

    pub(super) fn slice(&self, from: usize, space: &mut PageSpace) -> Self {
        let members = self.range(from..usize::MAX);
        members.take_while(|(member, _)| space.takes(member.len() + size_of::<Score>())).collect()
    }

    pub(super) fn apply(&mut self, mutation: &SortedSetMutation) {
        match mutation {
            SortedSetMutation::Insert(members) => {
                for (member, score) in members {
                    self.insert(member, *score);
                }
            }
            SortedSetMutation::Remove(members) => members.iter().for_each(|name| self.remove(name)),
            SortedSetMutation::RemoveRange { first, count } => {
                self.remove_range(*first..first.saturating_add(*count));
            }
        }

        // Half the limits, so that no series of mutations builds the index again and again.
        if self.len() <= SMALL_LEN_MAX / 2 && self.summary().bytes <= SMALL_BYTES_MAX / 2 {
            self.scores = None;
        } else if self.scores.is_none() && !is_small(&self.order) {
            self.scores = Some(self.index());
        }
    }

    /// Members with their scores as JSON, in the given order: `[["ann",12.5],["bob","-inf"]]`.
    pub fn ranking_json<'a>(members: impl Iterator<Item = (&'a [u8], Score)>) -> Vec<u8> {
        let mut json = Vec::new();
        render(members, &mut json);
        json
    }

    pub(super) fn render_json(&self, json: &mut Vec<u8>) {
        render(self.iter(), json);
    }

    pub(super) fn parse_json(json: &str) -> serde_json::Result<Self> {
        let mut set = Self::default();
        for (member, score) in serde_json::from_str::<Vec<(Cow<'_, str>, JsonScore)>>(json)? {
            let score = match score {
                JsonScore::Finite(score) => Score::new(score),
                JsonScore::Infinite(text) => text.parse().ok().and_then(Score::new),
            };
            let score = score.ok_or_else(|| Error::custom("a score is not a number"))?;
            set.insert(&escaped::to_bytes(&member), score);
        }
        Ok(set)
    }
}

/// The name of a member's record.
fn position(score: Score, member: &[u8]) -> RecordName {
    prefixed(&score.to_bytes(), member)
}

pub(super) fn scored_member(record: Record<'_>) -> (&[u8], Score) {
    let (score, member) = Score::split_off(record.name);
    (member, score)
}

fn is_small(order: &Tree) -> bool {
    order.len() <= SMALL_LEN_MAX && order.summary().bytes <= SMALL_BYTES_MAX
}

/// JSON has no infinite numbers.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum JsonScore {
    Finite(f64),
    Infinite(String),
}

fn render<'a>(members: impl Iterator<Item = (&'a [u8], Score)>, json: &mut Vec<u8>) {
    let pairs = members.map(|(member, score)| match score.get() {
        score if score.is_finite() => (escaped::to_text(member), JsonScore::Finite(score)),
        score => (escaped::to_text(member), JsonScore::Infinite(score.to_string())),
    });
    serde_json::Serializer::new(json).collect_seq(pairs).expect("pairs have a JSON form");
}

impl<'a> FromIterator<(&'a [u8], Score)> for SortedSet {
    fn from_iter<I: IntoIterator<Item = (&'a [u8], Score)>>(members: I) -> Self {
        let mut set = Self::default();
        for (member, score) in members {
            set.insert(member, score);
        }
        set
    }
}

impl PartialEq for SortedSet {
    fn eq(&self, other: &Self) -> bool {
        self.order == other.order
    }
}

impl Eq for SortedSet {}

impl fmt::Debug for SortedSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let members = self.iter().map(|(member, score)| (Element::from(member), score));
        f.debug_map().entries(members).finish()
    }
}

/// Pairs of a member and its score, in the order of the scores.
impl Serialize for SortedSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter().map(|(member, score)| (Borrowed(member), score)))
    }
}

impl<'de> Deserialize<'de> for SortedSet {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let members: Vec<(Element, Score)> = encoding::decode(deserializer)?;
        let members = || members.iter().map(|(member, score)| (&**member, *score));
        let invalid = || Error::custom("the members of a sorted set are repeated or out of order");
        if !members().map(|(member, score)| (score, member)).is_sorted_by(|one, next| one < next) {
            return Err(invalid());
        }

        // A repeated member has two scores, and a lookup finds only one of them.
        let set = Self::of_sorted(members());
        let are_distinct = match &set.scores {
            Some(scores) => scores.len() == set.len(),
            None => members().all(|(member, score)| set.score(member) == Some(score)),
        };
        if are_distinct { Ok(set) } else { Err(invalid()) }
    }
}

impl SortedSetMutation {
    pub(super) fn bytes(&self) -> usize {
        let scored = |member: &Element| member.len() + size_of::<Score>() + ELEMENT_OVERHEAD_BYTES;
        match self {
            Self::Insert(members) => members.iter().map(|(member, _)| scored(member)).sum(),
            Self::Remove(members) => encoding::bytes(members),
            Self::RemoveRange { .. } => 2 * ELEMENT_OVERHEAD_BYTES,
        }
    }

    /// The number of members that the mutation removes without naming them.
    pub(super) fn removed_range(&self) -> usize {
        if let Self::RemoveRange { count, .. } = self { *count } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::collections::content_bytes;

    fn mutation() -> impl Strategy<Value = SortedSetMutation> {
        let member = || vec(126..130_u8, 0..6).prop_map(|bytes| Element::from(&bytes[..]));
        let score = || {
            let numbers = prop_oneof![any::<f64>(), Just(1.0), Just(f64::NEG_INFINITY)];
            numbers.prop_filter_map("a number", Score::new)
        };
        prop_oneof![
            3 => vec((member(), score()), 0..150).prop_map(SortedSetMutation::Insert),
            1 => vec(member(), 0..90).prop_map(SortedSetMutation::Remove),
            2 => (0..200_usize, prop_oneof![0..200_usize, Just(usize::MAX)])
                .prop_map(|(first, count)| SortedSetMutation::RemoveRange { first, count }),
        ]
    }

    proptest! {
        #[test]
        fn a_mutated_set_equals_the_one_rebuilt_from_its_encodings(mutations in vec(mutation(), 0..9)) {
            let mut set = SortedSet::default();
            for mutation in &mutations {
                set.apply(mutation);
                prop_assert!(set.scores.as_ref().map_or(is_small(&set.order), |it| *it == set.index()));
            }
            let encoded = postcard::to_stdvec(&set)?;
            let mut json = Vec::new();
            prop_assert!(encoded.len() <= content_bytes(set.summary()) + 2);
            set.render_json(&mut json);
            let parsed = SortedSet::parse_json(std::str::from_utf8(&json)?)?;
            for rebuilt in [postcard::from_bytes(&encoded)?, parsed] {
                prop_assert_eq!(&rebuilt, &set);
                prop_assert!(rebuilt.iter().eq(set.iter()));
            }
        }
    }

    #[test]
    fn json_has_pairs_in_the_order_of_the_scores() {
        let set = SortedSet::parse_json(r#"[["a",12.5],["b","-inf"],["c",1]]"#).expect("valid");
        let json = SortedSet::ranking_json(set.iter());
        assert_eq!(String::from_utf8_lossy(&json), r#"[["b","-inf"],["c",1.0],["a",12.5]]"#);
    }

    #[test]
    fn a_repeated_or_unordered_member_is_refused_with_and_without_an_index() {
        for len in [3, 300] {
            for (member, score, is_valid) in
                [("new", 999.0, true), ("1", 999.0, false), ("new", 0.5, false)]
            {
                let mut members: Vec<_> =
                    (0..len).map(|rank| (rank.to_string(), f64::from(rank))).collect();
                members.push((member.into(), score));
                let encoded = postcard::to_stdvec(&members).expect("encoded");
                assert_eq!(postcard::from_bytes::<SortedSet>(&encoded).is_ok(), is_valid);
            }
        }
    }
}
