//! The vectors of one version, by document and by serial number.
//!
//! After a clone, a change copies one path of pointers, and never a vector. A replaced vector is
//! freed with the last version that has it.

use std::ops::Range;
use std::sync::Arc;
use std::{iter, slice};

use keyspace::tree::Tree;

use super::vector::Vector;
use crate::column::{ARC_BYTES, Column};

const ENTRY_BYTES: usize = ARC_BYTES + size_of::<Entry>();
const SERIAL_RECORD_BYTES: usize = 16;

/// Identifies one vector of one document. It is never reused.
pub(super) type Serial = u64;

#[derive(Clone, Default)]
pub(super) struct Store {
    entries: Column<Arc<Entry>>,
    documents: usize,
    /// The sum of [`entry_bytes`].
    entry_bytes: usize,
    /// The document of each serial number. Both are big-endian.
    by_serial: Tree,
    next_serial: Serial,
}

/// The vectors of a document. They have consecutive serial numbers.
pub(super) struct Entry {
    pub(super) document: u32,
    first_serial: Serial,
    vectors: List,
}

/// A single vector is inline, which saves an allocation, and a cache miss in each scan.
enum List {
    One(Vector),
    Several(Box<[Vector]>),
}

impl Entry {
    pub(super) fn vectors(&self) -> &[Vector] {
        match &self.vectors {
            List::One(vector) => slice::from_ref(vector),
            List::Several(vectors) => vectors,
        }
    }

    pub(super) fn serials(&self) -> Range<Serial> {
        self.first_serial..self.first_serial + self.vectors().len() as u64
    }

    /// The vector with one of those serial numbers.
    pub(super) fn vector(&self, serial: Serial) -> &Vector {
        &self.vectors()[usize::try_from(serial - self.first_serial).expect("an index fits")]
    }
}

impl Store {
    /// About how many vectors this many documents have.
    pub(super) fn estimate_vectors(&self, documents: usize) -> usize {
        documents.saturating_mul(self.len()) / self.documents.max(1)
    }

    /// The number of vectors.
    pub(super) fn len(&self) -> usize {
        self.by_serial.len()
    }

    pub(super) fn next_serial(&self) -> Serial {
        self.next_serial
    }

    /// How many vectors were ever removed or replaced. A later version never has fewer removals.
    pub(super) fn removals(&self) -> u64 {
        self.next_serial - self.len() as u64
    }

    pub(super) fn get(&self, document: u32) -> Option<&Entry> {
        self.entries.get(document).map(Arc::as_ref)
    }

    /// Replaces the vectors of a document. The new ones get the next serial numbers.
    pub(super) fn set(&mut self, document: u32, mut vectors: Vec<Vector>) {
        self.remove(document);
        let vectors = match vectors.len() {
            0 => return,
            1 => List::One(vectors.remove(0)),
            _ => List::Several(vectors.into()),
        };

        let entry = Entry { document, first_serial: self.next_serial, vectors };
        for serial in entry.serials() {
            self.by_serial.insert(&serial.to_be_bytes(), &document.to_be_bytes());
        }
        self.next_serial = entry.serials().end;
        self.documents += 1;
        self.entry_bytes += entry_bytes(entry.vectors().len());
        self.entries.insert(document, Arc::new(entry));
    }

    fn remove(&mut self, document: u32) {
        let Some(entry) = self.entries.remove(document) else { return };
        self.entry_bytes -= entry_bytes(entry.vectors().len());
        self.documents -= 1;
        for serial in entry.serials() {
            self.by_serial.remove(&serial.to_be_bytes());
        }
    }

    /// The number of vectors with a lower serial number.
    pub(super) fn count_below(&self, serial: Serial) -> usize {
        self.by_serial.rank(&serial.to_be_bytes())
    }

    /// The entries with this serial number or a higher one, each once, in that order.
    pub(super) fn since(&self, serial: Serial) -> impl Iterator<Item = &Entry> {
        let records_from = |serial| self.by_serial.range(self.count_below(serial)..self.len());
        let mut records = records_from(serial);
        iter::from_fn(move || {
            let document = records.next()?.value.try_into().expect("a number has four bytes");
            let entry = self.get(u32::from_be_bytes(document)).expect("each record has an entry");
            if entry.vectors().len() > 1 {
                records = records_from(entry.serials().end);
            }
            Some(entry)
        })
    }

    /// All entries, in the order of their documents.
    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values().map(Arc::as_ref)
    }

    /// About the memory besides the elements of the vectors.
    pub(super) fn overhead_bytes(&self) -> usize {
        self.entries.memory() + self.entry_bytes + self.by_serial.memory()
    }
}

/// About the memory of a document's vectors besides their elements, if most documents have some.
pub(super) fn document_overhead_bytes(vectors: usize) -> usize {
    if vectors == 0 {
        return 0;
    }
    size_of::<usize>() + entry_bytes(vectors) + vectors * SERIAL_RECORD_BYTES
}

/// The memory of an entry with this many vectors, without their elements.
fn entry_bytes(vectors: usize) -> usize {
    ENTRY_BYTES + if vectors > 1 { vectors * size_of::<Vector>() } else { 0 }
}
