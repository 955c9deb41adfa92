//! No health check passes before a node has loaded its data, and the node shows its progress.

use std::fs;
use std::time::{Duration, Instant};

use redis::{Commands, InfoDict, cmd};

use crate::cluster::nodes::{node, nodes};
use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};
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

/// Waits until the output of `script` at `node` shows the bytes of `step`.
async fn until_shows(world: &World, node: &Node, script: &str, step: &str) {
    let script = format!("{script} 2>&1 | tee /dev/stderr | grep -E '{step} of [1-9][0-9]* MiB'");
    until(&script, async || {
        let ended = world.shell(&node.url, &script).await;
        if ended.code == Some(0) { Ok(()) } else { Err(format!("{ended:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_restart_and_a_new_replica_show_their_progress() {
    let mut world = World::new();
    build_disk_faults(&world).await;
    let flags = ["--snapshot-log-size", "4MiB", "--keep-log-entries", "0"];
    let mut first = nodes(&mut world, 1, &flags).await.remove(0);
    let mut second = node(&world, 2, port_of(&first.url), &first.url, &flags);
    second.launch.args.extend(["--advertise".into(), second.url.clone()]);
    for node in [&mut first, &mut second] {
        node.launch.env.push(("LD_PRELOAD".into(), "./stall.so".into()));
        node.launch.env.push(("STALL_READS".into(), "1".into()));
    }
    let stall = async |what: &str| {
        let others = format!("find . -name 'stall-*' ! -name stall-{what}");
        world.shell("", &format!("touch stall-{what}; {others} -delete")).await;
    };

    // Write a snapshot and over 1 MiB of log after it. Random values can't be compressed.
    let fill = "put() { head -c 75000 /dev/urandom | base64 | sage put k$n --file -; }
        for n in {1..45}; do put; done
        until ls node-1/shard-1/snapshot/*.snap; do sleep 0.05; done
        for n in {46..58}; do put; done";
    assert_eq!(world.shell(&first.url, fill).await.code, Some(0));

    first.kill();
    stall("log-reads").await;
    first.start().expect("the node can be started");
    until_shows(&world, &first, "sage status --timeout 1s", "checking the log, 0").await;
    stall("snapshot-reads").await;
    until_shows(&world, &first, "sage status --timeout 1s", "loading a snapshot, 1").await;
    let info: InfoDict = cmd("INFO").arg("persistence").query(&mut redis(&first.url)).unwrap();
    let done: u64 = info.get("loading_loaded_bytes").expect("the bytes done");
    assert!(done > 0 && Some(done) < info.get("loading_total_bytes"), "{info:?}");
    stall("log-reads").await;
    until_shows(&world, &first, "sage status --timeout 1s", "replaying the log, [01]").await;

    // Only the new node's disk stalls from here on.
    first.kill();
    first.launch.env.retain(|(name, _)| name != "LD_PRELOAD");
    world.start(&mut first).await;
    stall("snapshot-reads").await;
    second.start().expect("the node can be started");
    let add = format!("sage member add {}", second.url);
    for command in [&format!("timeout 2 {add}"), "sage member list", "sage status"] {
        until_shows(&world, &first, command, "checking a snapshot, 1").await;
    }
    stall("nothing").await;
    let added = world.shell(&first.url, &format!("{add} && ! sage status | grep snapshot")).await;
    assert_eq!(added.code, Some(0), "{added:?}");

    second.kill();
    stall("snapshot-reads").await;
    second.start().expect("the node can be started");
    until_shows(&world, &first, "sage status", "is starting: loading a snapshot, 1").await;
    until_shows(&world, &first, "sage member list", "loading a snapshot, 1").await;
}
