//! The console, in a real browser.

mod actions;
mod collections;
mod commands;
mod failures;
mod health;
mod search;
mod sign_in;

use std::sync::Arc;

use rustix::process::Signal;
use sagedb_types::clock::{Clock, SystemClock};
use serde_json::{Value as Json, json};

use crate::cluster::nodes::nodes;
use crate::common::browser::Browser;
use crate::common::http::Response;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};

/// Stores a value with a content type and further parameters.
async fn put(world: &World, url: &str, query: &str, kind: &str, value: &str) {
    let request = world.http.client.put(format!("{url}/kv?{query}"));
    let response = request.header("content-type", kind).body(value.to_owned()).send().await;
    assert_eq!(response.expect("a response").status(), 200);
}

/// The value of a key as it is stored.
async fn raw(world: &World, url: &str, key: &str) -> Response {
    world.http.call("GET", &format!("{url}/kv?key={key}&raw=true"), "").await.expect(200)
}

const DOCUMENT: &str = r#"{"id":12345678901234567890,"b":1.10,"a":[],"2":{"1":"x\u00eb"},"b":2}"#;
const INDENTED: &str = r#"{
  "id": 12345678901234567890,
  "b": 1.10,
  "a": [],
  "2": {
    "1": "x\u00eb"
  },
  "b": 2
}"#;

