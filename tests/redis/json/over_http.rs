//! JSON that programs write through both APIs.

use sagedb_client::{Client, WatchOptions, Watched};
use serde_json::json;

use crate::common::resp::connect;
use crate::common::until::in_time;
use crate::common::world::World;
use crate::redis::execution::dev;

#[tokio::test(flavor = "multi_thread")]
async fn a_put_can_write_a_document_whose_watchers_get_it_while_it_is_small() {
    let mut world = World::new();
    let dev = dev(&mut world, 1).await;
    let mut client = connect(&dev.url);
    let options = WatchOptions { keys: vec![Watched::Key("k".into())], since: None };
    let watcher = Client::new([&dev.url]).expect("a client");
    let mut watch = watcher.watch(options).await.expect("a watch");
    let mut next = async || {
        let value = in_time(watch.next()).await.expect("a change").item.value;
        value.map(|value| value.content())
    };

    let url = format!("{}/kv?key=k&type=document", dev.url);
    world.http.call("PUT", &url, "{").await.expect(400);
    world.http.call("PUT", &url, r#"{"price": 5}"#).await.expect(200);
    assert_eq!(client.call("TYPE k"), "ReJSON-RL");
    assert_eq!(next().await, Some(r#"{"price":5}"#.into()));

    assert_eq!(client.call("JSON.NUMINCRBY k .price 1"), "6");
    assert_eq!(next().await, Some(r#"{"price":6}"#.into()));
    assert_eq!(client.call(&format!(r#"JSON.SET k .text "{}""#, "x".repeat(5000))), "OK");
    assert_eq!(next().await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_can_keep_the_expiry() {
    let mut world = World::new();
    let dev = dev(&mut world, 1).await;
    let put = async |ttl: &str| {
        let url = format!("{}/kv?key=k&ttl={ttl}", dev.url);
        world.http.call("PUT", &url, "v").await.expect(200).json()["expires"].as_u64()
    };

    assert_eq!(put("keep").await, None);
    let expires = put("1h").await.expect("an expiry");
    assert_eq!(put("keep").await, Some(expires));

    let txn = json!({"then": [{"op": "put", "key": "k", "value": "new", "ttl": "keep"}]});
    world.http.call("POST", &format!("{}/txn", dev.url), txn.to_string()).await.expect(200);
    let read = world.http.get(&dev.url, "k").await.json();
    assert_eq!((&read["value"], &read["expires"]), (&json!("new"), &json!(expires)));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_increment_by_null_is_refused() {
    let mut world = World::new();
    let dev = dev(&mut world, 1).await;
    let txn = json!({"then": [{"op": "incr", "key": "n", "by": null}]}).to_string();
    let refused = world.http.call("POST", &format!("{}/txn", dev.url), txn).await.expect(400);
    assert!(refused.text().contains("then[0].by"), "{refused:?}");
    world.http.get(&dev.url, "n").await.expect(404);
}
