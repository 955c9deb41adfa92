//! Builds the graph of a field, and replaces it when too many of its nodes are dead.
//!
//! ```text
//!            enough vectors           too many dead nodes
//! no graph ─────────────────▶ one graph ───────────────▶ the old graph serves, a new one grows
//!     ▲                        │    ▲                               │
//!     └────────────────────────┘    └───────────────────────────────┘
//!       too many dead nodes,           the new graph has all live vectors of the old one,
//!       and too few vectors            or the memory is too small for both
//! ```
//!
//! Only one graph grows at a time. So a rebuild ends under any rate of writes, and vectors that
//! arrive meanwhile wait in the backlog.

use std::sync::Arc;

use distance::ElementType;
use parking_lot::Mutex;

use super::field::{Algorithm, VectorField};
use super::graph::{Graph, GraphError, Layout};
use super::store::Store;

/// By default, fewer vectors than this are scanned.
const GRAPH_VECTORS_MIN: usize = 10_000;

/// When an `HNSW` field uses a graph.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GraphPolicy {
    /// Never. All queries scan, and no code of `usearch` runs.
    Disabled,
    /// If a query has at least this many vectors to choose from.
    FromVectors(usize),
}

impl Default for GraphPolicy {
    fn default() -> Self {
        Self::FromVectors(GRAPH_VECTORS_MIN)
    }
}

/// What a step has done.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// It has made progress, and there may be more to do.
    Worked,
    /// Nothing is left to do for this version.
    Idle,
}

/// The state of a field's graph, as one version sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GraphStats {
    /// The vectors that wait for their insertion into the graph that queries use.
    pub backlog: usize,
    /// About the resident memory of `usearch`, which Rust's allocator does not count.
    pub native_bytes: usize,
    /// About the memory that the backlog will take.
    pub pending_bytes: usize,
    /// About the memory that a finished rebuild frees: dead nodes, and the second graph.
    pub reclaimable_bytes: usize,
    /// How often a graph had too many dead nodes.
    pub rebuilds: u64,
    /// Whether `usearch` has failed, so that the field has no graph anymore.
    pub has_failed: bool,
}

pub(super) struct Builder {
    layout: Layout,
    pub(super) vectors_min: usize,
    /// Locked only to copy or to replace it.
    state: Mutex<State>,
    /// Serializes steps.
    stepping: Mutex<()>,
}

#[derive(Clone, Default)]
struct State {
    serving: Option<Arc<Graph>>,
    replacement: Option<Arc<Graph>>,
    rebuilds: u64,
    has_failed: bool,
}

impl Builder {
    /// `None` if the field never has a graph.
    pub(super) fn new(field: VectorField, policy: GraphPolicy) -> Option<Self> {
        let Algorithm::Hnsw(hnsw) = field.algorithm else { return None };
        let GraphPolicy::FromVectors(vectors_min) = policy else { return None };
        Some(Self {
            layout: Layout { field, hnsw },
            vectors_min: vectors_min.max(1),
            state: Mutex::default(),
            stepping: Mutex::default(),
        })
    }

    /// The graph for queries.
    pub(super) fn serving(&self) -> Option<Arc<Graph>> {
        self.state.lock().serving.clone()
    }

    pub(super) fn node_bytes(&self) -> usize {
        self.layout.node_bytes()
    }

    pub(super) fn step(&self, store: &Store, free_bytes: usize) -> Result<Step, GraphError> {
        let _stepping = self.stepping.lock();

        // This copy outlives the lock below, so queries don't wait while a graph is freed.
        let before = self.state.lock().clone();
        let mut state = before.clone();
        let step = self.advance(&mut state, store, free_bytes);
        if step.is_err() {
            state = State { has_failed: true, rebuilds: state.rebuilds, ..State::default() };
        }

        *self.state.lock() = state;
        step
    }

    fn advance(
        &self,
        state: &mut State,
        store: &Store,
        free_bytes: usize,
    ) -> Result<Step, GraphError> {
        let Some(serving) = &state.serving else {
            if !self.needs_graph(state, store) {
                return Ok(Step::Idle);
            }
            state.serving = Some(Arc::new(Graph::new(self.layout)?));
            return Ok(Step::Worked);
        };

        // An outdated version would mistake the newest nodes for dead ones.
        let progress = serving.progress();
        if store.next_serial() < progress.next_serial {
            return Ok(Step::Idle);
        }
        let live = store.count_below(progress.next_serial);

        if let Some(replacement) = &state.replacement {
            let missing = live - store.count_below(replacement.progress().next_serial);
            if missing > 0 && missing * self.node_bytes() <= free_bytes {
                return insert_next(replacement, store);
            }
            state.serving = state.replacement.take();
            return Ok(Step::Worked);
        }

        if !self.has_too_many_dead(progress.nodes, live) {
            return insert_next(serving, store);
        }

        state.rebuilds += 1;
        if self.needs_graph(state, store) {
            state.replacement = Some(Arc::new(Graph::new(self.layout)?));
        } else {
            state.serving = None;
        }
        Ok(Step::Worked)
    }

    fn needs_graph(&self, state: &State, store: &Store) -> bool {
        !state.has_failed && store.len() >= self.vectors_min
    }

    /// The limits keep an index of `FLOAT32` embeddings below twice the size of its vectors.
    fn has_too_many_dead(&self, nodes: usize, live: usize) -> bool {
        let dead = nodes.saturating_sub(live);
        let nodes_per_dead = if self.layout.precision() == ElementType::Bfloat16 { 5 } else { 3 };
        dead > nodes / nodes_per_dead
    }

    pub(super) fn stats(&self, store: &Store) -> GraphStats {
        let state = self.state.lock().clone();
        let serving = state.serving.as_deref().map(Graph::progress).unwrap_or_default();
        let replacement = state.replacement.as_deref().map(Graph::progress).unwrap_or_default();

        let live = store.count_below(serving.next_serial);
        let dead = serving.nodes.saturating_sub(live);
        let has_backlog = state.serving.is_some() || self.needs_graph(&state, store);
        let backlog = if has_backlog { store.len() - live } else { 0 };

        GraphStats {
            backlog,
            native_bytes: serving.native_bytes + replacement.native_bytes,
            pending_bytes: backlog * self.node_bytes(),
            reclaimable_bytes: dead * self.node_bytes() + replacement.native_bytes,
            rebuilds: state.rebuilds,
            has_failed: state.has_failed,
        }
    }
}

fn insert_next(graph: &Graph, store: &Store) -> Result<Step, GraphError> {
    let Some(entry) = store.since(graph.progress().next_serial).next() else {
        return Ok(Step::Idle);
    };
    graph.insert(entry, store)?;
    Ok(Step::Worked)
}
