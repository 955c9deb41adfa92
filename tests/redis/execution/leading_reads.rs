//! Large reads at the start of a pipeline are not logged with its writes.

use std::net::TcpStream;

use crate::common::metrics::Metrics;
use crate::common::resp::{Client, connect};
use crate::common::world::World;
use crate::redis::execution::{dev, pair};

const LARGE_BYTES: usize = 50_000;
const LOGGED_BYTES: &str = "sage_wal_batch_bytes_sum";
const SYNCS: &str = "sage_wal_batch_bytes_count";

with_one_and_three_groups! {
    refreshing_a_large_value_logs_less_than_a_kilobyte,
}

/// The sum of a metric over the replicas of a node.
async fn total(world: &World, url: &str, groups: usize, name: &str) -> f64 {
    let mut total = 0.0;
    for group in 1..=groups {
        let metrics = Metrics::of(&world.http, &format!("{url}/shards/shard-{group}")).await;
        total += metrics.value(name).expect("a metric");
    }
    total
}

fn run(client: &mut Client<TcpStream>, commands: &[impl AsRef<str>]) -> Vec<String> {
    client.send_pipeline(commands).expect("sent");
    commands.iter().map(|_| client.next()).collect()
}

async fn refreshing_a_large_value_logs_less_than_a_kilobyte(groups: usize) {
    let mut world = World::new();
    let node = dev(&mut world, groups).await;
    let mut client = connect(&node.url);
    let large = "x".repeat(LARGE_BYTES);
    let [one, other] = pair(&world, &node.url, "session").await;
    assert_eq!(client.call(&format!("SET {one} {large}")), "OK");
    assert_eq!(client.call(&format!("SET {other} {large}")), "OK");
    assert_eq!(client.call(&format!("HSET hash field {large}")), ":1");
    assert_eq!(client.call(&format!("JSON.SET document $ \"{large}\"")), "OK");

    for commands in [
        format!("GET {one}; EXPIRE {one} 1000"),
        format!("MGET {one} {other}; EXPIRE {one} 2000; EXPIRE {other} 2000"),
        format!("EXISTS {one}; GET {one}; GET {other}; EXPIRE {one} 3000; EXPIRE {other} 3000"),
        "HGETALL hash; EXPIRE hash 1000".into(),
        "JSON.GET document; EXPIRE document 1000".into(),
        format!("GET {one}; DEL {one}"),
    ] {
        let commands: Vec<&str> = commands.split("; ").collect();
        let before = total(&world, &node.url, groups, LOGGED_BYTES).await;
        for (command, reply) in commands.iter().zip(run(&mut client, &commands)) {
            let expected = if command.contains("GET") { &large } else { ":1" };
            assert!(reply.contains(expected), "{command}: {reply}");
        }

        let logged = total(&world, &node.url, groups, LOGGED_BYTES).await - before;
        assert!(logged < 1000.0, "{commands:?} has logged {logged} bytes");
    }
}

/// The coordinator is a process of its own, and multiplexes the pipelines.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_reads_are_not_logged_with_the_writes_of_other_clients() {
    const CLIENTS: usize = 18;
    let mut world = World::new();
    let (groups, coordinator) = world.cluster([1]).await;
    let mut clients: Vec<_> = (0..CLIENTS).map(|_| connect(&coordinator.url)).collect();
    let large = "x".repeat(LARGE_BYTES);
    assert_eq!(clients[0].call(&format!("MSET large {large} small x")), "OK");
    let logged = async || {
        let metrics = Metrics::of(&world.http, groups[0].url(0)).await;
        metrics.value(LOGGED_BYTES).expect("a metric")
    };

    let starts = [("SET other x", "OK"), ("GET small", "x"), ("GET large", &large)];
    for round in 1..=12 {
        let start = |number: usize| starts[(number + round) % starts.len()];
        let before = logged().await;
        for (number, client) in clients.iter_mut().enumerate() {
            client.send_pipeline(&[start(number).0, &format!("INCR n{number}")]).expect("sent");
        }
        for (number, client) in clients.iter_mut().enumerate() {
            assert_eq!(client.next(), start(number).1);
            assert_eq!(client.next(), format!(":{round}"));
        }

        let bytes = logged().await - before;
        assert!(bytes < 18_000.0, "round {round} has logged {bytes} bytes");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_writes_after_a_large_read_share_a_sync_although_their_shards_alternate() {
    const GROUPS: usize = 3;
    let mut world = World::new();
    let node = dev(&mut world, GROUPS).await;
    let mut client = connect(&node.url);
    let [one, other] = pair(&world, &node.url, "key").await;
    assert_eq!(client.call(&format!("SET {one} {}", "x".repeat(LARGE_BYTES))), "OK");

    let mut commands = vec![format!("GET {one}")];
    for _ in 0..50 {
        commands.extend([format!("APPEND {one} x"), format!("INCR {other}")]);
    }
    let before = total(&world, &node.url, GROUPS, SYNCS).await;
    let replies = run(&mut client, &commands);
    assert_eq!(replies[0].len(), LARGE_BYTES);
    assert_eq!(replies[99..], [":50050", ":50"]);

    let syncs = total(&world, &node.url, GROUPS, SYNCS).await - before;
    assert!(syncs < 40.0, "{syncs} syncs");
}
