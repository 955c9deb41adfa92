//! Answers a query on one version, by a scan or with the graph.
//!
//! The graph proposes candidates by *estimates*, the distances of quantized vectors. The search
//! computes their exact distances, and so also learns how wrong the estimates are:
//!
//! ```text
//! estimate   0.11  0.19  0.32  0.40      other vectors have an estimate of at least 0.40,
//! distance   0.10  0.20  0.30  0.41      and the estimates were at most 0.02 too high
//! ```
//!
//! Allowing for twice that error, no other vector should be nearer than 0.36, the *horizon*. The
//! candidates are enough if the `k`-th distance, or the radius, is below the horizon. Otherwise the
//! search asks for twice as many, and finally scans. This one rule covers ranges, ties, data that
//! quantization blurs, and candidates that belong to fewer than `k` documents.

use std::cmp::Ordering;

use fixedbitset::FixedBitSet;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;

use super::field::Algorithm;
use super::graph::{Candidate, Graph, Node};
use super::query::{Goal, VectorQuery};
use super::store::{Entry, Store};

/// A query scans unless it accepts one in this many nodes.
const NODES_PER_ACCEPTED_MAX: usize = 10;
/// A candidate from the graph is taken to cost as much as a scan of this many vectors.
const VECTORS_PER_CANDIDATE: usize = 32;
/// `usearch` keeps its candidates in a sorted array, which takes quadratic time.
const CANDIDATES_MAX: usize = 8192;
/// A range query begins with this many candidates.
const RANGE_CANDIDATES_MIN: usize = 64;
/// The candidates are only a sample: other estimates may be this many times as wrong.
const ERROR_MARGIN: f64 = 2.0;
/// The first capacity of a result, in neighbors.
const NEIGHBORS_CAPACITY_MIN: usize = 64;

/// The documents that a query may return. A set may be shorter or longer than the index.
#[derive(Clone, Copy, Debug)]
pub enum Filter<'a> {
    /// Every document.
    All,
    /// The documents in the set.
    Only(&'a FixedBitSet),
    /// The documents that are not in the set.
    Except(&'a FixedBitSet),
}

impl Filter<'_> {
    fn accepts(self, document: u32) -> bool {
        match self {
            Self::All => true,
            Self::Only(set) => set.contains(document as usize),
            Self::Except(set) => !set.contains(document as usize),
        }
    }

    /// Estimates how many of this many vectors of the store pass.
    fn estimate(self, vectors: usize, store: &Store) -> usize {
        match self {
            Self::All => vectors,
            Self::Only(set) => vectors.min(store.estimate_vectors(set.count_ones(..))),
            Self::Except(set) => vectors.saturating_sub(store.estimate_vectors(set.count_ones(..))),
        }
    }
}

/// A document in the result of a query.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Neighbor {
    /// The document's number.
    pub document: u32,
    /// The exact distance from the query's vector. It may be infinite, but is never `NaN`.
    pub distance: f64,
}

pub(super) struct Search<'a> {
    pub(super) store: &'a Store,
    pub(super) query: &'a VectorQuery,
    pub(super) filter: Filter<'a>,
    pub(super) budget: &'a Budget,
}

