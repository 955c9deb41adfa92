//! This version opens the data directories, backups and archives of all releases.
//!
//! `tests/releases/` has them, and the script that adds a release. They never change.

use std::fs;
use std::path::{Path, PathBuf};

use redis::cmd;
use sagedb_protocol::versions::OLDEST;
use serde_json::Value as Json;

use crate::archive::start_node;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};

fn releases() -> Vec<PathBuf> {
    let entries = fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/releases"));
    let paths = entries.expect("it exists").map(|entry| entry.expect("it is readable").path());
    let releases: Vec<_> = paths.filter(|path| path.is_dir()).collect();
    assert!(!releases.is_empty());
    releases
}

/// The lines of a backup that have a key, sorted, and without these fields.
fn items(backup: &str, without: &[&str]) -> Vec<String> {
    let lines = backup.lines().map(|line| serde_json::from_str::<Json>(line).expect("JSON"));
    let items = lines.filter(|line| line.get("key").is_some()).map(|mut line| {
        line.as_object_mut().expect("an object").retain(|name, _| !without.contains(&&**name));
        line.to_string()
    });
    let mut items: Vec<_> = items.collect();
    items.sort_unstable();
    assert!(items.len() > 30, "only {} keys", items.len());
    items
}

fn has_indexes(release: &Path) -> bool {
    !["0.1.0", "0.2.0", "0.3.0"].iter().any(|version| release.ends_with(version))
}

/// Searches the indexes that `tests/releases/add` creates.
fn assert_indexes_work(url: &str) {
    let mut client = redis(url);
    for database in [0, 1] {
        cmd("SELECT").arg(database).exec(&mut client).expect("selected");
        for (index, query, key) in [
            ("documents", "@color:{red}=>[KNN 1 @point $vector]", "doc:json"),
            ("alias", "@title:release @size:[7 7] @location:[13.4 52.5 1 km]", "doc:hash"),
        ] {
            let mut search = cmd("FT.SEARCH");
            search.arg((index, query, "NOCONTENT", "DIALECT", 2));
            search.arg(("PARAMS", 2, "vector", "12345678"));
            let found: (usize, String) = search.query(&mut client).expect(query);
            assert_eq!(found, (1, key.to_owned()), "database {database}");
        }
    }
}

