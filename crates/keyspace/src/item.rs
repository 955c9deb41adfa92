//! The item that the map holds for a key.
//!
//! The map stores a small item in its leaves, in this layout, which exists only in memory:
//!
//! ```text
//! type: u8 │ ts: varint │ version: varint │ expires + 1: varint │ a string, or a leaf of elements
//! ```

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::TimestampMs;
use crate::collections::{Collection, Kind, content_bytes};
use crate::encoding::varint;
use crate::encoding::varint::Varint;
use crate::tree::Tree;
use crate::value::{Data, Value, ValueKind};

/// The largest value that is packed, in bytes.
pub(crate) const PACKED_BYTES_MAX: usize = 1024;
/// The types of a packed item, by their numbers. Those of collections follow those of strings.
const STRING_TYPES: [ValueKind; 3] = [ValueKind::Text, ValueKind::Json, ValueKind::Bytes];
const COLLECTION_TYPES: [Kind; 5] =
    [Kind::Hash, Kind::List, Kind::Set, Kind::SortedSet, Kind::Json];

/// The version of a key. Every write of the key increases it, deletes included. It stays below
/// 2^53, so that JSON numbers represent it exactly.
pub type Version = u64;

/// A value with its metadata.
#[derive(Clone, Eq, Debug, Serialize, Deserialize)]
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

/// The value comes last, because comparing it can take long.
impl PartialEq for Item {
    fn eq(&self, other: &Self) -> bool {
        self.header() == other.header() && self.value == other.value
    }
}

/// An item without its value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ItemHeader {
    /// [`Item::ts`]
    pub ts: TimestampMs,
    /// [`Item::version`]
    pub version: Version,
    /// [`Item::expires`]
    pub expires: Expiry,
    /// The size of the value, in bytes.
    pub bytes: usize,
}

impl Item {
    /// Whether the value has expired at the time `now`.
    pub fn is_expired(&self, now: TimestampMs) -> bool {
        self.expires.has_passed(now)
    }

    /// The first time after `now` at which the value or one of its fields expires.
    pub fn next_expiry(&self, now: TimestampMs) -> Option<TimestampMs> {
        let field = self.value.as_hash().and_then(|hash| hash.next_expiry(Some(now)));
        self.expires.at().filter(|at| *at > now).into_iter().chain(field).min()
    }

    /// The item without its value.
    pub fn header(&self) -> ItemHeader {
        let Self { ts, version, expires, .. } = *self;
        ItemHeader { ts, version, expires, bytes: self.value.data.len() }
    }

    /// The packed item, if it is small. It is never empty. Equal content gives equal bytes.
    pub fn pack(&self) -> Option<Vec<u8>> {
        let mut packed = Vec::new();
        self.pack_into(&mut packed).map(|()| packed)
    }

    /// Appends the [packed](Item::pack) item. Returns `None`, and appends nothing, if it is large.
    pub fn pack_into(&self, packed: &mut Vec<u8>) -> Option<()> {
        let bytes = Some(self.value.data.len()).filter(|bytes| *bytes <= PACKED_BYTES_MAX)?;
        let (number, tree) = match self.value.as_collection() {
            None => (STRING_TYPES.iter().position(|kind| *kind == self.value.kind)?, None),
            Some(collection) => {
                let number = COLLECTION_TYPES.iter().position(|kind| *kind == collection.kind())?;
                (STRING_TYPES.len() + number, Some(collection.only_tree()?))
            }
        };

        packed.reserve(bytes + 48);
        for field in [number as u64, self.ts, self.version, self.expires.0.wrapping_add(1)] {
            packed.extend_from_slice(&Varint::new(field));
        }
        match tree {
            Some(tree) => tree.pack(packed),
            None => packed.extend_from_slice(&self.value.as_string()?.contiguous()),
        }
        Some(())
    }

    /// Reverts [`Item::pack`]. The bytes are not checked, so they must not have left the process.
    pub fn unpack(packed: &[u8]) -> Self {
        let (ItemHeader { ts, version, expires, .. }, number, content) = split(packed);
        let value = match number.checked_sub(STRING_TYPES.len()) {
            None => Value {
                kind: STRING_TYPES[number],
                data: Data::from(Bytes::copy_from_slice(content)),
            },
            Some(number) => Value::collection(Collection::of_tree(
                COLLECTION_TYPES[number],
                Tree::unpack(content),
            )),
        };
        Self { value, ts, version, expires }
    }
}

impl ItemHeader {
    /// The header of what [`Item::pack`] has returned.
    pub fn unpack(packed: &[u8]) -> Self {
        split(packed).0
    }
}

/// The header, the number of the type, and the content of a packed item.
#[inline]
fn split(mut packed: &[u8]) -> (ItemHeader, usize, &[u8]) {
    let mut next = || varint::take(&mut packed).unwrap_or_default();
    let number = next();
    let ts = next();
    let version = next();
    let expires = Expiry(next().wrapping_sub(1));
    let number = usize::try_from(number).unwrap_or_default();
    let is_string = number < STRING_TYPES.len();
    let bytes = if is_string { packed.len() } else { content_bytes(Tree::packed_summary(packed)) };
    (ItemHeader { ts, version, expires, bytes }, number, packed)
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

    /// Whether the value has expired at the time `now`.
    pub fn has_passed(self, now: TimestampMs) -> bool {
        self.at().is_some_and(|expires| expires <= now)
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
    use crate::testing::TestDb;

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

    #[test]
    fn small_items_of_all_types_are_packed() {
        let mut db = TestDb::new();
        for command in [
            "set a 1 ex 9",
            "set b text",
            "setbit c 0 1",
            "hset d b 1 a 2",
            "rpush e 1",
            "sadd f 1",
        ] {
            db.run(command);
        }
        db.run("zadd g 2 a 1 b");
        for item in db.items.values() {
            let packed = item.pack().expect("it is small");
            assert_eq!(
                (&Item::unpack(&packed), ItemHeader::unpack(&packed)),
                (item, item.header())
            );
        }
        db.run("setrange a 1024 x");
        assert_eq!(db.items.values().filter_map(Item::pack).count(), 6);
    }
}
