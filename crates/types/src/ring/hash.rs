//! SHA-256, and the tokens and ranges of the hash ring.
//!
//! The token of a key is the first 8 bytes, big-endian, of the SHA-256 of its hashed part. Vnode
//! `i` of group `g` has the token of the text `g#i`. Tokens depend only on names, so every
//! coordinator computes the same ring.

use std::fmt::{self, Write as _};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use keyspace::redis::names;
use ring::digest::{Context, Digest, SHA256, digest};
use serde::{Deserialize, Serialize};

use crate::key::Key;

/// Bytes as hex digits.
///
/// # Panics
/// Never: a string accepts any text.
pub fn hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        write!(text, "{byte:02x}").expect("a String accepts any text");
    }
    text
}

/// The SHA-256 of some bytes.
pub fn sha256(bytes: &[u8]) -> Digest {
    digest(&SHA256, bytes)
}

/// The incremental SHA-256 of a stream of bytes.
#[derive(Clone)]
pub struct Checksum(Context);

impl Default for Checksum {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl fmt::Debug for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Checksum").field(&self.hex()).finish()
    }
}

impl Checksum {
    /// Adds the next chunk.
    pub fn update(&mut self, part: &[u8]) {
        self.0.update(part);
    }

    /// The checksum of all bytes so far, in hex digits.
    pub fn hex(&self) -> String {
        hex(self.0.clone().finish().as_ref())
    }
}

/// A point of the ring.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Token(pub u64);

impl Token {
    /// The token of a key.
    pub fn of_key(key: &Key) -> Self {
        names::staging_token(key).map_or_else(|| Self::of(key.hash_part()), Self)
    }

    /// The token of vnode `vnode` of the group called `name`.
    pub fn of_vnode(name: &str, vnode: u32) -> Self {
        Self::of(format!("{name}#{vnode}").as_bytes())
    }

    fn of(bytes: &[u8]) -> Self {
        let mut first = [0; 8];
        first.copy_from_slice(&sha256(bytes).as_ref()[..8]);
        Self(u64::from_be_bytes(first))
    }
}

/// A part of the ring: the tokens greater than `after`, up to and including `upto`. It may wrap
/// around the end. If both are equal, the range is the whole ring.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct HashRange {
    /// The last token before the range.
    pub after: Token,
    /// The last token of the range.
    pub upto: Token,
}

impl HashRange {
    /// Whether `token` lies in the range.
    pub fn contains(self, token: Token) -> bool {
        if self.after < self.upto {
            self.after < token && token <= self.upto
        } else {
            token > self.after || token <= self.upto
        }
    }

    /// The number of tokens in the range. The whole ring has 2^64.
    pub fn width(self) -> u128 {
        let width = self.upto.0.wrapping_sub(self.after.0);
        if width == 0 { 1 << 64 } else { u128::from(width) }
    }
}

/// The SHA-256 of `bytes` in base64, as in a `Content-Security-Policy`.
pub fn sha256_base64(bytes: &[u8]) -> String {
    BASE64_STANDARD.encode(sha256(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_wraps_around_the_end() {
        let range = |after, upto| HashRange { after: Token(after), upto: Token(upto) };
        assert!(range(10, 20).contains(Token(20)) && !range(10, 20).contains(Token(10)));
        assert!(range(20, 10).contains(Token(u64::MAX)) && range(20, 10).contains(Token(0)));
        assert!(!range(20, 10).contains(Token(15)));
        assert!(range(7, 7).contains(Token(7)) && range(7, 7).contains(Token(8)));
        assert_eq!(range(20, 10).width() + range(10, 20).width(), 1 << 64);
    }

    #[test]
    fn the_hash_never_changes() {
        let key = Key::new("a").expect("key");
        // SHA-256("a") = ca978112ca1bbdca…
        assert_eq!(Token::of_key(&key), Token(0xca97_8112_ca1b_bdca));
        assert_eq!(Token::of_vnode("a", 0), Token::of_key(&Key::new("a#0").expect("key")));
    }
}
