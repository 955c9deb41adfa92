//! The format of postings, and cursors that read them.
//!
//! A *posting* says that a document has a term, and where. The postings of a term are sorted by
//! document number, and cut into *blocks* of a few hundred bytes. Each block is a record in a tree:
//!
//! ```text
//! name                 value
//! "fox" 310            12: @3 │ 40: @1 @7 │ … │ 310: @2
//! "fox" END            322: @5 │ 350: @1 │ count
//!
//! posting              distance from the previous number │ length │ occurrence …      as varints
//! ```
//!
//! A name ends with the block's *bound*, the greatest number that it may have. So one lookup finds
//! the block of any document. The last block, the *tail*, also counts all postings of the term, and
//! is the only one that may be empty. This layout exists only in memory.

use std::iter;
use std::ops::Range;

use keyspace::tree::{Record, Records, Tree};

use super::varint;
use crate::document::Occurrence;
use crate::document::terms::{self, InlineTerm, Term};

/// Above all document numbers: the bound of a tail, and the position of a cursor at its end.
pub(crate) const END: u32 = u32::MAX;
/// Skipping this many blocks one by one takes about as long as a lookup.
const SKIPPED_BLOCKS_MAX: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Posting<'a> {
    pub number: u32,
    /// Only words and stems have any.
    pub occurrences: &'a [u8],
}

/// An iterator over packed postings.
#[derive(Clone)]
pub(super) struct Decoder<'a> {
    pub rest: &'a [u8],
    /// The number of the previous posting.
    pub number: u32,
}

impl<'a> Decoder<'a> {
    pub(super) fn new(packed: &'a [u8]) -> Self {
        Self { rest: packed, number: 0 }
    }
}

impl<'a> Iterator for Decoder<'a> {
    type Item = Posting<'a>;

    #[inline]
    fn next(&mut self) -> Option<Posting<'a>> {
        self.number += varint::take(&mut self.rest)?;
        Some(Posting { number: self.number, occurrences: varint::take_bytes(&mut self.rest)? })
    }
}

/// Packs postings with ascending numbers.
#[derive(Default)]
pub(super) struct Encoder {
    pub packed: Vec<u8>,
    /// The number of the last posting.
    pub number: u32,
}

impl Encoder {
    pub(super) fn push(&mut self, posting: Posting<'_>) {
        varint::put(posting.number - self.number, &mut self.packed);
        varint::put_bytes(posting.occurrences, &mut self.packed);
        self.number = posting.number;
    }

    /// Moves the postings below `end` here. Only the first needs a new distance.
    pub(super) fn take_below(&mut self, end: u32, from: &mut Decoder<'_>) {
        let mut ahead = from.clone();
        let Some(first) = ahead.next().filter(|first| first.number < end) else { return };
        self.push(first);

        let others = ahead.rest;
        *from = ahead.clone();
        while ahead.next().is_some_and(|next| next.number < end) {
            *from = ahead.clone();
        }
        self.packed.extend_from_slice(&others[..others.len() - from.rest.len()]);
        self.number = from.number;
    }

    pub(super) fn clear(&mut self) {
        self.packed.clear();
        self.number = 0;
    }
}

/// A record of the tree, parsed.
pub(super) struct Block<'a> {
    pub term: &'a [u8],
    pub bound: u32,
    pub postings: &'a [u8],
    /// In a tail, the number of postings in all blocks of the term.
    pub count: u32,
}

impl<'a> Block<'a> {
    #[inline]
    pub(super) fn new(record: Record<'a>) -> Self {
        let (term, bound) = record.name.split_last_chunk().expect("a name ends with a bound");
        let bound = u32::from_be_bytes(*bound);
        if bound != END {
            return Self { term, bound, postings: record.value, count: 0 };
        }

        let (postings, count) = record.value.split_last_chunk().expect("a tail has a count");
        Self { term, bound, postings, count: u32::from_ne_bytes(*count) }
    }

    pub(super) fn name(term: &[u8], bound: u32) -> InlineTerm {
        let mut name = InlineTerm::from_slice(term);
        name.extend(bound.to_be_bytes());
        name
    }

    /// The block for a document, with its rank; `None` if no document has the term.
    pub(super) fn find(tree: &'a Tree, term: &[u8], number: u32) -> Option<(usize, Self)> {
        let rank = tree.rank(&Self::name(term, number));
        let block = Self::new(tree.at(rank)?);
        (block.term == term).then_some((rank, block))
    }
}

