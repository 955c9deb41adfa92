//! Invalid definitions, queries and vectors.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::archive::start_node;
use crate::common::world::World;
use crate::search::client::{Client, NO_REPLY, command, is_retryable, sorted, vector};

const NEAREST: &str = "*=>[KNN 5 @point $vector AS distance]";

const INVALID_COMMANDS: &[&str] = &[
    "FT.CREATE docs SCHEMA other TAG",
    "FT.CREATE new SCHEMA a TAG b UNKNOWN",
    "FT.CREATE new PREFIX 18446744073709551615 a SCHEMA a TAG",
    "FT.CREATE new ON JSON SCHEMA $.[[ AS a TAG",
    "FT.CREATE new SCHEMA a VECTOR FLAT 6 TYPE FLOAT32 DIM 0 DISTANCE_METRIC L2",
    "FT.CREATE new SCHEMA a VECTOR FLAT 6 TYPE FLOAT32 DIM 4294967296 DISTANCE_METRIC L2",
    "FT.CREATE new SCHEMA a VECTOR HNSW 8 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2 M 4294967296",
    "FT.ALTER docs SCHEMA ADD added TAG color TAG",
    "FT.DROPINDEX docs DD extra",
    "FT.SEARCH docs @added:{a} DIALECT 2",
    "FT.SEARCH docs @color:{red DIALECT 2",
    "FT.SEARCH docs '@size:[one two]' DIALECT 2",
    "FT.SEARCH docs '@size:[$missing 1]' DIALECT 2",
    "FT.SEARCH docs * LIMIT -1 1",
    "FT.SEARCH docs * LIMIT 18446744073709551615 18446744073709551615",
    "FT.SEARCH docs * RETURN 9223372036854775807 a",
    "FT.SEARCH docs * PARAMS 3 a b c",
    "FT.SEARCH docs '*=>[KNN -1 @point $v]' PARAMS 2 v 12345678 DIALECT 2",
    "FT.SEARCH docs '*=>[KNN 1 @color $v]' PARAMS 2 v 12345678 DIALECT 2",
    "FT.AGGREGATE docs * GROUPBY 9223372036854775807 @color",
    "FT.AGGREGATE docs * APPLY 1+ AS sum",
];

#[tokio::test]
async fn invalid_definitions_queries_and_vectors_change_nothing_and_crash_nothing() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 3").await;
    let mut client = Client::new(&node.url);
    let field = "point VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC COSINE";
    client.run(&format!("FT.CREATE docs SCHEMA color TAG size NUMERIC title TEXT {field}"));
    let mut write = command("HSET valid color red size 1 title 'hello world' point");
    client.send(write.arg(vector(1.0, 2))).expect("written");

    check_commands(&mut client);
    check_vectors(&mut client);
    send_mutated_queries(&mut client);

    assert_eq!(client.indexes(), ["docs"]);
    assert_eq!(sorted(client.call("KEYS *")), ["invalid", "valid"]);
    assert_eq!(client.keys("docs", "@title:hello"), ["valid"]);
    let log = std::fs::read_to_string(node.launch.log()).expect("a log");
    assert!(!log.contains("panicked"), "{log}");
}

/// Checks that an error is a reply, and does not make a client retry.
#[track_caller]
fn assert_final(request: &str, error: &str) {
    assert!(!error.starts_with(NO_REPLY) && !is_retryable(error), "{request:.200}: {error}");
}

fn check_commands(client: &mut Client) {
    for line in INVALID_COMMANDS {
        assert_final(line, &client.send(&command(line)).expect_err(line));
    }

    let nested = format!("{}1{}", "(".repeat(20_000), ")".repeat(20_000));
    for line in [
        format!("FT.SEARCH docs {nested} DIALECT 2"),
        format!("FT.AGGREGATE docs * FILTER {nested}"),
        format!("FT.CREATE new FILTER {nested} SCHEMA a TAG"),
        format!("FT.CREATE new ON JSON SCHEMA $[?{nested}] AS a TAG"),
    ] {
        assert_final(&line, &client.send(&command(&line)).expect_err("nested too deeply"));
    }

    client.assert_refused("FT.SEARCH docs hello HIGHLIGHT", "HIGHLIGHT");
    client.assert_refused("FT.CREATE new SCHEMA a GEOSHAPE", "GEOSHAPE");
}

fn check_vectors(client: &mut Client) {
    let valid = vector(1.0, 2);
    for invalid in [vec![0; 7], vector(1.0, 3), vector(f32::NAN, 2), vector(f32::INFINITY, 2)] {
        let mut search = command(&format!("FT.SEARCH docs '{NEAREST}' DIALECT 2 PARAMS 2 vector"));
        assert_final(NEAREST, &client.send(search.arg(&invalid)).expect_err("an invalid vector"));

        // As in Redis, a hash with such a vector is stored, but leaves the index.
        client.send(command("HSET invalid color red point").arg(&valid)).expect("written");
        assert_eq!(client.keys("docs", "@color:{red}"), ["invalid", "valid"]);
        client.send(command("HSET invalid point").arg(&invalid)).expect("written");
        assert_eq!(client.call::<Vec<u8>>("HGET invalid point"), invalid);
        assert_eq!(client.keys("docs", "@color:{red}"), ["valid"]);
        assert_eq!(client.nearest("docs", NEAREST, &valid), ["valid"]);
        assert!(client.info::<usize>("docs", "hash_indexing_failures") > 0);
    }
}

/// Replaces random bytes of a valid query. Each result is fine, and so is each final error.
fn send_mutated_queries(client: &mut Client) {
    const QUERY: &str =
        r#"(@color:{red|bl*} -@size:[(2 +inf] ~%helo% @title:"hello world")=>[KNN 2 @point $v]"#;
    const BYTES: &[u8] = b"()[]{}|-~*%@$:\\\"' 09\0\xff";
    let mut search = |query: &[u8]| {
        let options = ("DIALECT", 2, "PARAMS", 2, "v", vector(1.0, 2));
        client.send(command("FT.SEARCH docs").arg(query).arg(options))
    };
    search(QUERY.as_bytes()).expect("the original is valid");

    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..1000 {
        let mut query = QUERY.as_bytes().to_vec();
        for _ in 0..2 {
            query[rng.random_range(0..QUERY.len())] = BYTES[rng.random_range(0..BYTES.len())];
        }
        if let Err(error) = search(&query) {
            assert_final(&String::from_utf8_lossy(&query), &error);
        }
    }
}
