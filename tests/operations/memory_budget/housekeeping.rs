//! Snapshots and backups may slow writes, but refuse none. Deleted data leaves the disk.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use redis::{Commands, RedisResult, cmd};

use crate::cluster::nodes::{node, nodes};
use crate::common::metrics::Metrics;
use crate::common::node::{Node, status};
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};
use crate::durability::bounded_disk::disk_bytes;
use crate::redis::connections::Raw;
use crate::redis::overload::build_disk_faults;

const MIB: usize = 1024 * 1024;
const LARGE_BYTES: usize = 130_000;
const CLIENTS: usize = 8;
/// While this file exists, the syncs of snapshots hang.
const STALL: &str = "stall-snapshots";

/// A ready node for each line of flags. Their snapshots are slow, and can be stalled.
async fn start(world: &mut World, flags: &[&str]) -> Vec<Node> {
    build_disk_faults(world).await;
    let port = world.port();
    let join: Vec<_> = (1..=flags.len()).map(|host| format!("127.0.0.{host}:{port}")).collect();

    let mut nodes = Vec::new();
    for (host, flags) in (1..).zip(flags) {
        let flags: Vec<_> = flags.split(' ').collect();
        let mut node = node(world, host, port, &join.join(","), &flags);
        node.launch.env.push(("LD_PRELOAD".into(), "./stall.so".into()));
        node.launch.env.push(("SLOW_SNAPSHOTS".into(), "1".into()));
        node.start().expect("the node can be started");
        nodes.push(node);
    }
    for node in &nodes {
        world.until_ready(&node.url).await;
    }
    nodes
}

/// Writes these keys through several connections, and counts the replies.
fn write(url: &str, keys: &[usize], bytes: usize, written: &AtomicUsize) -> RedisResult<()> {
    // A snapshot can't compress slices of this.
    let noise: Vec<u8> = (0..MIB / 8).flat_map(|_| rand::random::<u64>().to_le_bytes()).collect();
    let batches: Vec<_> = keys.chunks((LARGE_BYTES / bytes).min(100)).collect();
    let send = |first: usize| -> RedisResult<()> {
        let mut client = redis(url);
        for batch in batches.iter().skip(first).step_by(CLIENTS) {
            let mut sets = redis::pipe();
            for key in *batch {
                sets.set(format!("{key:07}"), &noise[key * bytes % (MIB - bytes)..][..bytes]);
            }
            sets.exec(&mut client)?;
            written.fetch_add(batch.len(), Relaxed);
        }
        Ok(())
    };

    thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS).map(|first| scope.spawn(move || send(first))).collect();
        clients.into_iter().try_for_each(|client| client.join().expect("no panic"))
    })
}

/// Overwrites keys in descending order. That is the worst for a snapshot, which ascends.
fn overwrite(url: &str, keys: usize, bytes: usize, written: &AtomicUsize) {
    let descending: Vec<usize> = (0..keys).rev().collect();
    write(url, &descending, bytes, written).expect("no write is refused");
}

/// Adds keys until the node uses 85 % of its limit between snapshots. Returns their number.
async fn fill(world: &World, node: &Node, bytes: usize) -> usize {
    fill_to(85, world, node, bytes).await
}

async fn fill_to(percent: usize, world: &World, node: &Node, bytes: usize) -> usize {
    let target = info(node, "maxmemory") / 100 * percent;
    let mut keys = 0;
    loop {
        until_snapshotting(world, false).await;
        let missing = target.saturating_sub(info(node, "used_memory"));
        if missing < MIB {
            return keys;
        }

        let more: Vec<usize> = (keys..).take(missing / 3 * 2 / (bytes + 100)).collect();
        write(&node.url, &more, bytes, &AtomicUsize::new(0)).expect("no write is refused");
        keys += more.len();
    }
}

/// Waits until the first node writes a snapshot, or doesn't.
async fn until_snapshotting(world: &World, expected: bool) {
    until("a snapshot begins or ends", async || {
        let directory = world.directory().join("node-1/shard-1/snapshot");
        let mut files = fs::read_dir(directory).expect("a directory").flatten();
        let is_writing = files.any(|file| file.path().extension() == Some("tmp".as_ref()));
        if is_writing == expected { Ok(()) } else { Err(format!("writing: {is_writing}")) }
    })
    .await;
}

