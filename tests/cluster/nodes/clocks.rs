//! Nodes that found a shard while their wall clocks are wrong.

use std::fs;

use rustix::process::Signal;
use sagedb_types::clock::{Clock, SystemClock};

use crate::cluster::nodes::node;
use crate::common::command::stop;
use crate::common::node::{Node, status};
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::World;

/// The dynamic linker expands `$LIB`.
const LIBFAKETIME: &str = "/usr/$LIB/faketime/libfaketimeMT.so.1";

/// Sets the wall clock of a node, such as to `+1h`. The first call must precede its start.
fn set_clock(node: &mut Node, offset: &str) {
    let file = node.launch.log().with_extension("clock");
    fs::write(&file, offset).expect("a file");
    let env = [
        ("LD_PRELOAD", LIBFAKETIME),
        ("FAKETIME_TIMESTAMP_FILE", file.to_str().expect("a path")),
        ("FAKETIME_CACHE_DURATION", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    node.launch.env = env.map(|(name, value)| (name.into(), value.into())).into();
}

/// Whether a key exists after it was set to expire at a date ten minutes from now.
fn keeps_absolute_expiry(node: &Node) -> bool {
    let mut client = connect(&node.url);
    let expires = SystemClock.now_ms() / 1000 + 600;
    assert_eq!(client.call(&format!("SET k v EXAT {expires}")), "OK");
    client.call("GET k") == "v"
}

/// The time of a shard minus the clock of a node, rounded to minutes.
async fn offset_minutes(world: &World, node: &Node, shard: &str) -> i64 {
    let url = format!("{}/shards/{shard}", node.url);
    world.until_ready(&url).await;
    let status = status(&world.http.client, &url).await.expect("a status");
    (status.clock_offset_ms + 30_000).div_euclid(60_000)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime on Linux"]
async fn a_new_shard_takes_the_median_of_its_founders_clocks() {
    let mut world = World::new();
    let port = world.port();
    let join = [1, 2, 3].map(|host| format!("127.0.0.{host}:{port}")).join(",");
    let mut nodes = [1, 2, 3].map(|host| node(&world, host, port, &join, &["--shards", "1"]));
    set_clock(&mut nodes[0], "+1h");
    set_clock(&mut nodes[2], "-2h");

    // The second shard is added to a cluster that has data.
    for shards in ["1", "2"] {
        for node in &mut nodes {
            *node.launch.args.last_mut().expect("a flag") = shards.into();
            node.start().expect("the node can be started");
        }
        for (node, expected) in nodes.iter().zip([-60, 0, 120]) {
            world.until_ready(&node.url).await;
            assert_eq!(offset_minutes(&world, node, &format!("shard-{shards}")).await, expected);
        }
        assert!(keeps_absolute_expiry(&nodes[0]));

        // libfaketime leaves shared memory behind if its process is killed.
        futures::future::join_all(nodes.iter_mut().map(|node| stop(node, Signal::TERM))).await;
    }
}

/// Follows "Clocks" in `docs/troubleshoot.md`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime on Linux"]
async fn a_shard_whose_time_is_ahead_is_reported_and_can_be_restored() {
    let mut world = World::new();
    let [mut old, mut new] = ["old", "new"].map(|data| {
        let port = world.port();
        world.server(port, &["node", "--join", &format!("127.0.0.1:{port}"), "--data", data])
    });
    set_clock(&mut old, "+1h");
    world.start(&mut old).await;
    assert_eq!(connect(&old.url).call("SET session v EX 600"), "OK");

    set_clock(&mut old, "+0");
    until("the status names the effect", async || {
        let text = world.sage(&old.url, &["status"]).await.stdout;
        if text.contains("EXPIREAT") && text.contains("early") { Ok(()) } else { Err(text) }
    })
    .await;
    assert!(!keeps_absolute_expiry(&old));

    world.start(&mut new).await;
    world.sage(&old.url, &["backup", "keys.jsonl"]).await.exited(0);
    world.sage(&new.url, &["restore", "keys.jsonl"]).await.exited(0);
    assert!(keeps_absolute_expiry(&new));
    let expires = |node: &Node| connect(&node.url).call("PEXPIRETIME session");
    assert_eq!(expires(&new), expires(&old));
    assert_eq!(connect(&new.url).call("GET session"), "v");
    stop(&mut old, Signal::TERM).await;
}
