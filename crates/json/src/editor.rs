//! Collects the changes of one command, and turns them into one mutation.
//!
//! All changes refer to the text before the command, and may come in any order. One that lies
//! within another is dropped: `JSON.DEL k $..a` on `{"a":{"a":1},"b":2}` removes only the outer
//! member, and the comma after it.

use std::cmp::Reverse;
use std::ops::Range;

use bytes::Bytes;
use keyspace::collections::json::{JsonMutation, Replacement};
use keyspace::redis::error::Result;

use crate::node::{Node, Reader};

/// The pending changes of a document.
pub(crate) struct Editor<'a> {
    pub(crate) reader: &'a Reader<'a>,
    /// One without text removes children. Its range lacks the comma that must go with them.
    replacements: Vec<Replacement>,
}

impl<'a> Editor<'a> {
    pub(crate) fn new(reader: &'a Reader<'a>) -> Self {
        Self { reader, replacements: Vec::new() }
    }

    /// Replaces a value.
    pub(crate) fn replace(&mut self, node: Node<'_>, text: Bytes) -> Result<()> {
        self.push(node.range(), text)
    }

    /// Inserts text at an offset. Each offset takes one insertion.
    pub(crate) fn insert(&mut self, offset: usize, text: Bytes) -> Result<()> {
        self.push(offset..offset, text)
    }

    /// Removes a member or an element.
    pub(crate) fn remove(&mut self, node: Node<'_>) -> Result<()> {
        self.remove_children(node.name_start..node.end)
    }

    /// Removes the range from the start of one child to the end of a sibling.
    pub(crate) fn remove_children(&mut self, range: Range<usize>) -> Result<()> {
        self.push(range, Bytes::new())
    }

    /// Sorts the changes, and drops those that are repeated or nested. Returns how many remain.
    pub(crate) fn normalize(&mut self) -> usize {
        // Emptying `[1]` has the same range as replacing its element, and must come first.
        let all = &mut self.replacements;
        all.sort_unstable_by_key(|next| {
            (next.range.start, Reverse(next.range.end), next.text.len())
        });
        all.dedup_by(|next, kept| next.range.start < kept.range.end || next.range == kept.range);
        all.len()
    }

    /// The mutation, if there are changes.
    ///
    /// # Errors
    /// If the document would be nested too deeply, or would grow beyond `bytes_max`.
    pub(crate) fn finish(mut self, bytes_max: usize) -> Result<Option<JsonMutation>> {
        if self.normalize() == 0 {
            return Ok(None);
        }
        let Reader { blocks, budget } = self.reader;
        let is_comma = |offset| blocks.byte(offset) == Some(b',');

        // Join the removals of neighbours, so that no two of them take the same comma.
        self.replacements.dedup_by(|next, kept| {
            let are_removals = kept.text.is_empty() && next.text.is_empty();
            let joins = are_removals && next.range.start == kept.range.end + 1;
            if joins {
                kept.range.end = next.range.end;
            }
            joins
        });

        // Each removal takes the comma after it, or else the one before it.
        for removal in self.replacements.iter_mut().filter(|next| next.text.is_empty()) {
            if is_comma(removal.range.end) {
                removal.range.end += 1;
            } else if removal.range.start.checked_sub(1).is_some_and(is_comma) {
                removal.range.start -= 1;
            }
        }
        blocks.replace(&self.replacements, bytes_max, budget).map(Some)
    }

    fn push(&mut self, range: Range<usize>, text: Bytes) -> Result<()> {
        if !range.is_empty() || !text.is_empty() {
            self.reader.budget.reserve(size_of::<Range<usize>>())?;
            self.replacements.push(Replacement { range, text });
        }
        Ok(())
    }
}
