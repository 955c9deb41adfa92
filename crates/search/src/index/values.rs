//! The values of one field by document number, so that sorting and grouping read no items.

use std::sync::Arc;
use std::{cell, ptr};

use imbl::OrdMap;

use super::{Document, Index};
use crate::column::{ARC_BYTES, Column};
use crate::document::{Cell, SortableText};

/// What a distinct text takes besides its value, in bytes.
const TEXT_OVERHEAD_BYTES: usize = ARC_BYTES + 32;
const CELLS_PER_LEAF: usize = 256;

#[derive(Clone, Default)]
pub(super) struct Values {
    pub cells: Column<Cell, CELLS_PER_LEAF>,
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

/// Reads the cells of one field. It is faster than [`Document::cell`] for a run of nearby numbers.
pub(crate) struct CellReader<'a> {
    field: usize,
    last: cell::Cell<Option<Leaf<'a>>>,
}

/// A leaf of a column.
#[derive(Clone, Copy)]
struct Leaf<'a> {
    index: &'a Index,
    /// The number of leaves before it, with the empty ones.
    position: usize,
    cells: &'a [Option<Cell>; CELLS_PER_LEAF],
}

impl<'a> CellReader<'a> {
    pub(crate) fn new(field: usize) -> Self {
        Self { field, last: cell::Cell::new(None) }
    }

    #[inline]
    pub(crate) fn read(&self, document: Document<'a>) -> Option<&'a Cell> {
        let Document { index, number } = document;
        let position = number as usize / CELLS_PER_LEAF;
        let cells = match self.last.get() {
            Some(leaf) if ptr::eq(leaf.index, index) && leaf.position == position => leaf.cells,
            Some(_) | None => {
                let cells = index.values[self.field].cells.leaf(number)?;
                self.last.set(Some(Leaf { index, position, cells }));
                cells
            }
        };
        cells[number as usize % CELLS_PER_LEAF].as_ref()
    }
}
