//! An HNSW graph that only grows. This is the only file that calls `usearch`.
//!
//! That library is C++, and a crash in it would repeat on every replica. So these rules hold:
//!
//! - **It gets only vectors whose distances are finite.** It is compiled with `-ffast-math`.
//! - **An insertion excludes searches.** A search reads the links of the base layer without a lock.
//!   They are not aligned, so a concurrent write could tear one.
//! - **Each search holds a permit.** `usearch` fails if it has no free thread context.
//! - **The predicate never panics.** Unwinding into C++ would abort the process.
//!
//! Exceptions arrive as errors.

use std::cell::{Cell, OnceCell};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use usearch::{Index, IndexOptions, MetricKind, ScalarKind};

use super::element::{from_bfloat16, to_bfloat16};
use super::field::{Hnsw, Metric, VectorField};
use super::store::{Entry, Serial, Store};
use super::vector::Vector;

/// The most searches that run in one graph at a time.
const THREAD_CONTEXTS: usize = 16;
/// A search scans rather than wait longer for an insertion, which a large `M` and `DIM` make slow.
const INSERTION_WAIT_MAX: Duration = Duration::from_millis(200);
/// Vectors with fewer dimensions are not quantized: their links are larger than they are.
const QUANTIZED_DIMENSIONS_MIN: usize = 33;
/// Elements are clamped to this magnitude, so that no sum of squares overflows an `f32`.
const MAGNITUDE_MAX: f64 = 1e15;

/// A node has a key, a level and a number of links, and is padded to whole cache lines.
const NODE_HEADER_BYTES: usize = 14;
const CACHE_LINE_BYTES: usize = 64;
/// `usearch` does not report its tables: two pointers and a hash table, for each reserved node.
const TABLE_BYTES_PER_NODE: usize = 48;

/// A cautious estimate of the speed of distances, for the request's budget.
const DIMENSIONS_PER_MICROSECOND: usize = 4000;

/// An exception of `usearch`, which means that an allocation has failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("cannot build the graph of a vector field, so its queries will scan: {0}")]
pub struct GraphError(String);

pub(super) struct Graph {
    layout: Layout,
    content: RwLock<Content>,
    /// Has its own lock, so that reading it never waits for an insertion.
    progress: Mutex<Progress>,
    permits: [Mutex<()>; THREAD_CONTEXTS],
    next_permit: AtomicUsize,
}

struct Content {
    index: Index,
    /// By their key in `index`.
    nodes: Vec<Node>,
}

/// The vector that a node was made from.
#[derive(Clone, Copy)]
pub(super) struct Node {
    pub(super) document: u32,
    pub(super) serial: Serial,
}

/// How far a graph is built.
#[derive(Clone, Copy, Default)]
pub(super) struct Progress {
    /// The backlog begins at this serial number.
    pub(super) next_serial: Serial,
    /// The graph has skipped vectors that were removed before their insertion. A version with
    /// fewer [removals](Store::removals) than this may still have one, and can't use the graph.
    pub(super) removals_min: u64,
    /// Live and dead nodes.
    pub(super) nodes: usize,
    /// About the resident memory of `usearch`.
    pub(super) native_bytes: usize,
}

/// A node that a search has found.
pub(super) struct Candidate {
    pub(super) node: Node,
    /// The distance between the quantized vectors.
    pub(super) estimate: f64,
}

impl Graph {
    pub(super) fn new(layout: Layout) -> Result<Self, GraphError> {
        let options = IndexOptions {
            dimensions: layout.field.dimensions.get(),
            metric: match layout.field.metric {
                Metric::L2 => MetricKind::L2sq,
                Metric::InnerProduct => MetricKind::IP,
                Metric::Cosine => MetricKind::Cos,
            },
            quantization: match layout.precision() {
                Precision::Int8 => ScalarKind::I8,
                Precision::Bfloat16 => ScalarKind::BF16,
                Precision::Float32 => ScalarKind::F32,
            },
            connectivity: layout.hnsw.links.get(),
            expansion_add: layout.hnsw.ef_construction.get().max(layout.hnsw.links.get()),
            // A search uses the larger of this and its count, so each can have its own `ef`.
            expansion_search: 1,
            multi: false,
        };
        let index = Index::new(&options).map_err(|error| GraphError(error.to_string()))?;

        Ok(Self {
            layout,
            content: RwLock::new(Content { index, nodes: Vec::new() }),
            progress: Mutex::default(),
            permits: Default::default(),
            next_permit: AtomicUsize::new(0),
        })
    }

