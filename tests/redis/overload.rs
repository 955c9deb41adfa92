//! Slow readers, stalled disks and crowds of clients delay commands, but lose no reply.

use std::collections::BTreeSet;
use std::fs;
use std::thread;
use std::time::Duration;

use futures::future::join_all;
use redis::{Commands, cmd, pipe};
use sagedb_base::limits::REQUEST_TIMEOUT_DEFAULT;

use crate::cluster::nodes::nodes;
use crate::common::metrics::Metrics;
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::redis::connections::Raw;
use crate::redis::execution::dev;
use crate::security::hostile_clients::memory_kb;

const MB: usize = 1_000_000;
/// Longer than the deadline of a request.
const LONG: Duration = REQUEST_TIMEOUT_DEFAULT.saturating_add(Duration::from_secs(2));
/// Counts after 50 ms. The clock that scripts see otherwise stands still.
const SLOW_INCR: &str = "EVAL \"local from = os.clock() while os.clock() < from + 0.05 do end \
    return redis.call('INCR', KEYS[1])\" 1 count\r\n";

async fn metric(world: &World, dev: &Node, name: &str) -> f64 {
    let metrics = Metrics::of(&world.http, &format!("{}/shards/shard-1", dev.url)).await;
    metrics.value(name).expect("the metric exists")
}

/// Builds `./stall.so`.
pub(crate) async fn build_disk_faults(world: &World) {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/redis/stalled_disk.c");
    let built = world.shell("", &format!("cc -shared -fPIC -o stall.so '{source}'")).await;
    assert_eq!(built.code, Some(0), "{built:?}");
}

