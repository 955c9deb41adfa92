//! No kind of write leaves a search stale.

use std::collections::BTreeMap;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sagedb_types::clock::{Clock, SystemClock};

use crate::archive::start_node;
use crate::common::node::url_of;
use crate::common::until::until;
use crate::common::world::{World, port_of};
use crate::search::client::{Client, IN_SCRIPT, NOTHING, all_keys, documents};

const COLORS: [&str; 3] = ["red", "green", "blue"];

/// What a key holds. Each type has an index of its name.
#[derive(Clone, Copy)]
struct Document {
    key_type: &'static str,
    color: &'static str,
    size: u32,
}

/// The keys that are hashes or JSON documents.
type Model = BTreeMap<String, Document>;

#[tokio::test]
async fn a_search_at_another_node_equals_a_model_after_each_random_write() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let mut writer = Client::new(&dev.url);
    let mut reader = Client::new(&url_of(port_of(&dev.url) + 1));
    writer.run("FT.CREATE hash ON HASH PREFIX 1 doc: SCHEMA color TAG size NUMERIC");
    writer.run("FT.CREATE json ON JSON PREFIX 1 doc: SCHEMA $.c AS color TAG $.s AS size NUMERIC");

    let mut rng = StdRng::seed_from_u64(1);
    let mut model = Model::new();
    for step in 0..300 {
        write_randomly(&mut writer, &mut model, &mut rng);

        let color = COLORS[rng.random_range(0..COLORS.len())];
        let size: u32 = rng.random_range(0..10);
        let mut check = |query: &str, matches: &dyn Fn(&Document) -> bool| {
            for index in ["hash", "json"] {
                let mut expected = Vec::new();
                for (key, document) in &model {
                    if key.starts_with("doc:") && document.key_type == index && matches(document) {
                        expected.push(key.clone());
                    }
                }
                assert_eq!(reader.keys(index, query), expected, "step {step}: {index} {query}");
            }
        };
        check(&format!("@color:{{{color}}}"), &|document| document.color == color);
        check(&format!("-@size:[0 {size}]"), &|document| document.size > size);
        check("*", &|_| true);
    }
}

