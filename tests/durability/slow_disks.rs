//! A slow disk makes writes slow. It leaves no shard without a leader, and stops no reads.

use std::fs;
use std::time::{Duration, Instant};

use sagedb_types::ids::Term;

use crate::common::group::Group;
use crate::common::load::Load;
use crate::common::process::Process;
use crate::common::until::until;
use crate::common::world::{World, sage};
use crate::durability::disk::segments;
use crate::redis::overload::build_disk_faults;

/// A group of three whose syncs take this many milliseconds from the start.
async fn start(world: &mut World, sync_ms: usize) -> Group {
    start_replicas(world, 3, sync_ms).await
}

async fn start_replicas(world: &mut World, replicas: usize, sync_ms: usize) -> Group {
    build_disk_faults(world).await;
    let mut group = world.group("red", replicas, &[]);
    for (at, node) in group.nodes.iter_mut().enumerate() {
        node.launch.directory = world.directory().join(format!("home-{at}"));
        fs::create_dir(&node.launch.directory).expect("a directory");
        node.launch.env.push(("LD_PRELOAD".into(), "../stall.so".into()));
    }

    slow_down(&group, 0..replicas, sync_ms);
    group.start_all();
    group.until_all_vote().await;
    group
}

fn slow_down(group: &Group, replicas: impl IntoIterator<Item = usize>, sync_ms: usize) {
    for at in replicas {
        let file = group.nodes[at].launch.directory.join("slow");
        fs::write(file, vec![0; sync_ms]).expect("a file");
    }
}

async fn leadership(group: &Group) -> (usize, Term) {
    let leader = group.leader().await;
    (leader, group.status(leader).await.expect("a status").term)
}

async fn until_written(group: &Group, at: usize) {
    until("a write succeeds", async || group.http.put(group.url(at), "k", "v").await.check(200))
        .await;
}