/// Clients that have all sent a command, and are spread over the nodes.
fn crowd(nodes: &[Node], clients: usize, command: &str) -> Vec<Raw> {
    let connected = nodes.iter().cycle().take(clients).map(|it| Raw::sending(&it.url, "PING\r\n"));
    let mut crowd: Vec<Raw> = connected.collect();
    for client in &mut crowd {
        client.expect("+PONG");
    }
    for client in &mut crowd {
        client.send(command);
    }
    crowd
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn slow_readers_are_disconnected_and_cost_no_other_client_its_reply() {
    for request in ["GET large\r\n", "GET /kv?key=large HTTP/1.1\r\nhost: localhost\r\n\r\n"] {
        let mut world = World::new();
        let dev = dev(&mut world, 1).await;
        let mut worker = redis(&dev.url);
        let job = vec![b'j'; MB];
        worker.set::<_, _, ()>("large", vec![b'x'; 8 * MB]).expect("written");
        assert_eq!(worker.rpush("jobs", vec![&job; 3]), Ok(3));
        let mut slow = Vec::new();
        for _ in 0..40 {
            // Equal replies would share their memory.
            worker.append::<_, _, ()>("large", "x").expect("written");
            let mut client = Raw::sending(&dev.url, request);
            client.line();
            slow.push(client);
        }
        for _ in 0..3 {
            assert!(worker.lpop::<_, Vec<u8>>("jobs", None).expect("a job") == job);
        }
        until("a slow reader is disconnected", async || {
            let log = fs::read_to_string(dev.launch.log()).expect("a log");
            if log.contains("slow reader disconnected") { Ok(()) } else { Err(log) }
        })
        .await;
        assert!(slow[0].rest().len() < 8 * MB);
    }
}

/// The size of each reply, and the number of clients that ask for one at once.
const LARGE: usize = 6 * MB;
const READERS: usize = 80;
/// The worker threads of each node, whatever the machine has.
const THREADS: usize = 8;

/// Two nodes. One leads, and the other gets its replies from there.
async fn with_large_values(world: &mut World, max_memory: &str) -> Vec<Node> {
    let flags = ["--shards", "1", "--max-memory", max_memory, "--threads", &THREADS.to_string()];
    let nodes = nodes(world, 2, &flags).await;
    let large = vec![b'x'; LARGE];
    let mut fill = pipe();
    fill.set("string", &large).hset("hash", "field", &large);
    fill.rpush("list", large.chunks(6000).collect::<Vec<_>>());
    fill.exec(&mut redis(&nodes[0].url)).expect("written");
    nodes
}

/// Fails if a node has ever needed half as much memory as all replies have together. Besides that,
/// each thread has the reply that it builds, its encoding, and the pages that it has just freed.
#[track_caller]
fn assert_no_copies(nodes: &[Node], before_kb: &[u64], request: &str) {
    const GROWTH_KB_MAX: usize = (READERS / 2 + 3 * THREADS) * LARGE / 1024;
    for (node, before) in nodes.iter().zip(before_kb) {
        let grown = memory_kb(node).saturating_sub(*before);
        let name = &node.launch.name;
        assert!(grown < GROWTH_KB_MAX as u64, "{request}: {name} took {grown} kB");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: /proc"]
async fn clients_that_read_the_same_data_share_its_memory() {
    let mut world = World::new();
    let nodes = with_large_values(&mut world, "512MiB").await;
    let before: Vec<_> = nodes.iter().map(memory_kb).collect();
    for Node { url, .. } in &nodes {
        for request in [
            "GET string\r\nQUIT\r\n",
            "HGET hash field\r\nQUIT\r\n",
            "LRANGE list 0 -1\r\nQUIT\r\n",
            "EVAL \"return redis.call('get', KEYS[1])\" 1 string\r\nQUIT\r\n",
            "GET /kv?key=string&raw=true&timeout=30s HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n",
        ] {
            let mut clients: Vec<_> = (0..READERS).map(|_| Raw::sending(url, request)).collect();
            // All replies are unread at once.
            let starts: Vec<_> = clients.iter_mut().map(Raw::line).collect();
            assert_no_copies(&nodes, &before, request);
            for (client, start) in clients.iter_mut().zip(starts) {
                assert!(client.drain() > LARGE, "{request}: {start}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[expect(clippy::disallowed_methods, reason = "the pause stands for a slow network")]
#[ignore = "slow; needs Linux: /proc"]
async fn reads_of_different_large_replies_wait_for_memory() {
    let mut world = World::new();
    let nodes = with_large_values(&mut world, "128MiB").await;
    let before: Vec<_> = nodes.iter().map(memory_kb).collect();
    for Node { url, .. } in &nodes {
        let read = |from: usize| {
            let mut client = Raw::sending(url, format!("GETRANGE string {from} -1\r\nQUIT\r\n"));
            client.expect(&format!("${}", LARGE - from));
            // A network that is slower than the server.
            thread::sleep(Duration::from_millis(200));
            assert!(client.drain() > LARGE - from);
        };
        thread::scope(|scope| {
            for from in 0..READERS {
                scope.spawn(move || read(from));
            }
        });
        assert_no_copies(&nodes, &before, "GETRANGE");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_clients_keep_no_buffers() {
    const CLIENTS: u16 = 300;
    let mut world = World::new();
    let dev = dev(&mut world, 1).await;
    redis(&dev.url).set::<_, _, ()>("page", vec![b'x'; 50_000]).expect("written");
    let before = metric(&world, &dev, "sage_memory_bytes").await;
    let mut clients: Vec<_> = (0..CLIENTS).map(|_| connect(&dev.url)).collect();
    for client in &mut clients {
        assert_eq!(client.call("GET page").len(), 50_000);
    }
    until("a client takes under 16 KiB", async || {
        let each = (metric(&world, &dev, "sage_memory_bytes").await - before) / f64::from(CLIENTS);
        if each < 16_384.0 { Ok(()) } else { Err(format!("{each} bytes")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn jobs_are_delivered_late_when_all_disks_stall() {
    const JOBS: usize = 12;
    let mut world = World::new();
    build_disk_faults(&world).await;
    let mut nodes = nodes(&mut world, 3, &[]).await;
    for node in &mut nodes {
        node.kill();
        node.launch.env.push(("LD_PRELOAD".into(), "./stall.so".into()));
        world.start(node).await;
    }
    assert_eq!(redis(&nodes[0].url).rpush("jobs", (0..JOBS).collect::<Vec<_>>()), Ok(JOBS));

    let stall = world.directory().join("stall");
    fs::write(&stall, "").expect("written");
    let mut workers = crowd(&nodes, JOBS, "BLPOP jobs 0\r\nINCR done\r\n");
    tokio::time::sleep(LONG).await;
    let url = format!("{}/kv?key=done&consistency=stale", nodes[0].url);
    assert_eq!(
        world.http.call("GET", &url, "").await.json()["found"],
        false,
        "no disk has stalled"
    );
    fs::remove_file(stall).expect("removed");

    let mut jobs = BTreeSet::new();
    let mut refused = 0;
    for worker in &mut workers {
        // A pop that the leader had not begun when it lost its quorum may time out.
        let first = worker.line();
        if first.starts_with("-UNAVAILABLE command not executed") {
            refused += 1;
            continue;
        }
        assert_eq!(first, "*2");
        for line in ["$4", "jobs", "$"] {
            worker.expect(line);
        }
        jobs.insert(worker.line());
        worker.expect(":");
    }
    assert!(refused < JOBS, "no job was delivered late");
    assert_eq!((jobs.len() + refused, redis(&nodes[0].url).llen("jobs")), (JOBS, Ok(refused)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn commands_that_a_node_executes_itself_also_wait_for_a_stalled_disk() {
    const LIBRARY: &str = r"#!lua name=$\nredis.register_function('$', function() return 1 end)";
    let load = |name| format!("FUNCTION LOAD \"{}\"", LIBRARY.replace('$', name));
    let mut world = World::new();
    build_disk_faults(&world).await;
    let mut node = nodes(&mut world, 1, &[]).await.remove(0);
    let mut client = Raw::sending(&node.url, "SCRIPT LOAD \"return 1\"\r\n");
    client.expect("$40");
    let sha = client.line();
    client.send(load("old") + "\r\n");
    client.expect("$3");

    // The new process has neither the script nor the library in its cache.
    node.kill();
    node.launch.env.push(("LD_PRELOAD".into(), "./stall.so".into()));
    world.start(&mut node).await;

    // Once a key is overdue, even reads wait for the disk.
    assert_eq!(connect(&node.url).call("SET k v PX 500"), "OK");
    let stall = world.directory().join("stall");
    fs::write(&stall, "").expect("written");
    tokio::time::sleep(Duration::from_secs(2)).await;

    let commands = [
        ("GET other", "$-1"),
        ("FCALL old 0", ":1"),
        ("FCALL_RO missing 0", "-ERR Function not found"),
        (&format!("EVALSHA {sha} 0"), ":1"),
        (&format!("SCRIPT EXISTS {sha}"), "*1"),
        ("SCRIPT LOAD \"return 2\"", "$40"),
        ("SCRIPT LOAD \"return 2\"", "$40"),
        ("FUNCTION DUMP", "$"),
        (&load("new"), "$3"),
        (&load("newer"), "$5"),
        ("CONFIG SET redeliver-keys jobs", "+OK"),
        ("CONFIG SET maxmemory-policy volatile-ttl", "+OK"),
        ("CONFIG GET redeliver-keys", "*2"),
        ("ACL SETUSER ann on", "+OK"),
        ("ACL SETUSER bob on", "+OK"),
        ("ACL WHOAMI", "$7"),
        ("SUBSCRIBE news", "*3"),
        ("CLIENT TRACKING ON", "+OK"),
        ("DBSIZE", ":0"),
    ];
    let send = |(command, _): &(&str, _)| Raw::sending(&node.url, format!("{command}\r\n"));
    let mut clients: Vec<Raw> = commands.iter().map(send).collect();
    tokio::time::sleep(LONG).await;
    fs::remove_file(stall).expect("removed");

    let replies = commands.iter().zip(clients.iter_mut().map(Raw::line));
    let failed: Vec<_> = replies.filter(|((_, start), reply)| !reply.starts_with(start)).collect();
    assert!(failed.is_empty(), "{failed:#?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_read_that_times_out_at_a_stalled_disk_has_no_unknown_outcome() {
    let mut world = World::new();
    build_disk_faults(&world).await;
    let mut group = world.group("group", 1, &[]);
    group.nodes[0].launch.env.push(("LD_PRELOAD".into(), "./stall.so".into()));
    group.start_all();
    group.until_ready().await;

    // The read has to log that the key has expired.
    let url = format!("{}/kv?key=k", group.url(0));
    world.http.call("PUT", &format!("{url}&ttl=500ms"), "v").await.expect(200);
    fs::write(world.directory().join("stall"), "").expect("written");
    let refusal = until("the read times out", async || {
        world.http.call("GET", &format!("{url}&timeout=1s"), "").await.check(503)
    })
    .await;
    assert!(!refusal.text().contains("unknown"), "{refusal:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incomplete_upload_takes_little_more_memory_than_has_arrived() {
    const CLIENTS: u32 = 30;
    const SENT: u32 = 1_100_000;
    for head in [
        "PUT /kv?key=k HTTP/1.1\r\nhost: localhost\r\ncontent-length: 8000000\r\n\r\n",
        "PUT /kv?key=k HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n7a1200\r\n",
        "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$8000000\r\n",
    ] {
        let mut world = World::new();
        let dev = dev(&mut world, 1).await;
        let before = metric(&world, &dev, "sage_memory_bytes").await;
        let request = head.to_owned() + &"x".repeat(SENT as usize);
        let _clients: Vec<_> = (0..CLIENTS).map(|_| Raw::sending(&dev.url, &request)).collect();

        // The memory stops growing when the server has read everything.
        let sent = f64::from(CLIENTS * SENT);
        let mut last = 0.0;
        let grown = until("the uploads have arrived", async || {
            let grown = metric(&world, &dev, "sage_memory_bytes").await - before;
            let has_settled = grown >= sent && grown - std::mem::replace(&mut last, grown) < 1e5;
            if has_settled { Ok(grown) } else { Err(format!("{grown} bytes")) }
        })
        .await;
        assert!(grown < 1.5 * sent, "{head:?}: {grown} bytes for {sent}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn in_a_long_queue_redis_clients_wait_and_http_clients_are_refused() {
    const CLIENTS: usize = 160;
    let mut world = World::new();
    let nodes = nodes(&mut world, 3, &[]).await;
    let url = &nodes[0].url;
    for node in &nodes {
        Raw::sending(&node.url, SLOW_INCR).expect(":");
    }
    let mut clients = crowd(&nodes, CLIENTS, SLOW_INCR);
    let refused = until("a put is refused", async || {
        let key = format!("{url}/kv?key={}", rand::random::<u64>());
        let put = world.http.call("PUT", &format!("{key}&timeout=2s"), "1").await.json();
        if put["code"] == "overloaded" { Ok(key) } else { Err(put.to_string()) }
    })
    .await;
    for client in &mut clients {
        client.expect(":");
    }
    assert_eq!(redis(url).incr("count", 0), Ok(nodes.len() + CLIENTS));
    assert_eq!(world.http.call("GET", &refused, "").await.json()["found"], false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn simultaneous_scans_wait() {
    let mut world = World::new();
    let nodes = nodes(&mut world, 3, &[]).await;
    for mut client in crowd(&nodes[..1], 300, "SCAN 0\r\n") {
        client.expect("*2");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn a_crowd_of_long_reads_causes_no_election() {
    const READ: &str = "EVAL_RO \"local from = os.clock() while os.clock() < from + 0.012 do end \
        return 1\" 0\r\n";
    let mut world = World::new();
    let nodes = nodes(&mut world, 3, &["--threads", "1"]).await;
    let terms = async || {
        let of = async |node: &Node| {
            world.http.json(&format!("{}/shards/shard-1/status", node.url)).await["term"]
                .as_u64()
                .expect("a term")
        };
        join_all(nodes.iter().map(of)).await
    };
    cmd("SET").arg(&["k", "v"]).exec(&mut redis(&nodes[0].url)).expect("written");
    Raw::sending(&nodes[0].url, READ).expect(":1");
    let before = terms().await;
    for mut client in crowd(&nodes, 400, READ) {
        client.expect(":1");
    }
    assert_eq!(terms().await, before);
}
