//! Searches at the different ports of nodes, and with their flags.

use redis::{Value, pipe};

use crate::archive::start_node;
use crate::common::metrics::Metrics;
use crate::common::node::url_of;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, port_of};
use crate::search::client::{Client, command, documents, rows, vector};

#[tokio::test]
async fn a_cursor_is_read_and_deleted_through_another_node() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let mut first = Client::new(&dev.url);
    let mut second = Client::new(&url_of(port_of(&dev.url) + 1));
    first.run("FT.CREATE docs SCHEMA size NUMERIC");
    first.run_all((0..5).map(|size| format!("HSET doc:{size} size {size}")));

    // A node skips another one until that has answered a probe in time.
    let (old, (page, cursor)) = until("the second node finds a cursor", async || {
        let open = "FT.AGGREGATE docs * LOAD 1 @size SORTBY 2 @size ASC WITHCURSOR COUNT 1";
        let (_, cursor): (Value, u64) = first.call(open);
        let read = command(&format!("FT.CURSOR READ docs {cursor}"));
        let reply = read.query::<(Value, u64)>(&mut second.connection);
        reply.map(|reply| (cursor, reply)).map_err(|error| error.to_string())
    })
    .await;
    assert_eq!(rows(page), ["size 1"]);

    // A client that has missed that reply can't skip its page.
    first.assert_refused(&format!("FT.CURSOR READ docs {old}"), "Cursor not found");

    let read = format!("FT.CURSOR READ docs {cursor}");
    assert_eq!(rows(first.call::<(Value, u64)>(&read).0), ["size 2"]);

    let delete = command(&format!("FT.CURSOR DEL docs {cursor}"));
    until("the second node deletes it", async || second.send(&delete)).await;
    first.assert_refused(&read, "Cursor not found");
}

#[tokio::test]
async fn a_cluster_port_searches_all_shards_and_its_flush_keeps_the_indexes() {
    let mut world = World::new();
    let ports = [world.port(), world.port()];
    let flags = format!("--shards 2 --redis-cluster-port {}", ports[0]);
    let node = start_node(&mut world, &flags).await;
    let mut main = Client::new(&node.url);
    main.run_all((0..20).map(|size| format!("HSET doc:{size} size {size}")));

    let [mut first, mut second] = ports.map(|port| Client::new(&url_of(port)));
    first.run("FT.CREATE docs SCHEMA size NUMERIC");
    assert_eq!(first.keys("docs", "*"), documents(0..20));
    assert_eq!(second.keys("docs", "@size:[5 14]"), documents(5..15));

    first.run("FLUSHALL");
    let left: usize = main.call("DBSIZE");
    assert!((1..20).contains(&left), "{left} keys are left");
    assert_eq!(first.keys("docs", "*").len(), left);
}

#[tokio::test]
async fn without_vector_graphs_a_large_index_is_scanned() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 1 --no-vector-graphs").await;
    let mut client = Client::new(&node.url);
    client.run("FT.CREATE docs SCHEMA point VECTOR HNSW 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2");

    // Without the flag, this many vectors get a graph.
    let mut writes = pipe();
    for number in 0..11_000_u16 {
        writes.cmd("HSET").arg((format!("doc:{number}"), "point", vector(f32::from(number), 2)));
    }
    writes.exec(&mut client.connection).expect("written");

    let replica = format!("{}/shards/shard-1", node.url);
    let metric = async |name: &str| Metrics::of(&world.http, &replica).await.value(name);
    until("all keys are indexed", async || {
        let indexed = metric("sage_search_documents").await;
        if indexed == Some(11_000.0) { Ok(()) } else { Err(format!("{indexed:?}")) }
    })
    .await;
    assert_eq!(metric("sage_search_graph_backlog_vectors").await, Some(0.0));

    let found = client.nearest("docs", "*=>[KNN 2 @point $vector AS distance]", &vector(50.25, 2));
    assert_eq!(found, ["doc:50", "doc:51"]);
    assert_eq!(metric("sage_search_graph_searches_total").await, Some(0.0));
}

#[tokio::test]
async fn only_valkey_glide_gets_the_replies_and_defaults_of_valkey() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 1").await;
    let mut client = connect(&node.url);
    client.call("HELLO 3");
    client.call("FT.CREATE docs SCHEMA t TAG");
    client.call("HSET a t x");
    client.call("HSET b t y");
    client.call("JSON.SET doc $ 1");

    client.call("CLIENT SETINFO LIB-NAME redis-py");
    assert_eq!(client.call("JSON.TYPE doc $"), "[[integer]]");
    assert!(client.call("FT.SEARCH docs *").starts_with("map"));

    client.call("CLIENT SETINFO LIB-NAME GlidePy(haystack)");
    for (line, expected) in [
        ("FT.SEARCH docs @t:{x} WITHSCORES", "[:1 a 1 [t x]]"),
        ("FT.AGGREGATE docs @t:{x} LOAD 1 t", "[:1 [t x]]"),
        ("FT._LIST", "[docs]"),
        ("JSON.TYPE doc $", "[integer]"),
        ("JSON.TYPE doc .", "integer"),
        ("JSON.NUMINCRBY doc . 1", "2"),
        ("MULTI", "OK"),
        ("JSON.NUMMULTBY doc $ 3", "QUEUED"),
        ("EXEC", "[[6]]"),
        ("FT.SEARCH docs -@t:{x}@t:{y} NOCONTENT", "[:1 b]"),
        ("FT.SEARCH docs -@t:{x}@t:{y} NOCONTENT DIALECT 1", "[:2 a b]"),
    ] {
        assert_eq!(client.call(line), expected, "{line}");
    }
    assert!(client.call("FT.INFO docs").starts_with("[index_name docs "));
    assert!(client.call("HGETALL a").starts_with("map"));
}

#[tokio::test]
async fn the_commands_of_other_modules_are_refused_with_an_alternative() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 1").await;
    let mut client = Client::new(&node.url);
    for name in ["BF.ADD", "cf.add", "TOPK.ADD", "TS.ADD", "vadd", "arset"] {
        let expected = format!("ERR unknown command '{name}', which SageDB leaves out: ");
        client.assert_refused(&format!("{name} key 1"), &expected);
    }
}
