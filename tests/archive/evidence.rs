//! The status reports a restore point only if the archive has it. Each wait for a warning is
//! limited to the promised 60 s. The cases of a test run at once, because they mostly wait.

use futures::future::join_all;

use crate::archive::{names, start_node, until_archived};
use crate::cluster::nodes::node;
use crate::common::browser::Browser;
use crate::common::metrics::Metrics;
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, port_of};

const UNCONFIRMED: &str = "no restore point is confirmed";

/// Waits until `sage status` has all of these texts.
async fn until_status(world: &World, node: &Node, texts: &[&str]) {
    until(&format!("the status has {texts:?}"), async || {
        let status = world.shell(&node.url, "sleep 0.5; sage status").await.stdout;
        if texts.iter().all(|text| status.contains(text)) { Ok(()) } else { Err(status) }
    })
    .await;
}

async fn until_healthy(world: &World, node: &Node) {
    until("there is a restore point, and no problem", async || {
        let status = world.shell(&node.url, "sleep 0.5; sage status").await.stdout;
        let is_healthy = status.contains(" s old") && !status.contains("Continuous backup");
        if is_healthy { Ok(()) } else { Err(status) }
    })
    .await;
}

async fn metric(world: &World, node: &Node, name: &str) -> Option<f64> {
    Metrics::of(&world.http, &format!("{}/shards/shard-1", node.url)).await.value(name)
}

/// Three nodes, each with its own flags.
async fn three_nodes(world: &mut World, flags: impl Fn(u8) -> String) -> Vec<Node> {
    let port = world.port();
    let join = [1, 2, 3].map(|host| format!("127.0.0.{host}:{port}")).join(",");
    let mut nodes = Vec::new();
    for host in 1..=3 {
        let flags = flags(host);
        let mut node =
            node(world, host, port, &join, &flags.split_whitespace().collect::<Vec<_>>());
        node.start().expect("the node can be started");
        nodes.push(node);
    }
    for node in &nodes {
        world.until_ready(&node.url).await;
    }
    nodes
}

/// A node whose archive has the keys `first` and `second`, in a snapshot and in the log after it.
async fn archived_node(world: &mut World) -> Node {
    let mut node = start_node(world, "--snapshot-log-size 64KiB --keep-log-entries 0").await;
    let mut client = connect(&node.url);
    until("the log is purged", async || {
        client.call(&format!("SET first {}", "x".repeat(30_000)));
        let status = world.http.json(&format!("{}/shards/shard-1/status", node.url)).await;
        status["purged"].as_u64().ok_or(status.to_string())
    })
    .await;
    node.kill();
    node.launch.args.extend(["--archive".into(), "archive".into()]);
    world.start(&mut node).await;
    until_healthy(world, &node).await;
    connect(&node.url).call("SET second 1");
    until_archived(world, "archive").await;
    node
}

async fn heals_after(fault: &str, reason: &str) {
    let mut world = World::new();
    let node = archived_node(&mut world).await;
    world.shell("", fault).await.exited(0);
    until_status(&world, &node, &[UNCONFIRMED, reason]).await;
    assert_eq!(metric(&world, &node, "sage_archive_failing").await, Some(1.0), "{fault}");
    until_healthy(&world, &node).await;
    assert_eq!(metric(&world, &node, "sage_archive_failing").await, Some(0.0), "{fault}");
    assert_eq!(metric(&world, &node, "sage_archive_losses_total").await, Some(1.0), "{fault}");
    assert_eq!(names(&world, "archive").await, "first second", "{fault}");
    world.sage("", &["archive", "verify", "archive"]).await.exited(0);
}

