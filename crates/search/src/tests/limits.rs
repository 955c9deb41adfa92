//! The cost of queries, and hostile input.

use keyspace::redis::error::Abort;
use rand::prelude::*;
use serde_json::json;

use super::queries::shop;
use super::*;
use crate::fuzz;

const CORPUS: [&[u8]; 2] = [
    include_bytes!("../../../../fuzz/corpus/search/hashes"),
    include_bytes!("../../../../fuzz/corpus/search/json"),
];

fn numbered(count: usize, line: fn(usize) -> String) -> String {
    (0..count).map(line).collect::<Vec<_>>().join("\n")
}

/// The estimated memory of an index of a shard's items, before any of them is indexed.
fn estimate_bytes(shard: &Shard) -> usize {
    let items: Vec<_> = shard.items.clone().into_iter().collect();
    let empty = Shard::new(shard.index.definition()).index;
    empty.estimate_bytes_per_key(&items, items.len()) * items.len()
}

#[test]
fn a_selective_query_does_not_visit_the_other_documents() {
    let shards = indexed(
        "SCHEMA id TAG t TEXT n NUMERIC v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2",
        &numbered(2000, |n| format!("k{n} id all,{n} t `all w{n}` n {n} v a")),
    );
    let within_100_steps = |query: &str| {
        let command = format!("FT.SEARCH i `{query}` LIMIT 0 1 DIALECT 2 PARAMS 2 v a");
        execute(&request(&shards, &command).unwrap(), &shards, &Budget::of_steps(100)).err()
    };

    for query in [
        "*",
        "%zzz%",
        "*` SORTBY n `DESC",
        "@id:{7}",
        "@id:{all} all @n:[0 inf] -@id:{8} *ll @id:{7}",
        "\"all w7\" | w1999* | @n:[5 6]",
        "@id:{7}=>[KNN 5 @v $v]",
        "@v:[VECTOR_RANGE 1 $v] @id:{7}",
    ] {
        assert_eq!(within_100_steps(query), None, "{query}");
    }
    for query in ["@id:{all}", "-all", "*x", "*=>[KNN 5 @v $v]"] {
        assert_eq!(within_100_steps(query), Some(Abort::Timeout.into()), "{query}");
    }

    let [Shard { index, items, .. }] = &shards;
    let actual = index.stats().heap_bytes;
    let freed: usize = items.keys().map(|key| index.bytes_of(key)).sum();
    let estimate = estimate_bytes(&shards[0]);
    assert!((actual / 2..=actual).contains(&freed), "{freed} of {actual}");
    assert!((actual / 2..2 * actual).contains(&estimate), "{estimate} for {actual}");
}

#[test]
fn huge_and_deep_queries_are_refused() {
    let shop = shop();
    let deepest = format!("`{}shoe{}`", "(* ".repeat(127), ")=>{$weight:1}".repeat(127));
    assert_eq!(search(&shop, &deepest).unwrap().total, 2);

    for (piece, error) in [("(", "nest"), ("-", "nest"), ("@title:", "nest"), ("$p ", "too large")]
    {
        let arguments = format!("`{}` PARAMS 2 p {}", piece.repeat(1000), "x".repeat(10_000));
        assert!(search(&shop, &arguments).unwrap_err().into_text().contains(error), "{piece}");
    }
}

#[test]
fn schemas_documents_and_replies_are_bounded() {
    let schema = |count| format!("SCHEMA {}", numbered(count, |n| format!("f{n} TEXT")));
    assert!(define(&schema(129)).is_err());

    let mut shards = indexed(&schema(128), "a f127 last");
    assert_eq!(search(&shards, "@f127:last").unwrap().total, 1);

    let huge = bytes::Bytes::from(vec![b'x'; 5 << 20]);
    shards[0].write(&key("a"), item(&["f0".into(), huge.clone()]));
    shards[0].write(&key("b"), item(&["other".into(), huge]));
    assert_eq!(run(&shards, "FT.SEARCH i * NOCONTENT").unwrap(), "[1 b]");

    let copies = format!("* RETURN 60 {}", numbered(20, |n| format!("other AS copy{n}")));
    assert_eq!(search(&shards, &copies).err(), Some(Abort::ReplyLimit.into()));
}

#[test]
fn a_schema_cannot_multiply_a_document() {
    let failures = |copies: usize| {
        let schema = format!("SCHEMA {}", numbered(copies, |n| format!("f AS f{n} TAG")));
        let [shard] = indexed(&schema, &format!("k f {}", "x".repeat(4000)));
        shard.index.stats().failures
    };
    assert_eq!([8, 9].map(failures), [0, 1]);
}

