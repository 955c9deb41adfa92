//! The order and the content of replies.

use super::queries::shop;
use super::*;

#[test]
fn hits_are_sorted_paged_and_loaded() {
    let shop = shop();
    let table = "
        * LIMIT 0 0 -> [4]
        * LIMIT 3 9e18 -> [4 d {title=fast red light}]
        * RETURN 0 SORTBY n DESC -> [4 c b a d]
        * NOCONTENT SORTBY title -> [4 b d a c]
        * NOCONTENT SORTBY tag ASC -> [4 c a b d]
        * RETURN 6 n AS m nope n n LIMIT 0 1 -> [4 a {m=-1.5 n=-1.5}]
        * RETURN 1 nope WITHSCORES WITHPAYLOADS WITHSORTKEYS SORTBY n LIMIT 0 1 -> [4 a 1 Nil #-1.5 {}]
        `*=>[KNN 2 @v $v]` PARAMS 2 v af RETURN 1 __v_score -> [2 c {__v_score=0} b {__v_score=9}]
        `*=>[KNN 2 @v $v]` PARAMS 2 v af NOCONTENT SORTBY n -> [2 b c]
        `*=>[KNN 1 @v $v AS d]` PARAMS 2 v af RETURN 3 d AS e -> [1 c {e=0 d=0}]
        * SORTBY nope -> !not loaded nor in schema
        * RETURN 2 n AS -> !AS needs a name
        * LIMIT -1 1 -> !LIMIT
    ";
    check(table, |arguments| run(&shop, &format!("FT.SEARCH i {arguments}")));

    assert_eq!(
        show(
            &reply(&shop, "FT.SEARCH i * WITHSCORES RETURN 1 n LIMIT 1 1", Protocol::Resp3)
                .unwrap()
        ),
        "{attributes=[] format=STRING results=[{id=b score=1 extra_attributes={n=0} values=[]}] \
         total_results=4 warning=[]}"
    );
}

#[test]
fn json_values_are_returned_as_in_redis() {
    let shards = indexed("ON JSON SCHEMA $.s AS s TAG", r#"a {"s":"X","n":10.0,"b":true,"l":[1]}"#);
    let table = r#"
        FT.SEARCH i * -> [1 a {$={"s":"X","n":10.0,"b":true,"l":[1]}}]
        FT.SEARCH i * RETURN 5 s n $.n $.b $.l -> [1 a {s=X $.n=10 $.b=1 $.l=[1]}]
        FT.AGGREGATE i * LOAD 5 __key s $.l[0] AS first -> [1 {__key=a s=X first=1}]
    "#;
    check(table, |command| run(&shards, command));
}

#[test]
fn aggregations_and_tag_lists_read_the_index() {
    let shop = shop();
    let table = "
        FT.AGGREGATE i shoe GROUPBY 0 REDUCE SUM 1 n AS sum DIALECT 2 -> [1 {sum=-1.5}]
        FT.AGGREGATE i `*=>[KNN 1 @v $v AS d]` ADDSCORES PARAMS 2 v ad -> [1 {d=1 __score=1}]
        FT.TAGVALS i tag -> [ a-b dark blue red]
        FT.TAGVALS i n -> !Not a tag field
    ";
    check(table, |command| run(&shop, command));
}

#[test]
fn info_has_the_layout_of_redis_and_counts_dirty_keys() {
    let mut shards =
        indexed("PREFIX 1 k SCHEMA t TEXT NOSTEM SORTABLE n NUMERIC", "k1 n 1\n k2 n x");
    shards[0].write(&key("k3"), item(&split(b"n 3")));
    let info = run(&shards, "FT.INFO i").unwrap();
    for part in [
        "{index_name=i index_options=[] index_definition={key_type=HASH prefixes=[k] default_score=1}",
        "attributes=[[identifier t attribute t type TEXT WEIGHT 1 SORTABLE NOSTEM] [",
        " num_docs=2 ",
        " hash_indexing_failures=1 total_indexing_time=0 indexing=0 percent_indexed=1 ",
        "last indexing error key=k2",
    ] {
        assert!(info.contains(part), "{part} in {info}");
    }

    shards[0].backlog = 3;
    assert!(run(&shards, "FT.INFO i").unwrap().contains(" indexing=1 percent_indexed=0.25 "));
}

#[test]
fn info_has_all_entries_of_redis_in_their_order() {
    let expected = "index_name index_options index_definition attributes num_docs max_doc_id \
        num_terms num_records inverted_sz_mb vector_index_sz_mb total_inverted_index_blocks \
        offset_vectors_sz_mb doc_table_size_mb sortable_values_size_mb key_table_size_mb \
        tag_overhead_sz_mb text_overhead_sz_mb total_index_memory_sz_mb geoshapes_sz_mb \
        records_per_doc_avg bytes_per_record_avg offsets_per_term_avg offset_bits_per_record_avg \
        hash_indexing_failures total_indexing_time indexing percent_indexed number_of_uses \
        cleaning gc_stats cursor_stats dialect_stats Index Errors field statistics";

    let info = reply(&indexed("SCHEMA t TAG", ""), "FT.INFO i", Protocol::Resp2).unwrap();
    let Reply::Map(entries) = &info else { panic!("{info:?}") };
    let names: Vec<_> = entries.iter().map(|(name, _)| show(name)).collect();
    assert_eq!(names.join(" "), expected);
    assert!(!show(&info).contains("NaN"));
}

#[test]
fn sortable_text_of_hashes_is_in_lower_case_unless_it_is_loaded() {
    let schema = "SCHEMA c TAG SORTABLE c AS unf TAG SORTABLE UNF c AS plain TAG";
    let shards = indexed(schema, "a c Red\n b c red\n c c blÜ");
    let table = "
        GROUPBY 1 @c REDUCE COUNT 0 AS n -> [2 {c=blü n=1} {c=red n=2}]
        SORTBY 1 @c -> [3 {c=blü} {c=red} {c=red}]
        FILTER @c=='red' -> [2 {c=red} {c=red}]
        GROUPBY 1 @unf -> [3 {unf=Red} {unf=blÜ} {unf=red}]
        GROUPBY 1 @plain -> [3 {plain=Red} {plain=blÜ} {plain=red}]
        LOAD 1 @c GROUPBY 1 @c -> [3 {c=Red} {c=blÜ} {c=red}]
        LOAD * GROUPBY 1 @c -> [3 {c=Red} {c=blÜ} {c=red}]
        FILTER exists(@c) LOAD 1 @c -> [3 {c=Red} {c=red} {c=blÜ}]
        FILTER exists(@c) LOAD * -> [3 {c=Red} {c=red} {c=blÜ}]
    ";
    check(table, |clauses| run(&shards, &format!("FT.AGGREGATE i * {clauses}")));

    // These values are too long for a column.
    let tail = "x".repeat(1000);
    let shards = indexed(schema, &format!("a c A{tail}\n b c a{tail}"));
    assert_eq!(run(&shards, "FT.AGGREGATE i * GROUPBY 1 @c LIMIT 0 0").unwrap(), "[1]");
}

#[test]
fn sortable_text_of_json_keeps_its_case() {
    let documents = r#"a {"c":"blue"}
                       b {"c":"Red"}"#;
    let shards = indexed("ON JSON SCHEMA $.c AS c TAG SORTABLE", documents);
    let table = "
        FT.SEARCH i * NOCONTENT SORTBY c -> [2 b a]
        FT.AGGREGATE i * GROUPBY 1 @c -> [2 {c=Red} {c=blue}]
    ";
    check(table, |command| run(&shards, command));
    assert!(run(&shards, "FT.INFO i").unwrap().contains("SORTABLE UNF"));
}

#[test]
fn a_hit_begins_with_its_distances_and_the_field_of_sortby() {
    let documents = r#"a {"n":2,"v":[97]}
                       b {}"#;
    let schema = "ON JSON SCHEMA $.n AS n NUMERIC
                  $.v AS v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2";
    let shards = indexed(schema, documents);
    let table = r#"
        * SORTBY n -> [2 a {n=2 $={"n":2,"v":[97]}} b {$={}}]
        * SORTBY n RETURN 1 v -> [2 a {v=[97]} b {}]
        `*=>[KNN 1 @v $v AS d]` PARAMS 2 v a SORTBY n RETURN 3 v n d -> [1 a {d=0 n=2 v=[97]}]
    "#;
    check(table, |arguments| run(&shards, &format!("FT.SEARCH i {arguments}")));

    let shards = indexed("SCHEMA t TEXT SORTABLE t AS alias TAG SORTABLE", "a n 1 t Red");
    let table = "
        * SORTBY t -> [1 a {t=Red n=1}]
        * SORTBY alias -> [1 a {alias=red n=1 t=Red}]
    ";
    check(table, |arguments| run(&shards, &format!("FT.SEARCH i {arguments}")));
}

#[test]
fn return_has_the_key_and_numbers_without_trailing_zeros() {
    let shards = indexed("SCHEMA n NUMERIC id NUMERIC t TAG", "a n 1.0 id 9007199254740993 t 1.0");
    let table = "
        RETURN 4 __key __key AS k -> [1 a {__key=a k=a}]
        RETURN 3 n id t -> [1 a {n=1 id=9007199254740993 t=1.0}]
    ";
    check(table, |options| run(&shards, &format!("FT.SEARCH i * {options}")));
}

#[test]
fn an_aggregation_reads_columns_across_leaves_and_segments() {
    let sum = "FT.AGGREGATE i * GROUPBY 0 REDUCE SUM 1 @n AS sum";
    for count in [10, 1000] {
        let documents: Vec<_> = (1..=count).map(|n| format!("k{n} n {n}")).collect();
        let mut shards = indexed("SCHEMA n NUMERIC", &documents.join("\n"));
        // In its own segment, this document has the same number as `k1`.
        shards[0].write(&key("dirty"), item(&split(b"n 7")));

        let expected = count * (count + 1) / 2 + 7;
        assert_eq!(run(&shards, sum).unwrap(), format!("[1 {{sum={expected}}}]"));
    }
}