    pub(super) fn progress(&self) -> Progress {
        *self.progress.lock()
    }

    /// Inserts the next vector of the first entry of the store's backlog.
    pub(super) fn insert(&self, entry: &Entry, store: &Store) -> Result<(), GraphError> {
        let mut progress = self.progress();
        let serial = progress.next_serial.max(entry.serials().start);
        let point = self.layout.quantize(entry.vector(serial));

        let mut content = self.content.write();
        let Content { index, nodes } = &mut *content;

        if nodes.len() >= index.capacity() {
            let capacity = store.len().max(nodes.len() + nodes.len() / 4 + 1);
            let reserved = index.reserve_capacity_and_threads(capacity, THREAD_CONTEXTS);
            reserved.map_err(|error| GraphError(error.to_string()))?;
            nodes.reserve_exact(capacity - nodes.len());
        }

        let key = nodes.len() as u64;
        let added = match &point {
            Point::Integers(elements) => index.add(key, elements),
            Point::Floats(elements) => index.add(key, elements),
        };
        added.map_err(|error| GraphError(error.to_string()))?;
        nodes.push(Node { document: entry.document, serial });

        if serial > progress.next_serial {
            progress.removals_min = progress.removals_min.max(store.removals());
        }
        progress.next_serial = serial + 1;
        progress.nodes = nodes.len();
        progress.native_bytes = native_bytes(index);
        *self.progress.lock() = progress;

        // Waiting searches run before the next insertion.
        RwLockWriteGuard::unlock_fair(content);
        Ok(())
    }

    /// Finds about the `count` nearest nodes that `accept` allows, nearest first. Returns `None` if
    /// it finds fewer, would have to test more than `tests_max` nodes, the graph stays locked, or
    /// `usearch` fails.
    pub(super) fn search(
        &self,
        vector: &Vector,
        count: usize,
        accept: &dyn Fn(Node) -> bool,
        tests_max: usize,
        budget: &Budget,
    ) -> Result<Option<Vec<Candidate>>> {
        let point = self.layout.quantize(vector);
        let Some((_permit, content)) = self.lock_for_search(budget) else { return Ok(None) };
        let node = |key: u64| content.nodes.get(usize::try_from(key).ok()?).copied();

        // A traversal can't be interrupted. But once the predicate accepts every node, it ends
        // after following the links of about `count` nodes.
        let distances = content.nodes.len().min(count * self.layout.base_links());
        budget
            .afford(distances * self.layout.field.dimensions.get() / DIMENSIONS_PER_MICROSECOND)?;

        let tests = Cell::new(0);
        let timeout = OnceCell::new();
        let predicate = |key| {
            tests.set(tests.get() + 1);
            if let Err(error) = budget.step(vector.blob().len()) {
                timeout.get_or_init(|| error);
            }
            let is_abandoned = timeout.get().is_some() || tests.get() > tests_max;
            is_abandoned || node(key).is_some_and(accept)
        };
        let found = match &point {
            Point::Integers(elements) => content.index.filtered_search(elements, count, predicate),
            Point::Floats(elements) => content.index.filtered_search(elements, count, predicate),
        };

        if let Some(error) = timeout.into_inner() {
            return Err(error);
        }
        let Ok(found) = found else { return Ok(None) };
        if tests.get() > tests_max || found.keys.len() < count {
            return Ok(None);
        }

        let candidates =
            found.keys.into_iter().zip(found.distances).map(|(key, estimate)| {
                Some(Candidate { node: node(key)?, estimate: estimate.into() })
            });
        Ok(candidates.collect())
    }

    /// Waits for a permit and for the end of an insertion; `None` if that takes too long.
    fn lock_for_search(
        &self,
        budget: &Budget,
    ) -> Option<(MutexGuard<'_, ()>, RwLockReadGuard<'_, Content>)> {
        let free = self.permits.iter().find_map(Mutex::try_lock);
        let busy = || &self.permits[self.next_permit.fetch_add(1, Relaxed) % THREAD_CONTEXTS];

        let Some(deadline) = budget.deadline() else {
            return Some((free.unwrap_or_else(|| busy().lock()), self.content.read()));
        };
        let permit = free.or_else(|| busy().try_lock_until(deadline))?;
        let deadline = deadline.min(Instant::now() + INSERTION_WAIT_MAX);
        Some((permit, self.content.try_read_until(deadline)?))
    }
}

