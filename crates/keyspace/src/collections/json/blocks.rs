//! The blocks of a document: how its text is split, searched and changed.
//!
//! ```text
//! block    depth: u8 │ mode: u8 │ lowest depth: u8 │ commas at that depth: u16 │ text
//! ```
//!
//! A block may end at any byte, also within a string. Its depth and mode are the state of the
//! [`Lexer`] before its text, so a scan can start at any block. The other two fields let a scan
//! skip it. For example, the end of an array at depth 2 can't be in a block whose lowest depth is 2
//! or more, and at exactly 2, the commas count the array's elements.
//!
//! A change replaces balanced text with balanced text. So the headers of all other blocks remain
//! valid. A corrupt block causes wrong results, but no panic.

use std::borrow::Cow;
use std::cell::Cell;
use std::ops::Range;

use bytes::Bytes;

use super::canonical::{TOO_DEEP, too_large};
use super::{BlockSplice, Json, JsonMutation};
use crate::collections::{ELEMENT_OVERHEAD_BYTES, Element, List};
use crate::encoding::json::DEPTH_MAX;
use crate::limits::{DOCUMENT_BYTES_MAX, VALUE_BYTES_MAX};
use crate::redis::budget::Budget;
use crate::redis::error::{CommandError, Result};

pub(super) const HEADER_BYTES: usize = 5;
/// The longest text of a block, in bytes. The block fits into one leaf of a tree.
const BLOCK_BYTES_MAX: usize = 960;
/// The shortest text of any block but the last, in bytes.
const BLOCK_BYTES_MIN: usize = BLOCK_BYTES_MAX / 2;

// The largest document fits into one message, even with the smallest blocks.
const BLOCKS_MAX: usize = DOCUMENT_BYTES_MAX / BLOCK_BYTES_MIN + 1;
const OVERHEAD_BYTES_MAX: usize = BLOCKS_MAX * (HEADER_BYTES + ELEMENT_OVERHEAD_BYTES);
const _: () = assert!(DOCUMENT_BYTES_MAX + OVERHEAD_BYTES_MAX <= VALUE_BYTES_MAX);

/// The text of a document, addressed by byte offsets.
pub struct Blocks<'a> {
    stored: &'a List,
    headers: Cow<'a, [Header]>,
    text_bytes: usize,
    /// The index and the text of the block that was read last.
    recent: Cell<Option<(usize, &'a [u8])>>,
}

/// The decoded header of a block, and where its text is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Header {
    /// The offset of the text in the document, and its length.
    start: u32,
    len: u32,
    lexer: Lexer,
    lowest_depth: u8,
    commas: u16,
}

impl Header {
    /// The headers of all blocks.
    pub(super) fn decode_all(blocks: &List) -> Vec<Self> {
        let mut headers: Vec<_> = blocks.iter().map(Self::decode).collect();
        Self::set_starts(&mut headers);
        headers
    }

    /// Changes the headers of all blocks as a splice changes the blocks.
    pub(super) fn splice(headers: &mut Vec<Self>, splice: &BlockSplice) {
        let end = splice.index.saturating_add(splice.removed).min(headers.len());
        headers
            .splice(splice.index.min(end)..end, splice.blocks.iter().map(|new| Self::decode(new)));
        Self::set_starts(headers);
    }

    fn decode(block: &[u8]) -> Self {
        let (header, text) = block.split_first_chunk().unwrap_or((&[0; HEADER_BYTES], &[]));
        let [depth, mode, lowest_depth, commas @ ..] = *header;
        Self {
            start: 0,
            len: u32::try_from(text.len()).unwrap_or(u32::MAX),
            lexer: Lexer { depth, mode: Mode::decode(mode) },
            lowest_depth,
            commas: u16::from_le_bytes(commas),
        }
    }

    fn set_starts(headers: &mut [Self]) {
        let mut start = 0;
        for header in headers {
            header.start = start;
            start = start.saturating_add(header.len);
        }
    }

    fn start(self) -> usize {
        self.start as usize
    }
}

/// The comma or closing bracket that [`Blocks::find_delimiter`] has found.
#[derive(Clone, Copy, Debug)]
pub struct Delimiter {
    /// Its offset.
    pub offset: usize,
    /// The number of commas that were skipped.
    pub skipped: usize,
}

