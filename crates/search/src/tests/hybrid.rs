//! `FT.HYBRID`. The expected replies follow the source and the tests of Redis 8.4.

use keyspace::redis::error::Abort;

use super::*;

const VECTOR_FIELD: &str = "v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2";
/// Ranks `a`, `b` and `d`, with the scores 3, 2 and 1.
const SEARCH: &str = "SEARCH red SCORER DISMAX";

/// The vector `a` ranks `c`, `b` and `a`, with the similarities 1, 0.5 and 0.2.
fn documents() -> [Shard; 1] {
    indexed(
        &format!("SCHEMA t TEXT NOSTEM g TAG {VECTOR_FIELD}"),
        "a t `red red red` g x v c
         b t `red red` g y v b
         c t blue g x v a
         d t red g x",
    )
}

/// The total and the rows of a reply.
pub(super) fn hybrid(shards: &[Shard], clauses: &str) -> Result<String> {
    let command = format!("FT.HYBRID i {clauses} PARAMS 2 v a");
    match reply(shards, &command, Protocol::Resp2)? {
        Reply::Map(entries) => Ok(format!("{} {}", show(&entries[0].1), show(&entries[1].1))),
        other => panic!("{other:?}"),
    }
}

fn check_after_vsim(table: &str) {
    let shards = documents();
    check(table, |clauses| hybrid(&shards, &format!("{SEARCH} VSIM @v $v {clauses}")));
}

#[test]
fn rankings_are_fused_by_ranks_or_by_scores() {
    check_after_vsim(
        "
        LIMIT 0 2 -> 4 [{__key=a __score=0.032266458496} {__key=b __score=0.0322580645161}]
        COMBINE RRF 2 CONSTANT 1 LIMIT 2 2 -> 4 [{__key=c __score=0.5} {__key=d __score=0.25}]
        COMBINE RRF 4 WINDOW 1 CONSTANT 0 -> 2 [{__key=a __score=1} {__key=c __score=1}]
        COMBINE LINEAR 0 LIMIT 0 2 -> 4 [{__key=a __score=1.04} {__key=b __score=0.95}]
        COMBINE LINEAR 6 ALPHA 1 BETA 9 YIELD_SCORE_AS s LIMIT 0 2 -> 4 [{s=9 __key=c} {s=6.5 __key=b}]
        COMBINE LINEAR 4 ALPHA 1 BETA 9 YIELD_SCORE_AS s LIMIT 0 1 -> 4 [{s=9 __key=c}]",
    );

    let clauses = format!("2 {SEARCH} YIELD_SCORE_AS text VSIM @v a YIELD_SCORE_AS near LOAD 1 @g");
    assert_eq!(
        hybrid(&documents(), &clauses).unwrap(),
        "4 [{text=3 near=0.2 g=x} {text=2 near=0.5 g=y} {near=1 g=x} {text=1 g=x}]"
    );
}

#[test]
fn an_inline_vector_may_look_like_a_parameter_and_have_an_infinite_distance() {
    let schema = "SCHEMA t TEXT v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC IP";
    let clauses = format!("{SEARCH} VSIM @v $zzz COMBINE LINEAR 4 ALPHA 1 BETA 0");
    let found = hybrid(&indexed(schema, "a t red v zzzz"), &clauses).unwrap();
    assert_eq!(found, "1 [{__key=a __score=1}]");
}

#[test]
fn a_clause_can_use_the_score_without_loading_it() {
    check_after_vsim(
        "COMBINE RRF 2 CONSTANT 1 LOAD 1 @g SORTBY 1 @__score LIMIT 0 1 -> 4 [{g=x __score=0.25}]",
    );
}

#[test]
fn a_tag_adds_nothing_to_the_text_score() {
    let clauses = "SEARCH `red @g:{y}` SCORER DISMAX VSIM @v $v COMBINE LINEAR 4 ALPHA 1 BETA 0";
    let found = hybrid(&documents(), &format!("{clauses} LIMIT 0 1")).unwrap();
    assert_eq!(found, "3 [{__key=b __score=2}]");
}

#[test]
fn the_vector_ranking_has_the_nearest_documents_that_pass_its_filter() {
    let shards = documents();
    let table = "
        KNN 4 K 2 SHARD_K_RATIO 0.5 -> 2 [{__key=c} {__key=b}]
        KNN 2 K 2 FILTER @g:{x} -> 2 [{__key=c} {__key=a}]
        KNN 2 K 1 FILTER 3 red POLICY ADHOC -> 1 [{__key=b}]
        KNN 2 K 9e18 COMBINE RRF 2 WINDOW 9e18 -> 3 [{__key=c} {__key=b} {__key=a}]
        RANGE 2 RADIUS 1 -> 2 [{__key=c} {__key=b}]
        RANGE 2 RADIUS 1 FILTER ~red -> 2 [{__key=c} {__key=b}]
        RANGE 2 RADIUS 9 FILTER red COMBINE RRF 2 WINDOW 1 -> 1 [{__key=b}]";
    check(table, |vsim| hybrid(&shards, &format!("SEARCH none VSIM @v $v {vsim} LOAD 1 @__key")));
}

