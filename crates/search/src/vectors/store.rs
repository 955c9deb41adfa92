//! The vectors of one version, by document and by serial number.
//!
//! ```text
//! root ──▶ branch ──▶ leaf ──▶ entry        document = (root · 64 + branch) · 64 + leaf
//! ```
//!
//! Documents are in a persistent radix tree. After a clone, a change copies one path of pointers,
//! and never a vector. A replaced vector is freed with the last version that has it.

use std::ops::Range;
use std::sync::Arc;
use std::{iter, slice};

use keyspace::tree::Tree;

use super::vector::Vector;

/// The children of a branch or a leaf. For a million documents, the root has 245.
const FANOUT: usize = 64;

/// The reference counts in front of the content of an [`Arc`].
const ARC_BYTES: usize = 2 * size_of::<usize>();
const ENTRY_BYTES: usize = ARC_BYTES + size_of::<Entry>();
const SERIAL_RECORD_BYTES: usize = 16;

/// Identifies one vector of one document. It is never reused.
pub(super) type Serial = u64;

type Leaf = [Option<Arc<Entry>>; FANOUT];
type Branch = [Option<Arc<Leaf>>; FANOUT];

#[derive(Clone, Default)]
pub(super) struct Store {
    root: Arc<Vec<Arc<Branch>>>,
    leaves: usize,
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
        let [in_root, in_branch, in_leaf] = path(document);
        let leaf = self.root.get(in_root)?[in_branch].as_ref()?;
        leaf[in_leaf].as_deref()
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

        let [in_root, in_branch, in_leaf] = path(document);
        let root = Arc::make_mut(&mut self.root);
        if root.len() <= in_root {
            root.resize(in_root + 1, Arc::new([const { None }; FANOUT]));
        }

        let leaf = Arc::make_mut(&mut root[in_root])[in_branch].get_or_insert_with(|| {
            self.leaves += 1;
            Arc::new([const { None }; FANOUT])
        });
        Arc::make_mut(leaf)[in_leaf] = Some(Arc::new(entry));
    }

    fn remove(&mut self, document: u32) {
        let Some(entry) = self.get(document) else { return };
        let serials = entry.serials();
        self.entry_bytes -= entry_bytes(entry.vectors().len());
        self.documents -= 1;
        for serial in serials {
            self.by_serial.remove(&serial.to_be_bytes());
        }

        let [in_root, in_branch, in_leaf] = path(document);
        let branch = Arc::make_mut(&mut Arc::make_mut(&mut self.root)[in_root]);
        let leaf = Arc::make_mut(branch[in_branch].as_mut().expect("the entry is in a leaf"));
        leaf[in_leaf] = None;

        if leaf.iter().all(Option::is_none) {
            branch[in_branch] = None;
            self.leaves -= 1;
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
        let leaves = self.root.iter().flat_map(|branch| branch.iter().flatten());
        leaves.flat_map(|leaf| leaf.iter().filter_map(Option::as_deref))
    }

    /// About the memory besides the elements of the vectors.
    pub(super) fn overhead_bytes(&self) -> usize {
        let nodes = (self.root.len() + self.leaves) * (ARC_BYTES + size_of::<Leaf>());
        nodes + self.entry_bytes + self.by_serial.memory()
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

/// A document's indexes in the root, in its branch, and in its leaf.
fn path(document: u32) -> [usize; 3] {
    let document = document as usize;
    [document / FANOUT / FANOUT, document / FANOUT % FANOUT, document % FANOUT]
}
