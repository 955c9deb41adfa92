//! Lists: elements in the order in which clients have placed them.

use std::ops::{Deref, Range};
use std::{fmt, iter};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::collections::encoding::{self, Borrowed};
use crate::collections::{ELEMENT_OVERHEAD_BYTES, Element, PageSpace};
use crate::tree::{APPENDED_RUN, Record, Summary, Tree};

/// The default of `list-max-listpack-size` in Redis, in bytes.
const LISTPACK_BYTES_MAX: usize = 8 * 1024;

/// A list. Its records have no names.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct List(pub(super) Tree);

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
    /// Replaces consecutive elements by others.
    Splice {
        /// The index of the first one.
        index: usize,
        /// How many are removed.
        removed: usize,
        /// The new ones.
        #[serde(deserialize_with = "encoding::decode")]
        elements: Vec<Element>,
    },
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
        self.0.len()
    }

    /// Whether there are no elements.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The element at an index.
    pub fn get(&self, index: usize) -> Option<&[u8]> {
        self.0.at(index).map(|record| record.value)
    }

    /// All elements, from the head.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &[u8]> + ExactSizeIterator {
        self.range(0..usize::MAX)
    }

    /// The elements in a range of indexes. It doesn't visit those before it.
    pub fn range(
        &self,
        indexes: Range<usize>,
    ) -> impl DoubleEndedIterator<Item = &[u8]> + ExactSizeIterator {
        self.0.range(indexes).map(|record| record.value)
    }

    pub(super) fn is_listpack(&self) -> bool {
        self.summary().bytes + 2 * self.len() <= LISTPACK_BYTES_MAX
    }

    pub(super) fn summary(&self) -> Summary {
        self.0.summary()
    }

    pub(super) fn memory(&self) -> usize {
        self.0.memory()
    }

    pub(super) fn slice(&self, from: usize, space: &mut PageSpace) -> Self {
        self.range(from..usize::MAX).take_while(|element| space.takes(element.len())).collect()
    }

    pub(super) fn apply(&mut self, mutation: &ListMutation) {
        match mutation {
            ListMutation::Push(End::Right, elements) if elements.len() > 1 => self.append(elements),
            ListMutation::Push(end, elements) => {
                for element in elements {
                    self.insert(if *end == End::Left { 0 } else { usize::MAX }, element);
                }
            }
            ListMutation::Trim { left, right } => {
                self.0.remove_range(self.len().saturating_sub(*right)..usize::MAX);
                self.0.remove_range(0..*left);
            }
            ListMutation::Splice { index, removed, elements } => {
                self.splice(*index, *removed, elements);
            }
            ListMutation::Remove(indexes) if self.0.prefers_retain(indexes.len()) => {
                let mut removed = indexes.iter().copied().peekable();
                let mut all = 0..;
                self.0
                    .retain(|_| all.next().and_then(|index| removed.next_if_eq(&index)).is_none());
            }
            ListMutation::Remove(indexes) => {
                for index in indexes.iter().rev() {
                    self.0.remove_range(*index..index.saturating_add(1));
                }
            }
        }
    }

    pub(super) fn splice(&mut self, index: usize, removed: usize, elements: &[Element]) {
        self.0.remove_range(index..index.saturating_add(removed));
        for (offset, element) in elements.iter().enumerate() {
            self.insert(index.saturating_add(offset), element);
        }
    }

    pub(super) fn render_json(&self, json: &mut Vec<u8>) {
        encoding::render_array(self.iter(), json);
    }

    pub(super) fn parse_json(json: &str) -> serde_json::Result<Self> {
        encoding::parse_array(json)
    }

    fn append(&mut self, elements: &[impl Deref<Target = [u8]>]) {
        for run in elements.chunks(APPENDED_RUN) {
            self.0.append(&run.iter().map(|value| Record { name: &[], value }).collect::<Vec<_>>());
        }
    }

    fn insert(&mut self, index: usize, element: &[u8]) {
        self.0.insert_at(index, Record { name: &[], value: element });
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
            Self::Splice { elements, .. } => encoding::bytes(elements) + 2 * ELEMENT_OVERHEAD_BYTES,
            Self::Remove(indexes) => indexes.len() * ELEMENT_OVERHEAD_BYTES,
        }
    }
}

impl<T: Deref<Target = [u8]>> FromIterator<T> for List {
    fn from_iter<I: IntoIterator<Item = T>>(elements: I) -> Self {
        let mut list = Self::default();
        let mut elements = elements.into_iter().peekable();
        while elements.peek().is_some() {
            list.append(&elements.by_ref().take(APPENDED_RUN).collect::<Vec<_>>());
        }
        list
    }
}

impl fmt::Debug for List {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter().map(Element::from)).finish()
    }
}

impl Serialize for List {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter().map(Borrowed))
    }
}

impl<'de> Deserialize<'de> for List {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        encoding::decode::<_, Element>(deserializer).map(Self::from_iter)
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
            (index(), 0..3_usize, vec(element(), 0..3)).prop_map(|(index, removed, elements)| {
                ListMutation::Splice { index, removed, elements }
            }),
            btree_set(0..3000_usize, 0..300)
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
            ListMutation::Splice { index, removed, elements } => {
                let tail = model.split_off(index.min(model.len()));
                model.extend(elements.into_iter().chain(tail.into_iter().skip(removed)));
            }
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
                let shared = list.clone();
                list.apply(&mutation);
                prop_assert!(shared.iter().eq(model.iter().map(Deref::deref)));
                apply(&mut model, mutation);
                prop_assert!(list.iter().eq(model.iter().map(Deref::deref)));
            }
            prop_assert!(list.iter().rev().eq(model.iter().rev().map(Deref::deref)));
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
            ListMutation::Splice { index: most, removed: most, elements: numbers(0..2) },
        ] {
            for length in [0, 1, 5] {
                let mut list = List::from_iter(numbers(0..length));
                list.apply(&mutation);
                assert_round_trips(list);
            }
        }
    }
}
