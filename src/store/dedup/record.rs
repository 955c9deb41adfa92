//! A remembered write in its compact form. A busy group has millions of them.

use std::cmp::Ordering;
use std::sync::Arc;

use sagedb_protocol::moves::KeyedWrite;
use sagedb_types::codec;
use sagedb_types::kv::write_id::IdempotencyKey;
use xxhash_rust::xxh3::xxh3_64;

/// The reference counts of a record, and the allocator's unit.
const HEADER_BYTES: usize = 16;
/// A record's share of the two trees that index it, whose nodes are about half full.
const INDEX_BYTES: usize = 96;

/// The encoding of a [`KeyedWrite`]. It begins with the idempotency key, after a byte for its
/// length. Records are ordered by these keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::store) struct KeyRecord(Arc<[u8]>);

impl KeyRecord {
    pub(super) fn new(write: &KeyedWrite) -> Self {
        Self(codec::encode(write).into())
    }

    /// A value that sorts directly before the record with this key. It can't be decoded.
    pub(super) fn before(key: &IdempotencyKey) -> Self {
        Self(codec::encode(key).into())
    }

    pub(super) fn key(&self) -> &[u8] {
        &self.0[1..=usize::from(self.0[0])]
    }

    pub(in crate::store) fn decode(&self) -> KeyedWrite {
        codec::decode(&self.0, self.0.len()).expect("a record is what `new` has encoded")
    }

    pub(super) fn hash(&self) -> u64 {
        xxh3_64(&self.0)
    }

    /// The memory that the record takes in a table, in bytes.
    pub(super) fn memory(&self) -> u64 {
        ((HEADER_BYTES + self.0.len()).next_multiple_of(HEADER_BYTES) + INDEX_BYTES) as u64
    }
}

impl Ord for KeyRecord {
    fn cmp(&self, other: &Self) -> Ordering {
        self.key().cmp(other.key()).then_with(|| self.0.cmp(&other.0))
    }
}

impl PartialOrd for KeyRecord {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
