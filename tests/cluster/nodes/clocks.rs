//! The time of shards: after pauses, and with wall clocks that are wrong from the start, or step.

use std::fs;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use sagedb_types::clock::{Clock, SystemClock};
use tokio::time::sleep;

use crate::archive::{moment, names, restored, until_archived};
use crate::cluster::nodes::node;
use crate::common::command::stop;
use crate::common::node::{Node, status, url_of};
use crate::common::resp::{Client, connect};
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};
use crate::redis::eviction::{count, write};
use crate::redis::execution::pair;
use crate::sharding::key_in;

/// The dynamic linker expands `$LIB`.
const LIBFAKETIME: &str = "/usr/$LIB/faketime/libfaketimeMT.so.1";

/// Sets the wall clock of a node, such as to `+1h`. The first call must precede its start.
#[expect(clippy::disallowed_methods, reason = "the file need not be durable")]
fn set_clock(node: &mut Node, offset: &str) {
    let file = node.launch.log().with_extension("clock");
    let new = file.with_extension("new");
    fs::write(&new, offset).and_then(|()| fs::rename(new, &file)).expect("a file");
    let env = [
        ("LD_PRELOAD", LIBFAKETIME),
        ("FAKETIME_TIMESTAMP_FILE", file.to_str().expect("a path")),
        ("FAKETIME_CACHE_DURATION", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    node.launch.env = env.map(|(name, value)| (name.into(), value.into())).into();
}

/// Sets the wall clock of a running node, and waits until libfaketime has noticed.
async fn step_clock(node: &mut Node, hours: u64) {
    set_clock(node, &format!("+{hours}h"));
    let mut client = connect(&node.url);
    until("the node has the new clock", async || {
        let time = client.call("TIME");
        let seconds: u64 = time[1..11].parse().expect("seconds");
        let expected = SystemClock.now_ms() / 1000 + hours * 3600;
        if seconds.abs_diff(expected) < 60 { Ok(()) } else { Err(time) }
    })
    .await;
}

/// The time of a shard minus the clock of a node, rounded to minutes.
async fn offset_minutes(world: &World, node: &Node, shard: &str) -> i64 {
    let url = format!("{}/shards/{shard}", node.url);
    world.until_ready(&url).await;
    let status = status(&world.http.client, &url).await.expect("a status");
    (status.clock_offset_ms + 30_000).div_euclid(60_000)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime on Linux"]
async fn a_new_shard_takes_the_median_of_its_founders_clocks() {
    let mut world = World::new();
    let port = world.port();
    let join = [1, 2, 3].map(|host| format!("127.0.0.{host}:{port}")).join(",");
    let mut nodes = [1, 2, 3].map(|host| node(&world, host, port, &join, &["--shards", "1"]));
    set_clock(&mut nodes[0], "+1h");
    set_clock(&mut nodes[2], "-2h");

    // The second shard is added to a cluster that has data.
    for shards in ["1", "2"] {
        for node in &mut nodes {
            *node.launch.args.last_mut().expect("a flag") = shards.into();
            node.start().expect("the node can be started");
        }
        for (node, expected) in nodes.iter().zip([-60, 0, 120]) {
            world.until_ready(&node.url).await;
            assert_eq!(offset_minutes(&world, node, &format!("shard-{shards}")).await, expected);
        }
        check_date(&nodes[0], 0).expect("dates are right");

        // libfaketime leaves shared memory behind if its process is killed.
        futures::future::join_all(nodes.iter_mut().map(|node| stop(node, Signal::TERM))).await;
    }
}

/// The only node of a cluster with two shards. It is not started yet.
fn lone_node(world: &mut World, flags: &[&str]) -> Node {
    let port = world.port();
    node(world, 1, port, &format!("127.0.0.1:{port}"), &[&["--shards", "2"], flags].concat())
}

/// Waits until the newest point of the archive has a key, and returns the lines of that point.
async fn until_restored(world: &World, key: &str) -> String {
    until("the archive has the key", async || {
        let restored = world.shell("", "sleep 0.3; sage restore archive --to -").await;
        if restored.stdout.contains(key) { Ok(restored.stdout) } else { Err(restored.stderr) }
    })
    .await
}

/// Checks the time to live of a key that is set to expire at a date 600 s from now, by a clock that
/// is `ahead` seconds ahead of this machine's.
fn check_date(node: &Node, ahead: u64) -> Result<(), String> {
    let mut client = connect(&node.url);
    let expires = SystemClock.now_ms() / 1000 + ahead + 600;
    assert_eq!(client.call(&format!("SET k v EXAT {expires}")), "OK");

    let ttl = client.call("TTL k");
    let is_right = ttl[1..].parse().is_ok_and(|seconds: i64| (590..=601).contains(&seconds));
    if is_right { Ok(()) } else { Err(format!("TTL {ttl}")) }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime on Linux"]
async fn a_cluster_of_one_process_follows_a_lasting_step_and_keeps_its_archive() {
    let mut world = World::new();
    let mut node = lone_node(&mut world, &["--archive", "archive", "--archive-retention", "60s"]);
    set_clock(&mut node, "+0");
    world.start(&mut node).await;

    let mut client = connect(&node.url);
    client.call("SET kept old");
    let before = until_archived(&world, "archive").await;
    client.call("SET kept new");
    step_clock(&mut node, 8).await;

    // A start applies the retention at once. Then the new snapshot is in the archive, too.
    stop(&mut node, Signal::TERM).await;
    world.start(&mut node).await;
    connect(&node.url).call("SET later 1");
    until_restored(&world, "later").await;
    let restored = world.sage("", &["restore", "archive", "--at", &before, "--to", "-"]).await;
    assert!(restored.exited(0).contains(r#""value":"old""#));
    stop(&mut node, Signal::TERM).await;
}

/// Follows "Clocks" in `docs/troubleshoot.md`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime on Linux"]
async fn a_cluster_of_several_processes_steps_only_when_an_operator_says_so() {
    let mut world = World::new();
    let port = world.port();
    let join = [1, 2, 3].map(|host| format!("127.0.0.{host}:{port}")).join(",");
    let mut nodes = [1, 2, 3].map(|host| node(&world, host, port, &join, &["--shards", "2"]));
    for node in &mut nodes {
        set_clock(node, "+0");
        node.start().expect("the node can be started");
    }
    for node in &nodes {
        world.until_ready(&node.url).await;
    }
    let mut client = connect(&nodes[0].url);
    client.call("SET session v EX 3600");
    let mut blocked = connect(&nodes[1].url);
    blocked.send("BLPOP jobs 0");

    // The third clock is outvoted.
    set_clock(&mut nodes[0], "+8h");
    set_clock(&mut nodes[1], "+8h");
    until("the status names the command for both shards", async || {
        let text = world.sage(&nodes[0].url, &["status"]).await.stdout;
        if text.matches("sage cluster step-time").count() == 2 { Ok(()) } else { Err(text) }
    })
    .await;

    // The shards' time doesn't step by itself, even once it counts as off.
    client.call("SET timer v EX 34");
    until("34 s have passed", async || match &*client.call("EXISTS timer") {
        ":0" => Ok(()),
        exists => Err(exists.into()),
    })
    .await;
    assert_eq!(client.call("GET session"), "v");

    for _ in 0..2 {
        let stepped = world.sage(&nodes[2].url, &["cluster", "step-time"]).await;
        assert!(stepped.code == Some(0) && stepped.stderr.contains("locks"), "{stepped:?}");
        assert_eq!(client.call("EXISTS session"), ":0");
        check_date(&nodes[2], 8 * 3600).expect("dates are right");
    }
    assert_eq!(client.call("RPUSH jobs a b"), ":2");
    assert_eq!(blocked.next(), "[jobs a]");
    assert_eq!(client.call("LLEN jobs"), ":1");
    futures::future::join_all(nodes.iter_mut().map(|node| stop(node, Signal::TERM))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime on Linux"]
async fn a_shard_whose_time_is_ahead_converts_the_dates_of_expiries() {
    let mut world = World::new();
    let mut node = lone_node(&mut world, &[]);
    set_clock(&mut node, "+2h");
    world.start(&mut node).await;

    step_clock(&mut node, 0).await;
    let date = SystemClock.now_ms() / 1000 + 900;
    let keys: Vec<_> = (0..20).map(|number| format!("k{number}")).collect();
    let mut client = connect(&node.url);
    client.call(&format!("MSETEX 20 {} v EXAT {date}", keys.join(" v ")));
    for key in &keys {
        assert_eq!(client.call(&format!("EXPIRETIME {key}")), format!(":{date}"));
    }
    check_date(&node, 0).expect("dates are right");
    assert!(world.sage(&node.url, &["status"]).await.stdout.contains("stream ids"));

    // The fields of a hash keep their dates in a dump, and a key keeps that of `ABSTTL`.
    client.call(&format!("HSETEX hash EXAT {date} FIELDS 1 f v"));
    let dump = "redis.call('dump', KEYS[1])";
    let copy = format!("return redis.call('restore', KEYS[2], '{date}000', {dump}, 'absttl')");
    assert_eq!(client.eval(&copy, &["hash", "copy"]), "OK");

    // HTTP and backups show dates, and a restore takes them.
    let shows_date = |text: String| {
        let shown = text.split(r#""expires":"#).skip(1).map(|rest| rest[..13].parse::<u64>());
        let shown: Vec<_> = shown.map(|shown| shown.expect("milliseconds")).collect();
        assert!(
            !shown.is_empty() && shown.iter().all(|ms| ms.abs_diff(date * 1000) < 500),
            "{text}"
        );
    };
    client.call("DEL k");
    for path in ["kv?key=k1", "kv?key=copy", "keys", "backup"] {
        shows_date(world.http.call("GET", &format!("{}/{path}", node.url), "").await.text());
    }
    let reads = keys.iter().map(|key| format!(r#"{{"op":"get","key":"{key}"}}"#));
    let txn = format!(r#"{{"then":[{}]}}"#, reads.collect::<Vec<_>>().join(","));
    shows_date(world.http.call("POST", &format!("{}/txn", node.url), txn).await.text());

    world.sage(&node.url, &["backup", "keys.jsonl"]).await.exited(0);
    client.call("FLUSHALL");
    world.sage(&node.url, &["restore", "keys.jsonl"]).await.exited(0);
    shows_date(world.http.call("GET", &format!("{}/backup", node.url), "").await.text());

    // The conversion continues after a restart, and ends as soon as the clock is ahead again.
    stop(&mut node, Signal::TERM).await;
    world.start(&mut node).await;
    check_date(&node, 0).expect("dates are right");
    step_clock(&mut node, 2).await;
    check_date(&node, 2 * 3600).expect("dates are right");
    stop(&mut node, Signal::TERM).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime on Linux"]
async fn a_cluster_of_one_process_follows_its_clock_before_the_next_command() {
    let mut world = World::new();
    for mut node in [lone_node(&mut world, &[]), world.dev(&["--shards", "2"])] {
        set_clock(&mut node, "+0");
        world.start(&mut node).await;

        for round in 0..4 {
            // The last step happens while no process runs.
            let hours = 8 * round;
            if round < 3 {
                step_clock(&mut node, hours).await;
            } else {
                stop(&mut node, Signal::TERM).await;
                set_clock(&mut node, &format!("+{hours}h"));
                world.start(&mut node).await;
            }

            // The locks of the last round have expired in all shards, and new ones last an hour.
            let mut client = connect(&node.url);
            for lock in 0..8 {
                assert_eq!(client.call(&format!("EXISTS {lock}")), ":0", "round {round}");
                let due = SystemClock.now_ms() / 1000 + (hours + 1) * 3600;
                assert_eq!(client.call(&format!("SET {lock} v NX EX 3600")), "OK");
                let date = client.call(&format!("EXPIRETIME {lock}"));
                assert!(due.abs_diff(date[1..].parse().expect("seconds")) < 60, "{date}");
            }
            assert_eq!(client.call("INCR rounds"), format!(":{}", round + 1));
        }
        stop(&mut node, Signal::TERM).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime on Linux"]
async fn a_blocked_client_outlasts_a_step_that_ends_the_session_of_its_node() {
    let mut world = World::new();
    let mut dev = world.dev(&["--shards", "1"]);
    set_clock(&mut dev, "+0");
    world.start(&mut dev).await;
    let other = url_of(port_of(&dev.url) + 1);
    world.until_ready(&other).await;

    let mut blocked = connect(&dev.url);
    blocked.send("BLPOP jobs 0");
    until("the client is blocked", async || {
        let info = connect(&dev.url).call("INFO clients");
        if info.contains("blocked_clients:1") { Ok(()) } else { Err(info) }
    })
    .await;
    step_clock(&mut dev, 8).await;
    until_offset(&world, &dev, "shard-1", 0).await;

    // The first write of another node opens a session, which ends the idle ones.
    assert_eq!(connect(&other).call("RPUSH jobs a b"), ":2");
    assert_eq!(blocked.next(), "[jobs a]");
    assert_eq!(blocked.call("LLEN jobs"), ":1");
    stop(&mut dev, Signal::TERM).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime on Linux"]
async fn a_date_that_a_script_computes_from_its_time_is_right_after_a_step_back() {
    let mut world = World::new();
    let mut node = lone_node(&mut world, &[]);
    set_clock(&mut node, "+2h");
    world.start(&mut node).await;
    step_clock(&mut node, 0).await;
    until("the shard converts dates", async || check_date(&node, 0)).await;

    let script = "redis.call('set', KEYS[1], 'v', 'exat', redis.call('time')[1] + 600) \
                  return redis.call('ttl', KEYS[1])";
    for keys in [&["k"][..], &["k", "a", "b", "c", "d"]] {
        let ttl = connect(&node.url).eval(script, keys);
        assert!((590..=601).contains(&ttl[1..].parse().unwrap_or(0)), "TTL {ttl}");
    }
    stop(&mut node, Signal::TERM).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime on Linux"]
async fn every_backup_of_a_shard_that_is_behind_keeps_the_times_to_live() {
    let mut world = World::new();
    let mut node = lone_node(&mut world, &["--archive", "archive"]);
    set_clock(&mut node, "-240h");
    world.start(&mut node).await;

    // The node doesn't follow a step of ten days.
    step_clock(&mut node, 0).await;
    let due = SystemClock.now_ms() + 3_600_000;
    connect(&node.url).call("SET session v EX 3600");
    let online = world.sage(&node.url, &["backup", "-"]).await.stdout;
    let archived = until_restored(&world, "session").await;
    stop(&mut node, Signal::TERM).await;
    let data = node.launch.args.iter().skip_while(|arg| *arg != "--data").nth(1).expect("a path");
    let offline = world.sage("", &["backup", "-", "--data", data]).await.stdout;

    for text in [online, archived, offline] {
        let (_, expires) = text.split_once(r#""expires":"#).expect("an expiry");
        assert!(due.abs_diff(expires[..13].parse().expect("a date")) < 60_000, "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime on Linux"]
async fn a_restore_after_a_glitch_names_the_point_of_the_requested_date() {
    let mut world = World::new();
    let mut node = lone_node(&mut world, &["--archive", "archive"]);
    set_clock(&mut node, "+0");
    world.start(&mut node).await;
    let mut client = connect(&node.url);
    client.call("SET early 1");
    let before = until_archived(&world, "archive").await;

    step_clock(&mut node, 8).await;
    until("the shards step", async || check_date(&node, 8 * 3600)).await;
    step_clock(&mut node, 0).await;
    client.call("RENAME k wanted");

    // Dates are converted only to within a few milliseconds.
    sleep(Duration::from_millis(50)).await;
    let after = moment().await;
    sleep(Duration::from_millis(50)).await;
    client.call("SET mistake 1");
    until_restored(&world, "mistake").await;

    let refusal = restored(&world, &format!("archive --at {after}")).await.expect_err("refused");
    let point = refusal.split(' ').find(|word| word.ends_with("Z@shard")).expect("a point");
    assert_eq!(names(&world, &format!("archive --at {point}")).await, "early wanted");
    assert_eq!(names(&world, &format!("archive --at {before}")).await, "early");
    stop(&mut node, Signal::TERM).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_heartbeat_that_has_waited_sets_no_time_back() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &[]).await;
    group.until_all_vote().await;
    let leader = group.leader().await;
    let others = group.others(leader);

    // The last heartbeats wait in the socket of the follower, whose vote the next leader needs.
    group.signal(others[0], Signal::STOP);
    sleep(Duration::from_millis(400)).await;
    group.signal(leader, Signal::STOP);
    sleep(Duration::from_secs(3)).await;
    group.signal(others[0], Signal::CONT);

    let url = group.url(others[1]);
    until("there is a new leader", async || world.http.put(url, "k", "v").await.check(200)).await;
    for at in others {
        let offset_ms = group.status(at).await.expect("a status").clock_offset_ms;
        assert!(offset_ms.abs() < 500, "{offset_ms} ms");
    }
}

/// The flags of a node that holds about 5,000 of the values that [`write`] writes.
const CACHE: [&str; 6] =
    ["--max-memory", "32MiB", "--watch-history", "1MiB", "--max-memory-policy", "allkeys-lru"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime on Linux"]
async fn a_cache_keeps_the_keys_that_are_read_while_its_shard_is_behind() {
    let mut world = World::new();
    let port = world.port();
    let join = [1, 2, 3].map(|host| format!("127.0.0.{host}:{port}")).join(",");
    let mut nodes = [1, 2, 3].map(|host| node(&world, host, port, &join, &CACHE));
    for node in &mut nodes {
        set_clock(node, "+0");
        node.start().expect("the node can be started");
    }
    for node in &nodes {
        world.until_ready(&node.url).await;
    }

    for node in &mut nodes {
        set_clock(node, "+8h");
        until_offset(&world, node, "shard-1", -8 * 60).await;
    }
    let mut client = redis(&nodes[0].url);
    write(&mut client, "hot", 0..50, &[]).expect("written");
    for first in (0..12_000).step_by(250) {
        write(&mut client, "cold", first..first + 250, &[]).expect("written");
        assert_eq!(count(&mut client, "hot", 0..50), 50, "after {first} other keys");
    }
    futures::future::join_all(nodes.iter_mut().map(|node| stop(node, Signal::TERM))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime on Linux"]
async fn a_cache_evicts_its_old_keys_first_after_a_step_back() {
    let mut world = World::new();
    let port = world.port();
    let mut node = node(&world, 1, port, &format!("127.0.0.1:{port}"), &CACHE);
    set_clock(&mut node, "+2h");
    world.start(&mut node).await;

    let mut client = redis(&node.url);
    write(&mut client, "old", 0..8000, &[]).expect("written");
    step_clock(&mut node, 0).await;
    write(&mut client, "new", 0..1500, &[]).expect("written");

    assert_eq!(count(&mut client, "new", 0..1500), 1500);
    stop(&mut node, Signal::TERM).await;
}

async fn until_offset(world: &World, node: &Node, shard: &str, minutes: i64) {
    until("the shard has the offset", async || match offset_minutes(world, node, shard).await {
        offset if offset == minutes => Ok(()),
        offset => Err(format!("{offset} minutes")),
    })
    .await;
}

/// Values of each kind that has times. Large ones are copied in several chunks.
const TIMED_KINDS: [&str; 5] = ["string", "hash", "large-hash", "stream", "large-stream"];

/// Creates a value that has 600 s to live, and so has its field `f`. Its entry has just been
/// delivered.
fn create_timed(client: &mut Client<TcpStream>, kind: &str, key: &str) {
    let padding = "x".repeat(if kind.starts_with("large") { 100_000 } else { 1 });
    if kind.ends_with("hash") {
        client.call(&format!("HSET {key} a {padding} b {padding} c {padding}"));
        client.call(&format!("HSETEX {key} EX 600 FIELDS 1 f v"));
    } else if kind.ends_with("stream") {
        for _ in 0..3 {
            client.call(&format!("XADD {key} * f {padding}"));
        }
        client.call(&format!("XGROUP CREATE {key} workers 0"));
        client.call(&format!("XREADGROUP GROUP workers ann COUNT 1 STREAMS {key} >"));
    } else {
        client.call(&format!("SET {key} v"));
    }
    assert_eq!(client.call(&format!("EXPIRE {key} 600")), ":1");
}

/// Checks that a value of [`create_timed`] has aged by a moment, and not by the hours between two
/// shards' times.
#[track_caller]
fn check_timed(client: &mut Client<TcpStream>, kind: &str, key: &str) {
    let mut integers = |command: String| -> Vec<i64> {
        let reply = client.call(&command).replace(['[', ']'], "");
        reply.split(' ').filter_map(|word| word.strip_prefix(':')?.parse().ok()).collect()
    };

    let mut ages_ms = vec![600_000 - integers(format!("PTTL {key}"))[0]];
    if kind.ends_with("hash") {
        ages_ms.push(600_000 - integers(format!("HPTTL {key} FIELDS 1 f"))[0]);
    } else if kind.ends_with("stream") {
        // An idle time is never negative, so a delivery in the future shows as 0.
        let idle_ms = integers(format!("XPENDING {key} workers - + 1"))[0];
        ages_ms.push(if idle_ms > 0 { idle_ms } else { i64::MIN });
    }

    // A copy may gain the time of its transfer.
    assert!(ages_ms.iter().all(|age| (-5000..120_000).contains(age)), "{key}: {ages_ms:?}");
}

/// Restarts nodes with a second shard, and waits until that has its keys.
async fn add_second_shard(world: &World, nodes: &mut [Node]) {
    futures::future::join_all(nodes.iter_mut().map(|node| stop(node, Signal::TERM))).await;
    for node in &mut *nodes {
        *node.launch.args.last_mut().expect("a flag") = "2".into();
        node.start().expect("the node can be started");
    }
    for node in &*nodes {
        world.until_ready(&node.url).await;
    }

    let url = &nodes[0].url;
    let shard = format!("{url}/shards/shard-2");
    world.until_ready(&shard).await;
    world.sage(url, &["ring", "add", &shard]).await.exited(0);
}

/// Adds a second shard, and checks the values that move to it, or that commands copy between both.
async fn check_times_across_shards(world: &World, nodes: &mut [Node]) {
    let mut client = connect(&nodes[0].url);
    let keys = |kind: &'static str| (0..10).map(move |number| format!("{kind}-{number}"));
    for kind in TIMED_KINDS {
        keys(kind).for_each(|key| create_timed(&mut client, kind, &key));
    }

    add_second_shard(world, nodes).await;
    let mut client = connect(&nodes[0].url);
    for kind in TIMED_KINDS {
        keys(kind).for_each(|key| check_timed(&mut client, kind, &key));
    }

    let [one, other] = pair(world, &nodes[0].url, "key").await;
    for (source, target) in [(&one, &other), (&other, &one)] {
        for kind in TIMED_KINDS {
            for command in ["RENAME", "RENAMENX", "COPY"] {
                client.call(&format!("DEL {source} {target}"));
                create_timed(&mut client, kind, source);
                sleep(Duration::from_millis(50)).await;
                assert!(
                    ["OK", ":1"].contains(&&*client.call(&format!("{command} {source} {target}")))
                );
                check_timed(&mut client, kind, target);
            }
        }

        // The coordinator computes these deadlines, and then keeps them.
        for expiry in ["EX 600", "KEEPTTL"] {
            assert_eq!(client.call(&format!("MSETEX 2 {source} v {target} v {expiry}")), ":1");
            check_timed(&mut client, "string", source);
            check_timed(&mut client, "string", target);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime on Linux"]
async fn a_shard_that_joins_takes_the_time_of_a_ring_that_is_ahead() {
    let mut world = World::new();
    let port = world.port();
    let mut nodes = [node(&world, 1, port, &format!("127.0.0.1:{port}"), &["--shards", "1"])];
    set_clock(&mut nodes[0], "+2h");
    world.start(&mut nodes[0]).await;
    step_clock(&mut nodes[0], 0).await;

    check_times_across_shards(&world, &mut nodes).await;
    assert_eq!(offset_minutes(&world, &nodes[0], "shard-2").await, 120);
    stop(&mut nodes[0], Signal::TERM).await;
}

/// The new shard has already logged a later time, and can't go back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime on Linux"]
async fn values_keep_their_remaining_times_between_shards_whose_times_differ() {
    let mut world = World::new();
    let port = world.port();
    let mut nodes = [node(&world, 1, port, &format!("127.0.0.1:{port}"), &["--shards", "1"])];
    set_clock(&mut nodes[0], "-240h");
    world.start(&mut nodes[0]).await;
    step_clock(&mut nodes[0], 0).await;

    check_times_across_shards(&world, &mut nodes).await;
    assert_eq!(offset_minutes(&world, &nodes[0], "shard-1").await, -240 * 60);
    assert_eq!(offset_minutes(&world, &nodes[0], "shard-2").await, 0);
    stop(&mut nodes[0], Signal::TERM).await;
}

/// After a step of its machines' clocks, such a shard would wait for 30 s.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs faketime on Linux"]
async fn a_replicated_shard_that_joins_a_ring_that_is_ahead_converts_dates_at_once() {
    let mut world = World::new();
    let mut old = world.group("old", 1, &[]);
    set_clock(&mut old.nodes[0], "+2h");
    old.start_all();
    let coordinator = world.start_coordinator([&old]).await;

    let new = world.start_group("new", 3, &[]).await;
    new.until_all_vote().await;
    world.sage(&coordinator.url, &["ring", "add", new.url(0)]).await.exited(0);
    let leader = new.status(new.leader().await).await.expect("a status");
    assert!(leader.clock_offset_ms.abs_diff(7_200_000) < 60_000, "{leader:?}");

    // For a moment, the followers still report the offsets from before.
    let key = key_in(&world, &coordinator.url, &leader.name.expect("a name")).await;
    let mut client = connect(&coordinator.url);
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(3) {
        client.call(&format!("SET {key} v EXAT {}", SystemClock.now_ms() / 1000 + 600));
        check_timed(&mut client, "string", &key);
        sleep(Duration::from_millis(100)).await;
    }
    stop(&mut old.nodes[0], Signal::TERM).await;
}
