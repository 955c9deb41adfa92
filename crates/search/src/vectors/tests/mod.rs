//! Tests of vector fields. The oracle is [`Version::expected`], a brute-force search.
#![expect(clippy::float_cmp, reason = "distances must be reproducible to the last bit")]

mod graphs;
mod hostile;
mod values;

use std::collections::BTreeMap;

use bytes::Bytes;
use distance::ElementType;
use fixedbitset::FixedBitSet;
use keyspace::redis::args::Args;
use proptest::prelude::*;

use super::field::Metric;
use super::*;

/// Parses the arguments after `VECTOR`.
fn parse(text: &str) -> Result<VectorField> {
    let line = format!("VECTOR {text}");
    let all: Vec<Bytes> = line.split_whitespace().map(|arg| arg.to_owned().into()).collect();
    VectorField::parse(&mut Args::new(&all, 0))
}

fn hnsw(element: ElementType, dimensions: usize, metric: Metric, options: &str) -> VectorField {
    let count = 6 + options.split_whitespace().count();
    let required = format!("TYPE {} DISTANCE_METRIC {}", element.name(), metric.name());
    parse(&format!("HNSW {count} DIM {dimensions} {required} {options}")).unwrap()
}

/// An index, and a plain map with the same vectors.
#[derive(Clone)]
struct Version {
    index: Vectors,
    model: BTreeMap<u32, Vec<Vector>>,
}

impl Version {
    fn new(field: VectorField, policy: GraphPolicy) -> Self {
        Self { index: Vectors::new(field, policy), model: BTreeMap::new() }
    }

    fn vector(&self, numbers: &[f64]) -> Vector {
        Vector::from_numbers(&self.index.field, numbers).unwrap()
    }

    fn query(&self, numbers: &[f64], goal: Goal) -> VectorQuery {
        VectorQuery::new(&self.index.field, self.vector(numbers).blob(), goal).unwrap()
    }

    /// `numbers` has the elements of any number of vectors.
    fn set(&mut self, document: u32, numbers: &[f64]) {
        let chunks = numbers.chunks(self.index.field.dimensions.get());
        let vectors: Vec<Vector> = chunks.map(|chunk| self.vector(chunk)).collect();
        self.index.set(document, vectors.clone());
        self.model.insert(document, vectors);
    }

    fn remove(&mut self, document: u32) {
        self.set(document, &[]);
    }

    fn build(&self) {
        while self.index.step(usize::MAX).unwrap() == Step::Worked {}
    }

    fn search(&self, query: &VectorQuery, filter: Filter<'_>) -> Vec<Neighbor> {
        self.index.search(query, filter, &Budget::until(None)).unwrap()
    }

    /// Every document that the query may return, nearest first.
    fn matching(&self, query: &VectorQuery, filter: Filter<'_>) -> Vec<Neighbor> {
        let mut all = Vec::new();
        for (&document, vectors) in &self.model {
            let passes = match filter {
                Filter::All => true,
                Filter::Only(set) => set[document as usize],
                Filter::Except(set) => !set[document as usize],
            };
            let distances =
                vectors.iter().map(|vector| query.vector.distance(vector, &query.field));
            let nearest = distances.filter(|distance| *distance <= query.radius()).reduce(f64::min);
            if passes && let Some(distance) = nearest {
                all.push(Neighbor { document, distance });
            }
        }
        all.sort_by(|left, right| left.distance.partial_cmp(&right.distance).unwrap());
        all
    }

    fn expected(&self, query: &VectorQuery, filter: Filter<'_>) -> Vec<Neighbor> {
        let mut all = self.matching(query, filter);
        if let Goal::Nearest(k) = query.goal {
            let last = all[..k.min(all.len())].last().copied();
            all.retain(|neighbor| last.is_some_and(|last| neighbor.distance <= last.distance));
        }
        all
    }
}

fn documents() -> impl Strategy<Value = u32> {
    prop_oneof![0..130_u32, 4090..4100_u32, Just(20_000)]
}

/// Few distinct values, so that ties are common.
fn points() -> impl Strategy<Value = [f64; 2]> {
    prop::array::uniform2((0..5).prop_map(f64::from))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn a_scan_of_any_version_equals_brute_force(
        element in prop::sample::select(&ElementType::ALL[..]),
        metric in prop::sample::select(&Metric::ALL[..]),
        writes in prop::collection::vec(
            (documents(), prop::collection::vec(points(), 0..4)),
            0..300,
        ),
        chosen in prop::collection::vec(documents(), 0..60),
        point in points(),
        goal in prop_oneof![
            (0..12_usize).prop_map(Goal::Nearest),
            Just(Goal::Nearest(usize::MAX)),
            (0..9).prop_map(|radius| Goal::Within(f64::from(radius) / 2.0)),
        ],
    ) {
        let mut newest = Version::new(hnsw(element, 2, metric, ""), GraphPolicy::Disabled);
        let mut versions = vec![newest.clone()];
        for batch in writes.chunks(50) {
            for (document, points) in batch {
                newest.set(*document, points.as_flattened());
            }
            versions.push(newest.clone());
        }

        let set: FixedBitSet = chosen.iter().map(|document| *document as usize).collect();
        let query = newest.query(&point, goal);
        for version in versions {
            let vectors = version.model.values().flatten().count();
            prop_assert_eq!(version.index.stats().vectors, vectors);
            for filter in [Filter::All, Filter::Only(&set), Filter::Except(&set)] {
                prop_assert_eq!(version.search(&query, filter), version.expected(&query, filter));
            }
        }
    }
}
