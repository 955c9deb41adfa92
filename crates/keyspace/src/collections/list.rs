//! Lists: elements in the order in which clients have placed them.
//!
//! The vector's shape changes only at its ends. To insert or remove in the middle, a mutation pops
//! the elements up to the index from the nearer end, and pushes them back. That costs no more than
//! the search for the index did. It avoids imbl's splitting and joining, which unbalances the tree
//! and has had bugs that panic.

use std::iter;
use std::ops::Range;

use imbl::Vector;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::collections::{ELEMENT_OVERHEAD_BYTES, Element, Summary, encoding};

/// A list.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct List {
    elements: Vector<Element>,
    summary: Summary,
}

/// One end of a list.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum End {
    /// The head, at index 0.
    Left,
    /// The tail.
    Right,
}

/// A change of a [`List`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ListMutation {
    /// Pushes elements, one after the other.
    Push(End, #[serde(deserialize_with = "encoding::decode")] Vec<Element>),
    /// Removes elements at the ends.
    Trim {
        /// How many at the head.
        left: usize,
        /// How many at the tail.
        right: usize,
    },
    /// Replaces the element at an index.
    Set(usize, Element),
    /// Inserts an element, which then has this index.
    Insert(usize, Element),
    /// Removes the elements at these indexes, which ascend.
    Remove(#[serde(deserialize_with = "encoding::decode")] Vec<usize>),
}

impl End {
    /// Iterates from this end.
    pub fn walk<I: DoubleEndedIterator>(self, mut items: I) -> impl Iterator<Item = I::Item> {
        iter::from_fn(move || if self == Self::Left { items.next() } else { items.next_back() })
    }
}

impl List {
    /// The number of elements.
    pub fn len(&self) -> usize {
        self.elements.len()
    }

    /// Whether there are no elements.
    pub fn is_empty(&self) -> bool {
        self.elements.is_empty()
    }

    /// The element at an index.
    pub fn get(&self, index: usize) -> Option<&Element> {
        self.elements.get(index)
    }

    /// All elements, from the head.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Element> + ExactSizeIterator {
        self.elements.iter()
    }

    /// The elements in a range of indexes. It doesn't visit those before it.
    pub fn range(&self, range: Range<usize>) -> impl DoubleEndedIterator<Item = &Element> {
        (range.start..range.end.min(self.len())).filter_map(|index| self.get(index))
    }

    pub(super) fn summary(&self) -> Summary {
        self.summary
    }

    pub(super) fn apply(&mut self, mutation: &ListMutation) {
        match mutation {
            ListMutation::Push(end, elements) => {
                for element in elements {
                    self.push(*end, element.clone());
                }
            }
            ListMutation::Trim { left, right } => self.trim(*left, *right),
            ListMutation::Set(index, element) => {
                if let Some(old) = self.elements.get_mut(*index) {
                    self.summary.remove(&[], old);
                    self.summary.add(&[], element);
                    *old = element.clone();
                }
            }
            ListMutation::Insert(index, element) => self.insert(*index, element),
            ListMutation::Remove(indexes) => self.remove(indexes),
        }
    }

    pub(super) fn render_json(&self, json: &mut Vec<u8>) {
        encoding::render_array(self.iter(), json);
    }

    pub(super) fn parse_json(json: &str) -> serde_json::Result<Self> {
        encoding::parse_array(json)
    }

    fn push(&mut self, end: End, element: Element) {
        self.summary.add(&[], &element);
        self.attach(end, [element]);
    }

    fn trim(&mut self, left: usize, right: usize) {
        let kept = left..self.len().saturating_sub(right);
        if kept.len() < self.len() / 2 {
            *self = self.range(kept).cloned().collect();
            return;
        }
        for (end, count) in [(End::Left, left), (End::Right, right)] {
            for _ in 0..count {
                let Some(element) = self.detach(end) else { break };
                self.summary.remove(&[], &element);
            }
        }
    }

    fn insert(&mut self, index: usize, element: &Element) {
        let (end, depth) = self.nearer_end(index..index);
        let outer: Vec<_> = iter::from_fn(|| self.detach(end)).take(depth).collect();
        self.push(end, element.clone());
        self.attach(end, outer.into_iter().rev());
    }

    fn remove(&mut self, indexes: &[usize]) {
        let (Some(first), Some(last)) = (indexes.first(), indexes.last()) else { return };
        let (end, depth) = self.nearer_end(*first..last.saturating_add(1));
        let mut removed = end.walk(indexes.iter()).peekable();
        let mut kept = Vec::new();
        for index in end.walk(0..self.len()).take(depth) {
            let Some(element) = self.detach(end) else { break };
            match removed.next_if_eq(&&index) {
                Some(_) => self.summary.remove(&[], &element),
                None => kept.push(element),
            }
        }
        self.attach(end, kept.into_iter().rev());
    }

    /// The end from which the fewest elements cover a range, and their number.
    fn nearer_end(&self, range: Range<usize>) -> (End, usize) {
        let from_right = self.len().saturating_sub(range.start);
        if range.end < from_right { (End::Left, range.end) } else { (End::Right, from_right) }
    }

    /// Pops an element without updating the summary.
    fn detach(&mut self, end: End) -> Option<Element> {
        match end {
            End::Left => self.elements.pop_front(),
            End::Right => self.elements.pop_back(),
        }
    }

    /// Pushes elements without updating the summary.
    fn attach(&mut self, end: End, elements: impl IntoIterator<Item = Element>) {
        for element in elements {
            match end {
                End::Left => self.elements.push_front(element),
                End::Right => self.elements.push_back(element),
            }
        }
    }
}

