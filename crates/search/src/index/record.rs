//! The record of a document: its sorted terms, each without what it shares with the previous one.
//!
//! ```text
//! shoe shoes shop   ──▶   estimate │ 0 "shoe" │ 4 "s" │ 3 "p"
//! ```
//!
//! An update finds the old postings by it, so the index needs no old item.

use std::iter::zip;

use super::varint;
use crate::document::terms::Term;

/// Reads the terms of a record in order.
pub(crate) struct Record<'a> {
    /// About the memory of the document in its index, without vectors.
    pub estimated_bytes: usize,
    term: Term,
    rest: &'a [u8],
}

impl<'a> Record<'a> {
    pub(super) fn pack(estimated_bytes: usize, terms: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
        let mut packed = Vec::with_capacity(estimated_bytes / 2);
        varint::put_length(estimated_bytes, &mut packed);

        let mut previous: &[u8] = &[];
        for term in terms {
            let shared = zip(previous, term).take_while(|(one, other)| one == other).count();
            varint::put_length(shared, &mut packed);
            varint::put_bytes(&term[shared..], &mut packed);
            previous = term;
        }
        packed
    }

    /// Opens the result of [`Record::pack`].
    pub(super) fn new(mut packed: &'a [u8]) -> Self {
        let estimate = varint::take(&mut packed).expect("a record begins with its estimate");
        Self { estimated_bytes: estimate as usize, term: Term::new(), rest: packed }
    }

    pub(crate) fn next_term(&mut self) -> Option<&[u8]> {
        let shared = varint::take(&mut self.rest)?;
        self.term.truncate(shared as usize);
        self.term.extend_from_slice(varint::take_bytes(&mut self.rest)?);
        Some(&self.term)
    }
}
