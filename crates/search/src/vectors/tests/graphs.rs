//! Recall, freshness, rebuilds and memory of graphs.

use std::ops::Range;
use std::thread;

use keyspace::limits::REPLY_BYTES_MAX;
use keyspace::redis::error::Abort;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

const EARLY: GraphPolicy = GraphPolicy::FromVectors(100);

/// Like an embedding, it has fewer degrees of freedom than dimensions.
fn embedding(dimensions: usize, rng: &mut SmallRng) -> Vec<f64> {
    let factors: [f64; 8] = std::array::from_fn(|_| rng.random_range(-1.0..1.0));
    factors.into_iter().cycle().take(dimensions).collect()
}

fn fill(version: &mut Version, documents: Range<u32>, rng: &mut SmallRng) {
    for document in documents {
        version.set(document, &embedding(version.index.field.dimensions.get(), rng));
    }
}

/// Document `n` is at position `n` of a line. On these vectors, a graph misses nothing.
fn line(documents: u32, policy: GraphPolicy) -> Version {
    let field = hnsw(ElementType::Float32, 1, Metric::L2, "EF_CONSTRUCTION 16 EF_RUNTIME 8");
    let mut version = Version::new(field, policy);
    for document in 0..documents {
        version.set(document, &[document.into()]);
    }
    version
}

#[derive(PartialEq, Debug)]
enum Plan {
    Scan,
    Graph,
}

/// Asserts that the result is exact, and returns how it was found.
#[track_caller]
fn check(version: &Version, query: &VectorQuery, filter: Filter<'_>) -> Plan {
    let scans = version.index.stats().scans;
    assert_eq!(version.search(query, filter), version.expected(query, filter));
    if version.index.stats().scans > scans { Plan::Scan } else { Plan::Graph }
}

#[track_caller]
fn check_near(version: &Version, position: f64) -> Plan {
    check(version, &version.query(&[position], Goal::Nearest(3)), Filter::All)
}

#[test]
fn recall_holds_with_a_filter_and_after_all_vectors_were_replaced() {
    let rng = &mut SmallRng::seed_from_u64(1);
    let thirds: FixedBitSet = (0..2000).step_by(3).collect();
    for metric in Metric::ALL {
        let field = hnsw(ElementType::Float32, 40, metric, "EF_CONSTRUCTION 40 EF_RUNTIME 32");
        let mut version = Version::new(field, EARLY);

        for _ in 0..2 {
            for start in (0..2000).step_by(400) {
                fill(&mut version, start..start + 400, rng);
                version.build();
            }

            let mut hits = 0;
            for filter in [Filter::All, Filter::Except(&thirds)].repeat(5) {
                let query = version.query(&embedding(40, rng), Goal::Nearest(10));
                let expected = version.expected(&query, filter);
                let found = version.search(&query, filter);
                hits += found.iter().filter(|neighbor| expected.contains(neighbor)).count();
            }
            assert!(hits >= 95, "{metric:?}: {hits} of 100");
        }

        let stats = version.index.stats();
        assert_eq!(stats.graph_searches, 20, "{metric:?}");
        assert!(stats.graph.rebuilds > 0);
    }
}

#[test]
fn a_write_is_visible_before_the_graph_has_it() {
    let mut version = line(1000, EARLY);
    version.build();
    let old = version.clone();

    version.set(7, &[500.25]);
    version.set(499, &[499.0]);
    version.remove(500);
    assert_eq!(version.index.stats().graph.backlog, 1, "an unchanged vector needs no node");

    for _ in 0..2 {
        for position in [7.0, 500.0] {
            assert_eq!(check_near(&version, position), Plan::Graph);
            assert_eq!(check_near(&old, position), Plan::Graph);
        }
        version.build();
    }
}

#[test]
fn a_document_that_owns_all_nearest_nodes_is_one_neighbor() {
    let mut version = line(3000, EARLY);
    version.build();
    let old = version.clone();
    let cluster = |count| (1..=count).map(|n| 500.5 + f64::from(n) / 1024.0).collect::<Vec<_>>();

    // The graph has none, some, and then all of the document's vectors.
    version.set(7, &cluster(20));
    let odd: FixedBitSet = (1..3000).step_by(2).collect();
    for backlog in (0..=20).rev() {
        version.set(7, &cluster(20));
        assert_eq!(version.index.stats().graph.backlog, backlog, "unchanged vectors need no nodes");
        assert_eq!(check_near(&old, 500.6), Plan::Graph);

        let nearest = version.query(&[500.6], Goal::Nearest(3));
        for filter in [Filter::All, Filter::Only(&odd), Filter::Except(&odd)] {
            assert_eq!(check(&version, &nearest, filter), Plan::Graph);
        }
        let within = version.query(&[500.6], Goal::Within(4.0));
        assert_eq!(check(&version, &within, Filter::All), Plan::Graph);
        version.index.step(usize::MAX).unwrap();
    }

    version.set(7, &cluster(200));
    version.build();
    assert_eq!(check_near(&version, 500.6), Plan::Scan);
}

#[test]
fn a_filter_of_few_documents_with_many_vectors_uses_the_graph() {
    let mut version = line(0, EARLY);
    for document in 0..50 {
        let positions: Vec<f64> = (document..1000).step_by(50).map(f64::from).collect();
        version.set(document, &positions);
    }
    version.build();

    let query = version.query(&[510.25], Goal::Nearest(3));
    assert_eq!(check(&version, &query, Filter::Only(&(0..40).collect())), Plan::Graph);
}