/// Makes the same write in the cluster and in the model.
fn write_randomly(client: &mut Client, model: &mut Model, rng: &mut StdRng) {
    let key = random_key(rng);
    let target = random_key(rng);
    match (rng.random_range(0..10), model.get(&key).copied()) {
        (0, _) => {
            client.run(&format!("DEL {key}"));
            model.remove(&key);
        }
        (1, _) => {
            client.run(&format!("SET {key} text"));
            model.remove(&key);
        }
        (2..4, Some(document)) => {
            client.run(&format!("RENAME {key} {target}"));
            model.remove(&key);
            model.insert(target, document);
        }
        (4, Some(document)) if key != target => {
            client.run(&format!("COPY {key} {target} REPLACE"));
            model.insert(target, document);
        }
        (5..8, Some(document)) => {
            if document.key_type == "hash" {
                client.run(&format!("HINCRBY {key} size 3"));
            } else {
                client.run(&format!("JSON.NUMINCRBY {key} $.s 3"));
            }
            model.insert(key, Document { size: document.size + 3, ..document });
        }
        _ => {
            let color = COLORS[rng.random_range(0..COLORS.len())];
            let size: u32 = rng.random_range(0..10);
            let (key_type, write) = if rng.random_bool(0.5) {
                ("hash", format!("HSET {key} color {color} size {size}"))
            } else {
                ("json", format!(r#"JSON.SET {key} $ {{"c":"{color}","s":{size}}}"#))
            };
            client.multi(&[&format!("DEL {key}"), &write]).expect("the key is replaced");
            model.insert(key, Document { key_type, color, size });
        }
    }
}

/// Some of these keys are outside the prefix of the indexes.
fn random_key(rng: &mut StdRng) -> String {
    let prefix = if rng.random_bool(0.8) { "doc" } else { "other" };
    format!("{prefix}:{}", rng.random_range(0..20_u32))
}

#[tokio::test]
async fn a_new_or_altered_index_is_complete_at_once_at_every_node() {
    const KEYS: usize = 5000;
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let mut clients = [0, 1, 2].map(|node| Client::new(&url_of(port_of(&dev.url) + node)));
    let write = |number: usize| format!("HSET doc:{number} size {number} rest {}", number % 100);
    clients[0].run_all((0..KEYS).map(write));

    // The reader searches before each change, so that its node may have cached the old catalog.
    for _ in 0..clients.len() {
        let [writer, reader, _] = &mut clients;
        reader.assert_no_index("docs");
        writer.run("FT.CREATE docs PREFIX 1 doc: SCHEMA size NUMERIC");
        assert_eq!(reader.keys("docs", "@size:[4900 +inf]"), documents(4900..KEYS));

        writer.run("FT.ALTER docs SCHEMA ADD rest TAG");
        assert_eq!(reader.keys("docs", "@rest:{7}"), documents((7..KEYS).step_by(100)));

        writer.run("FT.DROPINDEX docs");
        reader.assert_no_index("docs");
        clients.rotate_left(1);
    }
}

#[tokio::test]
async fn a_search_finds_no_expired_key_or_field() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 3").await;
    let mut client = Client::new(&node.url);
    client.run("FT.CREATE hash SCHEMA color TAG size NUMERIC");
    client.run("FT.CREATE json ON JSON SCHEMA $.color AS color TAG");

    // In some rounds, the search comes before the leader has removed what has expired.
    for _ in 0..5 {
        for key in ["field", "kept", "key"] {
            client.run(&format!("HSET {key} color red size 1"));
        }
        client.run("HSET last-field color red");
        client.run(r#"JSON.SET document $ {"color":"red"}"#);
        client.run("EXPIRE kept 1000");
        assert_eq!(client.keys("hash", "@color:{red}"), ["field", "kept", "key", "last-field"]);
        assert_eq!(client.keys("json", "@color:{red}"), ["document"]);

        let deadline = SystemClock.now_ms() + 100;
        client.run(&format!("PEXPIREAT key {deadline}"));
        client.run(&format!("PEXPIREAT document {deadline}"));
        client.run(&format!("HPEXPIREAT field {deadline} FIELDS 1 color"));
        client.run(&format!("HPEXPIREAT last-field {deadline} FIELDS 1 color"));
        // Reading the keys instead would make the leader remove them. The margin is for the
        // difference between a group's time and the wall clock.
        until("the deadline has passed", async || {
            let now = SystemClock.now_ms();
            if now > deadline + 5 { Ok(()) } else { Err(format!("{now} of {deadline}")) }
        })
        .await;

        assert_eq!(client.keys("hash", "@color:{red}"), ["kept"]);
        assert_eq!(client.keys("hash", "-@color:{red}"), ["field"]);
        assert_eq!(client.keys("hash", "@size:[1 1]"), ["field", "kept"]);
        assert_eq!(client.keys("json", "*"), NOTHING);
    }
}

#[tokio::test]
async fn a_search_in_a_transaction_or_script_sees_its_own_writes() {
    const FIND_RED: &str = "FT.SEARCH docs @color:{red} NOCONTENT";
    for (flags, prefix) in [("--shards 1", "doc:"), ("--shards 3", "{doc}:")] {
        let mut world = World::new();
        let node = start_node(&mut world, flags).await;
        let mut client = Client::new(&node.url);
        let keys = ["a", "b", "c"].map(|name| format!("{prefix}{name}"));
        let [first, second, third] = keys.each_ref().map(String::as_str);
        client.run(&format!("FT.CREATE docs PREFIX 1 {prefix} SCHEMA color TAG"));
        client.run(&format!("HSET {first} color red"));

        let add = format!("HSET {second} color red");
        let change = format!("HSET {first} color blue");
        let replies = client.multi(&[FIND_RED, &add, FIND_RED, &change, FIND_RED]).expect(flags);
        let found: Vec<_> = replies.into_iter().step_by(2).map(all_keys).collect();
        assert_eq!(found, [vec![first], vec![first, second], vec![second]]);

        let script = r#"redis.call("RENAME", KEYS[1], KEYS[2]) return redis.call(unpack(ARGV))"#;
        let reply = client.call(&format!("EVAL '{script}' 2 {second} {third} {FIND_RED}"));
        assert_eq!(all_keys(reply), [third]);
        assert_eq!(all_keys(client.call(&format!("{IN_SCRIPT} {FIND_RED}"))), [third]);
    }
}

#[tokio::test]
async fn a_transaction_or_script_that_searches_several_shards_is_refused_as_a_whole() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 3").await;
    let mut client = Client::new(&node.url);
    client.run("FT.CREATE docs PREFIX 1 doc: SCHEMA color TAG");

    let error = client.multi(&["HSET doc:1 color red", "FT.SEARCH docs *"]).expect_err("refused");
    assert!(error.contains("several shards"), "{error}");
    let script = r#"redis.call("HSET", KEYS[1], "color", "red") return redis.call(unpack(ARGV))"#;
    client.assert_refused(&format!("EVAL '{script}' 1 doc:2 FT.SEARCH docs *"), "several shards");

    assert_eq!(client.call::<usize>("DBSIZE"), 0);
    assert_eq!(client.keys("docs", "*"), NOTHING);
}
