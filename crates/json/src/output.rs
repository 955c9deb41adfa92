//! Builds JSON text within the memory of a budget, and indents it.

use bytes::Bytes;
use keyspace::collections::json::Lexer;
use keyspace::limits::REPLY_BYTES_MAX;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{Abort, Result};

use crate::node::Node;

/// Text that can't grow beyond what is left of a budget.
pub(crate) struct Output<'a> {
    text: Vec<u8>,
    budget: &'a Budget,
}

/// The white space that `JSON.GET` adds.
#[derive(PartialEq, Eq, Default)]
pub(crate) struct Layout<'a> {
    /// At the start of a line, once for each level.
    pub(crate) indent: &'a [u8],
    pub(crate) newline: &'a [u8],
    /// After a colon.
    pub(crate) space: &'a [u8],
}

impl<'a> Output<'a> {
    pub(crate) fn new(budget: &'a Budget) -> Self {
        Self { text: Vec::new(), budget }
    }

    pub(crate) fn push(&mut self, text: &[u8]) -> Result<()> {
        self.grow(text.len())?;
        self.text.extend_from_slice(text);
        Ok(())
    }

    pub(crate) fn push_node(&mut self, node: Node<'_>) -> Result<()> {
        self.grow(node.range().len())?;
        for slice in node.reader.blocks.slices(node.range()) {
            self.text.extend_from_slice(slice);
        }
        Ok(())
    }

    /// Begins an element: adds a comma, unless it is the first one after a bracket.
    pub(crate) fn begin_element(&mut self) -> Result<()> {
        if matches!(self.text.last(), Some(b'[' | b'{')) { Ok(()) } else { self.push(b",") }
    }

    /// The same for a member, with its name.
    pub(crate) fn begin_member(&mut self, quoted_name: &[u8]) -> Result<()> {
        self.begin_element()?;
        self.push(quoted_name)?;
        self.push(b":")
    }

    /// The same text with white space. Empty arrays and objects stay on one line.
    pub(crate) fn format(self, layout: &Layout<'_>) -> Result<Self> {
        if *layout == Layout::default() {
            return Ok(self);
        }

        let mut output = Self::new(self.budget);
        let mut lexer = Lexer::default();
        let mut copied = 0;
        for (at, pair) in self.text.windows(2).enumerate() {
            if !lexer.advance(pair[0]) {
                continue;
            }
            let (gap, levels) = match pair {
                [b'[' | b'{', b']' | b'}'] => continue,
                [b'[' | b'{' | b',', _] => (layout.newline, lexer.depth()),
                [_, b']' | b'}'] => (layout.newline, lexer.depth().saturating_sub(1)),
                [b':', _] => (layout.space, 0),
                _ => continue,
            };

            output.push(&self.text[copied..=at])?;
            copied = at + 1;
            output.push(gap)?;
            for _ in 0..levels {
                output.push(layout.indent)?;
            }
        }
        output.push(&self.text[copied..])?;
        Ok(output)
    }

    /// Reserves the text in the budget, and returns it.
    pub(crate) fn finish(self) -> Result<Bytes> {
        self.budget.reserve(self.text.len())?;
        Ok(self.text.into_boxed_slice().into())
    }

    fn grow(&mut self, bytes: usize) -> Result<()> {
        if self.budget.reserved() + self.text.len() + bytes > REPLY_BYTES_MAX {
            return Err(Abort::ReplyLimit.into());
        }
        self.budget.step(bytes)?;

        // A closing bracket after a large value must not double the capacity.
        self.text.reserve(if bytes > 1 { bytes + 1 } else { bytes });
        Ok(())
    }
}
