//! The inverted index: for each term, its postings in [blocks](super::blocks).
//!
//! Changes are buffered by term, and [flushed](Postings::flush) together. So a batch of documents
//! rewrites each affected block once, and visits the tree in order.

use std::collections::HashMap;
use std::mem;
use std::ops::Range;

use foldhash::fast::RandomState;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;
use keyspace::tree::Tree;

use super::blocks::{Block, Cursor, Cursors, Decoder, END, Encoder, Posting};
use super::varint;
use crate::document::Occurrence;
use crate::document::terms::{self, InlineTerm, Term};

/// A larger block is split, unless it has only one posting.
const BLOCK_BYTES_MAX: usize = if cfg!(test) { 16 } else { 320 };
/// A block that shrinks below this size joins the next one.
const BLOCK_BYTES_MIN: usize = BLOCK_BYTES_MAX / 4;
/// About this many terms can be sorted in a microsecond.
const SORTED_PER_MICROSECOND: usize = 4;

#[derive(Clone, Default)]
pub(crate) struct Postings {
    blocks: Tree,
    /// The number of postings in them.
    len: usize,
    /// The changes of each term since the last flush, the oldest first.
    changes: HashMap<InlineTerm, Vec<Change>, RandomState>,
    /// The packed occurrences of those changes, each list after its length.
    occurrences: Vec<u8>,
}

#[derive(Clone, Copy)]
struct Change {
    number: u32,
    /// An offset in [`Postings::occurrences`]; `None` removes the posting.
    offset: Option<u32>,
}

impl Postings {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// About the memory, in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.blocks.memory()
    }

    /// The number of documents with a term, in O(log n).
    pub(crate) fn count(&self, term: &[u8]) -> usize {
        Block::find(&self.blocks, term, END).map_or(0, |(_, tail)| tail.count as usize)
    }

    /// A cursor at a term's first document from `number` on; `None` if no document has the term.
    pub(crate) fn cursor(&self, term: &[u8], number: u32) -> Option<Cursor<'_>> {
        let (rank, block) = Block::find(&self.blocks, term, number)?;
        let mut cursor = Cursor::new(&self.blocks, rank, &block);
        cursor.seek(number);
        Some(cursor)
    }

    /// A cursor for each term of a range, in order.
    pub(crate) fn cursors(&self, terms: &Range<Term>) -> Cursors<'_> {
        Cursors::new(&self.blocks, terms)
    }

    /// The number of terms with buffered changes.
    pub(super) fn changed_terms(&self) -> usize {
        self.changes.len()
    }

    /// Adds or replaces postings of one document, as of the next flush.
    pub(super) fn insert<'a>(
        &mut self,
        number: u32,
        terms: impl Iterator<Item = (&'a [u8], impl Iterator<Item = Occurrence>)>,
    ) {
        let mut packed = Vec::new();
        for (term, occurrences) in terms {
            packed.clear();
            for occurrence in occurrences {
                varint::put(occurrence.0, &mut packed);
            }

            let offset = u32::try_from(self.occurrences.len()).expect("a batch is bounded");
            varint::put_bytes(&packed, &mut self.occurrences);
            self.buffer(term, Change { number, offset: Some(offset) });
        }
    }

    /// Removes a posting, as of the next flush.
    pub(super) fn remove(&mut self, number: u32, term: &[u8]) {
        self.buffer(term, Change { number, offset: None });
    }

    fn buffer(&mut self, term: &[u8], change: Change) {
        match self.changes.get_mut(term) {
            Some(changes) => changes.push(change),
            None => self.changes.entry(InlineTerm::from_slice(term)).or_default().push(change),
        }
    }

    /// Applies the buffered changes. After an error, the postings are incomplete.
    pub(super) fn flush(&mut self, budget: &Budget) -> Result<()> {
        let occurrences = mem::take(&mut self.occurrences);
        let mut all = mem::take(&mut self.changes);
        let mut terms: Vec<_> = all.iter_mut().map(|entry| (terms::head(entry.0), entry)).collect();
        budget.afford(terms.len() / SORTED_PER_MICROSECOND)?;
        terms.sort_unstable_by_key(|(head, (term, _))| (*head, *term));

        let mut merged = Encoder::default();
        for (_, (term, changes)) in terms {
            budget.step(size_of_val(&changes[..]))?;

            // Of several changes of one posting, the newest counts.
            changes.reverse();
            changes.sort_by_key(|change| change.number);
            changes.dedup_by_key(|change| change.number);
            self.apply(term, changes, &occurrences, &mut merged);
        }
        Ok(())
    }

    /// Rewrites the blocks of one term that its sorted changes affect. `merged` is an empty buffer.
    fn apply(
        &mut self,
        term: &[u8],
        mut changes: &[Change],
        occurrences: &[u8],
        merged: &mut Encoder,
    ) {
        let mut growth = 0;
        let mut next = changes.first().map(|first| first.number);
        while let Some(number) = next {
            let block = match Block::find(&self.blocks, term, number) {
                Some((_, block)) => block,
                None => Block { term, bound: END, postings: &[], count: 0 },
            };
            let bound = block.bound;

            let end = changes.partition_point(|change| change.number <= bound);
            let (own, later) = changes.split_at(end);
            changes = later;
            growth += merge(block.postings, own, occurrences, merged);

            // The postings of a small block stay in the buffer, and so join the next block.
            if bound != END && merged.packed.len() < BLOCK_BYTES_MIN.min(block.postings.len()) {
                self.blocks.remove(&Block::name(term, bound));
                next = Some(bound + 1);
                continue;
            }

            if merged.packed != block.postings || (bound == END && growth != 0) {
                let count = block.count.saturating_add_signed(growth);
                self.store(term, bound, count, merged);
            }
            merged.clear();

            let must_recount = bound != END && growth != 0;
            next = changes.first().map(|first| first.number).or(must_recount.then_some(END));
        }
        self.len = self.len.saturating_add_signed(growth as isize);
    }

    /// Replaces a block. `count` is for a tail.
    fn store(&mut self, term: &[u8], bound: u32, count: u32, postings: &mut Encoder) {
        if postings.packed.len() > BLOCK_BYTES_MAX {
            *postings = self.split(term, &postings.packed);
        }

        let name = Block::name(term, bound);
        if bound == END && count > 0 {
            postings.packed.extend(count.to_ne_bytes());
        }
        if postings.packed.is_empty() {
            self.blocks.remove(&name);
        } else {
            self.blocks.insert(&name, &postings.packed);
        }
    }

    /// Cuts postings into blocks of about equal size. Stores all but the last, which it returns.
    fn split(&mut self, term: &[u8], packed: &[u8]) -> Encoder {
        let bytes = packed.len() / packed.len().div_ceil(BLOCK_BYTES_MAX);
        let mut block = Encoder::default();
        for posting in Decoder::new(packed) {
            // A huge posting gets a block of its own, so that changes of others don't copy it.
            let is_huge = posting.occurrences.len() > BLOCK_BYTES_MAX;
            if block.packed.len() >= bytes || (is_huge && !block.packed.is_empty()) {
                self.blocks.insert(&Block::name(term, block.number), &block.packed);
                block.clear();
            }
            block.push(posting);
        }
        block
    }
}

