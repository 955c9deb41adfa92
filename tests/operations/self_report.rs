//! `/status`, `/metrics`, `/route` and `/cluster` report the actual state.

use std::collections::{BTreeMap, BTreeSet};

use sagedb_types::clock::{Clock, SystemClock};
use sagedb_types::http::{ReplicaStatus, Role};
use sagedb_types::key::Key;
use sagedb_types::ring::hash::Token;
use serde_json::{Value as Json, json};

use crate::common::group::Group;
use crate::common::metrics::Metrics;
use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::World;

const VALUE: &str = "value";

/// Puts keys into a group of three and a group of one, and returns the keys of each group.
async fn fill(world: &World, coordinator: &Node) -> BTreeMap<String, Vec<String>> {
    let mut owned = BTreeMap::<String, Vec<String>>::new();
    for key in (0..40).map(|number| format!("key-{number}")) {
        world.http.put(&coordinator.url, &key, VALUE).await.expect(200);
        let route = world.http.json(&format!("{}/route?key={key}", coordinator.url)).await;
        owned.entry(route["shard"].as_str().expect("a name").to_owned()).or_default().push(key);
    }
    owned
}

fn urls(list: &Json) -> BTreeSet<String> {
    let list = list.as_array().expect("a list").iter();
    list.map(|url| url.as_str().expect("a URL").to_owned()).collect()
}

#[tokio::test]
async fn status_metrics_and_cluster_report_the_actual_state() {
    let mut world = World::new();
    let ([red, green], coordinator) = world.cluster([3, 1]).await;
    let owned = fill(&world, &coordinator).await;
    let cluster = world.http.json(&format!("{}/cluster", coordinator.url)).await;
    assert_eq!((&cluster["epoch"], &cluster["vnodes"]), (&json!(1), &json!(100)));
    let mut shares = 0.0;
    for (at, (name, group)) in [("green", &green), ("red", &red)].into_iter().enumerate() {
        let statuses = group.until_settled().await;
        let bytes: usize = owned[name].iter().map(|key| key.len() + VALUE.len()).sum();
        let leader = &statuses[group.leader().await];
        assert_eq!(leader.quorum as usize, group.nodes.len() / 2 + 1);
        for (status, node) in statuses.iter().zip(&group.nodes) {
            assert_eq!((status.keys, status.bytes), (owned[name].len() as u64, bytes as u64));
            assert_eq!((&status.url, status.name.as_deref()), (&node.url, Some(name)));
            assert_eq!((status.leader, status.term), (Some(leader.node), leader.term));
            assert_eq!(status.leader_url.as_ref(), Some(&leader.url));
            assert_eq!((&status.hash, status.committed), (&leader.hash, leader.last_index));
            assert!(status.wal_bytes > status.bytes, "the log contains all data: {status:?}");
            assert_eq!(status.snapshot_bytes > 0, status.snapshot_index.is_some());
        }
        let shown = &cluster["groups"][at];
        assert_eq!((&shown["name"], &shown["leader"]), (&json!(name), &json!(leader.url)));
        assert_eq!(urls(&shown["members"]), group.urls().into_iter().collect());
        assert_eq!(shown["replicas"].as_array().map(Vec::len), Some(group.nodes.len()));
        let share = shown["share"].as_f64().expect("a share");
        assert!((0.2..0.8).contains(&share), "{share}");
        shares += share;
    }
    assert!((shares - 1.0_f64).abs() < 0.001, "{shares}");
    assert_metrics(&world, &red, &coordinator).await;
}

