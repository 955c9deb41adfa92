//! Commands on all keys in `MULTI` and scripts, with several shards.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::sync::atomic::Ordering::Relaxed;

use redis::pipe;

use super::{during, fill};
use crate::common::process::Process;
use crate::common::resp::{Client, connect};
use crate::common::world::{World, redis, sage};

/// The reply of a transaction with these commands.
fn exec(client: &mut Client<impl Read + Write>, commands: &[&str]) -> String {
    assert_eq!(client.call("MULTI"), "OK");
    for command in commands {
        assert_eq!(client.call(command), "QUEUED");
    }
    client.call("EXEC")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn flushes_and_counts_cover_all_keys_while_a_shard_joins_and_leaves() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1, 1]).await;
    let blue = world.start_group("blue", 1, &["--id", "blue"]).await;
    let url = &coordinator.url;
    let mut client = connect(url);

    // With these keys, a shard gets its ranges in many moves. They must outlast the flushes.
    let mut ballast = pipe();
    ballast.cmd("SELECT").arg(1);
    for number in 0..600 {
        ballast.set(number, vec![0_u8; 20_000]);
    }
    ballast.exec(&mut redis(url)).expect("written");

    let mut flush_while_moving = |change: [&str; 2]| {
        let args = ["ring", change[0], change[1], "--url", url];
        let mut command = Process::start(&world.launch("ring", sage(), &args)).expect("started");
        while command.ended().is_none() {
            fill(url, 0, 100);
            assert_eq!(exec(&mut client, &["DBSIZE", "FLUSHDB", "DBSIZE"]), "[:100 OK :0]");
            assert_eq!(client.call("DBSIZE"), ":0");

            fill(url, 0, 100);
            assert_eq!([client.call("DBSIZE"), client.call("FLUSHDB")], [":100", "OK"]);
            assert_eq!(client.call("KEYS *"), "[]");
        }
        assert!(command.ended().is_some_and(|status| status.success()));
    };

    let mut counter = connect(url);
    assert_eq!(counter.call("SELECT 1"), "OK");
    let changes = [["add", blue.url(0)], ["remove", "blue"]].repeat(2);
    let counts = during(
        || changes.into_iter().for_each(&mut flush_while_moving),
        || exec(&mut counter, &["DBSIZE"]),
    );
    assert_eq!(BTreeSet::from_iter(counts), ["[:600]".to_owned()].into());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_page_or_a_count_does_not_list_all_keys_and_has_the_writes_of_its_transaction() {
    const KEYS: usize = 10_000;
    let mut world = World::new();
    let mut red = world.group("red", 1, &["--id", "red"]);
    let link = world.link(&mut red, 0, None).await;
    red.start_all();
    let green = world.start_group("green", 1, &["--id", "green"]).await;
    let mut coordinator = world.coordinator([link.url.as_str(), green.url(0)]);
    world.start(&mut coordinator).await;
    let mut client = connect(&coordinator.url);
    fill(&coordinator.url, 0, KEYS);

    link.bytes.store(0, Relaxed);
    let script = "redis.call('set', 'a', 1) redis.call('del', 'key:00000000')
        return redis.call('scan', 0, 'count', 2)[2]";
    assert_eq!(client.eval(script, &[]), "[a key:00000001]");
    let counts = exec(&mut client, &["DBSIZE", "SET b 1", "DBSIZE"]);
    assert_eq!(counts, format!("[:{KEYS} OK :{}]", KEYS + 1));

    // The names of this shard have 60,000 bytes.
    let carried = link.bytes.load(Relaxed);
    assert!((1..30_000).contains(&carried), "{carried} bytes");
}
