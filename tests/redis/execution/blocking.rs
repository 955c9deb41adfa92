//! Blocked clients wait at the leader: the push itself serves them, in their order of arrival.

use redis::cmd;
use rustix::process::Signal;

use super::{dev, pair};
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};
use crate::redis::connections::Raw;

with_one_and_three_groups! {
    a_push_serves_a_blocked_client_before_the_next_command_of_its_pipeline,
}

pub(super) async fn until_blocked(url: &str, clients: usize) {
    until("the clients are blocked", async || {
        let info: String = cmd("INFO").arg("clients").query(&mut redis(url)).expect("a reply");
        if info.contains(&format!("blocked_clients:{clients}\r")) { Ok(()) } else { Err(info) }
    })
    .await;
}

async fn a_push_serves_a_blocked_client_before_the_next_command_of_its_pipeline(groups: usize) {
    let mut world = World::new();
    let dev = dev(&mut world, groups).await;
    let mut client = connect(&dev.url);
    assert_eq!(client.call("XGROUP CREATE stream workers $ MKSTREAM"), "OK");
    for (wait, push, undo, expected) in [
        ("BLPOP signal 0", "RPUSH signal 1", "DEL signal", "[signal 1]"),
        ("BLMOVE {a}1 {a}2 LEFT LEFT 0", "RPUSH {a}1 x", "DEL {a}1", "x"),
        ("BZPOPMIN ranks 0", "ZADD ranks 2 m", "ZREM ranks m", "[ranks m 2]"),
        ("XREAD BLOCK 0 STREAMS log $", "XADD log 1-1 a b", "DEL log", "[[log [[1-1 [a b]]]]]"),
        (
            "XREADGROUP GROUP workers ann BLOCK 0 STREAMS stream >",
            "XADD stream 1-1 a b",
            "XDEL stream 1-1",
            "[[stream [[1-1 [a b]]]]]",
        ),
    ] {
        client.send(wait);
        until_blocked(&dev.url, 1).await;
        let mut pusher = Raw::sending(&dev.url, format!("{push}\r\n{undo}\r\nQUIT\r\n"));
        assert!(!pusher.rest().contains("-ERR"));
        assert_eq!(client.next(), expected, "{wait}");
    }
    // A transaction is one step: it serves no client in between.
    client.send("BLPOP signal 0");
    until_blocked(&dev.url, 1).await;
    let pushes = "MULTI\r\nRPUSH signal 2\r\nDEL signal\r\nEXEC\r\nRPUSH signal 3\r\nQUIT\r\n";
    Raw::sending(&dev.url, pushes).rest();
    assert_eq!(client.next(), "[signal 3]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cross_shard_push_serves_a_blocked_client_before_the_next_transaction() {
    let mut world = World::new();
    let dev = dev(&mut world, 3).await;
    let [key, counter] = pair(&world, &dev.url, "key").await;
    let [mut worker, mut client] = [connect(&dev.url), connect(&dev.url)];

    for (wait, push, undo, expected) in [
        ("BLPOP @ 0", "RPUSH @ a", "DEL @", "[@ a]"),
        ("BLPOP @ 0", "RPUSH @ a", "MOVE @ 1", "[@ a]"),
        ("BZPOPMIN @ 0", "ZADD @ 2 m", "ZPOPMIN @", "[@ m 2]"),
        (
            "BLPOP @ 0",
            r#"EVAL "redis.call('RPUSH', '@', 'a')" 0"#,
            r#"EVAL "redis.call('LPOP', '@')" 0"#,
            "[@ a]",
        ),
        (
            "XREAD BLOCK 0 STREAMS @ $",
            "XADD @ 1 a b",
            "XADD @ MAXLEN 1 2 c d",
            "[[@ [[1-0 [a b]]]]]",
        ),
    ] {
        worker.send(&wait.replace('@', &key));
        until_blocked(&dev.url, 1).await;

        let transactions = ["EXISTS @", push, undo, "EXISTS @"]
            .map(|command| format!("MULTI\r\nINCR {counter}\r\n{command}\r\nEXEC\r\n"));
        let pipeline = format!("{}QUIT\r\n", transactions.concat().replace('@', &key));
        assert!(!Raw::sending(&dev.url, pipeline).rest().contains("-ERR"));

        assert_eq!(worker.next(), expected.replace('@', &key), "{undo}");
        assert_eq!(client.call(&format!("GETDEL {counter}")), "4", "each commits once");
    }
}

/// The push often reaches the leader before the news that the worker has left.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_that_has_left_takes_no_job() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let urls = [0, 1, 2].map(|node| format!("http://127.0.0.1:{}", port_of(&dev.url) + node));
    let list = ("RPUSH jobs a b c", "LRANGE jobs 0 -1", "[a b c]");
    let set = ("ZADD jobs 0.1 a 2 b inf c", "ZRANGE jobs 0 -1 WITHSCORES", "[a 0.1 b 2 c inf]");
    for (wait, (push, read, expected)) in [
        ("BLPOP jobs 0", list),
        ("BRPOP other jobs 0", list),
        ("BLMPOP 0 2 right jobs LEFT COUNT 2", list),
        ("BLMPOP 0 1 jobs RIGHT COUNT 3", list),
        ("BZPOPMAX jobs 0", set),
        ("BZMPOP 0 1 jobs MIN COUNT 2", set),
    ] {
        for round in 0..9 {
            let mut worker = connect(&urls[round % 3]);
            let mut client = connect(&urls[round / 3]);
            client.call("DEL jobs");
            worker.send(wait);
            until_blocked(&urls[round % 3], 1).await;
            drop(worker);
            assert_eq!(client.call(push), ":3");
            until_blocked(&urls[round % 3], 0).await;
            assert_eq!(client.call(read), expected, "{wait}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_job_of_a_worker_that_has_left_is_put_back_at_full_memory() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &["--max-memory", "1MiB"]).await;
    let mut frozen = world.start_coordinator([&group]).await;
    let other = world.start_coordinator([&group]).await;
    let mut client = connect(&other.url);
    assert_eq!(client.call("RPUSH jobs a"), "OOM");

    // Only this script can add a job. The frozen node can't tell that its worker has left.
    let push = "#!lua flags=allow-oom\nreturn redis.call('rpush', KEYS[1], 'a')";
    let mut worker = connect(&frozen.url);
    worker.send("BLPOP jobs 0");
    until_blocked(&frozen.url, 1).await;
    assert_eq!(client.eval(push, &["warm-up"]), ":1");
    let process = frozen.process.as_mut().expect("it runs");
    process.signal(Signal::STOP);
    drop(worker);
    assert_eq!(client.eval(push, &["jobs"]), ":1");
    process.signal(Signal::CONT);

    until_blocked(&frozen.url, 0).await;
    assert_eq!(client.call("LRANGE jobs 0 -1"), "[a]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_clients_of_all_nodes_are_served_in_order_and_survive_a_failover() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let urls = [0, 1, 2].map(|node| format!("http://127.0.0.1:{}", port_of(&dev.url) + node));
    let mut workers = Vec::new();
    for number in 0..9 {
        workers.push(connect(&urls[number % 3]));
        workers[number].send("BLPOP jobs 0");
        until_blocked(&urls[number % 3], number / 3 + 1).await;
    }
    assert_eq!(connect(&dev.url).call("RPUSH jobs 0 1 2 3 4 5"), ":6");
    for (number, worker) in workers[..6].iter_mut().enumerate() {
        assert_eq!(worker.next(), format!("[jobs {number}]"));
    }
    for url in &urls {
        world.sage(&dev.url, &["member", "lead", url]).await.exited(0);
    }
    assert_eq!(connect(&dev.url).call("RPUSH jobs 6 6 6 7"), ":4");
    for worker in &mut workers[6..] {
        assert_eq!(worker.next(), "[jobs 6]");
    }
    assert_eq!(connect(&dev.url).call("LRANGE jobs 0 -1"), "[7]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timeouts_are_not_logged_and_no_element_goes_to_a_client_that_is_gone() {
    let mut world = World::new();
    let ([group], coordinator) = world.cluster([1]).await;
    let mut client = connect(&coordinator.url);
    assert_eq!(client.call("RPUSH other 1"), ":1");
    let last_index = async || group.status(0).await.expect("a status").last_index;
    let before = last_index().await;
    for _ in 0..20 {
        assert_eq!(client.call("BLPOP jobs 0.02"), "nil");
    }
    assert!(last_index().await < before.map(|index| index + 5));

    let mut leaving = connect(&coordinator.url);
    leaving.send("BLPOP jobs 0");
    until_blocked(&coordinator.url, 1).await;
    drop(leaving);
    until_blocked(&coordinator.url, 0).await;
    assert_eq!(["RPUSH jobs 1", "LPOP jobs"].map(|line| client.call(line)), [":1", "1"]);

    let mut silent = world.start_coordinator([&group]).await;
    let mut stalled = connect(&silent.url);
    stalled.send("BLPOP jobs 0");
    until_blocked(&silent.url, 1).await;
    silent.kill();
    assert_eq!(client.call("BLPOP time 0.3"), "nil");
    assert_eq!(["RPUSH jobs 3", "LPOP jobs"].map(|line| client.call(line)), [":1", "3"]);
}
