//! A collection may be larger than any request, entry or chunk. All its elements survive.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use redis::{Commands, Connection, cmd, pipe};
use serde_json::Value as Json;

use crate::common::until::until;
use crate::common::world::{World, redis};

/// Together they have more than the 64 MiB that one request may write.
const JOBS: usize = 9_000;
const JOB_BYTES: usize = 8 * 1024;
const MEMBERS: usize = 60_000;

fn job(number: usize) -> String {
    format!("{number:08}{}", ".".repeat(JOB_BYTES))
}

fn member(number: usize) -> String {
    format!("member-{number:040}")
}

/// Fills a list, and a hash and a sorted set of several pages.
fn fill(client: &mut Connection) {
    for first in (0..JOBS).step_by(100) {
        let () = client
            .rpush("list", (first..first + 100).map(job).collect::<Vec<_>>())
            .expect("a reply");
    }
    for first in (0..MEMBERS).step_by(5000) {
        let members: Vec<_> = (first..first + 5000).map(|it| (it, member(it))).collect();
        pipe()
            .hset_multiple("hash", &members)
            .zadd_multiple("zset", &members)
            .exec(client)
            .expect("a reply");
    }
}

/// Checks every element. The list begins with this job.
fn check(client: &mut Connection, first: usize) {
    let lengths = pipe().llen("list").hlen("hash").zcard("zset").query(client);
    assert_eq!(lengths, Ok((JOBS, MEMBERS, MEMBERS)));
    for at in (0..JOBS).step_by(500) {
        let jobs: Vec<String> =
            cmd("LRANGE").arg("list").arg(&[at, at + 499]).query(client).expect("a reply");
        assert!(jobs.into_iter().eq((first + at..first + at + 500).map(job)), "from {at}");
    }
    let sorted: Vec<String> = client.zrange("zset", 0, -1).expect("a reply");
    assert!(sorted.into_iter().eq((0..MEMBERS).map(member)));
    let mut fields: Vec<(usize, String)> = client.hgetall("hash").expect("a reply");
    fields.sort();
    assert!(fields.into_iter().eq((0..MEMBERS).map(|it| (it, member(it)))));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn large_collections_survive_a_restart_a_new_disk_and_a_move_under_load() {
    let mut world = World::new();
    let mut red = world.start_group("red", 3, &["--id", "red", "--keep-log-entries", "1"]).await;
    let green = world.start_group("green", 1, &["--id", "green"]).await;
    let coordinator = world.start_coordinator([&red]).await;
    let mut client = redis(&coordinator.url);
    fill(&mut client);
    red.until_snapshot(red.leader().await).await;
    red.restart_all().await;
    let follower = red.follower().await;
    red.wipe(follower);
    red.until_all_vote().await;
    red.until_settled().await;

    let is_done = AtomicBool::new(false);
    let url = &coordinator.url;
    let rotate = || {
        let mut client = redis(url);
        let mut first = 0;
        while !is_done.load(Relaxed) {
            let mut rotation = pipe();
            rotation.atomic().rpush("list", job(first + JOBS)).lpop("list", None);
            assert!(rotation.query(&mut client) == Ok((JOBS + 1, job(first))), "at {first}");
            first += 1;
        }
        first
    };
    let first = thread::scope(|scope| {
        let rotating = scope.spawn(rotate);
        let moving = async {
            let added = world.sage(url, &["ring", "add", green.url(0)]).await;
            (added, world.sage(url, &["ring", "remove", "red"]).await)
        };
        let runtime = tokio::runtime::Handle::current();
        let (added, removed) = tokio::task::block_in_place(|| runtime.block_on(moving));
        is_done.store(true, Relaxed);
        added.exited(0);
        removed.exited(0);
        rotating.join().expect("no panic")
    });
    assert_eq!(green.status(0).await.expect("a status").keys, 3);
    check(&mut redis(url), first);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn large_collections_are_read_backed_up_and_restored_in_pages() {
    let mut world = World::new();
    let (_group, source) = world.cluster([1]).await;
    fill(&mut redis(&source.url));
    let mut members = Vec::new();
    let mut from = 0;
    let mut pages = 0;
    while from < MEMBERS {
        let body = world.http.json(&format!("{}/kv?key=zset&from={from}", source.url)).await;
        let page = body["value"].as_array().expect("members");
        members.extend(page.iter().map(|pair| pair[0].as_str().expect("a member").to_owned()));
        assert_eq!((&body["page"]["from"], &body["page"]["of"]), (&from.into(), &MEMBERS.into()));
        (from, pages) = (from + page.len(), pages + 1);
        assert_eq!(body["page"]["to"], from);
    }
    assert!(pages > 1 && members.into_iter().eq((0..MEMBERS).map(member)));
    world.sage(&source.url, &["backup", "all.jsonl"]).await.exited(0);

    let mut other = World::new();
    let (_groups, target) = other.cluster([1, 1]).await;
    let backup = std::fs::read_to_string(world.directory().join("all.jsonl")).expect("a file");
    let of_zset = |line: &&str| line[..line.len().min(100)].contains(r#""key":"zset""#);
    let mut lines: Vec<&str> = backup.lines().filter(of_zset).collect();
    lines.remove(1);
    let url = format!("{}/restore", target.url);
    let refused: Json = other.http.call("POST", &url, lines.join("\n")).await.expect(400).json();
    assert!(refused["error"].as_str().expect("text").contains("page"), "{refused}");
    assert_eq!(cmd("DBSIZE").query(&mut redis(&target.url)), Ok(0), "a partial value is visible");

    world.sage(&target.url, &["restore", "all.jsonl"]).await.exited(0);
    check(&mut redis(&target.url), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_continues_at_any_node_and_returns_each_element_once() {
    const KEYS: usize = 3000;
    let mut world = World::new();
    let (groups, first) = world.cluster([1, 1]).await;
    let second = world.start_coordinator(&groups).await;
    let mut clients = [&first, &second].map(|node| redis(&node.url));
    let names: BTreeSet<String> = (0..KEYS).map(|number| format!("k{number:04}")).collect();
    let pairs: Vec<_> = names.iter().map(|name| (name, 1)).collect();
    let mut fill = pipe();
    fill.mset(&pairs).hset_multiple("h", &pairs).sadd("s", &names);
    fill.zadd_multiple("z", &names.iter().map(|name| (1, name)).collect::<Vec<_>>());
    fill.exec(&mut clients[0]).expect("written");
    for scan in [&["SCAN"][..], &["HSCAN", "h"], &["SSCAN", "s"], &["ZSCAN", "z"]] {
        let mut seen = Vec::new();
        let mut cursor = 0_u64;
        for nth in 0..KEYS {
            let mut step = cmd(scan[0]);
            step.arg(&scan[1..]).arg(cursor).arg(&["COUNT", "50"]);
            let (next, page): (u64, Vec<String>) =
                step.query(&mut clients[nth % 2]).expect("a reply");
            assert!(page.len() <= 200, "{scan:?} returns {}", page.len());
            seen.extend(page.into_iter().filter(|name| name.starts_with('k')));
            cursor = next;
            if cursor == 0 {
                break;
            }
        }
        seen.sort();
        assert!(seen.iter().eq(&names), "{scan:?} returns {} names", seen.len());
    }
    let client = std::cell::RefCell::new(redis(&first.url));
    until("RANDOMKEY returns one of the last keys", async || {
        let key: String = cmd("RANDOMKEY").query(&mut *client.borrow_mut()).expect("a key");
        if key.starts_with("k29") || key.starts_with("k28") { Ok(()) } else { Err(key) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn small_hashes_and_sets_of_integers_have_the_order_of_redis() {
    let mut world = World::new();
    let (_group, coordinator) = world.cluster([1]).await;
    let mut client = redis(&coordinator.url);
    let mut commands = pipe();
    commands.hset_multiple("h", &[("z", 1), ("a", 1), ("m", 1)]).hdel("h", "a");
    commands.hset("h", "b", 1).hset("h", "z", 2).exec(&mut client).expect("written");
    assert_eq!(client.hkeys("h"), Ok(["z", "m", "b"].map(String::from).to_vec()));
    let () = client.sadd("s", &[10, 9, -1, 100, 2]).expect("written");
    assert_eq!(client.smembers("s"), Ok(vec![-1, 2, 9, 10, 100]));
}
