//! Ranges of sorted sets.

use std::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::types::elements::{Content, Elements, Score, Short};

/// The members of a sorted set between a lower and an upper limit.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Range {
    /// By score.
    Scores(Limit, Limit),
    /// By name, and in the order of the names, whatever the scores are.
    Names(Bound<Short>, Bound<Short>),
}

/// One end of a range of scores.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Limit {
    /// The score.
    pub score: Score,
    /// Whether the range has members with this score.
    pub inclusive: bool,
}

impl Range {
    /// The size of the names, in bytes.
    pub(super) fn bytes(&self) -> usize {
        let Self::Names(min, max) = self else { return 0 };
        [min, max].into_iter().filter_map(name).map(|name| name.len()).sum()
    }
}

fn name(limit: &Bound<Short>) -> Option<&Short> {
    match limit {
        Bound::Included(name) | Bound::Excluded(name) => Some(name),
        Bound::Unbounded => None,
    }
}

impl Elements {
    /// The members in a range, lowest first. Finding either end takes logarithmic time.
    pub(super) fn within(&self, range: &Range) -> Box<dyn DoubleEndedIterator<Item = &Short> + '_> {
        let Content::Zset(scores, order) = &self.content else { return Box::new([].into_iter()) };
        match range {
            Range::Scores(min, max) => {
                let from = if min.inclusive { min.score } else { min.score.next() };
                let to = if max.inclusive { max.score.next() } else { max.score };
                // No member has a name below the empty one.
                let [from, to] = [from, to.max(from)].map(|score| (score, Short::default()));
                Box::new(order.range(from..to).map(|(_, member)| member))
            }
            Range::Names(min, max) if name(min).zip(name(max)).is_some_and(|it| it.0 > it.1) => {
                Box::new([].into_iter())
            }
            Range::Names(min, max) => {
                let members = scores.range::<_, Short>((min.clone(), max.clone()));
                Box::new(members.map(|(member, _)| member))
            }
        }
    }
}