/// `usearch` maps large arenas. What it calls reserved is untouched, and so is not resident.
fn native_bytes(index: &Index) -> usize {
    let memory = index.memory_stats();
    let mapped = memory.graph_allocated + memory.vectors_allocated;
    let untouched = memory.graph_reserved + memory.vectors_reserved;
    mapped.saturating_sub(untouched) + index.capacity() * TABLE_BYTES_PER_NODE
}

/// How the graphs of a field store their nodes.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    pub(super) field: VectorField,
    pub(super) hnsw: Hnsw,
}

/// The type of the elements in a graph.
#[derive(Clone, Copy)]
pub(super) enum Precision {
    Int8,
    Bfloat16,
    Float32,
}

/// A vector as `usearch` gets it.
enum Point {
    Integers(Vec<i8>),
    Floats(Vec<f32>),
}

impl Layout {
    pub(super) fn precision(&self) -> Precision {
        if self.field.dimensions.get() < QUANTIZED_DIMENSIONS_MIN {
            return Precision::Float32;
        }
        match self.field.metric {
            // Only an angle stays the same if each vector is scaled to the range of an integer.
            Metric::Cosine => Precision::Int8,
            Metric::L2 | Metric::InnerProduct => Precision::Bfloat16,
        }
    }

    /// About the memory of one node.
    pub(super) fn node_bytes(&self) -> usize {
        let element_bytes = match self.precision() {
            Precision::Int8 => 1,
            Precision::Bfloat16 => 2,
            Precision::Float32 => 4,
        };
        let point = self.field.dimensions.get() * element_bytes;
        let links = NODE_HEADER_BYTES + self.base_links() * size_of::<u32>();
        point + links.next_multiple_of(CACHE_LINE_BYTES) + TABLE_BYTES_PER_NODE + size_of::<Node>()
    }

    fn base_links(&self) -> usize {
        2 * self.hnsw.links.get()
    }

    /// Rounds a vector to the graph's precision. `usearch` itself would truncate, and would scale
    /// by the norm, which leaves only a few levels for each element of a long vector.
    #[expect(clippy::cast_possible_truncation, reason = "the elements are scaled or clamped")]
    fn quantize(&self, vector: &Vector) -> Point {
        let mut numbers = self.field.element.decode(vector.blob());
        if self.field.metric == Metric::Cosine {
            let largest =
                numbers.iter().map(|number| number.abs()).fold(f64::MIN_POSITIVE, f64::max);
            for number in &mut numbers {
                *number = *number / largest * f64::from(i8::MAX);
            }
        }

        let floats =
            numbers.iter().map(|number| number.clamp(-MAGNITUDE_MAX, MAGNITUDE_MAX) as f32);
        match self.precision() {
            Precision::Int8 => Point::Integers(floats.map(|float| float.round() as i8).collect()),
            Precision::Bfloat16 => {
                Point::Floats(floats.map(to_bfloat16).map(from_bfloat16).collect())
            }
            Precision::Float32 => Point::Floats(floats.collect()),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use keyspace::redis::args::Args;

    use super::*;
    use crate::vectors::field::Algorithm;

    #[test]
    fn a_search_abandons_the_graph_during_a_slow_insertion() {
        let text = "VECTOR HNSW 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2";
        let arguments: Vec<Bytes> = text.split(' ').map(Bytes::from).collect();
        let field = VectorField::parse(&mut Args::new(&arguments, 0)).unwrap();
        let Algorithm::Hnsw(hnsw) = field.algorithm else { panic!("{field:?}") };
        let graph = Graph::new(Layout { field, hnsw }).unwrap();
        let vector = Vector::from_blob(&field, b"a").unwrap();

        let _insertion = graph.content.write();
        let deadline = Instant::now() + Duration::from_secs(50);
        let found = graph.search(&vector, 1, &|_| true, 1, &Budget::until(Some(deadline)));
        assert!(found.unwrap().is_none());
        assert!(Instant::now() < deadline);
    }
}
