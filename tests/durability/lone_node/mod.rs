//! A node without peers: corruption costs only what it has touched, and no wrong value is served.

mod copies;
mod flips;
mod log;
mod snapshot;

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde_json::Value as Json;

use crate::common::command::Ended;
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::World;
use crate::durability::disk::{files, flip, segments};
use crate::durability::offline_tools::batch_of;

/// The lines of a backup by their key, with values, versions and expiry times.
type Keys = BTreeMap<String, Vec<Json>>;

/// The flags of a node that soon takes a snapshot.
const SNAPSHOTS: &str = "--snapshot-log-size 64KiB";
/// The same, and the node purges most of its log.
const PURGES: &str = "--snapshot-log-size 64KiB --keep-log-entries 20";

fn keys_in(backup: &str) -> Keys {
    let mut keys = Keys::new();
    for line in backup.lines() {
        let line: Json = serde_json::from_str(line).expect("JSON");
        if let Some(key) = line["key"].as_str() {
            keys.entry(key.to_owned()).or_default().push(line);
        }
    }
    keys
}

/// A node whose `--data` is `data`.
struct Lone {
    // Before the world, so that it is dropped first.
    node: Node,
    port: u16,
    world: World,
}

impl Lone {
    async fn new(flags: &str) -> Self {
        let mut world = World::new();
        let port = world.port();
        let mut lone = Self { node: world.server(port, &[]), port, world };
        lone.start(flags).await.expect("a new node starts");
        lone
    }

    /// Kills the node and starts it with these flags. Returns its error if it exits.
    async fn start(&mut self, flags: &str) -> Result<(), String> {
        self.node.kill();
        let line = format!("node --port {} --data data {flags}", self.port);
        self.node = self.world.server(self.port, &line.split_whitespace().collect::<Vec<_>>());
        std::fs::remove_file(self.node.launch.log()).ok();
        self.node.start().expect("the node can be started");

        let Self { node, world, .. } = self;
        let ended = until("the node is ready or exits", async || match node.ended() {
            Some(status) => Ok(Some(status)),
            None => world.http.ready(&node.url).await.map(|()| None),
        });
        let Some(status) = ended.await else { return Ok(()) };

        let log = std::fs::read_to_string(self.node.launch.log()).expect("a log");
        assert_eq!(status.code(), Some(2), "{log}");
        Err(log.lines().find(|line| line.starts_with("error")).expect("an error").to_owned())
    }

    fn shard(&self) -> PathBuf {
        self.world.directory().join("data/shard-1")
    }

    fn snapshot_file(&self) -> PathBuf {
        files(&self.shard(), "snapshot", "snap").pop().expect("a snapshot")
    }

    /// The last segment that has batches.
    fn current_segment(&self) -> PathBuf {
        let has_batches = |segment: &PathBuf| {
            std::fs::read(segment).expect("a segment")[4096..4200].iter().any(|byte| *byte != 0)
        };
        segments(&self.shard()).into_iter().rfind(has_batches).expect("a segment")
    }

    /// Executes Redis commands, one after the other.
    fn call(&self, commands: impl IntoIterator<Item = impl AsRef<str>>) {
        let mut client = connect(&self.node.url);
        for command in commands {
            let reply = client.call(command.as_ref());
            assert!(reply == "OK" || reply.starts_with(':'), "{:.40}: {reply}", command.as_ref());
        }
    }

    /// An index in the status of the replica.
    async fn index(&self, field: &str) -> Option<u64> {
        let url = format!("{}/shards/shard-1/status", self.node.url);
        let value = &self.world.http.json(&url).await[field];
        value["index"].as_u64().or(value.as_u64())
    }

    /// Logs messages, which change no key, until `field` in the status has reached `index`.
    async fn fill_log(&self, field: &str, index: Option<u64>) {
        until(field, async || {
            self.call([format!("PUBLISH filler {}", "x".repeat(4096))]);
            let reached = self.index(field).await;
            if reached >= index { Ok(()) } else { Err(format!("{reached:?}")) }
        })
        .await;
    }

    /// Waits for a snapshot with all writes so far.
    async fn snapshot(&self) {
        self.fill_log("snapshot_index", self.index("applied").await).await;
    }

    async fn shell(&self, script: &str) -> Ended {
        self.world.shell(&self.node.url, script).await
    }

    async fn keys(&self) -> Keys {
        keys_in(&self.shell("sage backup -").await.exited(0))
    }

    /// Kills the node, and flips a bit in the batch of each of these entries.
    async fn corrupt_entries(&mut self, indexes: &[Option<u64>]) {
        self.node.kill();
        let segment = self.current_segment();
        let mut offsets = Vec::new();
        for index in indexes {
            offsets.push(batch_of(&self.world, &segment, index.expect("an index")).await);
        }
        for offset in offsets {
            flip(&segment, offset + 30);
        }
    }

    /// Runs the command at the end of an error.
    async fn follow(&self, error: &str) -> Ended {
        let (_, command) = error.rsplit_once(": sage ").unwrap_or_else(|| panic!("{error}"));
        let ended = self.shell(&format!("sage {command}")).await;
        assert_eq!(ended.code, Some(0), "{error}: {ended:?}");
        ended
    }

    /// The keys that the command in an error has saved.
    fn saved(&self) -> Keys {
        let file = self.world.directory().join("saved.jsonl");
        keys_in(&std::fs::read_to_string(file).expect("a backup"))
    }
}

fn sets(prefix: &str, count: usize) -> impl Iterator<Item = String> {
    (0..count).map(move |number| format!("SET {prefix}{number} {number}"))
}
