//! `FT.HYBRID` ranks over all shards, and has the guarantees of other searches.

use std::collections::HashMap;

use redis::{Value, from_redis_value};

use crate::archive::start_node;
use crate::common::world::World;
use crate::search::client::{Client, IN_SCRIPT, NOTHING};

/// A vector has one byte, so it can be written as a letter.
const SCHEMA: &str = "SCHEMA text TEXT point VECTOR HNSW 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2";

#[tokio::test]
async fn ranks_count_the_documents_of_all_shards_in_both_protocols() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 3").await;
    let mut client = Client::new(&node.url);
    client.run(&format!("FT.CREATE docs {SCHEMA}"));
    client.run("FT.ALIASADD alias docs");
    for (count, letter) in (1..).zip('a'..='z') {
        client.run(&format!("HSET {letter} text '{}' point {letter}", "red ".repeat(count)));
    }

    // The text ranks z, y, x, w, and the vector a, b.
    let line = "FT.HYBRID alias SEARCH red SCORER DISMAX VSIM @point $vector KNN 2 K 2 \
                COMBINE RRF 4 CONSTANT 0 WINDOW 4 PARAMS 2 vector a";
    let expected = ["a 1", "z 1", "b 0.5", "y 0.5", "x 0.333333333333", "w 0.25"];
    let reply = client.call(line);
    assert!(matches!(reply, Value::Array(_)), "{reply:?}");
    assert_eq!(results(reply), expected);

    client.run("HELLO 3");
    let reply = client.call(line);
    assert!(matches!(reply, Value::Map(_)), "{reply:?}");
    assert_eq!(results(reply), expected);

    let error = client.multi(&[line]).expect_err("the index has several shards");
    assert!(error.contains("can't search several shards"), "{error}");
}

#[tokio::test]
async fn both_rankings_have_each_acknowledged_write() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 3").await;
    let mut writer = Client::new(&node.url);
    let mut reader = Client::new(&node.url);
    writer.run(&format!("FT.CREATE docs {SCHEMA}"));

    let line = "FT.HYBRID docs SEARCH red VSIM @point a COMBINE RRF 2 CONSTANT 0 \
                LOAD 2 @__score @text";
    for number in 0..30 {
        writer.run(&format!("HSET doc:{number} text red point a"));
        assert_eq!(results(reader.call(line)), ["2 red"]);
        writer.run(&format!("HSET doc:{number} text blue"));
        assert_eq!(results(reader.call(line)), ["1 blue"]);
        writer.run(&format!("HDEL doc:{number} point"));
        assert_eq!(results(reader.call(line)), NOTHING);
    }
}

#[tokio::test]
async fn a_user_with_rights_on_the_prefix_searches_in_transactions_and_scripts() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 3").await;
    let mut client = Client::new(&node.url);
    client.run(&format!("FT.CREATE docs PREFIX 1 {{own}}: {SCHEMA}"));
    client.run("ACL SETUSER ann on >pass ~{own}:* +@all");
    client.run("ACL SETUSER bob on >pass ~* +@all -@search");
    client.run("AUTH ann pass");

    // Only the filter needs the words of the uncommitted document.
    let line = "FT.HYBRID docs SEARCH * VSIM @point a FILTER red COMBINE RRF 2 CONSTANT 0";
    let mut replies = client.multi(&["HSET {own}:1 text red point a", line]).expect("executed");
    assert_eq!(results(replies.remove(1)), ["{own}:1 2"]);
    assert_eq!(results(client.call(&format!("{IN_SCRIPT} {line}"))), ["{own}:1 2"]);
    assert_eq!(results(client.call(line)), ["{own}:1 2"]);

    client.run("AUTH bob pass");
    client.assert_refused(line, "NOPERM");
}

/// The values of each row of a reply, which must have all rows.
#[track_caller]
fn results(reply: Value) -> Vec<String> {
    let mut entries: HashMap<String, Value> = from_redis_value(reply).expect("a map");
    let mut entry = |name: &str| entries.remove(name).expect(name);
    assert_eq!(entry("warnings"), Value::Array(Vec::new()));
    assert!(from_redis_value::<f64>(entry("execution_time")).expect("a time") > 0.0);

    let mut rows = Vec::new();
    for row in entry("results").into_sequence().expect("a list") {
        let properties = row.into_map_iter().expect("a map");
        let values = properties.map(|(_, value)| from_redis_value(value).expect("a string"));
        rows.push(values.collect::<Vec<String>>().join(" "));
    }
    assert_eq!(from_redis_value::<usize>(entry("total_results")).expect("a total"), rows.len());
    rows
}
