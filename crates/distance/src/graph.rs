//! A `usearch` index over opaque points, with the caller's distance.

use std::iter::zip;
use std::slice;

use usearch::{Index, IndexOptions, MetricKind, ScalarKind};

/// An HNSW graph (Malkov and Yashunin, 2016) whose points are byte strings of one length.
///
/// An error is the text of a C++ exception. A panic in a callback aborts the process.
pub struct PointGraph(Index);

impl PointGraph {
    /// An empty graph without capacity. `links` is the paper's `M`. All distances must be finite,
    /// because `usearch` is compiled with `-ffast-math`.
    pub fn new(
        point_bytes: usize,
        links: usize,
        ef_construction: usize,
        distance: impl Fn(&[u8], &[u8]) -> f32 + Send + Sync + 'static,
    ) -> Result<Self, String> {
        let options = IndexOptions {
            dimensions: point_bytes,
            // It is replaced below.
            metric: MetricKind::L2sq,
            quantization: ScalarKind::U8,
            connectivity: links,
            expansion_add: ef_construction.max(links),
            // A search uses the larger of this and its count, so each can have its own `ef`.
            expansion_search: 1,
            multi: false,
        };
        let mut index = Index::new(&options).map_err(|error| error.to_string())?;

        index.change_metric::<u8>(Box::new(move |left, right| {
            // SAFETY: `usearch` passes its copy of a point, or the argument of a running call. It
            // refuses points of other lengths, and this type never changes or removes one.
            #[expect(unsafe_code, reason = "the callback gets only pointers")]
            let point = |start| unsafe { slice::from_raw_parts(start, point_bytes) };
            distance(point(left), point(right))
        }));
        Ok(Self(index))
    }

    /// The number of nodes that fit.
    pub fn capacity(&self) -> usize {
        self.0.capacity()
    }

    /// Grows the capacity to this many nodes, and to this many concurrent searches.
    pub fn reserve(&mut self, nodes: usize, searches: usize) -> Result<(), String> {
        self.0.reserve_capacity_and_threads(nodes, searches).map_err(|error| error.to_string())
    }

    /// Adds a node with a new key.
    ///
    /// `usearch` would allow searches meanwhile. But they read unaligned links without a lock, so
    /// a concurrent write could tear one.
    pub fn insert(&mut self, key: u64, point: &[u8]) -> Result<(), String> {
        self.0.add(key, point).map_err(|error| error.to_string())
    }

    /// The keys and distances of about the `count` nearest nodes that `accept` allows, nearest
    /// first. Fails if more searches run than were reserved.
    pub fn search(
        &self,
        point: &[u8],
        count: usize,
        accept: impl Fn(u64) -> bool,
    ) -> Result<Vec<(u64, f32)>, String> {
        let found = self.0.filtered_search(point, count, accept);
        let found = found.map_err(|error| error.to_string())?;
        Ok(zip(found.keys, found.distances).collect())
    }

    /// About the resident memory of the points and links, in bytes.
    pub fn node_memory(&self) -> usize {
        // `usearch` maps large arenas. What it calls reserved is untouched.
        let memory = self.0.memory_stats();
        let mapped = memory.graph_allocated + memory.vectors_allocated;
        mapped.saturating_sub(memory.graph_reserved + memory.vectors_reserved)
    }
}
