//! Replicas start from older copies of their directories.

use rustix::process::Signal;

use super::{assert_keys, write_keys};
use crate::common::group::Group;
use crate::common::until::until;
use crate::common::world::World;

/// Copies the directory of a replica, as a snapshot of its VM would.
async fn save(world: &World, group: &mut Group, at: usize) {
    group.signal(at, Signal::STOP);
    let data = group.data(at).display().to_string();
    world.shell("", &format!("cp -a {data} {data}.copy")).await.exited(0);
    group.signal(at, Signal::CONT);
}

async fn roll_back(world: &World, group: &mut Group, at: usize) {
    group.kill(at);
    let data = group.data(at).display().to_string();
    world.shell("", &format!("rm -r {data} && mv {data}.copy {data}")).await.exited(0);
}

#[tokio::test]
#[ignore = "slow"]
async fn followers_that_were_rolled_back_get_the_log_again() {
    for (replicas, rolled_back) in [(3, 1), (3, 2), (2, 1)] {
        let mut world = World::new();
        let mut group = world.start_group("red", replicas, &[]).await;
        group.until_settled().await;
        let leader = group.leader().await;
        let followers = &group.others(leader)[..rolled_back];
        for at in followers {
            save(&world, &mut group, *at).await;
        }

        write_keys(&group, leader, "after").await;
        group.until_settled().await;
        for at in followers {
            roll_back(&world, &mut group, *at).await;
        }
        group.start_all();
        group.until_settled().await;
        assert_keys(&group, followers[0], "after").await;

        // The follower's own disk has the writes now.
        if replicas == 3 {
            group.kill(leader);
            until("the others serve", async || {
                world.http.get(group.url(followers[0]), "after-19").await.check(200)
            })
            .await;
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_replica_keeps_committed_entries_that_a_new_leader_lacks() {
    let mut world = World::new();
    let mut group = world.start_group("red", 3, &[]).await;
    group.until_settled().await;
    let keeper = group.leader().await;
    let others = group.others(keeper);
    for at in &others {
        save(&world, &mut group, *at).await;
    }
    write_keys(&group, keeper, "after").await;
    group.until_settled().await;

    // The two elect a leader before they hear of the writes.
    group.signal(keeper, Signal::STOP);
    for at in &others {
        roll_back(&world, &mut group, *at).await;
    }
    group.start_all();
    world.until_ready(group.url(others[0])).await;
    world.http.put(group.url(others[0]), "k", "v").await.expect(200);
    group.signal(keeper, Signal::CONT);

    until("the replica reports the loss", async || {
        let status = world.http.json(&format!("{}/status", group.url(keeper))).await;
        if status["contradicted"].is_u64() { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
    group.kill(keeper);
    let save = format!("sage backup - --data {}", group.data(keeper).display());
    assert!(world.shell("", &save).await.exited(0).contains("after-19"));
}