/// Begins a snapshot that hangs until [`STALL`] is removed. The log must be limited to 8 MiB.
async fn stall_snapshot(world: &World, node: &Node) {
    fs::write(world.directory().join(STALL), "").expect("a file");
    overwrite(&node.url, 70, LARGE_BYTES, &AtomicUsize::new(0));
    until_snapshotting(world, true).await;
}

/// Overwrites large values on another thread, and waits until that makes no more progress.
async fn overwrite_until_paced(node: &Node, keys: usize) -> JoinHandle<()> {
    let url = node.url.clone();
    let written = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&written);
    let writer = thread::spawn(move || overwrite(&url, keys, LARGE_BYTES, &counter));

    let mut last_progress = (0, Instant::now());
    until("the puts wait", async || {
        let count = written.load(Relaxed);
        if count != last_progress.0 {
            last_progress = (count, Instant::now());
        }
        let has_stopped = count > 0 && last_progress.1.elapsed() > Duration::from_secs(1);
        if has_stopped { Ok(()) } else { Err(format!("{count} were written")) }
    })
    .await;
    writer
}

fn info(node: &Node, field: &str) -> usize {
    let info: redis::InfoDict = cmd("INFO").query(&mut redis(&node.url)).expect("information");
    info.get(field).expect("a number")
}

