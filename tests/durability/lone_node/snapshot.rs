//! A corrupt snapshot.

use crate::archive::start_node;
use crate::common::resp::connect;
use crate::durability::disk::flip;
use crate::durability::lone_node::{Lone, PURGES, SNAPSHOTS, sets};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_replaces_a_corrupt_snapshot_with_a_complete_log() {
    let mut lone = Lone::new(SNAPSHOTS).await;
    lone.call(sets("key", 5));
    lone.snapshot().await;
    let keys = lone.keys().await;
    lone.node.kill();

    flip(&lone.snapshot_file(), 20);
    assert_eq!(lone.start("").await, Ok(()));
    assert_eq!(lone.keys().await, keys);
}

/// Such a node is about to get replicas, or has had its replicas removed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_member_repairs_itself_although_it_lists_peers() {
    let mut lone = Lone::new(SNAPSHOTS).await;
    lone.call(sets("key", 5));
    lone.snapshot().await;
    let keys = lone.keys().await;
    lone.node.kill();

    flip(&lone.snapshot_file(), 20);
    let ports = [lone.port, lone.world.port(), lone.world.port()];
    let join = ports.map(|port| format!("127.0.0.1:{port}")).join(",");
    let flags = format!("--join {join} --advertise 127.0.0.1:{}", lone.port);
    assert_eq!(lone.start(&flags).await, Ok(()));
    assert_eq!(lone.keys().await, keys);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_whose_users_are_lost_are_not_restored_into_an_open_cluster() {
    let mut lone = Lone::new(PURGES).await;
    lone.call(sets("old", 5));
    lone.fill_log("purged", lone.index("applied").await).await;
    lone.start("").await.expect("intact data");
    lone.call(["APPEND old1 more", "SET new 1"]);
    let keys = lone.keys().await;
    lone.node.kill();

    // The users are in the header.
    flip(&lone.snapshot_file(), 20);
    let error = lone.start("").await.expect_err("the log can't replace the snapshot");
    let report = lone.follow(&error).await.stderr;
    assert!(report.contains("the users, the settings"), "{report}");
    assert_eq!(lone.saved(), keys);

    let open = start_node(&mut lone.world, "").await;
    let refused = lone.world.sage(&open.url, &["restore", "saved.jsonl"]).await;
    refused.refused(&["has lost its users", "--requirepass"]);
    assert_eq!(connect(&open.url).call("DBSIZE"), ":0");

    let protected = start_node(&mut lone.world, "--requirepass secret").await;
    let url = protected.url.replace("http://", "redis://:secret@");
    assert_eq!(lone.world.sage(&url, &["restore", "saved.jsonl"]).await.exited(0), "6 keys\n");
}
