//! Interns the large strings of replies, so that clients which read the same data share one copy.
//!
//! A command copies what it reads from a collection, and so does a node that receives a reply from
//! the leader. The table holds weak references: a string is freed with its last reply.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Deserializer};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Shorter strings are not shared, in bytes.
pub const SHARED_BYTES_MIN: usize = 64 * 1024;
/// A fingerprint covers this many evenly spaced samples, of this many bytes each.
const SAMPLES: usize = 64;
const SAMPLE_BYTES: usize = 64;

/// The newest string with each fingerprint.
static STRINGS: Mutex<BTreeMap<u64, Weak<Interned>>> = Mutex::new(BTreeMap::new());

struct Interned {
    fingerprint: u64,
    string: Bytes,
}

/// The owner of a shared buffer.
struct Handle(Arc<Interned>);

/// The same bytes. If they are large and an equal string is in use, they are in its buffer.
pub fn share(string: Bytes) -> Bytes {
    if string.len() < SHARED_BYTES_MIN {
        return string;
    }

    let fingerprint = fingerprint(&string);
    let known = STRINGS.lock().get(&fingerprint).and_then(Weak::upgrade);
    // The comparison may take milliseconds, so it runs without the lock.
    let is_equal = |known: &Arc<Interned>| {
        std::ptr::eq::<[u8]>(&raw const *known.string, &raw const *string) || known.string == string
    };
    let interned = known.filter(is_equal).unwrap_or_else(|| {
        let interned = Arc::new(Interned { fingerprint, string });
        STRINGS.lock().insert(fingerprint, Arc::downgrade(&interned));
        interned
    });
    Bytes::from_owner(Handle(interned))
}

/// For `#[serde(deserialize_with)]`: a string that is [shared](share).
pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    Bytes::deserialize(deserializer).map(share)
}

/// Takes O(1). A collision only prevents sharing.
fn fingerprint(string: &[u8]) -> u64 {
    let stretches = string.chunks(string.len().div_ceil(SAMPLES));
    let starts = stretches.map(|stretch| &stretch[..stretch.len().min(SAMPLE_BYTES)]);
    let samples = starts.chain(string.rchunks(SAMPLE_BYTES).next());
    samples.fold(string.len() as u64, |hash, sample| xxh3_64_with_seed(sample, hash))
}

impl AsRef<[u8]> for Handle {
    fn as_ref(&self) -> &[u8] {
        &self.0.string
    }
}

impl Drop for Interned {
    fn drop(&mut self) {
        let mut strings = STRINGS.lock();
        if strings.get(&self.fingerprint).is_some_and(|newest| newest.strong_count() == 0) {
            strings.remove(&self.fingerprint);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_equal_strings_share_a_buffer_and_the_table_keeps_none_alive() {
        let original = vec![0xa7; SHARED_BYTES_MIN + 1];
        let mut colliding = original.clone();
        colliding[SAMPLE_BYTES] = 0;
        assert_eq!(fingerprint(&original), fingerprint(&colliding));
        let shared = [&original, &original, &colliding].map(|bytes| share(bytes.clone().into()));
        assert_eq!(shared[0].as_ptr(), shared[1].as_ptr());
        assert!(shared[1] == original && shared[2] == colliding);
        drop(shared);
        assert!(!STRINGS.lock().contains_key(&fingerprint(&original)));
    }
}
