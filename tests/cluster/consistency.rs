//! Reads are as fresh as they claim, whichever server is asked.

use std::collections::BTreeMap;

use serde_json::json;

use crate::common::http::fetch;
use crate::common::until::until;
use crate::common::world::World;

#[tokio::test]
async fn a_read_sees_every_earlier_write_on_every_server() {
    let mut world = World::new();
    let ([group], coordinator) = world.cluster([3]).await;
    let urls = [group.urls(), vec![coordinator.url.clone()]].concat();
    for number in 0..40_usize {
        let value = number.to_string();
        let put = world.http.put(&urls[number % 4], "k", &value).await.expect(200);
        assert_eq!(put.position().0, "red");
        for url in &urls {
            let got = world.http.get(url, "k").await.expect(200);
            assert_eq!(got.json()["value"], *value, "read from {url}");
            assert!(got.position() >= put.position(), "{got:?} after {put:?}");
        }
    }
}

#[tokio::test]
async fn a_stale_read_with_a_minimum_index_sees_that_write_on_every_server() {
    let mut world = World::new();
    let (groups, coordinator) = world.cluster([3, 3]).await;
    let mut seen = BTreeMap::new();
    for number in 0..80_usize {
        let key = format!("k{}", number % 10);
        let value = number.to_string();
        let put = world.http.put(&coordinator.url, &key, &value).await.expect(200);
        let (name, index) = put.position();
        seen.insert(name.to_owned(), index);
        let indexes: Vec<_> =
            seen.iter().map(|(group, index)| format!("{group}:{index}")).collect();
        let owner = if name == "red" { &groups[0] } else { &groups[1] };
        for url in owner.urls().iter().chain([&coordinator.url]) {
            let get = world.http.client.get(format!("{url}/kv?key={key}&consistency=stale"));
            let get = fetch(get.header("X-Sage-Min-Index", indexes.join(", "))).await;
            assert_eq!(get.expect("a response").expect(200).json()["value"], *value, "{url}");
        }
    }
}

#[tokio::test]
async fn a_stale_read_returns_its_lag() {
    let mut world = World::new();
    let group = world.start_group("group", 3, &[]).await;
    let put = world.http.put(group.url(0), "k", "v").await.expect(200);
    for node in &group.nodes {
        let stale = until("the write has arrived", async || {
            world.http.get(&node.url, "k&consistency=stale").await.check(200)
        })
        .await;
        let lag = stale.header("x-sage-lag").and_then(|lag| lag.parse::<u64>().ok());
        assert!(lag.is_some_and(|lag| lag < 60_000), "{stale:?}");
        assert!(stale.position().1 >= put.position().1, "{stale:?} after {put:?}");
        let fresh = world.http.get(&node.url, "k").await.expect(200);
        assert_eq!(fresh.header("x-sage-lag"), None);
    }
}

#[tokio::test]
async fn a_quorum_of_all_replicas_needs_all_replicas() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &["--quorum", "3"]).await;
    let follower = group.follower().await;
    let url = group.url(follower).to_owned();
    let put = world.http.put(&url, "k", "v").await.expect(200).json();
    assert_eq!((&put["acks"], &put["quorum"]), (&json!(3), &json!(3)), "{put}");
    for node in &group.nodes {
        let got = world.http.get(&node.url, "k").await.expect(200).json();
        assert_eq!((&got["value"], &got["ts"]), (&json!("v"), &put["ts"]));
    }
    let delete = world.http.delete(&url, "k").await.expect(200).json();
    assert_eq!(delete["existed"], true);

    let other = 3 - follower - group.leader().await;
    group.kill(other);
    let put = world.http.put(&url, "k&timeout=1s", "v").await;
    assert!([503, 504].contains(&put.status), "{put:?}");
    group.start(other);
    until("writes succeed again", async || world.http.put(&url, "k", "w").await.check(200)).await;
}