/// Appends the postings of a block to `merged`, with sorted changes. Returns how many more they
/// are.
fn merge(block: &[u8], changes: &[Change], occurrences: &[u8], merged: &mut Encoder) -> i32 {
    let mut old = Decoder::new(block);
    let mut growth = 0;
    for &Change { number, offset } in changes {
        merged.take_below(number, &mut old);

        let mut rest = old.clone();
        if rest.next().is_some_and(|replaced| replaced.number == number) {
            old = rest;
            growth -= 1;
        }

        if let Some(offset) = offset {
            let list = varint::take_bytes(&mut &occurrences[offset as usize..]);
            merged.push(Posting { number, occurrences: list.expect("the list was buffered") });
            growth += 1;
        }
    }

    merged.take_below(END, &mut old);
    growth
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::option::weighted;
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::document::terms::Dictionary;

    proptest! {
        #[test]
        fn postings_equal_a_map_after_any_batches(
            batches in vec(vec(("a|ab|b", 0..40_u32, weighted(0.6, select(&[0, 1, 2, 20][..]))), 0..80), 1..8),
            stride in 1..900_usize,
        ) {
            let mut postings = Postings::default();
            let mut model = BTreeMap::<Term, BTreeMap<u32, Vec<u32>>>::new();
            for batch in batches {
                for (word, rank, frequency) in batch {
                    let term = Dictionary::Words.text(&word);
                    let number = rank * 50;
                    if let Some(frequency) = frequency {
                        let occurrences = (0..frequency).map(Occurrence);
                        postings.insert(number, [(&term[..], occurrences)].into_iter());
                        model.entry(term).or_default().insert(number, (0..frequency).collect());
                    } else {
                        postings.remove(number, &term);
                        model.entry(term).or_default().remove(&number);
                    }
                }
                postings.flush(&Budget::until(None)).unwrap();
            }
            model.retain(|_, documents| !documents.is_empty());

            let all = || postings.cursors(&Dictionary::Words.starting_with(""));
            prop_assert!(all().map(|cursor| cursor.term).eq(model.keys()));
            prop_assert!(all().rev().map(|cursor| cursor.term).eq(model.keys().rev()));
            prop_assert_eq!(postings.len(), model.values().map(BTreeMap::len).sum::<usize>());

            for mut cursor in all().chain(all().rev()) {
                let documents = &model[cursor.term];
                prop_assert_eq!(postings.count(cursor.term), documents.len());
                for target in (0..2100).step_by(stride) {
                    let expected = documents.range(target..).next();
                    prop_assert_eq!(cursor.seek(target), expected.map_or(END, |(number, _)| *number));
                    if let Some((_, expected)) = expected {
                        prop_assert!(cursor.occurrences().map(|word| word.0).eq(expected.clone()));
                    }
                }
            }
        }
    }
}
