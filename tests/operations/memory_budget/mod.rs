//! A server that uses more memory than `--max-memory` refuses puts and nothing else.

mod housekeeping;

use redis::Commands;

use crate::cluster::nodes::nodes;
use crate::common::http::Response;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};

/// Less than any server uses.
const FULL: &str = "1MiB";

/// Checks a `507` that promises that a write was not applied.
#[track_caller]
fn assert_refused(response: Response, max: &str) {
    let body = response.expect(507).json();
    assert_eq!(body["code"], "out_of_memory_budget", "{body}");
    assert_eq!(body["outcome"], "not_applied", "{body}");
    let error = body["error"].as_str().expect("text");
    assert!(error.contains(&format!("--max-memory is {max} bytes")), "{error}");
}

#[tokio::test]
async fn a_group_without_memory_refuses_puts_and_nothing_else() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &[]).await;
    let coordinator = world.start_coordinator([&group]).await;
    for key in ["a", "b", "c", "d"] {
        world.http.put(&coordinator.url, key, "1").await.expect(200);
    }
    for node in &mut group.nodes {
        node.launch.env.push(("SAGE_MAX_MEMORY".into(), FULL.into()));
    }
    group.restart_all().await;
    let leader = group.leader().await;
    let follower = group.follower().await;
    let http = &world.http;
    until("the coordinator finds the leader", async || {
        http.get(&coordinator.url, "a").await.check(200)
    })
    .await;
    let urls = [&*coordinator.url, group.url(leader), group.url(follower)];
    for (url, key) in urls.into_iter().zip(["a", "b", "c"]) {
        assert_refused(http.put(url, "new", "1").await, "1048576");
        assert_refused(http.put(url, key, "2").await, "1048576");
        http.get(url, "new").await.expect(404);
        assert_eq!(http.get(url, key).await.expect(200).json()["value"], "1");
        let delete = format!(
            r#"{{"if":[{{"key":"{key}","value":"1"}}],"then":[{{"op":"delete","key":"{key}"}}]}}"#
        );
        let deleted = http.call("POST", &format!("{url}/txn"), delete).await.expect(200).json();
        assert_eq!(deleted["succeeded"], true, "{deleted}");
    }
    let put = world.sage(urls[0], &["put", "d", "2"]).await;
    put.refused(&["out of memory budget", "--max-memory"]);
    let status = world.sage(urls[0], &["status"]).await.exited(0);
    assert!(status.contains("% of 1.0 MiB)"), "{status}");
}

