//! An HNSW graph that only grows. Only this file uses `usearch`, through [`PointGraph`].
//!
//! That library is C++, and a crash in it would repeat on every replica. So these rules hold:
//!
//! - **It gets only vectors whose distances are finite.** It is compiled with `-ffast-math`.
//! - **An insertion excludes searches.** See [`PointGraph::insert`].
//! - **Each search holds a permit.** `usearch` fails if it has no free thread context.
//! - **The predicate and the distance never panic.** Unwinding into C++ would abort the process.
//!
//! Exceptions arrive as errors.

use std::cell::{Cell, OnceCell};
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use distance::{ElementType, PointGraph, Term};
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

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
    index: PointGraph,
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
        let Hnsw { links, ef_construction, .. } = layout.hnsw;
        let estimate = move |left: &[u8], right: &[u8]| layout.estimate(left, right);
        let index =
            PointGraph::new(layout.point_bytes(), links.get(), ef_construction.get(), estimate)
                .map_err(GraphError)?;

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
            index.reserve(capacity, THREAD_CONTEXTS).map_err(GraphError)?;
            nodes.reserve_exact(capacity - nodes.len());
        }

        index.insert(nodes.len() as u64, &point).map_err(GraphError)?;
        nodes.push(Node { document: entry.document, serial });

        if serial > progress.next_serial {
            progress.removals_min = progress.removals_min.max(store.removals());
        }
        progress.next_serial = serial + 1;
        progress.nodes = nodes.len();
        progress.native_bytes = index.node_memory() + index.capacity() * TABLE_BYTES_PER_NODE;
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
        let found = content.index.search(&point, count, predicate);

        if let Some(error) = timeout.into_inner() {
            return Err(error);
        }
        let Ok(found) = found else { return Ok(None) };
        if tests.get() > tests_max || found.len() < count {
            return Ok(None);
        }

        let candidates = found
            .into_iter()
            .map(|(key, estimate)| Some(Candidate { node: node(key)?, estimate: estimate.into() }));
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

/// How the graphs of a field store their nodes.
///
/// A *point* is a quantized vector. For `COSINE`, the inverse of its norm follows as an `f32`, so
/// that a distance takes one sum instead of three.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    pub(super) field: VectorField,
    pub(super) hnsw: Hnsw,
}

impl Layout {
    /// The type of the elements in a graph.
    pub(super) fn precision(&self) -> ElementType {
        if self.field.dimensions.get() < QUANTIZED_DIMENSIONS_MIN {
            return ElementType::Float32;
        }
        match self.field.metric {
            // Only an angle stays the same if each vector is scaled to the range of an integer.
            Metric::Cosine => ElementType::Int8,
            Metric::L2 | Metric::InnerProduct => ElementType::Bfloat16,
        }
    }

    /// About the memory of one node.
    pub(super) fn node_bytes(&self) -> usize {
        let point = self.point_bytes();
        let links = NODE_HEADER_BYTES + self.base_links() * size_of::<u32>();
        point + links.next_multiple_of(CACHE_LINE_BYTES) + TABLE_BYTES_PER_NODE + size_of::<Node>()
    }

    fn base_links(&self) -> usize {
        2 * self.hnsw.links.get()
    }

    fn point_bytes(&self) -> usize {
        let norm_bytes = if self.field.metric == Metric::Cosine { size_of::<f32>() } else { 0 };
        self.field.dimensions.get() * self.precision().bytes() + norm_bytes
    }

    /// Makes a vector a point.
    fn quantize(&self, vector: &Vector) -> Vec<u8> {
        let precision = self.precision();
        let is_cosine = self.field.metric == Metric::Cosine;

        // Scaling by the norm would leave only a few levels for each element of a long vector.
        let mut numbers = self.field.element.decode(vector.blob());
        if is_cosine {
            let largest =
                numbers.iter().map(|number| number.abs()).fold(f64::MIN_POSITIVE, f64::max);
            for number in &mut numbers {
                *number = *number / largest * f64::from(i8::MAX);
            }
        }

        let mut point = Vec::with_capacity(self.point_bytes());
        for number in numbers {
            precision.encode(number.clamp(-MAGNITUDE_MAX, MAGNITUDE_MAX), &mut point);
        }

        if is_cosine {
            // After the scaling, only a zero vector has a norm below 1.
            let norm = precision.sum(Term::Product, &point, &point).sqrt();
            ElementType::Float32.encode(norm.max(1.0).recip(), &mut point);
        }
        point
    }

    /// The distance between two points. It is finite.
    #[expect(clippy::cast_possible_truncation, reason = "the elements are scaled or clamped")]
    fn estimate(&self, left: &[u8], right: &[u8]) -> f32 {
        let sum = |term, left, right| self.precision().sum(term, left, right) as f32;
        match self.field.metric {
            Metric::L2 => sum(Term::SquaredDifference, left, right),
            Metric::InnerProduct => 1.0 - sum(Term::Product, left, right),
            Metric::Cosine => {
                let (left, left_scale) = split_inverse_norm(left);
                let (right, right_scale) = split_inverse_norm(right);
                1.0 - sum(Term::Product, left, right) * (left_scale * right_scale)
            }
        }
    }
}

/// The elements of a point for `COSINE`, and the inverse of their norm.
fn split_inverse_norm(point: &[u8]) -> (&[u8], f32) {
    let (elements, inverse) = point.split_last_chunk().unwrap_or((&[], &[0; _]));
    (elements, f32::from_le_bytes(*inverse))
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
