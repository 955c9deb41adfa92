//! A map and a sort for small collections, such as the members of a group or the groups of a ring.
//!
//! The standard B-tree and sorts are large, and are compiled again for each type and closure. These
//! give the same results with a fraction of the machine code. In return, an insertion takes linear
//! time, so the size of the collection must have a small bound.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::iter::{Zip, zip};
use std::ops::Index;
use std::{fmt, mem, slice, vec};

/// An ordered map in sorted vectors. Its methods behave like those of `BTreeMap`.
#[derive(Clone, PartialEq, Eq)]
pub struct SmallMap<K, V> {
    /// Ascending, without duplicates.
    keys: Vec<K>,
    /// The value of each key, at the same index.
    values: Vec<V>,
}

impl<K, V> SmallMap<K, V> {
    /// An empty map, which has not allocated yet.
    pub const fn new() -> Self {
        Self { keys: Vec::new(), values: Vec::new() }
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether the map has no entries.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// The entries, in key order.
    pub fn iter(&self) -> Zip<slice::Iter<'_, K>, slice::Iter<'_, V>> {
        zip(&self.keys, &self.values)
    }

    /// The entries with mutable values, in key order.
    pub fn iter_mut(&mut self) -> Zip<slice::Iter<'_, K>, slice::IterMut<'_, V>> {
        zip(&self.keys, &mut self.values)
    }

    /// The keys, in order.
    pub fn keys(&self) -> slice::Iter<'_, K> {
        self.keys.iter()
    }

    /// The owned keys, in order.
    pub fn into_keys(self) -> vec::IntoIter<K> {
        self.keys.into_iter()
    }

    /// The values, in key order.
    pub fn values(&self) -> slice::Iter<'_, V> {
        self.values.iter()
    }

    /// The mutable values, in key order.
    pub fn values_mut(&mut self) -> slice::IterMut<'_, V> {
        self.values.iter_mut()
    }

    /// The owned values, in key order.
    pub fn into_values(self) -> vec::IntoIter<V> {
        self.values.into_iter()
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.keys.clear();
        self.values.clear();
    }

    /// Removes the entries that `keep` rejects, in key order.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        let mut index = 0;
        while index < self.len() {
            if keep(&self.keys[index], &mut self.values[index]) {
                index += 1;
            } else {
                self.remove_at(index);
            }
        }
    }

    fn insert_at(&mut self, index: usize, key: K, value: V) -> &mut V {
        self.keys.insert(index, key);
        self.values.insert(index, value);
        &mut self.values[index]
    }

    fn remove_at(&mut self, index: usize) -> V {
        self.keys.remove(index);
        self.values.remove(index)
    }
}

impl<K: Ord, V> SmallMap<K, V> {
    /// Whether a key has a value.
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        search(&self.keys, key).is_ok()
    }

    /// The value of a key.
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let index = search(&self.keys, key).ok()?;
        self.values.get(index)
    }

    /// The mutable value of a key.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let index = search(&self.keys, key).ok()?;
        self.values.get_mut(index)
    }

    /// Sets the value of a key, and returns its previous value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.keys.binary_search(&key) {
            Ok(index) => Some(mem::replace(&mut self.values[index], value)),
            Err(index) => {
                self.insert_at(index, key, value);
                None
            }
        }
    }

    /// Removes a key, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let index = search(&self.keys, key).ok()?;
        Some(self.remove_at(index))
    }

    /// The entry of a key, which may be vacant.
    pub fn entry(&mut self, key: K) -> SmallEntry<'_, K, V> {
        SmallEntry { map: self, key }
    }
}

/// The index of a key, or else the index at which to insert it.
fn search<K: Borrow<Q>, Q: Ord + ?Sized>(keys: &[K], key: &Q) -> Result<usize, usize> {
    keys.binary_search_by(|other| Q::cmp(other.borrow(), key))
}

/// See [`SmallMap::entry`].
#[derive(Debug)]
pub struct SmallEntry<'a, K, V> {
    map: &'a mut SmallMap<K, V>,
    key: K,
}

impl<'a, K: Ord, V> SmallEntry<'a, K, V> {
    /// The entry's value. A vacant entry gets the result of `create`.
    pub fn or_insert_with(self, create: impl FnOnce() -> V) -> &'a mut V {
        let Self { map, key } = self;
        match map.keys.binary_search(&key) {
            Ok(index) => &mut map.values[index],
            Err(index) => map.insert_at(index, key, create()),
        }
    }

    /// The entry's value. A vacant entry gets `value`.
    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    /// The entry's value. A vacant entry gets the default.
    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        let create = V::default;
        self.or_insert_with(create)
    }
}

impl<K, V> Default for SmallMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SmallMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SmallMap<K, V> {
    type Output = V;

    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("the map has the key")
    }
}

impl<K: Ord, V> Extend<(K, V)> for SmallMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SmallMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SmallMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        entries.into_iter().collect()
    }
}

impl<K, V> IntoIterator for SmallMap<K, V> {
    type Item = (K, V);
    type IntoIter = Zip<vec::IntoIter<K>, vec::IntoIter<V>>;

    fn into_iter(self) -> Self::IntoIter {
        zip(self.keys, self.values)
    }
}

impl<'a, K, V> IntoIterator for &'a SmallMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Zip<slice::Iter<'a, K>, slice::Iter<'a, V>>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SmallMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = Zip<slice::Iter<'a, K>, slice::IterMut<'a, V>>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}

/// A stable insertion sort.
pub fn sort_by<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    for next in 1..items.len() {
        let mut index = next;
        while index > 0 && compare(&items[index - 1], &items[index]).is_gt() {
            items.swap(index - 1, index);
            index -= 1;
        }
    }
}

/// Like [`sort_by`], in the order of a key.
pub fn sort_by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    sort_by(items, |a, b| key(a).cmp(&key(b)));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_small_map_behaves_like_a_b_tree() {
        let mut map = SmallMap::<u32, u32>::new();
        let mut model = BTreeMap::<u32, u32>::new();
        for step in 0..500_u32 {
            let key = step * step % 23;
            match step % 7 {
                0 => assert_eq!(map.remove(&key), model.remove(&key)),
                1 => assert_eq!(map.entry(key).or_insert(step), model.entry(key).or_insert(step)),
                2 => {
                    map.retain(|other, _| other.abs_diff(key) > 1);
                    model.retain(|other, _| other.abs_diff(key) > 1);
                }
                _ => assert_eq!(map.insert(key, step), model.insert(key, step)),
            }

            assert_eq!(map.get(&key), model.get(&key));
            assert!(map.iter().eq(&model), "{map:?} is not {model:?}");
        }
    }

    #[test]
    fn sorting_keeps_the_order_of_equal_items() {
        let mut numbers = [31, 12, 30, 25, 11, 4];
        sort_by_key(&mut numbers, |number: &u32| number / 10);
        assert_eq!(numbers, [4, 12, 11, 25, 31, 30]);
    }
}
