//! `sage check`, `dump` and `repair` find corruption without a server, and delete the only copy of
//! data only on a command that names the loss.

use std::path::Path;

use serde_json::Value as Json;

use crate::common::command::exit_code;
use crate::common::group::Group;
use crate::common::world::World;
use crate::durability::disk::{files, flip, segments};

fn text(path: &Path) -> &str {
    path.to_str().expect("the path is UTF-8")
}

/// The report of `sage check`, which must exit with `code`.
async fn check(world: &World, data: &Path, code: i32) -> Json {
    world.sage("", &["check", text(data), "-o", "json"]).await.json(code)
}

async fn repair(world: &World, data: &Path, keep: &str) {
    world.sage("", &["repair", text(data), "--lose-after", keep]).await.exited(0);
}

/// A group of one with the keys `k0` to `k<keys - 1>`, killed.
async fn killed(world: &mut World, keys: usize) -> Group {
    let mut group = world.start_group("group", 1, &["--snapshot-log-size", "64KiB"]).await;
    for key in 0..keys {
        let value = format!("value {key}");
        world.http.put(group.url(0), &format!("k{key}"), &value).await.expect(200);
    }
    group.kill(0);
    group
}

/// The offset in a segment of the batch that contains the entry at `index`, from `sage dump`.
pub(super) async fn batch_of(world: &World, segment: &Path, index: u64) -> u64 {
    let dump = world.sage("", &["dump", "wal", text(segment), "-o", "json"]).await.exited(0);
    let mut pieces = dump.lines().map(|line| serde_json::from_str::<Json>(line).expect("JSON"));
    let contains = |piece: &Json| {
        let mut records = piece["records"].as_array().into_iter().flatten();
        records.any(|record| record["entry"]["id"]["index"] == index)
    };
    let piece = pieces.find(contains).expect("the entry is in the segment");
    piece["offset"].as_u64().expect("an offset")
}

/// Writes 40 values of 4 KiB, which cause a snapshot.
async fn fill(group: &Group) {
    for key in 0..40 {
        let value = "x".repeat(4096);
        group.http.put(group.url(0), &format!("k{key}"), &value).await.expect(200);
    }
    group.until_snapshot(0).await;
}

#[tokio::test]
async fn intact_data_is_reported_as_intact_and_not_changed() {
    let mut world = World::new();
    let mut group = killed(&mut world, 5).await;
    let data = group.data(0);
    let logs = || -> Vec<Vec<u8>> {
        let logs = segments(&data);
        logs.iter().map(|path| std::fs::read(path).expect("the file exists")).collect()
    };
    let before = logs();
    let report = check(&world, &data, 0).await;
    assert_eq!(report["ok"], true, "{report}");
    assert_eq!(report["members"][0], group.url(0), "{report}");
    let last = report["log"]["last"]["index"].as_u64().expect("an index");
    assert!(last >= 5, "{report}");
    let table = world.sage("", &["check", text(&data)]).await.exited(0);
    assert!(table.contains("ok: every byte of log and snapshots"), "{table}");
    assert!(table.contains(&format!("last       entry {last} of term")), "{table}");
    assert!(before == logs(), "the log was changed");

    let repair = ["repair", text(&data), "--lose-after", "1"];
    world.sage("", &repair).await.refused(&["not corrupt"]);
    world.sage("", &["check", "nowhere"]).await.refused(&["nowhere"]);
    world.sage("", &["check", "."]).await.refused(&["holds no data"]);
    group.start(0);
    group.until_ready().await;
    world.sage("", &["check", text(&data)]).await.refused(&["in use"]);
    world.sage("", &repair).await.refused(&["in use"]);
}

#[tokio::test]
async fn corruption_in_the_last_batch_is_not_reported_as_a_torn_write() {
    let mut world = World::new();
    let group = killed(&mut world, 3).await;
    let data = group.data(0);
    let last = check(&world, &data, 0).await["log"]["last"]["index"].as_u64().expect("an index");
    let segment = segments(&data).remove(0);
    flip(&segment, batch_of(&world, &segment, last).await + 30);
    let report = check(&world, &data, 1).await;
    assert_eq!(report["notes"].as_array().map(Vec::len), Some(0), "{report}");
}

