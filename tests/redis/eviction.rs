//! With `--max-memory-policy`, a full server evicts the keys that the policy names.

use std::collections::BTreeMap;
use std::ops::Range;

use redis::{Commands, Connection, RedisResult, cmd, pipe};

use crate::common::group::Group;
use crate::common::metrics::Metrics;
use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::{World, redis};

/// About 5,000 values fit.
const VALUE_BYTES: usize = 4000;
const LIMIT_BYTES: u64 = 32 * 1024 * 1024;

async fn start(world: &mut World, replicas: usize, policy: &str) -> (Group, Node) {
    let flags = ["--max-memory", "32MiB", "--watch-history", "1MiB", "--max-memory-policy", policy];
    let group = world.start_group("group", replicas, &flags).await;
    let coordinator = world.start_coordinator([&group]).await;
    (group, coordinator)
}

/// Writes the keys `{name}{number}` with these options of `SET`.
pub(crate) fn write(
    client: &mut Connection,
    name: &str,
    numbers: Range<usize>,
    options: &[&str],
) -> RedisResult<()> {
    numbers.collect::<Vec<_>>().chunks(50).try_for_each(|numbers| {
        let mut sets = pipe();
        for number in numbers {
            sets.cmd("SET")
                .arg(format!("{name}{number}"))
                .arg(&[0_u8; VALUE_BYTES][..])
                .arg(options);
        }
        sets.exec(client)
    })
}

/// Counts the keys that exist, and so uses them.
pub(crate) fn count(client: &mut Connection, name: &str, numbers: Range<usize>) -> usize {
    client.exists(numbers.map(|it| format!("{name}{it}")).collect::<Vec<_>>()).expect("a count")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn allkeys_lru_keeps_what_is_read_and_replicas_agree() {
    let mut world = World::new();
    let (mut group, coordinator) = start(&mut world, 3, "allkeys-lru").await;
    let mut client = redis(&coordinator.url);
    let mut subscriber = redis(&coordinator.url);
    cmd("CONFIG").arg(&["SET", "notify-keyspace-events", "Ee"]).exec(&mut client).expect("set");
    let mut events = subscriber.as_pubsub();
    events.subscribe("__keyevent@0__:evicted").expect("subscribed");
    write(&mut client, "hot", 0..50, &[]).expect("written");
    for first in (0..15_000).step_by(250) {
        write(&mut client, "cold", first..first + 250, &[]).expect("no write is refused");
        assert_eq!(count(&mut client, "hot", 0..50), 50, "after {first} other keys");
    }
    let evicted: String = events.get_message().expect("an event").get_payload().expect("a key");
    assert_eq!((&evicted[..4], client.exists(&evicted)), ("cold", Ok(false)));

    group.restart_leader().await;
    let leader = group.leader().await;
    let mut client = redis(&coordinator.url);
    write(&mut client, "cold", 15_000..20_000, &[]).expect("no write is refused");
    for status in group.until_settled().await {
        assert!((LIMIT_BYTES / 4..LIMIT_BYTES * 5 / 4).contains(&status.bytes), "{status:?}");
    }
    let metrics = Metrics::of(&world.http, group.url(leader)).await;
    assert!(metrics.value("sage_evicted_keys_total") > Some(0.0));
    let config: BTreeMap<String, String> =
        cmd("CONFIG").arg(&["GET", "maxmemory*"]).query(&mut client).expect("parameters");
    assert!(config.values().eq([&LIMIT_BYTES.to_string(), "allkeys-lru"]), "{config:?}");
    until("INFO counts evictions", async || {
        let info: String = cmd("INFO").query(&mut redis(&coordinator.url)).expect("text");
        let is_counted = info.contains("evicted_keys:") && !info.contains("evicted_keys:0");
        if is_counted { Ok(()) } else { Err(info) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn volatile_policies_evict_only_keys_that_expire_and_then_refuse_writes() {
    for (policy, spares_late_expiry) in [("volatile-lru", false), ("volatile-ttl", true)] {
        let mut world = World::new();
        let (_group, coordinator) = start(&mut world, 1, policy).await;
        let mut client = redis(&coordinator.url);
        write(&mut client, "kept", 0..200, &[]).expect("written");
        write(&mut client, "late", 0..200, &["EX", "9000"]).expect("written");
        write(&mut client, "soon", 0..20_000, &["EX", "5000"]).expect("no write is refused");
        let late = count(&mut client, "late", 0..200);
        assert!(if spares_late_expiry { late == 200 } else { late < 50 }, "{policy}: {late}");
        let refused = write(&mut client, "more", 0..30_000, &[]).expect_err("memory is full");
        assert!(refused.to_string().contains("OOM"), "{refused}");
        assert_eq!(count(&mut client, "kept", 0..200), 200);
        assert_eq!(count(&mut client, "late", 0..200), 0, "{policy}");
    }
}
