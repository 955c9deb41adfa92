//! Which group owns a key: all coordinators agree, and no key gets into another group.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt, stream};
use sagedb_types::key::Key;
use sagedb_types::ring::hash::Token;
use serde_json::json;

use crate::common::http::Http;
use crate::common::node::url_of;
use crate::common::until::until;
use crate::common::world::World;

/// The vnodes of each group in a new ring.
const VNODES: u32 = 100;

/// The ring as the documentation describes it: a key belongs to the group of the first token at or
/// after the key's hash, or of the first token of all.
struct Ring(BTreeMap<Token, &'static str>);

impl Ring {
    fn of(names: [&'static str; 3]) -> Self {
        let tokens = names
            .into_iter()
            .flat_map(|name| (0..VNODES).map(move |vnode| (Token::of_vnode(name, vnode), name)));
        Self(tokens.collect())
    }

    fn owner(&self, token: Token) -> &'static str {
        let next = self.0.range(token..).next().or_else(|| self.0.first_key_value());
        next.expect("the ring has tokens").1
    }
}

async fn owner(http: &Http, coordinator: &str, key: &str) -> String {
    let route = http.json(&format!("{coordinator}/route?key={key}")).await;
    route["url"].as_str().expect("a URL").to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_coordinators_agree_on_the_documented_ring() {
    let mut world = World::new();
    let mut groups = Vec::new();
    for name in ["red", "green", "blue"] {
        groups.push(world.start_group(name, 1, &["--id", name]).await);
    }
    // They start at the same time, with their shards in different orders.
    let mut coordinators = Vec::new();
    for rotation in 0..3 {
        let shards = (0..3).map(|at| groups[(at + rotation) % 3].url(0));
        let mut coordinator = world.coordinator(shards);
        coordinator.start().expect("the coordinator can be started");
        coordinators.push(coordinator);
    }
    for coordinator in &coordinators {
        world.until_ready(&coordinator.url).await;
    }
    // One knows a single group and a dead URL. The other knows a group that is not in the ring.
    let dead = url_of(world.port());
    let mut partial = world.coordinator([&*dead, groups[1].url(0)]);
    world.start(&mut partial).await;
    let foreign = world.start_group("white", 1, &["--id", "white"]).await;
    let wrong = world.start_coordinator(groups.iter().chain([&foreign])).await;
    coordinators.extend([partial, wrong]);

    let http = &world.http;
    let ring = &Ring::of(["red", "green", "blue"]);
    let urls: Vec<&str> = coordinators.iter().map(|coordinator| &*coordinator.url).collect();
    let clusters = stream::iter(&urls).then(async |url| {
        let cluster = http.json(&format!("{url}/cluster")).await;
        (cluster["cluster"].to_string(), cluster["epoch"].to_string())
    });
    let clusters: BTreeSet<_> = clusters.collect().await;
    assert_eq!(clusters.len(), 1, "{clusters:?}");
    let routes = stream::iter(0..500).map(async |number| {
        let key = format!("key-{number}");
        let token = Token::sha256(Key::new(key.clone()).expect("a key").hash_part());
        for url in &urls {
            let route = http.json(&format!("{url}/route?key={key}")).await;
            assert_eq!(route["shard"], ring.owner(token), "{key} at {url}");
            assert_eq!(route["hash"], format!("{:016x}", token.0), "{key}");
        }
        http.put(urls[number % urls.len()], &key, "v").await.expect(200);
        ring.owner(token)
    });
    let owners: BTreeSet<_> = routes.buffer_unordered(16).collect().await;
    assert_eq!(owners.len(), 3, "{owners:?}");
    let status = foreign.status(0).await.expect("a status");
    assert_eq!(
        (status.keys, status.epoch, status.cluster),
        (0, 0, None),
        "the foreign shard is unused"
    );
}

#[tokio::test]
async fn a_shard_refuses_a_key_it_does_not_own() {
    let mut world = World::new();
    let (groups, coordinator) = world.cluster([1, 1, 1]).await;
    for number in 0..30 {
        let key = format!("key-{number}");
        let owner = owner(&world.http, &coordinator.url, &key).await;
        for url in groups.iter().map(|group| group.url(0)) {
            for method in ["PUT", "GET", "DELETE", "PUT"] {
                let response = world.http.call(method, &format!("{url}/kv?key={key}"), "").await;
                if url == owner {
                    response.expect(200);
                    continue;
                }
                let body = response.expect(421).json();
                assert_eq!(
                    (&body["error"], &body["code"]),
                    (&json!("wrong shard"), &json!("wrong_shard"))
                );
                assert_eq!(body["epoch"], 1);
                assert_eq!(body["outcome"] == "not_applied", method != "GET", "{body}");
            }
        }
    }
    let mut keys = 0;
    for group in &groups {
        keys += group.status(0).await.expect("a status").keys;
    }
    assert_eq!(keys, 30, "each key is in one shard");
}

#[tokio::test]
async fn a_coordinator_over_groups_of_two_clusters_mixes_nothing() {
    let mut world = World::new();
    let (left, left_coordinator) = world.cluster([1, 1]).await;
    let (right, right_coordinator) = world.cluster([1, 1]).await;
    let mut confused = world.coordinator([left[0].url(0), right[1].url(0)]);
    confused.start().expect("the coordinator can be started");
    until("the coordinator responds or exits", async || {
        if confused.ended().is_some() {
            return Ok(());
        }
        let health = world.http.client.get(format!("{}/health", confused.url)).send().await;
        health.map(drop).map_err(|error| format!("{error:?}"))
    })
    .await;
    let mut accepted = 0;
    let attempts = if confused.is_up() { 30 } else { 0 };
    for number in 0..attempts {
        let key = format!("key-{number}");
        let put = world.http.put(&confused.url, &format!("{key}&timeout=200ms"), "v").await;
        if put.status == 200 {
            // It may serve one of the clusters, whose own coordinator must find the key.
            accepted += 1;
            let left = world.http.get(&left_coordinator.url, &key).await.status == 200;
            let right = world.http.get(&right_coordinator.url, &key).await.status == 200;
            assert!(left != right, "{key}: left {left}, right {right}");
        }
    }
    let mut keys = 0;
    for group in left.iter().chain(&right) {
        keys += group.status(0).await.expect("a status").keys;
    }
    assert_eq!(keys, accepted, "no other key was written");
}

#[tokio::test]
async fn a_group_that_holds_keys_of_another_is_not_claimed() {
    let mut world = World::new();
    let red = world.start_group("red", 1, &["--id", "red"]).await;
    let green = world.start_group("green", 1, &["--id", "green"]).await;
    // An unclaimed group accepts every key, including those that the ring gives to the other one.
    for number in 0..40 {
        world.http.put(red.url(0), &format!("key-{number}"), "v").await.expect(200);
    }
    let mut coordinator = world.coordinator([red.url(0), green.url(0)]);
    coordinator.start().expect("the coordinator can be started");
    until("the coordinator gives the reason", async || {
        match world.http.ready(&coordinator.url).await {
            Ok(()) => panic!("it claimed a shard that holds keys of another"),
            Err(reason) if reason.contains("keys") => Ok(()),
            Err(reason) => Err(reason),
        }
    })
    .await;
    for number in 0..40 {
        world.http.get(red.url(0), &format!("key-{number}")).await.expect(200);
    }
    until("the claim on the other shard is released", async || {
        let status = green.status(0).await?;
        if status.epoch == 0 { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}

#[tokio::test]
async fn vnodes_shape_a_new_ring_and_another_number_gets_a_warning() {
    let mut world = World::new();
    let group = world.start_group("red", 1, &[]).await;
    for (flags, warns) in [(&["--vnodes=7"][..], false), (&[], false), (&["--vnodes=100"], true)] {
        let mut coordinator = world.coordinator(group.urls());
        coordinator.launch.args.extend(flags.iter().map(ToString::to_string));
        world.start(&mut coordinator).await;
        assert_eq!(world.http.json(&format!("{}/cluster", coordinator.url)).await["vnodes"], 7);
        let log = until("the ring is in the log", async || {
            let log = std::fs::read_to_string(coordinator.launch.log()).expect("a log");
            if log.contains("serving the ring") { Ok(log) } else { Err(log) }
        });
        let log = log.await;
        assert_eq!(
            log.contains("is ignored: the ring exists with 7 virtual nodes"),
            warns,
            "{log}"
        );
    }
}
