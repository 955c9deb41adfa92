//! The results and the errors of each clause.

use super::*;

fn products() -> Vec<Hash> {
    hashes(&["n=10 tag=a title=x,y extra=1", "n=3 tag=b title=y", "n=8 tag=a title=,", "title=z"])
}

/// The numbers and aliases are those that the tests of redis-py expect.
#[test]
fn reducers_return_what_redis_returns() {
    let documents = hashes(&["n=10 title=search", "n=3 title=ai", "n=8 title=json"]);
    let table = "
        COUNT 0 => [1 {__generated_aliascount=3}]
        COUNT_DISTINCT 1 @title => [1 {__generated_aliascount_distincttitle=3}]
        COUNT_DISTINCTISH 1 @title AS r => [1 {r=3}]
        SUM 1 @n AS r => [1 {r=21}]
        min 1 @n as r => [1 {r=3}]
        MAX 1 @n AS r => [1 {r=10}]
        AVG 1 @n AS r => [1 {r=7}]
        STDDEV 1 n => [1 {__generated_aliasstddevn=3.60555127546}]
        QUANTILE 2 @n 0.5 => [1 {__generated_aliasquantilen,0.5=8}]
        TOLIST 1 @title AS r => [1 {r=[ai json search]}]
        FIRST_VALUE 1 @title AS r => [1 {r=search}]";
    check(table, |reducer| run(&format!("GROUPBY 0 REDUCE {reducer}"), &documents));
}

#[test]
fn reducers_skip_the_values_that_they_cannot_use() {
    let table = "
        AVG 1 @n => [1 {r=7}]
        SUM 1 @title => [1 {r=nan}]
        MIN 1 @title => [1 {r=inf}]
        STDDEV 1 @title => [1 {r=0}]
        QUANTILE 2 @title 0.5 => [1 {r=nan}]
        QUANTILE 2 @n 0 => [1 {r=3}]
        QUANTILE 2 @n 1 => [1 {r=10}]
        COUNT_DISTINCT 1 @tag => [1 {r=2}]
        FIRST_VALUE 3 @title BY @n => [1 {r=y}]
        FIRST_VALUE 4 @title BY @n DESC => [1 {r=x,y}]
        FIRST_VALUE 4 @n BY @title DESC => [1 {r=Nil}]
        RANDOM_SAMPLE 2 @n 0 => [1 {r=[]}]";
    check(table, |reducer| run(&format!("GROUPBY 0 REDUCE {reducer} AS r"), &products()));
}

#[test]
fn rows_have_the_properties_that_were_loaded_or_used() {
    let table = "
        LOAD 0 => [1 {}]
        LOAD 5 __key @tag extra tag absent => [1 {__key=doc:0 tag=a extra=1}]
        LOAD 3 @tag AS t APPLY upper(@t) => [1 {t=a upper(@t)=A}]
        LOAD * => [1 {n=10 tag=a title=x,y extra=1}]
        LOAD * APPLY @extra+1 AS n => [1 {extra=1 n=2 tag=a title=x,y}]
        LOAD * GROUPBY 1 @extra => [1 {extra=1}]
        FILTER @tag=='a'&&@n<20 => [1 {tag=a n=10}]
        APPLY @n*10 AS n => [1 {n=100}]
        APPLY 1 AS one SORTBY 1 @n LOAD 1 extra => [1 {one=1 n=10 extra=1}]";
    check(table, |clauses| run(clauses, &products()[..1]));
}

#[test]
fn rows_are_sorted_limited_and_grouped() {
    let table = "
        SORTBY 1 @n => [4 {n=3} {n=8} {n=10} {}]
        SORTBY 2 @n DESC => [4 {n=10} {n=8} {n=3} {}]
        SORTBY 3 @tag DESC @n MAX 2 => [4 {tag=b n=3} {tag=a n=8}]
        SORTBY 1 @n LIMIT 1 1 => [4 {n=8}]
        LIMIT 1 1 SORTBY 1 @n => [4 {n=8}]
        SORTBY 1 @n FILTER @n>3 LIMIT 0 2 => [4 {n=8}]
        FILTER exists(@n) LIMIT 0 0 => [3]
        LIMIT 9e18 9e18 => [4]
        GROUPBY 1 @tag REDUCE COUNT 0 AS c => [3 {tag=Nil c=1} {tag=a c=2} {tag=b c=1}]
        GROUPBY 1 @tag REDUCE COUNT 0 AS c GROUPBY 1 @c => [2 {c=1} {c=2}]
        LIMIT 0 2 GROUPBY 0 REDUCE SUM 1 @n AS s LIMIT 0 9 => [1 {s=13}]
        SORTBY 1 @n GROUPBY 0 REDUCE FIRST_VALUE 1 @n AS f => [1 {f=3}]
        FILTER 0 GROUPBY 0 REDUCE COUNT 0 => [0]
        APPLY split(@title) AS t GROUPBY 1 @t => [4 {t=Nil} {t=x} {t=y} {t=z}]
        APPLY split(@title) AS t GROUPBY 0 REDUCE TOLIST 1 @t AS l => [1 {l=[x y z]}]
        APPLY split('a,b') AS a APPLY split('c,d,e') AS b GROUPBY 2 @a @b LIMIT 0 0 => [6]";
    check(table, |clauses| run(clauses, &products()));
}

