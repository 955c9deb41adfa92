//! Moves the content of a map to new allocations, for defragmentation.

use std::mem;
use std::ops::Bound::{self, Excluded, Unbounded};
use std::sync::{Arc, Weak};

use keyspace::tree::Sweep;
use sagedb_types::key::Key;

use super::{Map, key_of};

/// One pass over a map: first its trees, then its large items.
#[derive(Debug, Default)]
pub(crate) struct Reallocation {
    sweep: Sweep,
    /// The partition whose large items are next.
    partition: usize,
    /// Where they continue; `None` until the trees are done.
    next: Option<Bound<Key>>,
    /// The generation of the map before the last step.
    previous: Weak<()>,
}

impl Reallocation {
    /// Whether a clone of the map still holds what the last step has moved. Further steps would
    /// then only take more memory. This is the grace period of read-copy-update.
    pub(crate) fn is_blocked(&self) -> bool {
        self.previous.strong_count() > 0
    }

    /// Moves about this many bytes. Returns whether the pass is complete.
    pub(crate) fn step(&mut self, map: &mut Map, bytes: usize) -> bool {
        // Start a new generation. From now on, only existing clones of the map hold the old one.
        self.previous = Arc::downgrade(&mem::take(&mut map.generation));
        self.sweep.allow(bytes);

        let mut trees = vec![&mut map.records];
        for partition in &mut map.partitions {
            trees.extend([&mut partition.expiries, &mut partition.field_expiries]);
        }
        if self.next.is_none() && !self.sweep.reallocate(trees) {
            return false;
        }

        let next = self.next.get_or_insert(Unbounded);
        while let Some(partition) = map.partitions.get_mut(self.partition) {
            // Copy-on-write: a node that is shared with this clone is copied when it changes.
            let old = partition.large.clone();
            for (key, item) in old.range((next.clone(), Unbounded)) {
                let mut item = item.clone();
                let is_done = item.value.reallocate(&mut self.sweep);
                // This replaces the key, too.
                partition.large.insert(key_of(key.as_bytes()), item);

                if is_done {
                    *next = Excluded(key.clone());
                }
                if self.sweep.is_spent() {
                    return false;
                }
            }
            self.partition += 1;
            *next = Unbounded;
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use keyspace::collections::{Collection, Kind};
    use sagedb_types::item::Item;
    use sagedb_types::value::Value;

    use super::*;

    fn addresses(map: &Map) -> Vec<*const u8> {
        let mut addresses: Vec<_> = map.records.iter().map(|record| record.name.as_ptr()).collect();
        for (key, item) in map.partitions.iter().flat_map(|partition| &partition.large) {
            addresses.push(key.as_bytes().as_ptr());
            match item.value.as_collection() {
                Some(Collection::List(list)) => addresses.extend(list.iter().map(<[u8]>::as_ptr)),
                _ => addresses.push(item.value.content().as_ptr()),
            }
        }
        addresses
    }

    #[test]
    fn a_pass_moves_everything_changes_nothing_and_waits_for_older_clones() {
        let list = format!("{:?}", vec!["element"; 2000]);
        let list = Value::collection(Collection::parse_json(Kind::List, &list).unwrap());
        let values = [Value::text("small"), Value::bytes(vec![0; 2000]), list];
        let item = |value| Item { value, ts: 0, version: 1, expires: None.into() };
        let keys = (0..200).map(|number| Key::new(format!("{number:040}")).unwrap());
        let mut map: Map = keys.zip(values.into_iter().cycle().map(item)).collect();
        let old = map.clone();
        let mut pass = Reallocation::default();
        assert!(!pass.step(&mut map, 1) && pass.is_blocked());
        while !pass.step(&mut map, 4096) {}
        assert!(map == old && !pass.is_blocked());
        assert!(addresses(&map).into_iter().zip(addresses(&old)).all(|(new, old)| new != old));
    }
}
