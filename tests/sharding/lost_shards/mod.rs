//! `sage ring replace`: a new shard takes the place of one that has lost its majority for good.
//!
//! `jepsen replace` does that under load, and `store::apply::moves` checks it during moves.

mod flushes;
mod mistaken;
mod points;
mod returning;
mod unfinished;

use std::collections::BTreeMap;
use std::fs;

use redis::{Commands, cmd};
use rustix::process::Signal;
use sagedb_base::limits::REQUEST_TIMEOUT_MAX;
use sagedb_protocol::versions::OLDEST;
use serde_json::{Value as Json, json};

use crate::archive::until_archived;
use crate::common::command::Ended;
use crate::common::group::Group;
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::sharding::{group_of, key_in};

const KEYS: u32 = 60;

/// Groups named red, green and blue that archive, and a coordinator. Red is the home group. The key
/// `k<n>` has the value n.
async fn cluster<const N: usize>(world: &mut World, sizes: [usize; N]) -> ([Group; N], Node) {
    cluster_with(world, sizes, &[]).await
}

/// The same with more flags for the replicas.
async fn cluster_with<const N: usize>(
    world: &mut World,
    sizes: [usize; N],
    flags: &[&str],
) -> ([Group; N], Node) {
    let mut groups = std::array::from_fn(|at| {
        let name = ["red", "green", "blue"][at];
        world.group(name, sizes[at], &[&["--id", name, "--archive", "archive"], flags].concat())
    });
    groups.iter_mut().for_each(Group::start_all);
    let coordinator = world.start_coordinator(&groups).await;

    let mut client = redis(&coordinator.url);
    for number in 0..KEYS {
        client.set::<_, _, ()>(format!("k{number}"), number).expect("written");
    }
    (groups, coordinator)
}

/// Kills a group, moves its directories to `<name>.old`, and starts it again without data.
#[expect(clippy::disallowed_methods, reason = "the move need not survive a crash")]
fn lose(group: &mut Group) {
    group.kill_all();
    for at in 0..group.nodes.len() {
        let old = group.data(at).with_extension("old");
        fs::remove_dir_all(&old).ok();
        fs::rename(group.data(at), old).expect("the directory is moved");
    }
    group.start_all();
}

async fn replace(world: &World, url: &str, args: &str) -> Ended {
    world.shell(url, &format!("sage ring replace {args}")).await
}

/// Sends one request of the command.
async fn step(world: &World, url: &str, step: Json) -> Json {
    let path = format!("{url}/ring/replace?timeout=30s");
    world.http.call("POST", &path, step.to_string()).await.expect(200).json()
}

/// Does what a command has done that was killed before it sent any key.
async fn fence(world: &World, url: &str, name: &str, new: Option<&str>) {
    let source =
        json!({"highest_version": 0, "committed": [], "undecided": [], "completed_moves": []});
    let shards = json!([{"name": name, "url": new}]);
    step(world, url, json!({"step": "fence", "shards": shards, "source": source})).await;
}

/// The value and the version of each key.
async fn items(world: &World, url: &str) -> BTreeMap<String, (Json, u64)> {
    let backup = world.sage(url, &["backup", "-"]).await.exited(0);
    let lines = backup.lines().map(|line| serde_json::from_str::<Json>(line).expect("JSON"));
    let item = |line: Json| {
        let key = line["key"].as_str()?.to_owned();
        Some((key, (line["value"].clone(), line["version"].as_u64()?)))
    };
    lines.filter_map(item).collect()
}

