//! No health check passes before a node has loaded its data.

use std::fs;
use std::time::{Duration, Instant};

use redis::{Commands, cmd};

use crate::cluster::nodes::{node, nodes};
use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::redis::connections::Raw;
use crate::redis::overload::build_disk_faults;

/// What Redis 8.8 replies to `PING` while it loads.
const LOADING: &str = "-LOADING Redis is loading the dataset in memory";
/// Longer than a node without a quorum keeps its clients.
const LONG_LOAD: Duration = Duration::from_secs(4);

/// Restarts a node so that it can't open the data of `shard` until [`finish_load`].
async fn restart_slowly(world: &World, node: &mut Node, shard: &str) {
    node.kill();
    build_disk_faults(world).await;
    fs::write(world.directory().join("stall"), "").expect("written");
    node.launch.env.push(("LD_PRELOAD".into(), "./stall.so".into()));
    node.launch.env.push(("STALL_ONLY".into(), format!("/{shard}/")));

    node.start().expect("the node can be started");
    until("the shard is being opened", async || {
        match world.http.ready(&format!("{}/shards/{shard}", node.url)).await {
            Err(reason) if reason.contains("opening its data") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

async fn assert_is_loading(world: &World, node: &Node) {
    // Closing the connection lets the node reply at once, within the timeout of a probe.
    let replies = Raw::sending(&node.url, "SELECT 0\r\nPING\r\n").rest();
    assert_eq!(replies, format!("+OK\r\n{LOADING}\r\n"));

    let info: String = cmd("INFO").arg("persistence").query(&mut redis(&node.url)).expect("info");
    assert!(info.contains("loading:1"), "{info}");
    world.http.call("GET", &format!("{}/ready", node.url), "").await.expect(503);
    world.http.call("GET", &format!("{}/health", node.url), "").await.expect(200);
}

async fn finish_load(world: &World, node: &Node) {
    fs::remove_file(world.directory().join("stall")).expect("removed");
    world.until_ready(&node.url).await;

    Raw::sending(&node.url, "PING\r\n").expect("+PONG");
    let info: String = cmd("INFO").arg("persistence").query(&mut redis(&node.url)).expect("info");
    assert!(info.contains("loading:0"), "{info}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_lone_node_is_loading_until_it_has_read_all_its_shards() {
    for (shards, slow) in [("1", "shard-1"), ("2", "shard-2")] {
        let mut world = World::new();
        let port = world.port();
        let mut lone = node(&world, 1, port, &format!("127.0.0.1:{port}"), &["--shards", shards]);
        world.start(&mut lone).await;
        redis(&lone.url).set::<_, _, ()>("k", 1).expect("written");

        restart_slowly(&world, &mut lone, slow).await;
        let mut patient = Raw::connect(&lone.url).expect("a connection");
        let started = Instant::now();
        while started.elapsed() < LONG_LOAD {
            assert_is_loading(&world, &lone).await;
        }

        // The client is still connected. `-LOADING` would make it resend a whole pipeline.
        patient.send("PING\r\nPING\r\n");
        patient.expect("-UNAVAILABLE ");

        finish_load(&world, &lone).await;
        assert_eq!(redis(&lone.url).get("k"), Ok(1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn a_node_is_loading_although_the_others_serve_its_clients() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &[]).await;
    redis(&nodes[0].url).set::<_, _, ()>("k", 1).expect("written");

    restart_slowly(&world, &mut nodes[2], "shard-1").await;
    let mut client = Raw::connect(&nodes[2].url).expect("a connection");
    for (command, reply) in [("INCR k", ":2"), ("PING", LOADING), ("INCR k", ":3")] {
        client.send(format!("{command}\r\n"));
        client.expect(reply);
    }
    client.send("INCR k\r\nPING\r\n");
    client.expect(":4");
    client.expect("+PONG");
    assert_is_loading(&world, &nodes[2]).await;

    finish_load(&world, &nodes[2]).await;
}

#[tokio::test]
#[ignore = "needs curl and iproute2; needs Linux: namespaces"]
async fn the_health_check_of_the_image_waits_for_the_load_but_not_for_other_nodes() {
    let mut world = World::new();
    build_disk_faults(&world).await;
    let health_check = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/image/healthcheck");

    for command in [
        "redis-server --bind 127.0.0.1 --port $PORT --dir $PORT",
        "node --port $PORT --data $PORT",
        "node --listen 127.0.0.1 --join 127.0.0.1:$PORT,127.0.0.2:$PORT --data $PORT",
        "shard --port $PORT --data $PORT/shard-1",
    ] {
        let port = world.port();
        let script = format!(
            "set -e; PORT={port}; mkdir $PORT; touch stall
            LD_PRELOAD=./stall.so STALL_ONLY=/shard-1/ sage {command} &
            until curl -fs --noproxy '*' 127.0.0.1:$PORT/health; do sleep 0.05; done
            if {health_check}; then exit 3; fi
            rm stall
            until {health_check}; do sleep 0.05; done"
        );
        fs::write(world.directory().join("container.sh"), script).expect("written");

        // The health check looks at all processes, so it needs a namespace, as in a container.
        let isolated = "exec unshare -rp --kill-child --mount-proc bash container.sh";
        let ended = world.shell("", isolated).await;
        assert_eq!(ended.code, Some(0), "{command}: {ended:?}");
    }
}
