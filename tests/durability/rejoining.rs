//! Replicas that lost their disk, or that come back under another URL.

use rand::distr::{Alphanumeric, SampleString};
use sagedb_types::http::Role;
use serde_json::json;

use crate::common::group::Group;
use crate::common::link::Link;
use crate::common::load::Load;
use crate::common::node::{Node, url_of};
use crate::common::process::Process;
use crate::common::until::until;
use crate::common::world::{World, sage};

/// Waits until a replica knows this number of members.
async fn until_members(group: &Group, at: usize, count: usize) {
    until("the members have changed", async || {
        let members = group.status(at).await?.members;
        if members.len() == count { Ok(()) } else { Err(format!("{members:?}")) }
    })
    .await;
}

/// Wipes a follower or the leader under load. It must return as a new voter with all data.
async fn wipe(role: Role) {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &["--quorum", "2"]).await;
    let load = Load::start("w", group.urls(), 8);
    load.until_more(200).await;
    let victim = if role == Role::Leader { group.leader().await } else { group.follower().await };
    let old = group.status(victim).await.expect("a status");
    group.wipe(victim);
    load.until_more(100).await;
    let statuses = group.until_all_vote().await;
    until_members(&group, victim, 3).await;
    assert_ne!(statuses[victim].node, old.node, "the replica has its old identity");
    assert_eq!(statuses[victim].group, old.group);
    let written = load.stop().await;
    group.until_caught_up(victim).await;

    // With another replica down, the group needs the new member's vote and data.
    group.kill(group.others(victim)[0]);
    written.verify(&world.http, group.url(victim)).await;
    world.http.put(group.url(victim), "after", "all").await.expect(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_without_its_disk_rejoins_as_a_new_member() {
    wipe(Role::Follower).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_its_disk_rejoins_as_a_new_member() {
    wipe(Role::Leader).await;
}

/// The leader writes snapshots and purges its log faster than a snapshot reaches the replica.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_wiped_replica_on_a_slow_link_catches_up_while_the_log_is_purged() {
    const SLOW: usize = 2;
    let mut world = World::new();
    let purging = ["--snapshot-log-size", "65536", "--keep-log-entries", "0"];
    let flags = [&["--quorum", "2"], &purging[..]].concat();
    let mut group = world.group("group", 3, &flags);
    let _link = world.link(&mut group, SLOW, Some(2_000_000)).await;
    group.start_all();
    group.until_ready().await;
    for batch in 0..40 {
        let put = |key| {
            // LZ4 does not compress it.
            let value = Alphanumeric.sample_string(&mut rand::rng(), 100);
            json!({"op": "put", "key": format!("{batch}-{key}"), "value": value})
        };
        let ops: Vec<_> = (0..1000).map(put).collect();
        let url = format!("{}/batch", group.url(0));
        world.http.call("POST", &url, json!({"ops": ops}).to_string()).await.expect(200);
    }
    group.kill(SLOW);
    let load = Load::start("w", [group.url(0), group.url(1)], 8);
    load.until_more(100).await;
    group.wipe(SLOW);
    group.until_all_vote().await;
    group.until_caught_up(SLOW).await;
    load.stop().await.verify(&world.http, group.url(SLOW)).await;
    // The newest snapshot, and perhaps one that was being written.
    let snapshots = group.log(SLOW).matches("installed a snapshot").count();
    assert!((1..=2).contains(&snapshots), "{snapshots} snapshots were sent");
}

/// A volume was not mounted, so the replica began again without it. Then it is mounted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[expect(clippy::disallowed_methods, reason = "the renames stand for mounts")]
async fn a_replica_with_data_from_before_it_was_replaced_is_not_ready() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &["--quorum", "2"]).await;
    world.http.put(group.url(0), "a", "1").await.expect(200);
    let victim = group.follower().await;
    let data = group.data(victim);
    let old = data.with_extension("old");
    let new = data.with_extension("new");
    group.kill(victim);
    std::fs::rename(&data, &old).expect("the directory exists");
    group.start(victim);
    group.until_all_vote().await;
    group.until_caught_up(victim).await;
    group.kill(victim);
    std::fs::rename(&data, &new).expect("the directory exists");
    std::fs::rename(&old, &data).expect("the directory exists");
    group.start(victim);
    until("the replica gives the reason", async || {
        match world.http.ready(group.url(victim)).await {
            Err(reason) if reason.contains("its data is outdated") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_moves_to_another_port_stays_a_member() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &["--quorum", "2"]).await;
    let leader = group.leader().await;
    let moved = group.follower().await;
    let port = world.port();
    group.kill(moved);
    let node = &mut group.nodes[moved];
    let at = node.launch.args.iter().position(|arg| arg == "--port").expect("a port");
    node.launch.args[at + 1] = port.to_string();
    node.launch.args.push("--moved".into());
    node.url = url_of(port);
    group.start(moved);
    until("the leader knows the new URL", async || {
        let members = group.status(leader).await?.members;
        let known = members.iter().any(|member| member.url == url_of(port));
        if known { Ok(()) } else { Err(format!("{members:?}")) }
    })
    .await;
    world.http.put(group.url(leader), "after", "the move").await.expect(200);
    group.until_caught_up(moved).await;
    assert_eq!(group.leader().await, leader, "the move caused an election");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_advertises_the_url_of_a_member_changes_nothing() {
    let mut world = World::new();
    let group = world.start_group("group", 3, &[]).await;
    let flags = ["--advertise".to_owned(), group.url(2).to_owned()];
    let port = world.port();
    let peers = &group.urls()[..2];
    let mut impostor = Node::shard(&sage(), world.directory(), "impostor", port, peers, &flags);
    impostor.start().expect("the replica can be started");
    until("the impostor is told why it can't join", async || {
        assert_eq!(group.status(0).await?.members.len(), 3);
        match world.http.ready(&impostor.url).await {
            Err(reason) if reason.contains("another replica runs at") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let coordinator = world.start_coordinator([&group]).await;
    world.sage(&coordinator.url, &["cluster", "finalize"]).await.exited(0);
}

/// A group whose last replica is down. Another one had its URL, but has ended as a learner.
async fn group_with_a_dead_learner(world: &mut World) -> (Group, Link) {
    let mut group = world.group("group", 3, &["--quorum", "2"]);
    let link = world.link(&mut group, 2, Some(200_000)).await;
    group.start_all();
    group.until_ready().await;
    group.kill(2);

    // The learner needs seconds for these.
    for key in 0..30 {
        until("a write succeeds", async || {
            world.http.put(group.url(0), &format!("k{key}"), &"v".repeat(20_000)).await.check(200)
        })
        .await;
    }

    let mut launch = group.nodes[2].launch.clone();
    let at = launch.args.iter().position(|arg| arg == "--data").expect("a directory");
    launch.args[at + 1] = "learner".into();
    let _learner = Process::start(&launch).expect("the replica can be started");
    until_members(&group, 0, 4).await;
    (group, link)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_learner_is_removed_if_the_member_returns_to_its_url() {
    let mut world = World::new();
    let (mut group, _link) = group_with_a_dead_learner(&mut world).await;
    group.start(2);
    until_members(&group, 0, 3).await;
    let coordinator = world.start_coordinator([&group]).await;
    world.sage(&coordinator.url, &["cluster", "finalize"]).await.exited(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_new_member_that_never_responds_does_not_block_the_next() {
    let mut world = World::new();
    let (mut group, _link) = group_with_a_dead_learner(&mut world).await;
    group.wipe(2);
    group.until_all_vote().await;
    until_members(&group, 0, 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn adding_a_replica_that_has_ended_says_that_it_does_not_respond() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    for key in 0..40 {
        world.http.put(group.url(0), &format!("k{key}"), &"v".repeat(100_000)).await.expect(200);
    }
    let mut new = world.group("new", 1, &["--replicas", group.url(0)]);
    // The log takes more than a minute, so that the replica ends before it can vote.
    let link = world.link(&mut new, 0, Some(50_000)).await;
    new.start(0);
    let add = ["member", "add", &link.url, "--timeout", "1s"];
    let killed = async {
        until_members(&group, 0, 2).await;
        new.kill(0);
    };
    let (added, ()) = tokio::join!(world.sage(group.url(0), &add), killed);
    added.refused(&[&link.url, "does not respond"]);
}
