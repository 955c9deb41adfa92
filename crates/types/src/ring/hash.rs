//! SHA-256, and the tokens and ranges of the hash ring.

use std::fmt;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use ring::digest::{Context, Digest, SHA256, digest};
use serde::{Deserialize, Serialize};

/// The bits of a token below its slot.
const SLOT_SHIFT: u32 = 50;

/// Bytes as hex digits.
pub fn hex(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(2 * bytes.len());
    for byte in bytes {
        for digit in [byte >> 4, byte & 0xF] {
            text.push(b"0123456789abcdef"[usize::from(digit)].into());
        }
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
    /// The token of all keys of a Redis slot: the last point with these top 14 bits.
    pub fn of_slot(slot: u16) -> Self {
        Self(u64::from(slot) << SLOT_SHIFT | ((1 << SLOT_SHIFT) - 1))
    }

    /// The Redis slot that contains this point.
    pub fn slot(self) -> u16 {
        (self.0 >> SLOT_SHIFT) as u16
    }

    /// The token of vnode `vnode` of the group called `name`.
    pub fn of_vnode(name: &str, vnode: u32) -> Self {
        Self::sha256(format!("{name}#{vnode}").as_bytes())
    }

    /// The first 8 bytes of a SHA-256, big-endian.
    pub fn sha256(bytes: &[u8]) -> Self {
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
        // SHA-256("a") = ca978112ca1bbdca…
        assert_eq!(Token::sha256(b"a"), Token(0xca97_8112_ca1b_bdca));
        assert_eq!(Token::of_vnode("a", 0), Token::sha256(b"a#0"));
    }
}