fn check_keys(url: &str) {
    let keys: Vec<String> = (0..KEYS).map(|number| format!("k{number}")).collect();
    assert_eq!(redis(url).mget(keys), Ok((0..KEYS).collect::<Vec<_>>()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn nothing_changes_unless_exactly_the_named_shards_are_lost() {
    let mut world = World::new();
    let ([red, mut green, mut blue], coordinator) = cluster(&mut world, [1, 1, 1]).await;
    let url = &coordinator.url;
    let other = world.start_dev(1).await;
    world.sage(&other.url, &["backup", "other.jsonl"]).await.exited(0);
    let full = world.start_group("full", 1, &[]).await;
    world.http.put(full.url(0), "key", "value").await.expect(200);
    let empty = world.start_group("empty", 1, &[]).await;

    world.sage(url, &["backup", "prefix.jsonl", "--prefix", "k1"]).await.exited(0);
    world.sage(red.url(0), &["backup", "red.jsonl", "--shard", "red"]).await.exited(0);

    let refuses = async |args: &str, reason| replace(&world, url, args).await.refused(&[reason]);
    refuses("green --without-keys --yes", "green has a leader").await;
    refuses("pink --without-keys --yes", "there is no shard pink").await;
    green.kill_all();
    blue.kill_all();
    refuses("green --without-keys --yes", "shard blue is unavailable, too").await;
    blue.start_all();
    let key = key_in(&world, url, "blue").await;
    until("the coordinator reaches blue", async || world.http.get(url, &key).await.check(200))
        .await;

    refuses("green --without-keys --yes", "no new shard runs at").await;
    refuses(&format!("green={} --without-keys --yes", full.url(0)), "holds 1 keys").await;
    refuses(&format!("green={} --without-keys --yes", other.url), "belongs to a ring").await;
    let green_at = format!("green={}", empty.url(0));
    refuses(&format!("{green_at} --from other.jsonl --yes"), "not a backup of this cluster").await;
    for file in ["prefix.jsonl", "red.jsonl"] {
        refuses(&format!("{green_at} --from {file} --yes"), "has only some keys").await;
    }

    let unconfirmed = replace(&world, url, &format!("{green_at} --without-keys")).await;
    unconfirmed.refused(&["confirm with --yes", "replicas of green stopped?"]);
    for words in ["% of the keys are abandoned", "may be torn", "locks and idempotency keys"] {
        assert!(unconfirmed.stderr.contains(words), "{unconfirmed:?}");
    }

    green.start_all();
    green.until_ready().await;
    check_keys(url);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn only_the_lost_keys_go_back_and_no_old_version_passes() {
    let mut world = World::new();
    let ([_red, mut green, _blue], coordinator) = cluster(&mut world, [1, 1, 1]).await;
    let url = &coordinator.url;
    let lost = key_in(&world, url, "green").await;
    let kept = key_in(&world, url, "red").await;

    // The list needs several pages.
    let mut client = redis(url);
    let queue = format!("{{{lost}}}queue");
    let elements = vec!["e".repeat(1000); 3000];
    client.rpush::<_, _, ()>(&queue, &elements).expect("written");
    client.pexpire::<_, ()>(&queue, 600_000).expect("written");
    world.sage(url, &["backup", "monday.jsonl"]).await.exited(0);
    let saved = items(&world, url).await;

    client.set::<_, _, ()>(&lost, "later").expect("written");
    client.del::<_, ()>(&kept).expect("deleted");
    let mut watcher = connect(url);
    assert_eq!(watcher.call(&format!("WATCH {lost}")), "OK");
    let before = items(&world, url).await;

    lose(&mut green);
    let said = replace(&world, url, "green --from monday.jsonl --yes").await;
    assert!(said.stderr.contains("% of the keys go back to 20"), "{said:?}");
    assert!(said.exited(0).starts_with("done: "));

    let after = items(&world, url).await;
    assert!(after.keys().eq(before.keys()));
    for (key, (value, version)) in &after {
        if group_of(&world, url, key).await == "green" {
            assert_eq!(*value, saved[key].0, "{key}");
            assert!(*version > before[key].1 + 1_000_000_000, "{key} has version {version}");
        } else {
            assert_eq!((value.clone(), *version), before[key], "{key}");
        }
    }
    assert_eq!(client.lrange(&queue, 0, -1), Ok(elements));
    assert!((1..=600).contains(&client.ttl::<_, i64>(&queue).expect("read")));

    watcher.call("MULTI");
    watcher.call(&format!("SET {lost} stale"));
    assert_eq!(watcher.call("EXEC"), "nil");

    // A replacement can be lost, too, and its versions are not in the backup.
    client.set::<_, _, ()>(&lost, "later").expect("written");
    let issued = items(&world, url).await[&lost].1;
    lose(&mut green);
    replace(&world, url, "green --from monday.jsonl --yes").await.exited(0);
    assert!(items(&world, url).await[&lost].1 > issued);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_home_shard_and_another_are_replaced_at_once_under_other_names() {
    let mut world = World::new();
    let ([mut red, mut green, _blue], coordinator) = cluster(&mut world, [1, 1, 1]).await;
    let url = &coordinator.url;
    let mut client = connect(url);
    for line in [
        "ACL SETUSER ann on >secret +get ~*",
        "CONFIG SET maxmemory-policy allkeys-lru",
        "FT.CREATE docs PREFIX 1 doc: SCHEMA n NUMERIC",
    ] {
        assert_eq!(client.call(line), "OK", "{line}");
    }
    for number in 0..20 {
        client.call(&format!("HSET doc:{number} n {number}"));
    }
    until_archived(&world, "archive").await;

    red.signal(0, Signal::STOP);
    green.signal(0, Signal::STOP);
    let pink = world.start_group("pink", 1, &["--id", "pink"]).await;
    let teal = world.start_group("teal", 3, &["--id", "teal"]).await;
    let args = format!("red={} green={} --from archive --yes", pink.url(0), teal.url(1));
    replace(&world, url, &args).await.exited(0);
    check_keys(url);

    // The new home shard accepts changes, and has lost none.
    let mut client = connect(url);
    assert_eq!(client.call("ACL SETUSER bob on >secret"), "OK");
    assert!(client.call("ACL USERS").contains("ann"));
    assert!(client.call("CONFIG GET maxmemory-policy").contains("allkeys-lru"));
    let search = async || {
        let found = cmd("FT.SEARCH").arg(("docs", "*", "LIMIT", 0, 0)).query(&mut redis(url));
        if found == Ok((20,)) { Ok(()) } else { Err(format!("{found:?}")) }
    };
    until("the index has all documents", search).await;

    until("the keys have moved to the new names", async || {
        let ring = world.http.json(&format!("{url}/ring")).await;
        if ring["done"] == true { Ok(()) } else { Err(ring.to_string()) }
    })
    .await;
    check_keys(url);

    let mut subscriber = connect(url);
    subscriber.call("SUBSCRIBE news");
    client.call("PUBLISH news hello");
    assert!(subscriber.next().contains("hello"));
    assert!(replace(&world, url, &args).await.stderr.contains("complete already"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn lost_keys_get_errors_until_an_interrupted_replacement_is_completed() {
    let mut world = World::new();
    let ([_red, mut green], mut coordinator) = cluster(&mut world, [1, 1]).await;
    let url = &coordinator.url.clone();
    let lost = key_in(&world, url, "green").await;
    let kept = key_in(&world, url, "red").await;
    world.sage(url, &["backup", "monday.jsonl"]).await.exited(0);
    lose(&mut green);

    // Take the first steps of the command by hand, and write a key that the backup lacks.
    fence(&world, url, "green", None).await;
    let moving = &step(&world, url, json!({"step": "copy", "completed_moves": []})).await["move"];
    let target = moving["target"].as_str().expect("an id");
    let restore = async |key: &str| {
        let path = format!("{url}/restore?move={target}:{}", moving["started"]);
        world.http.call("POST", &path, json!({"key": key, "value": "late"}).to_string()).await
    };
    let stray = format!("{{{lost}}}stray");
    restore(&stray).await.expect(200);
    restore(&kept).await.expect(409);

    green.restart(0);
    coordinator.kill();
    coordinator.start().expect("the coordinator can be started");
    until("the status names the command", async || {
        let said = world.sage(url, &["status"]).await.stdout;
        if said.contains("If `sage ring replace green` is not") { Ok(()) } else { Err(said) }
    })
    .await;
    for path in
        [format!("kv?key={lost}"), format!("kv?key={lost}&consistency=stale"), "count?".into()]
    {
        world.http.call("GET", &format!("{url}/{path}&timeout=500ms"), "").await.expect(503);
    }
    world.http.call("GET", &format!("{}/count?timeout=500ms", green.url(0)), "").await.expect(503);
    let increment = format!("{url}/kv/incr?key={lost}&timeout=500ms");
    world.http.call("POST", &increment, "").await.expect(503);
    world.http.get(url, &kept).await.expect(200);

    // A Redis client waits no longer than it did while the shard was down.
    let mut client = connect(url);
    client.socket().set_read_timeout(Some(REQUEST_TIMEOUT_MAX / 2)).expect("a timeout");
    for command in ["GET", "INCR"] {
        client.send(&format!("{command} {lost}"));
        let error = client.next_error();
        assert!(error.contains("waits for `sage ring replace`"), "{error}");
    }

    replace(&world, url, "green --from monday.jsonl --yes").await.exited(0);
    restore(&lost).await.expect(409);
    check_keys(url);
    assert_eq!(redis(url).exists(stray), Ok(false));
}

/// The file has the shard red of a ring of 0.6.0, and a backup from before the loss of green.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_shard_that_was_lost_before_the_upgrade_was_finalized_is_replaced() {
    let mut world = World::new();
    let file = fs::canonicalize("tests/sharding/lost_shards/red-of-0.6.0.tar.gz").expect("a file");
    world.shell("", &format!("tar xzf '{}'", file.display())).await.exited(0);
    let port = world.port();
    let args = ["shard", "--port", &port.to_string(), "--data", "data", "--moved"];
    let mut red = world.server(port, &args);
    world.start(&mut red).await;
    let green = world.start_group("green", 1, &["--id", "green"]).await;

    let mut coordinator = world.coordinator([red.url.clone()]);
    coordinator.start().expect("the coordinator can be started");
    let url = &coordinator.url;
    world.sage(url, &["route", "k0", "--timeout", "30s"]).await.exited(0);

    let args = format!("green={} --from backup.jsonl --yes", green.url(0));
    replace(&world, url, &args).await.exited(0);
    assert_eq!(world.sage(url, &["count"]).await.exited(0).trim(), "10");

    // The operator can still roll the other shards back.
    assert_eq!(world.http.json(&format!("{}/status", red.url)).await["level"], OLDEST);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_operator_is_told_whether_a_replacement_deletes_the_functions() {
    let mut world = World::new();
    let (mut groups, coordinator) = cluster(&mut world, [1, 1]).await;
    let url = &coordinator.url;
    let library = "#!lua name=lib\nredis.register_function('f', function() return 7 end)";
    cmd("FUNCTION").arg(("LOAD", library)).exec(&mut redis(url)).expect("loaded");

    let mut has_functions = true;
    for (group, name) in groups.iter_mut().zip(["red", "green"]) {
        lose(group);
        let said = replace(&world, url, &format!("{name} --without-keys --yes")).await;
        has_functions &= !said.stderr.contains("all functions are deleted");
        said.exited(0);
        assert_eq!(connect(url).call("FUNCTION LIST").contains("lib"), has_functions, "{name}");
    }
    assert!(!has_functions, "one of the shards had them");
}
