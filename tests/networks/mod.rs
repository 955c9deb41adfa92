//! Replicas are far apart, or their large packets vanish. `tests/system/test_regions.py` tries
//! real packets, TLS and DNS, and measures the gaps.

mod abandoned_writes;
mod bystanders;
mod closing_clients;
mod routed;
mod router;
mod transfers;

use std::time::Duration;

use rustix::process::Signal;

use crate::common::group::Group;
use crate::common::link::Link;
use crate::common::metrics::Metrics;
use crate::common::until::until;
use crate::common::world::World;

/// A group that is ready, and the link to each of its replicas.
async fn linked(world: &mut World, round_trip_ms: u64, limit: Option<u32>) -> (Group, Vec<Link>) {
    let mut group = world.group("group", 3, &["--zone", "north"]);
    let mut links = Vec::new();
    for at in 0..3 {
        let link = world.link(&mut group, at, limit).await;
        link.conditions.lock().round_trip = Duration::from_millis(round_trip_ms);
        links.push(link);
    }
    group.start_all();
    group.until_ready().await;
    (group, links)
}

async fn until_written(group: &Group, at: usize, value: &str) {
    until("a write succeeds", async || {
        group.http.put(group.url(at), "key", value).await.check(200)
    })
    .await;
}

/// Waits until a replica has logged a new leader for this reason, and checks that it did so once.
async fn until_logged_change(group: &Group, at: usize, previous: &str, reason: &str) {
    let line = until("the change is logged", async || {
        let log = group.log(at);
        let mut changes = log.lines().filter(|line| line.contains("the shard has a new leader"));
        let line = changes.rfind(|line| line.contains(previous) && line.contains(reason));
        line.map(str::to_owned).ok_or(log.clone())
    })
    .await;
    let (_time, change) = line.split_once("the shard").expect("the message");
    assert_eq!(group.log(at).matches(change).count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn far_replicas_form_a_group_hand_over_and_replace_a_silent_leader() {
    let mut world = World::new();
    let (mut group, links) = linked(&mut world, 280, None).await;
    let first = group.leader().await;
    let [second, third] = group.others(first)[..] else { panic!("three replicas") };
    until_written(&group, second, "far").await;

    world.sage(group.url(first), &["member", "lead", &links[second].url]).await.exited(0);
    until_logged_change(&group, third, &links[first].url, "has handed over").await;
    let shown = until("the distance is known", async || {
        let shown = world.sage(group.url(third), &["status"]).await.stdout;
        let distance = shown.split_once("north").and_then(|(_, rest)| rest.split_once(" ms"));
        distance.and_then(|(ms, _)| ms.trim().parse::<f64>().ok()).ok_or(shown.clone())
    })
    .await;
    assert!(shown >= 280.0, "{shown}");

    group.signal(second, Signal::STOP);
    for at in [first, third] {
        until_logged_change(&group, at, &links[second].url, "was silent").await;
        until_written(&group, at, "after").await;
    }
    assert_eq!(world.http.get(group.url(first), "key").await.expect(200).json()["value"], "after");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_leader_whose_entries_vanish_reports_it_and_steps_down() {
    let mut world = World::new();
    let (group, links) = linked(&mut world, 0, None).await;
    let old = group.leader().await;
    let follower = group.others(old)[0];
    group.until_settled().await;
    for at in group.others(old) {
        links[at].conditions.lock().mtu = Some(1400);
    }
    // The header of so large a message is a packet of its own, and arrives at each attempt.
    let large = "x".repeat(20_000);
    let reported = until("the stuck write is reported", async || {
        let ended = world.sage(group.url(follower), &["status"]).await;
        let is_reported = ended.code == Some(1) && ended.stderr.contains("are stuck");
        is_reported.then_some(()).ok_or(ended.stdout)
    });
    let (response, ()) = tokio::join!(world.http.put(group.url(old), "key", &large), reported);
    assert_ne!(response.status, 200);
    let metrics = Metrics::of(&world.http, group.url(old)).await;
    assert!(metrics.value("sage_raft_pending_write_age_seconds") >= Some(4.0), "{}", metrics.text);

    until_logged_change(&group, old, &links[old].url, "reached no majority").await;
    let new = group.leader().await;
    assert_ne!(new, old);
    until_written(&group, new, &large).await;
    until("the others know of the stall", async || {
        let metrics = Metrics::of(&world.http, group.url(new)).await;
        (metrics.value("sage_raft_stalled_members") == Some(1.0)).then_some(()).ok_or(metrics.text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_slow_transfer_does_not_depose_a_leader() {
    let mut world = World::new();
    let (group, _links) = linked(&mut world, 0, Some(200_000)).await;
    let leader = group.leader().await;
    let before = group.until_settled().await.swap_remove(leader);
    // This takes 15 seconds, and a stall is assumed after 10.
    let value: String = (0..3_000_000).map(|_| rand::random_range('a'..='z')).collect();
    world.http.put(group.url(leader), "key", &value).await;
    let after = group.until_settled().await.swap_remove(leader);
    assert_eq!((after.leader, after.term, after.keys), (before.leader, before.term, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_replica_without_a_leader_says_why() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &[]).await;
    group.until_all_vote().await;
    group.kill(0);
    group.signal(1, Signal::STOP);
    until("the reasons are logged", async || {
        let log = group.log(2);
        let words = ["has no leader", "Connection refused"];
        let has_words = |line: &str| words.iter().all(|word| line.contains(word));
        log.lines().any(has_words).then_some(()).ok_or(log)
    })
    .await;
    until("/ready has the reasons", async || match world.http.ready(group.url(2)).await {
        Err(why) if why.contains("Connection refused") && why.contains("in time") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}
