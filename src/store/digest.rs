//! Hashes of the state. Two replicas of a group that have applied the same entry must have the same
//! state hash; `/status` shows it.
//!
//! The hash of the items is a sum, modulo 2^64, of one hash per item. A write changes the sum by
//! two additions, and the order of writes does not matter. A snapshot does not contain the sum. Its
//! reader computes the sum from the records, so a record that was lost or changed in the file is
//! detected, too.
//!
//! The hashes are XXH3. They detect corruption, not tampering: a client could construct items whose
//! hashes add up to any value. No file contains them, so the hashes may change with any version of
//! the program, and [`VERSION`] with them. Replicas compare only hashes of the same version.

use sagedb_types::codec;
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::value::{Data, ValueKind};
use serde::Serialize;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The version of the state hash, including the encoding of everything that it covers.
pub(crate) const VERSION: u32 = 9;

/// A sum of hashes. It does not depend on the order in which they were added and removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct HashSum(u64);

impl HashSum {
    /// Adds a hash.
    pub(crate) fn add(&mut self, hash: u64) {
        self.0 = self.0.wrapping_add(hash);
    }

    /// Removes a hash that was added before.
    pub(crate) fn remove(&mut self, hash: u64) {
        self.0 = self.0.wrapping_sub(hash);
    }

    /// The sum.
    pub(crate) fn get(self) -> u64 {
        self.0
    }
}

/// The hash of a value's encoding.
pub(in crate::store) fn hash_of(value: &impl Serialize) -> u64 {
    hash_with_seed(0, value)
}

/// The hash of a value's encoding that also depends on `seed`.
pub(in crate::store) fn hash_with_seed(seed: u64, value: &impl Serialize) -> u64 {
    xxh3_64_with_seed(&codec::encode(value), seed)
}

/// The hash of a key and its large item. Each field's hash seeds the next, so that field boundaries
/// affect the result.
pub(crate) fn item_hash(key: &Key, item: &Item) -> u64 {
    // The fields of fixed size: time, version, type, whether the item expires, and when.
    let mut head = [0; 26];
    head[..8].copy_from_slice(&item.ts.to_le_bytes());
    head[8..16].copy_from_slice(&item.version.to_le_bytes());
    head[16] = match item.value.kind {
        ValueKind::Text => 0,
        ValueKind::Json => 1,
        ValueKind::Bytes => 2,
        ValueKind::Collection => {
            3 + item.value.as_collection().map_or(0, |collection| collection.kind() as u8)
        }
    };
    head[17] = u8::from(item.expires.at().is_some());
    head[18..].copy_from_slice(&item.expires.at().unwrap_or_default().to_le_bytes());

    let head = xxh3_64(&head);
    let key = xxh3_64_with_seed(key.as_bytes(), head);
    let value = match &item.value.data {
        Data::String(string) => string.digest(),
        Data::Collection(collection) => collection.digest(),
    };
    xxh3_64_with_seed(&value.to_le_bytes(), key)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use sagedb_protocol::log::{Membership, StoredMembership};
    use sagedb_types::ids::{ClusterId, GroupId, LogId, NodeId};
    use sagedb_types::item::Expiry;
    use sagedb_types::ring::hash::{HashRange, Token};
    use sagedb_types::ring::partitioner::Partitioner;
    use sagedb_types::ring::topology::{Claim, Group, Topology};
    use sagedb_types::value::Value;

    use super::*;
    use crate::store::state::State;

    fn key(text: &str) -> Key {
        Key::new(text).unwrap()
    }

    fn item(value: Value, ts: u64, version: u64) -> Item {
        Item { value, ts, version, expires: Expiry::NEVER }
    }

    #[test]
    fn the_hash_covers_every_part_of_an_item() {
        let hash = |at: &str, item: &Item| item_hash(&key(at), item);
        let same = item(Value::text("value"), 7, 3);
        let others = [
            ("kez", same.clone()),
            ("keyv", item(Value::text("alue"), 7, 3)),
            ("ke", item(Value::text("yvalue"), 7, 3)),
            ("key", item(Value::text("valuf"), 7, 3)),
            ("key", item(Value::text("value\0"), 7, 3)),
            ("key", item(Value::bytes("value"), 7, 3)),
            ("key", item(Value::text("value"), 8, 3)),
            ("key", item(Value::text("value"), 7, 4)),
            ("key", Item { expires: Some(8).into(), ..same.clone() }),
            ("key", Item { expires: Some(0).into(), ..same.clone() }),
            ("key", item(Value::text("value"), 3, 7)),
        ];
        for (at, other) in others {
            assert_ne!(hash(at, &other), hash("key", &same), "{at} {other:?}");
        }
    }

    /// If this fails, raise [`VERSION`]: replicas of different versions run side by side during an
    /// upgrade, and must not mistake a different hash function for divergence.
    #[test]
    fn another_hash_has_another_version() {
        let mut state = State::default();
        assert_eq!((VERSION, state.hash().to_string().as_str()), (9, "ff7821ddf836d020"));
        let voters = vec![[NodeId(1), NodeId(2)].into()];
        let urls = [(NodeId(1), "http://a".into()), (NodeId(3), "http://b".into())].into();
        state.membership = Arc::new(StoredMembership {
            id: Some(LogId { term: 300, leader: NodeId(1), index: 5 }),
            membership: Membership { voters, urls },
        });
        state.group = Some((GroupId(7), "name".into()));
        state.claim = Some(Arc::new(Claim {
            topology: Topology {
                cluster: ClusterId(8),
                epoch: 9,
                partitioner: Partitioner::Sha256 { vnodes: 10 },
                home: GroupId(7),
                groups: vec![Group {
                    id: GroupId(7),
                    name: "name".into(),
                    urls: vec!["http://a".into()],
                    leaving: false,
                }],
            },
            owned: vec![HashRange { after: Token(1), upto: Token(1 << 63) }],
            owner_since: 4,
        }));
        state.confirmed = true;
        state.version_floor = 1000;
        for (at, value) in [("a", Value::text("text")), ("b", Value::bytes("bytes"))] {
            state.map.insert(&key(at), item(value, 1_755_248_123_456, 17));
        }
        assert_eq!((VERSION, state.hash().to_string().as_str()), (9, "2e692af150a84070"));
    }
}
