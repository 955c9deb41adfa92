//! A hash map of keys that can also list a span in order.

use std::collections::{BTreeSet, hash_map};
use std::ops::Bound;
use std::sync::OnceLock;

use foldhash::HashMap;

use crate::key::Key;
use crate::span::Span;

/// A map keeps capacity for this many keys, however few it has.
const CAPACITY_KEPT: usize = 800;

/// The uncommitted items of some keys.
///
/// Each command looks its key up several times, but few list keys. So the order is built by the
/// first listing, and maintained only from then on. The hashes have a random seed, so no result
/// may depend on the order of the other iterators.
#[derive(Clone, Debug)]
pub struct KeyMap<V> {
    values: HashMap<Key, V>,
    order: OnceLock<BTreeSet<Key>>,
}

impl<V> Default for KeyMap<V> {
    fn default() -> Self {
        Self { values: HashMap::default(), order: OnceLock::new() }
    }
}

impl<V> KeyMap<V> {
    /// The value of a key.
    #[inline]
    pub fn get(&self, key: &Key) -> Option<&V> {
        self.values.get(key)
    }

    /// The value of a key, to change it.
    pub fn get_mut(&mut self, key: &Key) -> Option<&mut V> {
        self.values.get_mut(key)
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Makes space for this many more keys.
    pub fn reserve(&mut self, keys: usize) {
        self.values.reserve(keys);
    }

    /// Adds a key, or replaces its value.
    pub fn insert(&mut self, key: Key, value: V) {
        if let Some(order) = self.order.get_mut() {
            order.insert(key.clone());
        }
        self.values.insert(key, value);
    }

    /// Removes the keys whose values `keep` rejects.
    pub fn retain(&mut self, keep: impl Fn(&V) -> bool) {
        self.values.retain(|_, value| keep(value));
        self.values.shrink_to(CAPACITY_KEPT.max(4 * self.values.len()));
        self.order.take();
    }

    /// All values, in no order.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.values.values()
    }

    /// The keys of a span in order, with their values.
    pub fn span(&self, span: Span) -> impl Iterator<Item = (&Key, &V)> {
        let order = self.order.get_or_init(|| self.values.keys().cloned().collect());
        let from = order.range::<[u8], _>((Bound::Included(&span.from[..]), Bound::Unbounded));
        from.take_while(move |key| span.holds(key)).map(|key| (key, &self.values[key]))
    }
}

/// In no order.
impl<V> IntoIterator for KeyMap<V> {
    type Item = (Key, V);
    type IntoIter = hash_map::IntoIter<Key, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.values.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_listing_equals_that_of_an_ordered_map(
            steps in proptest::collection::vec(("[ab]{1,3}", 0..9_u8), 0..60),
        ) {
            let mut map = KeyMap::<u8>::default();
            let mut model = BTreeMap::<Key, u8>::new();
            for (name, number) in steps {
                let key = Key::new(&name).expect("valid");
                match number {
                    0 => {
                        map.retain(|value| value % 2 == 0);
                        model.retain(|_, value| *value % 2 == 0);
                    }
                    1 | 2 => {
                        let span = Span::of_prefix(name.as_bytes());
                        let expected = model.iter().filter(|(key, _)| span.holds(key));
                        prop_assert!(map.span(span.clone()).eq(expected));
                    }
                    _ => {
                        map.insert(key.clone(), number);
                        model.insert(key, number);
                    }
                }
            }
        }
    }
}
