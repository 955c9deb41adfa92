//! Backups have every key, of any cluster, and restore into a cluster of any shape.

use std::collections::BTreeMap;
use std::path::Path;

use redis::{Commands, cmd};
use serde_json::{Value as Json, json};

use crate::common::http::Http;
use crate::common::link::Link;
use crate::common::load::{Load, Workers};
use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};

/// The lines of a file without its header and footer, by key.
fn lines(file: &Path) -> BTreeMap<String, Json> {
    let text = std::fs::read_to_string(file).expect("a file");
    let lines = text.lines().map(|line| serde_json::from_str::<Json>(line).expect(line));
    let keys = lines.filter_map(|line| Some((line.get("key")?.as_str()?.to_owned(), line)));
    keys.collect()
}

/// Writes keys with values of every type, and some that expire.
async fn fill(http: &Http, url: &str) {
    let put = |number: usize| json!({"op": "put", "key": format!("k{number}"), "value": number});
    for start in (0..5000).step_by(1000) {
        let ops: Vec<Json> = (start..start + 1000).map(put).collect();
        let body = json!({"ops": ops}).to_string();
        http.call("POST", &format!("{url}/batch"), body).await.expect(200);
    }
    for (key, content_type, value) in [
        ("text", "text/plain", "say \"hi\"\n\u{1} ключ"),
        (
            "json",
            "application/json",
            "{\"b\": 1e-400,\n\"a\":12345678901234567890, \"a\":\"\\u00eb\"}",
        ),
        ("json-string", "application/json", "\"not text\""),
        ("bytes", "application/octet-stream", "\u{0}\u{ff}"),
    ] {
        let put = http.client.put(format!("{url}/kv?key={key}&ttl=90d"));
        let put = put.header("content-type", content_type).body(value);
        assert_eq!(put.send().await.expect("a response").status(), 200, "{key}");
    }
    http.put(url, "text", "second version").await.expect(200);
    let elements = json!({"ops": [
        {"op": "put", "key": "hash", "type": "hash", "value": {"a": "1", "\u{10FFFF}": ""}},
        {"op": "put", "key": "list", "type": "list", "value": ["b", "a", "b"]},
        {"op": "put", "key": "set", "type": "set", "value": ["a", "b"]},
        {"op": "put", "key": "zset", "type": "zset", "value": [["b", -1.5], ["a", "inf"]]},
    ]});
    http.call("POST", &format!("{url}/batch"), elements.to_string()).await.expect(200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_backup_restores_every_key_into_a_cluster_of_another_shape() {
    let mut world = World::new();
    let ([mut red, green], coordinator) = world.cluster([3, 1]).await;
    fill(&world.http, &coordinator.url).await;
    let load = Load::start("load", [&coordinator.url], 4);
    load.until_more(100).await;

    // The leader is killed somewhere in the middle: at the latest, the second backup starts after.
    let backups = async {
        for file in ["first.jsonl", "second.jsonl"] {
            world.sage(&coordinator.url, &["backup", file]).await.exited(0);
        }
    };
    let kills = async {
        red.restart_leader().await;
        red.until_ready().await;
    };
    tokio::join!(backups, kills);
    let written = load.stop().await;
    world.sage(&coordinator.url, &["backup", "last.jsonl"]).await.exited(0);

    let verified = world.sage("", &["backup", "verify", "first.jsonl", "-o", "json"]).await.json(0);
    assert!(verified["keys"].as_u64() > Some(5000), "{verified}");
    let saved = lines(&world.directory().join("last.jsonl"));
    assert!(written.acked.iter().all(|(key, value)| saved[key]["value"] == value.as_str()));

    let changes = r#"sage put later v >&2
        eval "$(sage backup verify last.jsonl | sed -n 's/changes since then: //p') --limit 1""#;
    assert_eq!(world.shell(&coordinator.url, changes).await.exited(0), "put\tlater\tv\n");

    let (others, other) = world.cluster([1, 1, 3]).await;
    world.sage(&other.url, &["restore", "last.jsonl"]).await.exited(0);
    world.sage(&other.url, &["backup", "restored.jsonl"]).await.exited(0);
    assert_eq!(lines(&world.directory().join("restored.jsonl")), saved);
    drop((green, others));
}

/// Clients count up two keys in one transaction, and then write the new count to a third key. Keys
/// belong to all groups. Returns the first of `backups` that does not show one moment.
pub(crate) async fn torn_backup(backups: usize, plant: impl Fn(&mut Node)) -> Option<String> {
    const CLIENTS: usize = 8;
    let mut world = World::new();
    let mut groups = ["red", "green", "blue"].map(|name| world.group(name, 1, &["--id", name]));
    for group in &mut groups {
        plant(&mut group.nodes[0]);
        group.start_all();
        group.until_ready().await;
    }
    let cluster = world.start_coordinator(&groups).await;
    let http = world.http.clone();
    let url = cluster.url.clone();
    let clients = Workers::start(CLIENTS, move |client, _| {
        let http = http.clone();
        let url = url.clone();
        async move {
            let incr = |key| json!({"op": "incr", "key": format!("{key}-{client}")});
            let txn = json!({"then": [incr("one"), incr("two")]}).to_string();
            let txn = http.call("POST", &format!("{url}/txn"), txn).await.expect(200).json();
            let count = txn["results"][0]["value"].to_string();
            http.put(&url, &format!("then-{client}"), &count).await.expect(200);
            true
        }
    });
    for _ in 0..backups {
        clients.until_more(CLIENTS as u64).await;
        world.sage(&cluster.url, &["backup", "backup.jsonl"]).await.exited(0);
        let saved = lines(&world.directory().join("backup.jsonl"));
        let count = |key, client| {
            let saved = saved.get(&format!("{key}-{client}"));
            saved.map_or(0, |line| {
                line["value"].to_string().trim_matches('"').parse().expect("a number")
            })
        };
        for client in 0..CLIENTS {
            let [one, two, then]: [u64; 3] = ["one", "two", "then"].map(|key| count(key, client));
            if one != two || then > one {
                return Some(format!("client {client}: {one}, {two}, then {then}"));
            }
        }
    }
    clients.stop().await;
    None
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_shows_one_moment_of_all_groups() {
    assert_eq!(torn_backup(20, |_| {}).await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripts_and_functions_are_restored_but_not_counted_as_keys() {
    let mut world = World::new();
    let (_source_groups, source) = world.cluster([1, 1]).await;
    let (_target_groups, target) = world.cluster([1]).await;
    let mut client = redis(&source.url);
    client.mset::<_, _, ()>(&[("a", 1), ("b", 2)]).expect("written");
    let library = "#!lua name=one\nredis.register_function('f', function() return 1 end)";
    cmd("FUNCTION").arg(("LOAD", library)).exec(&mut client).expect("loaded");
    let sha: String = cmd("SCRIPT").arg(("LOAD", "return 2")).query(&mut client).expect("loaded");

    for file in ["all.jsonl", "all.rdb"] {
        for command in [&["backup"][..], &["backup", "verify"]] {
            let args = [command, &[file, "-o", "json"]].concat();
            assert_eq!(world.sage(&source.url, &args).await.json(0)["keys"], 2, "{args:?}");
        }
    }
    assert_eq!(world.sage(&target.url, &["restore", "all.jsonl"]).await.exited(0), "2 keys\n");
    let mut client = redis(&target.url);
    assert_eq!(cmd("FCALL").arg(("f", 0)).query(&mut client), Ok(1));
    assert_eq!(cmd("EVALSHA").arg((sha, 0)).query(&mut client), Ok(2));
}

#[tokio::test]
async fn a_restore_asks_what_wins_and_can_be_repeated() {
    let mut world = World::new();
    let (_groups, cluster) = world.cluster([1, 1]).await;
    let http = world.http.clone();
    let url = cluster.url.clone();
    for key in ["a", "b", "c", "deleted"] {
        http.put(&url, key, "old").await.expect(200);
    }
    let before = http.delete(&url, "deleted").await.json()["version"].as_u64().expect("a version");
    world.sage(&url, &["backup", "old.jsonl"]).await.exited(0);
    http.put(&url, "a", "new").await.expect(200);
    http.delete(&url, "b").await.expect(200);

    let refused = world.sage(&url, &["restore", "old.jsonl"]).await;
    refused.refused(&["holds 2 keys", "--merge"]);
    for (merge, a) in [("cluster", "new"), ("newest", "new"), ("file", "old"), ("file", "old")] {
        let args = ["restore", "old.jsonl", "--merge", merge, "-o", "json"];
        let restored = world.sage(&url, &args).await.json(0);
        let kept = u64::from(a == "new");
        assert_eq!(
            restored,
            json!({"ok": true, "restored": 3 - kept, "kept": kept, "expired": 0}),
            "{merge}"
        );
        assert_eq!(http.get(&url, "a").await.json()["value"], a, "{merge}");
        assert_eq!(http.get(&url, "b").await.json()["value"], "old", "{merge}");
    }

    // A lock that was released before the backup never gives out the same fencing token again.
    let (_groups, other) = world.cluster([1, 1]).await;
    // A pipe can be read only once.
    let piped = "sage restore <(head -n 1 old.jsonl) 2>&1; cat old.jsonl | sage restore -";
    let piped = world.shell(&other.url, piped).await.exited(0);
    assert!(piped.contains("it is incomplete") && piped.ends_with("3 keys\n"), "{piped}");
    let again = http.put(&other.url, "deleted", "again").await.json();
    assert!(again["version"].as_u64() > Some(before), "{again} after version {before}");
}

#[tokio::test]
async fn a_value_that_has_expired_since_replaces_nothing_and_its_version_never_comes_back() {
    let mut world = World::new();
    let (_groups, cluster) = world.cluster([1]).await;
    let http = world.http.clone();
    let url = cluster.url.clone();
    for value in ["one", "two"] {
        http.put(&url, "lock", value).await.expect(200);
    }
    let held = http.call("PUT", &format!("{url}/kv?key=lock&ttl=2s"), "three").await.json();
    world.sage(&url, &["backup", "backup.jsonl"]).await.exited(0);
    assert_eq!(lines(&world.directory().join("backup.jsonl"))["lock"]["value"], "three");
    until("the lock has expired", async || {
        let status = http.get(&url, "lock").await.status;
        if status == 404 { Ok(()) } else { Err(status.to_string()) }
    })
    .await;
    http.put(&url, "lock", "new").await.expect(200);
    world.sage(&url, &["restore", "backup.jsonl", "--merge", "file"]).await.exited(0);
    assert_eq!(http.get(&url, "lock").await.json()["value"], "new");

    let (_groups, other) = world.cluster([1]).await;
    world.sage(&other.url, &["restore", "backup.jsonl"]).await.exited(0);
    let again = http.put(&other.url, "lock", "again").await.json();
    assert!(again["version"].as_u64() > held["version"].as_u64(), "{again} after {held}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restore_that_stops_halfway_does_not_deny_what_it_has_written() {
    let mut world = World::new();
    let group = world.start_group("red", 1, &["--max-memory", "48MiB"]).await;
    let value = "x".repeat(20_000);
    // Each file fits by itself, so only the server can tell that all of them don't.
    let mut file = 0;
    let restore = loop {
        let lines: Vec<String> = (0..2000)
            .map(|number| json!({"key": format!("{file}:{number}"), "value": value}).to_string())
            .collect();
        std::fs::write(world.directory().join("lines"), lines.join("\n")).expect("a file");
        let args = ["restore", "lines", "--merge", "file", "-o", "json"];
        let restore = world.sage(group.url(0), &args).await;
        file += 1;
        if restore.code != Some(0) || file == 3 {
            break restore;
        }
    };
    assert_eq!(restore.code, Some(2));
    assert!(restore.stderr.contains(r#""outcome":"unknown""#), "{restore:?}");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /dev/full")]
async fn a_changed_or_incomplete_backup_is_refused_before_a_key_is_written() {
    let mut world = World::new();
    let (_groups, cluster) = world.cluster([1]).await;
    let http = world.http.clone();
    let url = cluster.url.clone();
    http.put(&url, "a", "one").await.expect(200);
    http.put(&url, "b", "two").await.expect(200);
    world.sage(&url, &["backup", "good"]).await.exited(0);
    let link = world.directory().join("full");
    std::os::unix::fs::symlink("/dev/full", &link).expect("a link");
    world.sage(&url, &["backup", "full"]).await.refused(&["No space left on device"]);
    assert!(link.is_symlink(), "a file took the place of the device");
    http.call("DELETE", &format!("{url}/keys?all=true"), "").await.expect(200);

    let good = std::fs::read_to_string(world.directory().join("good")).expect("a backup");
    let (without_footer, _) = good.trim_end().rsplit_once('\n').expect("several lines");
    for (bad, reason) in [
        (good.replace("two", "six"), "checksum"),
        (without_footer.to_owned(), "incomplete"),
        (without_footer[..without_footer.len() - 5].to_owned(), "ends within line"),
        (good.replace("sage-backup/1", "sage-backup/9"), "format"),
        (format!("{good}{{\"key\":\"c\",\"value\":1}}\n"), "last line"),
        (String::new(), "not a backup"),
    ] {
        std::fs::write(world.directory().join("bad"), bad).expect("a file");
        world.sage("", &["backup", "verify", "bad"]).await.refused(&[reason]);
        let reason = if reason == "not a backup" { "has no keys" } else { reason };
        world.sage(&url, &["restore", "bad"]).await.refused(&[reason]);
        assert_eq!(http.call("GET", &format!("{url}/count"), "").await.json()["count"], 0);
    }
}

#[tokio::test]
async fn keys_that_no_log_entry_can_hold_are_refused_and_stop_no_server() {
    let mut world = World::new();
    let group = world.start_group("red", 1, &[]).await;
    let http = &world.http;
    let url = group.url(0);
    let value = "x".repeat(7 * 1024 * 1024);
    let lines = |keys: usize| {
        let line = |key| format!("{{\"key\":\"{key}\",\"value\":\"{value}\"}}\n");
        (0..keys).map(line).collect::<String>()
    };
    let restore = format!("{url}/restore?timeout=60s");
    http.call("POST", &restore, lines(3)).await.expect(413);
    http.call("POST", &restore, lines(2)).await.expect(200);
    assert_eq!(http.call("GET", &format!("{url}/count"), "").await.json()["count"], 2);
}

#[tokio::test]
async fn lines_of_another_program_can_be_restored() {
    let mut world = World::new();
    let (_groups, cluster) = world.cluster([1, 1]).await;
    let script = r#"
        set -euo pipefail
        printf '{"key":"a","value":{"n":1}}\n{"value":"text","key":"b","expires":4102444800000}' | sage restore -
        sage backup - --prefix a | grep key.:
        printf '{"key":"c","value":1}\n{"key":"d"}\n' > half
        ! sage restore half --merge file
        echo '{"key":"c","value":1,"ttl":"1m"}' | sage restore - --merge file
        sage del c >&2
        printf '{"key":"c","value":1,"expires":%s000}\n{"key":"d","value":1}' $(($(date +%s) - 60)) | sage restore - --merge file
        (seq -f '{"key":"n%g","value":1}' 2500
         echo "{\"key\":\"c\",\"value\":1,\"expires\":$(($(date +%s) + 3600))}") | sage restore - --merge file 2>&1 && exit 1
        sage del d >&2
        (printf '{"key":"a","value":"first"}\n'
         seq -f '{"key":"n%g","value":1}' 2500
         printf '{"key":"a","value":"last"}\n') | sage restore - --merge file
        sage get a
        sage count"#;
    let ended = world.shell(&cluster.url, script).await;
    let stdout = ended.exited(0);
    let lines: Vec<&str> = stdout.lines().collect();
    let [imported, line, living, expired, wrong, repeated, last, count] = lines[..] else {
        panic!("{stdout}")
    };
    assert_eq!([imported, repeated, last, count], ["2 keys", "2502 keys", "last", "2502"]);
    assert_eq!([living, expired], ["1 key", "1 key; 1 had expired"]);
    assert!(wrong.contains("line 2501") && wrong.contains("milliseconds"), "{wrong}");
    let line: Json = serde_json::from_str(line).expect("JSON");
    assert_eq!((&line["key"], &line["value"]), (&json!("a"), &json!({"n": 1})));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_backup_that_is_cut_off_leaves_no_file() {
    let mut world = World::new();
    let (_groups, cluster) = world.cluster([1]).await;
    fill(&world.http, &cluster.url).await;
    let link = Link::open(world.port(), port_of(&cluster.url), Some(50_000)).await;
    let url = link.url.clone();
    let before = files(world.directory());
    let script = "for signal in TERM HUP; do
            env --default-signal=HUP sage backup cut.jsonl &
            until ls -A | grep -q '^[.]tmp'; do sleep 0.1; done
            kill -$signal $!
            wait $! || echo $?
        done";
    assert_eq!(world.shell(&url, script).await.exited(0), "2\n2\n");
    assert_eq!(files(world.directory()), before);
    let cut = async {
        until("the backup has begun", async || {
            let begun = files(world.directory()) > before;
            if begun { Ok(()) } else { Err("no new file".into()) }
        })
        .await;
        drop(link);
    };
    let (ended, ()) = tokio::join!(world.sage(&url, &["backup", "cut.jsonl"]), cut);
    ended.refused(&["can't reach"]);
    assert_eq!(files(world.directory()), before);
}

/// The number of files in a directory.
fn files(directory: &Path) -> usize {
    std::fs::read_dir(directory).expect("a directory").count()
}
