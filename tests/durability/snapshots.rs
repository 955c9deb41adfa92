//! A follower that has data, and gets a snapshot from its leader.

use crate::common::group::Group;
use crate::common::until::until;
use crate::common::world::World;
use crate::security::hostile_clients::memory_kb;

const FLAGS: &str = "--quorum 2 --snapshot-log-size 8MiB --keep-log-entries 0 --watch-history 1MiB";
const VALUE_KB: usize = 250;

async fn put(group: &Group, key: usize) {
    let value = "v".repeat(VALUE_KB * 1024);
    until("a write succeeds", async || {
        group.http.put(group.url(0), &format!("k{key}"), &value).await.check(200)
    })
    .await;
}

async fn filled_group(world: &mut World, keys: usize) -> Group {
    let group = world.start_group("group", 3, &FLAGS.split(' ').collect::<Vec<_>>()).await;
    for key in 0..keys {
        put(&group, key).await;
    }
    group
}

/// Kills the last replica, and starts it once the others have purged the entries that it lacks.
async fn restart_behind(group: &mut Group) {
    let last = group.until_settled().await[2].last_index;
    group.kill(2);
    until("the log is purged", async || {
        put(group, 0).await;
        let purged = group.status(0).await?.purged.min(group.status(1).await?.purged);
        if purged > last { Ok(()) } else { Err(format!("{purged:?} of {last:?}")) }
    })
    .await;
    group.start(2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: /proc"]
async fn a_follower_never_holds_its_data_twice() {
    const KEYS: usize = 800;
    let mut world = World::new();
    let mut group = filled_group(&mut world, KEYS).await;
    restart_behind(&mut group).await;

    until("the snapshot is installed", async || {
        group.status(2).await?;
        let read = world.http.get(group.url(2), "k1&consistency=stale").await;
        assert!([200, 503].contains(&read.status), "{read:?}");
        let log = group.log(2);
        let log = log.rsplit("\n--- ").next().expect("the last start");
        if log.contains("installed a snapshot") { Ok(()) } else { Err(log.into()) }
    })
    .await;
    let peak = memory_kb(&group.nodes[2]);
    let data = (KEYS * VALUE_KB) as u64;
    assert!(peak < data + 128 * 1024, "{peak} kB for {data} kB of data");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_follower_that_is_killed_during_a_snapshot_recovers_as_the_same_member() {
    let mut world = World::new();
    let mut group = filled_group(&mut world, 200).await;
    let node = group.status(2).await.expect("a status").node;
    for step in ["receiving a snapshot", "loading a snapshot"] {
        restart_behind(&mut group).await;
        until(step, async || {
            let log = group.log(2);
            let log = log.rsplit("\n--- ").next().expect("the last start");
            if log.contains(step) { Ok(()) } else { Err(log.into()) }
        })
        .await;
        group.restart(2);

        let statuses = group.until_settled().await;
        assert_eq!((statuses[2].node, statuses[2].hash), (node, statuses[0].hash));
    }
}
