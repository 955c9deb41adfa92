//! The index of one vector field: an exact scan, and an HNSW graph as a shortcut.
//!
//! Each vector that is stored gets the next *serial number*. A background thread inserts the
//! vectors into the graph in that order. Here, document 7 was written twice:
//!
//! ```text
//! serial number    0    1    2  │  3    4
//! document         5    7    9  │  7    2
//! in the version   yes  no   yes│  yes  yes
//!                  ── graph ────┘  backlog
//! ```
//!
//! - **A version ([`Vectors`]) has the exact vectors,** by document. A clone takes O(1), and later
//!   changes don't affect it. All distances in a result come from these vectors.
//! - **A document can have several vectors.** Each is a node, and the nearest one gives the
//!   document its distance. The document is in the backlog until the graph has all of them.
//! - **The graph only grows,** and all versions share it. A query ignores the *dead* nodes, whose
//!   vectors are not in its version. [`Vectors::step`] replaces a graph that has too many.
//! - **A query scans the backlog,** so it finds a new vector at once. It scans everything if the
//!   graph would be slower, or is too coarse for the data.
//!
//! See `docs/decisions/search.md` for the reasons.

mod builder;
mod field;
mod graph;
mod query;
mod search;
mod store;
#[cfg(test)]
mod tests;
mod vector;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;

use self::builder::Builder;
pub use self::builder::{GraphPolicy, GraphStats, Step};
pub use self::field::VectorField;
pub use self::graph::GraphError;
pub use self::query::{Goal, VectorQuery};
use self::search::Search;
pub use self::search::{Filter, Neighbor};
use self::store::{Entry, Store};
pub use self::vector::{InvalidVector, Vector};

/// One version of the vectors of a field, by dense document numbers.
#[derive(Clone)]
pub struct Vectors {
    field: VectorField,
    store: Store,
    shared: Arc<Shared>,
}

/// What all versions of a field have in common.
struct Shared {
    /// `None` for `FLAT`, and if graphs are disabled.
    builder: Option<Builder>,
    scans: AtomicU64,
    graph_searches: AtomicU64,
}

/// The figures of a field, for `FT.INFO`, metrics and the memory limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct VectorStats {
    /// The vectors of all documents.
    pub vectors: usize,
    /// About the memory of this version, which Rust's allocator counts already.
    pub heap_bytes: usize,
    /// The state of the graph; all zero if the field needs none.
    pub graph: GraphStats,
    /// The queries that a scan has answered, on any version.
    pub scans: u64,
    /// The queries that the graph has answered, on any version.
    pub graph_searches: u64,
}

impl Vectors {
    /// An empty index.
    pub fn new(field: VectorField, policy: GraphPolicy) -> Self {
        let shared = Shared {
            builder: Builder::new(field, policy),
            scans: AtomicU64::new(0),
            graph_searches: AtomicU64::new(0),
        };
        Self { field, store: Store::default(), shared: Arc::new(shared) }
    }

    /// The vectors of a document.
    pub fn get(&self, document: u32) -> &[Vector] {
        self.store.get(document).map_or(&[], Entry::vectors)
    }

    /// Replaces the vectors of a document. If they are unchanged, the graph gets no new node.
    /// An empty list removes the document, and its number can be reused at once.
    ///
    /// # Panics
    /// If a vector was made for a field of another size.
    pub fn set(&mut self, document: u32, vectors: Vec<Vector>) {
        for vector in &vectors {
            assert_eq!(vector.blob().len(), self.field.blob_bytes(), "vector of another field");
        }
        if self.get(document) != vectors {
            self.store.set(document, vectors);
        }
    }

    /// The documents that pass the filter and meet the query's [`Goal`], ordered by distance and
    /// then by number.
    ///
    /// # Errors
    /// The budget has ended.
    ///
    /// # Panics
    /// If the query was made for another field.
    pub fn search(
        &self,
        query: &VectorQuery,
        filter: Filter<'_>,
        budget: &Budget,
    ) -> Result<Vec<Neighbor>> {
        assert_eq!(query.field, self.field, "query of another field");
        if query.goal == Goal::Nearest(0) {
            return Ok(Vec::new());
        }

        let search = Search { store: &self.store, query, filter, budget };
        if let Some(builder) = &self.shared.builder
            && let Some(graph) = builder.serving()
            && let Some(neighbors) = search.with_graph(&graph, builder.vectors_min)?
        {
            self.shared.graph_searches.fetch_add(1, Relaxed);
            return Ok(neighbors);
        }

        let neighbors = search.scan()?;
        self.shared.scans.fetch_add(1, Relaxed);
        Ok(neighbors)
    }

    /// Inserts at most one vector into a graph. A rebuild that needs more than `free_bytes` of
    /// memory drops the old graph first.
    ///
    /// Call it on the newest version that queries can see. All versions that are stepped or
    /// searched must belong to one history: of two clones that were both changed, discard one.
    ///
    /// # Errors
    /// `usearch` has failed. From then on, the field has no graph, and all queries scan.
    pub fn step(&self, free_bytes: usize) -> Result<Step, GraphError> {
        match &self.shared.builder {
            Some(builder) => builder.step(&self.store, free_bytes),
            None => Ok(Step::Idle),
        }
    }

    /// The current figures, in O(log n). Never waits for an insertion.
    pub fn stats(&self) -> VectorStats {
        let graph = self.shared.builder.as_ref().map(|builder| builder.stats(&self.store));
        VectorStats {
            vectors: self.store.len(),
            heap_bytes: self.store.len() * self.field.blob_bytes() + self.store.overhead_bytes(),
            graph: graph.unwrap_or_default(),
            scans: self.shared.scans.load(Relaxed),
            graph_searches: self.shared.graph_searches.load(Relaxed),
        }
    }

    /// About the memory of a document with this many vectors, including their nodes in the graph.
    pub fn document_bytes(&self, vectors: usize) -> usize {
        let node = self.shared.builder.as_ref().map_or(0, Builder::node_bytes);
        vectors * (self.field.blob_bytes() + node) + store::document_overhead_bytes(vectors)
    }
}
