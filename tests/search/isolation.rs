//! The searches of one client don't hold up other clients.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::thread::available_parallelism;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::json;

use crate::archive::start_node;
use crate::common::command::stop;
use crate::common::until::until;
use crate::common::world::World;
use crate::search::client::{Client, command, rows};
use crate::search::imports::{backlog, until_published};
use crate::search::restarts::has_indexed;

/// Creates an index with one document, whose text has this many letters.
fn write_letters(client: &mut Client, letters: usize) {
    client.run("FT.CREATE docs PREFIX 1 doc: SCHEMA size NUMERIC");
    client.run(&format!("HSET doc:1 size 1 text {}", "a".repeat(letters)));
}

/// An aggregation that counts those letters several times. No index can make it faster.
fn count_letters(times: usize) -> String {
    let sum = vec![r#"contains(@text,"a")"#; times].join("+");
    format!("FT.AGGREGATE docs * LOAD 1 text APPLY {sum} AS sum GROUPBY 1 @sum")
}

#[tokio::test]
async fn searches_and_long_reads_overtake_an_aggregation_with_a_long_timeout() {
    const SCRIPT: &str =
        "EVAL_RO 'local from = os.clock() while os.clock() < from + 0.05 do end' 0";
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 1").await;
    let mut client = Client::new(&node.url);
    write_letters(&mut client, 2_000_000);

    // These are more than the threads for ordinary reads.
    let endless = command(&format!("{} TIMEOUT 60000", count_letters(6000))).get_packed_command();
    let mut readers = Vec::new();
    for _ in 0..=available_parallelism().map_or(1, usize::from).min(64) / 2 {
        let mut reader = Client::new(&node.url).connection;
        reader.send_packed_command(&endless).expect("sent");
        readers.push(reader);
    }

    for _ in 0..5 {
        assert_eq!(rows(client.call(&count_letters(1))), ["sum 2000000"]);
        client.run(SCRIPT);
    }

    for mut reader in readers {
        reader.set_read_timeout(Some(Duration::from_millis(1))).expect("a timeout");
        assert!(reader.recv_response().expect_err("it still runs").is_timeout());
    }
}

#[tokio::test]
async fn costly_documents_hold_up_neither_other_indexes_nor_a_drop_nor_a_shutdown() {
    const CREATE: &str = "FT.CREATE costly ON JSON PREFIX 1 costly: SCHEMA $.a[?(@==$.s)] AS a TAG";
    let mut world = World::new();
    let mut node = start_node(&mut world, "--shards 1").await;
    let replica = format!("{}/shards/shard-1", node.url);
    let mut client = Client::new(&node.url);

    // The path compares each short string with the long one.
    let document = json!({"a": vec!["y"; 5000], "s": "x".repeat(100_000)}).to_string();
    client.send(command("JSON.SET costly:0 $").arg(document)).expect("written");
    client.run_all((1..10).map(|number| format!("COPY costly:0 costly:{number}")));
    client.run(CREATE);
    until_published(&world, &replica, 1).await;

    client.run("FT.CREATE docs PREFIX 1 doc: SCHEMA size NUMERIC");
    client.run("HSET doc:1 size 1");
    until("the other index has its document", async || has_indexed(&world, &node, 1.0).await).await;

    client.run("FT.DROPINDEX costly");
    until_published(&world, &replica, 1).await;

    // Each document soon exceeds its budget.
    client.run(CREATE);
    until_published(&world, &replica, 2).await;
    until("the index is built", async || {
        let keys = backlog(&world, &replica).await;
        if keys < 1.0 { Ok(()) } else { Err(keys.to_string()) }
    })
    .await;
    assert_eq!(client.info::<usize>("costly", "hash_indexing_failures"), 10);

    client.run(&CREATE.replacen("costly", "another", 1));
    until_published(&world, &replica, 3).await;
    assert_eq!(stop(&mut node, Signal::TERM).await, Some(0));
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
async fn a_repeated_search_leaves_the_thread_of_the_clients_free() {
    let mut world = World::new();
    let node = start_node(&mut world, "--shards 1 --threads 1").await;
    let pid = node.process.as_ref().expect("it runs").child.id();
    let mut client = Client::new(&node.url);
    write_letters(&mut client, 120_000);

    let ticks = ticks_of_repeating(pid, &mut client, "GET key");
    let (thread, _) = ticks.iter().max_by_key(|(_, ticks)| **ticks).expect("a thread");

    let ticks = ticks_of_repeating(pid, &mut client, &count_letters(1));
    assert!(ticks[thread] < ticks.values().sum::<u64>() * 2 / 3, "{thread:?} in {ticks:?}");
}

/// Repeats a command until the server has used 50 ticks, and returns each thread's share. Unlike a
/// latency, that doesn't depend on the load of the machine.
fn ticks_of_repeating(pid: u32, client: &mut Client, line: &str) -> BTreeMap<PathBuf, u64> {
    let before = ticks_by_thread(pid);
    loop {
        for _ in 0..50 {
            client.run(line);
        }

        let mut used = ticks_by_thread(pid);
        for (thread, ticks) in &mut used {
            *ticks -= before.get(thread).unwrap_or(&0);
        }
        if used.values().sum::<u64>() >= 50 {
            return used;
        }
    }
}

/// The processor time of each thread: `utime` and `stime` of proc(5).
fn ticks_by_thread(pid: u32) -> BTreeMap<PathBuf, u64> {
    let mut ticks = BTreeMap::new();
    for thread in fs::read_dir(format!("/proc/{pid}/task")).expect("it runs").flatten() {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        let Some((_, fields)) = stat.rsplit_once(") ") else { continue };
        let times = fields.split(' ').skip(11).take(2);
        ticks.insert(thread.path(), times.map(|time| time.parse::<u64>().expect("ticks")).sum());
    }
    ticks
}