/// Opening a named pipe blocks, as on a mount that hangs.
async fn hangs() {
    let mut world = World::new();
    let node = archived_node(&mut world).await;
    let fault = "mkfifo pipe; mv pipe $(ls archive/*/*/parts/*)";
    world.shell("", fault).await.exited(0);
    until_status(&world, &node, &[UNCONFIRMED, "reading the archive takes more than"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn lost_objects_are_reported_and_replaced_in_an_idle_cluster() {
    let faults = [
        ("mv archive deleted", "has no snapshot"),
        ("rm $(grep -l second archive/*/*/log/*)", "is missing"),
        ("truncate -s -1 $(grep -l second archive/*/*/log/*)", "truncated or corrupt"),
        ("rm archive/*/*/parts/*", "parts are missing"),
        ("rm archive/*/rings/*", "topology is missing"),
    ];
    tokio::join!(join_all(faults.map(|(fault, reason)| heals_after(fault, reason))), hangs());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_archive_that_is_emptied_during_a_restart_is_a_loss_but_a_new_one_is_not() {
    let mut world = World::new();
    let mut node = start_node(&mut world, "--archive first").await;
    for (next, losses) in [("first", 1.0), ("second", 0.0)] {
        until("the archive is recorded", async || {
            let listed = world.shell("", "sleep 0.1; ls data-*/shard-1/ARCHIVED").await;
            if listed.code == Some(0) { Ok(()) } else { Err(listed.stderr) }
        })
        .await;
        node.kill();
        world.shell("", "rm -r first").await.exited(0);
        *node.launch.args.last_mut().expect("the archive") = next.into();
        world.start(&mut node).await;
        until_healthy(&world, &node).await;
        assert_eq!(metric(&world, &node, "sage_archive_losses_total").await, Some(losses));
    }
}

/// A leader may upload log of a new timeline, and be deposed before its first snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_log_of_an_abandoned_timeline_is_no_problem() {
    let mut world = World::new();
    let mut node = start_node(&mut world, "--archive archive").await;
    let last = |folder| format!("$(ls archive/*/*/{folder}/* | tail -n 1)");
    for change in [
        format!("echo {} > name; cp $(cat name) intact; truncate -s -1 $(cat name)", last("log")),
        format!("rm {}; cp intact $(cat name)", last("snapshots")),
    ] {
        connect(&node.url).call("INCR starts");
        until_archived(&world, "archive").await;
        node.kill();
        world.shell("", &change).await.exited(0);
        world.start(&mut node).await;
    }
    until_healthy(&world, &node).await;
}

async fn own_directories_with_one_shard() {
    let mut world = World::new();
    let mut nodes = three_nodes(&mut world, |host| format!("--archive archive-{host}")).await;
    until_status(&world, &nodes[0], &[UNCONFIRMED, "has no snapshot"]).await;
    let cluster = world.http.json(&format!("{}/cluster", nodes[0].url)).await;
    let leader = cluster["groups"][0]["leader"].as_str().expect("a leader");
    nodes.retain_mut(|node| {
        let leads = leader.starts_with(&node.url);
        if leads {
            node.kill();
        }
        !leads
    });
    until("the next leader has an archive, and its follower fails", async || {
        let mut failing = Vec::new();
        for node in &nodes {
            failing.push(metric(&world, node, "sage_archive_failing").await);
        }
        let is_split = failing.contains(&Some(0.0)) && failing.contains(&Some(1.0));
        if is_split { Ok(()) } else { Err(format!("{failing:?}")) }
    })
    .await;
    until_status(&world, &nodes[0], &[UNCONFIRMED, "has no snapshot"]).await;
}

/// Each shard has a complete archive, but no archive has both.
async fn a_shard_is_added_with(flags: &str, warning: &str) {
    let mut world = World::new();
    let home = start_node(&mut world, "--archive archive").await;
    until_healthy(&world, &home).await;
    let port = world.port();
    let into = format!("--into 127.0.0.1:{} {flags}", port_of(&home.url));
    let into: Vec<&str> = into.split_whitespace().collect();
    let mut added = node(&world, 1, port, &format!("127.0.0.1:{port}"), &into);
    world.start(&mut added).await;
    until_status(&world, &home, &[UNCONFIRMED, "has no snapshot", warning]).await;
    assert_eq!(metric(&world, &home, "sage_archive_failing").await, Some(1.0));
    if flags.is_empty() {
        let browser = Browser::start(&mut world).await;
        browser.open(&home.url).await;
        browser.until_shows("#health", "no restore point confirmed").await;
        browser.until_shows("#problems", warning).await;
    }
}

async fn a_follower_has_another_key() {
    let mut world = World::new();
    let keys = "head -c 32 /dev/urandom > key; head -c 32 /dev/urandom > wrong";
    world.shell("", keys).await.exited(0);
    let mut nodes = three_nodes(&mut world, |_| "--archive archive --archive-key key".into()).await;
    until_healthy(&world, &nodes[0]).await;
    nodes[2].kill();
    *nodes[2].launch.args.last_mut().expect("the key") = "wrong".into();
    world.start(&mut nodes[2]).await;
    until_status(&world, &nodes[0], &[&format!("at {}", nodes[2].url), "another key"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium on Linux"]
async fn nodes_that_do_not_share_one_archive_are_reported() {
    tokio::join!(
        own_directories_with_one_shard(),
        a_shard_is_added_with("", "is not archived"),
        a_shard_is_added_with("--archive elsewhere", "Archiving shard shard-1 fails"),
        a_follower_has_another_key(),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_archive_with_one_shard_of_three_is_not_intact_and_a_restore_names_the_others() {
    let mut world = World::new();
    let mut node = start_node(&mut world, "--shards 3 --archive archive").await;
    connect(&node.url).call("MSET a 1 b 2 c 3 d 4");
    until_healthy(&world, &node).await;
    until_archived(&world, "archive").await;
    let cluster = world.http.json(&format!("{}/cluster", node.url)).await;
    node.kill();
    let verified = world.sage("", &["archive", "verify", "archive"]).await.exited(0);
    assert!(verified.contains("all intact"), "{verified}");

    // As in the directory of the node that has led the second shard.
    let second = &cluster["groups"][1]["id"];
    let copy = format!("own=own/$(ls archive); mkdir -p $own; cp -r archive/*/{second} $own");
    world.shell("", &copy).await.exited(0);
    world.shell("", "sage restore own --to -").await.refused(&["no data of shard-1, shard-3"]);
    let verified = world.sage("", &["archive", "verify", "own"]).await.exited(1);
    assert!(verified.contains("no data of shard-1, shard-3"), "{verified}");
    let whole = world.sage("", &["archive", "verify", "archive", "-o", "json"]).await.json(0);
    assert_eq!(whole[0]["restored"]["keys"], 4);
    let status = world.sage("", &["archive", "status", "own"]).await.exited(0);
    assert!(status.contains("the topology is missing"), "{status}");
    let partial = world.shell("", "sage restore own --allow-partial --to -").await;
    for omission in ["shard-1: there is no data", "shard-3: there is no data", "are torn"] {
        assert!(partial.stderr.contains(omission), "{partial:?}");
    }
    world.shell("", "cp -r archive/*/rings own/*/").await.exited(0);
    let status = world.sage("", &["archive", "status", "own"]).await.exited(0);
    // It names the missing shard with the lowest id, and ids are random.
    let is_named = |name| status.contains(&format!("outside the archive of {name}"));
    assert!(is_named("shard-1") || is_named("shard-3"), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_from_directories_names_its_age_and_what_it_leaves_out() {
    let mut world = World::new();
    let mut node = start_node(&mut world, "--shards 2").await;
    connect(&node.url).call("MSET a 1 b 1 c 1 d 1");
    node.kill();
    world.shell("", "cp -r data-* old").await.exited(0);
    world.start(&mut node).await;
    connect(&node.url).call("MSET a 2 b 2 c 2 d 2");
    connect(&node.url).call("MGET a b c d");
    node.kill();

    let backup = "sage backup - --data old/shard-1 --data data-*/shard-2";
    let whole = world.shell("", backup).await;
    for remark in
        ["shard-1: its last write is of 20", " s ago)", "can't tell", "shard-2: the writes from"]
    {
        assert!(whole.stderr.contains(remark), "{whole:?}");
    }
    let partial = world.shell("", &format!("{backup} --allow-partial")).await;
    assert!(
        partial.stderr.contains("shard-2: transactions or moves of keys are torn"),
        "{partial:?}"
    );
}
