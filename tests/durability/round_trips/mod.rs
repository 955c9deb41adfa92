//! Whatever commands have built comes back, by each way out of a cluster and back in.
//!
//! `SAGE_SEEDS=1..50` tries more states than the first.

mod history;
mod state;
#[path = "../../../src/executor/tests/commands/syntax.rs"]
mod syntax;

use std::fmt::Write;
use std::ops::Range;

use futures::future::join_all;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use redis::cmd;
use sagedb_types::clock::{Clock, SystemClock};
use tokio::process::Command;

use self::history::{Family, pick};
use self::state::State;
use crate::archive::{start_node, until_archived};
use crate::common::process::Process;
use crate::common::until::until;
use crate::common::world::{World, redis, sage};

const LIBRARY: &str = "#!lua name=lib\nredis.register_function('seven', function() return 7 end)";

fn seeds() -> Range<u64> {
    let Ok(text) = std::env::var("SAGE_SEEDS") else { return 1..2 };
    let (first, end) = text.split_once("..").expect("SAGE_SEEDS is like 1..50");
    first.parse().expect("a number")..end.parse().expect("a number")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn every_state_comes_back_by_every_way() {
    for seed in seeds() {
        check(seed).await;
    }
}

async fn check(seed: u64) {
    let mut world = World::new();
    let mut random = SmallRng::seed_from_u64(seed);
    // The archive and the data directory should have both a snapshot and a log.
    let flags = |name| ["--id", name, "--archive", "archive", "--snapshot-log-size", "16MiB"];
    let mut red = world.start_group("red", 1, &flags("red")).await;
    let source = world.start_coordinator([&red]).await;
    let url = &source.url;
    let mut client = redis(url);
    cmd("FUNCTION").arg(("LOAD", LIBRARY)).exec(&mut client).expect("loaded");
    let families = history::build(&mut client, &mut random);

    world.sage(url, &["backup", "backup.jsonl"]).await.exited(0);
    let exported = world.sage(url, &["backup", "backup.rdb"]).await;
    let point = until_archived(&world, "archive").await;
    let expected = State::read(url);
    let bytes = stored_bytes(&world, url).await;
    red.kill(0);
    let data = red.data(0).display().to_string();
    world.sage("", &["backup", "disk.jsonl", "--data", &data]).await.exited(0);
    red.start(0);
    red.until_ready().await;
    drop(source);
    let source = world.start_coordinator([&red]).await;
    let url = &source.url;
    let mut case = Case { seed, world, random, families, expected, bytes };
    case.compare("a restart", &State::read(url));

    case.until_some_have_expired().await;
    case.restore(&["backup", "verify", "backup.jsonl"], &["backup.jsonl"]).await;
    exported.exited(0);
    case.restore(&["backup", "verify", "backup.rdb"], &["backup.rdb"]).await;
    case.restore(&["archive", "verify", "archive"], &["archive", "--at", &point]).await;
    case.restore(&["backup", "verify", "disk.jsonl"], &["disk.jsonl"]).await;

    let green = case.world.start_group("green", 1, &flags("green")).await;
    case.world.sage(url, &["ring", "add", green.url(0)]).await.exited(0);
    assert!(green.status(0).await.expect("a status").keys > 0, "no key has moved");
    // A move keeps the time to live, so it delays a deadline by the latency of a message.
    case.compare("a move", &State::read(url).with_deadlines_of(&case.expected, 10_000));
}

/// A state, after it has left its cluster.
struct Case {
    seed: u64,
    world: World,
    random: SmallRng,
    families: Vec<Family>,
    expected: State,
    /// The size of its keys and values.
    bytes: u64,
}

impl Case {
    /// Lets half of the near deadlines pass. The others pass during the restores.
    async fn until_some_have_expired(&self) {
        let now = || SystemClock.now_ms().cast_signed();
        let mut near = self.expected.deadlines();
        near.retain(|at| *at < now() + 30_000);
        let half = near.get(near.len() / 2).copied().unwrap_or(0);
        until("keys expire", async || if now() > half { Ok(()) } else { Err(half.to_string()) })
            .await;
    }

    /// Restores into a new cluster, kills the command somewhere, and runs it again.
    async fn restore(&mut self, verify: &[&str], source: &[&str]) {
        let shards = self.random.random_range(1..=2);
        let target = start_node(&mut self.world, &format!("--shards {shards}")).await;
        let url = &target.url;
        let command = [&["restore", "--url", url], source].concat();
        let launch = self.world.launch("restore", sage(), &command);
        let mut first = Process::start(&launch).expect("the command can be started");
        let enough = self.random.random_range(0..self.bytes / 4 * 3);
        until("the restore has written enough", async || {
            let bytes = stored_bytes(&self.world, url).await;
            if bytes > enough || first.ended().is_some() { Ok(()) } else { Err(bytes.to_string()) }
        })
        .await;
        drop(first);

        let merge = ["--merge", pick(&mut self.random, &["cluster", "file", "newest"])];
        let command = [&command[..], &merge].concat();
        let restored = self.world.sage(url, &command).await;
        let verified = self.world.sage("", verify).await;
        if restored.code != Some(0) {
            let causes = self.failing_families(&command).await;
            panic!("seed {}: {command:?}: {restored:?}\n{verified:?}\n{causes}", self.seed);
        }
        verified.exited(0);
        self.compare(&command.join(" "), &State::read(url));
    }

    /// Shrinks a failure: runs a restore for each family by itself. One that fails may retry for a
    /// minute, so they run at once, and without the timeout of tests.
    async fn failing_families(&self, command: &[&str]) -> String {
        let failure = async |Family { database, prefix, history, .. }: &Family| {
            let database = database.to_string();
            let args = [command, &["--prefix", prefix, "--db", &database]].concat();
            let launch = self.world.launch("family", sage(), &args);
            let ended = Command::from(launch.command()).output().await.expect("it can be started");
            let stderr = String::from_utf8_lossy(&ended.stderr);
            let error = stderr.lines().last().filter(|_| !ended.status.success())?;
            let has_keys = !error.contains("no key matches");
            has_keys.then(|| format!("{prefix} {history:#?}\n{error}\n"))
        };
        join_all(self.families.iter().map(failure)).await.into_iter().flatten().collect()
    }

    fn compare(&self, way: &str, found: &State) {
        let mut text = String::new();
        for (key, difference) in self.expected.differences(found) {
            let family = self.families.iter().find(|own| key.starts_with(own.prefix.as_bytes()));
            let history = family.map(|family| &family.history);
            let name = key[key.len().saturating_sub(20)..].escape_ascii();
            writeln!(text, "key {name} {difference}\nafter {history:#?}").expect("a string");
        }
        assert!(text.is_empty(), "seed {}: {way} has changed the state:\n{text}", self.seed);
    }
}

/// The size of all keys and values of a cluster, with the pages that a restore has staged.
async fn stored_bytes(world: &World, url: &str) -> u64 {
    let cluster = world.http.json(&format!("{url}/cluster")).await;
    let groups = cluster["groups"].as_array().expect("groups");
    groups.iter().filter_map(|group| group["replicas"][0]["bytes"].as_u64()).sum()
}
