//! Ranges of keys.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::key::Key;
use crate::tree::compare;

/// A range of keys, ordered by their bytes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Span {
    /// The lower limit, inclusive. It need not be a valid key.
    pub from: Bytes,
    /// The upper limit, exclusive; `None` for no limit.
    pub to: Option<Bytes>,
}

impl Span {
    /// All keys that start with `prefix`.
    pub fn of_prefix(prefix: &[u8]) -> Self {
        // The upper limit is the prefix with its last byte below 0xff incremented, and the bytes
        // after it removed.
        let rises = prefix.iter().rposition(|byte| *byte < u8::MAX);
        let to = rises.map(|at| {
            let mut to = prefix[..=at].to_vec();
            to[at] += 1;
            Bytes::from(to)
        });
        Self { from: Bytes::copy_from_slice(prefix), to }
    }

    /// Exactly one key.
    pub fn of_key(key: &Key) -> Self {
        let from = Bytes::copy_from_slice(key.as_bytes());
        // No key lies between a key and the same key with a zero byte appended.
        Self { to: Some([key.as_bytes(), &[0]].concat().into()), from }
    }

    /// The keys from `start` up to, but not including, `end`. An empty text means no limit.
    pub fn new(start: &str, end: &str) -> Self {
        let to = (!end.is_empty()).then(|| Bytes::copy_from_slice(end.as_bytes()));
        Self { from: Bytes::copy_from_slice(start.as_bytes()), to }
    }

    /// The intersection of two spans.
    #[must_use]
    pub fn within(self, other: Self) -> Self {
        let to = match (self.to, other.to) {
            (Some(ours), Some(theirs)) => Some(ours.min(theirs)),
            (ours, theirs) => ours.or(theirs),
        };
        Self { from: self.from.max(other.from), to }
    }

    /// The smallest span that contains both.
    #[must_use]
    pub fn around(self, other: Self) -> Self {
        let to = self.to.zip(other.to).map(|(ours, theirs)| ours.max(theirs));
        Self { from: self.from.min(other.from), to }
    }

    /// The part of the span after `key`, in the direction of the scan.
    #[must_use]
    pub fn behind(self, key: &Key, reverse: bool) -> Self {
        let rest = if reverse {
            Self { from: Bytes::new(), to: Some(Bytes::copy_from_slice(key.as_bytes())) }
        } else {
            Self { from: [key.as_bytes(), &[0]].concat().into(), to: None }
        };
        self.within(rest)
    }

    /// If all keys of the span begin with the same hash tag: the text up to the end of the tag. It
    /// belongs to the same group as all keys of the span.
    pub fn tag(&self) -> Option<Key> {
        let open = self.from.iter().position(|byte| *byte == b'{')?;
        let close = open + self.from[open..].iter().position(|byte| *byte == b'}')?;
        let begins = Self::of_prefix(&self.from[..=close]);
        let all_begin_so = self.clone().within(begins) == *self;
        let key = Key::new(&self.from[..=close]).ok();
        key.filter(|key| all_begin_so && key.hash_part().len() == close - open - 1)
    }

    /// Whether the span contains `key`.
    pub fn holds(&self, key: &Key) -> bool {
        let key = key.as_bytes();
        compare(&self.from, key).is_le()
            && self.to.as_ref().is_none_or(|to| compare(key, to).is_lt())
    }

    /// Whether a key can be in both spans.
    pub fn overlaps(&self, other: &Self) -> bool {
        !self.clone().within(other.clone()).is_empty()
    }

    /// Whether the span contains no keys.
    pub fn is_empty(&self) -> bool {
        self.to.as_ref().is_some_and(|to| *to <= self.from)
    }
}