async fn assert_metrics(world: &World, group: &Group, coordinator: &Node) {
    for at in 0..group.nodes.len() {
        let (status, metrics) = until("the status does not change", async || {
            let before = group.status(at).await?;
            let metrics = Metrics::of(&world.http, group.url(at)).await;
            let after = group.status(at).await?;
            let same = (before.last_index, before.wal_bytes, before.applied)
                == (after.last_index, after.wal_bytes, after.applied);
            if same { Ok((after, metrics)) } else { Err(format!("{before:?}, {after:?}")) }
        })
        .await;
        let expected = [
            ("sage_ready", Some(1)),
            ("sage_raft_is_leader", Some(u64::from(status.role == Role::Leader))),
            ("sage_raft_has_leader", Some(1)),
            ("sage_raft_term", Some(status.term)),
            ("sage_raft_last_index", status.last_index),
            ("sage_raft_committed_index", status.committed),
            ("sage_raft_applied_index", status.applied.map(|id| id.index)),
            ("sage_raft_voters", Some(3)),
            ("sage_raft_voters_in_sync", (status.role == Role::Leader).then_some(3)),
            ("sage_keys", Some(status.keys)),
            ("sage_data_bytes", Some(status.bytes)),
            ("sage_wal_size_bytes", Some(status.wal_bytes)),
            ("sage_clock_steps_total", Some(status.clock_steps)),
            ("sage_invariant_violations_total", Some(0)),
            ("sage_write_quorum", Some(2)),
        ];
        for (name, value) in expected {
            #[expect(clippy::cast_precision_loss, reason = "the figures of a test are small")]
            let value = value.map(|value| value as f64);
            assert_eq!(metrics.value(name), value, "{name} in {}", metrics.text);
        }
    }
    let metrics = Metrics::of(&world.http, &coordinator.url).await;
    for (name, value) in [
        ("sage_ready", 1.0),
        ("sage_ring_epoch", 1.0),
        ("sage_ring_groups", 2.0),
        ("sage_ring_group_has_leader", 2.0),
    ] {
        assert_eq!(metrics.value(name), Some(value), "{name} in {}", metrics.text);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_route_leads_to_the_current_leader_of_the_owning_group() {
    let mut world = World::new();
    let ([mut red, green], coordinator) = world.cluster([3, 1]).await;
    let owned = fill(&world, &coordinator).await;
    let route =
        async |key: &str| world.http.json(&format!("{}/route?key={key}", coordinator.url)).await;
    let old = red.leader().await;
    red.kill(old);
    until("the route leads to the new leader", async || {
        let leader = red.leader().await;
        let url = route(&owned["red"][0]).await["url"].clone();
        if leader != old && url == red.url(leader) { Ok(()) } else { Err(url.to_string()) }
    })
    .await;
    red.start(old);
    red.until_ready().await;
    for (name, group) in [("red", &red), ("green", &green)] {
        let key = &owned[name][0];
        let route = route(key).await;
        assert_eq!(urls(&route["replicas"]), group.urls().into_iter().collect());
        let hash = Token::sha256(Key::new(key.clone()).expect("a key").hash_part()).0;
        assert_eq!((&route["key"], &route["shard"]), (&json!(key), &json!(name)));
        assert_eq!((&route["epoch"], &route["hash"]), (&json!(1), &json!(format!("{hash:016x}"))));
        // Every replica of the owning group accepts the key, and no other one.
        for url in red.urls().iter().chain(&green.urls()) {
            let status = if group.urls().contains(url) { 200 } else { 421 };
            world.http.get(url, key).await.expect(status);
        }
    }
}

#[tokio::test]
async fn a_write_has_one_timestamp_forever_and_a_majority_by_default() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &[]).await;
    let before = SystemClock.now_ms();
    let put = world.http.put(group.url(0), "k", "v").await.expect(200).json();
    let after = SystemClock.now_ms();
    let ts = put["ts"].as_u64().expect("a timestamp");
    assert!((before..=after).contains(&ts), "{ts} is not in {before} to {after}");
    assert_eq!(put["quorum"], 2, "{put}");
    assert!(put["acks"].as_u64() >= Some(2), "{put}");
    group.restart_all().await;
    for url in group.urls() {
        let got = world.http.get(&url, "k").await.expect(200).json();
        assert_eq!((&got["ts"], &got["version"]), (&put["ts"], &put["version"]), "{got}");
    }
}

#[tokio::test]
async fn a_replica_is_ready_only_after_it_has_replayed_its_log() {
    const KEYS: usize = 1000;
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &[]).await;
    let follower = group.follower().await;
    let url = group.url(follower).to_owned();
    // Only a leader can tell the replica that its newest entries are committed.
    for round in 1..=3 {
        let put = |number| json!({"op": "put", "key": format!("{round}-{number}"), "value": VALUE});
        let ops = json!({"ops": (0..KEYS).map(put).collect::<Vec<_>>()});
        let batch = format!("{}/batch", group.url(0));
        world.http.call("POST", &batch, ops.to_string()).await.expect(200);
        group.until_caught_up(follower).await;
        group.restart(follower);
        // Without pauses, so that the test sees the first moment.
        while world.http.ready(&url).await.is_err() {}
        let count = world.http.json(&format!("{url}/count?consistency=stale")).await;
        assert_eq!(count["count"], round * KEYS);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_replica_is_ready_only_after_it_has_caught_up() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &[]).await;
    let follower = group.follower().await;
    let url = group.url(follower).to_owned();
    group.kill(follower);
    let leader = group.leader().await;
    let value = "v".repeat(1024 * 1024);
    for key in 0..50 {
        world.http.put(group.url(leader), &format!("k{key}"), &value).await.expect(200);
    }
    let applied = |status: ReplicaStatus| status.applied.expect("the replica has entries").index;
    let goal = applied(group.status(leader).await.expect("the leader responds"));
    group.start(follower);
    while world.http.ready(&url).await.is_err() {}
    let reached = applied(group.status(follower).await.expect("the follower responds"));
    assert!(reached >= goal, "it is ready at {reached} of {goal}");
}
