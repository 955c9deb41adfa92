//! The writes of a pipeline share their log entries, and each command keeps its context.

use std::thread;

use redis::Commands;
use rustix::process::Signal;

use crate::common::group::Group;
use crate::common::resp::connect;
use crate::common::world::{World, redis};
use crate::security::hostile_clients::memory_kb;

/// The index of the last entry of a group of one replica.
async fn last_entry(group: &Group) -> u64 {
    group.status(0).await.expect("a status").applied.expect("an entry").index
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_barriers_give_the_writes_of_a_pipeline_entries_of_their_own() {
    const WRITES: u64 = 20;
    let mut world = World::new();
    let ([group], coordinator) = world.cluster([1]).await;
    let mut client = connect(&coordinator.url);
    client.call("SETRANGE page 40000 v");

    let mut entries_of = async |commands: &[&str]| {
        let pipeline = commands.repeat(usize::try_from(WRITES).expect("few"));
        let before = last_entry(&group).await;
        client.send_pipeline(&pipeline).expect("sent");
        for command in pipeline {
            assert_ne!(client.next(), "ERR", "{command}");
        }
        last_entry(&group).await - before
    };

    // The node writes a few entries of its own, such as acknowledgements.
    for between in ["PING", "SELECT 0", "PUBSUB NUMSUB news", "CLIENT ID", "GET page"] {
        let entries = entries_of(&["INCR count", between]).await;
        assert!(entries < WRITES / 4, "{between}: {entries} entries");
    }
    assert!(entries_of(&["INCR count", "CLIENT INFO"]).await >= WRITES);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn select_auth_and_hello_affect_exactly_the_later_commands_even_in_a_failover() {
    let mut world = World::new();
    let ([mut group], coordinator) = world.cluster([3]).await;
    let mut admin = connect(&coordinator.url);
    admin.call("ACL SETUSER ann on >secret ~ann:* +@all");

    let exchange = [
        ("INCR count", ":1"),
        ("INCR other", ":1"),
        ("DBSIZE", ":2"),
        ("SELECT 1", "OK"),
        ("INCR count", ":1"),
        ("PING", "PONG"),
        ("SELECT 99", "ERR"),
        ("DBSIZE", ":1"),
        ("SELECT 0", "OK"),
        ("INCR count", ":2"),
        ("ACL WHOAMI", "default"),
        ("AUTH ann secret", "OK"),
        ("ACL WHOAMI", "ann"),
        ("INCR count", "NOPERM"),
        ("ZINCRBY ann:scores 1 a", "1"),
        ("HELLO 3", "map"),
        ("ZINCRBY ann:scores 1 a", "double(2"),
    ];
    for fails_over in [false, true] {
        assert_eq!(admin.call("FLUSHALL"), "OK");
        let mut client = connect(&coordinator.url);
        assert_eq!(client.call("PING"), "PONG");

        // The frozen leader gets the first request, and dies with it.
        let leader = group.leader().await;
        if fails_over {
            group.signal(leader, Signal::STOP);
        }
        client.send_pipeline(&exchange.map(|(command, _)| command)).expect("sent");
        if fails_over {
            group.kill(leader);
        }

        for (command, expected) in exchange {
            let reply = client.next();
            assert!(reply.starts_with(expected), "{command}: {reply}, failover: {fails_over}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: /proc"]
async fn large_replies_of_many_pipelines_fit_under_a_small_memory_limit() {
    const CLIENTS: usize = 100;
    const ROUNDS: usize = 5;
    const PAGES: usize = 90;
    let mut world = World::new();
    let group = world.start_group("red", 1, &["--max-memory", "128MiB"]).await;
    let coordinator = world.start_coordinator([&group]).await;
    connect(&coordinator.url).call("SETRANGE page 9999 v");

    let pipeline = ["INCR count", "GET page"].repeat(PAGES);
    let work = || {
        let mut client = connect(&coordinator.url);
        for _ in 0..ROUNDS {
            client.send_pipeline(&pipeline).expect("sent");
            for _ in 0..PAGES {
                let count = client.next();
                assert!(count.starts_with(':'), "{count}");
                assert_eq!(client.next().len(), 10_000);
            }
        }
    };
    thread::scope(|scope| drop([(); CLIENTS].map(|()| scope.spawn(work))));

    assert_eq!(connect(&coordinator.url).call("GET count"), (CLIENTS * ROUNDS * PAGES).to_string());
    let peak_kb = memory_kb(&group.nodes[0]);
    assert!(peak_kb < 256 * 1024, "{peak_kb} kB");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_largest_value_and_the_largest_remembered_reply_fit_into_one_entry() {
    let mut world = World::new();
    let group = world.start_group("red", 3, &["--max-value-size", "64MiB"]).await;
    let mut coordinator = world.coordinator(group.urls());
    coordinator.launch.args.push("--max-value-size=64MiB".into());
    world.start(&mut coordinator).await;

    let mut client = redis(&coordinator.url);
    let old = vec![b'o'; (1 << 20) - 100];
    client.set::<_, _, ()>("key", &old).expect("written");
    let replaced: Vec<u8> = client.getset("key", vec![b'n'; 64 << 20]).expect("replaced");
    assert!(replaced == old);
    group.until_settled().await;
}
