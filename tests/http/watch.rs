//! Watches over real servers: no change is lost or repeated, whatever fails.

use std::collections::BTreeMap;
use std::time::Duration;

use rustix::process::Signal;
use sagedb_client::{Client, ClientError, EventKind, WatchOptions, WatchStream, Watched};
use sagedb_types::value::Value;

use crate::common::command::stop;
use crate::common::until::{in_time, until};
use crate::common::world::{World, redis};

fn client(urls: &[&str]) -> Client {
    Client::new(urls).expect("a client").with_timeout(Duration::from_secs(10))
}

async fn watch(client: &Client, keys: Watched, since: Option<&str>) -> WatchStream {
    let options = WatchOptions { keys: vec![keys], since: since.map(str::to_owned) };
    client.watch(options).await.expect("a watch")
}

/// The key and the version of the next change.
async fn next(watch: &mut WatchStream) -> (String, u64) {
    let event = in_time(watch.next()).await.expect("a change");
    assert_eq!(event.kind, EventKind::Put);
    (event.item.key.to_string(), event.item.version)
}

/// Repeats a put until it succeeds.
async fn put(client: &Client, key: &str, value: &str) {
    until("the put succeeds", async || {
        client.put(key, Value::text(value.to_owned())).await.map_err(|error| error.to_string())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_change_is_lost_or_repeated_while_servers_fail() {
    let mut world = World::new();
    let ([mut red, blue], mut one) = world.cluster([3, 1]).await;
    let two = world.start_coordinator([&red, &blue]).await;
    let writer = client(&[&two.url]);
    let mut watch = watch(&client(&[&one.url, &two.url]), Watched::Prefix("k".into()), None).await;
    let mut last = BTreeMap::<String, u64>::new();
    for round in 0..5 {
        match round {
            1 | 4 => red.restart_leader().await,
            2 => one.kill(),
            3 => world.start(&mut one).await,
            _ => {}
        }
        for number in 0..20 {
            put(&writer, &format!("k{}", number % 10), &format!("{round}-{number}")).await;
        }
        // Changes of different groups arrive in any order.
        for number in 0..10 {
            let key = format!("k{number}");
            let newest = writer.get(&key).await.expect("a read").expect("a value").version;
            while last.get(&key) != Some(&newest) {
                let (key, version) = next(&mut watch).await;
                let before = last.insert(key.clone(), version).unwrap_or(0);
                assert_eq!(version, before + 1, "{key} in round {round}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_watch_resumes_exactly_after_a_shard_has_joined_twice() {
    let mut world = World::new();
    let ([mut red, _green], coordinator) = world.cluster([1, 1]).await;
    let blue = world.start_group("blue", 1, &["--id", "blue"]).await;
    let url = &coordinator.url;
    let client = client(&[url]);
    let mut written = Vec::new();
    let mut write = async |key: &str, bytes| {
        let put = world.http.put(url, key, &"v".repeat(bytes)).await.expect(200).json();
        written.push((key.to_owned(), put["version"].as_u64().expect("a version")));
    };

    // The watcher needs many more reads to reach the moves in green's log than those in red's.
    let all = Watched::Prefix(String::new());
    let mut first = watch(&client, all.clone(), None).await;
    put(&client, "first", "v").await;
    next(&mut first).await;
    let backlog = key_in(&world, url, "green").await;
    for _ in 0..10 {
        write(&backlog, 20_000).await;
    }

    // Blue gets keys only from green, because red is down, and gives them back.
    red.kill_all();
    world.http.call("POST", &format!("{url}/ring?add={}", blue.url(0)), "").await.expect(200);
    until("blue owns a part of the ring", async || {
        let ring = world.http.json(&format!("{url}/ring")).await;
        if ring["groups"][0]["share"].as_f64() > Some(0.0) { Ok(()) } else { Err(ring.to_string()) }
    })
    .await;
    write(&key_in(&world, blue.url(0), "blue").await, 1).await;
    world.http.call("POST", &format!("{url}/ring?remove=blue"), "").await.expect(200);
    red.start_all();
    world.sage(url, &["ring", "remove", "blue"]).await.exited(0);

    world.sage(url, &["ring", "add", blue.url(0)]).await.exited(0);
    for shard in ["red", "green", "blue"] {
        write(&key_in(&world, url, shard).await, 1).await;
    }

    // The client reconnects after each change but the first few, until it has the last one of
    // each shard.
    let mut lagging = watch(&client, all.clone(), first.since()).await;
    let mut seen = Vec::new();
    while !written.iter().rev().take(3).all(|last| seen.contains(last)) {
        seen.push(next(&mut lagging).await);
        if seen.len() > 5 {
            lagging = watch(&client, all.clone(), lagging.since()).await;
        }
    }

    // A stable sort keeps the order of each key's changes.
    seen.sort_by_key(|(key, _)| key.clone());
    written.sort();
    assert_eq!(seen, written);
}

/// Waits until a shard serves an unused key through the server at `url`, and returns the key.
async fn key_in(world: &World, url: &str, shard: &str) -> String {
    until("the shard serves a key", async || {
        for key in (0..50).map(|number| format!("k{number}")) {
            let read = world.http.get(url, &key).await.check(404);
            if read.is_ok_and(|read| read.position().0 == shard) {
                return Ok(key);
            }
        }
        Err(format!("none in {shard}"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_position_that_is_no_longer_kept_is_refused_with_the_oldest_one() {
    let mut world = World::new();
    let flags = ["--watch-history", "64KiB", "--id", "g"];
    let group = world.start_group("group", 1, &flags).await;
    let client = client(&[group.url(0)]);
    let first = client.put("k", Value::text("first")).await.expect("a write");
    let first = first.index.expect("an index");
    for _ in 0..100 {
        put(&client, "k", &"v".repeat(1000)).await;
    }
    let keys = Watched::Key("k".into());
    let options = WatchOptions { keys: vec![keys.clone()], since: Some(first.clone()) };
    let error = client.watch(options).await.expect_err("the position is no longer kept");
    let is_compacted =
        matches!(&error, ClientError::Api { status: 410, code, .. } if code == "compacted");
    assert!(is_compacted, "{error:?}");
    let refused = format!("{}/watch?key=k&since={first}", group.url(0));
    let oldest = world.http.call("GET", &refused, "").await.expect(410).json()["oldest"].clone();
    let mut watch = watch(&client, keys, oldest.as_str()).await;
    let (_, mut version) = next(&mut watch).await;
    assert!(version > 2, "everything was kept");
    while version < 101 {
        version += 1;
        assert_eq!(next(&mut watch).await.1, version);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_resumes_after_a_flush_gets_each_deletion() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let client = client(&[&dev.url]);

    // The keys are small, large, expiring, or have expiring fields.
    let keys: Vec<String> = (0..10_000).map(|number| format!("k{number:04}")).collect();
    let mut fill = redis::pipe();
    for [small, large, expiring, hash] in keys.as_chunks().0 {
        fill.set(small, 1).set(large, vec![0_u8; 2000]).set_ex(expiring, 1, 1000);
        fill.cmd("HSETEX").arg((hash, "EX", 1000, "FIELDS", 1, "field", 1));
    }
    fill.exec(&mut redis(&dev.url)).expect("written");
    let before = client.put("other", Value::text("v")).await.expect("a write").index;
    redis::cmd("FLUSHALL").exec(&mut redis(&dev.url)).expect("flushed");

    let mut watch = watch(&client, Watched::Prefix("k".into()), before.as_deref()).await;
    for key in keys {
        let event = in_time(watch.next()).await.expect("a change");
        assert_eq!((event.kind, event.item.key.to_string()), (EventKind::Delete, key));
        assert!(event.item.version > 1, "a deletion raises the version");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_that_is_larger_than_the_history_reaches_every_watcher() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &["--watch-history", "64KiB"]).await;
    let coordinator = world.start_coordinator([&group]).await;
    let client = client(&[&coordinator.url]);
    let mut other = watch(&client, Watched::Key("other".into()), None).await;
    let mut all = watch(&client, Watched::Prefix(String::new()), None).await;
    for round in 1..=3 {
        let large = Value::bytes(vec![7; 1024 * 1024]);
        client.put("large", large.clone()).await.expect("a write");
        put(&client, "other", "v").await;
        let event = in_time(all.next()).await.expect("a change");
        assert_eq!((event.item.version, event.item.value), (round, Some(large)));
        assert_eq!(next(&mut all).await, ("other".into(), round));
        assert_eq!(next(&mut other).await, ("other".into(), round));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_continues_at_another_replica() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &[]).await;
    let urls = group.urls();
    let writer = client(&[&urls[0], &urls[1], &urls[2]]);
    let mut since = None::<String>;
    let mut version = 0;
    for attempt in 0..4 {
        if attempt == 3 {
            group.restart_all().await;
        }
        let keys = Watched::Key("k".into());
        let mut watch = watch(&client(&[&urls[attempt % 3]]), keys, since.as_deref()).await;
        for _ in 0..2 {
            put(&writer, "k", "v").await;
        }
        for _ in 0..2 {
            version += 1;
            assert_eq!(next(&mut watch).await.1, version, "at replica {}", attempt % 3);
        }
        since = watch.since().map(str::to_owned);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_watch_leaves_a_silent_server_although_next_is_cancelled_often() {
    let mut world = World::new();
    let ([group], mut one) = world.cluster([1]).await;
    let two = world.start_coordinator([&group]).await;
    let both = client(&[&one.url, &two.url]).with_timeout(Duration::from_secs(5));
    let mut watch = watch(&both, Watched::Key("k".into()), None).await;
    one.process.as_mut().expect("it runs").signal(Signal::STOP);
    put(&client(&[&two.url]), "k", "v").await;
    let event = until("the change arrives", async || {
        let next = tokio::time::timeout(Duration::from_millis(100), watch.next()).await;
        next.map_err(|elapsed| elapsed.to_string())
    });
    assert_eq!(event.await.expect("a change").item.version, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_stops_ends_its_watches() {
    let mut world = World::new();
    let ([_group], mut coordinator) = world.cluster([1]).await;
    let watch = world.http.client.get(format!("{}/watch?prefix=", coordinator.url)).send().await;
    let events = tokio::spawn(watch.expect("a response").text());
    assert_eq!(stop(&mut coordinator, Signal::TERM).await, Some(0));
    let events = events.await.expect("no panic").expect("a readable stream");
    assert!(events.contains(": the server is stopping"), "{events}");
}