#[test]
fn a_nearer_vector_has_a_higher_similarity_in_each_metric() {
    let table = "
        L2 -> 2 [{s=1 __key=same} {s=0.2 __key=opposite}]
        COSINE -> 2 [{s=1 __key=same} {s=0 __key=opposite}]
        IP -> 2 [{s=1 __key=same} {s=0 __key=opposite}]";
    check(table, |metric| {
        let field = format!("$.v AS v VECTOR FLAT 6 TYPE INT8 DIM 1 DISTANCE_METRIC {metric}");
        let documents = "same {\"v\":[1]}\nopposite {\"v\":[-1]}";
        let shards = indexed(&format!("ON JSON SCHEMA {field}"), documents);
        hybrid(&shards, "SEARCH * VSIM @v \x01 YIELD_SCORE_AS s COMBINE LINEAR 0 LOAD 1 @__key")
    });
}

#[test]
fn fused_rows_pass_through_a_pipeline() {
    check_after_vsim(
        "
        LIMIT 0 0 -> 4 []
        LOAD * LIMIT 3 1 -> 4 [{t=red g=x}]
        COMBINE LINEAR 0 LOAD 4 @__score @t AS text LIMIT 2 1 -> 4 [{__score=0.7 text=blue}]
        LOAD 1 @__key SORTBY 2 @g DESC LIMIT 0 2 -> 4 [{__key=b g=y} {__key=a g=x}]
        COMBINE LINEAR 0 APPLY @__score*10 AS s FILTER @s<5 -> 1 [{__key=d __score=0.3 s=3}]
        GROUPBY 1 @g REDUCE COUNT 0 AS n SORTBY 1 @n -> 2 [{g=y n=1} {g=x n=3}]",
    );
}

#[test]
fn by_default_20_matches_and_10_neighbors_yield_10_rows() {
    let lines: Vec<_> = (0..30).map(|number| format!("t{number} t red\nv{number} v a")).collect();
    let shards = indexed(&format!("SCHEMA t TEXT {VECTOR_FIELD}"), &lines.join("\n"));

    for (option, rows) in [("", 10), ("NOSORT", 30)] {
        let found = hybrid(&shards, &format!("SEARCH red VSIM @v $v {option}")).unwrap();
        assert!(found.starts_with("30 ") && found.matches("__key").count() == rows, "{found}");
    }
}

#[test]
fn invalid_clauses_are_refused() {
    check_after_vsim(
        "
        KNN 2 K 0 -> !outside acceptable bounds
        KNN 1 K -> !expected pairs
        KNN 4 K 1 K 1 -> !Duplicate K
        KNN 2 RADIUS 1 -> !Unknown argument `RADIUS` in KNN
        RANGE 0 -> !Missing required argument RADIUS
        FILTER 0 -> !expected a query
        FILTER `@v:[VECTOR_RANGE 1 $v]` -> !not allowed in FT.HYBRID VSIM FILTER
        COMBINE LINEAR 2 ALPHA 1 -> !BETA
        COMBINE RRF 2 CONSTANT -1 -> !CONSTANT
        COMBINE MAX 0 -> !expected RRF or LINEAR
        YIELD_SCORE_AS s COMBINE RRF 0 YIELD_SCORE_AS s -> !more than once
        NOSORT SORTBY 1 @g -> !NOSORT is not allowed with SORTBY
        WITHCURSOR -> !WITHCURSOR in FT.HYBRID is not supported",
    );

    let shards = documents();
    let table = "
        red VSIM @v $v -> !SEARCH keyword is required
        SEARCH `*=>[KNN 1 @v $v]` VSIM @v $v -> !not allowed in FT.HYBRID SEARCH
        SEARCH red VSIM v $v -> !Missing @ prefix
        SEARCH red VSIM @t $v -> !expected a VECTOR field
        SEARCH red VSIM @v $w -> !No such parameter";
    check(table, |clauses| hybrid(&shards, clauses));
}

#[test]
fn the_budget_bounds_time_and_memory() {
    let shards = documents();
    let request = request(&shards, "FT.HYBRID i SEARCH red VSIM @v a LOAD * TIMEOUT 7").unwrap();
    assert_eq!(request.timeout().unwrap().as_millis(), 7);
    let results = [request.run(&shards[0].index, &shards[0], &unlimited()).unwrap()];

    let nearly_full = unlimited();
    nearly_full.set_reserved(keyspace::limits::REPLY_BYTES_MAX - 1000);
    for (budget, abort) in [(Budget::of_steps(5), Abort::Timeout), (nearly_full, Abort::ReplyLimit)]
    {
        let expected = CommandError::from(abort);
        assert_eq!(request.merge(&results, &budget).unwrap_err(), expected);
        assert_eq!(request.run(&shards[0].index, &shards[0], &budget).unwrap_err(), expected);
    }
}
