//! An import runs at the speed of the indexer, and harms no other client.
//!
//! Many indexes on the same keys make indexing much slower than writing, on any machine.

use std::thread::{self, JoinHandle};

use redis::{Pipeline, RedisResult, pipe};

use crate::archive::start_node;
use crate::common::metrics::Metrics;
use crate::common::until::until;
use crate::common::world::World;
use crate::redis::connections::Raw;
use crate::search::client::{Client, IN_SCRIPT, command, hits};

const IMPORTERS: usize = 32;
const COUNT: &str = "FT.SEARCH index-0 * LIMIT 0 0";

/// Creates `index-0` and so on.
pub(super) fn create_indexes(client: &mut Client, count: u32) {
    let create = |number| format!("FT.CREATE index-{number} PREFIX 1 doc: SCHEMA text TEXT");
    client.run_all((0..count).map(create));
}

/// Atomically writes documents that take much time to index, but little memory.
pub(super) fn write_long_documents(client: &mut Client, count: usize) {
    client.run(&format!("HSET {{all}}model text '{}'", "x ".repeat(32 * 1024)));
    let copy = "redis.call(\"COPY\", KEYS[1], \"doc:{all}\" .. number)";
    client.run(&format!("EVAL 'for number = 1, {count} do {copy} end' 1 {{all}}model"));
}

/// The unindexed keys of a replica. Each counts once for each index.
pub(super) async fn backlog(world: &World, replica: &str) -> f64 {
    Metrics::of(&world.http, replica).await.value("sage_search_backlog_keys").expect("a metric")
}

/// Waits until a replica's indexer has all indexes. Before that, writes add nothing to its backlog.
pub(super) async fn until_published(world: &World, replica: &str, count: u32) {
    until("the indexer has seen the indexes", async || {
        let indexes = Metrics::of(&world.http, replica).await.value("sage_search_indexes");
        if indexes == Some(count.into()) { Ok(()) } else { Err(format!("{indexes:?}")) }
    })
    .await;
}

/// Sends a pipeline on a new connection, in the background.
fn send(url: &str, pipeline: Pipeline) -> JoinHandle<RedisResult<()>> {
    let mut client = Client::new(url);
    thread::spawn(move || pipeline.exec(&mut client.connection))
}

#[tokio::test]
async fn a_full_backlog_holds_back_only_the_writes_that_would_add_much_to_it() {
    const INDEXES: u32 = 64;
    let mut world = World::new();
    let ([group], coordinator) = world.cluster([1]).await;
    let url = &coordinator.url;
    let mut client = Client::new(url);
    create_indexes(&mut client, INDEXES);
    until_published(&world, group.url(0), INDEXES).await;

    // This is work for minutes.
    write_long_documents(&mut client, 1000);

    let text = "x".repeat(20_000);
    let write = |key: &str| format!("HSET {key} text {text}");
    let importers = [
        pipe().add_command(command(&write("doc:plain"))).clone(),
        pipe().atomic().add_command(command(&write("doc:multi"))).clone(),
        pipe().add_command(command(&format!("{IN_SCRIPT} {}", write("doc:script")))).clone(),
    ];
    let importers = importers.map(|pipeline| send(url, pipeline));
    let put = format!("{url}/kv?key=doc:http&timeout=1s");
    let response = world.http.call("PUT", &put, text.clone()).await;
    assert!(matches!(response.status, 503 | 504), "{response:?}");

    client.run(&write("other"));
    client.run(&format!("{IN_SCRIPT} {}", write("other")));
    client.run("HSET doc:small text short");
    assert_eq!(client.call::<usize>("EXISTS doc:plain doc:multi doc:script doc:http"), 0);

    client.run_all((0..INDEXES).map(|number| format!("FT.DROPINDEX index-{number}")));
    for importer in importers {
        importer.join().expect("no panic").expect("the write succeeds");
    }
    assert_eq!(client.call::<usize>("EXISTS doc:plain doc:multi doc:script"), 3);
}

#[tokio::test]
async fn a_delete_does_not_overtake_a_document_that_waits_for_the_indexer() {
    const INDEXES: u32 = 64;
    let mut world = World::new();
    let ([group], coordinator) = world.cluster([1]).await;
    let url = &coordinator.url;
    let mut client = Client::new(url);
    create_indexes(&mut client, INDEXES);
    until_published(&world, group.url(0), INDEXES).await;
    write_long_documents(&mut client, 1000);

    let write = |key: &str| format!("HSET {key} text {}\r\n", "x".repeat(20_000));
    Raw::sending(url, write("doc:abandoned")).time_out();
    let mut deleter = Raw::sending(url, "DEL doc:abandoned\r\n");
    let mut last_in_queue = Raw::sending(url, write("doc:last"));

    client.run_all((0..INDEXES).map(|number| format!("FT.DROPINDEX index-{number}")));
    deleter.expect(":");
    last_in_queue.expect(":1");
    assert_eq!(client.call::<usize>("EXISTS doc:abandoned"), 0);
}