/// New text for a range of a document. In both, the brackets and quotes must be balanced.
#[derive(Clone, Debug)]
pub struct Replacement {
    /// The offsets of the old text.
    pub range: Range<usize>,
    /// The new text, which is canonical.
    pub text: Bytes,
}

impl<'a> Blocks<'a> {
    /// Opens a document. The time doesn't depend on its size.
    pub fn new(document: &'a Json) -> Self {
        let headers = match &document.headers {
            Some(headers) => Cow::Borrowed(&headers[..]),
            None => Cow::Owned(Header::decode_all(&document.blocks)),
        };
        let text_bytes = headers.last().map_or(0, |last| last.start() + last.len as usize);
        Self { stored: &document.blocks, headers, text_bytes, recent: Cell::new(None) }
    }

    /// The length of the text, in bytes.
    pub fn text_bytes(&self) -> usize {
        self.text_bytes
    }

    /// The byte at an offset.
    pub fn byte(&self, offset: usize) -> Option<u8> {
        let index = self.index_of(offset);
        self.text_of(index).get(offset - self.start_of(index)).copied()
    }

    /// A range of the text, as far as it exists: one slice for each block.
    pub fn slices(&self, range: Range<usize>) -> impl Iterator<Item = &'a [u8]> {
        (self.index_of(range.start)..self.headers.len()).map_while(move |index| {
            let start = range.start.saturating_sub(self.start_of(index));
            let end = range.end.checked_sub(self.start_of(index))?;
            let text = self.text_of(index);
            text.get(start..end.min(text.len()))
        })
    }

    /// A range of the text. It is copied only if it spans blocks.
    pub fn text(&self, range: Range<usize>) -> Cow<'a, [u8]> {
        match self.slices(range.clone()).next() {
            Some(first) if first.len() == range.len() => Cow::Borrowed(first),
            _ => Cow::Owned(self.slices(range).collect::<Vec<_>>().concat()),
        }
    }

    /// Finds the next comma of an array or object after `skip` others, or else its closing bracket.
    /// `from` is the start of one of its children, which is within `depth` brackets.
    pub fn find_delimiter(
        &self,
        from: usize,
        depth: u8,
        skip: usize,
        budget: &Budget,
    ) -> Result<Delimiter> {
        let mut skipped = 0;
        let first = self.index_of(from);
        for (index, block) in self.headers.iter().enumerate().skip(first) {
            let commas = if block.lowest_depth == depth { usize::from(block.commas) } else { 0 };
            if index > first && block.lowest_depth >= depth && skipped + commas <= skip {
                skipped += commas;
                continue;
            }

            let text = self.text_of(index);
            budget.step(text.len() + (index - first) * size_of::<Header>())?;
            let mut lexer =
                if index == first { Lexer { depth, mode: Mode::Plain } } else { block.lexer };
            let start = from.max(block.start());
            let text = text.get(start - block.start()..).unwrap_or_default();
            for (at, &byte) in text.iter().enumerate() {
                let is_comma = lexer.advance(byte) && byte == b',' && lexer.depth == depth;
                if lexer.depth < depth || (is_comma && skipped == skip) {
                    return Ok(Delimiter { offset: start + at, skipped });
                }
                skipped += usize::from(is_comma);
            }
        }
        Ok(Delimiter { offset: self.text_bytes, skipped })
    }

    /// The mutation that makes these replacements, which ascend and don't overlap.
    ///
    /// # Errors
    /// If the result would be nested too deeply, or would grow beyond `bytes_max`.
    pub fn replace(
        &self,
        replacements: &[Replacement],
        bytes_max: usize,
        budget: &Budget,
    ) -> Result<JsonMutation> {
        let added: usize = replacements.iter().map(|new| new.text.len()).sum();
        let removed: usize = replacements.iter().map(|old| old.range.len()).sum();
        let bytes_max = bytes_max.min(DOCUMENT_BYTES_MAX);
        if added > removed && self.text_bytes + added - removed > bytes_max {
            return Err(too_large(bytes_max));
        }

        let mut splices = Vec::new();
        let mut rest = replacements;
        while let Some(first) = rest.first() {
            splices.push(self.splice_from(self.index_of(first.range.start), &mut rest, budget)?);
        }

        // A splice shifts the indexes of the blocks after it.
        splices.reverse();
        Ok(JsonMutation::Splice(splices))
    }

    /// Rewrites the shortest possible run of blocks from `index` on, and consumes its replacements.
    fn splice_from(
        &self,
        index: usize,
        replacements: &mut &[Replacement],
        budget: &Budget,
    ) -> Result<BlockSplice> {
        let mut text = Vec::new();
        let mut copied = self.start_of(index);
        let mut end = index + 1;
        loop {
            while let Some((next, rest)) = replacements.split_first()
                && self.index_of(next.range.start) < end
            {
                budget.step(next.text.len())?;
                text.extend_from_slice(&self.text(copied..next.range.start));
                text.extend_from_slice(&next.text);
                copied = next.range.end;
                end = end.max(self.index_of(copied) + 1);
                *replacements = rest;
            }
            text.extend_from_slice(&self.text(copied..self.start_of(end)));
            copied = self.start_of(end);

            // A block that has become too short merges with the next one.
            if text.len() >= BLOCK_BYTES_MIN || end >= self.headers.len() {
                break;
            }
            end += 1;
        }

        let lexer = self.headers.get(index).map(|block| block.lexer).unwrap_or_default();
        Ok(BlockSplice { index, removed: end - index, blocks: split(&text, lexer, budget)? })
    }

    /// The block that contains an offset, or else the last one.
    fn index_of(&self, offset: usize) -> usize {
        self.headers.partition_point(|block| block.start() <= offset).saturating_sub(1)
    }

    fn start_of(&self, index: usize) -> usize {
        self.headers.get(index).map_or(self.text_bytes, |block| block.start())
    }

    /// The text of a block. Most reads are from the same block as the previous one.
    fn text_of(&self, index: usize) -> &'a [u8] {
        if let Some((recent, text)) = self.recent.get()
            && recent == index
        {
            return text;
        }

        let text =
            self.stored.get(index).and_then(|block| block.get(HEADER_BYTES..)).unwrap_or_default();
        self.recent.set(Some((index, text)));
        text
    }
}

