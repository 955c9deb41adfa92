//! Whatever clients make a node buffer, a small node keeps the memory for other clients' writes.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use futures::future::join_all;
use redis::Commands;
use serde_json::json;

use crate::archive::start_node;
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::world::{World, port_of, redis};
use crate::security::hostile_clients::memory_kb;

const MB: usize = 1_000_000;
/// The limit and its margin.
const RESIDENT_KB_MAX: u64 = (256 + 128) * 1024;

async fn small_node(world: &mut World) -> Node {
    start_node(world, "--max-memory 256MiB").await
}

/// Sends bytes, and never reads. The node may close the connection instead of taking all.
fn send(node: &Node, bytes: &[u8]) -> TcpStream {
    let mut socket = TcpStream::connect(("127.0.0.1", port_of(&node.url))).expect("connected");
    socket.set_write_timeout(Some(Duration::from_secs(10))).expect("a timeout");
    socket.write_all(bytes).ok();
    socket
}

#[track_caller]
fn assert_has_memory(node: &Node, load: &str) {
    assert_eq!(connect(&node.url).call("SET other 1"), "OK", "{load}");
    assert!(memory_kb(node) < RESIDENT_KB_MAX, "{load}: {} kB", memory_kb(node));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: /proc"]
async fn http_pipelines_with_large_responses_wait_for_memory_and_get_all_replies() {
    read_in_pipelines(32, 40, MB).await;
    read_in_pipelines(64, 3, 8 * MB).await;
}

async fn read_in_pipelines(clients: usize, count: usize, value_bytes: usize) {
    let mut world = World::new();
    let node = small_node(&mut world).await;
    redis(&node.url).set::<_, _, ()>("large", "x".repeat(value_bytes)).expect("written");

    let reads = vec![["GET", "large"]; count];
    let read = async || {
        let request = world.http.client.post(format!("{}/pipeline", node.url));
        let request = request.body(json!(reads).to_string()).timeout(Duration::from_secs(120));
        let mut response = request.send().await.expect("a response");
        assert_has_memory(&node, "pipelines");

        let mut bytes = 0;
        while let Some(chunk) = response.chunk().await.expect("a body") {
            bytes += chunk.len();
        }
        assert!(bytes > count * value_bytes, "replies were dropped");
    };
    join_all((0..clients).map(|_| read())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: /proc"]
async fn requests_that_never_end_leave_memory_for_writes() {
    let value = "x".repeat(8 * MB);
    let set = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$8000000\r\n{value}");
    let put = "PUT /kv?key=k HTTP/1.1\r\nhost: localhost\r\ncontent-length: 8000001\r\n\r\n";
    let queued = format!("{set}\r\n").repeat(30);

    for (load, clients, request) in [
        ("uploads", 50, set.clone()),
        ("HTTP uploads", 50, format!("{put}{value}")),
        ("a transaction", 1, format!("MULTI\r\n{queued}")),
        ("a blocked pipeline", 1, format!("BLPOP absent 0\r\n{queued}")),
    ] {
        let mut world = World::new();
        let node = small_node(&mut world).await;
        let _clients: Vec<_> = (0..clients).map(|_| send(&node, request.as_bytes())).collect();
        assert_has_memory(&node, load);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: /proc"]
async fn subscribers_that_never_read_leave_memory_for_writes() {
    let mut world = World::new();
    let node = small_node(&mut world).await;
    let subscribe = |channel| {
        let mut subscriber = connect(&node.url);
        subscriber.call(&format!("SUBSCRIBE {channel}"));
        subscriber
    };
    let _subscribers: Vec<_> = (0..80).map(subscribe).collect();

    let mut publisher = redis(&node.url);
    let message = vec![b'x'; MB / 2];
    for round in 0..20 {
        for channel in 0..80 {
            publisher.publish::<_, _, ()>(channel, &message).expect("published");
        }
        assert_has_memory(&node, &format!("round {round}"));
    }
}