#[tokio::test]
async fn deletes_free_memory_for_puts() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &["--max-memory", "64MiB"]).await;
    let http = &world.http;
    let url = group.url(0);
    let value = "v".repeat(1024 * 1024);
    let mut accepted = 0;
    until("puts are refused", async || {
        let put = http.put(url, &format!("k-{accepted}"), &value).await;
        if put.status == 200 {
            accepted += 1;
            return Err(format!("{accepted} were accepted"));
        }
        assert_refused(put, "67108864");
        Ok(())
    })
    .await;
    // The newest values stay in memory for watchers and followers.
    assert!(accepted > 20, "only {accepted} values of 1 MiB fit");
    for number in 0..10 {
        http.delete(url, &format!("k-{number}")).await.expect(200);
    }
    for _ in 0..3 {
        http.put(url, "new", &value).await.expect(200);
    }
    for needle in ["out of memory budget", "within the memory budget again"] {
        until(&format!("the log says once: {needle}"), async || {
            let log = group.log(0);
            let lines = log.lines().filter(|line| line.contains(needle)).count();
            if lines == 1 { Ok(()) } else { Err(log) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_recent_changes_of_many_shards_leave_memory_after_a_flush() {
    let mut world = World::new();
    let nodes = nodes(&mut world, 1, &["--shards", "8", "--max-memory", "160MiB"]).await;
    let mut client = redis(&nodes[0].url);
    let value = vec![b'v'; 200_000];
    let mut fill = || {
        let keys = (0..2000).take_while(|key| client.set::<_, _, ()>(key, &value).is_ok()).count();
        redis::cmd("FLUSHALL").exec(&mut client).expect("flushed");
        keys
    };
    let first = fill();
    assert!((100..2000).contains(&first), "{first} values fit");
    until("half as many values fit again", async || match fill() {
        again if again > first / 2 => Ok(()),
        again => Err(format!("{again} of {first}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; needs Linux: /proc"]
async fn resident_memory_stays_within_its_margin_when_larger_values_replace_scattered_ones() {
    const LIMIT_MIB: usize = 256;
    const MARGIN_MIB: usize = 128;
    let mut world = World::new();
    let group = world.start_group("group", 1, &["--max-memory", &format!("{LIMIT_MIB}MiB")]).await;
    let coordinator = world.start_coordinator([&group]).await;
    let mut client = redis(&coordinator.url);
    // Executes a Lua statement for 100 numbers `n` in each batch.
    let mut run = async |batches: usize, statement: &str| {
        let script = format!("for n = ARGV[1] * 100, ARGV[1] * 100 + 99 do {statement} end");
        for batch in 0..batches {
            until("the data fits", async || {
                let executed = redis::cmd("EVAL").arg((&script, 0, batch)).exec(&mut client);
                executed.map_err(|error| format!("batch {batch}: {error}"))
            })
            .await;
        }
    };
    let fill =
        "local v = string.rep('v', 8000) redis.call('set', n, v) redis.call('hset', 'h', n, v)";
    run(125, fill).await;
    run(125, "if n % 5 > 0 then redis.call('del', n) redis.call('hdel', 'h', n) end").await;
    run(80, "redis.call('set', 'large' .. n, string.rep('v', 20000))").await;

    let mib = |name| status_mib(&group.nodes[0], name);
    // A quarter of the margin is for the binary, which is larger without `--release`.
    let peak = mib("VmHWM:") - mib("RssFile:").saturating_sub(MARGIN_MIB / 4);
    assert!((LIMIT_MIB / 2..=LIMIT_MIB + MARGIN_MIB).contains(&peak), "{peak} MiB");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; needs Linux: /proc"]
async fn values_of_the_largest_default_size_cause_no_election_and_stay_within_the_margin() {
    const LIMIT_MIB: usize = 1024;
    let mut world = World::new();
    let group = world.start_group("group", 3, &["--max-memory", &format!("{LIMIT_MIB}MiB")]).await;
    let leader = group.leader().await;
    let term = group.status(leader).await.expect("a status").term;
    let value = "v".repeat((LIMIT_MIB / 16) << 20);
    let refusal = world.http.put(group.url(leader), "k", &format!("{value}v")).await.expect(413);
    assert!(refusal.json()["error"].to_string().contains("--max-value-size"), "{refusal:?}");
    let mut stored = 0;
    loop {
        let url = format!("{}/kv?key=k{stored}&timeout=30s", group.url(leader));
        let response = world.http.call("PUT", &url, value.clone()).await;
        if response.status == 507 {
            break;
        }
        response.expect(200);
        stored += 1;
    }
    assert!((8..=16).contains(&stored), "{stored} values fill the memory");
    for (at, node) in group.nodes.iter().enumerate() {
        assert_eq!(group.status(at).await.expect("a status").term, term);
        let peak = status_mib(node, "VmHWM:");
        assert!(peak <= LIMIT_MIB + LIMIT_MIB / 4, "{peak} MiB at {at}; {leader} leads");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_value_is_refused_unless_its_temporary_copies_fit() {
    let mut world = World::new();
    let flags = ["--max-memory", "128MiB", "--max-value-size", "64MiB"];
    let group = world.start_group("group", 1, &flags).await;
    let url = format!("{}/kv?key=k&timeout=30s", group.url(0));

    assert_refused(world.http.call("PUT", &url, "v".repeat(44 << 20)).await, "134217728");
    until("a smaller value fits", async || {
        world.http.call("PUT", &url, "v".repeat(17 << 20)).await.check(200)
    })
    .await;
}

/// A size in `/proc/PID/status`.
fn status_mib(node: &crate::common::node::Node, name: &str) -> usize {
    let pid = node.process.as_ref().expect("it runs").child.id();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).expect("a status");
    let kib = status.lines().find_map(|line| line.strip_prefix(name)?.strip_suffix("kB"));
    kib.and_then(|kib| kib.trim().parse::<usize>().ok()).unwrap_or(0) / 1024
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn tracked_keys_leave_the_memory_to_the_data() {
    let mut world = World::new();
    let node = nodes(&mut world, 1, &["--max-memory", "256MiB"]).await.remove(0);
    let used = || {
        let info: redis::InfoDict = redis::cmd("INFO").query(&mut redis(&node.url)).expect("read");
        info.get::<u64>("used_memory").expect("a number")
    };
    let before = used();

    // The invalidations go to a subscriber that never reads them.
    let [mut reader, mut subscriber] = [(); 2].map(|()| connect(&node.url));
    let id = subscriber.call("CLIENT ID");
    subscriber.call("SUBSCRIBE __redis__:invalidate");
    assert_eq!(reader.call(&format!("CLIENT TRACKING ON REDIRECT {}", &id[1..])), "OK");
    for round in 0..600 {
        let keys: Vec<String> = (0..1000).map(|key| format!("absent:{round}:{key}")).collect();
        assert_eq!(reader.call(&format!("EXISTS {}", keys.join(" "))), ":0");
    }

    let grown = used().saturating_sub(before);
    assert!(grown < 48 << 20, "the node has grown by {} MiB", grown >> 20);
    assert_eq!(reader.call("SET key value"), "OK");
}
