//! Scrubbing: a running replica finds corruption in files that are not otherwise read, and repairs
//! it from memory.

use sagedb_types::http::ReplicaStatus;

use crate::common::group::Group;
use crate::common::until::until;
use crate::common::world::World;
use crate::durability::disk::{files, flip, segments};

async fn until_logged(group: &Group, at: usize, needle: &str) {
    until("the replica logs the repair", async || {
        let log = group.log(at);
        if log.contains(needle) { Ok(()) } else { Err(format!("{needle:?} is not in: {log}")) }
    })
    .await;
}

/// Restarts a replica with its repaired data. It must be the same member.
async fn restart_repaired(world: &World, group: &mut Group, at: usize, before: &ReplicaStatus) {
    group.kill(at);
    world.sage("", &["check", &group.data(at).to_string_lossy()]).await.exited(0);
    group.start(at);
    assert_eq!(group.until_caught_up(at).await.node, before.node);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_segment_is_found_and_replaced_by_a_snapshot() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &["--scrub-interval", "200ms"]).await;
    // More than a segment, but not enough for a snapshot.
    let value = "x".repeat(1 << 20);
    for key in 0..20 {
        world.http.put(group.url(0), &format!("k{key}"), &value).await.expect(200);
    }
    let victim = group.follower().await;
    let before = group.until_caught_up(victim).await;
    assert_eq!(before.purged, None, "the log was purged before the corruption");
    let corrupt = segments(&group.data(victim)).remove(1);
    flip(&corrupt, 5 << 20);
    until_logged(&group, victim, "the corrupt segment is replaced").await;
    assert!(group.log(victim).contains("the log is corrupt on disk"));
    until("the corrupt segment is deleted", async || {
        let segments = segments(&group.data(victim));
        if segments.contains(&corrupt) { Err(format!("{segments:?}")) } else { Ok(()) }
    })
    .await;
    let purged = group.status(victim).await.expect("a status").purged;
    let applied = before.applied.map(|id| id.index);
    assert!(purged < applied, "the intact entries after the segment were purged, too");
    restart_repaired(&world, &mut group, victim, &before).await;
    for key in 0..20 {
        let got = world.http.get(group.url(victim), &format!("k{key}")).await.expect(200);
        assert_eq!(got.json()["value"], value.as_str(), "k{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_snapshot_is_found_and_written_again() {
    let mut world = World::new();
    // The writes below are enough for one snapshot: another one would replace the corrupt file.
    let flags = ["--scrub-interval", "200ms", "--snapshot-log-size", "128KiB"];
    let mut group = world.start_group("group", 1, &flags).await;
    let value = "x".repeat(4096);
    for key in 0..40 {
        world.http.put(group.url(0), &format!("k{key}"), &value).await.expect(200);
    }
    group.until_snapshot(0).await;
    let before = group.status(0).await.expect("a status");
    let newest = files(&group.data(0), "snapshot", "snap").pop().expect("a snapshot");
    flip(&newest, 150);
    until_logged(&group, 0, "the corrupt snapshot is replaced").await;
    restart_repaired(&world, &mut group, 0, &before).await;
    for key in 0..40 {
        let got = world.http.get(group.url(0), &format!("k{key}")).await.expect(200);
        assert_eq!(got.json()["value"], value.as_str(), "k{key}");
    }
}
