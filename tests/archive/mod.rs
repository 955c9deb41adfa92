//! Continuous backup to a directory, and recovery. `tests/system/test_archive.py` does the same
//! with an S3 server.

mod evidence;
mod failures;
mod indexes;
mod restores;

use std::collections::BTreeMap;
use std::time::Duration;

use chrono::DateTime;
use sagedb_types::clock::{Clock, SystemClock};
use serde_json::Value as Json;

use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::World;

/// A cluster of one node.
pub(crate) async fn start_node(world: &mut World, flags: &str) -> Node {
    let port = world.port();
    let line = format!("node --port {port} --data data-{port} {flags}");
    let mut node = world.server(port, &line.split_whitespace().collect::<Vec<_>>());
    world.start(&mut node).await;
    node
}

/// A time after all earlier writes, and before all later ones.
pub(crate) async fn moment() -> String {
    let now = DateTime::from_timestamp_millis(SystemClock.now_ms().cast_signed() + 1);
    tokio::time::sleep(Duration::from_millis(3)).await;
    now.expect("a date").to_rfc3339_opts(chrono::SecondsFormat::Millis, true)
}

/// The keys that `sage restore` finds with these arguments.
pub(crate) async fn restored(world: &World, args: &str) -> Result<BTreeMap<String, Json>, String> {
    let ended = world.shell("", &format!("sage restore {args} --to -")).await;
    if ended.code == Some(0) { Ok(keys_in(&ended.stdout)) } else { Err(ended.stderr) }
}

fn keys_in(backup: &str) -> BTreeMap<String, Json> {
    let lines = backup.lines().map(|line| serde_json::from_str::<Json>(line).expect("JSON"));
    lines
        .filter_map(|line| Some((line["key"].as_str()?.to_owned(), line["value"].clone())))
        .collect()
}

/// Waits for a restore point that has all writes so far, and returns it.
pub(crate) async fn until_archived(world: &World, archive: &str) -> String {
    let now = moment().await;
    until("the archive catches up", async || {
        let ended =
            world.shell("", &format!("sleep 0.2; sage archive status {archive} -o json")).await;
        let status: Json = serde_json::from_str(&ended.stdout).unwrap_or_default();
        let newest = status[0]["periods"].as_array().and_then(|all| all.last()?["to"].as_str());
        newest.map(String::from).filter(|newest| *newest >= now).ok_or(format!("{ended:?}"))
    })
    .await
}

/// The names of the keys that `sage restore` finds.
pub(crate) async fn names(world: &World, args: &str) -> String {
    restored(world, args).await.expect("restorable").into_keys().collect::<Vec<_>>().join(" ")
}
