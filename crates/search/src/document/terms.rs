//! Terms: the searchable values of all types of fields, as bytes in one order.
//!
//! ```text
//! TAG     │ field │ text │ 0xff
//! NUMBER  │ field │ 8 bytes            ordered like the numbers; a point is its geohash
//! MISSING │ field │ 0xff
//! WORD    │ text │ 0xff                one term for all TEXT fields
//! STEM    │ text │ 0xff                only for words that differ from their stems
//! ```
//!
//! UTF-8 never contains 0xff, so no term is a prefix of another. Bytes that are appended to terms
//! therefore don't change their order. This layout exists only in memory.

use std::array;
use std::ops::Range;

use smallvec::SmallVec;

const TAG: u8 = 0;
const NUMBER: u8 = 1;
const MISSING: u8 = 2;
const WORD: u8 = 3;
const STEM: u8 = 4;

/// The type and the field.
const HEADER_BYTES: usize = 3;
const TERMINATOR: u8 = 0xff;
const SIGN_BIT: u64 = 1 << 63;

pub(crate) type Term = Vec<u8>;
/// A term that needs no allocation, unless it is long.
pub(crate) type InlineTerm = SmallVec<[u8; 24]>;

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
        let mut term = Term::with_capacity(HEADER_BYTES + text.len() + 1);
        self.append_text(text, &mut term);
        term
    }

    pub(crate) fn append_text(self, text: &str, terms: &mut Vec<u8>) {
        let header = self.header();
        terms.extend_from_slice(&header[..header_bytes(&header)]);
        terms.extend_from_slice(text.as_bytes());
        terms.push(TERMINATOR);
    }

    pub(crate) fn number(self, number: f64) -> [u8; HEADER_BYTES + size_of::<f64>()] {
        // Adding zero removes the sign of -0.
        let bits = (number + 0.0).to_bits();
        let ordered = if bits & SIGN_BIT == 0 { bits | SIGN_BIT } else { !bits };

        let mut term = [0; _];
        term[..HEADER_BYTES].copy_from_slice(&self.header());
        term[HEADER_BYTES..].copy_from_slice(&ordered.to_be_bytes());
        term
    }

    /// The range that contains one text.
    pub(crate) fn exactly(self, text: &str) -> Range<Term> {
        let term = self.text(text);
        let end = after(&term);
        term..end
    }

    /// The range of the terms that begin with a text.
    pub(crate) fn starting_with(self, prefix: &str) -> Range<Term> {
        let header = self.header();
        let start = [&header[..header_bytes(&header)], prefix.as_bytes()].concat();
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

fn header_bytes(term: &[u8]) -> usize {
    if matches!(term[0], WORD | STEM) { 1 } else { HEADER_BYTES }
}

pub(crate) fn is_word(term: &[u8]) -> bool {
    term[0] == WORD
}

/// The first bytes of a term as a number. Most terms differ in them, and compare faster that way.
pub(crate) fn head(term: &[u8]) -> u64 {
    u64::from_be_bytes(array::from_fn(|at| term.get(at).copied().unwrap_or(0)))
}

/// The smallest bytes above all that begin with a term, or with a part of one.
pub(crate) fn after(prefix: &[u8]) -> Term {
    let last =
        prefix.iter().rposition(|byte| *byte < u8::MAX).expect("a term begins with its type");
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end
}

/// The beginning of a term, up to this many bytes of its text.
pub(crate) fn prefix(term: &[u8], text_bytes: usize) -> &[u8] {
    &term[..header_bytes(term) + text_bytes]
}

/// Reverts [`Dictionary::text`].
pub(crate) fn text_of(term: &[u8]) -> &str {
    str::from_utf8(&term[header_bytes(term)..term.len() - 1]).expect("the term was made of a text")
}

/// Reverts [`Dictionary::number`].
pub(crate) fn number_of(term: &[u8]) -> f64 {
    let ordered = u64::from_be_bytes(*term.last_chunk().expect("the term was made of a number"));
    f64::from_bits(if ordered & SIGN_BIT == 0 { !ordered } else { ordered ^ SIGN_BIT })
}