#[tokio::test]
async fn the_data_directory_of_every_release_opens_with_all_its_keys() {
    for release in releases() {
        let mut world = World::new();
        let unpack = format!("tar xzf '{}/data.tar.gz' && sage check data", release.display());
        world.shell("", &unpack).await.exited(0);
        let port = world.port();
        let args = ["shard", "--port", &port.to_string(), "--data", "data", "--moved"];
        let mut replica = world.server(port, &args);
        world.start(&mut replica).await;

        let expected = fs::read_to_string(release.join("backup.jsonl")).expect("it is readable");
        let found = world.sage(&replica.url, &["backup", "-"]).await.exited(0);
        assert_eq!(items(&found, &[]), items(&expected, &[]), "{}", release.display());
        world.http.put(&replica.url, "new", "value").await.expect(200);

        // A release that can't read the new entries must refuse the data by its level.
        let status = world.http.json(&format!("{}/status", replica.url)).await;
        assert!(status["level"].as_u64() >= Some(OLDEST.into()), "{status}");

        if has_indexes(&release) {
            let mut coordinator = world.coordinator([replica.url.clone()]);
            world.start(&mut coordinator).await;
            assert_indexes_work(&coordinator.url);
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_backup_of_every_release_is_restored_with_all_its_keys() {
    for release in releases() {
        let mut world = World::new();
        let cluster = world.start_dev(2).await;
        let backup = release.join("backup.jsonl").display().to_string();
        world.sage(&cluster.url, &["restore", &backup]).await.exited(0);

        let expected = fs::read_to_string(&backup).expect("it is readable");
        let found = world.sage(&cluster.url, &["backup", "-"]).await.exited(0);
        assert_eq!(items(&found, &["version"]), items(&expected, &["version"]), "{backup}");
        if has_indexes(&release) {
            assert_indexes_work(&cluster.url);
        }
    }
}

#[tokio::test]
async fn the_archive_of_every_release_has_all_its_keys() {
    for release in releases().iter().filter(|release| !release.ends_with("0.1.0")) {
        let mut world = World::new();
        let unpack = format!("tar xzf '{}/archive.tar.gz'", release.display());
        world.shell("", &format!("{unpack} && sage archive verify archive")).await.exited(0);

        let expected = fs::read_to_string(release.join("backup.jsonl")).expect("it is readable");
        let found = world.shell("", "sage restore archive --to -").await.exited(0);
        assert_eq!(items(&found, &[]), items(&expected, &[]), "{}", release.display());

        if has_indexes(release) {
            let node = start_node(&mut world, "").await;
            world.sage(&node.url, &["restore", "archive"]).await.exited(0);
            assert_indexes_work(&node.url);
        }
    }
}

/// The samples of this name that `tests/releases/add-failures` has made.
fn samples(name: &str) -> Vec<String> {
    let paths = releases().into_iter().map(|release| release.join(format!("{name}.tar.gz")));
    let samples: Vec<_> = paths.filter(|path| path.exists()).collect();
    assert!(!samples.is_empty());
    samples.iter().map(|path| format!("tar xzf '{}'", path.display())).collect()
}

#[tokio::test]
async fn an_encrypted_archive_of_a_release_has_all_its_keys() {
    for unpack in samples("encrypted-archive") {
        let restore = format!("{unpack} && sage restore archive --archive-key archive.key --to -");
        assert_eq!(items(&World::new().shell("", &restore).await.exited(0), &[]).len(), 100);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_cluster_that_a_release_has_left_after_a_failure_has_all_its_keys() {
    for name in ["fence", "move", "transaction"] {
        for unpack in samples(name) {
            let mut world = World::new();
            world.shell("", &unpack).await.exited(0);

            // The shard that was replaced runs again, and must be ignored.
            let mut shards = Vec::new();
            for data in ["red", "green", "fenced"] {
                if world.directory().join(data).exists() {
                    let port = world.port();
                    let args = ["shard", "--port", &port.to_string(), "--data", data, "--moved"];
                    shards.push(world.server(port, &args));
                }
            }
            for shard in &mut shards {
                shard.start().expect("it can be started");
            }
            let mut coordinator = world.coordinator(shards.iter().map(|shard| shard.url.clone()));
            world.start(&mut coordinator).await;
            world.sage(&coordinator.url, &["ring", "add", &shards[1].url]).await;

            let keys: Vec<_> = (1..=100).map(|number| format!("key-{number}")).collect();
            let values: Vec<String> = until("all keys can be read", async || {
                let values = cmd("MGET").arg(&keys).query(&mut redis(&coordinator.url));
                values.map_err(|error| error.to_string())
            })
            .await;
            for (number, value) in (1..).zip(&values) {
                let expected =
                    if name == "transaction" { values[0].clone() } else { number.to_string() };
                assert_eq!(value.trim_start_matches('\0'), expected, "{name}: key {number}");
            }
        }
    }
}

/// Version 0.2.0 has made this backup and this archive, but could restore neither. They have:
///
/// - `hash`, with 5,000 fields of 60 digits, of which field 7 has expired since;
/// - `forever`, from `SET forever 1 EX 9007199254740991`;
/// - `stream`, with 1,800 consumers in a group whose name has 40,000 bytes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_0_2_0_has_saved_but_could_not_restore_is_restored() {
    let mut world = World::new();
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/releases/0.2.0/unrestorable.tar.gz");
    let verify = "sage backup verify backup.jsonl && sage archive verify archive";
    world.shell("", &format!("tar xzf '{file}' && {verify}")).await.exited(0);
    for source in ["backup.jsonl", "archive"] {
        let node = start_node(&mut world, "").await;
        assert_eq!(world.sage(&node.url, &["restore", source]).await.exited(0), "3 keys\n");
        let mut client = connect(&node.url);
        assert_eq!(client.call("HLEN hash"), ":4999", "{source}");
        assert_eq!(client.call("PEXPIRETIME forever"), ":9007201053261563523", "{source}");
        let mut consumers = cmd("XINFO");
        consumers.arg(("CONSUMERS", "stream", "g".repeat(40_000)));
        let consumers: Vec<redis::Value> = consumers.query(&mut redis(&node.url)).expect("a group");
        assert_eq!(consumers.len(), 1800, "{source}");
    }
}