#[test]
fn only_sortby_has_a_default_limit() {
    let rows = |clauses: &str| run(clauses, &numbered(25)).matches('{').count();
    assert_eq!(rows("SORTBY 1 @n"), 10);
    assert_eq!(rows("SORTBY 1 @n LIMIT 0 20"), 20);
    assert_eq!(rows("GROUPBY 1 @n"), 25);
    assert_eq!(rows(""), 25);
}

#[test]
fn a_semantic_router_can_have_a_thousand_routes() {
    let routes: Vec<_> = (0..1000).map(|route| format!("(@tag=='r{route}'&&@d<0.5)")).collect();
    let clauses = format!(
        "GROUPBY 1 @tag REDUCE AVG 1 distance AS d SORTBY 1 @d MAX 2 FILTER {}",
        routes.join("||")
    );
    let plan = plan(&clauses, &Inputs { computed: &["distance"], ..INPUTS }).unwrap();
    assert_eq!(plan.fields(), [&Field::Computed(0), &Field::Normalized(1)]);

    let documents = hashes(&["n=0.1 tag=r999", "n=0.2 tag=r999", "n=0.7 tag=r1"]);
    assert_eq!(show_output(on_one_shard(&plan, &documents)), "[2 {tag=r999 d=0.15}]");
}

#[test]
fn resp3_has_the_maps_of_redis() {
    let output = on_one_shard(&plan("SORTBY 1 @n MAX 1", &INPUTS).unwrap(), &products()).unwrap();
    assert_eq!(
        show_result(output.into_reply(Protocol::Resp3, &unlimited())),
        "{attributes=[] format=STRING results=[{extra_attributes={n=3} values=[]}] \
         total_results=4 warning=[]}"
    );
}

#[test]
fn an_invalid_pipeline_is_refused_before_it_reads_a_document() {
    let table = "
        LOAD 9999999999 a => ERR Bad arguments for LOAD: Expected an argument
        LOAD -1 => ERR Bad arguments for LOAD: Value is outside
        LOAD 2 a AS => ERR LOAD path AS name
        APPLY 1 AS a LOAD 1 a => ERR Property `a` specified more than once
        APPLY 1 AS => ERR Bad arguments for AS
        FILTER @extra => ERR Property `extra` not loaded nor in schema
        GROUPBY 1 @tag SORTBY 1 @n => ERR Property `n` not loaded nor in pipeline
        GROUPBY 1 @tag LOAD * => ERR LOAD cannot be applied after
        GROUPBY 1 tag => ERR Bad arguments for GROUPBY: Unknown property `tag`
        GROUPBY 1 @n REDUCE COUNT 0 AS n => ERR Property `n` specified more than once
        GROUPBY 0 REDUCE SUM 0 => ERR Bad arguments for SUM
        GROUPBY 0 REDUCE MEDIAN 0 => ERR No such reducer: MEDIAN
        GROUPBY 0 REDUCE COLLECT 0 => ERR the reducer COLLECT is not supported
        GROUPBY 0 REDUCE QUANTILE 2 @n 1.5 => ERR Percentage must be
        GROUPBY 0 REDUCE RANDOM_SAMPLE 2 @n 1001 => ERR Bad arguments for RANDOM_SAMPLE
        SORTBY 1 DESC => ERR MISSING ASC or DESC
        SORTBY 1 @n SORTBY 1 @n => ERR Multiple SORTBY steps
        SORTBY 9 @n @n @n @n @n @n @n @n @n => ERR Cannot sort by more than 8
        LIMIT 5 0 => ERR The `offset` of the LIMIT
        LIMIT 0 1.5 => ERR Bad arguments for LIMIT: Could not convert
        WITHCURSOR COUNT 0 => ERR Bad arguments for COUNT";
    check(table, |clauses| run(clauses, &[]));
}
