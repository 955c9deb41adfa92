//! Cluster settings: `CONFIG SET` and `sage config` change them for all nodes, and they last.

use std::fs;

use redis::cmd;
use serde_json::json;

use crate::cluster::nodes::nodes;
use crate::common::group::Group;
use crate::common::node::{Node, url_of};
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};
use crate::redis::eviction::write;

/// The text of the error of a command.
fn error(url: &str, line: &str) -> String {
    let args: Vec<&str> = line.split(' ').collect();
    let error = cmd(args[0]).arg(&args[1..]).exec(&mut redis(url)).expect_err(line);
    error.detail().unwrap_or_default().to_owned()
}

async fn until_zones(world: &World, group: &Group, zones: &[&str]) {
    until("the replica has the zones", async || {
        let found = world.http.json(&format!("{}/status", group.url(0))).await;
        if found["placement"]["leader_zones"] == json!(zones) {
            Ok(())
        } else {
            Err(found.to_string())
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn a_setting_overrides_the_flags_of_all_nodes_and_survives_restarts() {
    let mut world = World::new();
    let flags = ["--shards", "2", "--leader-zones", "a", "--snapshot-log-size", "64KiB"];
    let mut nodes = nodes(&mut world, 3, &flags).await;
    let urls: Vec<String> = nodes.iter().map(|node| node.url.clone()).collect();
    let config = async |args: &[&str]| world.sage(&urls[1], &[&["config"], args].concat()).await;
    assert_eq!(config(&["get", "leader-zones"]).await.exited(0), "a\n");

    assert_eq!(connect(&urls[0]).call("CONFIG SET MAXMEMORY-POLICY Volatile-TTL"), "OK");
    until("INFO shows the policy at another node", async || {
        let info: String = cmd("INFO").arg("memory").query(&mut redis(&urls[2])).expect("text");
        if info.contains("maxmemory_policy:volatile-ttl") { Ok(()) } else { Err(info) }
    })
    .await;
    config(&["set", "leader-zones", "c,b"]).await.exited(0);
    let both = "CONFIG GET leader-zones maxmemory-policy";
    let expected = "[leader-zones b,c maxmemory-policy volatile-ttl]";
    assert_eq!(connect(&urls[0]).call(both), expected);

    // After a snapshot, a restart does not apply the entries with the settings again.
    let home = format!("{}/shards/shard-1/status", urls[0]);
    let stored_at = world.http.json(&home).await["last_index"].as_u64();
    until("a snapshot has the settings", async || {
        write(&mut redis(&urls[0]), "key", 0..50, &[]).expect("written");
        let found = world.http.json(&home).await;
        if found["snapshot_index"].as_u64() > stored_at { Ok(()) } else { Err(found.to_string()) }
    })
    .await;
    nodes.iter_mut().for_each(Node::kill);
    for node in &mut nodes {
        node.start().expect("the node can be started");
    }
    for url in &urls {
        world.until_ready(url).await;
    }
    assert_eq!(world.http.json(&home).await["placement"]["leader_zones"], json!(["b", "c"]));
    assert_eq!(connect(&urls[0]).call(both), expected);

    // Only the flag that was given warns.
    let shown = world.sage(&urls[0], &["status"]).await.stdout;
    assert_eq!(shown.matches("overrides the flag of").count(), 3, "{shown}");
    let log = fs::read_to_string(nodes[0].launch.log()).expect("a log");
    assert!(log.contains("a cluster setting overrides a flag"), "{log}");
    config(&["unset", "leader-zones"]).await.exited(0);
    let listed = config(&["list", "--output", "json"]).await.json(0);
    assert_eq!(listed["settings"]["leader-zones"], json!({"value": "a", "stored": false}));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_classes_of_keyspace_events_apply_at_all_nodes_and_survive_restarts() {
    let mut world = World::new();
    let mut dev = world.dev(&["--notify-keyspace-events", "Egx"]);
    let other = url_of(port_of(&dev.url) + 1);
    world.start(&mut dev).await;
    world.until_ready(&other).await;
    let get = "CONFIG GET notify-keyspace-events";
    assert_eq!(connect(&other).call(get), "[notify-keyspace-events gxE]");

    let first_event = |pattern: &str| {
        let [mut subscriber, mut writer] = [(); 2].map(|()| connect(&other));
        subscriber.call(&format!("PSUBSCRIBE {pattern}"));
        assert_eq!([writer.call("SET k v"), writer.call("DEL k")], ["OK", ":1"]);
        subscriber.next()
    };
    assert_eq!(first_event("*"), "[pmessage * __keyevent@0__:del k]");
    assert_eq!(first_event("__key*"), "[pmessage __key* __keyevent@0__:del k]");

    // An application needs no administrator for this setting.
    let mut client = connect(&dev.url);
    client.call("ACL SETUSER ann on >pass +config");
    assert_eq!(client.call("AUTH ann pass"), "OK");
    assert_eq!(client.call("CONFIG SET notify-keyspace-events Kg$"), "OK");
    let expected = "[pmessage * __keyspace@0__:k set]";
    until("the other node has the classes", async || {
        let event = first_event("*");
        if event == expected { Ok(()) } else { Err(event) }
    })
    .await;

    dev.kill();
    world.start(&mut dev).await;
    world.until_ready(&other).await;
    assert_eq!(connect(&other).call(get), "[notify-keyspace-events g$K]");
    until("the classes apply again", async || {
        let event = first_event("*");
        if event == expected { Ok(()) } else { Err(event) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_policy_applies_to_the_next_write_in_every_shard() {
    let mut world = World::new();
    let flags = |name| ["--max-memory", "32MiB", "--watch-history", "1MiB", "--id", name];
    let red = world.start_group("red", 1, &flags("red")).await;
    let green = world.start_group("green", 1, &flags("green")).await;
    let coordinator = world.start_coordinator([&red, &green]).await;
    let url = &coordinator.url;
    for round in ["first", "second"] {
        let refused = write(&mut redis(url), round, 0..40_000, &[]).expect_err("memory is full");
        assert!(refused.to_string().contains("OOM"), "{refused}");
        let mut client = connect(url);
        client.send("CONFIG SET maxmemory-policy allkeys-lru");
        let value = "v".repeat(4000);
        (0..10).for_each(|key| client.send(&format!("SET {key} {value}")));
        assert_eq!([(); 11].map(|()| client.next()), ["OK"; 11]);
        write(&mut redis(url), "cached", 0..3000, &[]).expect("no write is refused");
        assert_eq!(client.call("CONFIG SET maxmemory-policy noeviction"), "OK");
        for group in [&red, &green] {
            assert_eq!(world.http.json(&format!("{}/status", group.url(0))).await["evicts"], false);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn settings_reach_shards_that_were_down_or_are_new() {
    let mut world = World::new();
    let ([mut red, mut green], coordinator) = world.cluster([1, 1]).await;
    let url = &coordinator.url;
    // The first shard by name is the home shard.
    red.nodes[0].kill();
    let set = world.sage(url, &["config", "set", "leader-zones", "a", "--timeout", "2s"]).await;
    assert!(set.code != Some(0) && set.stderr.contains("applies to shard red only"), "{set:?}");
    world.start(&mut red.nodes[0]).await;
    until_zones(&world, &red, &["a"]).await;

    let blue = world.start_group("blue", 1, &["--id", "blue"]).await;
    world.sage(url, &["ring", "add", blue.url(0)]).await.exited(0);
    until_zones(&world, &blue, &["a"]).await;
    for group in [&mut red, &mut green] {
        group.nodes[0].kill();
    }
    assert_eq!(connect(url).call("CONFIG GET leader-zones"), "[leader-zones a]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_or_forbidden_change_of_settings_changes_nothing() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1]).await;
    let url = &coordinator.url;
    let mut root = connect(url);
    let before = root.call("CONFIG GET *");
    let valid = "CONFIG SET leader-zones a slowlog-max-len 7 notify-keyspace-events KA";
    // Redis has these texts, with more policies.
    let policies = "volatile-lru, volatile-ttl, allkeys-lru, noeviction";
    for (name, value, reason) in [
        ("maxmemory-policy", "x", format!("argument(s) must be one of the following: {policies}")),
        ("LEADER-zones", "b", "duplicate parameter".into()),
    ] {
        let expected =
            format!("CONFIG SET failed (possibly related to argument '{name}') - {reason}");
        assert_eq!(error(url, &format!("{valid} {name} {value}")), expected);
    }
    assert_eq!(root.call(&format!("{valid} acllog-max-len -1")), "ERR");
    world.sage(url, &["config", "set", "leader-zones", "a b"]).await.refused(&["a name has"]);
    world.sage(url, &["config", "set", "data", "/"]).await.refused(&["no such setting"]);

    root.call("ACL SETUSER ann on >pass ~* +@all -acl|setuser");
    let mut ann = connect(url);
    assert_eq!(ann.call("AUTH ann pass"), "OK");
    assert_eq!(ann.call(valid), "NOPERM");
    assert_eq!(ann.call("CONFIG SET maxmemory-policy noeviction"), "OK", "it has this value");
    let as_ann = url.replace("http://", "redis://ann:pass@");
    world.sage(&as_ann, &["config", "set", "leader-zones", "a"]).await.refused(&["acl|setuser"]);
    assert!(!world.sage(&as_ann, &["config", "list"]).await.exited(0).contains("cluster"));
    assert_eq!(root.call("CONFIG GET *"), before);
    assert_eq!(root.call(valid), "OK");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_of_an_old_release_takes_settings_documents_and_new_shards() {
    let mut world = World::new();
    let data = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/releases/0.2.0/data.tar.gz");
    world.shell("", &format!("tar xzf '{data}'")).await.exited(0);
    let port = world.port();
    let args = ["shard", "--port", &port.to_string(), "--data", "data", "--moved"];
    let mut replica = world.server(port, &args);
    world.start(&mut replica).await;
    let mut coordinator = world.coordinator([&replica.url]);
    world.start(&mut coordinator).await;
    let url = &coordinator.url;

    let mut client = connect(url);
    assert_eq!(client.call("CONFIG SET maxmemory-policy allkeys-lru"), "OK");
    assert_eq!(client.call("JSON.SET new-document $ 1"), "OK");

    // A new shard would have the newest protocol, and so prevent a rollback.
    let new = world.start_group("new", 1, &[]).await;
    world.sage(url, &["cluster", "finalize"]).await.exited(0);
    world.sage(url, &["ring", "add", new.url(0)]).await.exited(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_and_archives_have_the_settings_and_restore_them_on_request() {
    let mut world = World::new();
    let group = world.start_group("red", 1, &["--archive", "archive"]).await;
    let coordinator = world.start_coordinator([&group]).await;
    let url = &coordinator.url;
    let mut client = connect(url);
    assert_eq!(client.call("CONFIG SET leader-zones saved"), "OK");
    world.sage(url, &["backup", "direct.jsonl"]).await.exited(0);
    until("the archive has the setting", async || {
        let saved = world.sage(url, &["restore", "archive", "--to", "archived.jsonl"]).await;
        let text = fs::read_to_string(world.directory().join("archived.jsonl"));
        if text.is_ok_and(|text| text.contains("saved")) { Ok(()) } else { Err(saved.stderr) }
    })
    .await;
    for file in ["direct.jsonl", "archived.jsonl"] {
        assert_eq!(client.call("CONFIG SET leader-zones later"), "OK");
        for (flags, zones) in [(&[][..], "later"), (&["--with-settings"], "saved")] {
            world.sage(url, &[&["restore", file], flags].concat()).await.exited(0);
            assert_eq!(client.call("CONFIG GET leader-zones"), format!("[leader-zones {zones}]"));
        }
    }
}