#[tokio::test]
async fn pipelines_scripts_and_cross_shard_transactions_never_outrun_the_indexer() {
    const DOCUMENTS: usize = 40;
    // Of a shard's 640 documents, 128 fill the backlog. One pipeline may add to that, and so may
    // the transactions that have waited in the other shard. Each document is in 4 indexes.
    const BACKLOG_MAX: f64 = 300.0 * 4.0;

    let mut world = World::new();
    let (groups, coordinator) = world.cluster([1, 1]).await;
    let mut client = Client::new(&coordinator.url);
    create_indexes(&mut client, 4);
    for group in &groups {
        until_published(&world, group.url(0), 4).await;
    }

    let fields = format!("text '{}' rest {}", "x ".repeat(4096), "x".repeat(24 * 1024));
    let script = "EVAL 'return redis.call(\"HSET\", KEYS[1], unpack(ARGV))' 1";
    let mut importers = Vec::new();
    for importer in 0..IMPORTERS {
        let mut pipeline = pipe();
        if importer % 8 == 0 {
            pipeline.atomic();
        }
        let write = if importer % 4 == 1 { script } else { "HSET" };
        for number in 0..DOCUMENTS {
            pipeline.add_command(command(&format!("{write} doc:{importer}:{number} {fields}")));
        }
        importers.push(pipeline);
    }
    let importers: Vec<_> =
        importers.into_iter().map(|pipeline| send(&coordinator.url, pipeline)).collect();

    until("the import has ended", async || {
        let running = importers.iter().filter(|importer| !importer.is_finished()).count();
        for group in &groups {
            let keys = backlog(&world, group.url(0)).await;
            assert!(keys <= BACKLOG_MAX, "{keys} keys are not indexed");
        }
        if running == 0 { Ok(()) } else { Err(running.to_string()) }
    })
    .await;

    for importer in importers {
        importer.join().expect("no panic").expect("no write is refused");
    }
    assert_eq!(hits(client.call(COUNT)).0, IMPORTERS * DOCUMENTS);
}

#[tokio::test]
async fn importers_are_refused_at_the_memory_limit_while_searches_go_on() {
    const INDEXES: u32 = 16;
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 1 --max-memory 256MiB --watch-history 1MiB").await;
    let mut client = Client::new(&node.url);

    // Each index has its own copy of a vector, so the indexes need most of the memory.
    for number in 0..INDEXES {
        let schema = "point VECTOR FLAT 6 TYPE FLOAT32 DIM 1024 DISTANCE_METRIC L2 text TEXT";
        client.run(&format!("FT.CREATE index-{number} SCHEMA {schema}"));
    }

    let import = |importer: usize| {
        let mut client = Client::new(&node.url);
        let fields = format!("point {} text '{}'", "A".repeat(4096), "x ".repeat(32));
        thread::spawn(move || {
            (0..100).find_map(|batch| {
                let mut pipeline = pipe();
                for number in 0..200 {
                    let line = format!("HSET doc:{importer}:{batch}:{number} {fields}");
                    pipeline.add_command(command(&line));
                }
                pipeline.exec(&mut client.connection).err()
            })
        })
    };
    let importers: Vec<_> = (0..IMPORTERS).map(import).collect();

    let replica = format!("{}/shards/shard-1", node.url);
    until("the import has ended, and is indexed", async || {
        client.run(COUNT);
        let has_ended = importers.iter().all(JoinHandle::is_finished);
        let keys = backlog(&world, &replica).await;
        if has_ended && keys < 1.0 { Ok(()) } else { Err(keys.to_string()) }
    })
    .await;

    for importer in importers {
        let refusal = importer.join().expect("no panic").expect("the memory is full");
        assert!(refusal.to_string().contains("OOM"), "{refusal}");
    }
    let stored: u32 = client.call("DBSIZE");
    let indexed = Metrics::of(&world.http, &replica).await.value("sage_search_documents");
    assert_eq!(indexed, Some(f64::from(INDEXES * stored)), "no index is disabled");
}
