//! What readers, watchers and client caches see of a flush.

use std::collections::BTreeSet;

use sagedb_client::{Client, ClientError, WatchOptions, Watched};

use super::{MANY, during, fill, name};
use crate::common::node::url_of;
use crate::common::resp::connect;
use crate::common::until::{in_time, until};
use crate::common::world::{World, port_of};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn counts_and_backups_have_all_keys_or_none() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let mut admin = connect(&dev.url);
    let mut reader = connect(&url_of(port_of(&dev.url) + 1));

    for keys in [MANY, 30, 30, 30, 30, 30] {
        fill(&dev.url, 0, keys);
        let sizes = during(|| assert_eq!(admin.call("FLUSHALL"), "OK"), || reader.call("DBSIZE"));
        let whole = [format!(":{keys}"), ":0".into()];
        assert!(sizes.iter().all(|size| whole.contains(size)), "{:?}", BTreeSet::from_iter(sizes));
    }

    fill(&dev.url, 0, MANY);
    admin.send("FLUSHALL");
    let backup = world.sage(&dev.url, &["backup", "-"]).await.exited(0);
    let saved = backup.matches("\"key:").count();
    assert!(saved == 0 || saved == MANY, "{saved} keys");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_large_flush_ends_only_the_watches_on_its_database_and_invalidates_caches() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let mut admin = connect(&dev.url);
    fill(&dev.url, 0, MANY);
    fill(&dev.url, 1, MANY);

    let options = WatchOptions { keys: vec![Watched::Prefix("key:".into())], since: None };
    let client = Client::new(&[&dev.url]).expect("a client");
    let mut watch = client.watch(options).await.expect("a watch");
    let mut cache = connect(&url_of(port_of(&dev.url) + 1));
    cache.call("HELLO 3");
    assert_eq!(cache.call("CLIENT TRACKING ON"), "OK");

    for command in ["SELECT 1", "FLUSHDB", "SELECT 0", "SET key:later 1"] {
        assert_eq!(admin.call(command), "OK");
    }
    let event = in_time(watch.next()).await.expect("the watch goes on");
    assert_eq!(event.item.key.to_string(), "key:later");
    assert_eq!(cache.next(), "invalidate nil");

    assert_eq!(cache.call(&format!("GET {}", name(7))), "7");
    assert_eq!(admin.call("FLUSHDB"), "OK");
    let error = in_time(watch.next()).await.expect_err("the deletions are not listed");
    assert!(matches!(error, ClientError::Api { status: 410, .. }), "{error:?}");
    assert_eq!(cache.next(), "invalidate nil");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_raises_versions_aborts_watching_transactions_and_wakes_consumers() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1, 1]).await;
    let url = &coordinator.url;
    let [mut admin, mut watcher, mut consumer] = [(); 3].map(|()| connect(url));
    let put = async || world.http.put(url, "k", "v").await.expect(200).json()["version"].as_u64();
    put().await;
    let before = put().await;

    assert_eq!(watcher.call("WATCH k"), "OK");
    assert_eq!(admin.call("XGROUP CREATE jobs workers $ MKSTREAM"), "OK");
    consumer.send("XREADGROUP GROUP workers ann BLOCK 0 STREAMS jobs >");
    until("the consumer is blocked", async || {
        let info = admin.call("INFO clients");
        if info.contains("blocked_clients:1") { Ok(()) } else { Err(info) }
    })
    .await;

    assert_eq!(admin.call("FLUSHALL"), "OK");
    assert!(["NOGROUP", "UNBLOCKED"].contains(&consumer.next().as_str()));
    assert_eq!(["MULTI", "SET k stale", "EXEC"].map(|line| watcher.call(line))[2], "nil");
    assert!(put().await > before);
}