#[test]
fn sortable_fields_cannot_multiply_a_value() {
    let schema = format!("SCHEMA {}", numbered(100, |n| format!("f AS f{n} TAG SORTABLE NOINDEX")));
    let shards = indexed(&schema, &numbered(256, |n| format!("k{n} f {}", 999 - n)));
    let bytes_per_cell = shards[0].index.stats().heap_bytes / 256 / 100;
    assert!(bytes_per_cell < 32, "{bytes_per_cell}");
    assert_eq!(run(&shards, "FT.SEARCH i * NOCONTENT SORTBY f99 LIMIT 0 1").unwrap(), "[256 k255]");
}

#[test]
fn the_widest_schema_has_enough_steps_for_its_paths() {
    let schema = format!("ON JSON SCHEMA {}", numbered(1024, |n| format!("$.field{n} NUMERIC")));
    for members in [1, 30, 1024] {
        let object: serde_json::Value = (0..members).map(|n| (format!("field{n}"), n)).collect();
        assert_eq!(
            indexed(&schema, &format!("k {object}"))[0].index.stats().documents,
            1,
            "{members}"
        );
    }
}

#[test]
fn a_path_cannot_multiply_a_vector() {
    let failures = |copies: usize, vectors: usize| {
        let path = format!("$[{}][*]", vec!["0"; copies].join(","));
        let field = "VECTOR FLAT 6 TYPE FLOAT64 DIM 1000 DISTANCE_METRIC L2";
        let document = format!("k {}", json!([vec![vec![0; 1000]; vectors]]));
        let [shard] = indexed(&format!("ON JSON SCHEMA {path} {field}"), &document);
        shard.index.stats().failures
    };
    assert_eq!([failures(1, 40), failures(8, 4), failures(10, 4)], [0, 0, 1]);
}

#[test]
fn each_vector_of_a_document_counts_as_time_and_memory() {
    let schema = "ON JSON SCHEMA $[*] AS v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2";
    let shards = indexed(schema, &format!("k {}", json!(vec![[97]; 5000])));
    let command = "FT.SEARCH i `*=>[KNN 5 @v $v AS d]` RETURN 2 d v PARAMS 2 v c";
    assert_eq!(run(&shards, command).unwrap(), "[1 k {d=4 v=[97]}]");

    let hurried = request(&shards, &command.replace("RETURN 2 d v", "NOCONTENT")).unwrap();
    let result = execute(&hurried, &shards, &Budget::of_steps(4000));
    assert_eq!(result.err(), Some(Abort::Timeout.into()));

    let actual = shards[0].index.stats().heap_bytes;
    for bytes in [shards[0].index.bytes_of(&key("k")), estimate_bytes(&shards[0])] {
        assert!((actual / 2..3 * actual).contains(&bytes), "{bytes} for {actual}");
    }
}

#[test]
fn the_properties_of_a_filter_are_validated_and_charged() {
    let error = define(r"FILTER @\$\[ ON JSON SCHEMA $.n NUMERIC").unwrap_err();
    assert!(error.into_text().contains("expected a selector"));

    let unused = numbered(200, |n| format!("+ @p{n}"));
    let definition = define(&format!("FILTER `0 && (0 {unused})` SCHEMA n NUMERIC")).unwrap();
    let hash = item(&split(b"n 1")).unwrap();
    let contains = definition.contains(&key("k"), &hash, 0, &Budget::of_steps(100));
    assert_eq!(contains, Err(Abort::Timeout.into()));
}

#[test]
fn nested_weights_leave_a_score_finite() {
    let query = format!("`{}shoe{}`", "(".repeat(60), ")=>{$weight:1e6}".repeat(60));
    assert!(search(&shop(), &query).unwrap().hits[0].score.is_finite());
}

#[test]
fn the_estimate_of_a_document_includes_all_its_tags_and_no_unindexed_field() {
    let estimate = |fields: String| {
        estimate_bytes(
            &indexed("SCHEMA title TEXT tags TAG", &format!("k title short {fields}"))[0],
        )
    };
    let tags = numbered(1000, |n| format!("{n},")).replace('\n', "");
    assert!(estimate(format!("tags {tags}")) > 10_000);
    assert_eq!(estimate(format!("rest {tags}")), estimate(String::new()));
}

#[test]
fn the_estimate_learns_from_the_indexed_documents() {
    // Stop words take no memory.
    let documents = numbered(500, |n| format!("k{n} t `{}`", "their ".repeat(100)));
    let [shard] = indexed("SCHEMA t TEXT", &documents);
    let actual = shard.index.stats().heap_bytes;
    assert!(estimate_bytes(&shard) > 5 * actual);

    let sample: Vec<_> = shard.items.into_iter().take(5).collect();
    let learned = shard.index.estimate_bytes_per_key(&sample, sample.len()) * 500;
    assert!((actual / 2..2 * actual).contains(&learned), "{learned} for {actual}");
}