#[tokio::test]
async fn a_dump_shows_entries_and_corruption() {
    let mut world = World::new();
    let group = killed(&mut world, 3).await;
    let segment = segments(&group.data(0)).remove(0);
    let dump = world.sage("", &["dump", "wal", text(&segment)]).await.exited(0);
    let put = r#"{"key":"k2","op":{"Put":{"value":{"kind":"text","value":"value 2"}"#;
    for needle in ["segment 1, written by n", put, "vote  term 1"] {
        assert!(dump.contains(needle), "{needle}: {dump}");
    }
    flip(&segment, batch_of(&world, &segment, 4).await + 30);
    let dump = world.sage("", &["dump", "wal", text(&segment)]).await.exited(1);
    assert!(dump.contains("UNREADABLE up to byte"), "{dump}");
    world.sage("", &["dump", "wal", "nowhere.log"]).await.refused(&["nowhere.log"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_corrupt_replica_names_the_loss_and_continues_after_a_repair() {
    const KEYS: u64 = 40;
    const LOST: u64 = 10;
    let mut world = World::new();
    let mut group = killed(&mut world, 40).await;
    let data = group.data(0);
    let segment = segments(&data).remove(0);
    let last = check(&world, &data, 0).await["log"]["last"]["index"].as_u64().expect("an index");
    // The last entries are the puts of the last keys.
    let keep = last - LOST;
    flip(&segment, batch_of(&world, &segment, keep + 1).await + 30);

    group.start(0);
    assert_eq!(exit_code(&mut group.nodes[0]).await, Some(2));
    let log = group.log(0);
    let error = log.lines().find(|line| line.starts_with("error")).expect("an error line");
    let loss = format!("entries {} to {last} at least are lost", keep + 1);
    assert!(error.contains(&loss), "{error}");
    assert!(error.contains(&format!("({} to {last} can be read", keep + 2)), "{error}");
    assert_eq!(check(&world, &data, 1).await["loss"]["keep"], keep);

    let wrong = ["repair", text(&data), "--lose-after", &(keep + 1).to_string()];
    world.sage("", &wrong).await.refused(&[&loss]);
    assert!(!data.join("old-data").exists(), "a refused repair changed the data");
    // The error line ends with the right command.
    let (_, command) = error.split_once("sage repair ").expect("a command");
    let command: Vec<&str> = ["repair"].into_iter().chain(command.split_whitespace()).collect();
    world.sage("", &command).await.exited(0);
    assert!(data.join("old-data/wal").exists(), "the corrupt log was deleted");
    check(&world, &data, 0).await;

    group.start(0);
    group.until_ready().await;
    for key in 0..KEYS {
        let status = if key < KEYS - LOST { 200 } else { 404 };
        world.http.get(group.url(0), &format!("k{key}")).await.expect(status);
    }
    world.http.put(group.url(0), "new", "v").await.expect(200);
    group.restart_all().await;
    world.http.get(group.url(0), "new").await.expect(200);
}

/// Each start is a term of its own. Without the log, only the snapshot contains these terms.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_without_its_log_serves_its_snapshot_and_new_writes() {
    let mut world = World::new();
    let mut group = killed(&mut world, 1).await;
    for _ in 0..2 {
        group.restart_all().await;
    }
    fill(&group).await;
    group.kill(0);
    let data = group.data(0);
    std::fs::remove_dir_all(data.join("wal")).expect("the directory exists");
    let keep = check(&world, &data, 1).await["loss"]["keep"].to_string();
    repair(&world, &data, &keep).await;
    for start in ["first", "second"] {
        group.restart_all().await;
        world.http.get(group.url(0), "k0").await.expect(200);
        world.http.put(group.url(0), start, "v").await.expect(200);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_snapshot_loses_nothing_while_the_log_is_complete() {
    let mut world = World::new();
    let mut group = killed(&mut world, 0).await;
    group.start(0);
    group.until_ready().await;
    fill(&group).await;
    group.kill(0);
    let data = group.data(0);

    // The kill may have come before the replica could remove its previous snapshot.
    let mut snapshots = files(&data, "snapshot", "snap");
    let snapshot = snapshots.pop().expect("a snapshot");
    for older in snapshots {
        std::fs::remove_file(older).expect("removed");
    }

    let dump = world.sage("", &["dump", "snapshot", text(&snapshot)]).await.exited(0);
    assert!(dump.contains("\"k0\"  version 1, at "), "{dump}");
    flip(&snapshot, 200);
    world.sage("", &["dump", "snapshot", text(&snapshot), "-o", "json"]).await.exited(1);
    let keep = check(&world, &data, 1).await["loss"]["keep"].to_string();
    repair(&world, &data, &keep).await;
    group.start(0);
    group.until_ready().await;
    for key in 0..40 {
        let got = world.http.get(group.url(0), &format!("k{key}")).await.expect(200);
        assert_eq!(got.json()["value"], "x".repeat(4096), "k{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_of_a_larger_group_is_not_repaired() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &[]).await;
    world.http.put(group.url(0), "key", "value").await.expect(200);
    group.kill_all();
    let data = group.data(0);
    flip(&segments(&data)[0], 4096 + 40);
    assert_eq!(check(&world, &data, 1).await["ok"], false);
    for keep in ["0", "1"] {
        world.sage("", &["repair", text(&data), "--lose-after", keep]).await.exited(2);
    }
    assert!(!data.join("old-data").exists(), "a refused repair changed the data");
}

/// The corruption hides who was in the group at first, but not that others have joined it since.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_member_of_a_group_that_has_grown_is_not_repaired() {
    let mut world = World::new();
    let mut group = world.start_group("first", 1, &[]).await;
    world.http.put(group.url(0), "key", "value").await.expect(200);
    let mut second = world.group("second", 1, &["--replicas", group.url(0)]);
    second.start(0);
    world.sage(group.url(0), &["member", "add", second.url(0)]).await.exited(0);
    group.nodes.append(&mut second.nodes);
    group.until_all_vote().await;
    group.kill_all();
    let data = group.data(0);
    let segment = segments(&data).remove(0);
    flip(&segment, batch_of(&world, &segment, 4).await + 30);
    let report = check(&world, &data, 1).await;
    assert_eq!(report["members"].as_array().map(Vec::len), Some(2), "{report}");
    let keep = report["loss"]["keep"].to_string();
    let repair = ["repair", text(&data), "--lose-after", &keep];
    world.sage("", &repair).await.refused(&["its shard has 2 members"]);
}
