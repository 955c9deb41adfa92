//! Failures that the continuous backups of other databases have had.

use redis::Commands;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::archive::{moment, names, restored, start_node, until_archived};
use crate::cluster::nodes::nodes;
use crate::common::metrics::Metrics;
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};

const SHORT_LOG: &str = "--archive archive --snapshot-log-size 64KiB --keep-log-entries 0";

/// Exchanges the archive's directory with a file, or back.
fn toggle_outage(world: &World) {
    let [archive, aside] = ["archive", "aside"].map(|name| world.directory().join(name));
    drop(std::fs::File::create_new(&aside));
    renameat_with(CWD, archive, CWD, aside, RenameFlags::EXCHANGE).expect("exchanged");
}

async fn replica_status(world: &World, node: &Node) -> serde_json::Value {
    world.http.json(&format!("{}/shards/shard-1/status", node.url)).await
}

/// Puts the leader first.
async fn find_leader(world: &World, nodes: &mut [Node]) {
    let leader = until("there is a leader", async || {
        let status = replica_status(world, &nodes[0]).await;
        let url = status["leader_url"].as_str().unwrap_or_default();
        nodes.iter().position(|node| url.starts_with(&node.url)).ok_or(status.to_string())
    })
    .await;
    nodes.swap(0, leader);
}

async fn until_output(world: &World, url: &str, script: &str) {
    until(script, async || {
        let ended = world.shell(url, &format!("sleep 0.2; {script}")).await;
        if ended.code == Some(0) { Ok(()) } else { Err(format!("{ended:?}")) }
    })
    .await;
}

/// tikv/tikv#14099
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn a_leader_without_a_quorum_does_not_declare_the_archive_complete() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &["--archive", "archive", "--no-lease-reads"]).await;
    until_archived(&world, "archive").await;
    find_leader(&world, &mut nodes).await;
    nodes[1..].iter_mut().for_each(Node::kill);
    let alone = moment().await;
    until("a watermark is overdue", async || {
        let age = replica_status(&world, &nodes[0]).await["archive"]["age_ms"].as_u64();
        if age > Some(16_000) { Ok(()) } else { Err(format!("{age:?}")) }
    })
    .await;
    assert!(restored(&world, &format!("archive --at {alone}")).await.is_err());
}

/// tikv/tikv#16469, pgbackrest/pgbackrest#626
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn a_stall_is_reported_and_a_failover_during_it_leaves_no_hole() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &SHORT_LOG.split(' ').collect::<Vec<_>>()).await;
    until_archived(&world, "archive").await;
    toggle_outage(&world);
    let mut client = redis(&nodes[0].url);
    client.set::<_, _, ()>("during", 1).expect("written");
    let during = moment().await;
    client.set::<_, _, ()>("large", vec![0_u8; 100_000]).expect("written");
    until_output(&world, &nodes[0].url, "sage status | grep 'Archiving shard shard-1 fails'").await;
    for node in &nodes {
        until("each replica has a snapshot, and knows of the stall", async || {
            let metrics = Metrics::of(&world.http, &format!("{}/shards/shard-1", node.url)).await;
            let values =
                ["sage_snapshot_index", "sage_archive_age_seconds"].map(|it| metrics.value(it));
            if values.iter().all(|it| *it > Some(3.0)) {
                Ok(())
            } else {
                Err(format!("{values:?}"))
            }
        })
        .await;
    }
    find_leader(&world, &mut nodes).await;
    nodes[0].kill();
    toggle_outage(&world);
    until_archived(&world, "archive").await;
    assert_eq!(names(&world, &format!("archive --at {during}")).await, "during");
    until_output(
        &world,
        &nodes[1].url,
        "sage status | grep 'newest restore point is [0-9]* s old'",
    )
    .await;
}

/// apple/foundationdb#2428
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn in_a_long_outage_the_log_stays_bounded_and_the_gap_is_listed() {
    let mut world = World::new();
    let node = start_node(&mut world, SHORT_LOG).await;
    let mut client = redis(&node.url);
    client.set::<_, _, ()>("before", 1).expect("written");
    let before = until_archived(&world, "archive").await;
    toggle_outage(&world);
    let during = moment().await;
    for _ in 0..80 {
        client.set::<_, _, ()>("large", vec![b'x'; 1 << 20]).expect("written");
    }
    until("the log is purged", async || {
        let bytes = replica_status(&world, &node).await["wal_bytes"].as_u64();
        if bytes < Some(40 << 20) { Ok(()) } else { Err(format!("{bytes:?}")) }
    })
    .await;
    toggle_outage(&world);
    until_archived(&world, "archive").await;
    assert_eq!(names(&world, "archive").await, "before large");
    assert_eq!(names(&world, &format!("archive --at {before}")).await, "before");
    assert!(restored(&world, &format!("archive --at {during}")).await.is_err());
    assert!(world.sage("", &["archive", "verify", "archive"]).await.exited(0).contains("a gap"));
}

