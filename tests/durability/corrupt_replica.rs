//! A replica whose acknowledged data is corrupt on disk: it serves nothing wrong, gets everything
//! from its group again, and keeps the corrupt data as long as the group may need it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::cluster::nodes::nodes;
use crate::common::command::exit_code;
use crate::common::group::Group;
use crate::common::load::Load;
use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::World;
use crate::durability::disk::{files, flip, segments};

/// Flips a bit in the first batch of the log.
fn corrupt_log(data: &Path) {
    flip(&segments(data)[0], 4096 + 40);
}

fn corrupt_snapshot(data: &Path) {
    let newest = files(data, "snapshot", "snap").pop().expect("a snapshot");
    flip(&newest, fs::metadata(&newest).expect("the file exists").len() / 2);
}

fn delete_log(data: &Path) {
    for file in segments(data) {
        fs::remove_file(file).expect("the file exists");
    }
}

/// Several election timeouts: a replica that needs no peer's consent would have rejoined by then.
const WATCHED: Duration = Duration::from_secs(3);

/// Waits until a replica has reported corruption for some seconds. It must refuse all requests.
async fn until_corrupt(group: &Group, at: usize) {
    let http = &group.http;
    let url = group.url(at);
    let start = Instant::now();
    until("the replica waits for its shard", async || {
        let reason = http.ready(url).await.err().unwrap_or_default();
        let log = group.log(at);
        let waits = reason.contains("corrupt") && log.contains("waiting=");
        let waits = waits && start.elapsed() > WATCHED;
        if waits { Ok(()) } else { Err(format!("{reason}: {log}")) }
    })
    .await;
    for method in ["GET", "PUT", "DELETE"] {
        let refused = http.call(method, &format!("{url}/kv?key=w"), "").await.expect(503).json();
        assert_eq!(refused["code"], "unavailable", "{refused}");
        assert_eq!(refused.get("outcome").is_some(), method != "GET", "{refused}");
    }
    http.call("GET", &format!("{url}/health"), "").await.expect(200);
    assert!(group.data(at).join("wal").exists(), "the data may be the last copy");
    assert!(!group.data(at).join("wal.corrupt-1").exists(), "the data may be the last copy");
}

