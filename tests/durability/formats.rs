//! This version opens the data directories, backups and archives of all releases.
//!
//! `tests/releases/` has them, and the script that adds a release. They never change.

use std::fs;
use std::path::PathBuf;

use serde_json::Value as Json;

use crate::common::world::World;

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
    }
}

#[tokio::test]
async fn the_backup_of_every_release_is_restored_with_all_its_keys() {
    for release in releases() {
        let mut world = World::new();
        let cluster = world.start_dev(2).await;
        let backup = release.join("backup.jsonl").display().to_string();
        world.sage(&cluster.url, &["restore", &backup]).await.exited(0);

        let expected = fs::read_to_string(&backup).expect("it is readable");
        let found = world.sage(&cluster.url, &["backup", "-"]).await.exited(0);
        assert_eq!(items(&found, &["version"]), items(&expected, &["version"]), "{backup}");
    }
}

#[tokio::test]
async fn the_archive_of_every_release_has_all_its_keys() {
    for release in releases().iter().filter(|release| !release.ends_with("0.1.0")) {
        let world = World::new();
        let unpack = format!("tar xzf '{}/archive.tar.gz'", release.display());
        world.shell("", &format!("{unpack} && sage archive verify archive")).await.exited(0);

        let expected = fs::read_to_string(release.join("backup.jsonl")).expect("it is readable");
        let found = world.shell("", "sage restore archive --to -").await.exited(0);
        assert_eq!(items(&found, &[]), items(&expected, &[]), "{}", release.display());
    }
}
