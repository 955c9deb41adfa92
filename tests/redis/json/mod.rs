//! JSON documents in a cluster. `crates/json` tests the single commands, and
//! `durability/round_trips` restores random documents from RDB files and archives.

mod over_http;

use serde_json::json;

use crate::common::metrics::Metrics;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::World;

/// A document of about 1 MB, in its canonical form.
fn large_document() -> String {
    let rows = (0..10_000).map(|id| format!(r#"{{"id":{id},"name":"{id:080}"}}"#));
    format!("[{}]", rows.collect::<Vec<_>>().join(","))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_document_survives_a_restart_a_move_and_a_backup() {
    let mut world = World::new();
    let mut red =
        world.start_group("red", 1, &["--id", "red", "--snapshot-log-size", "64KiB"]).await;
    let coordinator = world.start_coordinator([&red]).await;
    let url = &coordinator.url;
    let mut client = connect(url);
    assert_eq!(client.call(&format!("JSON.SET k $ {}", large_document())), "OK");
    red.until_snapshot(0).await;
    assert_eq!(client.call("JSON.NUMINCRBY k [5000].id 0.5"), "5000.5");
    let expected = large_document().replace(":5000,", ":5000.5,");

    red.restart_all().await;
    world.until_ready(url).await;
    assert!(connect(url).call("JSON.GET k") == expected, "after the restart");

    let green = world.start_group("green", 1, &["--id", "green"]).await;
    world.sage(url, &["ring", "add", green.url(0)]).await.exited(0);
    world.sage(url, &["ring", "remove", "red"]).await.exited(0);
    let mut client = connect(url);
    assert!(client.call("JSON.GET k") == expected, "after the move");

    for file in ["backup.jsonl", "backup.rdb"] {
        world.sage(url, &["backup", file]).await.exited(0);
        assert_eq!(client.call("JSON.DEL k"), ":1");
        world.sage(url, &["restore", file]).await.exited(0);
        assert!(client.call("JSON.GET k") == expected, "after restoring {file}");
    }
    assert!(world.sage(url, &["get", "k"]).await.exited(0).trim_end() == expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_update_of_a_large_document_logs_at_most_4_kb() {
    let mut world = World::new();
    let ([group], coordinator) = world.cluster([1]).await;
    let logged = async || {
        let metrics = Metrics::of(&world.http, group.url(0)).await;
        metrics.value("sage_wal_batch_bytes_sum").expect("a metric")
    };
    let mut client = connect(&coordinator.url);
    assert_eq!(client.call(&format!("JSON.SET k $ {}", large_document())), "OK");
    let before = until("the metric has the document", async || {
        let bytes = logged().await;
        if bytes > 1e6 { Ok(bytes) } else { Err(bytes.to_string()) }
    })
    .await;

    for row in (0..10_000).step_by(500) {
        assert_eq!(client.call(&format!("JSON.SET k $[{row}].seen true")), "OK");
    }
    let each = (logged().await - before) / 20.0;
    assert!((100.0..=4096.0).contains(&each), "{each} bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_in_several_shards_change_atomically() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1, 1, 1]).await;
    let mut client = connect(&coordinator.url);
    let keys = ["a", "b", "c", "d", "e", "f"];
    let mset =
        |rest: &str| format!("JSON.MSET {}", keys.map(|key| format!("{key} {rest}")).join(" "));
    let mget = format!("JSON.MGET {} none [0]", keys.join(" "));

    assert_eq!(client.call(&mset("$ [0]")), "OK");
    assert_eq!(client.call(&mset("$[0] 1")), "OK");
    assert_eq!(client.call(&(mset("$[0] 2") + " none $.x 2")), "ERR");
    assert_eq!(client.call(&mget), "[1 1 1 1 1 1 nil]");

    let script = "local last for _, key in ipairs(KEYS) do \
        last = redis.call('JSON.NUMINCRBY', key, '[0]', 2) end return last";
    assert_eq!(client.eval(script, &keys), "3");
    let replies = ["MULTI", "JSON.NUMINCRBY a [0] 1", &mget, "EXEC"].map(|line| client.call(line));
    assert_eq!(replies[3], "[4 [4 3 3 3 3 3 nil]]");

    assert!(client.call("HELLO 3").contains("ReJSON"));
    assert_eq!(client.call("JSON.NUMINCRBY a [0] 1"), "[:5]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documents_are_seen_by_http_scans_and_subscribers() {
    let mut world = World::new();
    let (_group, coordinator) = world.cluster([1]).await;
    let url = &coordinator.url;
    let mut client = connect(url);
    assert!(client.call("MODULE LIST").contains("name ReJSON"));
    assert!(client.call("INFO modules").contains("module:name=ReJSON,ver="));

    let mut subscriber = connect(url);
    assert_eq!(client.call("CONFIG SET notify-keyspace-events Kd"), "OK");
    subscriber.call("SUBSCRIBE __keyspace@0__:k");
    assert_eq!(client.call(r#"JSON.SET k $ {"a":[1]}"#), "OK");
    assert_eq!(subscriber.next(), "[message __keyspace@0__:k json.set]");

    let body = world.http.get(url, "k").await.expect(200).json();
    assert_eq!((&body["value"], &body["type"]), (&json!({"a": [1]}), &json!("document")));

    let put = json!({"then": [{"op": "put", "key": "http", "value": {"b": 2}}]});
    world.http.call("POST", &format!("{url}/txn"), put.to_string()).await.expect(200);
    assert_eq!(client.call("JSON.GET http .b"), "2");
    assert_eq!(client.call("JSON.SET http .b 3"), "OK");
    assert_eq!(client.call("GET http"), r#"{"b":3}"#);
    assert_eq!(client.call("SCAN 0 TYPE ReJSON-RL"), "[0 [k]]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_reads_and_changes_only_allowed_documents() {
    let mut world = World::new();
    let (_group, coordinator) = world.cluster([1]).await;
    let mut client = connect(&coordinator.url);
    for (call, reply) in [
        ("JSON.MSET own $ 1 shared $ 2 secret $ 3", "OK"),
        ("ACL SETUSER ann on >pass ~own %R~shared %W~secret +@json", "OK"),
        ("AUTH ann pass", "OK"),
        ("TYPE own", "NOPERM"),
        ("JSON.MSET own $ 9 shared $ 9", "NOPERM"),
        ("JSON.MGET own secret .", "NOPERM"),
        ("JSON.DEBUG MEMORY secret", "NOPERM"),
        // The reply would tell whether the filter matches.
        ("JSON.DEL secret $[?(@==3)]", "NOPERM"),
        ("JSON.MGET own shared .", "[1 2]"),
    ] {
        assert_eq!(client.call(call), reply, "{call}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_full_memory_documents_are_read_and_shrink_but_do_not_grow() {
    let mut world = World::new();
    let group = world.start_group("red", 1, &["--max-memory", "64MiB"]).await;
    let coordinator = world.start_coordinator([&group]).await;
    let mut client = connect(&coordinator.url);
    let document = large_document();
    let mut stored = 0;
    loop {
        match &*client.call(&format!("JSON.SET {stored} $ {document}")) {
            "OK" if stored < 100 => stored += 1,
            "OOM" => break,
            reply => panic!("{reply} after {stored} documents"),
        }
    }
    assert_eq!(client.call("DBSIZE"), format!(":{stored}"));

    assert!(client.call("JSON.GET 0") == document);
    for key in 0..stored {
        assert_eq!(client.call(&format!("JSON.ARRTRIM {key} . 0 0")), ":1");
    }
    until("documents can grow again", async || {
        let reply = connect(&coordinator.url).call("JSON.ARRAPPEND 0 . 1");
        if reply == ":2" { Ok(()) } else { Err(reply) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hostile_paths_and_documents_get_an_error_and_change_nothing() {
    let mut world = World::new();
    let (_group, coordinator) = world.cluster([1]).await;
    let mut client = connect(&coordinator.url);
    let deepest = "[".repeat(120) + &"]".repeat(120);
    assert_eq!(client.call(&format!("JSON.SET k $ {deepest}")), "OK");

    let long = "x".repeat(1 << 20);
    for call in [
        format!("JSON.SET k $ {}", "[".repeat(1 << 20)),
        format!("JSON.SET k $[0] {deepest}"),
        format!("JSON.ARRAPPEND k $..* \"{long}\""),
        format!("JSON.GET k INDENT {long}"),
        format!("JSON.DEL k $[?{}", "(".repeat(60_000)),
        format!("JSON.DEL k ${}", "..*".repeat(30)),
    ] {
        assert_eq!(client.call(&call), "ERR", "{}", &call[..30]);
    }
    assert_eq!(client.call("JSON.GET k"), deepest);
}