/// A position in the postings of one term. It only moves forward.
pub(crate) struct Cursor<'a> {
    tree: &'a Tree,
    pub term: &'a [u8],
    /// The rank and the bound of the current block.
    rank: usize,
    bound: u32,
    following: Decoder<'a>,
    occurrences: &'a [u8],
}

impl<'a> Cursor<'a> {
    /// A cursor at the first posting of a block.
    #[inline]
    pub(super) fn new(tree: &'a Tree, rank: usize, block: &Block<'a>) -> Self {
        let Block { term, bound, postings, .. } = *block;
        let following = Decoder::new(postings);
        let mut cursor = Self { tree, term, rank, bound, following, occurrences: &[] };
        cursor.advance();
        cursor
    }

    /// The current document, or [`END`].
    pub(crate) fn number(&self) -> u32 {
        self.following.number
    }

    /// Where the current document has the word.
    pub(crate) fn occurrences(&self) -> impl Iterator<Item = Occurrence> + use<'a> {
        let mut packed = self.occurrences;
        iter::from_fn(move || varint::take(&mut packed).map(Occurrence))
    }

    /// The size of those occurrences.
    pub(crate) fn posting_bytes(&self) -> usize {
        self.occurrences.len()
    }

    /// Moves to the next posting.
    #[inline]
    pub(crate) fn advance(&mut self) {
        match self.following.next() {
            Some(posting) => self.occurrences = posting.occurrences,
            None if self.bound == END => self.following.number = END,
            None => self.enter_block_of(self.bound + 1),
        }
    }

    /// Moves past the documents below `target`, and returns the current one.
    #[inline]
    pub(crate) fn seek(&mut self, target: u32) -> u32 {
        if target > self.bound {
            self.enter_block_of(target);
        }
        while self.number() < target {
            self.advance();
        }
        self.number()
    }

    /// Enters a later block. Most often, it is the next one.
    #[inline(never)]
    fn enter_block_of(&mut self, number: u32) {
        let next = self.tree.at(self.rank + 1).map(Block::new);
        let (rank, block) = match next {
            Some(next) if number <= next.bound => (self.rank + 1, next),
            _ => Block::find(self.tree, self.term, number).expect("a term has a tail"),
        };
        *self = Self::new(self.tree, rank, &block);
    }
}

/// An iterator over the terms of a range. It yields a cursor at the first posting of each.
pub(crate) struct Cursors<'a> {
    tree: &'a Tree,
    blocks: Records<'a>,
    /// The rank after the last of `blocks`.
    end: usize,
}

impl<'a> Cursors<'a> {
    pub(super) fn new(tree: &'a Tree, terms: &Range<Term>) -> Self {
        let end = tree.rank(&terms.end);
        Self { tree, blocks: tree.range(tree.rank(&terms.start)..end), end }
    }

    /// The number of blocks of the remaining terms.
    pub(crate) fn blocks_left(&self) -> usize {
        self.blocks.len()
    }

    /// Skips the next terms as long as they begin with a prefix.
    pub(crate) fn skip_prefix(&mut self, prefix: &[u8]) {
        for _ in 0..SKIPPED_BLOCKS_MAX {
            let mut rest = self.blocks.clone();
            if !rest.next().is_some_and(|block| block.name.starts_with(prefix)) {
                return;
            }
            self.blocks = rest;
        }

        let start = self.tree.rank(&terms::after(prefix)).min(self.end);
        self.blocks = self.tree.range(start..self.end);
    }
}

impl<'a> Iterator for Cursors<'a> {
    type Item = Cursor<'a>;

    #[inline]
    fn next(&mut self) -> Option<Cursor<'a>> {
        let rank = self.end - self.blocks.len();
        let first = Block::new(self.blocks.next()?);
        if first.bound != END {
            self.skip_prefix(first.term);
        }
        Some(Cursor::new(self.tree, rank, &first))
    }
}

impl DoubleEndedIterator for Cursors<'_> {
    fn next_back(&mut self) -> Option<Self::Item> {
        let start = self.end - self.blocks.len();
        let tail = Block::new(self.blocks.next_back()?);
        let (rank, first) = Block::find(self.tree, tail.term, 0)?;

        self.end = rank;
        self.blocks = self.tree.range(start..rank);
        Some(Cursor::new(self.tree, rank, &first))
    }
}
