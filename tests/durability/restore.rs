//! A restore installs whatever a cluster has accepted, at any later time, or it writes nothing.

use std::collections::BTreeMap;
use std::fs;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use redis::{Commands, cmd};
use sagedb_base::limits::FRAME_BYTES_MAX;
use sagedb_protocol::backup::parse_line;
use sagedb_types::codec;
use sagedb_types::kv::write::Restored;
use sagedb_types::ring::hash::Checksum;
use serde_json::{Value as Json, json};

use crate::archive::{start_node, until_archived};
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};

/// Gives a key 5,000 elements of 60 bytes, which are two pages. `args` repeats for each.
fn fill(node: &Node, command: &str, key: &str, args: impl Fn(String) -> Vec<String>) {
    let args: Vec<_> = (0..5000).flat_map(|number| args(format!("{number:060}"))).collect();
    cmd(command).arg(key).arg(args).exec(&mut redis(&node.url)).expect("filled");
}

fn fill_hash(node: &Node, key: &str) {
    fill(node, "HSET", key, |field| vec![field, "v".into()]);
}

fn fill_list(node: &Node, key: &str) {
    fill(node, "RPUSH", key, |element| vec![element]);
}

/// The lines of a backup of a node, without the header and the footer.
async fn saved_lines(world: &World, node: &Node) -> Vec<String> {
    let backup = world.sage(&node.url, &["backup", "-"]).await.exited(0);
    backup.lines().filter(|line| line.contains(r#""key":"#)).map(String::from).collect()
}

async fn post(world: &World, node: &Node, merge: &str, line: &str) -> Json {
    let url = format!("{}/restore?merge={merge}", node.url);
    world.http.call("POST", &url, line.to_owned()).await.expect(200).json()
}

/// The size of all keys and values of a node with one shard, with staged pages.
async fn stored_bytes(world: &World, node: &Node) -> u64 {
    let status = world.http.json(&format!("{}/shards/shard-1/status", node.url)).await;
    status["bytes"].as_u64().expect("a number")
}

async fn until_reply(node: &Node, command: &str, expected: &str) {
    until(command, async || {
        let reply = connect(&node.url).call(command);
        if reply == expected { Ok(()) } else { Err(reply) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn fields_that_have_expired_and_the_latest_deadlines_stop_no_restore() {
    let mut world = World::new();
    let source = start_node(&mut world, "--archive archive").await;
    fill_hash(&source, "hash");
    let mut client = connect(&source.url);
    client.call("SET forever 1 EX 9007199254740991");
    client.call(&format!("HPEXPIRE hash 3000 FIELDS 1 {:060}", 7));
    let deadline = client.call("PEXPIRETIME forever");
    let point = until_archived(&world, "archive").await;
    world.shell(&source.url, "sage backup all.jsonl && sage backup all.rdb").await.exited(0);
    until_reply(&source, "HLEN hash", ":4999").await;

    for from in ["all.jsonl", "all.rdb", &format!("archive --at {point}")] {
        let target = start_node(&mut world, "").await;
        let restored = world.shell(&target.url, &format!("sage restore {from}")).await;
        assert_eq!(restored.exited(0), "2 keys\n", "{from}");
        let mut client = connect(&target.url);
        assert_eq!(client.call("HLEN hash"), ":4999", "{from}");
        assert_eq!(client.call("PEXPIRETIME forever"), deadline, "{from}");
    }
}

#[tokio::test]
async fn what_has_expired_replaces_nothing_and_is_named() {
    let mut world = World::new();
    let node = start_node(&mut world, "").await;
    let field = |name: &str| json!({name: {"value": "old", "expires": 5}});
    let hash =
        |key, value| json!({"key": key, "value": value, "type": "hash", "ts": 1, "version": 1});
    let mut lines =
        [hash("small", field("a")), hash("large", field("a")), hash("large", field("b"))];
    lines[1]["page"] = json!({"from": 0, "to": 1, "of": 2});
    lines[2]["page"] = json!({"from": 1, "to": 2, "of": 2});
    fs::write(world.directory().join("lines"), lines.map(|line| format!("{line}\n")).concat())
        .expect("a file");
    let mut client = connect(&node.url);
    client.call("MSET small new large new");
    let restored = world.sage(&node.url, &["restore", "lines", "--merge", "file"]).await;
    assert!(restored.stderr.contains("not restored (expired): small, large"), "{restored:?}");
    assert_eq!(client.call("MGET small large"), "[new new]");
}

#[tokio::test]
async fn a_restore_names_what_it_keeps_and_what_it_cannot_date() {
    let mut world = World::new();
    let node = start_node(&mut world, "").await;
    let load = |number: u8| {
        let code = format!("redis.register_function('f', function() return {number} end)");
        let library = format!("#!lua name=one\n{code}");
        cmd("FUNCTION").arg(("LOAD", "REPLACE", library)).exec(&mut redis(&node.url)).expect("ok");
    };
    let mut client = connect(&node.url);
    load(1);
    client.call("SET greeting old");
    world.sage(&node.url, &["backup", "old.rdb"]).await.exited(0);
    load(2);
    client.call("SET greeting new");
    let restored = world.sage(&node.url, &["restore", "old.rdb", "--merge", "newest"]).await;
    for remark in ["has won): greeting", "the functions", "doesn't date its keys"] {
        assert!(restored.stderr.contains(remark), "{restored:?}");
    }
    assert_eq!(client.call("GET greeting"), "new");
}

#[tokio::test]
async fn a_retry_of_a_large_collection_stages_no_second_copy() {
    let mut world = World::new();
    let source = start_node(&mut world, "").await;
    (0..3).for_each(|_| fill_list(&source, "list"));
    let pages = saved_lines(&world, &source).await;
    let one_copy = stored_bytes(&world, &source).await + 1000;
    let target = start_node(&mut world, "").await;
    let send = async |merge, pages: &[String]| {
        let mut last = Json::Null;
        for page in pages {
            last = post(&world, &target, merge, page).await;
            assert!(stored_bytes(&world, &target).await < one_copy, "--merge {merge}");
        }
        last
    };
    // An earlier attempt had another state of the key.
    let other = pages.iter().map(|page| page.replace(r#""version":"#, r#""version":1"#));
    send("cluster", &other.take(pages.len() - 1).collect::<Vec<_>>()).await;
    for merge in ["cluster", "cluster", "newest", "file"] {
        assert_eq!(send(merge, &pages).await["restored"], 1, "--merge {merge}");
        assert_eq!(send(merge, &pages[pages.len() - 1..]).await["restored"], 1, "a lost response");
    }

    // The cluster's value has won, also if clients consume it meanwhile.
    let mut client = connect(&target.url);
    client.call("LPOP list");
    send("cluster", &pages[..2]).await;
    client.call("DEL list");
    assert_eq!(send("cluster", &pages[2..]).await["kept_keys"], json!(["list"]));

    send("cluster", &pages[..2]).await;
    client.call("FLUSHALL");
    assert_eq!(stored_bytes(&world, &target).await, 0, "a flush frees staged pages");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_retry_stages_no_second_copy_of_a_hash_whose_fields_expire() {
    let mut world = World::new();
    let node = start_node(&mut world, "").await;
    fill(&node, "HSET", "hash", |field| vec![field, "v".repeat(60)]);
    let mut client = connect(&node.url);
    for (field, ttl_ms) in [(1, 2000), (2, 5000), (3, 3_600_000)] {
        client.call(&format!("HPEXPIRE hash {ttl_ms} FIELDS 1 {field:060}"));
    }
    let one_copy = stored_bytes(&world, &node).await + 1000;
    let pages = saved_lines(&world, &node).await;
    fs::write(world.directory().join("lines"), pages.join("\n")).expect("a file");

    // One field expires before the retry, and one after its first page.
    let mut last = Json::Null;
    for (number, page) in pages.iter().enumerate() {
        until_reply(&node, &format!("HEXISTS hash {:060}", 1 + number.min(1)), ":0").await;
        last = post(&world, &node, "file", page).await;
        assert!(stored_bytes(&world, &node).await < one_copy, "page {number}");
    }
    assert_eq!(last["restored"], 1);

    // Any other difference is still replaced.
    let content = || redis(&node.url).hgetall::<_, BTreeMap<String, String>>("hash").expect("read");
    let expected = content();
    let field = format!("{:060}", 3);
    for change in ["HSET hash other v", "HDEL hash @", "HSET hash @ w", "HPERSIST hash FIELDS 1 @"]
    {
        client.call(&change.replace('@', &field));
        world.sage(&node.url, &["restore", "lines", "--merge", "file"]).await.exited(0);
        assert!(content() == expected, "{change}");
        assert!(!client.call(&format!("HTTL hash FIELDS 1 {field}")).contains('-'), "{change}");
    }
}

#[tokio::test]
async fn a_collection_that_differs_only_in_a_later_page_is_replaced() {
    let mut world = World::new();
    let node = start_node(&mut world, "").await;
    (0..3).for_each(|_| fill_list(&node, "list"));
    let read = || redis(&node.url).lrange::<_, Vec<String>>("list", 0, -1).expect("read");
    let mut expected = read();
    let mut pages = saved_lines(&world, &node).await;
    let changed = format!("{:x>60}", "");
    let last = pages.last_mut().expect("a page");
    *last = last.replace(&format!("{:060}", 4999), &changed);
    *expected.last_mut().expect("an element") = changed;
    fs::write(world.directory().join("lines"), pages.join("\n")).expect("a file");
    let restored = world.sage(&node.url, &["restore", "lines", "--merge", "file"]).await;
    assert_eq!(restored.exited(0), "1 key\n");
    assert!(read() == expected);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restore_that_fails_frees_its_pages() {
    let mut world = World::new();
    let node = start_node(&mut world, "--max-memory 64MiB").await;
    // Each list fits by itself, so only the server can tell that all of them don't.
    for key in 0..3 {
        let line = |from: usize| {
            let page = json!({"from": from, "to": from + 1, "of": 50});
            let value = ["x".repeat(1 << 20)];
            let key = key.to_string();
            json!({"page": page, "key": key, "value": value, "type": "list", "ts": 1, "version": 1})
        };
        let lines: Vec<_> = (0..50).map(|from| line(from).to_string()).collect();
        fs::write(world.directory().join("lines"), lines.join("\n")).expect("a file");
        let before = stored_bytes(&world, &node).await;
        let restored = world.sage(&node.url, &["restore", "lines", "--merge", "cluster"]).await;
        if restored.code != Some(0) {
            restored.refused(&["--max-memory", "keys are written"]);
            return assert_eq!(stored_bytes(&world, &node).await, before);
        }
    }
    panic!("all lists fit");
}

#[tokio::test]
#[ignore = "slow"]
async fn many_consumers_of_a_group_with_a_long_name_are_restored() {
    let mut world = World::new();
    let source = start_node(&mut world, "").await;
    let mut client = redis(&source.url);
    let group = "g".repeat(40_000);
    cmd("XADD").arg(("stream", 1, "f", "x".repeat(300_000))).exec(&mut client).expect("added");
    cmd("XGROUP").arg(("CREATE", "stream", &group, 0)).exec(&mut client).expect("created");
    for consumer in 0..1800 {
        let args = ("CREATECONSUMER", "stream", &group, consumer);
        cmd("XGROUP").arg(args).exec(&mut client).expect("created");
    }
    world.sage(&source.url, &["backup", "all.jsonl"]).await.exited(0);
    let target = start_node(&mut world, "").await;
    world.sage(&target.url, &["restore", "all.jsonl"]).await.exited(0);
    let dump = |node: &Node| cmd("DUMP").arg("stream").query::<Vec<u8>>(&mut redis(&node.url));
    assert!(dump(&target).expect("a dump") == dump(&source).expect("a dump"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn names_that_fit_into_a_log_entry_only_once_are_restored() {
    let mut world = World::new();
    let name = "n".repeat(33 << 20);
    let line = |key: &str, value: String| {
        format!(r#"{{"key":"{key}","value":{value},"type":"{key}","ts":1,"version":1}}"#)
    };
    let hash = format!(r#"{{"{name}":{{"value":"v","expires":9000000000000}}}}"#);
    let group =
        format!(r#"["group",["name","{name}","last-delivered-id","0-0","entries-read",""]]"#);
    let consumer = r#"["consumer",["name","ann","seen-time","1","active-time",""]]"#;
    let lines = [line("hash", hash), line("stream", format!("[{group},{consumer}]"))];
    fs::write(world.directory().join("lines"), lines.join("\n")).expect("a file");

    // A coordinator in another process could forward them.
    for line in &lines {
        let (_, restored) = parse_line(line.as_bytes(), 0).expect("a valid line");
        let decoded = codec::decode::<Restored>(&codec::encode(&restored), FRAME_BYTES_MAX);
        assert!(decoded.is_ok_and(|decoded| decoded == restored));
    }

    let target = start_node(&mut world, "--max-value-size 64MiB").await;
    assert_eq!(world.sage(&target.url, &["restore", "lines"]).await.exited(0), "2 keys\n");
    let mut client = redis(&target.url);
    let deadline = cmd("HPEXPIRETIME").arg(("hash", "FIELDS", 1, &name)).query(&mut client);
    assert_eq!(deadline, Ok(vec![9_000_000_000_000_u64]));
    let consumers = cmd("XINFO").arg(("CONSUMERS", "stream", &name)).query(&mut client);
    assert_eq!(consumers.map(|all: Vec<redis::Value>| all.len()), Ok(1));
}

#[tokio::test]
async fn a_cache_keeps_serving_its_clients_during_a_restore() {
    let mut world = World::new();
    // A snapshot would hold evicted values, for which any cache may refuse writes.
    let flags = "--max-memory 48MiB --max-memory-policy allkeys-lru --snapshot-log-size 1GiB";
    let node = start_node(&mut world, flags).await;
    let mut client = redis(&node.url);
    for number in 0..200 {
        // This may be refused until eviction has caught up.
        let url = format!("{}/restore", node.url);
        world.http.call("POST", &url, r#"{"key":"restored","value":1}"#).await;
        client.set::<_, _, ()>(number, "x".repeat(1 << 20)).expect("written");
    }
}

#[tokio::test]
async fn a_restore_of_an_rdb_file_can_be_repeated_without_a_change() {
    let mut world = World::new();
    let source = start_node(&mut world, "").await;
    fill_list(&source, "list");
    world.sage(&source.url, &["backup", "dump.rdb"]).await.exited(0);
    let target = start_node(&mut world, "").await;
    let mut seen = Vec::new();
    for _ in 0..2 {
        world.shell(&target.url, "cat dump.rdb | sage restore - --merge file").await.exited(0);
        seen.push(world.http.get(&target.url, "list").await.json()["version"].clone());
    }
    assert_eq!(seen[0], seen[1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn what_would_fail_halfway_is_refused_before_the_first_write() {
    let mut world = World::new();
    let source = start_node(&mut world, "").await;
    let mut client = redis(&source.url);
    let pairs: Vec<_> = (0..3000).map(|number| (format!("a:{number}"), "x".repeat(4000))).collect();
    for pairs in pairs.chunks(1000) {
        client.mset::<_, _, ()>(pairs).expect("written");
    }
    client.set::<_, _, ()>("z:large", "x".repeat(100_000)).expect("written");
    world.sage(&source.url, &["backup", "keys.jsonl"]).await.exited(0);
    cmd("SCRIPT").arg(("LOAD", "return 2")).exec(&mut client).expect("loaded");
    world.sage(&source.url, &["backup", "scripts.jsonl"]).await.exited(0);

    for (flags, user, file, words) in [
        ("--max-value-size 64KiB", "", "keys.jsonl", &["z:large", "--max-value-size"][..]),
        ("--max-memory 8MiB --shards 2", "", "keys.jsonl", &["--max-memory is 8"]),
        ("", "ops:secret", "scripts.jsonl", &["scripts", "administrator"]),
        ("", "app:secret", "keys.jsonl", &["z:large"]),
    ] {
        let target = start_node(&mut world, flags).await;
        for rules in ["ops ~*", "app ~a:*"] {
            let line = format!("ACL SETUSER {rules} on >secret +@all -acl");
            assert_eq!(connect(&target.url).call(&line), "OK");
        }
        let args = ["restore", file, "--merge", "file"];
        let ended = world.sage_with(&target.url, &args, &[("SAGE_TOKEN", user)]).await;
        assert_eq!(connect(&target.url).call("DBSIZE"), ":0", "{flags}: {ended:?}");
        ended.refused(&[words, &["nothing was written"]].concat());
    }

    // These three nodes share one limit.
    let mut dev = world.dev(&["--max-memory", "24MiB"]);
    world.start(&mut dev).await;
    world.sage(&dev.url, &["restore", "keys.jsonl"]).await.refused(&["nothing was written"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_cluster_at_its_memory_limit_fits_into_one_of_the_same_size() {
    for policy in ["noeviction", "allkeys-lru"] {
        let mut world = World::new();
        let flags = format!("--max-memory 48MiB --max-memory-policy {policy}");
        let source = start_node(&mut world, &flags).await;
        let mut client = redis(&source.url);
        let elements = vec!["x".repeat(1000); 100];
        for number in 0..500 {
            if let Err(error) = client.rpush::<_, _, ()>(number, &elements) {
                assert_eq!(error.code(), Some("OOM"));
                break;
            }
        }
        let saved = world.sage(&source.url, &["backup", "full.jsonl", "-o", "json"]).await.json(0);
        assert!(saved["keys"].as_u64() < Some(500), "the source is not full");
        let target = start_node(&mut world, &flags).await;
        let args = ["restore", "full.jsonl", "-o", "json"];
        assert_eq!(world.sage(&target.url, &args).await.json(0)["restored"], saved["keys"]);
        let info: String = cmd("INFO").arg("stats").query(&mut redis(&target.url)).expect("text");
        assert!(info.contains("evicted_keys:0\r"), "{policy}: {info}");
    }
}

/// The history has a copy of each small value. That of the source may have been nearly empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_caches_of_many_shards_give_way_to_a_restore() {
    let mut world = World::new();
    let value = "x".repeat(1000);
    let line = |number| format!("{{\"key\":\"{number}\",\"value\":\"{value}\"}}\n");
    let lines: String = (0..65_000).map(line).collect();
    fs::write(world.directory().join("lines"), lines).expect("a file");
    let node = start_node(&mut world, "--max-memory 96MiB --shards 4 --watch-history 32MiB").await;
    assert_eq!(world.sage(&node.url, &["restore", "lines"]).await.exited(0), "65000 keys\n");
}

/// Changes a line at random, as a bug in a backup or a careless edit would.
fn corrupt(lines: &mut Vec<String>, random: &mut SmallRng) {
    let [at, other] = [(); 2].map(|()| random.random_range(0..lines.len()));
    let names = ["from", "to", "of", "ts", "version", "expires", "type"];
    match random.random_range(0..8) {
        0 => drop(lines.remove(at)),
        1 => lines.swap(at, other),
        _ => {
            let mut line: Json = serde_json::from_str(&lines[at]).expect("JSON");
            let name = *names.choose(random).expect("a name");
            let is_bound = names[..3].contains(&name);
            let field = if is_bound { &mut line["page"][name] } else { &mut line[name] };
            let near = field.as_u64().unwrap_or(0) + 1;
            let number = [0, near, near, u64::MAX].choose(random).copied();
            *field = if name == "type" { json!("set") } else { json!(number) };
            lines[at] = line.to_string();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verify_succeeds_exactly_if_a_restore_does() {
    let mut world = World::new();
    let node = start_node(&mut world, "").await;
    let page = |key, kind, value, from: usize| {
        let page = json!({"from": from, "to": from + 1, "of": 2});
        json!({"page": page, "key": key, "value": value, "type": kind, "ts": 1, "version": 1})
    };
    let good = [
        page("list", "list", json!(["a"]), 0),
        page("hash", "hash", json!({"a": {"value": "", "expires": 5}}), 0),
        page("list", "list", json!(["a"]), 1),
        json!({"key": "text", "value": "a", "ts": 1, "version": 1}),
        page("hash", "hash", json!({"b": ""}), 1),
    ];
    let mut random = SmallRng::seed_from_u64(1);
    let mut outcomes = [0, 0];
    for _ in 0..60 {
        let mut lines: Vec<_> = good.iter().map(Json::to_string).collect();
        corrupt(&mut lines, &mut random);
        // With a valid checksum, only decoding can find the corruption.
        let header = r#"{"format":"sage-backup/1","cluster":null,"ts":1,"groups":[]}"#;
        let lines: Vec<_> = lines.iter().map(|line| page_first(line)).collect();
        let text = format!("{header}\n{}\n", lines.join("\n"));
        let mut checksum = Checksum::default();
        checksum.update(text.as_bytes());
        let is_further = |line: &&String| {
            line.strip_prefix(r#"{"page":{"from":"#).is_some_and(|rest| !rest.starts_with('0'))
        };
        let keys = lines.len() - lines.iter().filter(is_further).count();
        let footer = json!({"keys": keys, "sha256": checksum.hex()});
        fs::write(world.directory().join("file"), format!("{text}{footer}\n")).expect("a file");

        let is_verified = world.sage("", &["backup", "verify", "file"]).await.code == Some(0);
        let restored = world.sage(&node.url, &["restore", "file"]).await;
        assert_eq!(restored.code == Some(0), is_verified, "{text}{restored:?}");
        let mut client = connect(&node.url);
        assert!(is_verified || client.call("DBSIZE") == ":0", "{text}{restored:?}");
        client.call("FLUSHALL");
        outcomes[usize::from(is_verified)] += 1;
    }
    assert!(outcomes.iter().all(|count| *count >= 5), "{outcomes:?}");
}

/// Moves the page of a line to its front, where a backup has it.
fn page_first(line: &str) -> String {
    let mut line: Json = serde_json::from_str(line).expect("JSON");
    let page = line.as_object_mut().and_then(|fields| fields.remove("page"));
    let rest = line.to_string();
    page.map_or(rest.clone(), |page| format!(r#"{{"page":{page},{}"#, &rest[1..]))
}