#[test]
fn an_old_version_finds_a_vector_that_the_graph_has_skipped() {
    let mut version = line(1000, EARLY);
    let old = version.clone();
    version.remove(500);
    version.build();

    assert_eq!(check_near(&version, 500.0), Plan::Graph);
    assert_eq!(check_near(&old, 500.0), Plan::Scan);
}

#[test]
fn a_query_scans_where_the_graph_would_be_slower() {
    let version = line(5000, EARLY);
    version.build();

    let within = |radius: f64| version.query(&[900.0], Goal::Within(radius * radius));
    assert_eq!(check(&version, &within(0.0), Filter::All), Plan::Graph);
    assert_eq!(check(&version, &within(50.0), Filter::All), Plan::Graph);
    assert_eq!(check(&version, &within(500.0), Filter::All), Plan::Scan);

    let mut query = version.query(&[0.0], Goal::Nearest(3));
    let plan = |set: FixedBitSet| check(&version, &query, Filter::Only(&set));
    assert_eq!(plan((0..5000).step_by(2).collect()), Plan::Graph);
    assert_eq!(plan((0..5000).step_by(100).collect()), Plan::Scan);
    assert_eq!(plan((2500..5000).collect()), Plan::Scan);

    query.set_option(b"HYBRID_POLICY", b"ADHOC_BF").unwrap();
    assert_eq!(check(&version, &query, Filter::All), Plan::Scan);
}

#[test]
fn vectors_that_quantization_blurs_are_scanned() {
    let rng = &mut SmallRng::seed_from_u64(2);
    let mut point = || embedding(40, rng).iter().map(|noise| 1002.0 + noise).collect::<Vec<_>>();
    let field = hnsw(ElementType::Float32, 40, Metric::L2, "EF_CONSTRUCTION 16 EF_RUNTIME 8");
    let mut version = Version::new(field, EARLY);
    for document in 0..1000 {
        version.set(document, &point());
    }
    version.build();

    for _ in 0..10 {
        let query = version.query(&point(), Goal::Nearest(4));
        assert_eq!(check(&version, &query, Filter::All), Plan::Scan);
    }
}

#[test]
fn the_old_graph_serves_during_a_rebuild_unless_memory_is_short() {
    for (free_bytes, plan) in [(usize::MAX, Plan::Graph), (0, Plan::Scan)] {
        let mut version = line(1000, EARLY);
        version.build();
        let before = version.index.stats().graph.native_bytes;

        (0..334).for_each(|document| version.remove(document));
        for _ in 0..50 {
            assert_eq!(version.index.step(free_bytes), Ok(Step::Worked));
        }
        assert_eq!(check_near(&version, 700.0), plan);
        assert_eq!(version.index.stats().graph.native_bytes < before, free_bytes == 0);

        version.build();
        assert_eq!(check_near(&version, 700.0), Plan::Graph);
        assert_eq!(version.index.stats().graph.reclaimable_bytes, 0);

        (334..1000).for_each(|document| version.remove(document));
        version.build();
        let stats = version.index.stats();
        assert_eq!(stats.graph, GraphStats { rebuilds: 2, ..GraphStats::default() });
        assert!(stats.heap_bytes < 1000);
    }
}

#[test]
fn a_small_or_disabled_index_has_no_graph_and_no_backlog() {
    for policy in [GraphPolicy::default(), GraphPolicy::Disabled] {
        let version = line(500, policy);
        assert_eq!(version.index.step(usize::MAX), Ok(Step::Idle));
        assert_eq!(version.index.stats().graph, GraphStats::default());
    }
}

#[test]
fn embeddings_take_less_than_twice_their_size_until_and_after_a_rebuild() {
    let rng = &mut SmallRng::seed_from_u64(3);
    for metric in [Metric::Cosine, Metric::L2] {
        let field = hnsw(ElementType::Float32, 384, metric, "EF_CONSTRUCTION 16");
        let mut version = Version::new(field, EARLY);
        fill(&mut version, 0..300, rng);
        version.build();

        let bytes = |stats: VectorStats| stats.heap_bytes + stats.graph.native_bytes;
        let estimate = 300 * version.index.document_bytes(1);
        assert!(bytes(version.index.stats()).abs_diff(estimate) < estimate / 20);

        for document in 0..160 {
            fill(&mut version, document..document + 1, rng);
            version.build();
            assert!(bytes(version.index.stats()) < 2 * 300 * field.blob_bytes());
        }
        assert!(version.index.stats().graph.rebuilds > 0);
    }
}

#[test]
fn an_exhausted_budget_is_an_error_and_never_a_partial_result() {
    for policy in [EARLY, GraphPolicy::Disabled] {
        let version = line(300, policy);
        version.build();
        let query = version.query(&[150.0], Goal::Nearest(3));
        let search = |budget| version.index.search(&query, Filter::All, &budget);

        let mut steps = 0;
        while search(Budget::of_steps(steps)) == Err(Abort::Timeout.into()) {
            steps += 3;
        }
        assert!(steps > 16);
        assert_eq!(search(Budget::of_steps(steps)), Ok(version.expected(&query, Filter::All)));

        let full = Budget::until(None);
        full.set_reserved(REPLY_BYTES_MAX);
        assert_eq!(search(full), Err(Abort::ReplyLimit.into()));
    }
}

#[test]
fn many_threads_search_a_growing_graph() {
    let mut version = line(1000, EARLY);
    version.build();
    for document in 1000..1300 {
        version.set(document, &[document.into()]);
    }

    thread::scope(|scope| {
        for _ in 0..24 {
            scope.spawn(|| {
                for position in (1000..1300).step_by(30) {
                    check_near(&version, position.into());
                }
            });
        }
        version.build();
    });
    assert_eq!(version.index.stats().scans, 0);
}
