//! Cursors export large results, and take no memory from writes.

use redis::Value;

use crate::archive::start_node;
use crate::common::world::World;
use crate::search::client::{Client, command, rows, vector};

/// The rows of a reply with a cursor, and of all further pages.
fn read_to_end(client: &mut Client, first: (Value, u64)) -> Vec<String> {
    let (page, mut cursor) = first;
    let mut found = rows(page);
    while cursor != 0 {
        let (page, next): (Value, u64) = client.call(&format!("FT.CURSOR READ docs {cursor}"));
        let page = rows(page);
        assert!(next == 0 || !page.is_empty(), "an empty page before the end");
        found.extend(page);
        cursor = next;
    }
    found
}

/// Writes 100 documents with 10 MB in all, and returns the text of each.
fn write_large_documents(client: &mut Client) -> String {
    let text = "x".repeat(100_000);
    client.run("FT.CREATE docs PREFIX 1 doc: SCHEMA size NUMERIC");
    for size in 0..100 {
        let mut write = command(&format!("HSET doc:{size} size {size} text"));
        client.send(write.arg(&text)).expect("written");
    }
    text
}

#[tokio::test]
async fn a_cursor_exports_more_than_fits_into_a_reply() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 1").await;
    let mut client = Client::new(&node.url);
    let text = write_large_documents(&mut client);

    let names = ["a", "b", "c", "d", "e", "f", "g"];
    let loads = names.map(|name| format!("LOAD 3 text AS {name}")).join(" ");
    let export = format!("FT.AGGREGATE docs * {loads} SORTBY 1 @size MAX 100 WITHCURSOR COUNT 1");
    let first: (Value, u64) = client.call(&export);

    // A page that is too large skips nothing.
    let read = format!("FT.CURSOR READ docs {} COUNT", first.1);
    client.assert_refused(&format!("{read} 99"), "at most 64 MiB");
    let second = client.call(&format!("{read} 10"));
    let mut found = rows(first.0);
    found.extend(read_to_end(&mut client, second));

    let fields = names.map(|name| format!("{name} {text}")).join(" ");
    assert!(found.into_iter().eq((0..100).map(|size| format!("{fields} size {size}"))));
}

#[tokio::test]
async fn open_cursors_leave_the_memory_to_writes() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 1 --max-memory 48MiB --watch-history 1MiB").await;
    let mut client = Client::new(&node.url);
    write_large_documents(&mut client);

    for _ in 0..5 {
        client.run("FT.AGGREGATE docs * LOAD * WITHCURSOR COUNT 1");
    }
    client.run("SET key value");

    // A cursor keeps groups in full. Three users fill the node's share.
    let grouped = "FT.AGGREGATE docs * LOAD 1 text GROUPBY 2 @size @text WITHCURSOR COUNT 1";
    for user in ["ann", "bob", "cy"] {
        client.run(&format!("ACL SETUSER {user} on >secret ~doc:* +@all"));
        let mut reader = Client::new(&node.url);
        reader.run(&format!("AUTH {user} secret"));
        reader.run(grouped);
        reader.assert_refused(grouped, "Too many cursors: a user");
    }
    client.assert_refused(grouped, "Too many cursors: a node");

    for number in 0..100 {
        client.run(&format!("SETRANGE key:{number} 100000 x"));
    }
}

#[tokio::test]
async fn the_pages_of_a_cursor_have_the_rows_of_its_aggregation() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 3").await;
    let mut client = Client::new(&node.url);
    let field = "point VECTOR HNSW 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2";
    client.run(&format!("FT.CREATE docs SCHEMA size NUMERIC title TEXT {field}"));
    for size in 0..20_u8 {
        let line = format!("HSET doc:{size} size {size} rest {} title word point", size % 3);
        // The replies are compared as text, so the vectors must be ASCII.
        let point = vector(f32::from_le_bytes([0, 0, size, 0x41]), 1);
        client.send(command(&line).arg(point)).expect("written");
    }

    for clauses in [
        "* LOAD *",
        "* LOAD * FILTER @rest>0 SORTBY 4 @rest DESC @size ASC",
        "* SORTBY 2 @size DESC LOAD 1 @__key LIMIT 3 14 FILTER @size!=9",
        "* LOAD 4 rest AS r __key APPLY upper(@__key) AS __key APPLY @r*2 AS r LOAD 1 title",
        "* INKEYS 4 doc:1 doc:3 doc:5 doc:7 LOAD 1 size",
        "word ADDSCORES LOAD 1 size SORTBY 2 @__score DESC MAX 15",
        "'*=>[KNN 8 @point $v AS far]' LOAD 2 size far PARAMS 2 v AAAA DIALECT 2",
        "* LOAD 1 rest GROUPBY 2 @rest @size",
    ] {
        let expected = rows(client.call(&format!("FT.AGGREGATE docs {clauses}")));
        for count in [3, 100] {
            let first =
                client.call(&format!("FT.AGGREGATE docs {clauses} WITHCURSOR COUNT {count}"));
            assert_eq!(read_to_end(&mut client, first), expected, "{clauses}");
        }
    }

    // A page shows the current fields of those documents that still match.
    let first = client
        .call("FT.AGGREGATE docs '@size:[0 3]' LOAD 1 rest SORTBY 1 @size WITHCURSOR COUNT 1");
    for write in ["DEL doc:1", "HSET doc:2 size 50", "HSET doc:3 rest 7", "HSET doc:0 size 3"] {
        client.run(write);
    }
    assert_eq!(read_to_end(&mut client, first), ["rest 0 size 0", "rest 7 size 3"]);
}
