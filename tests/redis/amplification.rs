//! A small request on a large value exhausts no replica, neither at once nor after a restart.

use redis::{Commands, cmd, pipe};

use crate::common::group::Group;
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::security::hostile_clients::memory_kb;

const MIB: usize = 1 << 20;
const FLAGS: [&str; 4] = ["--max-memory", "128MiB", "--snapshot-log-size", "64KiB"];
/// That limit and the margin of resident memory, in kB.
const MEMORY_KB_MAX: u64 = 256 * 1024;

/// Restarts a follower. All replicas must agree, and must never have exceeded their memory.
async fn restart_and_compare(group: &mut Group) {
    let follower = group.follower().await;
    group.restart(follower);
    let statuses = group.until_settled().await;
    assert!(statuses.iter().all(|it| it.hash == statuses[0].hash), "{statuses:?}");
    for (at, node) in group.nodes.iter().enumerate() {
        assert!(memory_kb(node) < MEMORY_KB_MAX, "replica {at}: {} kB", memory_kb(node));
        assert!(!group.data(at).join("REJOINED").exists(), "replica {at} has lost its data");
    }
}

/// Fills the log until all replicas have a snapshot with the earlier writes.
async fn until_snapshots(group: &Group, url: &str) {
    let written = group.until_settled().await[0].last_index;
    for at in 0..group.nodes.len() {
        until("the replica has a new snapshot", async || {
            let status = group.status(at).await?;
            if status.snapshot_index >= written {
                return Ok(());
            }
            redis(url).publish::<_, _, ()>("filler", vec![0_u8; MIB / 16]).expect("published");
            Err(format!("{status:?}"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
async fn many_changes_of_a_long_string_take_little_memory() {
    const LAST_BIT: usize = 32 * MIB - 1;
    let mut world = World::new();
    let mut group = world.start_group("red", 3, &FLAGS).await;
    let coordinator = world.start_coordinator([&group]).await;
    let mut client = redis(&coordinator.url);
    assert_eq!(client.setbit("filter", LAST_BIT, true), Ok(false));
    let mut one_key = pipe();
    let mut many_keys = pipe();
    for number in 0..100 {
        one_key.setbit("filter", number * 300_007, true).append("filter", "@");
        many_keys.setbit(number, LAST_BIT, true);
    }
    one_key.atomic().exec(&mut client).expect("written");
    many_keys.atomic().exec(&mut client).expect_err("too much memory");
    restart_and_compare(&mut group).await;
    assert_eq!(pipe().bitcount("filter").cmd("DBSIZE").query(&mut client), Ok((201, 1)));
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
async fn a_hash_that_has_shrunk_is_the_same_after_a_snapshot() {
    let mut world = World::new();
    let mut group = world.start_group("red", 3, &FLAGS).await;
    let coordinator = world.start_coordinator([&group]).await;
    let fields: Vec<String> = (0..520).map(|number| format!("{number:0128}")).collect();
    let mut commands = pipe();
    commands.hset_multiple("hash", &fields.iter().map(|field| (field, 1)).collect::<Vec<_>>());
    commands.cmd("HEXPIRE").arg(&["hash", "9000", "FIELDS", "520"]).arg(&fields);
    commands.hdel("hash", &fields[..30]).exec(&mut redis(&coordinator.url)).expect("written");
    until_snapshots(&group, &coordinator.url).await;
    restart_and_compare(&mut group).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
async fn accepted_copies_load_within_the_memory_limit() {
    let mut world = World::new();
    let mut group = world.start_group("red", 3, &FLAGS).await;
    let coordinator = world.start_coordinator([&group]).await;
    let mut client = redis(&coordinator.url);
    assert_eq!(client.rpush("list", vec![vec![b'x'; 8192]; 1000]), Ok(1000));
    let mut copies = pipe();
    cmd("MULTI").exec(&mut client).expect("begun");
    for number in 0..150 {
        copies.cmd("COPY").arg("list").arg(number);
        cmd("COPY").arg("list").arg(number).exec(&mut client).expect("queued");
    }
    let error = cmd("EXEC").exec(&mut client).expect_err("too much memory");
    assert_eq!(error.code(), Some("OOM"), "{error}");
    assert_eq!(cmd("DBSIZE").query(&mut client), Ok(1));
    copies.exec(&mut client).expect_err("too much memory");
    let keys: usize = cmd("DBSIZE").query(&mut client).expect("a reply");
    assert!((5..=16).contains(&keys), "{keys} keys");
    until_snapshots(&group, &coordinator.url).await;
    restart_and_compare(&mut group).await;
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
async fn removing_half_of_a_large_collection_keeps_exactly_the_rest() {
    const HALF: usize = 20_000;
    let mut world = World::new();
    let mut group = world.start_group("red", 3, &FLAGS).await;
    let coordinator = world.start_coordinator([&group]).await;
    let mut client = redis(&coordinator.url);
    let all: Vec<usize> = (0..2 * HALF).collect();
    let mut fill = pipe();
    fill.zadd_multiple("zset", &all.iter().map(|it| (it, it)).collect::<Vec<_>>());
    fill.sadd("set", &all).exec(&mut client).expect("written");

    assert_eq!(cmd("ZREMRANGEBYRANK").arg("zset").arg(1).arg(HALF).query(&mut client), Ok(HALF));
    let scores: Vec<Option<usize>> = client.zscore_multiple("zset", &all).expect("scores");
    assert!(scores.into_iter().flatten().eq((0..1).chain(HALF + 1..2 * HALF)));
    let mut members: Vec<usize> =
        cmd("SPOP").arg("set").arg(HALF).query(&mut client).expect("members");
    members.extend(client.smembers::<_, Vec<usize>>("set").expect("members"));
    members.sort_unstable();
    assert!(members == all);
    restart_and_compare(&mut group).await;
}
