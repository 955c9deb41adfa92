//! Terms: the searchable values of all types of fields, as bytes in one order.
//!
//! ```text
//! WORD    │ 0     │ text │ 0xff        one term for all TEXT fields
//! STEM    │ 0     │ text │ 0xff        only for words that differ from their stems
//! TAG     │ field │ text │ 0xff
//! NUMBER  │ field │ 8 bytes            ordered like the numbers; a point is its geohash
//! MISSING │ field │ 0xff
//! ```
//!
//! UTF-8 never contains 0xff, so no term is a prefix of another. Bytes that are appended to terms
//! therefore don't change their order. This layout exists only in memory.

use std::ops::Range;

const WORD: u8 = 0;
const STEM: u8 = 1;
const TAG: u8 = 2;
const NUMBER: u8 = 3;
const MISSING: u8 = 4;

const HEADER_BYTES: usize = 3;
const TERMINATOR: u8 = 0xff;
const SIGN_BIT: u64 = 1 << 63;

pub(crate) type Term = Vec<u8>;

/// The terms of one type and field.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Dictionary {
    Words,
    Stems,
    Tags(u16),
    Numbers(u16),
    Missing(u16),
}

impl Dictionary {
    pub(crate) fn text(self, text: &str) -> Term {
        [&self.header(), text.as_bytes(), &[TERMINATOR]].concat()
    }

    pub(crate) fn number(self, number: f64) -> Term {
        // Adding zero removes the sign of -0.
        let bits = (number + 0.0).to_bits();
        let ordered = if bits & SIGN_BIT == 0 { bits | SIGN_BIT } else { !bits };
        [&self.header()[..], &ordered.to_be_bytes()].concat()
    }

    /// The range that contains one text.
    pub(crate) fn exactly(self, text: &str) -> Range<Term> {
        let term = self.text(text);
        let end = after(&term);
        term..end
    }

    /// The range of the terms that begin with a text.
    pub(crate) fn starting_with(self, prefix: &str) -> Range<Term> {
        let start = [&self.header(), prefix.as_bytes()].concat();
        let end = after(&start);
        start..end
    }

    fn header(self) -> [u8; HEADER_BYTES] {
        let (kind, field) = match self {
            Self::Words => (WORD, 0),
            Self::Stems => (STEM, 0),
            Self::Tags(field) => (TAG, field),
            Self::Numbers(field) => (NUMBER, field),
            Self::Missing(field) => (MISSING, field),
        };
        let [high, low] = field.to_be_bytes();
        [kind, high, low]
    }
}

/// The smallest bytes above all that begin with a term, or with a part of one.
pub(crate) fn after(prefix: &[u8]) -> Term {
    let last =
        prefix.iter().rposition(|byte| *byte < u8::MAX).expect("a term begins with its type");
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end
}

/// Splits bytes into a term, and what was appended to it.
pub(crate) fn split(bytes: &[u8]) -> (&[u8], &[u8]) {
    let length = match bytes[0] {
        NUMBER => size_of::<f64>(),
        _ => 1 + memchr::memchr(TERMINATOR, &bytes[HEADER_BYTES..]).expect("a text is terminated"),
    };
    bytes.split_at(HEADER_BYTES + length)
}

/// Reverts [`Dictionary::text`].
pub(crate) fn text_of(term: &[u8]) -> &str {
    str::from_utf8(&term[HEADER_BYTES..term.len() - 1]).expect("the term was made of a text")
}

/// Reverts [`Dictionary::number`].
pub(crate) fn number_of(term: &[u8]) -> f64 {
    let ordered = u64::from_be_bytes(*term.last_chunk().expect("the term was made of a number"));
    f64::from_bits(if ordered & SIGN_BIT == 0 { !ordered } else { ordered ^ SIGN_BIT })
}
