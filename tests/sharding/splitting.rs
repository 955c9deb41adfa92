//! A large shard is split in several moves, which need little memory, and are not repeated.

use std::fs;

use redis::{Commands, pipe};
use sagedb_client::{Client, WatchOptions, Watched};

use crate::cluster::nodes::node;
use crate::common::until::{in_time, until};
use crate::common::world::{World, redis};

const KEYS_PER_BATCH: usize = 250;

/// Writes a megabyte.
fn write_batch(url: &str, batch: usize) {
    let mut pipeline = pipe();
    for number in 0..KEYS_PER_BATCH {
        pipeline.set(format!("k{batch}-{number}"), "v".repeat(4000));
    }
    pipeline.exec(&mut redis(url)).expect("written");
}

async fn split_in_place_at_80_percent(policy: &str) {
    let mut world = World::new();
    let port = world.port();
    let flags = ["--max-memory", "512MiB", "--max-memory-policy", policy];
    let mut node = node(&world, 1, port, &format!("127.0.0.1:{port}"), &flags);
    world.start(&mut node).await;
    node.kill();
    node.launch.args.push("--shards=2".into());
    world.start(&mut node).await;

    let status = format!("{}/shards/shard-1/status", node.url);
    let mut batches = 0;
    while world.http.json(&status).await["memory"].as_u64() < Some((512 << 20) / 10 * 8) {
        write_batch(&node.url, batches);
        batches += 1;
    }

    let ring = format!("{}/ring", node.url);
    let add = format!("{ring}?add={}/shards/shard-2", node.url);
    world.http.call("POST", &add, "").await.expect(200);
    for share in [0.125, 0.25, 0.375, 0.5] {
        until("the new shard gets more keys", async || {
            world.http.put(&node.url, "k0-0", "still writable").await.expect(200);
            let ring = world.http.json(&ring).await;
            let has_share = ring["groups"][1]["share"].as_f64() >= Some(share);
            if has_share { Ok(()) } else { Err(ring.to_string()) }
        })
        .await;
    }
    assert_eq!(redis::cmd("DBSIZE").query(&mut redis(&node.url)), Ok(batches * KEYS_PER_BATCH));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_nearly_full_node_splits_its_shard_without_refusing_writes() {
    split_in_place_at_80_percent("noeviction").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn long_run_a_nearly_full_cache_splits_its_shard_without_evictions() {
    split_in_place_at_80_percent("allkeys-lru").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_split_keeps_its_progress_through_a_failover_and_readers_miss_nothing() {
    const BATCHES: usize = 16;
    const COUNTERS: usize = 32;
    let mut world = World::new();
    let ([mut red], coordinator) = world.cluster([3]).await;
    let green = world.start_group("green", 1, &["--id", "green"]).await;
    let url = &coordinator.url;
    for batch in 0..BATCHES {
        write_batch(url, batch);
    }
    let keys = BATCHES * KEYS_PER_BATCH + COUNTERS;

    let watched = WatchOptions { keys: vec![Watched::Prefix("count-".into())], since: None };
    let client = Client::new([url]).expect("a client");
    let mut watch = client.watch(watched).await.expect("a watch");
    let leader = red.leader().await;
    world.http.call("POST", &format!("{url}/ring?add={}", green.url(0)), "").await.expect(200);

    let moves = || {
        let log = fs::read_to_string(coordinator.launch.log()).expect("a log");
        log.matches("moved a part of the ring").count()
    };
    until("the first keys have moved", async || {
        if moves() > 0 { Ok(()) } else { Err("no move is logged".into()) }
    })
    .await;
    red.restart(leader);
    let moves_before = moves();

    let mut rounds = 0;
    let mut connection = redis(url);
    until("the split is complete", async || {
        rounds += 1;
        for counter in 0..COUNTERS {
            assert_eq!(connection.incr(format!("count-{counter}"), 1), Ok(rounds));
        }
        assert_eq!(connection.keys::<_, Vec<String>>("*").expect("a scan").len(), keys);
        let file = format!("backup-{rounds}");
        assert_eq!(world.sage(url, &["backup", &file, "-o", "json"]).await.json(0)["keys"], keys);
        fs::remove_file(world.directory().join(file)).expect("a backup");

        let ring = world.http.json(&format!("{url}/ring")).await;
        if ring["done"] == true { Ok(()) } else { Err(ring.to_string()) }
    })
    .await;

    // The first move that is logged after the kill may have been complete before it.
    assert!(moves() > moves_before + 1, "the split had ended before the failover");
    // A complete move is final, so a failover can repeat only one of these.
    assert!(moves() >= 6, "{} moves", moves());

    let mut seen = [0; COUNTERS];
    while seen != [rounds; COUNTERS] {
        let item = in_time(watch.next()).await.expect("the watch goes on").item;
        let counter: usize = item.key.as_str()["count-".len()..].parse().expect("a number");
        seen[counter] += 1;
        assert_eq!(item.value.and_then(|value| value.as_integer()), Some(seen[counter]));
    }
}
