//! The bytes of one field, member or list element.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The most bytes that an element stores inline.
const INLINE_BYTES_MAX: usize = 22;

/// Immutable bytes. A clone never allocates, because persistent collections clone whole nodes.
#[derive(Clone)]
pub struct Element(ElementStorage);

#[derive(Clone)]
enum ElementStorage {
    Inline(u8, [u8; INLINE_BYTES_MAX]),
    Shared(Arc<[u8]>),
}

impl Element {
    /// About its memory on the heap, in bytes.
    pub(crate) fn memory(&self) -> usize {
        match &self.0 {
            ElementStorage::Inline(..) => 0,
            ElementStorage::Shared(bytes) => bytes.len() + 2 * size_of::<usize>(),
        }
    }
}

impl Deref for Element {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            ElementStorage::Inline(length, bytes) => &bytes[..usize::from(*length)],
            ElementStorage::Shared(bytes) => bytes,
        }
    }
}

impl From<&[u8]> for Element {
    fn from(bytes: &[u8]) -> Self {
        let mut inline = [0; INLINE_BYTES_MAX];
        match (inline.get_mut(..bytes.len()), u8::try_from(bytes.len())) {
            (Some(start), Ok(length)) => {
                start.copy_from_slice(bytes);
                Self(ElementStorage::Inline(length, inline))
            }
            _ => Self(ElementStorage::Shared(bytes.into())),
        }
    }
}

impl From<&Bytes> for Element {
    fn from(bytes: &Bytes) -> Self {
        Self::from(&bytes[..])
    }
}

impl Default for Element {
    fn default() -> Self {
        Self::from(&[][..])
    }
}

impl Borrow<[u8]> for Element {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl PartialEq for Element {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Element {}

impl PartialOrd for Element {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Element {
    fn cmp(&self, other: &Self) -> Ordering {
        // Clones share their bytes, which may be many.
        if std::ptr::eq::<[u8]>(&raw const **self, &raw const **other) {
            Ordering::Equal
        } else {
            (**self).cmp(other)
        }
    }
}

impl Hash for Element {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (**self).hash(state);
    }
}

impl fmt::Debug for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.escape_ascii())
    }
}

impl Serialize for Element {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self)
    }
}

impl<'de> Deserialize<'de> for Element {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BytesVisitor;

        impl Visitor<'_> for BytesVisitor {
            type Value = Element;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes")
            }

            fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Element, E> {
                Ok(bytes.into())
            }
        }

        deserializer.deserialize_bytes(BytesVisitor)
    }
}