impl ListMutation {
    /// Removes `count` elements at one end.
    pub fn pop(end: End, count: usize) -> Self {
        match end {
            End::Left => Self::Trim { left: count, right: 0 },
            End::Right => Self::Trim { left: 0, right: count },
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Push(_, elements) => encoding::bytes(elements),
            Self::Trim { .. } => 2 * ELEMENT_OVERHEAD_BYTES,
            Self::Set(_, element) | Self::Insert(_, element) => {
                element.len() + 2 * ELEMENT_OVERHEAD_BYTES
            }
            Self::Remove(indexes) => indexes.len() * ELEMENT_OVERHEAD_BYTES,
        }
    }
}

impl FromIterator<Element> for List {
    fn from_iter<I: IntoIterator<Item = Element>>(elements: I) -> Self {
        let mut list = Self::default();
        for element in elements {
            list.push(End::Right, element);
        }
        list
    }
}

impl Serialize for List {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        encoding::encode(self.len(), self.iter(), serializer)
    }
}

impl<'de> Deserialize<'de> for List {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        encoding::decode(deserializer).map(Self::from_iter)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::collections::encoding::testing::{assert_round_trips, element};

    fn numbers(range: Range<usize>) -> Vec<Element> {
        range.map(|number| number.to_string().as_bytes().into()).collect()
    }

    fn mutation() -> impl Strategy<Value = ListMutation> {
        let end = || prop_oneof![Just(End::Left), Just(End::Right)];
        let index = || prop_oneof![0..70_usize, 0..9000_usize];
        prop_oneof![
            (end(), index()).prop_map(|(end, count)| ListMutation::Push(end, numbers(0..count))),
            (index(), 0..200_usize).prop_map(|(left, right)| ListMutation::Trim { left, right }),
            (end(), index()).prop_map(|(end, count)| ListMutation::pop(end, count)),
            (index(), element()).prop_map(|(index, new)| ListMutation::Set(index, new)),
            (index(), element()).prop_map(|(index, new)| ListMutation::Insert(index, new)),
            btree_set(0..3000_usize, 0..4)
                .prop_map(|all| ListMutation::Remove(Vec::from_iter(all))),
        ]
    }

    fn apply(model: &mut VecDeque<Element>, mutation: ListMutation) {
        match mutation {
            ListMutation::Push(End::Left, new) => {
                for element in new {
                    model.push_front(element);
                }
            }
            ListMutation::Push(End::Right, new) => model.extend(new),
            ListMutation::Trim { left, right } => {
                model.drain(..left.min(model.len()));
                model.truncate(model.len().saturating_sub(right));
            }
            ListMutation::Set(index, new) if index < model.len() => model[index] = new,
            ListMutation::Set(..) => {}
            ListMutation::Insert(index, new) => model.insert(index.min(model.len()), new),
            ListMutation::Remove(all) => all.iter().rev().for_each(|it| drop(model.remove(*it))),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn a_list_behaves_like_a_deque(length in 0..9000_usize, all in vec(mutation(), 0..24)) {
            let mut list = List::from_iter(numbers(0..length));
            let mut model = VecDeque::from(numbers(0..length));
            for mutation in all {
                // Only indexes that exist have a defined result.
                if matches!(&mutation, ListMutation::Remove(it) if it.last() >= Some(&list.len())) {
                    list.clone().apply(&mutation);
                    continue;
                }
                let shared = list.clone();
                list.apply(&mutation);
                prop_assert!(shared.iter().eq(&model));
                apply(&mut model, mutation);
                prop_assert!(list.range(0..usize::MAX).eq(&model));
            }
            prop_assert!(list.iter().rev().eq(model.iter().rev()));
            assert_round_trips(list);
        }
    }

    #[test]
    fn mutations_that_do_not_fit_keep_the_summary_right() {
        let most = usize::MAX;
        for mutation in [
            ListMutation::Remove(vec![most, 1, 1, 0]),
            ListMutation::Remove(vec![2, 0, most]),
            ListMutation::Trim { left: most, right: most },
            ListMutation::Insert(most, Element::default()),
        ] {
            for length in [0, 1, 5] {
                let mut list = List::from_iter(numbers(0..length));
                list.apply(&mutation);
                assert_round_trips(list);
            }
        }
    }
}
