//! Several shards give the results of one server: commands are atomic, and pipelines keep their
//! order.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::time::Duration;

use redis::{Commands, cmd, pipe};
use rustix::process::Signal;
use sagedb_base::limits::REQUEST_TIMEOUT_DEFAULT;
use tokio::time::sleep;

use crate::common::group::Group;
use crate::common::node::Node;
use crate::common::resp::{Client, connect};
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::redis::all_keys::during;
use crate::sharding::key_in;

const ROUNDS: usize = 150;

/// Three shards, two coordinators, and a key in each shard.
async fn cluster(world: &mut World) -> ([Group; 3], [Node; 2], [String; 3]) {
    let (groups, first) = world.cluster([1, 1, 1]).await;
    let second = world.start_coordinator(&groups).await;
    let mut keys = Vec::new();
    for shard in ["red", "green", "blue"] {
        keys.push(key_in(world, &first.url, shard).await);
    }
    (groups, [first, second], keys.try_into().expect("three keys"))
}

/// Sends a pipeline, and returns its replies.
fn pipeline(client: &mut Client<impl Read + Write>, lines: &[String]) -> Vec<String> {
    client.send_pipeline(lines).expect("sent");
    lines.iter().map(|_| client.next()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_worker_finds_the_job_that_a_pipeline_has_stored_before_its_id() {
    let mut world = World::new();
    let (_groups, [one, other], _) = cluster(&mut world).await;
    let [mut producer, mut worker] = [redis(&one.url), redis(&other.url)];

    // A short pipeline goes run by run, and a long one shares a transaction.
    for (jobs_at_once, pipelines) in [(1, ROUNDS), (50, 20)] {
        let produce = || {
            for first in (0..pipelines).map(|number| number * jobs_at_once) {
                let mut jobs = pipe();
                for id in (first..first + jobs_at_once).map(|id| format!("{jobs_at_once}:{id}")) {
                    jobs.set(format!("job:{id}"), vec![0_u8; 2000]).rpush("queue", id);
                }
                jobs.exec(&mut producer).expect("written");
            }
        };
        let found = during(produce, || {
            let id: Option<String> = worker.lindex("queue", -1).expect("a reply");
            Some(worker.exists::<_, bool>(format!("job:{}", id?)).expect("a reply"))
        });
        assert_eq!(found.into_iter().flatten().collect::<BTreeSet<_>>(), [true].into());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_later_command_waits_for_an_earlier_one_in_a_silent_shard() {
    let mut world = World::new();
    let (mut groups, [one, other], [red, green, _]) = cluster(&mut world).await;
    let [mut writer, mut reader] = [connect(&one.url), connect(&other.url)];
    assert_eq!(writer.call(&format!("MSET {red} 0 {green} 0")), "OK");
    assert_eq!(reader.call(&format!("MGET {red} {green}")), "[0 0]");

    groups[0].signal(0, Signal::STOP);
    writer.send_pipeline(&[format!("SET {red} 1"), format!("SET {green} 1")]).expect("sent");
    for _ in 0..50 {
        assert_eq!(reader.call(&format!("GET {green}")), "0");
    }
    groups[0].signal(0, Signal::CONT);
    assert_eq!([writer.next(), writer.next()], ["OK", "OK"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn reads_of_several_keys_see_no_part_of_a_write() {
    let mut world = World::new();
    let (_groups, [one, other], [a, b, c]) = cluster(&mut world).await;
    let [mut writer, mut reader] = [connect(&one.url), connect(&other.url)];

    let each = |template: &str| [&a, &b, &c].map(|key| template.replace("KEY", key)).join("; ");
    let keys = format!("{a} {b} {c}");
    for (create, read, whole) in [
        (each("SET KEY 1"), format!("MGET {keys}"), ["[nil nil nil]", "[1 1 1]"]),
        (each("SADD KEY 1"), format!("EXISTS {keys}"), [":0", ":3"]),
        (each("HSET KEY f 1"), format!("TOUCH {keys}"), [":0", ":3"]),
        (each("JSON.SET KEY . 1"), format!("JSON.MGET {keys} ."), ["[nil nil nil]", "[1 1 1]"]),
        (
            each("XADD KEY 1-1 f 1"),
            format!("XREAD STREAMS {keys} 0 0 0"),
            ["nil", &format!("[{}]", each("[KEY [[1-1 [f 1]]]]").replace(';', ""))],
        ),
    ] {
        let lines = format!("MULTI; {create}; EXEC; MULTI; {}; EXEC", each("DEL KEY"));
        let write = || {
            for line in lines.split("; ").collect::<Vec<_>>().repeat(ROUNDS / 3) {
                writer.call(line);
            }
        };
        let seen = BTreeSet::from_iter(during(write, || reader.call(&read)));
        assert!(seen.iter().all(|reply| whole.contains(&reply.as_str())), "{read}: {seen:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn pipelined_reads_never_go_back_in_time() {
    let mut world = World::new();
    let (_groups, [one, other], keys) = cluster(&mut world).await;
    let mut writer = connect(&one.url);
    let mut reader = redis(&other.url);
    let mut write = |number: usize| {
        let pairs = keys.each_ref().map(|key| format!("{key} {number}"));
        assert_eq!(writer.call(&format!("MSET {}", pairs.join(" "))), "OK");
    };
    write(0);

    let mut reads = pipe();
    for key in keys.iter().cycle().take(9) {
        reads.get(key);
    }
    let read = || reads.query::<Vec<usize>>(&mut reader).expect("replies");
    for numbers in during(|| (1..ROUNDS).for_each(write), read) {
        assert!(numbers.is_sorted(), "{numbers:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_deletion_of_several_keys_takes_all_or_none_of_a_write() {
    let mut world = World::new();
    let (_groups, [one, other], [a, b, c]) = cluster(&mut world).await;
    let [mut writer, mut deleter] = [connect(&one.url), connect(&other.url)];

    let write = || {
        for _ in 0..ROUNDS {
            assert_eq!(writer.call(&format!("MSET {a} 1 {b} 1 {c} 1")), "OK");
        }
    };
    let counts = BTreeSet::from_iter(during(write, || deleter.call(&format!("DEL {a} {b} {c}"))));
    assert!(counts.iter().all(|count| count == ":0" || count == ":3"), "{counts:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_pop_takes_from_a_later_key_only_while_the_earlier_ones_are_empty() {
    let mut world = World::new();
    let (_groups, [one, other], [high, low, _]) = cluster(&mut world).await;
    let [mut producer, mut worker] = [connect(&one.url), connect(&other.url)];

    for (redelivered, push, pop, end) in [
        ("unused", "RPUSH KEY 1", "LMPOP", "LEFT"),
        ("*", "RPUSH KEY 1", "LMPOP", "LEFT"),
        ("*", "ZADD KEY 1 job", "ZMPOP", "MIN"),
    ] {
        assert_eq!(producer.call(&format!("CONFIG SET redeliver-keys {redelivered}")), "OK");
        let [push_high, push_low] = [&high, &low].map(|key| push.replace("KEY", key));
        let produce = || {
            for _ in 0..ROUNDS / 3 {
                pipeline(
                    &mut producer,
                    &["MULTI", &push_high, &push_low, "EXEC"].map(String::from),
                );
                while producer.call(&format!("EXISTS {high} {low}")) != ":0" {}
            }
        };

        let mut popped = during(produce, || worker.call(&format!("{pop} 2 {high} {low} {end}")));
        popped.retain(|reply| reply != "nil");
        for (reply, key) in popped.iter().zip([&high, &low].into_iter().cycle()) {
            assert!(reply.starts_with(&format!("[{key} ")), "{pop}: {popped:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn pops_in_a_transaction_are_redelivered_in_their_order_unless_they_were_confirmed() {
    let mut world = World::new();
    let (_groups, [mut doomed, other], [high, low, _]) = cluster(&mut world).await;
    let mut client = connect(&other.url);
    assert_eq!(client.call("CONFIG SET redeliver-keys *"), "OK");
    assert_eq!(client.call(&format!("RPUSH {low} 0 1 2 3 4 5 6 7 8 9")), ":10");
    assert_eq!(client.call(&format!("LMPOP 2 {high} {low} LEFT")), format!("[{low} [0]]"));

    let mut lines = vec![format!("LMPOP 2 {high} {low} LEFT")];
    for _ in 0..7 {
        lines.extend([format!("SET {{{high}}}seen 1"), format!("LPOP {low}")]);
    }
    let mut worker = connect(&doomed.url);
    assert_eq!(pipeline(&mut worker, &lines).last().expect("a reply"), "8");
    doomed.kill();

    until("the elements are back", async || {
        let list = client.call(&format!("LRANGE {low} 0 -1"));
        if list == "[1 2 3 4 5 6 7 8 9]" { Ok(()) } else { Err(list) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn commands_that_need_no_failed_shard_succeed() {
    for signal in [Signal::KILL, Signal::STOP] {
        let mut world = World::new();
        let (mut groups, [one, _], keys) = cluster(&mut world).await;
        let mut client = connect(&one.url);
        let [red, green, blue] = keys.each_ref().map(|key| format!("{{{key}}}list"));
        assert_eq!(client.call(&format!("RPUSH {green} job")), ":1");
        groups[2].signal(0, signal);

        for (command, prefix) in [("INCR", ":"), ("GET", "")] {
            let lines = keys.iter().cycle().take(60).map(|key| format!("{command} {key}"));
            let replies = pipeline(&mut client, &lines.collect::<Vec<_>>());
            for (round, replies) in (1..).zip(replies.chunks(3)) {
                let count = format!("{prefix}{}", if command == "INCR" { round } else { 20 });
                assert_eq!(replies[..2], [count.clone(), count], "{signal:?}");
                assert!(["UNAVAILABLE", "ERR"].contains(&replies[2].as_str()), "{replies:?}");
            }
        }
        let pop = format!("LMPOP 3 {red} {green} {blue} LEFT");
        assert_eq!(client.call(&pop), format!("[{green} [job]]"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_transaction_succeeds_if_one_that_shares_its_commit_gets_no_vote() {
    let mut world = World::new();
    let (groups, coordinator) = world.cluster([3, 3, 3]).await;
    let mut shards = Vec::new();
    for (group, name) in groups.into_iter().zip(["red", "green", "blue"]) {
        let id = group.until_all_vote().await[0].group;
        let key = key_in(&world, &coordinator.url, name).await;
        shards.push((id, group.leader().await, key, group));
    }
    shards.sort_by_key(|(id, ..)| *id);
    let [(_, leader, first, deciding), (_, _, second, _), (_, stuck_leader, third, stuck)] =
        &mut shards[..]
    else {
        panic!("three shards");
    };
    let [one, other] = ["one", "other"].map(|name| format!("{{{first}}}{name}"));
    let opening = format!("MSET {one} 0 {second} 0 {third} 0");
    assert_eq!(connect(&coordinator.url).call(&opening), "OK");

    // Two transactions without a common key queue behind a large one, and so begin together.
    deciding.signal(*leader, Signal::STOP);
    let mut blocker = connect(&coordinator.url);
    let large = "x".repeat(300_000);
    blocker.send(&format!("MSET {one} 1 {other} 1 {{{second}}}blocker {large}"));
    sleep(Duration::from_millis(50)).await;
    let [mut healthy, _failing] = [[&one, &*second], [&other, &*third]].map(|[own, far]| {
        let mut client = connect(&coordinator.url);
        let lines = ["MULTI", &format!("SET {own} 2"), &format!("SET {far} 2"), "EXEC"];
        client.send_pipeline(&lines).expect("sent");
        client
    });
    sleep(Duration::from_millis(50)).await;

    // That leader still executes steps, but can't commit its vote.
    for follower in stuck.others(*stuck_leader) {
        stuck.signal(follower, Signal::STOP);
    }
    deciding.signal(*leader, Signal::CONT);

    // The reply must not wait until the other transaction's request times out.
    healthy.socket().set_read_timeout(Some(REQUEST_TIMEOUT_DEFAULT * 4 / 5)).expect("a timeout");
    assert_eq!([(); 4].map(|()| healthy.next()), ["OK", "QUEUED", "QUEUED", "[OK OK]"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_long_pipeline_shares_its_entries_and_a_command_may_name_many_keys() {
    const KEYS: usize = 100_000;
    let mut world = World::new();
    let (groups, [one, _], _) = cluster(&mut world).await;
    let mut client = redis(&one.url);

    let mut sets = pipe();
    for key in 0..1000 {
        sets.set(key, key);
    }
    let before = groups[0].status(0).await.expect("a status").last_index;
    sets.exec(&mut client).expect("written");
    let after = groups[0].status(0).await.expect("a status").last_index;
    assert!(after.unwrap_or(0) - before.unwrap_or(0) < 30, "from {before:?} to {after:?}");

    let keys: Vec<usize> = (0..KEYS).collect();
    let values: Vec<Option<usize>> = cmd("MGET").arg(&keys).query(&mut client).expect("values");
    assert!(values.into_iter().eq((0..KEYS).map(|key| (key < 1000).then_some(key))));
    assert_eq!(client.del(keys), Ok(1000));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_long_pipeline_serves_a_blocked_client_before_a_command_that_would_notice() {
    let mut world = World::new();
    let (_groups, [one, _], [key, green, blue]) = cluster(&mut world).await;
    let [mut producer, mut worker] = [(); 2].map(|()| connect(&one.url));
    let target = format!("{{{key}}}target");

    for (blocking, commands, replies, served) in [
        (
            format!("BLPOP {key} 0"),
            [format!("RPUSH {key} job"), format!("DEL {key}")],
            [":1", ":0"],
            format!("[{key} job]"),
        ),
        (
            format!("BLMOVE {key} {target} LEFT LEFT 0"),
            [format!("RPUSH {key} job"), format!("DEL {target}")],
            [":1", ":1"],
            "job".to_owned(),
        ),
        (
            format!("BZPOPMIN {key} 0"),
            [format!("ZADD {key} 5 job"), format!("ZADD {key} 6 job")],
            [":1", ":1"],
            format!("[{key} job 5]"),
        ),
    ] {
        worker.send(&blocking);
        until("the worker is blocked", async || {
            let info = producer.call("INFO clients");
            if info.contains("blocked_clients:1") { Ok(()) } else { Err(info) }
        })
        .await;

        let earlier = [&green, &blue].repeat(3).into_iter().map(|key| format!("INCR {key}"));
        let lines: Vec<String> = earlier.chain(commands).collect();
        assert_eq!(pipeline(&mut producer, &lines)[6..], replies, "{blocking}");
        assert_eq!(worker.next(), served);
    }
}
