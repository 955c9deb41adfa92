//! The item that the map holds for a key.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::TimestampMs;
use crate::value::Value;

/// The version of a key. Every write of the key increases it, deletes included. It stays below
/// 2^53, so that JSON numbers represent it exactly.
pub type Version = u64;

/// A value with its metadata.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Item {
    /// The value.
    pub value: Value,
    /// The leader's wall clock when it took the write. It is the same on every replica.
    pub ts: TimestampMs,
    /// The key's version after the write.
    pub version: Version,
    /// When the value expires, in the group's time.
    pub expires: Expiry,
}

impl Item {
    /// Whether the value has expired at the time `now`.
    pub fn is_expired(&self, now: TimestampMs) -> bool {
        self.expires.at().is_some_and(|expires| expires <= now)
    }
}

/// The time at which a value expires, if it does: an `Option` in 8 bytes instead of 16. It is
/// serialized as that `Option`.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Option<TimestampMs>", into = "Option<TimestampMs>")]
pub struct Expiry(TimestampMs);

impl Expiry {
    /// The value does not expire.
    pub const NEVER: Self = Self(TimestampMs::MAX);

    /// `ttl_ms` milliseconds after `now`, or the latest possible time.
    pub fn after(now: TimestampMs, ttl_ms: u64) -> Self {
        Self(now.saturating_add(ttl_ms).min(TimestampMs::MAX - 1))
    }

    /// The time, if the value expires.
    pub fn at(self) -> Option<TimestampMs> {
        (self != Self::NEVER).then_some(self.0)
    }
}

/// The greatest timestamp means never.
impl From<Option<TimestampMs>> for Expiry {
    fn from(at: Option<TimestampMs>) -> Self {
        at.map_or(Self::NEVER, Self)
    }
}

impl From<Expiry> for Option<TimestampMs> {
    fn from(expiry: Expiry) -> Self {
        expiry.at()
    }
}

impl fmt::Debug for Expiry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.at().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expiry_is_encoded_as_an_option() {
        for at in [None, Some(0), Some(1_755_248_123_456), Some(TimestampMs::MAX - 1)] {
            let expiry = Expiry::from(at);
            assert_eq!((expiry.at(), format!("{expiry:?}")), (at, format!("{at:?}")));
            let encoded = postcard::to_stdvec(&expiry).expect("encoded");
            assert_eq!(encoded, postcard::to_stdvec(&at).expect("encoded"));
            assert_eq!(postcard::from_bytes::<Expiry>(&encoded), Ok(expiry));
        }
        assert_eq!(Expiry::from(Some(TimestampMs::MAX)), Expiry::NEVER);
        assert_eq!(Expiry::after(7, 5).at(), Some(12));
        assert_eq!(Expiry::after(7, u64::MAX).at(), Some(TimestampMs::MAX - 1));
    }

    /// A leaf of the map has 16 items with their keys and a header of 32 bytes. It fits into an
    /// allocation of 1,536 bytes.
    #[test]
    fn an_item_is_small() {
        assert_eq!((size_of::<Item>(), size_of::<crate::key::Key>()), (64, 24));
    }
}