impl Search<'_> {
    /// The exact result.
    pub(super) fn scan(&self) -> Result<Vec<Neighbor>> {
        let mut best = Best::new(self.query);
        let Filter::Only(set) = self.filter else {
            self.scan_entries(&mut self.store.entries(), &mut best)?;
            return best.into_sorted(self.budget);
        };

        for document in set.ones().map_while(|document| u32::try_from(document).ok()) {
            self.budget.step(0)?;
            if let Some(entry) = self.store.get(document) {
                self.measure(entry, &mut best)?;
            }
        }
        best.into_sorted(self.budget)
    }

    /// The approximate result, or `None` if the query should scan.
    pub(super) fn with_graph(
        &self,
        graph: &Graph,
        vectors_min: usize,
    ) -> Result<Option<Vec<Neighbor>>> {
        let Algorithm::Hnsw(hnsw) = self.query.algorithm else { return Ok(None) };
        let progress = graph.progress();
        if self.query.must_scan || self.store.removals() < progress.removals_min {
            return Ok(None);
        }

        let accepted =
            self.filter.estimate(self.store.count_below(progress.next_serial), self.store);
        if accepted < vectors_min || accepted < progress.nodes / NODES_PER_ACCEPTED_MAX {
            return Ok(None);
        }

        // A document that still lacks a node belongs to our backlog, and must not be found twice.
        let accept = |node: Node| {
            self.filter.accepts(node.document)
                && self.store.get(node.document).map(Entry::serials).is_some_and(|serials| {
                    serials.contains(&node.serial) && serials.end <= progress.next_serial
                })
        };
        // If the accepted vectors are all far away, the traversal would take longer than a scan.
        let tests_max = accepted / 2;

        let mut count = match self.query.goal {
            Goal::Nearest(k) => hnsw.ef_runtime.get().max(k.saturating_mul(2)),
            Goal::Within(_) => RANGE_CANDIDATES_MIN,
        };
        while count <= CANDIDATES_MAX.min(accepted / VECTORS_PER_CANDIDATE) {
            let found = graph.search(&self.query.vector, count, &accept, tests_max, self.budget)?;
            let Some(candidates) = found else { break };

            let mut best = Best::new(self.query);
            let horizon = self.rerank(candidates, &mut best)?;
            let needed = match self.query.goal {
                Goal::Nearest(_) => best.bound,
                Goal::Within(radius) => hnsw.epsilon.widen(radius),
            };
            if needed < horizon {
                self.scan_entries(&mut self.store.since(progress.next_serial), &mut best)?;
                return best.into_sorted(self.budget).map(Some);
            }
            count *= 2;
        }
        Ok(None)
    }

    /// Measures each document among the candidates once, and returns the horizon.
    fn rerank(&self, mut candidates: Vec<Candidate>, best: &mut Best) -> Result<f64> {
        candidates.sort_unstable_by_key(|candidate| candidate.node.document);

        let mut farthest = f64::MIN;
        let mut overestimate = 0.0_f64;
        let mut previous = None;
        for Candidate { node, estimate } in candidates {
            let entry = self.store.get(node.document).expect("the node was accepted");
            if previous.replace(node.document) != Some(node.document) {
                self.measure(entry, best)?;
            }

            let distance = self.query.distance(entry.vector(node.serial), self.budget)?;
            farthest = farthest.max(estimate);
            overestimate = overestimate.max(estimate - distance);
        }

        best.trim();
        Ok(farthest - ERROR_MARGIN * overestimate)
    }

    fn scan_entries(
        &self,
        entries: &mut dyn Iterator<Item = &Entry>,
        best: &mut Best,
    ) -> Result<()> {
        for entry in entries {
            self.budget.step(0)?;
            if self.filter.accepts(entry.document) {
                self.measure(entry, best)?;
            }
        }
        Ok(())
    }

    /// Offers a document to the result.
    fn measure(&self, entry: &Entry, best: &mut Best) -> Result<()> {
        let Some(distance) = self.query.matches(entry.vectors(), self.budget)? else {
            return Ok(());
        };
        best.offer(Neighbor { document: entry.document, distance }, self.budget)
    }
}

/// The neighbors that may be in the result. Unlike a heap, it keeps all ties.
struct Best {
    goal: Goal,
    neighbors: Vec<Neighbor>,
    /// No neighbor in the result has a greater distance.
    bound: f64,
}

impl Best {
    fn new(query: &VectorQuery) -> Self {
        Self { goal: query.goal, neighbors: Vec::new(), bound: query.radius() }
    }

    /// Takes amortized constant time, because each trim leaves half of the capacity free.
    fn offer(&mut self, neighbor: Neighbor, budget: &Budget) -> Result<()> {
        if neighbor.distance > self.bound {
            return Ok(());
        }

        if self.neighbors.len() == self.neighbors.capacity() {
            self.trim();
            let capacity = NEIGHBORS_CAPACITY_MIN.max(2 * self.neighbors.len());
            let growth = capacity.saturating_sub(self.neighbors.capacity());
            budget.reserve(growth * size_of::<Neighbor>())?;
            self.neighbors.reserve_exact(capacity - self.neighbors.len());
        }
        self.neighbors.push(neighbor);
        Ok(())
    }

    /// Lowers the bound to the `k`-th distance, and drops the neighbors beyond it.
    fn trim(&mut self) {
        let Goal::Nearest(k) = self.goal else { return };
        if self.neighbors.len() < k {
            return;
        }

        let (_, last, _) = self.neighbors.select_nth_unstable_by(k - 1, nearest_first);
        self.bound = last.distance;
        self.neighbors.retain(|neighbor| neighbor.distance <= self.bound);
    }

    fn into_sorted(mut self, budget: &Budget) -> Result<Vec<Neighbor>> {
        const SORTED_PER_MICROSECOND: usize = 10;

        self.trim();
        budget.afford(self.neighbors.len() / SORTED_PER_MICROSECOND)?;
        self.neighbors.sort_unstable_by(nearest_first);
        Ok(self.neighbors)
    }
}

fn nearest_first(left: &Neighbor, right: &Neighbor) -> Ordering {
    left.distance.total_cmp(&right.distance).then(left.document.cmp(&right.document))
}
