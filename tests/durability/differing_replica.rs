//! A replica whose state differs from that of the majority takes itself out of service and returns
//! as a new member. No acknowledged write is lost.
//!
//! Needs planted bugs: `cargo test --features planted-bugs --test promises differing`.

use crate::common::group::Group;
use crate::common::load::Load;
use crate::common::metrics::Metrics;
use crate::common::until::until;
use crate::common::world::World;

/// A group whose first replica applies wrong values.
async fn start_group(world: &mut World, replicas: usize, flags: &[&str]) -> Group {
    let mut group = world.group("group", replicas, flags);
    group.nodes[0].launch.env.push(("SAGE_BUG".into(), "flip-bit".into()));
    group.start_all();
    group.until_ready().await;
    group
}

/// Waits until the first replica reports that it is quarantined.
async fn until_quarantined(group: &Group) {
    until("the replica is quarantined", async || {
        let reason = group.http.ready(group.url(0)).await.err().unwrap_or_default();
        let quarantined = reason.contains("corrupt") && reason.contains("quarantined");
        if quarantined { Ok(()) } else { Err(reason) }
    })
    .await;
}

async fn assert_same_hash(group: &Group) {
    let statuses = group.until_settled().await;
    assert!(statuses.iter().all(|status| status.hash == statuses[0].hash), "{statuses:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_whose_state_differs_rejoins_with_the_state_of_the_others() {
    let mut world = World::new();
    let mut group = start_group(&mut world, 3, &["--quorum", "2"]).await;
    let old = group.status(0).await.expect("a status").node;
    let load = Load::start("w", group.urls(), 8);
    until_quarantined(&group).await;
    // It is killed before it can discard its data, and must not return as if nothing had happened.
    group.kill(0);
    assert!(group.data(0).join("QUARANTINED").exists(), "the verdict was not written to disk");
    assert!(!group.data(0).join("wal.corrupt-1").exists(), "the shard may need the data");
    // The other replicas exchange their results, so at least one of them knows.
    let witness = until("another replica reports the difference", async || {
        for at in [1, 2] {
            if group.status(at).await?.differs.is_some() {
                return Ok(at);
            }
        }
        Err("none does".into())
    })
    .await;
    let metrics = Metrics::of(&world.http, group.url(witness)).await;
    assert_eq!(metrics.value("sage_state_differs"), Some(1.0), "{}", metrics.text);
    assert!(group.log(0).contains("THIS REPLICA IS WRONG"), "{}", group.log(0));
    assert!(group.log(witness).contains("TWO REPLICAS DIFFER"), "{}", group.log(witness));

    group.nodes[0].launch.env.clear();
    group.start(0);
    until_quarantined(&group).await;
    group.until_all_vote().await;
    assert_ne!(group.until_caught_up(0).await.node, old, "the replica has its old identity");
    assert!(group.data(0).join("wal.corrupt-1").exists(), "the old data was deleted");
    load.until_more(600).await;
    let written = load.stop().await;
    assert_same_hash(&group).await;
    let due = group.status(0).await.expect("a status").last_index.map(|last| last / 512 * 512);
    for at in 0..3 {
        until("the replica has compared its state", async || {
            let status = group.status(at).await?;
            let agrees = status.compared >= due && status.differs.is_none();
            if agrees { Ok(()) } else { Err(format!("not at {due:?}: {status:?}")) }
        })
        .await;
    }
    group.kill(1);
    written.verify(&world.http, group.url(0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_state_differs_steps_down_and_rejoins_without_a_restart() {
    let mut world = World::new();
    let mut group = start_group(&mut world, 3, &["--quorum", "2"]).await;
    for _ in 0..100 {
        let leader = group.leader().await;
        if leader == 0 {
            break;
        }
        group.restart(leader);
        group.until_ready().await;
    }
    let before = group.status(0).await.expect("a status");
    assert_eq!(before.leader, Some(before.node), "the first replica does not lead");
    let load = Load::start("w", group.urls(), 8);
    until_quarantined(&group).await;
    load.until_more(100).await;
    let written = load.stop().await;
    until("the replica is a new member", async || {
        let node = group.status(0).await?.node;
        if node == before.node { Err("it has its old identity".into()) } else { Ok(()) }
    })
    .await;
    assert!(group.nodes[0].is_up(), "the process has ended");
    group.nodes[0].launch.env.clear();
    group.restart(0);
    group.until_all_vote().await;
    group.until_caught_up(0).await;
    written.verify(&world.http, group.url(0)).await;
    assert_same_hash(&group).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_differing_replicas_without_a_majority_report_it_and_continue() {
    let mut world = World::new();
    let group = start_group(&mut world, 2, &[]).await;
    let load = Load::start("w", group.urls(), 8);
    for at in 0..2 {
        until("the replica reports the difference", async || {
            let status = group.status(at).await?;
            status.differs.map(drop).ok_or_else(|| format!("{status:?}"))
        })
        .await;
    }
    load.until_more(600).await;
    load.stop().await;
    for at in 0..2 {
        world.http.ready(group.url(at)).await.expect("the replica is ready");
        assert!(group.log(at).contains("TWO REPLICAS DIFFER"), "{}", group.log(at));
        assert!(!group.data(at).join("QUARANTINED").exists());
    }
}