#[test]
fn sorting_and_grouping_by_sortable_fields_read_no_items() {
    let mut shards = indexed("SCHEMA tag TAG SORTABLE n NUMERIC", "a tag y n 1\nb tag x n 2");
    shards[0].items.clear();
    let table = "
        FT.SEARCH i * NOCONTENT SORTBY tag -> [2 b a]
        FT.AGGREGATE i * GROUPBY 1 @tag REDUCE SUM 1 @n AS n -> [2 {tag=x n=2} {tag=y n=1}]";
    check(table, |command| run(&shards, command));
}

#[test]
fn a_corrupt_result_of_a_shard_causes_no_panic() {
    let shop = shop();
    let hybrid = "FT.HYBRID i SEARCH shoe VSIM @v aa";
    for command in ["FT.SEARCH i * SORTBY n", hybrid, "FT.INFO i", "FT.TAGVALS i tag"] {
        let request = request(&shop, command).unwrap();
        let valid = request.run(&shop[0].index, &shop[0], &unlimited()).unwrap();
        for index in 0..valid.len() {
            assert!(request.merge(&[valid.slice(..index)], &unlimited()).is_err());

            let mut corrupt = valid.to_vec();
            corrupt[index] ^= 0x81;
            if let Ok(outcome) = request.merge(&[corrupt.into(), valid.clone()], &unlimited()) {
                outcome.into_reply(Protocol::Resp3, &unlimited()).unwrap();
            }
        }
    }
}

#[test]
fn mutated_commands_cause_no_panic() {
    assert_eq!(CORPUS.map(fuzz::commands), [5, 4]);

    let mut random = StdRng::seed_from_u64(0);
    for original in CORPUS.iter().cycle().take(1000) {
        let mut script = original.to_vec();
        for _ in 0..random.random_range(1..5) {
            let from = random.random_range(0..original.len() - 8);
            let inserted = &original[from..from + random.random_range(0..8)];
            let at = random.random_range(0..script.len() - 3);
            script.splice(at..at + random.random_range(0..3), inserted.iter().copied());
        }
        fuzz::commands(&script);
    }
}

#[test]
fn a_document_that_is_costly_for_its_size_or_panics_is_invalid_whether_dirty_or_indexed() {
    let deep = |depth| format!("{}1{}", "[".repeat(depth), "]".repeat(depth));
    let repetitive = json!({"a": vec!["y"; 5000], "s": "x".repeat(100_000)}).to_string();
    for (path, name, text) in [
        ("$..*..*..*..*..x", "deep", deep(20)),
        ("$..[?(@..[?(@..[?(@..x)])])]", "nested", deep(30)),
        ("$.a[?(@==$.s)]", "repetitive", repetitive),
        ("$.x", PANICKING_KEY, deep(1)),
    ] {
        let mut shards = indexed(&format!("ON JSON SCHEMA {path} AS x TAG"), "flat [1]");
        shards[0].write(&key(name), item(&[text.into()]));
        assert_eq!(run(&shards, "FT.SEARCH i * NOCONTENT").unwrap(), "[1 flat]", "{name}");

        shards[0].catch_up(usize::MAX);
        assert_eq!(run(&shards, "FT.SEARCH i * NOCONTENT").unwrap(), "[1 flat]");
        assert_eq!(shards[0].index.stats().failures, 1);

        shards[0].write(&key(name), None);
        shards[0].catch_up(usize::MAX);
        assert_eq!(shards[0].index.stats().failures, 0);
    }
}

#[test]
fn nesting_does_not_multiply_the_work_to_parse() {
    const TAIL_BYTES: usize = 50_000;

    let schema = "SCHEMA t TEXT v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2";
    let shards = indexed(schema, "k t x");
    let scanned_bytes = |depth: usize, tail: &str| {
        let query = format!("{}x {tail}", "@t:".repeat(depth));
        SCANNED_BYTES.set(0);
        request(&shards, &format!("FT.SEARCH i `{query}` DIALECT 1 PARAMS 2 v a")).unwrap();
        SCANNED_BYTES.get()
    };

    // All levels end before the tail. They must not each scan it for an operator or attributes.
    let string = format!("\"{}\"", "x".repeat(TAIL_BYTES));
    let arrow = format!("=>{}[KNN 1 @v $v]", " ".repeat(TAIL_BYTES));
    for tail in [string, arrow] {
        let shallow = scanned_bytes(1, &tail);
        let deep = scanned_bytes(120, &tail);
        assert!(deep < 2 * shallow, "`{tail:.4}`: {deep} bytes, but {shallow} without nesting");
        assert!((TAIL_BYTES..5 * TAIL_BYTES).contains(&shallow), "`{tail:.4}`: {shallow} bytes");
    }
}
