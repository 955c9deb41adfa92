//! The values of one field by document number, so that sorting and grouping read no items.

use std::sync::Arc;

use imbl::OrdMap;

use crate::column::{ARC_BYTES, Column};
use crate::document::{Cell, SortableText};

/// What a distinct text takes besides its value, in bytes.
const TEXT_OVERHEAD_BYTES: usize = ARC_BYTES + 32;

#[derive(Clone, Default)]
pub(super) struct Values {
    pub cells: Column<Cell, 256>,
    /// The number of cells with each text. They share one copy, which so stays in the CPU's cache.
    texts: OrdMap<Arc<SortableText>, usize>,
    text_bytes: usize,
}

impl Values {
    pub(super) fn set(&mut self, number: u32, cell: Option<Cell>) {
        if self.cells.get(number) == cell.as_ref() {
            return;
        }

        let old = match cell {
            Some(Cell::Text(text)) => {
                let shared = self.share(text);
                self.cells.insert(number, Cell::Text(shared))
            }
            Some(cell) => self.cells.insert(number, cell),
            None => self.cells.remove(number),
        };
        if let Some(Cell::Text(text)) = old {
            self.release(&text);
        }
    }

    /// About the memory, in bytes.
    pub(super) fn memory(&self) -> usize {
        self.cells.memory() + self.text_bytes
    }

    fn share(&mut self, text: Arc<SortableText>) -> Arc<SortableText> {
        if let Some((shared, count)) = self.texts.get_key_value_mut(&text) {
            *count += 1;
            return Arc::clone(shared);
        }

        self.text_bytes += text.held_bytes() + TEXT_OVERHEAD_BYTES;
        self.texts.insert(Arc::clone(&text), 1);
        text
    }

    fn release(&mut self, text: &Arc<SortableText>) {
        let count = self.texts.get_mut(text).expect("the text of a cell is counted");
        *count -= 1;
        if *count == 0 {
            self.texts.remove(text);
            self.text_bytes -= text.held_bytes() + TEXT_OVERHEAD_BYTES;
        }
    }
}
