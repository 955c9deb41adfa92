//! What tools and client libraries need besides data: discovery, statistics, functions, and
//! invalidations for their caches.

mod monitoring;
mod options;
mod saves;
mod sentinel;

use keyspace::rdb;
use keyspace::redis::names;
use redis::{Commands, cmd};
use sagedb_client::Client;
use sagedb_types::value::Value;

use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};
use crate::redis::connections::Raw;

/// The URL of another node of `sage dev`.
fn node(first: &str, number: u16) -> String {
    format!("http://127.0.0.1:{}", port_of(first) + number)
}

async fn until_reply(url: &str, line: &str, expected: &str) {
    until(line, async || {
        let reply = connect(url).call(line);
        if reply.contains(expected) { Ok(()) } else { Err(reply) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn info_counts_the_keys_and_hits_of_all_groups_and_agrees_with_wait() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let mut client = connect(&dev.url);
    let mut monitor = connect(&dev.url);
    for number in 0..30 {
        client.call(&format!("SET k{number} v{}", if number < 10 { " EX 1000" } else { "" }));
    }
    assert_eq!(monitor.call("MONITOR"), "OK");
    client.call("CONFIG SET slowlog-log-slower-than 0");
    for key in ["k1", "k2", "k3", "none"] {
        client.call(&format!("GET {key}"));
    }
    assert_eq!(client.call("INCR k1"), "ERR");
    assert!(client.call("SLOWLOG GET 1").contains("INCR k1"));
    while !monitor.next().ends_with(r#""GET" "none""#) {}
    let info = client.call("INFO everything");
    for line in [
        "db0:keys=30,expires=10",
        "keyspace_hits:3\r",
        "keyspace_misses:1\r",
        "cmdstat_set:calls=30,",
        "errorstat_ERR:count=1\r",
    ] {
        assert!(info.contains(line), "{line}: {info}");
    }
    until_reply(&dev.url, "INFO replication", "connected_slaves:2\r").await;
    assert_eq!([client.call("WAIT 2 0"), client.call("WAITAOF 1 2 0")], [":2", "[:1 :2]"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_delays_the_writes_of_its_port_and_drops_those_of_clients_that_leave() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let [mut admin, mut patient, mut impatient] = [(); 3].map(|()| connect(&dev.url));
    assert_eq!([patient.call("MULTI"), patient.call("INCR n")], ["OK", "QUEUED"]);
    assert_eq!(admin.call("CLIENT PAUSE 600000 WRITE"), "OK");
    patient.send("EXEC");
    impatient.send("INCRBY n 100");
    until_reply(&dev.url, "INFO clients", "blocked_clients:2").await;
    assert_eq!(
        [connect(&node(&dev.url, 1)).call("INCRBY n 10"), admin.call("GET n")],
        [":10", "10"]
    );
    drop(impatient);
    until_reply(&dev.url, "INFO clients", "blocked_clients:1").await;
    assert_eq!(admin.call("CLIENT UNPAUSE"), "OK");
    assert_eq!([patient.next(), admin.call("GET n")], ["[:11]", "11"]);

    // A pause that begins while a command blocks applies to the rest of its pipeline.
    let mut worker = Raw::sending(&dev.url, "BLMOVE jobs taken LEFT LEFT 0\r\nINCR n\r\n");
    until_reply(&dev.url, "INFO clients", "blocked_clients:1").await;
    assert_eq!(admin.call("CLIENT PAUSE 600000 WRITE"), "OK");
    assert_eq!(connect(&node(&dev.url, 1)).call("RPUSH jobs x"), ":1");
    assert_eq!([worker.line(), worker.line()], ["$1", "x"]);
    until_reply(&dev.url, "INFO clients", "blocked_clients:1").await;
    assert_eq!([admin.call("GET n"), admin.call("CLIENT UNPAUSE")], ["11", "OK"]);
    assert_eq!(worker.line(), ":12");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_function_is_replaced_at_all_nodes_at_once() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let mut admin = redis(&dev.url);
    let mut client = connect(&node(&dev.url, 1));
    for step in [1, 10] {
        let add = format!("function(keys) return redis.call('INCRBY', keys[1], {step}) end");
        let code = format!("#!lua name=lib\nredis.register_function('add', {add})");
        cmd("FUNCTION").arg(("LOAD", "REPLACE", code)).exec(&mut admin).expect("loaded");
        client.call("FCALL add 1 n");
    }
    assert_eq!((admin.get("n"), cmd("DBSIZE").query(&mut admin)), (Ok(11), Ok(1)));
    assert_eq!(client.call("FCALL_RO add 1 n"), "ERR");
    cmd("FUNCTION").arg(("DELETE", "lib")).exec(&mut admin).expect("deleted");
    assert_eq!(client.call("FCALL add 1 n"), "ERR");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_library_that_only_another_version_loads_outlasts_changes_of_others() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let (http, mut admin) = (Client::new([&dev.url]).expect("a URL"), redis(&dev.url));
    let key = String::from_utf8(names::functions().as_bytes().to_vec()).expect("text");
    let old = "#! lua name=old\nredis.register_function('old', function() return 1 end)";
    let stored = Value::bytes(rdb::dump_libraries([old.as_bytes()]));
    http.put(&key, stored.clone()).await.expect("written");
    let new = "#!lua name=new\nredis.register_function('new', function() return 2 end)";
    cmd("FUNCTION").arg(("LOAD", new)).exec(&mut admin).expect("loaded");
    cmd("FUNCTION").arg(("DELETE", "new")).exec(&mut admin).expect("deleted");
    assert_eq!(http.get(&key).await.expect("read").map(|item| item.value), Some(stored));
    cmd("FUNCTION").arg("FLUSH").exec(&mut admin).expect("flushed");
    assert_eq!(http.get(&key).await, Ok(None));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cache_may_have_many_prefixes_and_learns_that_its_redirection_is_broken() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let [mut cache, mut target, mut writer] = [(); 3].map(|()| connect(&dev.url));
    cache.call("HELLO 3");
    target.call("HELLO 3");
    let id = target.call("CLIENT ID");
    let tracking = format!("CLIENT TRACKING ON BCAST REDIRECT {}", &id[1..]);
    let prefixes: Vec<String> = (0..1000).map(|number| format!("PREFIX {number}:")).collect();
    assert_eq!(cache.call(&format!("{tracking} {}", prefixes.join(" "))), "OK");
    assert_eq!(cache.call(&format!("{tracking} PREFIX 77:a")), "ERR", "it overlaps");
    writer.call("MSET 1000:a 1 77 1 77:a 1");
    assert_eq!(target.next(), "invalidate [77:a]");
    assert_eq!([target.call("QUIT"), target.next()], ["OK", "closed"]);
    writer.call("DEL 77:a");
    assert_eq!(cache.next(), format!("tracking-redir-broken {id}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cache_learns_of_writes_and_expiry_and_is_flushed_if_it_could_miss_them() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &[]).await;
    let [near, far] =
        [world.start_coordinator([&group]).await, world.start_coordinator([&group]).await];
    let mut cache = connect(&near.url);
    let mut writer = connect(&far.url);
    cache.call("HELLO 3");
    assert_eq!(cache.call("CLIENT TRACKING ON"), "OK");
    writer.call("HSET h f v");
    for change in ["HSET h g v", "HPEXPIRE h 1 FIELDS 1 g", "DEL h"] {
        while cache.call("HGET h f") != "v" {}
        writer.call("SET unread 1");
        writer.call(change);
        while cache.next() != "invalidate [h]" {}
    }
    group.restart_leader().await;
    let mut cache = connect(&near.url);
    cache.call("HELLO 3");
    until("tracking is on", async || {
        Some(cache.call("CLIENT TRACKING ON"))
            .filter(|it| it == "OK")
            .map(drop)
            .ok_or_else(String::new)
    })
    .await;
    group.kill_all();
    assert_eq!(cache.next(), "invalidate nil");
}