/// Corrupts the replicas of a group one after the other, under load. Each must return as a new
/// member with all data.
async fn rejoin(flags: &[&str], corruptions: &[fn(&Path)]) {
    let mut world = World::new();
    let flags = [&["--quorum", "2"], flags].concat();
    let mut group = world.start_group("group", 3, &flags).await;
    let load = Load::start("w", group.urls(), 8);
    load.until_more(400).await;
    for (victim, corrupt) in corruptions.iter().enumerate() {
        if flags.contains(&"--snapshot-log-size") {
            group.until_snapshot(victim).await;
        }
        let old = group.status(victim).await.expect("a status").node;
        group.kill(victim);
        corrupt(&group.data(victim));
        group.start(victim);
        load.until_more(100).await;
        group.until_all_vote().await;
        let status = group.until_caught_up(victim).await;
        assert_ne!(status.node, old, "the replica has its old identity");
        assert!(group.data(victim).join("wal.corrupt-1").exists(), "the corrupt data was deleted");
    }
    let written = load.stop().await;
    group.until_caught_up(0).await;
    group.kill(2);
    written.verify(&world.http, group.url(0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_replica_with_a_corrupt_or_missing_log_rejoins_and_gets_everything() {
    rejoin(&[], &[corrupt_log, delete_log]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_with_a_corrupt_snapshot_rejoins_and_gets_everything() {
    let purging = ["--snapshot-log-size", "65536", "--keep-log-entries", "50"];
    rejoin(&purging, &[corrupt_snapshot]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_replica_that_is_corrupted_repeatedly_exits_with_advice() {
    const REJOINS_MAX: usize = 3;
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &["--quorum", "2"]).await;
    world.http.put(group.url(0), "key", "value").await.expect(200);
    let victim = group.follower().await;
    let data = group.data(victim);
    for _ in 0..REJOINS_MAX {
        group.until_caught_up(victim).await;
        group.kill(victim);
        corrupt_log(&data);
        group.start(victim);
        group.until_all_vote().await;
        assert_eq!(group.until_caught_up(victim).await.keys, 1);
    }
    for kept in ["wal.corrupt-1", "wal.corrupt-2"] {
        assert!(data.join(kept).exists(), "the first and the newest corrupt log are kept");
    }

    group.kill(victim);
    corrupt_log(&data);
    for _ in 0..2 {
        group.start(victim);
        assert_eq!(exit_code(&mut group.nodes[victim]).await, Some(2));
        let log = group.log(victim);
        let advises = log.contains("3 times within 24 hours") && log.contains("replace the disk");
        assert!(advises, "{log}");
        assert!(data.join("wal").exists(), "the replica discarded its data again");
    }
    world.http.put(group.url(group.leader().await), "key", "others").await.expect(200);

    // An operator confirms that the cause is gone.
    fs::remove_file(data.join("REJOINED")).expect("the file exists");
    group.start(victim);
    group.until_all_vote().await;
    group.until_caught_up(victim).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn corrupt_data_is_kept_until_the_group_does_not_need_it() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &["--quorum", "2"]).await;
    let load = Load::start("w", group.urls(), 8);
    load.until_more(200).await;
    let written = load.stop().await;
    let victim = group.follower().await;
    let leader = group.leader().await;
    group.kill(leader);
    group.kill(victim);
    corrupt_log(&group.data(victim));
    group.start(victim);
    until_corrupt(&group, victim).await;
    group.start(leader);
    group.until_all_vote().await;
    group.until_caught_up(victim).await;
    written.verify(&world.http, group.url(victim)).await;

    // With all replicas corrupt, none discards its data and no new group forms.
    group.kill_all();
    (0..3).for_each(|at| corrupt_log(&group.data(at)));
    fs::remove_dir_all(group.data(victim).join("wal.corrupt-1")).expect("the directory exists");
    for at in 0..3 {
        fs::remove_file(group.nodes[at].launch.log()).expect("the file exists");
    }
    group.start_all();
    for at in 0..3 {
        until_corrupt(&group, at).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn nodes_name_the_corrupt_replicas_of_a_group_that_can_not_repair_itself() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &["--shards", "1"]).await;
    world.http.put(&nodes[0].url, "key", "value").await.expect(200);
    nodes[..2].iter_mut().for_each(Node::kill);
    for node in &mut nodes[..2] {
        corrupt_log(&world.directory().join(&node.launch.name).join("shard-1"));
        node.start().expect("the node can be started");
    }
    for node in &nodes[..2] {
        let expected = format!("{}/shards/shard-1: the data of this replica is corrupt", node.url);
        until("the node names its replica", async || {
            let reason = world.http.ready(&node.url).await.err().unwrap_or_default();
            if reason.contains(&expected) { Ok(()) } else { Err(reason) }
        })
        .await;
    }
    until("the status says what to do", async || {
        let status = world.sage(&nodes[2].url, &["status"]).await.stdout;
        let is_named = status.contains("A disk is corrupt");
        if is_named { Ok(()) } else { Err(status) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute; `store::crashes` checks every byte without servers"]
async fn long_run_random_corruption_while_another_replica_is_down_loses_nothing() {
    const ROUNDS: u64 = 8;
    let mut world = World::new();
    let flags = ["--quorum", "2", "--snapshot-log-size", "64KiB", "--keep-log-entries", "50"];
    let mut group = world.start_group("group", 3, &flags).await;
    let mut refused = 0;
    let mut served = 0;
    for round in 0..ROUNDS {
        let mut random = StdRng::seed_from_u64(round);
        let load = Load::start(&format!("r{round}"), group.urls(), 8);
        load.until_more(600).await;
        let written = load.stop().await;
        let victim = random.random_range(0..3);
        let down = (victim + random.random_range(1..3)) % 3;
        group.kill(victim);
        group.kill(down);
        // As if the disk had been replaced: a replica rejoins only a few times a day.
        fs::remove_file(group.data(victim).join("REJOINED")).ok();
        let (file, offset) = random_byte(&group.data(victim), &mut random);
        flip(&file, offset);
        group.start(victim);
        // With the third replica it serves correct data, or it refuses all requests.
        let url = group.url(victim).to_owned();
        let place = format!("round {round}: byte {offset} of {}", file.display());
        let ready = until(&place, async || match world.http.ready(&url).await {
            Ok(()) => Ok(true),
            Err(reason) if reason.contains("corrupt") => Ok(false),
            Err(reason) => Err(reason),
        })
        .await;
        if ready {
            served += 1;
            written.verify(&world.http, &url).await;
        } else {
            refused += 1;
        }
        group.start(down);
        group.until_all_vote().await;
        for at in 0..3 {
            group.until_caught_up(at).await;
        }
        written.verify(&world.http, &url).await;
    }
    assert!(refused > 0 && served > 0, "{refused} refused, {served} served");
}

/// A random byte of the log, a snapshot or the mark, up to the last byte that is not zero.
fn random_byte(data: &Path, random: &mut StdRng) -> (PathBuf, u64) {
    let mut paths = segments(data);
    paths.extend(files(data, "snapshot", "snap"));
    paths.push(data.join("wal/synced"));
    let path = paths.swap_remove(random.random_range(0..paths.len()));
    let bytes = fs::read(&path).expect("the file exists");
    let used = bytes.len() - bytes.iter().rev().take_while(|byte| **byte == 0).count();
    (path, random.random_range(0..used as u64))
}
