//! SIMD loops for the distances of vectors, and an HNSW graph that uses them.
//!
//! This crate is on its own because two steps need `unsafe`, which the rest of the workspace
//! forbids: choosing AVX2 at run time, and reading the points that `usearch` passes to a callback.

mod element;
mod graph;
mod sums;

pub use self::element::ElementType;
pub use self::graph::PointGraph;
pub use self::sums::Term;
