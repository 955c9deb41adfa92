//! A key: 1 to 4096 bytes of UTF-8, ordered by its bytes.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};

use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smol_str::SmolStr;

use crate::encoding::escaped::escaped;
use crate::limits::KEY_BYTES_MAX;
use crate::slot;
use crate::tree::compare;

/// A valid key. Keys of up to 23 bytes are stored inline, so that a search through the map follows
/// no pointers. Clones of a longer key share its text.
#[derive(Clone, PartialEq, Eq)]
pub struct Key(SmolStr);

/// Why bytes are not a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The key is empty.
    #[error("missing key")]
    Empty,
    /// The key is longer than [`KEY_BYTES_MAX`].
    #[error("key too large: {0} bytes, at most {KEY_BYTES_MAX} are accepted")]
    TooLarge(usize),
    /// The key is not UTF-8.
    #[error("key is not valid UTF-8")]
    NotUtf8,
}

impl Key {
    /// Checks `bytes` and makes a key of them.
    pub fn new(bytes: impl AsRef<[u8]>) -> Result<Self, KeyError> {
        let bytes = bytes.as_ref();
        if bytes.is_empty() {
            return Err(KeyError::Empty);
        }
        Self::check_length(bytes)?;
        let text = std::str::from_utf8(bytes).map_err(|_| KeyError::NotUtf8)?;
        Ok(Self(SmolStr::new(text)))
    }

    /// Checks the length of a key or prefix. It counts as Redis clients see it: without the
    /// [encoding](crate::redis::names) of databases and bytes, which can take four times as much.
    pub fn check_length(bytes: &[u8]) -> Result<(), KeyError> {
        if bytes.len() <= KEY_BYTES_MAX {
            return Ok(());
        }

        let width = |(at, character): (usize, char)| match escaped(character) {
            Some(1..16) if at == 0 => 0,
            Some(0x80..) => 1,
            _ => character.len_utf8(),
        };
        let length =
            str::from_utf8(bytes).map_or(bytes.len(), |text| text.char_indices().map(width).sum());
        if length > KEY_BYTES_MAX { Err(KeyError::TooLarge(length)) } else { Ok(()) }
    }

    /// The key's bytes.
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    /// The key's text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The part of the key that is hashed: the text between the first `{` and the next `}`, or the
    /// whole key if there is none. So `{user1}:cart` and `{user1}:name` belong to one group.
    pub fn hash_part(&self) -> &[u8] {
        slot::hash_part(self.as_bytes())
    }
}

impl Ord for Key {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        compare(self.as_bytes(), other.as_bytes())
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Hashes the key's bytes, so that maps can be searched by bytes.
impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

impl AsRef<str> for Key {
    #[inline]
    fn as_ref(&self) -> &str {
        self.as_str()
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.as_str())
    }
}

/// A string in JSON, bytes in the binary encoding.
impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return serializer.serialize_str(self.as_str());
        }
        serializer.serialize_bytes(self.as_bytes())
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct KeyVisitor;

        impl Visitor<'_> for KeyVisitor {
            type Value = Key;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "a key: 1 to {KEY_BYTES_MAX} bytes of UTF-8")
            }

            fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<Key, E> {
                Key::new(bytes).map_err(E::custom)
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Key, E> {
                self.visit_bytes(text.as_bytes())
            }
        }

        deserializer.deserialize_bytes(KeyVisitor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_complete_tag_is_hashed() {
        let part = |text: &'static str| Key::new(text).expect("key").hash_part().to_vec();
        assert_eq!(part("{user1}:cart"), b"user1");
        assert_eq!(part("cart:{user1}:{x}"), b"user1");
        assert_eq!(part("{}:cart"), b"{}:cart");
        assert_eq!(part("{user1"), b"{user1");
        assert_eq!(part("user1}"), b"user1}");
        assert_eq!(part("plain"), b"plain");
    }

    /// The lengths include those on both sides of the inline limit.
    #[test]
    fn keys_of_every_length_survive_both_encodings() {
        for len in [1, 22, 23, 24, 25, KEY_BYTES_MAX] {
            let key = Key::new("k".repeat(len)).expect("key");
            let json = serde_json::to_string(&key).expect("text");
            assert_eq!(serde_json::from_str::<Key>(&json).expect("key"), key);
            let bytes = postcard::to_stdvec(&key).expect("encoded");
            assert_eq!(postcard::from_bytes::<Key>(&bytes).expect("key"), key);
        }
    }

    #[test]
    fn invalid_keys_are_refused() {
        assert_eq!(Key::new(""), Err(KeyError::Empty));
        assert_eq!(Key::new(vec![b'a'; 4097]), Err(KeyError::TooLarge(4097)));
        assert_eq!(Key::new(vec![0xff]), Err(KeyError::NotUtf8));
        let forged = postcard::to_stdvec(&bytes::Bytes::from_static(&[0xff])).expect("encoded");
        assert!(postcard::from_bytes::<Key>(&forged).is_err());
    }
}