/// Slows all disks down, checks that the leader stays for `period`, and then kills it. Returns the
/// time until the next write.
async fn outlast(sync_ms: usize, period: Duration) -> Duration {
    let mut world = World::new();
    let mut group = start(&mut world, 0).await;
    until_written(&group, 0).await;
    let (leader, term) = leadership(&group).await;
    let follower = group.others(leader)[0];

    slow_down(&group, 0..3, sync_ms);
    let load = Load::start("w", group.urls(), 3);
    let began = Instant::now();
    while began.elapsed() < period {
        load.until_more(1).await;
        world.http.get(group.url(follower), "k").await.expect(200);
        assert_eq!(leadership(&group).await, (leader, term));
    }

    group.kill(leader);
    let killed = Instant::now();
    until_written(&group, follower).await;
    let gap = killed.elapsed();

    load.stop().await.verify(&world.http, group.url(follower)).await;
    gap
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn if_all_disks_are_slow_the_leader_stays_and_can_be_replaced() {
    outlast(600, Duration::from_secs(8)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes over two minutes"]
async fn long_run_with_syncs_of_up_to_a_second_the_leader_stays_for_two_minutes() {
    let period = Duration::from_secs(120);
    let gaps = tokio::join!(outlast(600, period), outlast(1000, period));
    assert!(gaps.0.max(gaps.1) < Duration::from_secs(15), "{gaps:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_slow_follower_that_lacks_the_last_write_helps_to_elect_a_leader() {
    let mut world = World::new();
    let mut group = start(&mut world, 0).await;
    let leader = group.leader().await;
    let [slow, fast] = group.others(leader)[..] else { panic!("two followers") };

    group.kill(slow);
    until_written(&group, leader).await;
    group.kill(leader);
    slow_down(&group, [slow], 600);
    group.start(slow);

    until_written(&group, fast).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_leader_yields_if_only_its_own_disk_is_slow() {
    let mut world = World::new();
    let group = start(&mut world, 0).await;
    let slow = group.leader().await;

    slow_down(&group, [slow], 600);
    let load = Load::start("w", group.urls(), 3);
    until("another replica leads", async || {
        if group.leader().await == slow { Err("the slow one".into()) } else { Ok(()) }
    })
    .await;

    let log = group.log(slow);
    assert!(log.contains("the disk is slow or full: handing over leadership"), "{log}");
    load.stop().await.verify(&world.http, group.url(slow)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_slow_follower_takes_over_on_request() {
    let mut world = World::new();
    let group = start(&mut world, 0).await;
    let leader = group.leader().await;
    let slow = group.others(leader)[0];

    // With these writes, the others learn that its disk is slow.
    slow_down(&group, [slow], 1200);
    for _ in 0..3 {
        until_written(&group, leader).await;
        until("the slow follower has synced the write", async || {
            let status = group.status(leader).await?;
            let has_all = status.members.iter().all(|member| member.matched == status.last_index);
            if has_all { Ok(()) } else { Err(format!("{:?}", status.members)) }
        })
        .await;
    }

    let (_, term) = leadership(&group).await;
    until_written(&group, leader).await;
    world.sage(group.url(leader), &["member", "lead", group.url(slow)]).await.exited(0);
    let elected = format!("new leader term={} leader={}", term + 1, group.url(slow));
    let log = group.log(slow);
    assert!(log.contains(&elected), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn heartbeats_and_reads_go_on_while_the_queue_of_the_log_is_full() {
    let mut world = World::new();
    let group = start(&mut world, 0).await;
    until_written(&group, 0).await;
    let (leader, term) = leadership(&group).await;
    let url = group.url(leader);

    for node in &group.nodes {
        fs::write(node.launch.directory.join("stall"), "").expect("a file");
    }
    let value = "v".repeat(6 << 20);
    for _ in 0..7 {
        let put = world.http.put(url, "large&timeout=700ms", &value).await;
        assert_ne!(put.status, 200, "no disk has the value");
        world.http.get(url, "k").await.expect(200);
    }

    for node in &group.nodes {
        fs::remove_file(node.launch.directory.join("stall")).expect("removed");
    }
    until_written(&group, leader).await;
    assert_eq!(leadership(&group).await, (leader, term));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_shard_forms_on_slow_disks() {
    let mut world = World::new();
    let group = start(&mut world, 400).await;
    until_written(&group, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_torn_write_adds_few_syncs_to_a_start() {
    let mut world = World::new();
    let mut group = start_replicas(&mut world, 1, 0).await;
    until_written(&group, 0).await;
    group.kill(0);

    // The header of the first batch, without its records, looks like the remains of a torn batch.
    let data = world.directory().join(&group.nodes[0].launch.name);
    let segment = segments(&data).remove(0);
    let mut bytes = fs::read(&segment).expect("a segment");
    bytes.copy_within(4096..4096 + 24, 1 << 19);
    fs::write(&segment, bytes).expect("written");

    slow_down(&group, [0], 300);
    let started = Instant::now();
    group.start(0);
    group.until_ready().await;
    let took = started.elapsed();

    assert!(took < Duration::from_secs(15), "{took:?}");
    assert!(group.log(0).contains("cutting a batch that was never acknowledged"));
    world.http.get(group.url(0), "k").await.expect(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_slow_bystander_does_not_prolong_a_failed_handover() {
    let mut world = World::new();
    let group = start_replicas(&mut world, 5, 0).await;
    let leader = group.leader().await;
    let [slow, successor, ..] = group.others(leader)[..] else { panic!("four followers") };

    // After two syncs, the follower reports their time. The others learn it during the third.
    slow_down(&group, [slow], 3000);
    let began = Instant::now();
    let load = Load::start("w", vec![group.url(leader).to_owned()], 1);
    while began.elapsed() < Duration::from_secs(8) {
        load.until_more(1).await;
    }
    load.stop().await;

    fs::write(group.nodes[successor].launch.directory.join("stall"), "").expect("a file");
    let args = ["member", "lead", group.url(successor), "--url", group.url(leader)];
    let mut request = Process::start(&world.launch("lead", sage(), &args)).expect("started");
    until("the handover has begun", async || {
        let log = group.log(leader);
        if log.contains("handing over leadership") { Ok(()) } else { Err(log) }
    })
    .await;
    request.kill();

    let began = Instant::now();
    until_written(&group, leader).await;
    let took = began.elapsed();
    assert!(took < Duration::from_secs(9), "{took:?}");
}
