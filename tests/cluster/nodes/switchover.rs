//! A planned change of the primary repeats nothing, although clients resend what lacks a reply.

use std::io::Write;
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::{JoinHandle, spawn};

use rustix::process::Signal;

use super::{sentinel_flag, sentinel_url};
use crate::common::command::stop;
use crate::common::node::Node;
use crate::common::resp::{Client, connect};
use crate::common::until::until;
use crate::common::world::{World, port_of};

const GET_PRIMARY: &str = "SENTINEL get-master-addr-by-name mymaster";

/// Each increments the key `KEY` once.
const PIPELINES: [&[&str]; 4] = [
    &["INCR KEY"],
    &["MULTI", "INCR KEY", "SET other 1", "EXEC"],
    &["INCR KEY", "CLIENT UNPAUSE", "SET other 1"],
    &["INCR KEY", "BLPOP empty 0"],
];

/// Three nodes that are ready. A busy machine doesn't depose their leaders.
async fn three_nodes(world: &mut World, flags: &[&str]) -> Vec<Node> {
    let ports = [world.port(), world.port(), world.port()];
    let urls = ports.map(|port| format!("http://127.0.0.1:{port}"));
    let join = urls.join(",");

    let mut nodes = Vec::new();
    for (port, url) in ports.into_iter().zip(&urls) {
        let name = format!("node-{port}");
        let sentinel = sentinel_flag(world);
        let args = ["node", "--join", &join, "--advertise", url, "--data", &name, &sentinel];
        let mut node = world.server(port, &[&args, flags, &super::placement::STABLE].concat());
        node.launch.name = name;
        node.start().expect("the node can be started");
        nodes.push(node);
    }
    for url in &urls {
        world.until_ready(url).await;
    }
    nodes
}

async fn until_reply(url: &str, line: &str, condition: impl Fn(&str) -> bool) {
    until(line, async || {
        let reply = connect(url).call(line);
        if condition(&reply) { Ok(()) } else { Err(reply) }
    })
    .await;
}

/// Makes a node the primary, and waits until all nodes name it.
async fn lead(world: &World, nodes: &[Node], primary: usize) {
    let url = &nodes[primary].url;
    world.sage(url, &["member", "lead", url]).await.exited(0);

    let address = format!("[127.0.0.1 {}]", port_of(url));
    for node in nodes {
        until_reply(&sentinel_url(node), GET_PRIMARY, |reply| reply == address).await;
    }
}

/// Clients that repeat a pipeline until their connections end. As go-redis does, each closes its
/// connection as soon as its Sentinel announces another primary.
struct Writers {
    /// The key of each, and the number of its pipelines that got all replies.
    counts: Vec<(String, JoinHandle<u64>)>,
}

impl Writers {
    /// Starts a client for each pipeline and Sentinel, and waits until all have written.
    async fn start(primary: &Node, sentinels: &[Node]) -> Self {
        assert_eq!(connect(&primary.url).call("FLUSHALL"), "OK");

        let mut counts = Vec::new();
        for sentinel in sentinels {
            let mut sockets = Vec::new();
            for pipeline in PIPELINES {
                let key = format!("count-{}", counts.len());
                let lines: Vec<_> = pipeline.iter().map(|line| line.replace("KEY", &key)).collect();
                let client = connect(&primary.url);
                sockets.push(client.socket());
                counts.push((key, spawn(move || repeat(client, &lines))));
            }

            let mut subscriber = connect(&sentinel_url(sentinel));
            subscriber.call("SUBSCRIBE +switch-master");
            let to_primary = format!(" {}]", port_of(&primary.url));
            spawn(move || {
                while subscriber.next().ends_with(&to_primary) {}
                for socket in sockets {
                    socket.shutdown(Shutdown::Both).ok();
                }
            });
        }

        for (key, _) in &counts {
            until_reply(&primary.url, &format!("EXISTS {key}"), |reply| reply == ":1").await;
        }
        Self { counts }
    }

    /// The keys of pipelines that have taken effect, although their clients would resend them.
    fn doubled(self, node: &Node) -> Vec<String> {
        let mut doubled = Vec::new();
        for (key, count) in self.counts {
            let count = count.join().expect("the client has ended");
            if connect(&node.url).call(&format!("GET {key}")) != count.to_string() {
                doubled.push(key);
            }
        }
        doubled
    }
}

