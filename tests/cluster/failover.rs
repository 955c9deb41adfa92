//! Servers are killed: no acknowledged write is lost, writes soon succeed again, and the killed
//! replica catches up.

use std::fs;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use sagedb_types::http::Role;
use tokio::net::TcpListener;
use tokio::time::sleep;

use crate::common::group::Group;
use crate::common::load::Load;
use crate::common::until::until;
use crate::common::world::{World, port_of};
use crate::redis::overload::build_disk_faults;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acknowledged_write_survives_killing_the_leader_again_and_again() {
    let mut world = World::new();
    let ([mut group], coordinator) = world.cluster([3]).await;
    let load = Load::start("w", [&coordinator.url], 16);
    for _ in 0..3 {
        load.until_more(100).await;
        let old = group.leader().await;
        group.kill(old);
        load.until_more(100).await;
        assert_ne!(group.leader().await, old);
        group.start(old);
        group.until_caught_up(old).await;
    }
    load.stop().await.verify(&world.http, &coordinator.url).await;
    assert_same_state(&group).await;
}

async fn assert_same_state(group: &Group) {
    let statuses = group.until_settled().await;
    let first = &statuses[0];
    let same = statuses.iter().all(|one| one.hash == first.hash && one.keys == first.keys);
    assert!(same, "{statuses:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_acknowledged_write_survives_killing_every_process() {
    let mut world = World::new();
    let (mut groups, mut coordinator) = world.cluster([3, 3]).await;
    let mut rounds = Vec::new();
    for round in ["first", "second"] {
        let load = Load::start(round, [&coordinator.url], 16);
        load.until_more(500).await;
        // The clients still write when the servers are killed.
        groups.iter_mut().for_each(Group::kill_all);
        coordinator.kill();
        rounds.push(load.stop().await);
        groups.iter_mut().for_each(Group::start_all);
        world.start(&mut coordinator).await;
        for written in &rounds {
            written.verify(&world.http, &coordinator.url).await;
        }
    }
    world.http.put(&coordinator.url, "after", "all").await.expect(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_replica_catches_up_from_the_log() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &["--quorum", "2"]).await;
    let old = group.leader().await;
    group.kill(old);
    let new = group.leader().await;
    // Several times the entries that fit into one message.
    let load = Load::start("w", [group.url(new)], 16);
    load.until_more(1500).await;
    let written = load.stop().await;
    group.start(old);
    let status = group.until_caught_up(old).await;
    assert_eq!(status.snapshot_index, None, "a snapshot was sent: {status:?}");
    assert_eq!(status.keys, written.acked.len() as u64 + written.unknown, "{status:?}");
    assert_same_state(&group).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_replica_catches_up_from_a_snapshot_if_the_log_is_purged() {
    let mut world = World::new();
    let purging = ["--snapshot-log-size", "65536", "--keep-log-entries", "50"];
    let flags = [&purging[..], &["--quorum", "2"]].concat();
    let mut group = world.start_group("group", 3, &flags).await;
    let old = group.leader().await;
    world.http.put(group.url(old), "before", "v").await.expect(200);
    let at_death = group.status(old).await.expect("a status").last_index;
    group.kill(old);
    let new = group.leader().await;
    let load = Load::start("w", [group.url(new)], 8);
    let purged = until("the leader purges entries that the dead replica lacks", async || {
        let status = group.status(new).await?;
        let purged = status.purged.filter(|purged| Some(*purged) > at_death);
        purged.ok_or(format!("purged {:?}, it died at {at_death:?}", status.purged))
    })
    .await;
    let written = load.stop().await;
    group.start(old);
    let status = group.until_caught_up(old).await;
    assert!(status.snapshot_index >= Some(purged), "purged {purged}: {status:?}");
    // The replica serves the data from the snapshot without the old leader.
    group.kill(new);
    written.verify(&world.http, group.url(old)).await;
    world.http.get(group.url(old), "before").await.expect(200);
}

/// Waits until a replica that is not `old` accepts a write, and returns how long that took.
async fn replaced(group: &Group, old: usize) -> Duration {
    let start = Instant::now();
    let url = group.url(group.others(old)[0]);
    until("another leader accepts writes", async || {
        group.http.put(url, "after&timeout=1s", "v").await.check(200)
    })
    .await;
    start.elapsed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_is_replaced_long_before_its_election_timeout() {
    let mut world = World::new();
    let timeouts = ["--election-timeout-min", "15s", "--election-timeout-max", "20s"];
    let flags = [&timeouts[..], &["--heartbeat", "1s"]].concat();
    let mut group = world.start_group("group", 3, &flags).await;
    let old = group.leader().await;
    world.http.put(group.url(old), "before", "v").await.expect(200);
    group.kill(old);
    let took = replaced(&group, old).await;
    assert!(took < Duration::from_secs(14), "{took:?}");
    world.http.get(group.url(group.others(old)[0]), "before").await.expect(200);
}

/// The third replica sees the streams of the old leader end, but must not stand for election.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute or two"]
async fn long_run_leadership_stays_with_the_successor_although_processes_stall() {
    let mut world = World::new();
    let timeouts = ["--election-timeout-min", "15s", "--election-timeout-max", "20s"];
    let mut group = world.start_group("group", 3, &timeouts).await;
    let mut leader = group.leader().await;
    for round in 0..500 {
        let successor = group.others(leader)[round % 2];
        let url = format!("{}/members?lead={}", group.url(leader), group.url(successor));
        let hand_over = until("the handover begins", async || {
            let reply = world.http.call("POST", &url, "").await.check(200)?.json().to_string();
            if reply.contains("takes over leadership") { Ok(()) } else { Err(reply) }
        });
        let stall = async {
            for _ in 0..3 {
                sleep(Duration::from_micros(rand::random_range(0..3000))).await;
                group.signal(successor, Signal::STOP);
                sleep(Duration::from_millis(30)).await;
                group.signal(successor, Signal::CONT);
            }
        };
        tokio::join!(hand_over, stall);
        until("another replica leads", async || {
            if group.leader().await == leader { Err("the old one".into()) } else { Ok(()) }
        })
        .await;
        group.until_settled().await;
        leader = group.leader().await;
        assert_eq!(leader, successor, "round {round}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn broken_connections_do_not_depose_a_leader() {
    let mut world = World::new();
    let mut group = world.group("group", 3, &[]);
    let mut links = Vec::new();
    for at in 0..3 {
        links.push(world.link(&mut group, at, None).await);
    }
    group.start_all();
    group.until_ready().await;
    let leader = group.leader().await;
    let before = group.status(leader).await.expect("a status");
    let load = Load::start("w", [group.url(leader)], 4);
    for _ in 0..10 {
        load.until_more(50).await;
        for link in &links {
            link.break_connections().await;
        }
    }
    load.until_more(100).await;
    load.stop().await.verify(&world.http, group.url(leader)).await;
    let after = group.status(leader).await.expect("a status");
    assert_eq!((after.leader, after.term), (before.leader, before.term));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_leader_does_not_flood_a_follower_that_is_down() {
    const CONNECTIONS: u32 = 50;
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &[]).await;
    let leader = group.leader().await;
    let follower = group.follower().await;
    group.kill(follower);
    // The leader wants to send this entry to the follower.
    world.http.put(group.url(leader), "key", "value").await.expect(200);
    let listener = until("the port is free", async || {
        let address = ("127.0.0.1", port_of(group.url(follower)));
        TcpListener::bind(address).await.map_err(|error| error.to_string())
    })
    .await;
    let begun = Instant::now();
    for _ in 0..CONNECTIONS {
        // Accepted and closed at once, as by a process that dies again and again.
        drop(listener.accept().await.expect("the shard tries to connect"));
    }
    let took = begun.elapsed();
    assert!(took > Duration::from_millis(300), "{CONNECTIONS} connections in {took:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn the_status_shows_one_leader_and_warns_of_one_that_was_replaced_on_a_stalled_disk() {
    let mut world = World::new();
    build_disk_faults(&world).await;
    let mut group = world.group("red", 3, &[]);
    for (at, node) in group.nodes.iter_mut().enumerate() {
        node.launch.directory = world.directory().join(format!("home-{at}"));
        fs::create_dir(&node.launch.directory).expect("a directory");
        node.launch.env.push(("LD_PRELOAD".into(), "../stall.so".into()));
    }
    group.start_all();
    group.until_all_vote().await;
    let coordinator = world.start_coordinator([&group]).await;
    let old = group.leader().await;
    let stall = group.nodes[old].launch.directory.join("stall");
    fs::write(&stall, "").expect("a file");

    let warning = format!("{} still believes that it leads", group.url(old));
    let status = until("the status warns", async || {
        world.http.put(&coordinator.url, "k", "v").await;
        let status = world.sage(&coordinator.url, &["status"]).await.stdout;
        if status.contains(&warning) { Ok(status) } else { Err(status) }
    })
    .await;
    let is_leader = |row: &&str| row.split_whitespace().nth(2) == Some("leader");
    let leaders: Vec<_> = status.lines().filter(is_leader).collect();
    assert!(matches!(leaders[..], [row] if !row.contains(group.url(old))), "{status}");
    assert_eq!(group.status(old).await.expect("a status").role, Role::Follower);

    fs::remove_file(stall).expect("removed");
    until("the warning ends", async || {
        let status = world.sage(&coordinator.url, &["status"]).await.stdout;
        if status.contains(&warning) { Err(status) } else { Ok(()) }
    })
    .await;
}
