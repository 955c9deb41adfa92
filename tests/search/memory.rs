//! Indexes at the memory limit.

use redis::{RedisResult, pipe};

use crate::archive::start_node;
use crate::common::until::until;
use crate::common::world::World;
use crate::search::client::{Client, command, first_reply, hits, is_retryable, vector};

const DIMENSIONS: usize = 128;
/// The graph is sparse, so that it is built quickly.
const SCHEMA: &str = "SCHEMA number NUMERIC \
    point VECTOR HNSW 10 TYPE FLOAT32 DIM 128 DISTANCE_METRIC L2 M 4 EF_CONSTRUCTION 16";
/// The documents in one pipeline.
const BATCH: u16 = 100;
const COUNT: &str = "FT.SEARCH docs * LIMIT 0 0";

/// Writes documents whose vectors begin with their numbers.
fn write_batch(client: &mut Client, batch: u16) -> RedisResult<()> {
    let mut writes = pipe();
    for number in batch * BATCH..(batch + 1) * BATCH {
        let point = vector(f32::from(number), DIMENSIONS);
        writes.cmd("HSET").arg((format!("doc:{number}"), "number", number, "point", point));
    }
    writes.exec(&mut client.connection)
}

/// Checks that a document is found by its vector. The narrow filter makes the search exact.
fn assert_found_by_vector(client: &mut Client, number: u16) {
    let filter = format!("@number:[{} {}]", number - 50, number + 50);
    let query = format!("({filter})=>[KNN 1 @point $vector AS distance]");
    let found = client.nearest("docs", &query, &vector(f32::from(number), DIMENSIONS));
    assert_eq!(found, [format!("doc:{number}")]);
}

#[tokio::test]
async fn a_memory_full_of_vectors_refuses_writes_and_is_searchable_after_a_restart() {
    let mut world = World::new();
    let mut node = start_node(&mut world, "--max-memory 64MiB --watch-history 1MiB").await;
    let mut client = Client::new(&node.url);
    client.run(&format!("FT.CREATE docs {SCHEMA}"));

    let refusal = (0..600).find_map(|batch| write_batch(&mut client, batch).err());
    let refusal = refusal.expect("the memory is full");
    assert!(refusal.to_string().contains("OOM"), "{refusal}");
    let stored: usize = client.call("DBSIZE");
    assert!(stored > 10_000, "{stored} vectors are too few for a graph");
    assert_eq!(hits(client.call(COUNT)).0, stored);
    client.assert_refused(&format!("FT.CREATE second {SCHEMA}"), "OOM");

    node.kill();
    world.start(&mut node).await;
    let (mut client, reply) = first_reply(&node.url, &command(COUNT)).await;
    assert_eq!(hits(reply).0, stored);
    assert_found_by_vector(&mut client, 5000);
    until("the graph is built", async || {
        let share: f64 = client.info("docs", "percent_indexed");
        if share >= 1.0 { Ok(()) } else { Err(share.to_string()) }
    })
    .await;

    // Dropping the index frees its memory.
    client.run("FT.DROPINDEX docs");
    for batch in 600..650 {
        until("more hashes fit", async || {
            write_batch(&mut client, batch).map_err(|error| error.to_string())
        })
        .await;
    }
}

#[tokio::test]
async fn unindexed_fields_need_no_memory_for_an_index_or_for_its_rebuild() {
    let mut world = World::new();
    let mut node = start_node(&mut world, "--max-memory 64MiB --watch-history 1MiB").await;
    let mut client = Client::new(&node.url);
    let rest = "x".repeat(10_000);
    for batch in 0..25 {
        let mut writes = pipe();
        for number in 0..BATCH {
            let fields = [("title", "a short title"), ("rest", &rest)];
            writes.hset_multiple(format!("doc:{batch}:{number}"), &fields);
        }
        writes.exec(&mut client.connection).expect("written");
    }
    client.run("FT.CREATE docs SCHEMA title TEXT");

    node.kill();
    world.start(&mut node).await;
    let (mut client, _) = first_reply(&node.url, &command("SET key value")).await;
    assert_eq!(hits(client.call(COUNT)).0, 2500);
}

#[tokio::test]
#[ignore = "slow"]
async fn eviction_removes_documents_from_the_index_and_does_not_empty_the_cache() {
    let mut world = World::new();
    let flags = "--max-memory 48MiB --watch-history 1MiB --max-memory-policy allkeys-lru";
    let node = start_node(&mut world, flags).await;
    let mut client = Client::new(&node.url);
    client.run(&format!("FT.CREATE docs {SCHEMA}"));

    let mut most = 0;
    for batch in 0..450 {
        write_batch(&mut client, batch).expect("no write is refused");

        // Eviction can go on between these commands.
        let before: usize = client.call("DBSIZE");
        let found = hits(client.call(COUNT)).0;
        let after: usize = client.call("DBSIZE");
        assert!((after..=before).contains(&found), "{found} hits for {before} to {after} keys");
        most = before.max(most);
        assert!(after > most / 4, "only {after} of {most} keys are left");
    }
    assert!((5000..45_000).contains(&most), "{most} keys fit");
    assert_found_by_vector(&mut client, 44_999);
}

#[tokio::test]
#[ignore = "indexes millions of tags"]
async fn long_run_an_index_that_outgrows_its_estimate_is_disabled_and_its_node_goes_on() {
    let mut world = World::new();
    let node = start_node(&mut world, "--max-memory 96MiB --watch-history 1MiB").await;
    let mut client = Client::new(&node.url);

    // The estimate samples 64 keys at equal distances. Only those are small.
    let tags = (0..100).map(|tag| format!("{tag:x<50}")).collect::<Vec<_>>().join(",");
    for batch in 0..64 {
        let mut writes = pipe();
        for number in 0..100 {
            let tags = if number == 0 { "0" } else { &tags };
            writes.hset(format!("doc:{batch:02}:{number:02}"), "tags", tags);
        }
        writes.exec(&mut client.connection).expect("written");
    }
    let fields: Vec<_> = (0..7).map(|copy| format!("tags AS copy{copy} TAG")).collect();
    client.run(&format!("FT.CREATE docs SCHEMA {}", fields.join(" ")));

    // Each search waits for the build, up to its timeout.
    let search = command(&format!("{COUNT} TIMEOUT 10000"));
    let mut errors = (0..30).map(|_| client.send(&search).expect_err("the index can't fit"));
    let error = errors.find(|error| !is_retryable(error)).expect("the build ends");
    assert!(error.starts_with("OOM"), "{error}");
    let listed = world.http.json(&format!("{}/indexes?timeout=60s", node.url)).await;
    assert!(listed["indexes"][0]["error"].to_string().contains("OOM"), "{listed}");

    until("its memory is free", async || client.send(&command("SET key value"))).await;
    client.run("FT.DROPINDEX docs");
}