/// Encodes text as blocks of equal size. `lexer` is the state before the text.
pub(super) fn split(mut text: &[u8], mut lexer: Lexer, budget: &Budget) -> Result<Vec<Element>> {
    let count = text.len().div_ceil(BLOCK_BYTES_MAX);
    let mut blocks = Vec::with_capacity(count);
    for remaining in (1..=count).rev() {
        let (own, rest) = text.split_at(text.len() / remaining);
        text = rest;
        budget.step(own.len())?;

        let before = lexer;
        let mut lowest_depth = lexer.depth;
        let mut commas = 0_u16;
        for &byte in own {
            if lexer.advance(byte) && byte == b',' && lexer.depth == lowest_depth {
                commas += 1;
            } else if lexer.depth < lowest_depth {
                lowest_depth = lexer.depth;
                commas = 0;
            } else if lexer.depth() > DEPTH_MAX {
                return Err(CommandError::error(TOO_DEEP));
            }
        }

        let header = [before.depth, before.mode as u8, lowest_depth];
        blocks.push(Element::from(&[&header[..], &commas.to_le_bytes(), own].concat()[..]));
    }
    Ok(blocks)
}

/// Follows the brackets and strings of JSON text, byte by byte.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Lexer {
    depth: u8,
    mode: Mode,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Mode {
    #[default]
    Plain = 0,
    InString = 1,
    AfterBackslash = 2,
}

impl Mode {
    fn decode(number: u8) -> Self {
        match number {
            1 => Self::InString,
            2 => Self::AfterBackslash,
            _ => Self::Plain,
        }
    }
}

impl Lexer {
    /// The number of open brackets.
    pub fn depth(self) -> usize {
        self.depth.into()
    }

    /// Consumes a byte. Returns whether the lexer is outside of strings afterwards.
    #[inline]
    pub fn advance(&mut self, byte: u8) -> bool {
        match (self.mode, byte) {
            (Mode::Plain, b'[' | b'{') => self.depth = self.depth.saturating_add(1),
            (Mode::Plain, b']' | b'}') => self.depth = self.depth.saturating_sub(1),
            (Mode::Plain, b'"') | (Mode::AfterBackslash, _) => self.mode = Mode::InString,
            (Mode::InString, b'"') => self.mode = Mode::Plain,
            (Mode::InString, b'\\') => self.mode = Mode::AfterBackslash,
            (Mode::Plain | Mode::InString, _) => {}
        }
        matches!(self.mode, Mode::Plain)
    }
}