/// wal-g/wal-g#1590, Litestream #771 and #1084
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn retention_passes_a_hole_and_keeps_its_oldest_point_for_a_while() {
    let mut world = World::new();
    let node = start_node(&mut world, "--archive archive --archive-retention 12s").await;
    let mut client = connect(&node.url);
    client.call("SET holed 1");
    let old = until_archived(&world, "archive").await;
    let started = std::time::Instant::now();
    world.shell("", "rm $(grep -l holed archive/*/*/log/*)").await.exited(0);
    until("the archive heals, and the hole expires", async || {
        client.call("INCR counter");
        let ended = world.shell("", "sleep 0.3; sage archive status archive -o json").await;
        let status = ended.json(0);
        let has_expired = status[0]["periods"][0]["from"].as_str() > Some(&old);
        if has_expired && started.elapsed().as_secs() > 24 {
            Ok(())
        } else {
            Err(status.to_string())
        }
    })
    .await;
    let oldest = chrono::DateTime::parse_from_rfc3339(&moment().await).expect("a time")
        - chrono::TimeDelta::seconds(14);
    drop(node);
    assert_eq!(
        names(&world, &format!("archive --at {}", oldest.to_rfc3339())).await,
        "counter holed"
    );
    world.sage("", &["archive", "verify", "archive"]).await.exited(0);
}

/// Litestream #781
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_cluster_from_old_disks_or_from_a_restore_is_archived_beside_the_original() {
    let mut world = World::new();
    let mut node = start_node(&mut world, "--archive archive").await;
    connect(&node.url).call("SET common 1");
    node.kill();
    world.shell("", "mkdir copy; cp -r data-* copy").await.exited(0);
    let mut times = Vec::new();
    for key in ["original", "rewound"] {
        // Both histories reuse the same indexes and terms before the leader sees the archive.
        world.shell("", "rm -r data-*; cp -r copy/* .; mv archive aside").await.exited(0);
        world.start(&mut node).await;
        connect(&node.url).call(&format!("SET {key} 1"));
        node.kill();
        world.shell("", "rm -r archive; mv aside archive").await.exited(0);
        world.start(&mut node).await;
        connect(&node.url).call("SET common 2");
        times.push(until_archived(&world, "archive").await);
        node.kill();
    }
    assert_eq!(names(&world, &format!("archive --at {}", times[0])).await, "common original");
    assert_eq!(names(&world, "archive").await, "common rewound");

    let original = world.shell("", "printf archive/c*").await.exited(0);
    let new = start_node(&mut world, "--archive archive").await;
    world.sage(&new.url, &["restore", &original]).await.exited(0);
    connect(&new.url).call("SET restored 1");
    let cluster = world.http.json(&format!("{}/cluster", new.url)).await;
    let own = format!("archive/{}", cluster["cluster"]);
    until_archived(&world, &own).await;
    assert_eq!(names(&world, &own).await, "common restored rewound");
    assert_eq!(names(&world, &original).await, "common rewound");
    world.shell("", "sage restore archive --to -").await.refused(&["several clusters", &original]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute"]
async fn long_run_a_shard_that_is_down_is_not_blamed_on_the_bucket() {
    let mut world = World::new();
    let home = world.start_group("blue", 1, &["--id", "blue", "--archive", "archive"]).await;
    let mut other = world.start_group("red", 1, &["--id", "red", "--archive", "archive"]).await;
    let coordinator = world.start_coordinator([&home, &other]).await;
    until_archived(&world, "archive").await;
    other.kill(0);

    for _ in 0..120 {
        let status = world.shell(&coordinator.url, "sleep 1; sage status").await.stdout;
        assert!(!status.contains("bucket"), "{status}");
        if status.contains("no new restore points while shard red is unavailable") {
            return;
        }
    }
    panic!("the status says nothing about restore points");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_machine_that_was_rebuilt_empty_warns_of_the_cluster_in_its_archive() {
    let mut world = World::new();
    let mut old = start_node(&mut world, "--archive archive").await;
    redis(&old.url).set::<_, _, ()>("k", "v").expect("written");
    until_archived(&world, "archive").await;
    let status = world.sage(&old.url, &["status"]).await.exited(0);
    assert!(!status.contains("WARNING"), "{status}");
    old.kill();

    let new = start_node(&mut world, "--archive archive").await;
    until_output(&world, &new.url, "sage status | grep 'no keys, but its archive has cluster'")
        .await;
    let log = format!("grep 'new and empty' {}", new.launch.log().display());
    until_output(&world, &new.url, &log).await;

    // The printed command ends the warning.
    let cure = "sage status | grep -o 'sage restore ARCHIVE/[0-9a-z]*' | sed s/ARCHIVE/archive/";
    assert_eq!(world.shell(&new.url, &format!("eval $({cure})")).await.exited(0), "1 key\n");
    until_output(&world, &new.url, "! sage status | grep WARNING").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_node_restarts_and_serves_while_its_archive_directory_is_unavailable() {
    let mut world = World::new();
    let mut node = nodes(&mut world, 1, &["--archive", "archive"]).await.remove(0);
    until_archived(&world, "archive").await;

    node.kill();
    toggle_outage(&world);
    world.start(&mut node).await;
    redis(&node.url).set::<_, _, ()>("during", 1).expect("written");
    until_output(&world, &node.url, "sage status | grep 'Archiving shard shard-1 fails'").await;

    toggle_outage(&world);
    until_archived(&world, "archive").await;
    assert_eq!(names(&world, "archive").await, "during");
}