fn repeat(mut client: Client<TcpStream>, lines: &[String]) -> u64 {
    let mut count = 0;
    while client.send_pipeline(lines).is_ok() && lines.iter().all(|_| client.next() != "closed") {
        count += 1;
    }
    count
}

/// Waits until a former primary has executed or dropped the writes that it has held.
async fn until_clients_have_left(node: &Node) {
    let list = format!("CLIENT LIST LADDR 127.0.0.1:{}", port_of(&node.url));
    until_reply(&node.url, &list, |clients| clients.lines().count() == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_planned_change_of_the_primary_leaves_no_write_without_its_reply() {
    let mut world = World::new();
    let mut nodes = three_nodes(&mut world, &[]).await;

    for stops in [false, true] {
        lead(&world, &nodes, 0).await;
        let writers = Writers::start(&nodes[0], &nodes).await;
        if stops {
            assert_eq!(stop(&mut nodes[0], Signal::TERM).await, Some(0));
            world.start(&mut nodes[0]).await;
        } else {
            lead(&world, &nodes, 1).await;
            until_clients_have_left(&nodes[0]).await;
        }

        assert_eq!(writers.doubled(&nodes[1]), [""; 0], "stops: {stops}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "six nodes must learn of a handover in time, which needs an idle machine"]
async fn long_run_nodes_outside_the_home_shard_announce_a_primary_before_the_pause_ends() {
    let mut world = World::new();
    let mut nodes = three_nodes(&mut world, &[]).await;
    let first = nodes[0].url.clone();
    nodes.extend(three_nodes(&mut world, &["--into", &first]).await);
    until("the ring has grown", async || {
        let ring = world.http.json(&format!("{first}/ring")).await;
        let is_done = ring["done"] == true && ring["groups"][1].is_object();
        if is_done { Ok(()) } else { Err(ring.to_string()) }
    })
    .await;

    lead(&world, &nodes, 0).await;
    for old in 0..3 {
        let writers = Writers::start(&nodes[old], &nodes[3..]).await;
        lead(&world, &nodes, (old + 1) % 3).await;
        until_clients_have_left(&nodes[old]).await;
        assert_eq!(writers.doubled(&nodes[old]), [""; 0]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_only_delays_the_clients_that_stay() {
    let mut world = World::new();
    let nodes = three_nodes(&mut world, &["--shards", "2"]).await;
    lead(&world, &nodes, 0).await;

    let mut worker = connect(&nodes[0].url);
    worker.call("SET earlier 1");
    worker.send("BLPOP jobs 0");

    // It always has a command in flight, so its pipeline never ends.
    let mut client = connect(&nodes[0].url);
    let is_done = Arc::new(AtomicBool::new(false));
    let must_end = Arc::clone(&is_done);
    let writer = spawn(move || {
        client.send("INCR count");
        for count in (1..u64::MAX).take_while(|_| !must_end.load(Relaxed)) {
            assert_eq!(client.call("INCR count"), format!(":{count}"));
        }
    });
    lead(&world, &nodes, 1).await;
    assert_eq!(connect(&nodes[0].url).call("RPUSH jobs one"), ":1");
    assert_eq!(worker.next(), "[jobs one]");
    is_done.store(true, Relaxed);
    writer.join().expect("each increment has its reply");

    // An operator's pause outlasts that of a switchover.
    let mut operator = connect(&nodes[1].url);
    let mut held = connect(&nodes[1].url);
    assert_eq!(operator.call("CLIENT PAUSE 600000 WRITE"), "OK");
    held.send("INCR held");
    lead(&world, &nodes, 2).await;
    lead(&world, &nodes, 1).await;
    assert_eq!(connect(&nodes[2].url).call("INCR held"), ":1");
    assert_eq!(operator.call("CLIENT UNPAUSE"), "OK");
    assert_eq!(held.next(), ":2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_graceful_stop_answers_all_of_a_pipeline_that_has_written() {
    let mut world = World::new();
    let mut nodes = three_nodes(&mut world, &[]).await;
    lead(&world, &nodes, 0).await;

    // Each would block for ever, and has a reply with this start.
    let blocking = [
        ("WAITAOF 1 3 0", "[:1 :"),
        ("WAIT 3 0", ":"),
        ("BLPOP empty 0", "nil"),
        ("XREAD BLOCK 0 STREAMS stream $", "nil"),
    ];
    for stopped in [1, 0] {
        let mut clients = Vec::new();
        for (line, _) in blocking {
            let increment = format!("INCR {stopped}-{}", clients.len());
            let mut client = connect(&nodes[stopped].url);
            client.send_pipeline(&[&increment, line, line, &increment]).expect("sent");
            assert_eq!(client.next(), ":1");
            clients.push(client);
        }

        assert_eq!(stop(&mut nodes[stopped], Signal::TERM).await, Some(0));
        for (mut client, (line, start)) in clients.into_iter().zip(blocking) {
            for reply in [client.next(), client.next()] {
                assert!(reply.starts_with(start), "{line} at node {stopped}: {reply}");
            }
            assert_eq!([client.next(), client.next()], [":2", "closed"], "{line}");
        }
        world.start(&mut nodes[stopped]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_graceful_stop_refuses_the_paused_rest_of_a_pipeline_that_has_written() {
    let mut world = World::new();
    let mut dev = world.start_dev(1).await;
    let mut client = connect(&dev.url);
    client
        .send_pipeline(&["INCR k", "CLIENT PAUSE 600000 WRITE", "INCR k", "GET k"])
        .expect("sent");
    assert_eq!([client.next(), client.next()], [":1", "OK"]);

    assert_eq!(stop(&mut dev, Signal::TERM).await, Some(0));
    assert_eq!(
        [client.next(), client.next(), client.next()],
        ["UNAVAILABLE", "UNAVAILABLE", "closed"]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_stops_starts_no_write_after_its_handover() {
    let mut world = World::new();
    let mut nodes = three_nodes(&mut world, &[]).await;
    lead(&world, &nodes, 0).await;

    let mut client = connect(&nodes[0].url);
    assert_eq!(client.call("PING"), "PONG");
    let sentinel = sentinel_url(&nodes[1]);
    let old = connect(&sentinel).call(GET_PRIMARY);
    nodes[0].process.as_mut().expect("it runs").signal(Signal::TERM);
    until_reply(&sentinel, GET_PRIMARY, |new| new != old).await;

    // A client that polls its Sentinel could close its connection at any moment now.
    assert_eq!(client.call("INCR late"), "closed");
    assert_eq!(connect(&nodes[1].url).call("EXISTS late"), ":0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_graceful_stop_pauses_a_client_whose_pipeline_never_ends() {
    let mut world = World::new();
    let mut nodes = three_nodes(&mut world, &[]).await;
    lead(&world, &nodes, 0).await;
    let mut subscriber = connect(&sentinel_url(&nodes[1]));
    subscriber.call("SUBSCRIBE +switch-master");

    // The node always has the beginning of the next command.
    let mut client = connect(&nodes[0].url);
    let socket = client.socket();
    let writer = spawn(move || {
        let mut sender = client.socket();
        sender.write_all(b"INCR ").expect("sent");
        let mut count = 0;
        while sender.write_all(b"count\r\nINCR ").is_ok() && client.next().starts_with(':') {
            count += 1;
        }
        count
    });
    until_reply(&nodes[0].url, "EXISTS count", |reply| reply == ":1").await;

    let to_primary = format!(" {}]", port_of(&nodes[0].url));
    spawn(move || {
        while subscriber.next().ends_with(&to_primary) {}
        socket.shutdown(Shutdown::Both).ok();
    });
    assert_eq!(stop(&mut nodes[0], Signal::TERM).await, Some(0));

    let acknowledged: u64 = writer.join().expect("the client has ended");
    assert_eq!(connect(&nodes[1].url).call("GET count"), acknowledged.to_string());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_graceful_stop_resumes_the_pipeline_that_it_has_interrupted() {
    let mut world = World::new();
    let mut nodes = three_nodes(&mut world, &[]).await;
    lead(&world, &nodes, 0).await;
    let mut sentinel = connect(&sentinel_url(&nodes[1]));
    let old = sentinel.call(GET_PRIMARY);

    let mut client = connect(&nodes[0].url);
    let mut sender = client.socket();
    sender.write_all(b"INCR ").expect("sent");
    for count in 1..u64::MAX {
        sender.write_all(b"count\r\nINCR ").expect("sent");
        assert_eq!(client.next(), format!(":{count}"));
        if count == 1 {
            nodes[0].process.as_mut().expect("it runs").signal(Signal::TERM);
        }
        if sentinel.call(GET_PRIMARY) != old {
            break;
        }
    }
}
