//! Sorted sets: a map from members to scores, and an index in the order of the scores.

use std::borrow::Cow;

use imbl::{OrdMap, OrdSet};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::bounded::bounded;
use crate::collections::{ELEMENT_OVERHEAD_BYTES, Element, Score, Summary};
use crate::escaped;
use crate::limits::ELEMENTS_MAX;

/// A place in the order of a sorted set: by score, then by member.
pub type Position = (Score, Element);

/// Distinct members, each with a score.
#[derive(Clone, Debug, Default)]
pub struct SortedSet {
    scores: OrdMap<Element, Score>,
    order: OrdSet<Position>,
    summary: Summary,
}

/// A change of a [`SortedSet`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SortedSetMutation {
    /// Adds members, or replaces their scores.
    Insert(#[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")] Vec<(Element, Score)>),
    /// Removes members.
    Remove(#[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")] Vec<Element>),
    /// Removes consecutive members.
    RemoveRange {
        /// The position of the lowest one.
        first: Position,
        /// Their number.
        count: usize,
    },
    /// Removes this many of the lowest members.
    PopMin(usize),
    /// Removes this many of the highest members.
    PopMax(usize),
}

impl SortedSet {
    /// The number of members.
    pub fn len(&self) -> usize {
        self.scores.len()
    }

    /// Whether there are no members.
    pub fn is_empty(&self) -> bool {
        self.scores.is_empty()
    }

    /// The score of a member.
    pub fn score(&self, member: &[u8]) -> Option<Score> {
        self.scores.get(member).copied()
    }

    /// The members in the order of their scores.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (&Element, Score)> {
        self.order.iter().map(|(score, member)| (member, *score))
    }

    /// The members from `start` up to, but not including, `end`.
    pub fn range(
        &self,
        start: Position,
        end: Position,
    ) -> impl DoubleEndedIterator<Item = (&Element, Score)> {
        let range = (start < end).then(|| self.order.range(start..end));
        range.into_iter().flatten().map(|(score, member)| (member, *score))
    }

    /// Adds a member, or replaces its score.
    pub fn insert(&mut self, member: &Element, score: Score) {
        if let Some(old) = self.scores.insert(member.clone(), score) {
            self.order.remove(&(old, member.clone()));
            self.summary.remove(member, &old.to_bytes());
        }
        self.order.insert((score, member.clone()));
        self.summary.add(member, &score.to_bytes());
    }

    fn remove(&mut self, member: &[u8]) {
        if let Some((member, score)) = self.scores.remove_with_key(member) {
            self.summary.remove(&member, &score.to_bytes());
            self.order.remove(&(score, member));
        }
    }

    /// Removes the member that `next` finds, at most `count` times.
    fn remove_each(&mut self, count: usize, next: impl Fn(&OrdSet<Position>) -> Option<&Position>) {
        for _ in 0..count {
            let Some((_, member)) = next(&self.order).cloned() else { return };
            self.remove(&member);
        }
    }

    pub(super) fn summary(&self) -> Summary {
        self.summary
    }

    pub(super) fn apply(&mut self, mutation: &SortedSetMutation) {
        match mutation {
            SortedSetMutation::Insert(members) => {
                for (member, score) in members {
                    self.insert(member, *score);
                }
            }
            SortedSetMutation::Remove(members) => members.iter().for_each(|it| self.remove(it)),
            SortedSetMutation::RemoveRange { first, count } => {
                self.remove_each(*count, |order| order.get_next(first));
            }
            SortedSetMutation::PopMin(count) => self.remove_each(*count, OrdSet::get_min),
            SortedSetMutation::PopMax(count) => self.remove_each(*count, OrdSet::get_max),
        }
    }

    /// Members with their scores as JSON, in the given order: `[["ann",12.5],["bob","-inf"]]`.
    pub fn ranking_json<'a>(members: impl Iterator<Item = (&'a Element, Score)>) -> Vec<u8> {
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
            set.insert(&escaped::to_bytes(&member)[..].into(), score);
        }
        Ok(set)
    }
}

/// JSON has no infinite numbers.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum JsonScore {
    Finite(f64),
    Infinite(String),
}

fn render<'a>(members: impl Iterator<Item = (&'a Element, Score)>, json: &mut Vec<u8>) {
    let pairs = members.map(|(member, score)| match score.get() {
        score if score.is_finite() => (escaped::to_text(member), JsonScore::Finite(score)),
        score => (escaped::to_text(member), JsonScore::Infinite(score.to_string())),
    });
    serde_json::Serializer::new(json).collect_seq(pairs).expect("pairs have a JSON form");
}

impl PartialEq for SortedSet {
    fn eq(&self, other: &Self) -> bool {
        self.summary == other.summary && self.scores == other.scores
    }
}

impl Eq for SortedSet {}

/// Pairs of a member and its score, in the order of the members.
impl Serialize for SortedSet {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(&self.scores)
    }
}

impl<'de> Deserialize<'de> for SortedSet {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let members: Vec<(Element, Score)> = bounded::<_, _, ELEMENTS_MAX>(deserializer)?;
        if !members.is_sorted_by(|(one, _), (next, _)| one < next) {
            return Err(Error::custom("the members of a sorted set are not in order"));
        }
        let mut set = Self::default();
        set.apply(&SortedSetMutation::Insert(members));
        Ok(set)
    }
}

impl SortedSetMutation {
    pub(super) fn bytes(&self) -> usize {
        let plain = |member: &Element| member.len() + ELEMENT_OVERHEAD_BYTES;
        let scored = |member: &Element| plain(member) + size_of::<Score>();
        match self {
            Self::Insert(members) => members.iter().map(|(member, _)| scored(member)).sum(),
            Self::Remove(members) => members.iter().map(plain).sum(),
            Self::RemoveRange { first: (_, member), .. } => scored(member) + ELEMENT_OVERHEAD_BYTES,
            Self::PopMin(_) | Self::PopMax(_) => ELEMENT_OVERHEAD_BYTES,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn mutation() -> impl Strategy<Value = SortedSetMutation> {
        let member = || vec(126..130_u8, 0..4).prop_map(|bytes| Element::from(&bytes[..]));
        let score = || {
            let numbers = prop_oneof![any::<f64>(), Just(1.0), Just(f64::NEG_INFINITY)];
            numbers.prop_filter_map("a number", Score::new)
        };
        prop_oneof![
            3 => vec((member(), score()), 0..30).prop_map(SortedSetMutation::Insert),
            1 => vec(member(), 0..9).prop_map(SortedSetMutation::Remove),
            1 => ((score(), member()), 0..9_usize)
                .prop_map(|(first, count)| SortedSetMutation::RemoveRange { first, count }),
            1 => (0..9_usize).prop_map(SortedSetMutation::PopMin),
            1 => prop_oneof![0..9_usize, Just(usize::MAX)].prop_map(SortedSetMutation::PopMax),
        ]
    }

    proptest! {
        #[test]
        fn a_mutated_set_equals_the_one_rebuilt_from_its_encodings(mutations in vec(mutation(), 0..9)) {
            let mut set = SortedSet::default();
            for mutation in &mutations {
                set.apply(mutation);
            }
            let (encoded, mut json) = (postcard::to_stdvec(&set)?, Vec::new());
            prop_assert!(encoded.len() <= set.summary.bytes + 1);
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
}
