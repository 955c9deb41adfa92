//! The results of several shards are merged into that of one server.

use redis::Value;

use crate::archive::start_node;
use crate::common::world::World;
use crate::search::client::{Client, command, hits, rows, vector};

#[tokio::test]
async fn pages_neighbors_groups_and_cursors_cover_all_shards() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 3").await;
    let mut client = Client::new(&node.url);
    for algorithm in ["FLAT", "HNSW"] {
        let field = format!("point VECTOR {algorithm} 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2");
        client.run(&format!("FT.CREATE {algorithm} SCHEMA size NUMERIC rest TAG {field}"));
    }
    for size in 0..100_u8 {
        let mut write = command(&format!("HSET doc:{size} size {size} rest {} point", size % 3));
        client.send(write.arg(vector(f32::from(size), 2))).expect("written");
    }

    check_pages(&mut client);
    check_groups(&mut client);
    check_neighbors(&mut client);
    check_cursors(&mut client);
}

#[tokio::test]
async fn a_document_with_several_vectors_is_found_once_by_its_nearest() {
    const NEAREST: &str = "*=>[KNN 2 @point $vector AS distance]";
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 3").await;
    let mut client = Client::new(&node.url);
    let field = "$[*] AS point VECTOR HNSW 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2";
    client.run(&format!("FT.CREATE chunks ON JSON SCHEMA {field}"));
    client.run("JSON.SET a $ [[9],[1],[2]]");
    client.run("JSON.SET b $ [null,[3]]");
    client.run("JSON.SET c $ [[4],[5]]");
    client.run("JSON.SET invalid $ [[0],[0,0]]");

    let origin = vector(0.0, 1);
    assert_eq!(client.nearest("chunks", NEAREST, &origin), ["a", "b"]);
    let options = "GROUPBY 0 REDUCE SUM 1 @distance AS sum DIALECT 2 PARAMS 2 vector";
    let mut sum = command(&format!("FT.AGGREGATE chunks '{NEAREST}' {options}"));
    assert_eq!(rows(client.send(sum.arg(&origin)).expect("a sum")), ["sum 10"]);

    client.run("JSON.ARRAPPEND c $ [0]");
    assert_eq!(client.nearest("chunks", NEAREST, &origin), ["c", "a"]);
}

fn check_pages(client: &mut Client) {
    let (total, keys) = hits(client.call("FT.SEARCH FLAT * NOCONTENT SORTBY size DESC LIMIT 40 3"));
    assert_eq!(total, 100);
    assert_eq!(keys, ["doc:59", "doc:58", "doc:57"]);

    // Ties go by key, so no page repeats a hit of another.
    let mut paged = Vec::new();
    for offset in (0..100).step_by(7) {
        let line = format!("FT.SEARCH FLAT * NOCONTENT SORTBY rest LIMIT {offset} 7");
        paged.extend(hits(client.call(&line)).1);
    }
    let expected = ["@rest:{0}", "@rest:{1}", "@rest:{2}"].map(|query| client.keys("FLAT", query));
    assert_eq!(paged, expected.concat());
}

fn check_groups(client: &mut Client) {
    let reducers = "REDUCE COUNT 0 AS count REDUCE AVG 1 @size AS mean";
    let line = format!("FT.AGGREGATE FLAT * GROUPBY 1 @rest {reducers} SORTBY 2 @mean DESC");
    assert_eq!(
        rows(client.call(&line)),
        ["rest 2 count 33 mean 50", "rest 0 count 34 mean 49.5", "rest 1 count 33 mean 49"]
    );

    let line = "FT.AGGREGATE FLAT * GROUPBY 0 REDUCE COUNT_DISTINCT 1 @rest AS rests";
    assert_eq!(rows(client.call(line)), ["rests 3"]);
}

fn check_neighbors(client: &mut Client) {
    const NEAREST: &str = "*=>[KNN 3 @point $vector AS distance]";
    const FILTERED: &str = "@rest:{0}=>[KNN 3 @point $vector AS distance]";
    let point = vector(50.25, 2);
    for index in ["FLAT", "HNSW"] {
        assert_eq!(client.nearest(index, NEAREST, &point), ["doc:50", "doc:51", "doc:49"]);
        assert_eq!(client.nearest(index, FILTERED, &point), ["doc:51", "doc:48", "doc:54"]);
    }

    // An aggregation gets three neighbors in all, not three of each shard.
    let options = "GROUPBY 0 REDUCE SUM 1 @size AS sum DIALECT 2 PARAMS 2 vector";
    let mut sum = command(&format!("FT.AGGREGATE FLAT '{NEAREST}' {options}"));
    assert_eq!(rows(client.send(sum.arg(&point)).expect("a sum")), ["sum 150"]);

    // A replaced vector counts at its new position, and a removed one displaces no neighbor.
    client.send(command("HSET doc:0 point").arg(&point)).expect("written");
    client.run("HDEL doc:50 point");
    for index in ["FLAT", "HNSW"] {
        assert_eq!(client.nearest(index, NEAREST, &point), ["doc:0", "doc:51", "doc:49"]);
    }
}

fn check_cursors(client: &mut Client) {
    const OPEN: &str = "FT.AGGREGATE FLAT * SORTBY 2 @size ASC MAX 100 WITHCURSOR COUNT 30";
    let (_, deleted): (Value, u64) = client.call(OPEN);
    client.run(&format!("FT.CURSOR DEL FLAT {deleted}"));
    client.assert_refused(&format!("FT.CURSOR READ FLAT {deleted}"), "Cursor not found");

    // A later write does not change the pages.
    let (page, mut cursor): (Value, u64) = client.call(OPEN);
    let mut found = rows(page);
    assert_eq!(found.len(), 30);
    client.run("DEL doc:99");
    for _ in 0..3 {
        let (page, next): (Value, u64) = client.call(&format!("FT.CURSOR READ FLAT {cursor}"));
        found.extend(rows(page));
        cursor = next;
    }
    assert_eq!(cursor, 0);
    assert_eq!(found, (0..100).map(|size| format!("size {size}")).collect::<Vec<_>>());
}