async fn overwrite_a_full_cluster(count: usize, bytes: usize) {
    const LIMIT: usize = 160 * MIB;
    // The rest of the margin is for the binary and for fragmentation.
    const ALLOCATED_MAX: usize = LIMIT + 56 * MIB;
    let mut world = World::new();
    let nodes = start(&mut world, &vec!["--max-memory 160MiB"; count]).await;
    let keys = fill(&world, &nodes[0], bytes).await;

    for _ in 0..2 {
        overwrite(&nodes[0].url, keys, bytes, &AtomicUsize::new(0));
    }
    for node in &nodes {
        let peak = info(node, "used_memory_peak");
        assert!(peak < ALLOCATED_MAX, "{} has used {} MiB", node.url, peak / MIB);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_nearly_full_node_accepts_overwrites_of_all_its_small_values() {
    overwrite_a_full_cluster(1, 900).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn all_replicas_stay_within_the_margin_while_all_large_values_are_overwritten() {
    overwrite_a_full_cluster(3, LARGE_BYTES).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn puts_wait_for_a_stalled_snapshot_but_deletes_and_changes_of_expiry_do_not() {
    let mut world = World::new();
    let nodes = start(&mut world, &["--max-memory 96MiB --snapshot-log-size 8MiB"]).await;
    let keys = fill(&world, &nodes[0], LARGE_BYTES).await;
    let mut client = connect(&nodes[0].url);
    assert_eq!(client.call("MSET a 1 b 1 c 1"), "OK");
    stall_snapshot(&world, &nodes[0]).await;

    let writer = overwrite_until_paced(&nodes[0], keys).await;

    // A script waits only if it adds data, and has no effect until then.
    let mut script = connect(&nodes[0].url);
    let increment = "redis.call('del', 'c') return redis.call('incr', 'count')";
    script.send_pipeline(&[format!("EVAL \"{increment}\" 0")]).expect("sent");
    assert_eq!(client.call("EXPIRE a 1000"), ":1");
    assert_eq!(client.call("PERSIST a"), ":1");
    assert_eq!(client.call("DEL a"), ":1");
    assert_eq!(client.eval("return redis.call('del', KEYS[1])", &["b"]), ":1");
    assert!(!writer.is_finished(), "the puts have not waited");

    fs::remove_file(world.directory().join(STALL)).expect("the snapshot goes on");
    writer.join().expect("all puts succeed");
    assert_eq!(script.next(), ":1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_delete_waits_for_a_paced_put_of_its_key_but_consumers_drain_their_list() {
    let mut world = World::new();
    let nodes = start(&mut world, &["--max-memory 96MiB --snapshot-log-size 8MiB"]).await;
    let url = &nodes[0].url;
    let keys = fill(&world, &nodes[0], LARGE_BYTES).await;
    let mut client = connect(url);
    assert_eq!(client.call("CONFIG SET redeliver-keys jobs"), "OK");
    assert_eq!(client.call("RPUSH jobs 1 2 3"), ":3");
    stall_snapshot(&world, &nodes[0]).await;
    let writer = overwrite_until_paced(&nodes[0], keys).await;

    let mut producer = Raw::sending(url, "RPUSH jobs 4\r\n");
    Raw::sending(url, "SET k old\r\n").time_out();
    let mut deleter = Raw::sending(url, "DEL k\r\n");

    assert_eq!(client.call("LPOP jobs"), "1");
    assert_eq!(client.call("BLPOP jobs 0"), "[jobs 2]");
    assert_eq!(client.call("LMPOP 1 jobs LEFT"), "[jobs [3]]");
    assert_eq!(client.call("EXISTS jobs k"), ":0");

    fs::remove_file(world.directory().join(STALL)).expect("the snapshot goes on");
    writer.join().expect("all puts succeed");
    producer.expect(":1");
    deleter.expect(":");
    assert_eq!(client.call("GET k"), "nil");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn followers_pace_the_puts_for_snapshots_that_their_leader_does_not_take() {
    let mut world = World::new();
    let follower = "--max-memory 128MiB --snapshot-log-size 8MiB";
    let leader = "--max-memory 128MiB --snapshot-log-size 1GiB";
    let nodes = start(&mut world, &[leader, follower, follower]).await;
    let url = &nodes[0].url;
    until("the first node leads", async || {
        let moved = world.sage(url, &["member", "lead", url]).await;
        if moved.code == Some(0) { Ok(()) } else { Err(format!("{moved:?}")) }
    })
    .await;
    let keys = fill(&world, &nodes[0], LARGE_BYTES).await;

    fs::write(world.directory().join(STALL), "").expect("a file");
    let writer = overwrite_until_paced(&nodes[0], keys).await;
    for node in &nodes {
        let used = info(node, "used_memory");
        assert!(used < (128 + 32) * MIB, "{} uses {} MiB", node.url, used / MIB);
    }
    fs::remove_file(world.directory().join(STALL)).expect("the snapshots go on");
    writer.join().expect("all puts succeed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_nearly_full_leader_refuses_no_write_while_its_followers_catch_up() {
    let mut world = World::new();
    let leader = "--max-memory 128MiB --snapshot-log-size 1GiB";
    let follower = "--max-memory 1GiB --snapshot-log-size 1GiB";
    let mut nodes = start(&mut world, &[leader, follower, follower, follower, follower]).await;
    let url = &nodes[0].url.clone();
    until("the first node leads", async || {
        let moved = world.sage(url, &["member", "lead", url]).await;
        if moved.code == Some(0) { Ok(()) } else { Err(format!("{moved:?}")) }
    })
    .await;

    // The windows of four followers take up to 20 MiB, and this leaves 28.
    nodes[3..].iter_mut().for_each(Node::kill);
    let keys = fill_to(78, &world, &nodes[0], LARGE_BYTES).await;
    for node in &mut nodes[3..] {
        node.start().expect("the node can be started");
    }
    overwrite(url, keys, LARGE_BYTES, &AtomicUsize::new(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_cache_evicts_no_key_for_the_values_that_a_snapshot_retains() {
    let mut world = World::new();
    let flags = "--max-memory 96MiB --max-memory-policy allkeys-lru --snapshot-log-size 8MiB";
    let nodes = start(&mut world, &[flags]).await;
    let keys = fill(&world, &nodes[0], LARGE_BYTES).await;
    stall_snapshot(&world, &nodes[0]).await;
    overwrite(&nodes[0].url, keys, LARGE_BYTES, &AtomicUsize::new(0));

    let replica = format!("{}/shards/shard-1", nodes[0].url);
    until("only the retained values exceed the limit", async || {
        let metrics = Metrics::of(&world.http, &replica).await;
        let limit = metrics.value("sage_memory_limit_bytes").expect("a metric");
        let live = metrics.value("sage_memory_bytes").expect("a metric");
        if live < limit * 0.95 { Ok(()) } else { Err(format!("{live} bytes are live")) }
    })
    .await;

    // Eviction usually ignores a recent growth of the memory. But a new policy starts from the
    // current use, and `CONFIG SET` waits for its first round.
    let mut client = connect(&nodes[0].url);
    for policy in ["noeviction", "allkeys-lru"] {
        assert_eq!(client.call(&format!("CONFIG SET maxmemory-policy {policy}")), "OK");
    }
    assert_eq!(client.call("DBSIZE"), format!(":{keys}"));
    assert!(info(&nodes[0], "used_memory") > info(&nodes[0], "maxmemory"), "nothing is retained");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_backup_that_is_not_read_refuses_no_write() {
    let mut world = World::new();
    let nodes = start(&mut world, &["--max-memory 128MiB --snapshot-log-size 1GiB"]).await;
    let url = &nodes[0].url;
    let keys = fill(&world, &nodes[0], LARGE_BYTES).await;

    let mut backup = TcpStream::connect(("127.0.0.1", port_of(url))).expect("a connection");
    backup.write_all(b"GET /backup HTTP/1.1\r\nhost: localhost\r\n\r\n").expect("sent");
    let mut start = [0; 12];
    backup.read_exact(&mut start).expect("a response");
    assert_eq!(&start, b"HTTP/1.1 200");

    overwrite(url, keys, LARGE_BYTES, &AtomicUsize::new(0));
    let log = fs::read_to_string(nodes[0].launch.log()).expect("a log");
    assert!(log.contains("ended a backup"), "{log}");

    // These 5 MiB fit only if the node has freed the chunks that it could not send.
    let more: Vec<usize> = (keys..).take(5 * MIB / LARGE_BYTES).collect();
    write(url, &more, LARGE_BYTES, &AtomicUsize::new(0)).expect("no write is refused");
}

/// Waits until a node without data keeps only the newest segments of its log.
async fn until_compacted(world: &World, node: &Node) {
    until("only the log's newest segments are left", async || {
        let mib = disk_bytes(&world.directory().join(&node.launch.name)) >> 20;
        if mib <= 48 { Ok(()) } else { Err(format!("{mib} MiB")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn flushed_data_leaves_all_disks_and_is_not_loaded_again() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &[]).await;
    overwrite(&nodes[0].url, 100 * MIB / LARGE_BYTES, LARGE_BYTES, &AtomicUsize::new(0));
    cmd("FLUSHALL").exec(&mut redis(&nodes[0].url)).expect("flushed");

    for node in &nodes {
        until_compacted(&world, node).await;
    }

    nodes[0].kill();
    world.start(&mut nodes[0]).await;
    let peak = info(&nodes[0], "used_memory_peak");
    assert!(peak < 64 * MIB, "{} MiB", peak / MIB);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn flushed_data_leaves_the_disk_if_its_writes_and_the_flush_are_replayed_at_once() {
    let mut world = World::new();
    let mut nodes = start(&mut world, &["--snapshot-log-size 1GiB"]).await;
    let node = &mut nodes[0];
    fs::write(world.directory().join(STALL), "").expect("a file");
    overwrite(&node.url, 60 * MIB / LARGE_BYTES, LARGE_BYTES, &AtomicUsize::new(0));
    cmd("FLUSHALL").exec(&mut redis(&node.url)).expect("flushed");

    node.kill();
    fs::remove_file(world.directory().join(STALL)).expect("snapshots may be written");
    world.start(node).await;
    until_compacted(&world, node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn bgrewriteaof_compacts_the_logs_of_all_replicas_but_bgsave_is_refused() {
    let mut world = World::new();
    let nodes = nodes(&mut world, 3, &["--shards", "2"]).await;
    let mut client = connect(&nodes[0].url);
    assert_eq!(client.call("SET k v"), "OK");
    assert_eq!([client.call("SAVE"), client.call("BGSAVE")], ["ERR", "ERR"]);

    assert_eq!(client.call("BGREWRITEAOF"), "Background append only file rewriting started");
    for node in &nodes {
        for shard in ["shard-1", "shard-2"] {
            let url = format!("{}/shards/{shard}", node.url);
            until("the log before the snapshot is purged", async || {
                let status = status(&world.http.client, &url).await.ok_or("no status")?;
                let is_purged = status.purged.is_some() && status.purged == status.snapshot_index;
                if is_purged { Ok(()) } else { Err(format!("{status:?}")) }
            })
            .await;
        }
    }
    assert_eq!(redis(&nodes[1].url).get::<_, String>("k").expect("a value"), "v");
}