#[tokio::test]
#[ignore = "needs Chromium"]
async fn keys_are_found_and_edited_and_only_what_was_edited_changes() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let ([_group], coordinator) = world.cluster([1]).await;
    let url = &coordinator.url;
    put(&world, url, "key=user:1&ttl=1h", "application/json", DOCUMENT).await;
    put(&world, url, "key=other", "text/plain", "one\r\ntwo").await;

    browser.open(url).await;
    browser.until_shows("#health", "All is well").await;
    browser.until_shows("#charts", "Requests per second").await;
    browser.click("#to-data").await;
    browser.until_shows("#keys", "other").await;
    browser.enter("#prefix", "user:").await;
    browser.until_shows("#keys-state", "1 key").await;
    browser.click("#keys a").await;
    browser.until_has("#value", INDENTED).await;
    browser.enter("#value", &INDENTED.replace("890", "891")).await;
    browser.click("#save").await;
    browser.until_shows("#editor-state", "Saved as version 2").await;
    let saved = raw(&world, url, "user:1").await;
    assert_eq!(saved.text(), DOCUMENT.replace("890", "891"));
    assert_eq!(saved.header("content-type"), Some("application/json"));
    let expires = |response: &Response| -> u64 {
        response.header("x-sage-expires").expect("a time to live").parse().expect("a number")
    };
    let written: u64 = saved.header("x-sage-ts").expect("a time").parse().expect("a number");
    assert!((3_000_000..3_602_000).contains(&(expires(&saved) - written)), "{saved:?}");

    // Only the time to live.
    browser.enter("#ttl", "2h").await;
    browser.click("#save").await;
    until("the time to live has changed", async || {
        let now = raw(&world, url, "user:1").await;
        let is_longer = expires(&now) - written > 7_000_000;
        if is_longer && now.header("etag") == Some("\"2\"") {
            Ok(())
        } else {
            Err(format!("{now:?}"))
        }
    })
    .await;

    // Text fields have other line breaks than this value.
    browser.open(&format!("{url}/#/data?key=other")).await;
    browser.until_has("#value", "one\ntwo").await;
    browser.enter("#value", "one\ntwo\nthree").await;
    browser.click("#save").await;
    browser.until_shows("#editor-state", "Saved").await;
    assert_eq!(raw(&world, url, "other").await.text(), "one\r\ntwo\r\nthree");

    browser.click("#delete").await;
    browser.until_shows("#question", "other").await;
    browser.click("#no").await;
    assert_eq!(world.http.get(url, "other").await.status, 200, "deleted without a yes");
    browser.click("#delete").await;
    browser.click("#yes").await;
    until("the key is deleted", async || world.http.get(url, "other").await.check(404)).await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_concurrent_change_is_never_overwritten_unseen() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let ([_group], coordinator) = world.cluster([1]).await;
    let url = &coordinator.url;
    world.http.put(url, "k", "first").await.expect(200);
    browser.open(&format!("{url}/#/data?key=k")).await;
    browser.until_has("#value", "first").await;

    // While the user edits.
    world.http.put(url, "k", "theirs").await.expect(200);
    browser.enter("#value", "mine").await;
    browser.click("#save").await;
    browser.until_shows("#conflict", "saved version 2").await;
    browser.until_shows("#theirs", "theirs").await;
    assert_eq!(raw(&world, url, "k").await.text(), "theirs");

    // The answer to the conflict is conditional, too.
    world.http.put(url, "k", "later").await.expect(200);
    browser.click("#keep-mine").await;
    browser.until_shows("#theirs", "later").await;
    assert_eq!(raw(&world, url, "k").await.text(), "later");
    browser.click("#keep-mine").await;
    browser.until_shows("#editor-state", "Saved as version 4").await;
    assert_eq!(raw(&world, url, "k").await.text(), "mine");

    // A delete of a version that the user has not seen.
    world.http.put(url, "k", "again").await.expect(200);
    browser.click("#delete").await;
    browser.click("#yes").await;
    browser.until_shows("#question", "Delete it anyway?").await;
    browser.click("#no").await;
    browser.until_shows("#editor-state", "Nothing was done").await;
    browser.until_has("#value", "again").await;

    // A new key that exists already.
    browser.click("#new").await;
    browser.enter("#new-key", "k").await;
    browser.enter("#value", "new").await;
    browser.click("#save").await;
    browser.until_shows("#conflict", "exists already").await;
    browser.click("#take-theirs").await;
    browser.until_has("#value", "again").await;
    assert_eq!(raw(&world, url, "k").await.text(), "again");
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_json_document_is_created_and_edited_without_losing_a_change() {
    const CREATED: &str = r#"{"id":9007199254740993,"2":"</textarea>","1":0.1,"stock":5}"#;
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let ([_group], coordinator) = world.cluster([1]).await;
    let url = &coordinator.url;
    let mut client = connect(url);
    let create = async |text: &str| {
        browser.click("#new").await;
        browser.enter("#new-key", "doc").await;
        browser.click("#new-type option:nth-child(2)").await;
        browser.enter("#value", text).await;
        browser.click("#save").await;
    };
    let edit = async |old: &str, new: &str| {
        let shown = browser.run("return byId('value').value", json!([])).await;
        browser.enter("#value", &shown.as_str().expect("text").replace(old, new)).await;
        browser.click("#save").await;
    };

    browser.open(&format!("{url}/#/data")).await;
    create(CREATED).await;
    browser.until_shows("#editor-state", "Saved as version 1").await;
    assert_eq!(client.call("JSON.GET doc"), CREATED);
    assert_eq!(client.call("JSON.SET doc $.stock 4"), "OK");
    browser.until_shows("#keys", "document").await;
    browser.assert_fits("#keys .kind").await;

    // The editor has not seen that change.
    let changed = CREATED.replace(":5", ":4");
    edit("0.1", "0.2").await;
    browser.until_shows("#theirs", r#""stock": 4"#).await;
    browser.screenshot("document").await;
    assert_eq!(client.call("JSON.GET doc"), changed);
    browser.click("#take-theirs").await;

    // An edit keeps big numbers, the order of members, and even an expiry that was set meanwhile.
    world.http.call("POST", &format!("{url}/kv/touch?key=doc&ttl=1h"), "").await.expect(200);
    let edited = changed.replace("0.1", "0.3");
    edit("0.1", "0.3").await;
    browser.until_shows("#editor-state", "Saved as version 3").await;
    assert_eq!(client.call("JSON.GET doc"), edited);
    let seconds: i64 = redis::cmd("TTL").arg("doc").query(&mut redis(url)).expect("a number");
    assert!((3000..3700).contains(&seconds), "{seconds}");

    // Text can't add operations to the transaction.
    edit("}", r#"}},{"op":"delete","key":"doc""#).await;
    browser.until_shows("#editor-state", "This is not JSON").await;

    // The editor shows what the server has made of a number.
    browser.enter("#value", "1.50").await;
    browser.click("#save").await;
    browser.until_has("#value", "1.5").await;

    // A new key replaces an existing one only on request.
    create("[]").await;
    browser.until_shows("#conflict", "exists already").await;
    assert_eq!(client.call("JSON.GET doc"), "1.5");
    browser.click("#keep-mine").await;
    browser.until_shows("#editor-state", "Saved").await;
    assert_eq!(client.call("JSON.ARRAPPEND doc $ 1"), "[:1]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium"]
async fn the_tables_of_the_cluster_fit_the_window() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let dev = world.start_dev(1).await;
    browser.open(&dev.url).await;
    browser.until_shows("#nodes", "1 shard").await;
    browser.screenshot("nodes").await;
    browser.assert_fits("html, #nodes, .group").await;

    // The widest table: five nodes with long names, and all their distances.
    let widest = "const [cluster] = arguments, [group] = cluster.groups;
        const urlOf = (at) => `http://sagedb${at}.sagedb.production.svc.cluster.local:4000`;
        group.members = [0, 1, 2, 3, 4].map(urlOf);
        const members = group.members.map((url) => ({ url, round_trip_us: 12300 }));
        const replica = { ...group.replicas[0], members, zone: 'ap-southeast-2a', bytes: 5e8 };
        group.replicas = group.members.map((url) => ({ ...replica, url }));
        showCluster(cluster);
        showCluster = () => {};";
    let cluster = world.http.json(&format!("{}/cluster", dev.url)).await;
    browser.run(widest, json!([cluster])).await;
    browser.screenshot("nodes-widest").await;
    browser.assert_fits("html, #nodes, .group").await;

    // On a phone, the table scrolls, but the page doesn't.
    browser.emulate_dark_phone().await;
    browser.screenshot("nodes-phone").await;
    browser.assert_fits("html, .group").await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn keys_and_values_are_never_taken_for_html() {
    const HOSTILE: &str = "</textarea></script><img src=x onerror='window.hurt=1'>\
                           <script>window.hurt=1</script>";
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let ([_group], coordinator) = world.cluster([1]).await;
    let url = &coordinator.url;
    browser.open(&format!("{url}/#/live")).await;
    browser.until_shows("#watch-state", "Waiting for changes").await;
    let put = async |value: &str| {
        let query = [("key", HOSTILE)];
        let request = world.http.client.put(format!("{url}/kv")).query(&query);
        let response = request.body(value.to_owned()).send().await.expect("a response");
        assert_eq!(response.status(), 200);
    };
    put(HOSTILE).await;
    browser.until_shows("#changes .key", HOSTILE).await;
    browser.until_shows("#changes .preview", HOSTILE).await;
    browser.click("#changes a").await;
    browser.until_shows("#editor-title", HOSTILE).await;
    browser.until_has("#value", HOSTILE).await;
    browser.until_shows("#keys .key", "<img src=x").await;
    put(&format!("{HOSTILE}!")).await;
    browser.enter("#value", "mine").await;
    browser.click("#save").await;
    browser.until_shows("#theirs", HOSTILE).await;
    browser.click("#delete").await;
    browser.until_shows("#question", HOSTILE).await;
    let found = "return [window.hurt ?? 0, document.querySelectorAll('img').length]";
    assert_eq!(browser.run(found, json!([])).await, json!([0, 0]));
    // The policy is a second wall: even markup that got into the page could not run.
    let markup = "document.body.insertAdjacentHTML('beforeend', arguments[0]);
        const script = document.createElement('script');
        script.textContent = 'window.hurt = 1';
        document.body.append(script);
        return window.hurt ?? 0";
    assert_eq!(browser.run(markup, json!([HOSTILE])).await, 0);
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_page_shows_killed_servers_and_misses_no_change() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let ([mut group], mut coordinator) = world.cluster([3]).await;
    browser.open(&format!("{}/#/live", coordinator.url)).await;
    browser.until_shows("#watch-state", "Waiting for changes").await;
    let put = async |url: &str, key: &str| {
        world.http.put(url, &format!("{key}&timeout=60s"), "v").await.expect(200);
    };
    let old = group.leader().await;
    for number in 0..20 {
        if number == 10 {
            group.kill(old);
        }
        put(&coordinator.url, &format!("k{number}")).await;
    }
    browser.until_shows("#watch-state", "20 changes").await;
    coordinator.kill();
    let new = group.leader().await;
    put(group.url(new), "behind-its-back").await;
    world.start(&mut coordinator).await;
    browser.until_shows("#watch-state", "21 changes").await;

    browser.click("#to-cluster").await;
    browser.until_shows("#problems", "Shard red has lost redundancy").await;
    browser.until_shows(".missing", &group.url(old).replace("http://", "")).await;
    browser.until_shows(".leader", &group.url(new).replace("http://", "")).await;
    group.start(old);
    browser.until_shows("#health", "All is well").await;

    coordinator.process.as_mut().expect("it runs").signal(Signal::STOP);
    browser.until_shows("#offline", "does not respond").await;
    coordinator.process.as_mut().expect("it runs").signal(Signal::CONT);
    browser.until_shows("#health", "All is well").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium on Linux"]
async fn after_a_failover_every_node_shows_what_has_happened() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let mut nodes = nodes(&mut world, 3, &["--zone", "north"]).await;
    let route = world.http.json(&format!("{}/route?key=k", nodes[0].url)).await;
    let leader = route["url"].as_str().expect("a leader");
    let old = nodes.iter().position(|node| leader.starts_with(&node.url)).expect("a node");
    let other = nodes[(old + 1) % 3].url.clone();
    assert_eq!(connect(&other).call("CONFIG SET redeliver-keys jobs"), "OK");
    let until_copied = async |url: &str, text: &str| {
        // Each node of the home group copies the events of the others before its next check.
        let count = async || {
            let telemetry = world.http.json(&format!("{url}/telemetry")).await;
            let nodes = telemetry["nodes"].as_array().expect("nodes").clone();
            let samples = nodes.iter().filter_map(|node| node["samples"].as_array());
            (samples.map(Vec::len).max(), telemetry["events"].to_string())
        };
        let (before, events) = count().await;
        assert!(events.contains(text), "{events}");
        until("two intervals have passed", async || match count().await {
            (now, _) if now >= before.map(|before| before + 3) => Ok(()),
            (now, _) => Err(format!("{now:?} samples")),
        })
        .await;
    };
    browser.open(&other).await;
    browser.until_shows("#events", "redeliver-keys has changed").await;
    until_copied(&other, "redeliver-keys").await;

    let killed_at = SystemClock.now_ms();
    nodes[old].kill();
    browser.until_shows("#nodes", "no response").await;
    let down = format!("{} is down.", nodes[old].url);
    browser.until_shows("#events .warning", &down).await;

    // A page that has never seen the dead node has its charts, too.
    browser.open(&nodes[(old + 2) % 3].url).await;
    browser.until_shows("#legend", &nodes[old].url.replace("http://", "")).await;
    world.start(&mut nodes[old]).await;
    browser.until_shows("#events .resolved", &down).await;

    // The page is new, and the killed node remembers nothing.
    let reason = format!("after {}: the previous leader refuses connections", nodes[old].url);
    for node in &nodes {
        browser.open(&node.url).await;
        let events = browser.until_shows("#events", &reason).await;
        for text in ["Resolved", "redeliver-keys", &format!("{} has started", nodes[old].url)] {
            assert!(events.contains(text), "{text} is not in {events}");
        }
        let time = "return events.findLast(({ text }) => text.includes(arguments[0])).ts";
        let ts = browser.run(time, json!([reason])).await.as_u64().expect("a time");
        assert!((killed_at..SystemClock.now_ms()).contains(&ts), "{ts}");
        for other in &nodes {
            browser.until_shows("#legend", &other.url.replace("http://", "")).await;
        }
        let table = browser.until_shows("#nodes", "north").await;
        assert!(table.contains(" µs") || table.contains(" ms"), "no distances: {table}");
    }
    browser.screenshot("failover").await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn json_text_is_read_without_a_loss() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let ([_group], coordinator) = world.cluster([1]).await;
    browser.open(&coordinator.url).await;
    let texts = [
        (DOCUMENT, true),
        (r#"{"a": [1, 2, {"b": null}], "c": "a, b: \" {"}"#, true),
        ("[]", true),
        ("-0.0e+10", true),
        (r#""\\""#, true),
        ("[[[]],{}]", true),
        ("{ \"a\": 1 }", false),
        ("[1,\n2]", false),
    ];
    let around = "const style = jsonStyle(arguments[0]);
        return style ? joinJson(indentJson(arguments[0]), style) : null";
    for (text, is_one_line) in texts {
        let expected = if is_one_line { json!(text) } else { Json::Null };
        assert_eq!(browser.run(around, json!([text])).await, expected, "{text}");
    }
    let parts = "return jsonParts(arguments[0])";
    let nested = r#"{"a": [1,{"b":"}"}], "c" : 2.0}"#;
    let expected = json!([r#""a""#, r#"[1,{"b":"}"}]"#, r#""c""#, "2.0"]);
    assert_eq!(browser.run(parts, json!([nested])).await, expected);
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_page_of_the_api_sends_requests() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let ([_group], coordinator) = world.cluster([1]).await;
    put(&world, &coordinator.url, "key=greeting", "text/plain", "hello").await;
    browser.open(&format!("{}/docs", coordinator.url)).await;
    browser.click("#getValue summary").await;
    browser.enter("#getValue input[name=key]", "greeting").await;
    browser.click("#getValue button").await;
    browser.until_shows("#getValue output", "hello").await;
    browser.click("#putValue summary").await;
    browser.enter("#putValue input[name=key]", "greeting").await;
    browser.enter("#putValue input[name=If-None-Match]", "*").await;
    browser.enter("#putValue textarea", "17").await;
    browser.click("#putValue button").await;
    browser.until_shows("#putValue output", "412 Precondition Failed").await;
    browser.click("#getValue a[href='#GetBody']").await;
    browser.until_shows("#GetBody", "found").await;
    browser.screenshot("docs").await;
}

/// Writes a key of each type to a database. The list needs several pages of the server.
const ALL_TYPES: &str = r"
    redis.call('select', ARGV[1])
    local function call(command, key, ...) redis.call(command, key .. ARGV[1], ...) end
    call('set', 'session:\255', 'hello', 'ex', 3600)
    call('hset', 'user:', 'name', 'Ann', 'code', '\200')
    call('hexpire', 'user:', 600, 'fields', 1, 'code')
    call('sadd', 'tags:', 'red', 'green')
    call('zadd', 'board:', 1.5, 'ann', 7, 'bob')
    call('xadd', 'events:', '1-1', 'kind', 'login', 'user', 'ann')
    local jobs = {}
    for at = 1, 120 do jobs[at] = 'job-' .. at .. (' '):rep(3000) end
    call('rpush', 'jobs:', unpack(jobs))";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium on Linux"]
async fn the_console_shows_the_load_and_the_data_of_redis_clients() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let dev = world.start_dev(3).await;
    let script = redis::Script::new(ALL_TYPES);
    for database in [0, 1] {
        script.arg(database).invoke::<()>(&mut redis(&dev.url)).expect("written");
    }
    let mut client = connect(&dev.url);
    client.call("CONFIG SET slowlog-log-slower-than 0");
    let running = Arc::new(());
    let is_running = Arc::downgrade(&running);
    let mut reader = connect(&dev.url);
    let load = std::thread::spawn(move || {
        while is_running.strong_count() > 0 {
            reader.call("HGET user:0 name");
        }
    });

    browser.open(&dev.url).await;
    browser.until_shows("#busiest", "HGET").await;
    browser.until_shows("#slow", "HGET user:0 name").await;
    let sample = browser
        .run("return samplesOf.get(location.host).findLast(({ requests }) => requests)", json!([]))
        .await;
    for field in ["requests", "p99_us", "memory", "clients"] {
        assert!(sample[field].as_f64() > Some(0.0), "{sample}");
    }
    browser.screenshot("cluster").await;

    browser.click("#to-data").await;
    for database in [0, 1] {
        browser.click(&format!("#database [value='{database}']")).await;
        let keys = browser.until_shows("#keys", &format!(r"session:\xff{database}")).await;
        assert!(
            keys.is_ascii() && keys.contains("list\n120 items") && keys.contains("5 B\n"),
            "{keys}"
        );
        // The stored script is not among them.
        browser.until_shows("#keys-state", "6 keys.").await;
        browser.screenshot("keys").await;
        let rows = ["bob 7", "kind: login", "49 job-50", "", "green", r"code \xc8"];
        for (at, row) in (1..).zip(rows).filter(|(_, row)| !row.is_empty()) {
            browser.click(&format!("#keys li:nth-child({at}) a")).await;
            browser.until_shows("#rows", row).await;
            browser.screenshot(&format!("key-{at}")).await;
        }
        browser.click("#close").await;
    }
    browser.enter("#prefix", "*o?s:*").await;
    browser.until_shows("#keys-state", "1 key.").await;
    browser.click("#keys a").await;
    browser.until_shows("#editor-title", "[db 1] jobs:1").await;
    for (button, row) in
        [("#next", "50 job-51"), ("#next", "119 job-120"), ("#previous", "50 job-51")]
    {
        browser.click(button).await;
        browser.until_shows("#rows", row).await;
    }

    browser.click("#to-live").await;
    browser.until_shows("#watch-state", "Waiting for changes").await;
    for command in ["SCRIPT LOAD return", "SELECT 1", "LPOP jobs:1"] {
        client.call(command);
    }
    browser.until_shows("#changes", "lpop\n[db 1] jobs:1").await;
    browser.until_shows("#watch-state", "1 change ").await;
    browser.screenshot("live").await;
    drop(running);
    load.join().expect("the load has run");
}
