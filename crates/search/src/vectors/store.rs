//! The vectors of one version, by document and by serial number.
//!
//! ```text
//! root ──▶ branch ──▶ leaf ──▶ entry        document = (root · 64 + branch) · 64 + leaf
//! ```
//!
//! Documents are in a persistent radix tree. After a clone, a change copies one path of pointers,
//! and never a vector. A replaced vector is freed with the last version that has it.

use std::sync::Arc;

use keyspace::tree::Tree;

use super::vector::Vector;

/// The children of a branch or a leaf. For a million documents, the root has 245.
const FANOUT: usize = 64;

/// The reference counts in front of the content of an [`Arc`].
const ARC_BYTES: usize = 2 * size_of::<usize>();
const ENTRY_BYTES: usize = ARC_BYTES + size_of::<Entry>();
const SERIAL_RECORD_BYTES: usize = 16;
/// About the memory of a vector besides its elements, if most documents have one.
pub(super) const OVERHEAD_BYTES_PER_VECTOR: usize =
    ENTRY_BYTES + size_of::<usize>() + SERIAL_RECORD_BYTES;

/// Identifies one vector of one document. It is never reused.
pub(super) type Serial = u64;

type Leaf = [Option<Arc<Entry>>; FANOUT];
type Branch = [Option<Arc<Leaf>>; FANOUT];

#[derive(Clone, Default)]
pub(super) struct Store {
    root: Arc<Vec<Arc<Branch>>>,
    leaves: usize,
    /// The document of each serial number. Both are big-endian.
    by_serial: Tree,
    next_serial: Serial,
}

pub(super) struct Entry {
    pub(super) document: u32,
    pub(super) serial: Serial,
    pub(super) vector: Vector,
}

impl Store {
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

    /// Adds or replaces a vector, under the next serial number.
    pub(super) fn insert(&mut self, document: u32, vector: Vector) {
        self.remove(document);
        let serial = self.next_serial;
        self.next_serial += 1;
        self.by_serial.insert(&serial.to_be_bytes(), &document.to_be_bytes());

        let [in_root, in_branch, in_leaf] = path(document);
        let root = Arc::make_mut(&mut self.root);
        if root.len() <= in_root {
            root.resize(in_root + 1, Arc::new([const { None }; FANOUT]));
        }

        let leaf = Arc::make_mut(&mut root[in_root])[in_branch].get_or_insert_with(|| {
            self.leaves += 1;
            Arc::new([const { None }; FANOUT])
        });
        Arc::make_mut(leaf)[in_leaf] = Some(Arc::new(Entry { document, serial, vector }));
    }

    pub(super) fn remove(&mut self, document: u32) {
        let Some(&Entry { serial, .. }) = self.get(document) else { return };
        self.by_serial.remove(&serial.to_be_bytes());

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

    /// The entries with this serial number or a higher one, in that order.
    pub(super) fn since(&self, serial: Serial) -> impl Iterator<Item = &Entry> {
        self.by_serial.range(self.count_below(serial)..self.len()).map(|record| {
            let document = record.value.try_into().expect("a document number has four bytes");
            self.get(u32::from_be_bytes(document)).expect("each serial number has an entry")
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
        nodes + self.len() * ENTRY_BYTES + self.by_serial.memory()
    }
}

/// A document's indexes in the root, in its branch, and in its leaf.
fn path(document: u32) -> [usize; 3] {
    let document = document as usize;
    [document / FANOUT / FANOUT, document / FANOUT % FANOUT, document % FANOUT]
}
